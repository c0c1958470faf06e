//! Size limits: the command that sets one, and the decision which keyspaces are full.
//!
//! The decision travels in the map, so a store refuses a write by its own map, and never waits for the meta group.

use super::{KEYSPACES_MAX, Refusal, check_name, refuse};
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::ring::size_limits::SIZE_LIMIT_BYTES_MIN;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::KeyspaceSize;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of limits. Some may belong to names without a keyspace.
const LIMITS_MAX: usize = 2 * KEYSPACES_MAX;
/// The interval between two decisions, ns. It bounds the epochs that writes and deletes can cause.
const INTERVAL_NS: u64 = 1_000_000_000;
/// A full keyspace accepts writes again below this share of its limit, so that an estimate's noise changes nothing.
const RESUME_PERCENT: u64 = 95;
/// The time for which a full keyspace stays full only because the size of one of its shards is unknown, ns.
const UNKNOWN_NS_MAX: u64 = 10_000_000_000;
/// The time after which the size of a keyspace that has become full includes all writes from before that, ns.
const SETTLE_NS: u64 = 10_000_000_000;
/// The meta leader's budget for the size of one keyspace in one shard, ns. It reads 50,000 of them per second.
const SIZE_BUDGET_NS: u64 = 20_000;

/// Returns the time in which all stores together may report each size once, ns.
///
/// It is below 1 s up to 50,000 sizes, and about a minute for 100 keyspaces with limits on 32,768 shards.
pub fn sizes_interval_ns(map: &ClusterMap) -> u64 {
    let limited = map.keyspaces.iter().filter(|info| map.size_limit(info).is_some()).count();
    SIZE_BUDGET_NS * limited as u64 * map.shards.len() as u64
}

pub fn set(map: &mut ClusterMap, name: &str, bytes: Option<u64>) -> Result<String, Refusal> {
    check_name(name)?;
    let id = map.keyspace(name).map(|info| info.id);
    let limits = &mut map.size_limits;
    let old = limits.bytes.get(name).copied();
    match bytes {
        Some(bytes @ ..SIZE_LIMIT_BYTES_MIN) => {
            return refuse(format!("a size limit must be at least 1 MiB, not {bytes} bytes"));
        }
        Some(_) if old.is_none() && limits.bytes.len() >= LIMITS_MAX => {
            return refuse(format!("the cluster has its maximum of {LIMITS_MAX} size limits; remove an unused one"));
        }
        None if old.is_none() && id.is_none() => return super::find(map, name).map(|info| info.name),
        Some(bytes) => limits.bytes.insert(name.into(), bytes),
        None => limits.bytes.remove(name),
    };
    if bytes.is_none() || bytes > old {
        limits.full.retain(|&full| Some(full) != id);
    }
    let limit = bytes.map_or("no size limit".to_owned(), |bytes| format!("a size limit of {bytes} bytes"));
    Ok(format!("keyspace {name} now has {limit}"))
}

/// The size of one keyspace in each shard that has reported it, and their sum.
#[derive(Debug, Default)]
struct Known {
    bytes: BTreeMap<ShardId, u64>,
    total_bytes: u128,
}

fn is_limited(map: &ClusterMap, keyspace: KeyspaceId) -> bool {
    map.keyspace_by_id(keyspace).is_some_and(|info| map.size_limit(info).is_some())
}

fn is_serving(map: &ClusterMap, shard: ShardId) -> bool {
    map.shard(shard).is_some_and(|it| it.is_serving())
}

/// What the meta leader knows about the keyspaces that have a limit.
#[derive(Debug, Default)]
pub struct Sizes {
    known: BTreeMap<KeyspaceId, Known>,
    /// The shards in `known`.
    shards: BTreeSet<ShardId>,
    /// The shard counts of the pools, as far as a decision has needed them since the last map.
    shard_counts: BTreeMap<u8, usize>,
    /// The time since which each full keyspace has lacked the size of a shard, boot ns.
    unknown_since_ns: BTreeMap<KeyspaceId, u64>,
    /// The time since which each keyspace has been full in boot ns, and its highest size in the first [`SETTLE_NS`].
    filled: BTreeMap<KeyspaceId, (u64, u64)>,
    next_decision_ns: u64,
}

