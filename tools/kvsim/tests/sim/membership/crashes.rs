//! Tests that crash a store at each disk write of a replica's creation, of its deletion, of a reset and of a
//! split.

use crate::harness::{Harness, Setup};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

/// Lets node `n` crash after `writes` more disk writes, runs `action`, and restarts the node. Returns whether the node
/// has crashed before the cluster settled.
fn crash_during(harness: &Harness, n: usize, writes: u64, action: impl FnOnce()) -> bool {
    let cluster = &harness.cluster;
    let disk = harness.cluster.nodes[n].disk();
    cluster.expect_disk_errors();
    disk.crash_after_writes(writes);
    action();
    harness.settle_unless(|| disk.is_down());
    let has_crashed = disk.is_down();
    disk.heal();
    if has_crashed {
        cluster.kill(n, writes.is_multiple_of(2));
        cluster.start(n);
        harness.settle();
    }
    has_crashed
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn creation_and_deletion_survive_a_crash_at_every_write() {
    let harness = Setup { shards: 2, replace_after_ms: 60_000, ..Setup::default() }.start();
    let node = harness.join();
    harness.settle();
    let mut crashes = [0, 0];
    for writes in 0.. {
        let crashed = [Command::Drain(node), Command::Activate(node)].map(|command| {
            assert_eq!(harness.shards_on(node).is_empty(), command == Command::Activate(node));
            crash_during(&harness, 3, writes, || harness.admin(command))
        });
        if crashed == [false; 2] {
            break;
        }
        (0..2).for_each(|at| crashes[at] += u64::from(crashed[at]));
    }
    assert!(crashes.iter().all(|count| *count > 10), "{crashes:?}");
    harness.verify();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn reset_survives_a_crash_at_every_write() {
    for map_files in [false, true] {
        let harness = Setup { replace_after_ms: 1_000, ..Setup::default() }.start();
        let crashed = |writes: &u64| {
            harness.cluster.delete_store(0, 0, map_files);
            crash_during(&harness, 0, *writes, || harness.cluster.start(0))
        };
        let crashes = (0..).take_while(crashed).count() as u64;
        assert!(crashes > 20 && harness.counter("map_stores_reset") > crashes, "{crashes}");
        assert_eq!(harness.shards_on(NodeId(1)).len(), 1);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn split_survives_a_crash_at_every_write() {
    let crashed = |writes: &u64| {
        let harness = Setup { replace_after_ms: 60_000, ..Setup::default() }.start();
        let shard = harness.serving_shards()[0];
        let n = *writes as usize % 3;
        let has_crashed = crash_during(&harness, n, *writes, || harness.admin(Command::Split(shard)));
        assert_eq!(harness.serving_shards().len(), 2);
        harness.check_digests();
        harness.verify();
        has_crashed
    };
    let crashes = (0..).take_while(crashed).count();
    assert!(crashes > 30, "{crashes}");
}
