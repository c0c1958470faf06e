//! Changes to a cluster whose outcome is known exactly.

use crate::planner::harness::*;
use ringkv_core::planner::{
    Cluster, DrainError, Move, Node, NodeState, Obstacle, Pool, Reason, Shard, check_drain, plan,
};
use ringkv_wire::ids::{NodeId, Position, ShardId, StoreId};
use std::collections::BTreeSet;

fn all_are(moves: &[Move], reason: Reason) -> bool {
    moves.iter().all(|step| step.reason == reason)
}

fn node_of(store: Option<StoreId>) -> u32 {
    store.map_or(0, |store| store.node.0)
}

/// Returns the moves between nodes, and asserts that at most 5% of all moves only even out the stores of a node.
fn between_nodes(moves: Vec<Move>) -> Vec<Move> {
    let (within, between): (Vec<_>, Vec<_>) = moves.iter().partition(|step| node_of(step.from) == node_of(step.to));
    assert!(all_are(&within, Reason::Balance) && 20 * within.len() <= moves.len(), "{} moves", within.len());
    between
}

#[test]
fn fourth_node_receives_a_quarter_of_the_replicas() {
    let mut cluster = equal(3, 4, 6);
    cluster.pools[0].shards.iter_mut().for_each(|shard| shard.bytes = 1000);
    assert_eq!(plan(&cluster).moves, []);
    join(&mut cluster, "", 100);
    assert_eq!(settle_in_batches(&mut cluster.clone()).len(), 48);
    let plan = settle(&mut cluster);
    assert_eq!((plan.moves.len(), plan.batch.len(), plan.obstacles.len()), (48, 8, 0));
    assert!(plan.moves.iter().all(|m| node_of(m.to) == 4 && m.bytes == 1000 && m.reason == Reason::Balance));
    (1..=4).for_each(|node| assert_eq!(store_counts(&cluster, node), [12; 4]));
}

