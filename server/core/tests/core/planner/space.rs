//! Placement on disks of limited sizes.

use crate::planner::harness::*;
use proptest::collection::vec;
use proptest::prelude::*;
use ringkv_core::planner::{Cluster, Disk, Move, NodeState, Obstacle, Reason, Shard};
use std::collections::BTreeSet;

/// A cluster whose nodes have a reserve of 10% of their disks. The watermarks are thus at 80% and 85%.
#[derive(Debug)]
struct Limited {
    cluster: Cluster,
    disk_bytes: Vec<u64>,
}

fn hosts(shard: &Shard) -> Vec<usize> {
    shard.replicas.iter().map(|replica| replica.store.node.0 as usize - 1).collect()
}

impl Limited {
    /// Returns 16 shards of `other_bytes` on disks of 1,000 bytes. The first shard has `first_bytes`.
    fn new(nodes: usize, first_bytes: u64, other_bytes: u64) -> Limited {
        let mut cluster = equal(nodes, 1, 4);
        cluster.pools[0].shards.iter_mut().for_each(|shard| shard.bytes = other_bytes);
        cluster.pools[0].shards[0].bytes = first_bytes;
        Limited { cluster, disk_bytes: vec![1_000; nodes] }
    }

    fn hosts_of_first(&self) -> Vec<usize> {
        hosts(&self.cluster.pools[0].shards[0])
    }

    fn used_bytes(&self, node: usize) -> u64 {
        self.cluster.pools[0].shards.iter().filter(|shard| hosts(shard).contains(&node)).map(|it| it.bytes).sum()
    }

    /// Runs batches until none is left. No batch may take a node above the high watermark, even for a moment.
    fn settle(&mut self) -> (Vec<Move>, Vec<Obstacle>) {
        let mut done = Vec::new();
        loop {
            let mut used = Vec::from_iter((0..self.disk_bytes.len()).map(|node| self.used_bytes(node)));
            for (node, &bytes) in self.disk_bytes.iter().enumerate() {
                let usable_bytes = bytes.saturating_sub(used[node]);
                self.cluster.nodes[node].disk =
                    Some(Disk { usable_bytes, reserve_bytes: bytes / 10, ..Disk::default() });
            }
            let plan = checked_plan(&self.cluster);
            if plan.moves.is_empty() {
                return (done, plan.obstacles);
            }
            let mut sources = BTreeSet::new();
            let mut for_space = plan.batch.iter().filter(|step| step.reason == Reason::Space);
            assert!(for_space.all(|step| sources.insert(step.from.map(|from| from.node))), "{plan:?}");
            assert!(!plan.batch.is_empty() && done.len() < 150, "the moves do not end: {plan:?}");
            for step in &plan.batch {
                let Some(node) = step.to.map(|to| to.node.0 as usize - 1) else { continue };
                used[node] += step.bytes;
                assert!(used[node] <= self.disk_bytes[node] * 85 / 100, "{step:?} fills a disk");
            }
            self.cluster.apply(&plan.batch);
            done.extend(plan.batch);
        }
    }
}

#[test]
fn nothing_moves_between_the_watermarks() {
    assert_eq!(Limited::new(6, 830, 1).settle(), (vec![], vec![]));
}

#[test]
fn all_other_shards_leave_the_nodes_of_a_shard_that_fits_nowhere() {
    let mut limited = Limited::new(6, 880, 0);
    let (moves, obstacles) = limited.settle();
    assert!(moves.len() == 21 && moves.iter().all(|step| step.reason == Reason::Space), "{moves:?}");
    assert!(limited.hosts_of_first().iter().all(|&node| node_counts(&limited.cluster)[node] == 1));
    assert!(matches!(&obstacles[..], [Obstacle::AboveWatermark { nodes }] if nodes.len() == 3));
}

#[test]
fn small_shards_are_rebuilt_although_a_large_one_does_not_fit() {
    let mut limited = Limited::new(4, 860, 1);
    let hosts = limited.hosts_of_first();
    hosts.iter().for_each(|&node| limited.disk_bytes[node] = 1_050);
    limited.cluster.nodes[hosts[0]].state = NodeState::Evacuating;
    let (moves, obstacles) = limited.settle();
    assert_eq!(moves.len(), 11);
    assert!(matches!(&obstacles[..], [Obstacle::NoSpace { shards, .. }] if shards.len() == 1));
}

#[test]
fn large_replica_that_fits_beside_no_others_is_reported_and_moves_to_a_new_node() {
    for has_died in [false, true] {
        let mut limited = Limited::new(8, 750, 20);
        let source = limited.hosts_of_first()[0];
        limited.hosts_of_first().into_iter().for_each(|node| limited.disk_bytes[node] = 1_200);
        limited.disk_bytes[source] = 820;
        limited.cluster.nodes[source].state = if has_died { NodeState::Evacuating } else { NodeState::Active };
        match &limited.settle().1[..] {
            [Obstacle::NoSpace { shards, .. }] if has_died => assert_eq!(shards.len(), 1),
            [Obstacle::AboveWatermark { nodes }] if !has_died => assert_eq!(nodes.len(), 1),
            other => panic!("{other:?}"),
        }
        // The balancing must not take the new room first.
        join(&mut limited.cluster, "", 100);
        limited.disk_bytes.push(1_000);
        assert_eq!(limited.settle().1, []);
        assert!(limited.hosts_of_first().contains(&8));
    }
}

#[test]
fn move_for_space_waits_for_a_running_move_from_its_node_unless_that_may_be_stuck() {
    let mut cluster = Limited::new(6, 10, 10).cluster;
    cluster.nodes[0].disk = Some(Disk { reserve_bytes: 100, ..Disk::default() });
    let first = checked_plan(&cluster).batch;
    let leaves = |step: &&Move| step.reason == Reason::Space;
    assert_eq!(first.iter().filter(leaves).count(), 1);
    start(&mut cluster, &first[..1]);
    assert_eq!(checked_plan(&cluster).batch.iter().filter(leaves).count(), 0);
    cluster.nodes[first[0].to.unwrap().node.0 as usize - 1].down = true;
    assert_eq!(checked_plan(&cluster).batch.iter().filter(leaves).count(), 1);
}

proptest! {
    #[test]
    fn moves_end_and_fill_no_disk(
        disks in vec(3..30u64, 3..9),
        sizes in vec(prop_oneof![6 => 0..100u64, 1 => 100..1_500u64], 16),
        has_racks: bool,
        state in prop::sample::select(&[NodeState::Active, NodeState::Draining, NodeState::Evacuating][..]),
    ) {
        let mut limited = Limited::new(disks.len(), 0, 0);
        limited.disk_bytes = disks.iter().map(|hundreds| 100 * hundreds).collect();
        limited.cluster.pools[0].shards.iter_mut().zip(sizes).for_each(|(shard, bytes)| shard.bytes = bytes);
        for node in limited.cluster.nodes.iter_mut().filter(|_| has_racks) {
            node.rack = (node.id.0 % 3).to_string();
        }
        limited.cluster.nodes[0].state = state;
        limited.settle();
    }
}
