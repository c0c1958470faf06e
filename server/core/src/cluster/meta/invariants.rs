//! Assertions on the maps that the controller proposes. They hold whatever the commands and the reports say.
//!
//! Only builds with debug assertions run them. Each meta leader computes the same map, so a failed assertion would stop
//! one node after the other, although reads and writes do not need the controller.

use super::health::Reports;
use super::replicas::has_majority;
use crate::recovery::is_forced;
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::topology::{ClusterMap, ReplicaInfo, ReplicaRole, ShardInfo, ShardState};

/// Asserts that `next` may follow the committed map `old`.
pub(super) fn check_next_map(old: &ClusterMap, next: &ClusterMap, reports: &Reports) {
    if !cfg!(debug_assertions) {
        return;
    }
    assert!(next.version >= old.version, "the protocol version must not decrease");
    check_ids(old, next);
    let keeps_stores = old.nodes.iter().all(|node| next.node(node.id).is_none_or(|new| new.stores >= node.stores));
    assert!(keeps_stores, "a node must not lose stores");
    for shard in old.shards.iter().filter(|shard| old.eventual_pool(shard.id).is_none()) {
        check_unlisted_replicas(shard, next, reports);
    }
    for node in old.nodes.iter().filter(|node| next.node(node.id).is_none()) {
        assert_eq!(next.replica_count(node.id), 0, "node {} must lose its replicas before its removal", node.id);
    }
}

fn lists(shard: &ShardInfo, replica: &ReplicaInfo) -> bool {
    shard.replicas.iter().any(|listed| listed.member() == replica.member())
}

/// Asserts that no ID of a node, a keyspace or a replica is reused.
fn check_ids(old: &ClusterMap, next: &ClusterMap) {
    assert!(next.next_node >= old.next_node && next.next_keyspace >= old.next_keyspace, "IDs must not decrease");
    assert!(!next.nodes.iter().any(|node| old.is_removed(node.id)), "a node ID must not be reused");
    assert!(old.nodes.iter().all(|it| !old.is_expelled(it.id) || next.is_expelled(it.id)), "an eviction must last");
    assert!(!next.keyspaces.iter().any(|keyspace| old.is_dropped(keyspace.id)), "a keyspace ID must not be reused");
    for shard in &next.shards {
        let Some(before) = old.shard(shard.id) else { continue };
        let mut added = shard.replicas.iter().filter(|replica| !lists(before, replica));
        assert!(added.all(|replica| replica.id.0 == next.epoch), "a replica ID must not be reused: {shard:?}");
    }
}

/// Asserts that `next` still lists each replica that the Raft group of `shard` may need.
fn check_unlisted_replicas(shard: &ShardInfo, next: &ClusterMap, reports: &Reports) {
    // A pool without keyspaces has no data, so it may be deleted or started anew.
    if next.pool(shard.id.pool()).is_none() || next.keyspaces.is_empty() {
        return;
    }
    let Some(after) = next.shard(shard.id) else {
        let has_settled = |child| next.shard(child).is_none_or(|child| child.state != ShardState::Forming);
        let has_split = !shard.is_serving() && next.children_of(shard.id).into_iter().flatten().all(has_settled);
        return assert!(has_split, "a shard must stay until both its children have settled: {shard:?}");
    };
    if is_forced(after) && after.revision == next.epoch {
        return;
    }
    for replica in shard.replicas.iter().filter(|replica| !lists(after, replica)) {
        let has_left = replica.role == ReplicaRole::Leaving && reports.has_group_settled(shard);
        assert!(has_left, "a replica must stay until its group has committed a configuration without it: {shard:?}");
    }
}

/// Asserts that each Raft shard with 3 or more replicas has a majority without `store`. Call this before `map` records
/// the store's reset.
pub(super) fn check_reset(map: &ClusterMap, store: StoreId) {
    let remains = |replica: &ReplicaInfo| replica.store != store && !map.is_lost(replica);
    for shard in map.shards_on(store).filter(|it| map.eventual_pool(it.id).is_none() && map.tolerates_loss(it)) {
        debug_assert!(has_majority(shard.previous(), remains), "the reset of {store} must leave a majority: {shard:?}");
    }
}
