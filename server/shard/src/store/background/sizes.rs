//! Measures the size of each keyspace in each shard, for size limits and for reports. See `docs/design/security.md`.
//!
//! The leader of a strong shard samples its tree after a keyspace has changed. An eventual tree interleaves its
//! keyspaces, so a sample would miss the small ones. Its replica counts their growth instead, and a scan adds their
//! sizes once after each recovery.

use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::eventual::Leaderless;
use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::{ReplicaKey, ShardState, Shards, TreeWriter};
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::yield_budget::YieldBudget;
use ringkv_storage::tree::{Direction, KeyRange, LiveSize, Tree, TreeIter};
use ringkv_wire::eventual::log::{OBJECTS, Phase};
use ringkv_wire::eventual::object::ObjectKey;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo};
use ringkv_wire::store_status::{KeyspaceSize, Usage};
use std::cell::Cell;
use std::collections::BTreeMap;

/// The shortest time between two samples of a keyspace with a limit, ns.
const LIMITED_INTERVAL_NS: u64 = 400_000_000;
/// The same for a keyspace without a limit, ns.
const UNLIMITED_INTERVAL_NS: u64 = 1_900_000_000;
/// The rate at which a store reads for its samples.
const BYTES_PER_S: u64 = 8 << 20;
/// The cost after which a task leaves further keyspaces to the next one.
const TASK_BYTES: u64 = 4 << 20;
/// The pause that each keyspace of each led shard adds between two searches for work, ns.
const SEARCH_NS: u64 = 20_000;
/// The pause after a tree could not be read, ns.
const RETRY_NS: u64 = 10_000_000_000;

/// The store's schedule. One task samples strong trees, and one scans an eventual tree.
#[derive(Default)]
pub(crate) struct SizeSchedule {
    /// Whether anyone has asked for the sizes. Until then, only the keyspaces with a limit are measured.
    wants_all: Cell<bool>,
    /// The earliest start of the next task of each kind, boot ns. It is `u64::MAX` while one runs.
    sample_ns: u64,
    scan_ns: u64,
}

/// The measurements of one replica.
#[derive(Default)]
pub(crate) struct ReplicaSizes {
    /// For a Raft leader, the last sample of each keyspace.
    samples: BTreeMap<KeyspaceId, Sample>,
    /// For an eventual replica, the size of each keyspace without its growth since the recovery.
    recovered: Option<BTreeMap<KeyspaceId, i64>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Sample {
    /// `None` if the tree could not be read.
    size: Option<LiveSize>,
    /// The applied index and the boot time in ns before the sample began.
    index: u64,
    at_ns: u64,
}

/// The result of a task.
pub(crate) enum Measured {
    Samples(Vec<(ReplicaKey, KeyspaceId, Sample)>),
    Scan(ReplicaKey, Option<BTreeMap<KeyspaceId, i64>>),
}

impl SizeSchedule {
    /// Has all keyspaces measured from now on.
    pub(crate) fn want_all(&self) {
        self.wants_all.set(true);
    }

    fn wanted<'m>(&self, map: &'m ClusterMap, shard: ShardId) -> impl Iterator<Item = &'m KeyspaceInfo> + use<'m> {
        let all = self.wants_all.get();
        let keyspaces = if all || !map.size_limits.bytes.is_empty() { &map.keyspaces[..] } else { &[] };
        keyspaces.iter().filter(move |info| info.pool == shard.pool() && (all || map.size_limit(info).is_some()))
    }
}

impl Sample {
    fn is_due(&self, now: Now, state: &ShardState, id: KeyspaceId, has_limit: bool) -> bool {
        let Some(size) = self.size else { return now.boot_ns >= self.at_ns + RETRY_NS };
        now.boot_ns >= self.at_ns + if has_limit { LIMITED_INTERVAL_NS } else { UNLIMITED_INTERVAL_NS }
            && (state.replica.log_time_now(now) >= size.next_expiry_ms
                || [id, id.change_log()].into_iter().any(|id| state.tree.estimator().may_have_changed(id, self.index)))
    }
}

