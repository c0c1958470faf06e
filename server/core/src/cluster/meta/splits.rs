//! Starts and finishes shard splits in the map. See `docs/design/cluster.md`.

use super::health::{Health, Reports};
use super::refusal::{Refusal, refuse};
use super::replicas::{has_failed, has_majority};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::ring::shard_count::{SHARD_BITS_DEFAULT_MIN, STORE_REPLICAS_DEFAULT, STORE_REPLICAS_MAX};
use ringkv_wire::ring::topology::{ClusterMap, META_POOL, NodeState, PoolInfo, ReplicaInfo, ShardInfo, ShardState};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The space that a split must leave on a node without a reserve, bytes. Flushes and the WAL need it meanwhile.
const MARGIN_BYTES: u64 = 16 << 20;
/// A shard with this many times the size of its sibling does not split for its size. Its keys share a routing key, so
/// further splits would only rewrite them again and again.
const SKEW_MAX: u64 = 16;

/// The state of the stores that limits new splits.
pub(super) struct Splits<'a> {
    health: &'a Health,
    reports: &'a Reports,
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
        let mut splits = Splits { health, reports, busy, promised_bytes, hosted, active_pools, rewriting };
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
        let parent = map.shards[at].clone();
        let children @ [low, high] = self.check(map, &parent)?;
        parent.stores().for_each(|store| self.occupy(parent.id, store));
        map.shards[at].state = ShardState::Splitting;
        for id in children {
            let start = *map.hash_range(id).start();
            map.shards.push(ShardInfo { id, start, revision: map.epoch, state: ShardState::Forming, ..parent.clone() });
        }
        Ok(format!("shard {} splits into {low} and {high}", parent.id))
    }

    /// Returns the indexes of the shards that should split automatically, the widest and largest first.
    fn due(&self, map: &ClusterMap) -> Vec<usize> {
        let mut due = Vec::new();
        let may_split = |pool: &&PoolInfo| map.settings.auto_split && pool.id != META_POOL && pool.eventual.is_none();
        for pool in map.pools.iter().filter(may_split) {
            let is_candidate = |&at: &usize| map.shards[at].id.pool() == pool.id && map.shards[at].is_serving();
            let mut shards: Vec<usize> = (0..map.shards.len()).filter(is_candidate).collect();
            // All shards of a pool split equally often, so that equal replica counts mean equal loads.
            let depth_wanted = wanted_depth(map, pool);
            let depth = |at: usize| map.shards[at].id.depth(pool.shard_bits);
            shards.retain(|&at| depth(at) < depth_wanted || self.is_too_large(map, map.shards[at].id));
            shards.sort_by_cached_key(|&at| (depth(at), Reverse(self.size(map.shards[at].id))));
            due.extend(shards);
        }
        due
    }

    fn is_too_large(&self, map: &ClusterMap, shard: ShardId) -> bool {
        let size = self.size(shard);
        let is_skewed = || {
            let siblings = map.parent_of(shard).and_then(|parent| map.children_of(parent)).into_iter().flatten();
            siblings.filter_map(|id| self.reports.sizes().get(&id)).any(|&bytes| bytes < size / SKEW_MAX)
        };
        size > map.settings.split_bytes && !self.rewriting.contains(&shard) && !is_skewed()
    }

    /// Starts the automatic splits that can start now, in `map`, whose epoch is the one being built.
    pub fn start_due(&mut self, map: &mut ClusterMap, events: &mut Vec<String>) {
        if !map.settings.paused {
            events.extend(self.due(map).into_iter().filter_map(|at| self.begin(map, at).ok()));
            map.shards.sort_by_key(|shard| shard.id);
        }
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

/// Returns the depth at which the shards of `pool` give the average store 8 replicas. A pool that was created with
/// fewer shards than any default is small on purpose, and stays so.
fn wanted_depth(map: &ClusterMap, pool: &PoolInfo) -> u32 {
    if pool.shard_bits < SHARD_BITS_DEFAULT_MIN {
        return 0;
    }
    let hosts = map.nodes.iter().filter(|node| node.state == NodeState::Active && node.weight > 0);
    let stores: u64 = hosts.map(|node| u64::from(node.stores)).sum();
    (stores * STORE_REPLICAS_DEFAULT).div_ceil(map.wanted_replicas(pool).into()).next_power_of_two().ilog2()
}

/// Applies [`Command::Split`](ringkv_wire::msg::admin::Command::Split).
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
