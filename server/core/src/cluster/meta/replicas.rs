//! The predicates on replicas that the controller's rules share.

use super::health::Health;
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ReplicaInfo, ReplicaRole, ShardInfo};

/// Returns the listed shards of `pool`, including those that are splitting.
pub(super) fn shards_of(map: &ClusterMap, pool: u8) -> &[ShardInfo] {
    let start = map.shards.partition_point(|shard| shard.id.pool() < pool);
    let end = map.shards.partition_point(|shard| shard.id.pool() <= pool);
    &map.shards[start..end]
}

pub(super) fn with_role(shard: &ShardInfo, role: ReplicaRole) -> Option<&ReplicaInfo> {
    shard.replicas.iter().find(|replica| replica.role == role)
}

pub(super) fn state_of(map: &ClusterMap, replica: &ReplicaInfo) -> Option<NodeState> {
    map.node(replica.store.node).map(|node| node.state)
}

/// Returns whether the cluster no longer waits for `replica` to return.
pub(super) fn has_failed(map: &ClusterMap, health: &Health, replica: &ReplicaInfo) -> bool {
    map.is_lost(replica)
        || health.failed.contains(&replica.store)
        || health.dead.contains(&replica.store.node)
        || !matches!(state_of(map, replica), Some(NodeState::Active | NodeState::Draining))
}

/// Returns whether `is_counted` holds for more than half of `replicas`.
pub(super) fn has_majority<'a>(
    replicas: impl Iterator<Item = &'a ReplicaInfo> + Clone,
    is_counted: impl Fn(&ReplicaInfo) -> bool,
) -> bool {
    replicas.clone().filter(|replica| is_counted(replica)).count() > replicas.count() / 2
}

/// Returns whether `shard` can rebuild its other replicas from those for which `works` holds.
pub(super) fn can_heal(map: &ClusterMap, shard: &ShardInfo, works: impl Fn(&ReplicaInfo) -> bool) -> bool {
    match map.eventual_pool(shard.id) {
        Some(_) => shard.previous().any(works),
        None => has_majority(shard.previous(), &works) && has_majority(shard.wanted(), &works),
    }
}