impl BackgroundHandler<'_> {
    /// Starts the measurements that are due.
    pub(crate) fn measure_sizes(&mut self, now: Now) {
        if now.boot_ns >= self.background.sizes.sample_ns {
            self.start_samples(now);
        }
        if now.boot_ns >= self.background.sizes.scan_ns {
            self.start_size_scan();
        }
    }

    fn start_samples(&mut self, now: Now) {
        let map = &self.env.map;
        let schedule = &mut self.background.sizes;
        let mut due = Vec::new();
        let mut searched = 0;
        for slot in self.shards.slots() {
            let state = &mut self.shards[slot];
            let leads =
                state.replica.is_leader() && state.replica.allows_compaction() && state.replica.seal().is_none();
            state.meter.sizes.samples.retain(|&id, _| leads && !map.is_dropped(id));
            for info in schedule.wanted(map, state.shard).take_while(|_| leads) {
                let last = state.meter.sizes.samples.get(&info.id);
                if last.is_none_or(|last| last.is_due(now, state, info.id, map.size_limit(info).is_some())) {
                    let sample = Sample { size: None, index: state.replica.applied(), at_ns: now.boot_ns };
                    let tree = (state.tree.clone(), state.replica.log_time_now(now));
                    due.push((last.map(|last| last.at_ns), tree, (state.key(), info.id, sample)));
                }
                searched += 1;
            }
        }
        schedule.sample_ns = if due.is_empty() { now.boot_ns + searched * SEARCH_NS } else { u64::MAX };
        if due.is_empty() {
            return;
        }
        due.sort_by_key(|(last_ns, ..)| *last_ns);
        self.spawn_job(async move {
            let mut samples = Vec::new();
            let mut cost_bytes = 0;
            let mut budget = YieldBudget::default();
            for (_, (tree, now_ms), (key, id, sample)) in due {
                let size = sample_keyspace(&tree, id, now_ms).await.ok();
                samples.push((key, id, Sample { size, ..sample }));
                cost_bytes += size.map_or(0, |size| size.cost_bytes);
                if cost_bytes >= TASK_BYTES {
                    break;
                }
                budget.consume(size.map_or(0, |size| size.cost_bytes as usize)).await;
            }
            TaskResult::Measured(Measured::Samples(samples))
        });
    }

    fn start_size_scan(&mut self) {
        let map = &self.env.map;
        let schedule = &mut self.background.sizes;
        let is_due = |state: &&mut ShardState<Leaderless>| {
            state.meter.sizes.recovered.is_none() && schedule.wanted(map, state.shard).next().is_some()
        };
        let mut next = None;
        for state in self.shards.eventual.values_mut().filter(|state| state.reports_sizes()).filter(is_due) {
            let Some(replica) = state.replica.replica() else { continue };
            let held = replica.journal().state();
            let mut sizes = BTreeMap::from_iter(held.keyspaces.iter().map(|&id| (id, -replica.growth(id))));
            if sizes.len() <= 1 {
                sizes.values_mut().for_each(|bytes| *bytes += held.bytes as i64);
                state.meter.sizes.recovered = Some(sizes);
            } else if next.is_none() && state.tree.levels().corruption().is_none() {
                next = Some((
                    state.key(),
                    sizes,
                    state.tree.reader().range(KeyRange::prefix(OBJECTS, &[]), Direction::Forward),
                ));
            }
        }
        let Some((key, sizes, objects)) = next else { return };
        schedule.scan_ns = u64::MAX;
        self.spawn_job(
            async move { TaskResult::Measured(Measured::Scan(key, add_objects(sizes, objects).await.ok())) },
        );
    }

    /// Stores the result of a task, and starts the next one if that is due.
    pub(crate) fn on_measured(&mut self, now: Now, measured: Measured) {
        match measured {
            Measured::Samples(samples) => {
                let mut started_ns = 0;
                let mut cost_bytes = 0;
                for (key, id, sample) in samples {
                    started_ns = sample.at_ns;
                    cost_bytes += sample.size.map_or(0, |it| it.cost_bytes);
                    self.shards.tree_mut(key).map(|state| state.meter.sizes.samples.insert(id, sample));
                }
                self.background.sizes.sample_ns = started_ns + cost_bytes * (1_000_000_000 / BYTES_PER_S);
            }
            Measured::Scan(key, sizes) => {
                self.background.sizes.scan_ns = if sizes.is_some() { 0 } else { now.boot_ns + RETRY_NS };
                self.shards.tree_mut(key).into_iter().for_each(|state| state.meter.sizes.recovered = sizes.clone());
                if sizes.is_some() && self.env.is_serving() {
                    self.start_size_scan();
                }
            }
        }
    }
}

