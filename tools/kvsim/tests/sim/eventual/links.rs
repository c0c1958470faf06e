//! Eventual shards avoid a link that is connected but stalled, and wait for one that is only slow.

use crate::harness::eventual::DETECTION_MS;
use crate::harness::{Harness, MS, Setup};
use kvsim::faults::lasting::LastingFault;
use kvsim::plan::SLOW_BYTES_PER_S;
use kvsim::workload::eventual::EventualKey;
use kvsim::world::net::PacketFilter;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::ids::NodeId;

fn drop_large_packets(harness: &Harness, from: NodeId, to: NodeId, is_on: bool) {
    let [from, to] = [from, to].map(|node| harness.cluster.nodes[harness.machine(node)].machine);
    harness.cluster.net.set_filter(from, to, is_on.then_some(PacketFilter::Above(1_400)));
}

#[test]
fn write_does_not_wait_for_an_owner_behind_a_stalled_link() {
    let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
    let [coordinator, stalled, _] = harness.owners();
    let value = "x".repeat(3_000);
    drop_large_packets(&harness, coordinator, stalled, true);
    harness.add_sibling(&harness.key("first").via(coordinator), &value);
    harness.sleep(DETECTION_MS);
    for key in harness.keys("k", 20) {
        // The timeout is shorter than the wait for an owner that seems to work.
        assert_eq!(harness.add_sibling(&key.via(coordinator).w(3).timeout_ms(200), &value), 3);
        harness.sleep(1_000);
    }
    assert!(harness.counter("hints_stored") >= 20);
    drop_large_packets(&harness, coordinator, stalled, false);
    harness.verify();
}

/// A refusal waits behind the unsent replies like any other reply, and its retry may then meet the next large one.
#[test]
fn only_large_reads_are_refused_while_large_replies_are_being_sent() {
    let harness = Setup { limits: StoreLimits::default(), ..Setup::eventual() }.start();
    let [coordinator, _, _] = harness.owners();
    let [small, large] = ["small", "large"].map(|name| harness.key(name).via(coordinator).r(1).timeout_ms(20_000));
    harness.add_sibling(&small, "v");
    harness.add_sibling(&large, &"x".repeat(900 << 10));
    harness.sleep(1_000);
    harness.cluster.net.set_bandwidth(Some(SLOW_BYTES_PER_S));
    let start_read = |key: &EventualKey| {
        let key = key.clone();
        let read = harness.spawn(async move { key.get().await });
        harness.sleep(2);
        read
    };
    let refusals = || harness.cluster.running_counter("busy");
    let mut reads = Vec::new();
    while refusals() == 0 {
        assert!(reads.len() < 32, "the replies must form a backlog");
        reads.push(start_read(&large));
    }
    reads.push(start_read(&small));
    assert_eq!(refusals(), 1);
    reads.push(start_read(&large));
    assert_eq!(refusals(), 2, "the backlog must have lasted");
    for read in reads {
        harness.wait_for(read).unwrap();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn calls_reach_their_quorums_without_hints_while_all_nodes_are_slow() {
    for fault in [LastingFault::SlowDisk(900), LastingFault::SlowNetwork(600)] {
        let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
        let exec = &harness.cluster.exec;
        for n in 0..4 {
            exec.spawn(exec.new_group(), fault.inject(harness.cluster.clone(), n, exec.now_ns() + 90_000 * MS));
        }
        harness.sleep(20_000);
        for key in harness.keys("k", 10) {
            let key = key.timeout_ms(10_000);
            assert!(harness.add_sibling(&key, "v") >= 2, "{fault:?}");
            assert_eq!(harness.values(&key), ["v"]);
        }
        assert_eq!(harness.counter("hints_stored"), 0, "{fault:?}");
        harness.sleep(70_000);
        harness.verify();
    }
}
