//! Starts and finishes shard splits in the map. See `docs/design/cluster.md`.

pub(super) mod sizes;

use super::commands::map_size::MapSize;
use super::health::{Health, Reports};
use super::refusal::{Refusal, refuse};
use super::replicas::{has_failed, has_majority, shards_of};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::shard_count::{SHARD_BITS_DEFAULT_MIN, STORE_REPLICAS_DEFAULT, STORE_REPLICAS_MAX};
use ringkv_wire::ring::topology::{ClusterMap, META_POOL, NodeState, PoolInfo, ReplicaInfo, ShardInfo, ShardState};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The space that a split must leave on a node without a reserve, bytes. Flushes and the WAL need it meanwhile.
const MARGIN_BYTES: u64 = 16 << 20;
/// A shard with this many times the size of its sibling does not split for its size. Its keys share a routing key, so
/// further splits would only rewrite them again and again.
const SKEW_MAX: u64 = 16;
/// A shard splits without the rest of its pool above this many times the split size.
const SINGLE_SPLIT_FACTOR: u64 = 2;
/// A pool with 2^10 shards splits for further stores only if its mean shard exceeds [`SMALL_SHARD_BYTES`].
pub(super) const SMALL_POOL_BITS: u8 = 10;
const SMALL_SHARD_BYTES: u64 = 256 << 20;

/// The state of the stores that limits new splits.
pub(super) struct Splits<'a> {
    health: &'a Health,
    reports: &'a Reports,
    map_size: MapSize,
    /// The stores that take part in a split, or may still have inherited tables.
    busy: BTreeSet<StoreId>,
    /// The space that the splits in progress may still need on each node, bytes. A node's stores share one disk.
    promised_bytes: BTreeMap<NodeId, u64>,
    /// The number of replicas on each store.
    hosted: BTreeMap<StoreId, u64>,
    /// The pools with a split or a rewrite in progress.
    pub active_pools: BTreeSet<u8>,
    /// The shards of which a store that is up reports inherited tables.
    pub rewriting: BTreeSet<ShardId>,
}

