//! Checks the history of the cluster map: a store's epoch never falls, and equal epochs are equal maps. The
//! protocol version rises only to one that all nodes run, and no entry uses a feature before its version.
//!
//! The module also counts the changes between consecutive maps, for the coverage probes.

use crate::model::{HashRange, Location};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{KeyspaceId, NodeId, ShardId, StoreId};
use ringkv_wire::msg::watch::WatchedKeyspaces;
use ringkv_wire::protocol::Feature;
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ReplicaRole, ShardInfo, ShardState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Every map that the meta group has applied or that a store has used.
#[derive(Default)]
pub struct MapHistory {
    by_epoch: BTreeMap<u64, Arc<ClusterMap>>,
    /// The current and the highest epoch of each store.
    epochs: BTreeMap<StoreId, (u64, u64)>,
    /// The stores whose map files were damaged. Such a store may use an older map while it hosts no replica.
    pub damaged: BTreeSet<StoreId>,
    /// The highest protocol version with which each node has last started.
    pub highest_versions: BTreeMap<NodeId, u16>,
}

impl MapHistory {
    /// Returns all maps, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Arc<ClusterMap>> + Clone {
        self.by_epoch.values()
    }

    /// Returns the hash range of `shard`, even if its pool has been deleted.
    pub fn range_of(&self, shard: ShardId) -> Option<HashRange> {
        self.all().rev().find_map(|map| HashRange::of(map, shard))
    }

    /// Returns the place of `key` on the ring, even if its keyspace has been dropped.
    pub fn locate(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Location> {
        self.all().rev().find_map(|map| Location::of(map, keyspace, key))
    }

    /// Records a committed map, and compares it with the first one seen in its epoch.
    pub fn record(&mut self, seen_by: StoreId, map: &ClusterMap) -> Option<String> {
        let wrong_version = if self.by_epoch.contains_key(&map.epoch) { None } else { self.check_version(map) };
        let first = self.by_epoch.entry(map.epoch).or_insert_with(|| Arc::new(map.clone()));
        let is_second = **first != *map;
        wrong_version.or(is_second.then(|| format!("Map history: {seen_by} has a second map of epoch {}", map.epoch)))
    }

    /// Checks the protocol version of a `map` that is not recorded yet.
    fn check_version(&self, map: &ClusterMap) -> Option<String> {
        let epoch = map.epoch;
        let version = map.version;
        let before = self.by_epoch.range(..epoch).next_back()?.1.version;
        let lacks_it = |id: &NodeId| self.highest_versions.get(id).is_some_and(|&highest| highest < version);
        // A superseded node has no replicas, and may never run again. The handshake refuses it until it is upgraded.
        let outdated = map.expected_nodes().map(|node| node.id).find(lacks_it);
        if version < before {
            return Some(format!("Protocol version: it fell from {before} to {version} in epoch {epoch}"));
        }
        let node = outdated.filter(|_| version > before)?;
        Some(format!("Protocol version: epoch {epoch} activates {version}, which node {node} does not support"))
    }

    /// Checks that an applied `entry` needs no higher protocol version than the newest map has.
    pub fn check_features(&self, entry: &Entry) -> Option<String> {
        let needs_sweeps = match entry.kind {
            EntryKind::Sweep => true,
            EntryKind::Watch => WatchedKeyspaces::decode_entry(entry.body.clone()).is_ok_and(|it| it.has_sweeps),
            _ => false,
        };
        let map = self.all().next_back()?;
        let is_early = needs_sweeps && !map.has_feature(Feature::Sweeps);
        is_early.then(|| format!("Protocol version: {} uses sweeps in version {}", entry.shard, map.version))
    }

    /// Records that `store` is about to act on `map`.
    pub fn on_map(&mut self, store: StoreId, map: &ClusterMap) -> Vec<String> {
        let (current, highest) = self.epochs.entry(store).or_default();
        *current = map.epoch;
        *highest = map.epoch.max(*highest);
        let fell = self.check_epoch(store).filter(|_| !self.damaged.contains(&store));
        fell.into_iter().chain(self.record(store, map)).collect()
    }

    /// Checks that `store` uses the newest map that it has ever used.
    pub fn check_epoch(&self, store: StoreId) -> Option<String> {
        let (current, highest) = *self.epochs.get(&store)?;
        (current < highest).then(|| format!("Map history: the epoch of {store} fell from {highest} to {current}"))
    }

    /// Adds the number of changes of each kind to `counters`.
    pub fn count_changes(&self, counters: &mut BTreeMap<&'static str, u64>) {
        for (old, new) in self.all().zip(self.all().skip(1)) {
            for (name, n) in node_changes(old, new).into_iter().chain(shard_changes(old, new)) {
                *counters.entry(name).or_default() += n as u64;
            }
        }
    }
}