impl Sizes {
    /// Records the sizes in a store's report.
    pub fn record(&mut self, map: &ClusterMap, sizes: Vec<KeyspaceSize>) {
        for size in sizes.into_iter().filter(|it| is_limited(map, it.keyspace) && is_serving(map, it.shard)) {
            self.shards.insert(size.shard);
            let known = self.known.entry(size.keyspace).or_default();
            let old_bytes = known.bytes.insert(size.shard, size.bytes).unwrap_or(0);
            known.total_bytes = known.total_bytes + u128::from(size.bytes) - u128::from(old_bytes);
        }
    }

    /// Forgets the sizes that no longer count in a new `map`.
    pub fn follow(&mut self, map: &ClusterMap) {
        self.shard_counts.clear();
        self.known.retain(|&keyspace, _| is_limited(map, keyspace));
        // A large cluster has millions of sizes, so only those of the shards that have ended are visited.
        for shard in self.shards.extract_if(.., |&shard| !is_serving(map, shard)) {
            for known in self.known.values_mut() {
                known.total_bytes -= known.bytes.remove(&shard).map_or(0, u128::from);
            }
        }
    }

    /// Updates the full keyspaces of `map`, if that is due or a command `has_changed` the map.
    pub fn decide(&mut self, map: &mut ClusterMap, now: Now, has_changed: bool, events: &mut Vec<String>) {
        if !has_changed && now.boot_ns < self.next_decision_ns {
            return;
        }
        self.next_decision_ns = now.boot_ns + INTERVAL_NS;
        // A store reports its sizes at random times, and one report may be lost.
        let reporting_ns = 3 * sizes_interval_ns(map);
        let mut full = BTreeSet::new();
        let mut overgrown = Vec::new();
        let unknown_since_ns = std::mem::take(&mut self.unknown_since_ns);
        for (info, limit) in map.keyspaces.iter().filter_map(|info| Some((info, map.size_limit(info)?))) {
            let known = self.known.get(&info.id);
            let count = known.map_or(0, |known| known.bytes.len());
            let bytes = known.map_or(0, |known| u64::try_from(known.total_bytes).unwrap_or(u64::MAX));
            let was_full = map.is_full(info.id);
            let mut is_full = bytes >= if was_full { limit / 100 * RESUME_PERCENT } else { limit };
            // A new meta leader and a split start without sizes. A shard that stays down must not block the others.
            if was_full && count < *self.shard_counts.entry(info.pool).or_insert_with(|| map.shard_count(info.pool)) {
                let since_ns = unknown_since_ns.get(&info.id).copied().unwrap_or(now.boot_ns);
                self.unknown_since_ns.insert(info.id, since_ns);
                is_full |= now.boot_ns < since_ns + UNKNOWN_NS_MAX + reporting_ns;
            }
            full.extend(is_full.then_some(info.id));
            let has_doubled = is_full && self.has_doubled(info.id, now, bytes.max(limit), SETTLE_NS + reporting_ns);
            overgrown.extend(has_doubled.then_some(info.id));
            if is_full != was_full {
                let effect = if is_full { "refuses writes that add data" } else { "accepts all writes again" };
                events.push(format!("keyspace {} has {bytes} of at most {limit} bytes, and {effect}", info.name));
            }
        }
        // Deletes are always accepted, and each adds to a change log, even if its key does not exist.
        for info in map.keyspaces.iter_mut().filter(|info| info.watch.is_some() && overgrown.contains(&info.id)) {
            info.watch = None;
            events.push(format!("keyspace {} has doubled while it was full, and no longer records changes", info.name));
        }
        self.filled.retain(|id, _| full.contains(id));
        map.size_limits.full = full;
    }

    /// Returns whether the full keyspace `id` has grown to twice the size with which it became full.
    fn has_doubled(&mut self, id: KeyspaceId, now: Now, bytes: u64, settle_ns: u64) -> bool {
        let (since_ns, first_bytes) = self.filled.entry(id).or_insert((now.boot_ns, bytes));
        // A new leader learns the sizes one by one.
        if now.boot_ns < *since_ns + settle_ns || self.unknown_since_ns.contains_key(&id) {
            *first_bytes = bytes.max(*first_bytes);
        }
        bytes / 2 > *first_bytes
    }
}