impl<'a> Splits<'a> {
    pub fn new(map: &ClusterMap, health: &'a Health, reports: &'a Reports) -> Splits<'a> {
        let (busy, promised_bytes, hosted, active_pools, rewriting) = Default::default();
        let map_size = MapSize::of(map);
        let mut splits = Splits { health, reports, map_size, busy, promised_bytes, hosted, active_pools, rewriting };
        for shard in &map.shards {
            let is_child = map.parent_of(shard.id).is_some();
            for replica in &shard.replicas {
                *splits.hosted.entry(replica.store).or_default() += 1;
                if !shard.is_serving() {
                    splits.occupy(shard.id, replica.store);
                } else if is_child && splits.is_up(map, replica) {
                    // A report from before the shard's revision says nothing about the replica.
                    let report = reports.stores.get(&replica.store).map(|record| &record.report);
                    let is_rewriting = report.is_some_and(|report| report.rewriting.contains(&shard.id));
                    splits.rewriting.extend(is_rewriting.then_some(shard.id));
                    if is_rewriting || report.is_none_or(|report| report.epoch < shard.revision) {
                        splits.occupy(shard.id, replica.store);
                    }
                }
            }
        }
        splits
    }

    fn occupy(&mut self, shard: ShardId, store: StoreId) {
        self.active_pools.insert(shard.pool());
        if self.busy.insert(store) {
            let bytes = self.size(shard);
            let promised = self.promised_bytes.entry(store.node).or_default();
            *promised = promised.saturating_add(bytes);
        }
    }

    /// Returns the space that the splits in progress may still need on `node`, bytes.
    pub fn promised_bytes(&self, node: NodeId) -> u64 {
        self.promised_bytes.get(&node).copied().unwrap_or(0)
    }

    fn size(&self, shard: ShardId) -> u64 {
        self.reports.sizes().get(&shard).copied().unwrap_or(0)
    }

    fn is_up(&self, map: &ClusterMap, replica: &ReplicaInfo) -> bool {
        !has_failed(map, self.health, replica) && !self.health.down.contains(&replica.store.node)
    }

    /// Checks that `shard` can split now, and returns its children. Lasting obstacles come before passing ones.
    fn check(&self, map: &ClusterMap, shard: &ShardInfo) -> Result<[ShardId; 2], Refusal> {
        let id = shard.id;
        let size = self.size(shard.id);
        let not_yet = |reason: &str| Err(Refusal::NotYet(format!("shard {id} cannot split yet: {reason}")));
        let Some(children) = map.children_of(id) else {
            return refuse(format!("shard {id} cannot split, because it has the smallest possible range"));
        };
        self.map_size.with_shard(map, shard).check_growth(self.map_size, &Command::Split(id))?;
        // Both children are listed beside their parent, but the parent goes again.
        if let Some(store) = shard.stores().find(|store| self.hosted.get(store) >= Some(&STORE_REPLICAS_MAX)) {
            return refuse(format!(
                "shard {id} cannot split: store {store} would host more than {STORE_REPLICAS_MAX} replicas; add nodes"
            ));
        }
        if shard.state != ShardState::Settled || shard.replicas.iter().any(|it| has_failed(map, self.health, it)) {
            return not_yet("its replicas are being created, moved or rebuilt; `kvctl moves` shows the progress");
        }
        if map.parent_of(id).is_some_and(|parent| map.shard(parent).is_some()) {
            return not_yet("the split of its parent is still running");
        }
        if let Some(store) = shard.stores().find(|store| self.busy.contains(store)) {
            return not_yet(&format!("store {store} is still working on another split"));
        }
        if !has_majority(shard.wanted(), |replica| self.is_up(map, replica)) {
            return not_yet("most of its replicas are down; restart their nodes");
        }
        if !self.health.is_complete || !self.reports.sizes().contains_key(&id) {
            return not_yet("the meta leader is waiting for the reports of its stores");
        }
        for store in shard.replicas.iter().filter(|replica| self.is_up(map, replica)).map(|replica| replica.store) {
            let free = self.reports.room.spare_bytes(store.node);
            let has_reserve = self.reports.room.disks.get(&store.node).is_some_and(|disk| disk.reserve_bytes > 0);
            let needed = size.saturating_add(if has_reserve { 1 } else { MARGIN_BYTES });
            if free < needed {
                let node = store.node;
                let needed = needed.div_ceil(1 << 20);
                let free = free >> 20;
                return refuse(format!(
                    "shard {id} cannot split: rewriting it needs {needed} MiB of disk space on node {node}, which has \
                     {free} MiB to spare; free space there, or add nodes"
                ));
            }
            if free - needed < self.promised_bytes(store.node) {
                return not_yet(&format!("other splits may need the free disk space of node {}", store.node));
            }
        }
        Ok(children)
    }

    /// Lists the children of the shard at index `at`. The caller must sort the map's shards afterward.
    fn begin(&mut self, map: &mut ClusterMap, at: usize) -> Result<String, Refusal> {
        let children @ [low, high] = self.check(map, &map.shards[at])?;
        let parent = map.shards[at].clone();
        self.map_size = self.map_size.with_shard(map, &parent);
        parent.stores().for_each(|store| self.occupy(parent.id, store));
        map.shards[at].state = ShardState::Splitting;
        for id in children {
            let start = *map.hash_range(id).start();
            let revision = map.epoch;
            map.shards.push(ShardInfo { id, start, revision, state: ShardState::Forming, ..parent.clone() });
        }
        Ok(format!("shard {} splits into {low} and {high}", parent.id))
    }

    /// Returns the indexes of the shards that should split automatically, the widest and largest first.
    fn due(&self, map: &ClusterMap) -> Vec<usize> {
        let mut due = Vec::new();
        let may_split = |pool: &&PoolInfo| map.settings.auto_split && pool.id != META_POOL && pool.eventual.is_none();
        for pool in map.pools.iter().filter(may_split) {
            let depth_wanted = self.wanted_depth(map, pool);
            let depth = |id: ShardId| id.depth(pool.shard_bits);
            let is_due = |&id: &ShardId| depth(id) < depth_wanted || self.divisible_bytes(map, id) > single_bytes(map);
            let mut shards = Vec::from_iter(serving_ids(map, pool).filter(is_due));
            shards.sort_by_cached_key(|&id| (depth(id), Reverse(self.size(id))));
            due.extend(shards.into_iter().filter_map(|id| map.shard_index(id)));
        }
        due
    }

    /// Returns the depth that all shards of `pool` should have. A pool splits as a whole, so that equal replica counts
    /// mean equal loads, and the planner has nothing to move afterwards.
    fn wanted_depth(&self, map: &ClusterMap, pool: &PoolInfo) -> u32 {
        let depth = serving_ids(map, pool).map(|id| id.depth(pool.shard_bits)).min().unwrap_or(0);
        let for_stores = depth_for_stores(map, pool);
        let mut limit_bytes = map.settings.split_bytes;
        if depth < for_stores {
            limit_bytes = limit_bytes.min(SMALL_SHARD_BYTES);
        }
        // A pool that has begun to split goes on, although the largest shards went first and rewrites drop garbage.
        if is_uneven(map, pool) {
            limit_bytes = limit_bytes / 4 * 3;
        }
        let bytes = |id: ShardId| u128::from(self.divisible_bytes(map, id).min(single_bytes(map)));
        let widest = || serving_ids(map, pool).filter(|id| id.depth(pool.shard_bits) == depth);
        let mean_of_widest = widest().map(bytes).sum::<u128>() / widest().count().max(1) as u128;
        let mean_of_pool = serving_ids(map, pool).map(bytes).sum::<u128>() >> depth;
        let is_too_large = mean_of_widest.max(mean_of_pool) > u128::from(limit_bytes);
        (depth + u32::from(is_too_large)).max(for_stores.min(SMALL_POOL_BITS.into()))
    }

    /// Returns the size of `shard`, or 0 if that includes the keys of its sibling or a split would not divide it.
    fn divisible_bytes(&self, map: &ClusterMap, shard: ShardId) -> u64 {
        let sizes = &self.reports.sizes.data_bytes;
        let size = sizes.get(&shard).copied().unwrap_or(0);
        let siblings = map.parent_of(shard).and_then(|parent| map.children_of(parent)).into_iter().flatten();
        let is_skewed = siblings.filter_map(|id| sizes.get(&id)).any(|&bytes| bytes < size / SKEW_MAX);
        if is_skewed || self.rewriting.contains(&shard) { 0 } else { size }
    }

    /// Starts the automatic splits that can start now, in `map`, whose epoch is the one being built. Returns whether
    /// splits are in progress, or a pool that has split in part waits for more.
    pub fn start_due(&mut self, map: &mut ClusterMap, events: &mut Vec<String>) -> bool {
        let due = self.due(map);
        let due_pools = BTreeSet::from_iter(due.iter().map(|&at| map.shards[at].id.pool()));
        let is_unfinished = map.pools.iter().any(|pool| due_pools.contains(&pool.id) && is_uneven(map, pool));
        if !map.settings.paused && !due.is_empty() {
            events.extend(due.into_iter().filter_map(|at| self.begin(map, at).ok()));
            map.shards.sort_by_key(|shard| shard.id);
        }
        is_unfinished || !self.active_pools.is_empty()
    }

    /// Returns the number of automatic splits that will start, and the first reason for which another cannot.
    pub fn pending(&self, map: &ClusterMap) -> (usize, Option<String>) {
        let mut count = 0;
        let mut obstacle = None;
        for at in self.due(map) {
            match self.check(map, &map.shards[at]) {
                Err(Refusal::Invalid(reason)) => obstacle = obstacle.or(Some(reason)),
                _ => count += usize::from(!map.settings.paused),
            }
        }
        (count, obstacle)
    }
}