/// Measures a keyspace together with its change log, which its administrator could otherwise fill without a limit.
async fn sample_keyspace(tree: &Tree<StoreDisk>, id: KeyspaceId, now_ms: u64) -> Result<LiveSize, StorageError> {
    let keys = tree.estimator().live_size(id, now_ms).await?;
    let log = tree.estimator().live_size(id.change_log(), now_ms).await?;
    let next_expiry_ms = keys.next_expiry_ms.min(log.next_expiry_ms);
    Ok(LiveSize { bytes: keys.bytes + log.bytes, next_expiry_ms, cost_bytes: keys.cost_bytes + log.cost_bytes })
}

async fn add_objects(
    mut sizes: BTreeMap<KeyspaceId, i64>,
    mut objects: TreeIter<StoreDisk>,
) -> Result<BTreeMap<KeyspaceId, i64>, StorageError> {
    let mut budget = YieldBudget::default();
    while let Some((_, key, found)) = objects.next().await? {
        let bytes = key.len() + found.value.len();
        ObjectKey::from_bytes(key).iter().for_each(|key| *sizes.entry(key.keyspace()).or_default() += bytes as i64);
        budget.consume(bytes).await;
    }
    Ok(sizes)
}

impl ShardState<Leaderless> {
    /// Returns the size of the keys and objects of `keyspace`, if it is known.
    pub(crate) fn keyspace_bytes(&self, keyspace: KeyspaceId) -> Option<u64> {
        let replica = self.replica.replica()?;
        let held = replica.journal().state();
        match &self.meter.sizes.recovered {
            Some(sizes) => Some((sizes.get(&keyspace).unwrap_or(&0) + replica.growth(keyspace)).max(0) as u64),
            None => (held.keyspaces == [keyspace]).then_some(held.bytes),
        }
    }

    fn reports_sizes(&self) -> bool {
        self.replica.replica().is_some_and(|it| it.is_listed() && it.journal().state().phase == Phase::Established)
    }
}

impl Shards {
    /// Returns the sizes of the `selected` keyspaces, without their loads.
    pub(crate) fn usage(&self, map: &ClusterMap, selected: impl Fn(&KeyspaceInfo) -> bool) -> Usage {
        let mut usage = Usage::default();
        let keyspaces = Vec::from_iter(map.keyspaces.iter().filter(|it| selected(it)));
        let in_pool = |shard: ShardId| keyspaces.iter().filter(move |it| it.pool == shard.pool()).map(|it| it.id);
        let is_serving = |shard| map.shard(shard).is_some_and(|info| info.is_serving());
        for state in self.iter().filter(|state| state.replica.is_leader() && is_serving(state.shard)) {
            for (keyspace, shard) in in_pool(state.shard).map(|id| (id, state.shard)) {
                let sample = state.meter.sizes.samples.get(&keyspace);
                usage.is_measuring |= sample.is_none();
                usage.sizes.extend(sample.and_then(|it| Some(KeyspaceSize { keyspace, shard, bytes: it.size?.bytes })));
            }
        }
        for (&shard, state) in self.eventual.iter().filter(|(_, state)| state.reports_sizes()) {
            for keyspace in in_pool(shard) {
                let bytes = state.keyspace_bytes(keyspace);
                usage.is_measuring |= bytes.is_none();
                usage.sizes.extend(bytes.map(|bytes| KeyspaceSize { keyspace, shard, bytes }));
            }
        }
        usage
    }

    /// Returns the sizes of the keyspaces that have a limit.
    pub(crate) fn limited_sizes(&self, map: &ClusterMap) -> Vec<KeyspaceSize> {
        if map.size_limits.bytes.is_empty() {
            return Vec::new();
        }
        self.usage(map, |info| map.size_limit(info).is_some()).sizes
    }

    /// Returns the store's share of each keyspace: the shards that it leads, and an owner's part of the eventual ones.
    pub(crate) fn size_shares(&self, map: &ClusterMap) -> BTreeMap<KeyspaceId, u64> {
        let mut shares = BTreeMap::new();
        for KeyspaceSize { keyspace, shard, bytes } in self.usage(map, |_| true).sizes {
            let owners = map.eventual_pool(shard).and(map.shard(shard)).map_or(1, |info| info.previous().count());
            *shares.entry(keyspace).or_default() += bytes / owners.max(1) as u64;
        }
        shares
    }
}
