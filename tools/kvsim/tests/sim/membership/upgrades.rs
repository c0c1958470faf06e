//! Tests of rolling upgrades. The canary is in `tests/sim/canaries/raft/upgrades.rs`, and the test that a feature
//! waits for its version is in `tests/sim/membership/watch/space.rs`.

use crate::harness::{Harness, Setup, TIMEOUT_MS};
use kvsim::world::net::EventSink;
use ringkv_session::ReadLevel;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::ids::NodeId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::NodeInfo;
use std::cell::Cell;
use std::rc::Rc;

/// Starts a client each of whose calls must succeed, and returns its count of rounds.
fn start_load(harness: &Harness) -> Rc<Cell<u64>> {
    let caller = harness.clients.new_caller(harness.cluster.net.add_machine(), Some(1_000));
    let rounds = Rc::new(Cell::new(0));
    let counted = rounds.clone();
    harness.cluster.exec.spawn(caller.client.host().group(), async move {
        for key in (0..60).cycle().map(|n| format!("k{n}")) {
            assert!(caller.put(&key, 100, 5_000).await && caller.get(&key, 5_000, ReadLevel::Linearizable).await);
            counted.update(|rounds| rounds + 1);
            caller.client.host().exec().sleep(50_000_000).await;
        }
    });
    rounds
}

fn reported_versions(harness: &Harness) -> Vec<u16> {
    harness.cluster.map().nodes.iter().map(|node| node.versions.1).collect()
}

#[test]
fn mixed_versions_serve_together_and_the_version_rises_after_the_last_upgrade() {
    let harness = Setup::old_release().start();
    let rounds = start_load(&harness);
    // The second step is a downgrade, which is possible as long as the version has not risen.
    for (n, version, expected) in
        [(0, 14, [14, 12, 12]), (0, 12, [12; 3]), (1, 14, [12, 14, 12]), (0, 14, [14, 14, 12])]
    {
        let before = rounds.get();
        harness.restart_with(n, version);
        assert_eq!(reported_versions(&harness), expected);
        assert_eq!(harness.cluster.map().version, VERSION_MIN);
        assert!(rounds.get() > before + 20, "the cluster must serve with the versions {expected:?}");
    }
    harness.restart_with(2, VERSION);
    assert_eq!(harness.cluster.map().version, VERSION);
    harness.check_history();
}

#[test]
fn tables_of_version_5_wait_for_the_last_upgrade() {
    let old = Setup::old_release();
    let limits = StoreLimits { memtable_bytes: 64 << 10, cache_bytes: 16 << 10, ..old.limits };
    let harness = Setup { limits, ..old }.start();
    let newest_table_version = || {
        (0..8).for_each(|_| harness.fill(4_000));
        harness.sleep(2_000);
        harness.tables(0).iter().filter_map(|path| Some(harness.footer(0, path)?.version)).max()
    };
    (0..2).for_each(|n| harness.restart_with(n, VERSION));
    assert_eq!(newest_table_version(), Some(2));
    harness.restart_with(2, VERSION);
    assert_eq!(newest_table_version(), Some(5));
    harness.verify();
}

#[test]
fn version_waits_for_a_node_that_is_down_because_it_may_return_downgraded() {
    let harness = Setup::old_release().start();
    (0..2).for_each(|n| harness.restart_with(n, VERSION));
    harness.cluster.kill(0, false);
    harness.sleep(5_000);
    harness.restart_with(2, VERSION);
    harness.sleep(5_000);
    assert_eq!(reported_versions(&harness), [VERSION; 3]);
    assert_eq!(harness.cluster.map().version, VERSION_MIN);
    harness.restart_with(0, VERSION_MIN);
    assert_eq!(harness.cluster.map().version, VERSION_MIN);
    harness.verify();
}

#[test]
fn node_that_is_too_old_can_neither_start_nor_join() {
    let harness = Setup::default().start();
    harness.restart_with(0, VERSION_MIN);
    assert!(harness.cluster.is_exiting(0) && harness.cluster.views().len() == 2);
    harness.write_all();

    let joiner = NodeInfo::new(NodeId(4), "old:7400".parse().unwrap(), 1);
    let profile = NodeInfo { versions: (VERSION_MIN, VERSION_MIN), ..joiner }.profile();
    let refusal = harness.try_admin(Command::Join(profile)).unwrap_err();
    assert!(refusal.contains("uses protocol version 14, but the node supports only versions 12 to 12"), "{refusal}");
    harness.restart_with(0, VERSION);
    harness.verify();
}

#[test]
fn downgraded_node_that_has_missed_the_new_version_learns_of_it_from_its_peers() {
    let harness = Setup::old_release().start();
    let cluster = &harness.cluster;
    (0..2).for_each(|n| harness.restart_with(n, VERSION));
    cluster.kill(2, false);
    cluster.install_release(2, VERSION);
    cluster.start(2);
    assert!(harness.run_until(TIMEOUT_MS, || cluster.map().version == VERSION));
    assert_eq!(cluster.views()[2].map.version, VERSION_MIN, "the node must not have saved the new map yet");
    cluster.kill(2, true);
    cluster.install_release(2, VERSION_MIN);
    cluster.start(2);
    assert!(harness.run_until(TIMEOUT_MS, || cluster.is_exiting(2)), "the store must exit");
    harness.write_all();
    harness.restart_with(2, VERSION);
    harness.verify();
}
