//! The budget of a plan: it bounds the steps, and repeated plans still do all the work.

use crate::planner::checker::check;
use crate::planner::harness::*;
use crate::planner::large::{grow, large, with_cpu_ms};
use crate::planner::properties::changed_cluster;
use proptest::prelude::*;
use ringkv_core::planner::{Cluster, Disk, Node, NodeState, Pool, Reason, STEPS_PER_PLAN, plan, plan_with_budget};
use ringkv_wire::ids::ShardId;

const ZONES: &[&str] = &["a", "b", "c"];
const UNEQUAL_ZONES: &[&str] = &["a", "b", "c", "a", "b", "a"];

/// Returns a third of the nodes. With [`ZONES`], they are one zone.
fn third(cluster: &mut Cluster) -> impl Iterator<Item = &mut Node> {
    cluster.nodes.iter_mut().skip(2).step_by(3)
}

/// Gives the shards 500 to 1,499 bytes, and each node the `room` below its low watermark. The high one is at -10,000.
fn limit_disks(cluster: &mut Cluster, room: impl Fn(i64) -> i64) {
    (0..).zip(&mut cluster.pools[0].shards).for_each(|(at, shard)| shard.bytes = 500 + at * 7_919 % 1_000);
    for (at, node) in (0..).zip(&mut cluster.nodes) {
        node.disk = Some(Disk { usable_bytes: (40_000 + room(at)) as u64, reserve_bytes: 20_000, ..Disk::default() });
    }
}

fn divide_into_pools(cluster: &mut Cluster) {
    let whole = cluster.pools.remove(0);
    for (id, shards) in (1..).zip(whole.shards.chunks(whole.shards.len() / 32)) {
        let mut shards = shards.to_vec();
        (0..).zip(&mut shards).for_each(|(range, shard)| shard.id = ShardId::new(id, range));
        cluster.pools.push(Pool { id, shards, ..whole });
    }
}

type Change = fn(&mut Cluster);

const CHANGES: &[(&str, Change)] = &[
    ("nothing", |_| {}),
    ("3 joins", |it| grow(it, 3)),
    ("25 joins", |it| grow(it, 25)),
    ("256 joins", |it| grow(it, 256)),
    ("running moves", |it| {
        grow(it, 3);
        let batch = plan(it).batch;
        start(it, &batch[..100]);
    }),
    ("dead node", |it| it.nodes[0].state = NodeState::Evacuating),
    ("dead third", |it| third(it).for_each(|node| node.state = NodeState::Evacuating)),
    ("drained third", |it| third(it).for_each(|node| node.state = NodeState::Draining)),
    ("weights", |it| it.nodes.iter_mut().for_each(|node| node.weight = 1 + 5 * node.id.0 as u16)),
    ("new racks", |it| it.nodes.iter_mut().for_each(|node| node.rack = (node.id.0 / 90).to_string())),
    ("more stores", |it| it.nodes.iter_mut().for_each(|node| node.stores = 64)),
    ("1 replica", |it| it.pools[0].replicas = 1),
    ("5 replicas", |it| it.pools[0].replicas = 5),
    ("32 pools", divide_into_pools),
    ("all full", |it| limit_disks(it, |_| -19_000)),
    ("half full", |it| limit_disks(it, |node| if node % 2 == 0 { -19_000 } else { 10 * node })),
    ("third full", |it| limit_disks(it, |node| if node % 3 == 2 { -12_000 } else { 100_000 })),
    ("full, 25 joins", |it| {
        grow(it, 25);
        limit_disks(it, |node| if node < 256 { -50 * node } else { 10_000 * (node - 256) });
    }),
    ("full, dead third", |it| {
        limit_disks(it, |node| node);
        third(it).for_each(|node| node.state = NodeState::Evacuating);
    }),
    ("huge shard", |it| {
        let host = i64::from(it.pools[0].shards[0].replicas[0].store.node.0) - 1;
        limit_disks(it, |node| if node == host { -19_000 } else { 1_000 });
        it.pools[0].shards[0].bytes = 280_000;
    }),
];

