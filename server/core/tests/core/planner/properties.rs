//! Property tests on random clusters and random changes.

use crate::planner::harness::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use ringkv_core::planner::{Cluster, Move, Moving, Node, NodeState, Pool, Replica, Shard, check_drain, plan};
use ringkv_wire::ids::{NodeId, Position, ShardId, StoreId};

fn rack_and_weight() -> impl Strategy<Value = (&'static str, u16)> {
    (select(&["", "a", "a", "b", "b", "c", "d"][..]), select(&[100, 100, 100, 50, 200, 7][..]))
}

/// A cluster in its initial placement, after up to 3 simultaneous changes. With `outages`, nodes may also be down,
/// or have restarted with more stores.
pub fn changed_cluster(outages: bool) -> impl Strategy<Value = Cluster> {
    let initial = (vec(rack_and_weight(), 1..10), 1..4usize, 0..7u8, 1..6u8, any::<bool>());
    let changes = vec((0..7 + 2 * u8::from(outages), any::<Index>(), rack_and_weight(), 1..6u8), 1..4);
    (initial, changes).prop_map(|((nodes, stores, shard_bits, replicas, eventual), changes)| {
        let mut cluster = cluster_of(&nodes, stores, shard_bits, replicas);
        cluster.pools[0].eventual = eventual;
        for (kind, node, (rack, weight), replicas) in changes {
            let node = node.get_mut(&mut cluster.nodes);
            match kind {
                0 => _ = join(&mut cluster, rack, weight),
                1 => node.state = NodeState::Draining,
                2 => node.state = NodeState::Evacuating,
                3 => node.weight = weight,
                4 => node.rack = rack.into(),
                5 => _ = node.failed_stores.insert(0),
                6 => cluster.pools[0].replicas = replicas,
                7 => node.stores += u16::from(replicas),
                _ => node.down = true,
            }
        }
        cluster
    })
}

/// Input without any consistency: duplicate and unknown nodes, unknown stores, and impossible moves in progress.
fn arbitrary_cluster() -> impl Strategy<Value = Cluster> {
    let state = select(&[NodeState::Active, NodeState::Active, NodeState::Draining, NodeState::Evacuating][..]);
    let node = (0..6u32, select(&["", "a", "b"][..]), select(&[0, 1, 100, 100, u16::MAX][..]), 0..4u16, state, 0..9);
    let node = node.prop_map(|(id, rack, weight, stores, state, down)| Node {
        rack: rack.into(),
        weight,
        state,
        down: down == 0,
        ..Node::new(NodeId(id), stores)
    });
    let store = || (0..6u32, 0..2u16).prop_map(|(node, store)| StoreId::new(node, store));
    let replica = || (store(), 0..9).prop_map(|(store, lost)| Replica { store, lost: lost == 0 });
    let moving = (option::of(store()), option::of(replica())).prop_map(|(from, to)| Moving { from, to });
    let shards = vec((any::<u32>(), any::<u64>(), vec(replica(), 0..6), option::weighted(0.2, moving)), 0..8);
    (vec(node, 0..12), vec((select(&[0, 1, 2, 3, 255][..]), shards), 0..3)).prop_map(|(nodes, pools)| {
        let pools = (0..).zip(pools).map(|(id, (replicas, shards))| {
            let shards = (0..).zip(shards).map(|(range, (start, bytes, replicas, moving))| Shard {
                id: ShardId::new(id, range),
                start: Position(start),
                bytes,
                replicas,
                moving,
            });
            Pool { id, meta: id == 1, eventual: id == 2, replicas, shards: shards.collect() }
        });
        Cluster { nodes, pools: pools.collect() }
    })
}

/// Returns whether a later move takes a replica back to the node that an earlier move took it from.
fn reverses(later: &Move, earlier: &Move) -> bool {
    let nodes = |step: &Move| (step.from.map(|store| store.node), step.to.map(|store| store.node));
    let (from, to) = nodes(earlier);
    let (later_from, later_to) = nodes(later);
    later.shard == earlier.shard && from != to && (later_from, later_to) == (to, from)
}

