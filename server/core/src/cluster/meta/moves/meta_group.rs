//! The size and the placement of the meta group.
//!
//! A meta-only node has weight 0, so it gets no data. For the meta group it outweighs every other node. The ordinary
//! rules then spread the group over the racks, move it off a dead meta-only node, and move it back to a new one.

use crate::planner::{self, Cluster, Obstacle, Plan};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::limits::STORES_MAX;
use ringkv_wire::ring::topology::{ClusterMap, META_POOL, NodeInfo, NodeState, ShardInfo};

/// Returns the number of voters: 5 once five nodes can host them, unless 3 or 4 nodes are meta-only, and otherwise 3.
///
/// A dead meta-only node may return or may have a successor, so it neither shrinks the `current` group nor enlarges it.
pub fn voters(nodes: &[NodeInfo], current: u8) -> u8 {
    let count = |state| nodes.iter().filter(|node| node.meta_only && node.state == state).count();
    let active = count(NodeState::Active);
    let meta_nodes = (active + count(NodeState::Dead)).min(active.max(current.into()));
    let hosts = nodes.iter().filter(|node| node.state == NodeState::Active && weight(node) > 0).count();
    if hosts < 5 || (3..5).contains(&meta_nodes) { 3 } else { 5 }
}

/// Returns the weight of each store of `node` for the meta group, in a cluster with meta-only nodes.
fn weight(node: &NodeInfo) -> u16 {
    if node.meta_only { STORES_MAX + 1 } else { node.weight.min(1) }
}

/// Returns whether `node` has a replica outside the meta group.
pub fn hosts_data(shards: &[ShardInfo], node: NodeId) -> bool {
    let data_shards = shards.iter().filter(|shard| shard.id != ShardId::META);
    data_shards.flat_map(ShardInfo::stores).any(|store| store.node == node)
}

/// Places the meta group of a cluster's first `map` on its meta-only nodes, if it has any.
pub fn place_first(map: &mut ClusterMap) {
    if !map.nodes.iter().any(|node| node.meta_only) {
        return;
    }
    let nodes = Vec::from_iter(map.nodes.iter().map(|node| NodeInfo { weight: weight(node), ..node.clone() }));
    let placed = map.pool(META_POOL).and_then(|pool| pool.place(&nodes, map.epoch).pop());
    if let Some((at, shard)) = map.shard_index(ShardId::META).zip(placed) {
        map.shards[at] = shard;
    }
}

/// Plans the moves of `cluster`, which describes `map`. With meta-only nodes, the meta group is planned apart.
pub fn plan_all(map: &ClusterMap, mut cluster: Cluster) -> Plan {
    if !map.nodes.iter().any(|node| node.meta_only) {
        return planner::plan(&cluster);
    }
    let meta_pools = Vec::from_iter(cluster.pools.extract_if(.., |pool| pool.meta));
    let mut plan = planner::plan(&cluster);
    if plan.obstacles.iter().any(|obstacle| matches!(obstacle, Obstacle::TooManyDown { .. })) {
        return plan;
    }
    cluster.pools = meta_pools;
    for node in &mut cluster.nodes {
        node.weight = map.node(node.id).map_or(0, weight);
    }
    let of_meta = planner::plan(&cluster);
    plan.moves = [of_meta.moves, plan.moves].concat();
    plan.batch = [of_meta.batch, plan.batch].concat();
    plan.obstacles.extend(of_meta.obstacles);
    plan
}
