//! A script for each finding of the simulator.
//!
//! A seed cannot guard a fix, because any change to the store or to the simulator alters its run. Each test therefore
//! builds the situation of its finding, asserts that the situation arose, and then asserts the outcome.

mod snapshots;

use crate::canaries::eventual::stage::assert_passes;
use crate::harness::{SHARD, Setup, TIMEOUT_MS, env_number};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_core::gossip::{Gossip, Identity, Output, Settings, State};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::disk::fault::{Fault, Injection};
use ringkv_wire::address::Address;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::gossip::Details;
use ringkv_wire::ids::{ClusterId, NodeId, Now};
use ringkv_wire::msg::admin::Command;

/// Bug: a short write poisoned the WAL during maintenance. The idle store did not report the failure, so it never
/// reopened.
#[test]
fn idle_store_reports_a_poisoned_wal_immediately() {
    let limits = StoreLimits { segment_bytes: 1 << 20, ..StoreLimits::default() };
    let harness = Setup { nodes: 1, limits, ..Setup::static_map() }.start();
    // Each of these writes is large enough to restart the wait for an idle WAL.
    harness.fill(70_000);
    harness.sleep(2_000);
    // This write shifts the probes of the disk, of which the fourth would coincide with the WAL's becoming idle.
    assert!(harness.put("k0", 10));
    harness.cluster.expect_disk_errors();
    let is_poisoned = || {
        assert_eq!(harness.view(0).unwrap().queues.wal_batches, 0, "an append would report the failure by itself");
        harness.counter("wal_poisoned") == 1
    };
    // Between two probes of the disk, the only write is the record with which an idle store retires its old segments.
    let fails_before_next_probe = |_| {
        harness.disk(0).heal();
        for batches in [1, 0] {
            assert!(harness.run_until(TIMEOUT_MS, || harness.view(0).unwrap().queues.wal_batches == batches));
        }
        harness.disk(0).inject(Injection { path: "/log/".into(), skip: 0, fault: Fault::ShortWrite });
        harness.run_until(4_950, is_poisoned)
    };
    assert!((0..12).any(fails_before_next_probe), "maintenance must write to the WAL");
    assert!(harness.run_until(100, || harness.has_failed(0)), "the store hides its poisoned WAL");
    harness.verify();
}

/// Bug in the checker: it called a purge premature if an owner had lost its checkpoint after reporting the tombstone.
#[test]
fn purge_may_rely_on_the_report_of_an_owner_that_has_lost_its_checkpoint_since() {
    assert_passes(Setup::eventual(), |stage| {
        let [purger, late, forgetful] = stage.owners();
        let cart = stage.key("alice");
        stage.add_sibling(&cart.via(purger).w(3), "milk");
        stage.lose(move |route, message| route == (late, purger) && matches!(message.body, Body::Summary(_)));
        stage.replace(&cart.via(purger).w(3), None);
        stage.sleep(15_000);

        // The isolated owner cannot report its damage, so it stays an owner. After the flush, it has no log to replay.
        stage.isolate(forgetful);
        let n = stage.machine(forgetful);
        let actor = stage.replica(forgetful).unwrap().actor;
        let admin = stage.admin_of(n);
        assert_eq!(stage.run(async move { admin.call(Command::Compact).await }), Ok(()));
        stage.sleep(5_000);
        stage.kill(forgetful);
        for path in stage.tables(n) {
            stage.cluster.mark_corrupt(n, &path);
            stage.corrupt_blocks(n, &path);
        }
        stage.start(forgetful);
        assert_ne!(stage.replica(forgetful).unwrap().actor, actor, "the owner must have lost its whole state");

        let tombstones = || stage.replica(purger).unwrap().tombstones;
        assert_eq!(tombstones(), 1);
        stage.clear_rules();
        stage.wait_until("the tombstone is purged", || tombstones() == 0);
        assert!(stage.is_owner(forgetful));
    });
}

