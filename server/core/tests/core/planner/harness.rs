//! Builds clusters, runs plans on them, and counts their replicas.

use crate::planner::checker;
use ringkv_core::planner::{Cluster, Move, Moving, Node, Plan, Pool, Reason, Shard, plan};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};

/// Returns a cluster with one node per (rack, weight), numbered from 1, and pool 1 in its initial placement.
pub fn cluster_of(nodes: &[(&str, u16)], stores: usize, shard_bits: u8, replicas: u8) -> Cluster {
    let infos = (1..).zip(nodes).map(|(id, &(rack, weight))| NodeInfo {
        weight,
        rack: rack.into(),
        ..NodeInfo::new(NodeId(id), "127.0.0.1:7400".parse().expect("a valid address"), stores as u16)
    });
    let infos: Vec<NodeInfo> = infos.collect();
    let pool = Pool::place(&infos, &PoolInfo { id: 1, replicas, shard_bits, eventual: None });
    Cluster { nodes: infos.iter().map(Node::from).collect(), pools: vec![pool] }
}

/// Returns a cluster of equal nodes without racks, with 3 replicas per shard.
pub fn equal(nodes: usize, stores: usize, shard_bits: u8) -> Cluster {
    cluster_of(&vec![("", 100); nodes], stores, shard_bits, 3)
}

/// Adds a node with as many stores as the first one.
pub fn join(cluster: &mut Cluster, rack: &str, weight: u16) -> NodeId {
    let id = NodeId(cluster.nodes.len() as u32 + 1);
    cluster.nodes.push(Node { rack: rack.into(), weight, ..Node::new(id, cluster.nodes[0].stores) });
    id
}

pub fn shard_mut(cluster: &mut Cluster, id: ShardId) -> &mut Shard {
    let mut shards = cluster.pools.iter_mut().flat_map(|pool| &mut pool.shards);
    shards.find(|shard| shard.id == id).expect("the shard exists")
}

pub fn start(cluster: &mut Cluster, moves: &[Move]) {
    for step in moves {
        shard_mut(cluster, step.shard).moving = (step.reason != Reason::Cancel).then(|| Moving::from(step));
    }
}

/// Returns the plan for `cluster`, after the checker has accepted it.
pub fn checked_plan(cluster: &Cluster) -> Plan {
    let plan = plan(cluster);
    assert_eq!(checker::check(cluster, &plan), Ok(()), "{plan:?}");
    plan
}

/// Applies plans up to the first complete one, and checks that the next is empty. Returns them as one plan.
pub fn settle(cluster: &mut Cluster) -> Plan {
    let mut first = checked_plan(cluster);
    cluster.apply(&first.moves);
    while first.is_partial {
        let next = checked_plan(cluster);
        cluster.apply(&next.moves);
        first = Plan { moves: [first.moves, next.moves].concat(), batch: first.batch, ..next };
    }
    assert_eq!(plan(cluster).moves, [], "the second plan is not empty");
    first
}

/// Runs one batch at a time until none is left, and returns the moves.
pub fn settle_in_batches(cluster: &mut Cluster) -> Vec<Move> {
    let mut done = Vec::new();
    loop {
        let plan = checked_plan(cluster);
        if plan.moves.is_empty() {
            return done;
        }
        assert!(!plan.batch.is_empty() && done.len() < 10_000, "the planner makes no progress");
        cluster.apply(&plan.batch);
        done.extend(plan.batch);
    }
}

fn stores(cluster: &Cluster) -> impl Iterator<Item = StoreId> {
    cluster.pools[0].shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.store)
}

/// Returns the number of replicas of the first pool on each node.
pub fn node_counts(cluster: &Cluster) -> Vec<usize> {
    let mut counts = vec![0; cluster.nodes.len()];
    stores(cluster).for_each(|store| counts[store.node.0 as usize - 1] += 1);
    counts
}

/// Returns the number of replicas of the first pool on each store of `node`.
pub fn store_counts(cluster: &Cluster, node: u32) -> Vec<usize> {
    let count = |store| stores(cluster).filter(|&id| id == StoreId::new(node, store)).count();
    (0..cluster.nodes[node as usize - 1].stores).map(count).collect()
}

pub fn spread(counts: &[usize]) -> usize {
    counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0)
}