#[test]
#[ignore = "run by .ci/slow"]
fn no_change_of_8192_stores_takes_twice_the_budget() {
    let names = Vec::from_iter((0..32).map(|rack| rack.to_string()));
    let many = Vec::from_iter(names.iter().map(String::as_str));
    let placed = [&[""], ZONES, UNEQUAL_ZONES, &many].map(|racks| large(256, racks));
    for (name, change) in CHANGES {
        print!("{name:16}");
        for mut cluster in placed.clone() {
            change(&mut cluster);
            let (plan, cpu_ms) = with_cpu_ms(|| plan(&cluster));
            let more = if plan.is_partial { '+' } else { ' ' };
            print!(" | {cpu_ms:4.0} ms {:8} steps {:5}{more} moves", plan.steps, plan.moves.len());
            assert!(plan.steps < 2 * STEPS_PER_PLAN, "{name}");
            assert!(!plan.is_partial || !plan.batch.is_empty(), "{name}");
        }
        println!();
    }
}

#[test]
fn racks_at_most_triple_the_steps_of_a_join() {
    let [plain, equal, unequal] = [&[""], ZONES, UNEQUAL_ZONES].map(|racks| {
        let mut cluster = large(32, racks);
        grow(&mut cluster, 3);
        plan(&cluster).steps
    });
    assert!(equal.max(unequal) <= 3 * plain, "{plain} {equal} {unequal}");
}

#[test]
fn large_drain_hides_no_lost_replica_and_no_full_disk() {
    let mut cluster = large(16, ZONES);
    third(&mut cluster).for_each(|node| node.state = NodeState::Draining);
    limit_disks(&mut cluster, |node| if node == 0 { -12_000 } else { 1_000_000 });
    cluster.pools[0].shards.last_mut().unwrap().replicas[0].lost = true;
    let plan = plan_with_budget(&cluster, 50_000);
    assert!(plan.is_partial && plan.obstacles.is_empty());
    assert_eq!(plan.batch[0].reason, Reason::Lost);
    assert!(plan.batch.iter().any(|step| step.reason == Reason::Space));
}

#[test]
fn large_drain_hides_no_missing_replica() {
    let mut cluster = large(16, ZONES);
    third(&mut cluster).for_each(|node| node.state = NodeState::Draining);
    let last = cluster.pools[0].shards.last_mut().unwrap();
    last.replicas.retain(|replica| replica.store.node.0 % 3 != 1);
    assert_eq!(last.replicas.len(), 2);
    let plan = plan_with_budget(&cluster, 50_000);
    assert!(plan.is_partial);
    assert!(plan.batch.iter().any(|step| step.reason == Reason::Missing));
}

#[test]
fn fruitless_searches_do_not_hide_a_move() {
    let mut cluster = large(16, UNEQUAL_ZONES);
    let idle = plan_with_budget(&cluster, 100);
    assert!(idle.steps > 100 && idle.moves.is_empty() && !idle.is_partial);
    // The nodes of the largest zone are the emptiest, so they come last.
    join(&mut cluster, "a", 100);
    assert!(!plan_with_budget(&cluster, 100).batch.is_empty());
}

proptest! {
    #[test]
    fn partial_plans_are_safe_and_leave_no_work(
        mut cluster in changed_cluster(true),
        steps in 0..5_000usize,
    ) {
        for round in 0.. {
            let partial = plan_with_budget(&cluster, steps);
            prop_assert_eq!(check(&cluster, &partial), Ok(()));
            prop_assert!(round < 1_000, "the moves do not end");
            if partial.batch.is_empty() {
                prop_assert!(!partial.is_partial);
                break;
            }
            cluster.apply(&partial.batch);
        }
        prop_assert_eq!(plan(&cluster).moves, []);
    }
}