/// Bug in the checker: it took the state of a replica without a readable checkpoint for a logged one.
#[test]
fn replica_recovers_its_state_once_its_checkpoint_is_readable_again() {
    assert_passes(Setup::eventual(), |stage| {
        let [owner, ..] = stage.owners::<3>();
        stage.add_sibling(&stage.key("alice").w(3), "milk");
        stage.sleep(5_000);
        stage.isolate(owner);
        let n = stage.machine(owner);
        let actor = stage.replica(owner).unwrap().actor;
        let admin = stage.admin_of(n);
        assert_eq!(stage.run(async move { admin.call(Command::Compact).await }), Ok(()));
        stage.sleep(5_000);
        // The second round flips the same bits back.
        for is_readable in [false, true] {
            stage.kill(owner);
            for path in stage.tables(n) {
                stage.cluster.mark_corrupt(n, &path);
                stage.corrupt_blocks(n, &path);
            }
            stage.start(owner);
            assert_eq!(stage.replica(owner).unwrap().actor == actor, is_readable);
        }
    });
}

/// A shard has one destroyed replica, one that needs a snapshot, and one whose tables were unreadable for a moment. The
/// shard must come back by itself, with all its writes.
#[test]
fn shard_whose_only_current_replica_had_a_read_error_recovers() {
    let harness = Setup { limits: Setup::default().limits, ..Setup::static_map() }.start();
    let cluster = &harness.cluster;
    let current = 0;
    let lagging = 1;
    let destroyed = 2;
    cluster.kill(lagging, false);
    harness.fill(5_000);
    harness.sleep(2_000);
    cluster.wipe(destroyed);
    let set_unreadable = |bytes: u64| {
        harness.tables(current).iter().for_each(|path| assert!(harness.disk(current).set_bad_range(path, 0..bytes)));
    };
    set_unreadable(u64::MAX);
    cluster.start(lagging);
    harness.wait_until("a read fails", || harness.shard_view(current, SHARD).unwrap().is_corrupt);
    set_unreadable(0);
    assert_eq!(harness.counter("snapshots_installed"), 0);

    assert!(harness.put("k0", 10), "the shard accepts no writes");
    assert!(harness.counter("snapshots_installed") > 0);
    harness.read_all();
    harness.check_history();
}

/// Bug: after all addresses had changed, four nodes formed two pairs, and each pair contacted a seed only every 5 s.
#[test]
fn groups_of_nodes_with_new_addresses_find_each_other() {
    let address = |name: &str, n: u32| format!("{name}{n}:7400").parse::<Address>().unwrap();
    let seeds = [1, 2, 3, 4].map(|n| address("new", n));
    let rng = SimRng::new(env_number("SCRIPT_SEED", 1), Stream::Tool, 0);
    // The nodes pick their seeds at random, so a single trial would often pass with the bug.
    for trial in 0..200 {
        let mut nodes = [1, 2, 3, 4].map(|n| {
            let identity = Identity { cluster: ClusterId([7; 16]), node: NodeId(n), boot: 2 };
            let mut node = Gossip::new(identity, Details::new(address("new", n)), Settings::default()).unwrap();
            node.set_members(1, (1..=4).map(|n| (NodeId(n), address("old", n))));
            node.set_seeds(seeds.to_vec());
            node
        });
        // Delivers datagrams within groups of `size` nodes, and returns how many live nodes each node then knows.
        let mut run_round = |size: usize| {
            let now = Now { boot_ns: nodes[0].next_deadline_ns(), wall_ms: 0 };
            for (group, addresses) in nodes.chunks_mut(size).zip(seeds.chunks(size)) {
                let mut out = Output::default();
                group.iter_mut().for_each(|node| node.tick(now, rng.next_u64(), &mut out));
                while let Some((to, bytes)) = out.datagrams.pop() {
                    if let Some(at) = addresses.iter().position(|address| *address == to) {
                        group[at].receive(now, &bytes, &mut out);
                    }
                }
            }
            nodes.each_ref().map(|node| node.nodes(now).filter(|other| other.state == State::Alive).count())
        };
        assert!((0..100).any(|_| run_round(2) == [2; 4]), "the nodes must form two pairs");
        assert!((0..10).any(|_| run_round(4) == [4; 4]), "trial {trial}: the pairs are still apart after 10 rounds");
    }
}
