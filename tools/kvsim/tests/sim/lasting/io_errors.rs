//! Waiting heals whatever a restart would heal. No test here restarts a node after its fault has ended.

use super::wait_for_status;
use crate::harness::{Harness, KEYS, SHARD, Setup};
use ringkv_storage::disk::fault::{Fault, Injection};
use ringkv_wire::msg::admin::{Command, SettingsChange};

pub fn start(setup: Setup) -> Harness {
    let harness = setup.start();
    harness.cluster.expect_disk_errors();
    harness
}

/// Moves all data into tables, and makes those unreadable on all nodes.
pub fn break_tables(harness: &Harness) {
    for n in 0..harness.cluster.plan.nodes {
        let admin = harness.admin_of(n);
        assert_eq!(harness.run(async move { admin.call(Command::Compact).await }), Ok(()));
        harness.sleep(3_000);
    }
    // All break at once, or the last replica would repair the others.
    for n in 0..harness.cluster.plan.nodes {
        harness.tables(n).iter().for_each(|path| assert!(harness.disk(n).set_bad_range(path, 0..u64::MAX)));
    }
}

fn heal(harness: &Harness) {
    (0..harness.cluster.plan.nodes).for_each(|n| harness.disk(n).heal());
    wait_for_status(harness, "healthy");
    harness.read_all();
    harness.write_all();
}

#[test]
fn leader_does_not_return_at_once_to_a_store_that_has_reopened() {
    let harness = start(Setup::default());
    let preferred = harness.leader(SHARD);
    harness.disk(preferred).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::TornWrite });
    harness.write_all();
    harness.wait_until("the store has reopened", || harness.counter("failed") == 1 && !harness.has_failed(preferred));
    assert!(!harness.poll(8_000, || harness.leader(SHARD) == preferred));
    harness.wait_until("the leader returns", || harness.leader(SHARD) == preferred);
}

#[test]
fn stores_reopen_after_all_disks_failed_every_write() {
    for nodes in [1, 3] {
        let harness = start(Setup { nodes, ..Setup::default() });
        (0..nodes).for_each(|n| harness.disk(n).fail_after(0));
        assert!(!harness.put_with_timeout("k0", 10, 500) && (0..nodes).all(|n| harness.has_failed(n)));
        harness.sleep(20_000);
        heal(&harness);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn read_errors_on_all_replicas_pass() {
    for (nodes, at_start) in [(1, false), (1, true), (3, false), (3, true)] {
        let harness = start(Setup { nodes, ..Setup::default() });
        break_tables(&harness);
        (0..nodes).filter(|_| at_start).for_each(|n| harness.restart(n, false));
        (0..KEYS).for_each(|n| _ = harness.get(n, 100));
        wait_for_status(&harness, "no intact replica");
        heal(&harness);
        harness.verify();
    }
}

#[test]
fn read_errors_cost_no_eventual_replica() {
    let harness = start(Setup::eventual());
    harness.add_sibling(&harness.key("alice").w(3), "milk");
    let epoch = harness.cluster.map().epoch;
    break_tables(&harness);
    (0..3).for_each(|n| harness.restart(n, false));
    harness.sleep(10_000);
    assert!(harness.survey().health.summary().is_some());
    heal(&harness);
    assert_eq!((harness.cluster.map().epoch, harness.counter("eventual_replicas_damaged")), (epoch, 0));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn store_that_keeps_failing_is_evacuated() {
    let harness = start(Setup { nodes: 4, shards: 4, ..Setup::default() });
    let node = harness.view(0).unwrap().id.node;
    for failures in 1..=3 {
        assert!(!harness.shards_on(node).is_empty());
        harness.disk(0).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::TornWrite });
        harness.write_all();
        harness.sleep(10_000);
        assert_eq!((harness.counter("failed"), harness.has_failed(0)), (failures, false));
    }
    harness.wait_until("the store is empty", || harness.shards_on(node).is_empty());
    harness.verify();
}

/// Bug: the store counted as failed although it voted, so the shard seemed to lack the majority for a move.
#[test]
fn shard_is_repaired_although_its_majority_needs_a_store_that_keeps_failing() {
    let harness = start(Setup { nodes: 5, ..Setup::default() });
    let pause =
        |paused| harness.admin(Command::Configure(SettingsChange { paused: Some(paused), ..Default::default() }));
    let owners = Vec::from_iter(harness.cluster.map().shards[1].stores().map(|store| store.node));
    let [failing, wiped] = [0, 1].map(|at| harness.machine(owners[at]));
    pause(true);
    for _ in 0..3 {
        harness.disk(failing).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::TornWrite });
        harness.write_all();
        harness.sleep(10_000);
    }
    harness.cluster.wipe(wiped);
    harness.cluster.start(wiped);
    wait_for_status(&harness, "unreliable");
    harness.sleep(5_000);
    pause(false);
    harness.wait_until("both replicas have moved", || owners[..2].iter().all(|&it| harness.shards_on(it).is_empty()));
    harness.verify();
}
