//! Tests of joins, drains and address changes.

use crate::harness::{Setup, TIMEOUT_MS};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::Command;

#[test]
#[ignore = "run by .ci/slow"]
fn fourth_node_receives_exactly_its_share() {
    let harness = Setup { shards: 64, replace_after_ms: 60_000, ..Setup::default() }.start();
    let node = harness.join();
    harness.settle();
    let placed = harness.placed_replicas();
    assert_eq!(placed.len(), 48);
    assert!(placed.iter().all(|(_, member)| member.store.node == node));
    assert_eq!([1, 2, 3, 4].map(|id| harness.shards_on(NodeId(id)).len()), [48; 4]);
    harness.verify();
}

#[test]
fn drained_node_is_removed_and_exits_when_it_returns() {
    let harness = Setup { nodes: 4, shards: 8, replace_after_ms: 60_000, ..Setup::default() }.start();
    let n = harness.leader(ShardId::META);
    let node = NodeId(n as u32 + 1);
    harness.admin(Command::Drain(node));
    harness.settle();
    harness.cluster.kill(n, true);
    harness.admin(Command::Remove(node));
    harness.cluster.start(n);
    assert!(harness.run_until(TIMEOUT_MS, || harness.cluster.knows_its_removal(n)));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn leader_with_a_full_disk_can_be_drained() {
    for shard in [ShardId::META, ShardId::new(1, 0)] {
        let harness = Setup { nodes: 4, shards: 8, replace_after_ms: 60_000, ..Setup::default() }.start();
        let n = harness.leader(shard);
        let disk = harness.cluster.nodes[n].disk();
        let node = NodeId(n as u32 + 1);
        disk.set_capacity(Some(0));
        let is_written = |key: &u64| {
            let caller = harness.caller.clone();
            let key = format!("k{key}");
            harness.run(async move { caller.put(&key, 700, 2_000).await })
        };
        assert!((0..200).all(|key| is_written(&key)), "one full disk must not stop the writes");
        assert!(harness.counter("disk_full") > 0, "the leader must run out of space");
        harness.admin(Command::Drain(node));
        harness.settle();
        assert_eq!(harness.shards_on(node), []);
        harness.write_all();
        assert!(!disk.paths().iter().any(|path| path.ends_with(".sst")));
        harness.verify();
    }
}

#[test]
fn cluster_recovers_when_all_advertised_addresses_change() {
    let harness = Setup { shards: 4, replace_after_ms: 60_000, ..Setup::default() }.start();
    let cluster = &harness.cluster;
    let before = harness.cluster.map();
    for n in 0..3 {
        cluster.kill(n, true);
        cluster.change_address(n);
    }
    (0..3).for_each(|n| cluster.start(n));
    harness.write_all();
    harness.settle();
    assert!(cluster.map().nodes.iter().zip(&before.nodes).all(|(new, old)| new.address != old.address));
    assert_eq!(harness.placed_replicas().len(), 0);
    harness.verify();
}