fn serving_ids(map: &ClusterMap, pool: &PoolInfo) -> impl Iterator<Item = ShardId> {
    shards_of(map, pool.id).iter().filter(|shard| shard.is_serving()).map(|shard| shard.id)
}

/// Returns whether some shards of `pool` have split more often than others.
pub(super) fn is_uneven(map: &ClusterMap, pool: &PoolInfo) -> bool {
    let mut depths = serving_ids(map, pool).map(|id| id.depth(pool.shard_bits));
    depths.next().is_some_and(|first| depths.any(|depth| depth != first))
}

/// Returns the size above which a shard splits without the rest of its pool.
fn single_bytes(map: &ClusterMap) -> u64 {
    map.settings.split_bytes.saturating_mul(SINGLE_SPLIT_FACTOR)
}

/// Returns the depth at which the shards of `pool` give the average store 8 replicas. A pool that was created with
/// fewer shards than any default is small on purpose, and stays so.
fn depth_for_stores(map: &ClusterMap, pool: &PoolInfo) -> u32 {
    if pool.shard_bits < SHARD_BITS_DEFAULT_MIN {
        return 0;
    }
    let hosts = map.nodes.iter().filter(|node| node.state == NodeState::Active && node.weight > 0);
    let stores: u64 = hosts.map(|node| u64::from(node.stores)).sum();
    (stores * STORE_REPLICAS_DEFAULT).div_ceil(map.wanted_replicas(pool).into()).next_power_of_two().ilog2()
}

/// Applies [`Command::Split`].
pub(super) fn command(
    map: &mut ClusterMap,
    id: ShardId,
    health: &Health,
    reports: &Reports,
) -> Result<String, Refusal> {
    if id.pool() == META_POOL || map.eventual_pool(id).is_some() {
        return refuse(format!(
            "shard {id} cannot split, because only the shards of strong keyspaces can; create an eventual keyspace \
             with enough --shards"
        ));
    }
    if id.is_valid(map.shard_bits(id)) && map.has_split(id) {
        return Ok(format!("shard {id} has split already"));
    }
    let Some(at) = map.shard_index(id) else {
        return refuse(format!("shard {id} does not exist; `kvctl ring` shows the shards"));
    };
    let event = Splits::new(map, health, reports).begin(map, at)?;
    map.shards.sort_by_key(|shard| shard.id);
    Ok(event)
}

/// Unlists each parent whose children have both settled. Until then, a replica that has not seen the seal needs the
/// parent's group to catch up.
pub(super) fn finish(map: &mut ClusterMap, events: &mut Vec<String>) {
    let has_settled = |child| map.shard(child).is_some_and(|child| child.state != ShardState::Forming);
    let is_done = |id: &ShardId| map.children_of(*id).is_some_and(|children| children.into_iter().all(has_settled));
    let done: Vec<_> = map.shards.iter().filter(|shard| !shard.is_serving()).map(|it| it.id).filter(is_done).collect();
    if !done.is_empty() {
        map.shards.retain(|shard| done.binary_search(&shard.id).is_err());
        events.extend(done.iter().map(|id| format!("shard {id} has split")));
    }
}
