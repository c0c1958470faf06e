//! Tests of the cost of pulls, which count the messages on the network.

use crate::harness::{Harness, Setup};
use kvsim::workload::client::value;
use kvsim::world::cluster::production_runner;
use kvsim::world::host::VirtualHost;
use ringkv_shard::config::StoreLimits;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::peer::{Body, Message};
use ringkv_wire::eventual::request::Update;
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The bytes of a value after its header.
const PADDING_BYTES: usize = 100;

/// The current host of each store.
type Hosts = Rc<RefCell<BTreeMap<StoreId, VirtualHost>>>;
/// Replication messages, each with its receiver and its size.
type Traffic = Rc<RefCell<Vec<(NodeId, usize, Body)>>>;

/// Starts a cluster whose last-writer-wins keyspace has `keys` keys on all owners.
fn start_filled(keys: usize, memtable_bytes: usize) -> (Harness, Hosts) {
    let hosts = Hosts::default();
    let recorded = hosts.clone();
    let harness = Setup {
        resolve: Some(Resolve::Lww),
        limits: StoreLimits { memtable_bytes, ..Setup::eventual().limits },
        runner: Rc::new(move |host, config, handle| {
            recorded.borrow_mut().insert(config.id, host.clone());
            production_runner()(host, config, handle)
        }),
        ..Setup::eventual()
    };
    let harness = harness.start();
    write(&harness, harness.owners::<3>()[0], &Vec::from_iter(0..keys), "old");
    harness.converge();
    // Only a pull adds the writes to a replica's `seen`. Until then, a repair would send whole leaves.
    let filled_ns = harness.cluster.exec.now_ns();
    let is_recent = |agreed_ms: u64| agreed_ms * 1_000_000 < harness.cluster.exec.now_ns() - filled_ns;
    let has_pulled =
        |&node: &NodeId| harness.replica(node).and_then(|replica| replica.agreed_ms).is_some_and(is_recent);
    harness.wait_until("all owners have pulled", || harness.owners::<3>().iter().all(has_pulled));
    (harness, hosts)
}

/// Writes the keys with the given `numbers`, and returns the size of those keys and their values.
fn write(harness: &Harness, coordinator: NodeId, numbers: &[usize], version: &str) -> usize {
    let pair = |n: &usize| (format!("k{n}"), value(&format!("{version}{n}"), PADDING_BYTES));
    for batch in numbers.chunks(200) {
        let update = |(key, value): (String, _)| (harness.key(&key).via(coordinator), Update::Assign(Some(value)));
        assert!(harness.update_all(batch.iter().map(pair).map(update)) >= 2);
    }
    numbers.iter().map(pair).map(|(key, value)| key.len() + value.len()).sum()
}

/// Records the replication messages from now on. The checker still sees them too.
fn record_traffic(harness: &Harness, hosts: &Hosts) -> Traffic {
    let traffic = Traffic::default();
    for (from, host) in hosts.take() {
        let checker = harness.cluster.checker.clone();
        let traffic = traffic.clone();
        host.set_send_hook(Rc::new(move |to, frames| {
            checker.on_send(from, to, frames);
            let Some(to) = to else { return };
            let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
            decoder.feed(frames);
            while let Some(message) = decoder.next().expect("valid frames") {
                if message.kind == Kind::Replication {
                    let bytes = message.body.len();
                    let body = Message::decode(message.body).expect("a valid message").body;
                    traffic.borrow_mut().push((to.node, bytes, body));
                }
            }
        }));
    }
    traffic
}

#[test]
#[ignore = "run by .ci/slow"]
fn pull_between_equal_replicas_is_two_messages_and_reads_no_block() {
    let (harness, hosts) = start_filled(1_000, 64 << 10);
    // An idle store flushes and compacts after a while, which reads blocks too.
    harness.sleep(60_000);
    // The restarts empty the block caches, so any use of a block would show as a read.
    harness.owners::<3>().into_iter().for_each(|node| harness.power_cycle(node));
    harness.settle();
    assert!(harness.cluster.nodes[..3].iter().all(|node| node.disk().used_by_prefix("store-0000/tables/") > 50_000));
    let reads = || harness.cluster.nodes.iter().map(|node| node.latency.reads()).sum::<u64>();
    let traffic = record_traffic(&harness, &hosts);
    let reads_before = reads();
    let pulls_before = harness.counter("pulls_completed");
    harness.sleep(10_000);
    let messages = traffic.take();
    let pulls = (harness.counter("pulls_completed") - pulls_before) as usize;
    assert!(messages.iter().all(|(.., body)| matches!(body, Body::Begin { .. } | Body::Summary(_))), "{messages:?}");
    // A pull of each replica may be in progress at the start or at the end.
    assert!(pulls >= 10 && messages.len().abs_diff(2 * pulls) <= 6, "{} messages, {pulls} pulls", messages.len());
    assert_eq!(reads(), reads_before);
    harness.verify();
}

/// Changes 1% of `keys` keys while a replica is cut off, and checks the bytes that it then receives until it has them.
fn assert_repair_is_proportional(keys: usize, memtable_bytes: usize) {
    const ALLOWANCE_PER_PEER_BYTES: usize = 64 << 10;
    let (harness, hosts) = start_filled(keys, memtable_bytes);
    let [a, _, lagging] = harness.owners();
    harness.isolate(lagging);
    let changed = write(&harness, a, &Vec::from_iter((0..keys).step_by(100)), "new");
    let traffic = record_traffic(&harness, &hosts);
    let reads = harness.counter("eventual_reads");
    harness.set_isolated(lagging, false);
    let root = |node| harness.replica(node).expect("a replica").root;
    assert!(root(a) != root(lagging) && harness.poll(30_000, || root(a) == root(lagging)));
    // A pull from the second peer may be in progress.
    harness.sleep(3_000);
    let messages = traffic.take();
    let all: usize = messages.iter().map(|(_, bytes, _)| bytes).sum();
    let received: usize = messages.iter().filter(|(to, ..)| *to == lagging).map(|(_, bytes, _)| bytes).sum();
    let ratio = |bytes| bytes as f64 / changed as f64;
    println!(
        "{keys} keys, {changed} bytes changed: the lagging replica receives {:.2} times that, and all replicas {:.2}",
        ratio(received),
        ratio(all)
    );
    assert!((changed..=3 * changed + 2 * ALLOWANCE_PER_PEER_BYTES).contains(&received), "{received} for {changed}");
    assert_eq!(harness.counter("eventual_reads"), reads);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn repair_of_1_percent_of_4000_keys_transfers_little_more_than_the_changes() {
    assert_repair_is_proportional(4_000, 256 << 10);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn repair_of_1_percent_of_100000_keys_transfers_little_more_than_the_changes() {
    assert_repair_is_proportional(100_000, 4 << 20);
}