#[test]
fn join_drain_and_death_move_the_minimum_at_every_size() {
    for (nodes, shard_bits) in [(10, 7), (100, 11), (1000, 14)] {
        let mut cluster = equal(nodes, 4, shard_bits);
        assert_eq!(plan(&cluster).moves, []);
        join(&mut cluster, "", 100);
        assert_eq!(settle(&mut cluster).moves.len(), (3 << shard_bits) / (nodes + 1));
        assert!(spread(&node_counts(&cluster)) <= 1);
        for (node, state) in [(0, NodeState::Draining), (1, NodeState::Evacuating)] {
            let hosted = node_counts(&cluster)[node];
            cluster.nodes[node].state = state;
            assert_eq!(settle(&mut cluster).moves.len(), hosted);
            assert!(spread(&node_counts(&cluster)[node + 1..]) <= 1);
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn doubling_to_1000_nodes_in_unequal_racks_fills_only_the_new_nodes() {
    let rack = |node: usize| ["a", "a", "a", "b", "b", "c"][node % 6];
    let mut cluster = cluster_of(&(0..500).map(|node| (rack(node), 100)).collect::<Vec<_>>(), 4, 14, 3);
    (500..1000).for_each(|node| _ = join(&mut cluster, rack(node), 100));
    let moves = between_nodes(settle(&mut cluster).moves);
    assert!(moves.iter().all(|step| node_of(step.from) <= 500 && node_of(step.to) > 500));
    let counts = node_counts(&cluster);
    for name in ["a", "b", "c"] {
        let in_rack: Vec<usize> = (0..1000).filter(|&node| rack(node) == name).map(|node| counts[node]).collect();
        assert_eq!((in_rack.iter().sum::<usize>(), spread(&in_rack)), (16_384, 1));
    }
}

#[test]
fn cluster_grows_from_3_to_5_nodes_and_drains_back() {
    let mut cluster = equal(3, 2, 6);
    (0..2).for_each(|_| _ = join(&mut cluster, "", 100));
    assert_eq!(settle_in_batches(&mut cluster).len(), 2 * 38);
    assert_eq!(spread(&node_counts(&cluster)), 1);
    for node in [3, 4] {
        assert_eq!(check_drain(&cluster, cluster.nodes[node].id), Ok(()));
        cluster.nodes[node].state = NodeState::Draining;
    }
    let moves = settle_in_batches(&mut cluster);
    assert!(moves.len() == 2 * 38 && all_are(&moves, Reason::Drain));
    assert_eq!(node_counts(&cluster), [64, 64, 64, 0, 0]);
    (1..=3).for_each(|node| assert_eq!(store_counts(&cluster, node), [32, 32]));
}

#[test]
fn drain_is_refused_for_an_unknown_node_or_too_few_nodes() {
    let mut cluster = equal(4, 1, 2);
    assert_eq!(check_drain(&cluster, NodeId(9)), Err(DrainError::UnknownNode(NodeId(9))));
    cluster.nodes[0].state = NodeState::Draining;
    assert_eq!(check_drain(&cluster, NodeId(1)), Ok(()));
    assert_eq!(
        check_drain(&cluster, NodeId(2)).unwrap_err().to_string(),
        "cannot drain n2: pool 1 needs 3 nodes and 2 would remain; add nodes until 3 remain"
    );
}

#[test]
fn only_the_replicas_of_a_dead_node_are_rebuilt() {
    for nodes in 4..=12 {
        let mut cluster = equal(nodes, 2, 6);
        let hosted = node_counts(&cluster)[0];
        cluster.nodes[0].down = true;
        assert_eq!(plan(&cluster).moves, []);
        cluster.nodes[0].state = NodeState::Evacuating;
        let moves = settle_in_batches(&mut cluster);
        assert!(all_are(&moves, Reason::Lost) && moves.iter().all(|step| node_of(step.from) == 1), "{nodes}");
        assert!(moves.len() == hosted && spread(&node_counts(&cluster)[1..]) <= 1, "{nodes}");
    }
}

#[test]
fn reset_store_is_refilled_and_failed_store_is_not() {
    let mut cluster = equal(3, 2, 4);
    let replicas = cluster.pools[0].shards.iter_mut().flat_map(|shard| &mut shard.replicas);
    replicas.for_each(|replica| replica.lost = replica.store == StoreId::new(1, 0));
    let moves = settle(&mut cluster).moves;
    assert!(moves.len() == 8 && moves.iter().all(|step| step.from == step.to && step.reason == Reason::Lost));
    cluster.nodes[0].failed_stores.insert(0);
    assert_eq!(settle(&mut cluster).moves.len(), 8);
    assert_eq!(store_counts(&cluster, 1), [0, 16]);
}

#[test]
fn missing_spare_node_and_lost_quorum_are_reported() {
    let mut cluster = equal(3, 1, 1);
    let shards = vec![ShardId::new(1, 0), ShardId::new(1, 1)];
    cluster.nodes[0].state = NodeState::Evacuating;
    let first = plan(&cluster);
    assert_eq!(
        (first.moves, first.obstacles),
        (vec![], vec![Obstacle::NoSpareNode { pool: 1, shards: shards.clone() }])
    );
    join(&mut cluster, "", 100);
    cluster.nodes[1].failed_stores.insert(0);
    let second = plan(&cluster);
    assert_eq!((second.moves, second.obstacles), (vec![], vec![Obstacle::NoQuorum { pool: 1, shards }]));
}

#[test]
fn wide_outage_waits_for_the_operator() {
    let mut cluster = equal(9, 1, 6);
    cluster.nodes[..3].iter_mut().for_each(|node| node.state = NodeState::Evacuating);
    assert!(!plan(&cluster).moves.is_empty());
    cluster.nodes[3].down = true;
    let stopped = plan(&cluster);
    assert_eq!((stopped.moves, stopped.obstacles), (vec![], vec![Obstacle::TooManyDown { down: 4, nodes: 9 }]));
    cluster.nodes[3].state = NodeState::Draining;
    assert!(!plan(&cluster).moves.is_empty());

    let mut pair = cluster_of(&[("", 100); 2], 1, 1, 1);
    pair.nodes[0].down = true;
    assert!(matches!(plan(&pair).obstacles[..], [Obstacle::NoQuorum { .. }]), "one node may always be down");
}

#[test]
fn balancing_waits_while_a_node_is_down() {
    let mut cluster = equal(4, 1, 4);
    join(&mut cluster, "", 100);
    cluster.nodes[0].down = true;
    assert_eq!(plan(&cluster).moves, []);
}

#[test]
fn replica_counts_follow_the_weights() {
    let mut cluster = equal(6, 1, 8);
    join(&mut cluster, "", 200);
    assert_eq!(settle(&mut cluster).moves.len(), 192);
    assert_eq!(node_counts(&cluster), [96, 96, 96, 96, 96, 96, 192]);
    cluster.nodes[6].weight = u16::MAX;
    settle(&mut cluster);
    assert_eq!(node_counts(&cluster)[6], 256, "a node hosts at most one replica of each shard");
    cluster.nodes[6].weight = 0;
    assert!(all_are(&settle(&mut cluster).moves, Reason::Drain));
    assert_eq!(node_counts(&cluster), [128, 128, 128, 128, 128, 128, 0]);
}

#[test]
fn rack_rule_takes_precedence_over_balance() {
    let mut cluster = cluster_of(&["a", "a", "a", "a", "b", "b"].map(|rack| (rack, 100)), 1, 6, 3);
    assert_eq!(node_counts(&cluster), [32; 6]);
    join(&mut cluster, "c", 100);
    let moves = settle(&mut cluster).moves;
    assert!(moves.len() == 64 && all_are(&moves, Reason::Rack));
    assert_eq!(node_counts(&cluster), [16, 16, 16, 16, 32, 32, 64]);
    join(&mut cluster, "c", 100);
    assert!(settle(&mut cluster).moves.iter().all(|step| (node_of(step.from), node_of(step.to)) == (7, 8)));
    assert_eq!(node_counts(&cluster), [16, 16, 16, 16, 32, 32, 32, 32]);
}

#[test]
fn lost_replica_is_rebuilt_in_a_crowded_rack_if_its_own_rack_is_down() {
    let mut cluster = cluster_of(&["a", "a", "b", "b", "c", "c"].map(|rack| (rack, 100)), 1, 4, 3);
    cluster.nodes[0].state = NodeState::Evacuating;
    cluster.nodes[1].down = true;
    assert_eq!(settle(&mut cluster).moves.len(), 8);
    cluster.nodes[1].down = false;
    settle(&mut cluster);
    assert_eq!(node_counts(&cluster), [0, 16, 8, 8, 8, 8]);
}

#[test]
fn replica_count_rises_from_1_to_3_and_falls_back() {
    let mut cluster = cluster_of(&[("", 100); 5], 2, 6, 1);
    cluster.pools[0].replicas = 3;
    let moves = settle_in_batches(&mut cluster);
    assert!(moves.len() == 128 && all_are(&moves, Reason::Missing));
    assert_eq!(spread(&node_counts(&cluster)), 1);
    cluster.pools[0].replicas = 1;
    let moves = settle_in_batches(&mut cluster);
    assert!(moves.len() == 128 && all_are(&moves, Reason::Surplus));
    assert_eq!(spread(&node_counts(&cluster)), 1);
}

#[test]
fn pool_with_one_replica_per_store_keeps_at_most_one() {
    let mut cluster = equal(6, 4, 3);
    (1..=6).for_each(|node| assert_eq!(store_counts(&cluster, node), [1; 4]));
    join(&mut cluster, "", 100);
    settle(&mut cluster);
    assert!((1..=7).flat_map(|node| store_counts(&cluster, node)).all(|count| count <= 1));
    cluster.nodes[0].state = NodeState::Draining;
    settle(&mut cluster);
    (2..=7).for_each(|node| assert_eq!(store_counts(&cluster, node), [1; 4]));
}

#[test]
fn meta_pool_comes_first_and_then_the_most_urgent_reason() {
    let mut cluster = equal(6, 1, 6);
    let meta = Shard::new(ShardId::new(7, 0), Position(0), [2, 3, 4].map(|node| StoreId::new(node, 0)));
    cluster.pools.push(Pool { id: 7, meta: true, eventual: false, replicas: 3, shards: vec![meta] });
    cluster.nodes[0].state = NodeState::Evacuating;
    cluster.nodes[1].state = NodeState::Draining;
    (0..4).for_each(|_| _ = join(&mut cluster, "", 100));
    let mut order: Vec<_> = settle(&mut cluster).moves.iter().map(|step| (step.shard.pool(), step.reason)).collect();
    order.dedup();
    assert_eq!(order, [(7, Reason::Drain), (1, Reason::Lost), (1, Reason::Drain), (1, Reason::Balance)]);
}

#[test]
fn moves_in_progress_count_and_are_cancelled_if_their_destination_dies() {
    let mut cluster = equal(3, 1, 6);
    let before = cluster.pools.clone();
    join(&mut cluster, "", 100);
    let batch = plan(&cluster).batch;
    start(&mut cluster, &batch);
    let waiting = checked_plan(&cluster);
    assert_eq!((waiting.moves.len(), waiting.batch.len()), (46, 0));
    cluster.nodes[3].state = NodeState::Evacuating;
    let moves = settle_in_batches(&mut cluster);
    assert!(moves.len() == 2 && all_are(&moves, Reason::Cancel));
    assert_eq!(cluster.pools, before);
}

#[test]
fn degenerate_input_is_reported() {
    assert_eq!(plan(&Cluster::default()), Default::default());
    let obstacle = |change: fn(&mut Cluster)| {
        let mut cluster = equal(3, 1, 1);
        change(&mut cluster);
        let plan = plan(&cluster);
        assert_eq!(plan.moves, []);
        plan.obstacles[0].clone()
    };
    assert!(matches!(obstacle(|c| c.nodes.clear()), Obstacle::NoQuorum { .. }));
    assert!(matches!(obstacle(|c| c.nodes[0] = Node::new(NodeId(9), 0)), Obstacle::NoSpareNode { .. }));
    assert!(matches!(obstacle(|c| c.nodes.iter_mut().for_each(|n| n.weight = 0)), Obstacle::NoSpareNode { .. }));
    assert!(matches!(obstacle(|c| c.pools[0].shards[0].replicas.clear()), Obstacle::NoQuorum { .. }));
    assert_eq!(obstacle(|c| c.pools[0].replicas = 0), Obstacle::ZeroReplicas { pool: 1 });
}

/// Applies one change to 1,000 nodes in 7 racks with 16,384 shards, and returns the moves.
fn settle_large(replicas: u8, change: fn(&mut Cluster)) -> Vec<Move> {
    let nodes: Vec<_> = (0..1000).map(|node| (["a", "b", "c", "d", "e", "f", "g"][node % 7], 100)).collect();
    let mut cluster = cluster_of(&nodes, 4, 14, replicas);
    change(&mut cluster);
    settle(&mut cluster).moves
}

#[test]
fn large_cluster_raises_its_replica_count() {
    assert_eq!(settle_large(1, |cluster| cluster.pools[0].replicas = 3).len(), 2 * 16_384);
}

#[test]
fn large_cluster_lowers_its_replica_count_without_copies_between_nodes() {
    let moves = between_nodes(settle_large(3, |cluster| cluster.pools[0].replicas = 1));
    assert!(moves.iter().all(|step| step.to.is_none()));
}

#[test]
fn large_cluster_drains_a_rack() {
    let drain = |cluster: &mut Cluster| {
        cluster.nodes.iter_mut().step_by(7).for_each(|node| node.state = NodeState::Draining);
    };
    assert!(all_are(&settle_large(3, drain), Reason::Drain));
}

#[test]
fn large_cluster_follows_1000_different_weights() {
    let moves = settle_large(3, |c| c.nodes.iter_mut().for_each(|node| node.weight = 50 + node.id.0 as u16));
    let moves = between_nodes(moves);
    let sources: BTreeSet<u32> = moves.iter().map(|step| node_of(step.from)).collect();
    assert!(!moves.is_empty() && moves.iter().all(|step| !sources.contains(&node_of(step.to))));
}

#[test]
fn eventual_shard_needs_one_live_replica_instead_of_a_majority() {
    for (eventual, dead, moves) in [(false, 2, 0), (true, 2, 2), (true, 3, 0)] {
        let mut cluster = equal(9, 1, 0);
        cluster.pools[0].eventual = eventual;
        cluster.pools[0].shards =
            vec![Shard::new(ShardId::new(1, 0), Position(0), [1, 2, 3].map(|n| StoreId::new(n, 0)))];
        cluster.nodes[..dead].iter_mut().for_each(|node| node.state = NodeState::Evacuating);
        let plan = settle(&mut cluster);
        assert!(plan.moves.len() == moves && all_are(&plan.moves, Reason::Lost), "{plan:?}");
        assert_eq!(matches!(plan.obstacles[..], [Obstacle::NoQuorum { .. }]), moves == 0);
    }
}

/// Returns the most stores with which one store shares shards.
fn peers_max(cluster: &Cluster) -> usize {
    let mut peers = std::collections::BTreeMap::<StoreId, BTreeSet<StoreId>>::new();
    for shard in &cluster.pools[0].shards {
        let stores = || shard.replicas.iter().map(|replica| replica.store);
        stores().for_each(|store| peers.entry(store).or_default().extend(stores()));
    }
    peers.values().map(|stores| stores.len() - 1).max().unwrap_or(0)
}

#[test]
fn stores_of_three_equal_nodes_have_two_peers() {
    for stores in [3, 16] {
        assert_eq!(peers_max(&equal(3, stores, 7)), 2, "founded together");
        for joins in [&[2][..], &[1, 1]] {
            let mut cluster = equal(1, stores, 7);
            for &nodes in joins {
                (0..nodes).for_each(|_| _ = join(&mut cluster, "", 100));
                settle_in_batches(&mut cluster);
            }
            assert_eq!((node_counts(&cluster), peers_max(&cluster)), (vec![128; 3], 2), "grown by {joins:?}");
        }
    }
}

#[test]
fn added_stores_are_filled_although_every_node_has_every_shard() {
    for (before, after) in [(1, 4), (2, 16), (4, 6)] {
        for is_rolling in [true, false] {
            let mut cluster = equal(3, before, 6);
            let mut moves = Vec::new();
            for node in 0..3 {
                cluster.nodes[node].stores = after;
                moves.extend(if is_rolling || node == 2 { settle_in_batches(&mut cluster) } else { Vec::new() });
            }
            let counts = [1, 2, 3].map(|node| store_counts(&cluster, node));
            assert!(counts.iter().all(|counts| spread(counts) <= 1), "{counts:?}");
            let on_added_stores: usize = counts.iter().flat_map(|counts| &counts[before..]).sum();
            assert_eq!((moves.len(), peers_max(&cluster)), (on_added_stores, 2), "{before} to {after}, {is_rolling}");
        }
    }
}

#[test]
fn moves_within_a_node_wait_for_all_nodes_and_for_disk_space() {
    let moves = |change: fn(&mut Cluster)| {
        let mut cluster = equal(3, 1, 3);
        cluster.nodes[0].stores = 2;
        change(&mut cluster);
        checked_plan(&cluster).moves.len()
    };
    assert_eq!(
        [moves(|_| {}), moves(|c| c.nodes[1].down = true), moves(|c| c.nodes[0].disk = Some(Default::default()))],
        [4, 0, 0]
    );
}

#[test]
fn share_of_a_node_follows_its_stores() {
    let mut cluster = equal(13, 2, 8);
    cluster.nodes[0].stores = 8;
    settle_in_batches(&mut cluster);
    assert_eq!(Vec::from_iter((1..=13).flat_map(|node| store_counts(&cluster, node))), [24; 32]);
}