proptest! {
    #[test]
    fn plan_is_safe_and_second_plan_is_empty(mut cluster in changed_cluster(true)) {
        settle(&mut cluster);
    }

    #[test]
    fn plan_ignores_the_order_of_its_input(mut cluster in changed_cluster(true)) {
        let first = plan(&cluster);
        cluster.nodes.reverse();
        cluster.pools[0].shards.reverse();
        prop_assert_eq!(plan(&cluster), first);
    }

    #[test]
    fn no_prefix_of_a_plan_is_undone(mut cluster in changed_cluster(true), cut: Index, in_progress: bool) {
        let moves = plan(&cluster).moves;
        let done = &moves[..cut.index(moves.len() + 1)];
        let (finished, started) = done.split_at(done.len().saturating_sub(usize::from(in_progress)));
        cluster.apply(finished);
        start(&mut cluster, started);
        let rest = checked_plan(&cluster).moves;
        prop_assert!(!rest.iter().any(|later| done.iter().any(|earlier| reverses(later, earlier))));
    }

    #[test]
    fn batches_converge_and_undo_nothing(mut cluster in changed_cluster(true)) {
        let moves = settle_in_batches(&mut cluster);
        for (at, later) in moves.iter().enumerate() {
            prop_assert!(!moves[..at].iter().any(|earlier| reverses(later, earlier)), "{later:?} in {moves:?}");
        }
    }

    /// Initial placement computes its quotas in a different way, so it is an independent reference for the balance.
    #[test]
    fn result_is_as_even_as_a_new_placement_and_obeys_the_racks(mut cluster in changed_cluster(false)) {
        let eligible = |n: &Node| n.state == NodeState::Active && n.failed_stores.len() < usize::from(n.stores);
        if !settle(&mut cluster).obstacles.is_empty() {
            return Ok(());
        }
        let nodes: Vec<_> = cluster.nodes.iter().map(|n| (&*n.rack, if eligible(n) { n.weight } else { 0 })).collect();
        let pool = &cluster.pools[0];
        let reference = cluster_of(&nodes, 1, pool.shards.len().ilog2() as u8, pool.replicas);
        // 1,400 is a multiple of every weight, so the sum of squares is exact.
        let cost = |cluster: &Cluster| -> usize {
            let counts = node_counts(cluster).into_iter().zip(&nodes);
            counts.map(|(count, &(_, weight))| count * count * 1400 / usize::from(weight.max(1))).sum()
        };
        prop_assert_eq!(cost(&cluster), cost(&reference));
        let most_in_a_rack = |cluster: &Cluster| {
            let rack = |replica: &Replica| nodes[replica.store.node.0 as usize - 1].0;
            let per_rack = cluster.pools[0].shards.iter().flat_map(|shard| {
                ["a", "b", "c", "d"].map(|name| shard.replicas.iter().filter(|r| rack(r) == name).count().max(1))
            });
            per_rack.max()
        };
        prop_assert!(most_in_a_rack(&cluster) <= most_in_a_rack(&reference));
    }

    #[test]
    fn join_of_equal_nodes_moves_the_minimum(nodes in 3..30usize, joins in 1..4usize, shard_bits in 0..9u8) {
        let mut cluster = equal(nodes, 3, shard_bits);
        (0..joins).for_each(|_| _ = join(&mut cluster, "", 100));
        let before = node_counts(&cluster);
        let share = (3usize << shard_bits) / (nodes + joins);
        let excess: usize = before.iter().map(|count| count.saturating_sub(share + 1)).sum();
        let changes_node = |step: &&Move| step.from.map(|store| store.node) != step.to.map(|store| store.node);
        prop_assert_eq!(settle_in_batches(&mut cluster).iter().filter(changes_node).count(), excess.max(share * joins));
        prop_assert!(spread(&node_counts(&cluster)) <= 1);
        prop_assert!((1..=nodes + joins).all(|node| spread(&store_counts(&cluster, node as u32)) <= 1));
    }

    #[test]
    fn arbitrary_input_gives_a_safe_plan(mut cluster in arbitrary_cluster()) {
        let plan = checked_plan(&cluster);
        let _verdict = check_drain(&cluster, NodeId(1));
        cluster.apply(&plan.moves);
    }
}