fn node_changes(old: &ClusterMap, new: &ClusterMap) -> [(&'static str, usize); 8] {
    let both = || old.nodes.iter().filter_map(|node| Some((node, new.node(node.id)?)));
    let entered = |state| both().filter(|(old, new)| old.state != state && new.state == state).count();
    let activated = |from| both().filter(|(old, new)| old.state == from && new.state == NodeState::Active).count();
    [
        ("map_nodes_joined", new.nodes.len() - both().count()),
        ("map_nodes_removed", old.nodes.len() - both().count()),
        ("map_nodes_dead", entered(NodeState::Dead)),
        ("map_nodes_replaced", entered(NodeState::Replaced)),
        ("map_nodes_returned", activated(NodeState::Dead)),
        ("map_drains_cancelled", activated(NodeState::Draining)),
        ("map_addresses_changed", both().filter(|(old, new)| old.address != new.address).count()),
        ("map_stores_reset", both().filter(|(old, new)| old.resets != new.resets).count()),
    ]
}

fn shard_changes(old: &ClusterMap, new: &ClusterMap) -> [(&'static str, usize); 7] {
    let both = || old.shards.iter().filter_map(|shard| Some((shard, new.shard(shard.id)?)));
    let settled = |(old, new): &(&ShardInfo, &ShardInfo)| old.state == ShardState::Moving && new.state != old.state;
    let replicas = || both().flat_map(|(old, new)| old.replicas.iter().map(move |replica| (replica, new)));
    let cancelled = replicas().filter(|(replica, shard)| {
        let leaves = shard.replicas.iter().any(|r| r.member() == replica.member() && r.role == ReplicaRole::Leaving);
        replica.role == ReplicaRole::Joining && leaves
    });
    let resized = old.pools.iter().filter(|pool| new.pool(pool.id).is_some_and(|new| new.replicas != pool.replicas));
    [
        ("map_moves_settled", both().filter(settled).count()),
        ("map_meta_moves_settled", both().take(1).filter(settled).count()),
        ("map_moves_cancelled", cancelled.count()),
        ("map_replicas_lost", replicas().filter(|(replica, _)| new.is_lost(replica) && !old.is_lost(replica)).count()),
        ("map_pools_resized", resized.count()),
        ("map_pools_deleted", old.pools.iter().filter(|pool| new.pool(pool.id).is_none()).count()),
        ("map_keyspaces_dropped", old.keyspaces.iter().filter(|keyspace| new.is_dropped(keyspace.id)).count()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Options, Plan};
    use crate::world::cluster::{Cluster, StoreRunner};
    use crate::world::executor::Executor;

    #[test]
    fn version_may_pass_only_a_replaced_node_without_replicas() {
        use NodeState::{Active, Dead, Draining, Replaced};
        let runner: StoreRunner = std::rc::Rc::new(|_, _, _| unreachable!("the test starts no node"));
        let first = Cluster::new(Executor::new(1), Plan::new(1, &Options::only([])), runner).map();
        let outdated = first.shards[0].replicas[0].store.node;
        let is_caught = |state: NodeState, has_replicas: bool| {
            let mut history = MapHistory::default();
            history.highest_versions.insert(outdated, first.version);
            history.record(StoreId::default(), &first);
            let mut next = ClusterMap::clone(&first);
            next.epoch += 1;
            next.version += 1;
            next.nodes.iter_mut().filter(|node| node.id == outdated).for_each(|node| node.state = state);
            for shard in next.shards.iter_mut() {
                shard.replicas.retain(|replica| has_replicas || replica.store.node != outdated);
            }
            history.record(StoreId::default(), &next).is_some_and(|text| text.contains("does not support"))
        };
        assert!(!is_caught(Replaced, false));
        assert!(is_caught(Replaced, true));
        assert!([Active, Draining, Dead].into_iter().all(|state| is_caught(state, false)));
    }
}
