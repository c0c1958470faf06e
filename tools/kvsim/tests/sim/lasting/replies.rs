//! No kind of call waits for an unfit replica, or gives up on a fit one that is about to answer.

use super::fitness::inject_for_everyone;
use super::{inject, problems, setup};
use crate::harness::{Harness, MS, Setup};
use kvsim::faults::lasting::{Direction, LastingFault};
use kvsim::workload::client::Client;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::{LinkQuality, PacketFilter};
use ringkv_session::{Command, Completion, ReadLevel, SessionConfig};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::ClientId;
use std::time::Duration;

fn start_with_counters() -> Harness {
    Setup { resolve: Some(Resolve::Counter), ..Setup::eventual() }.start()
}

#[test]
fn increment_outlasts_a_retransmission_despite_a_short_attempt_timeout() {
    let harness = start_with_counters();
    let machine = harness.cluster.net.add_machine();
    let key = harness.clients.new_caller(machine, Some(100)).eventual(harness.keyspace, "key");
    harness.update(&key, Update::Increment(1));
    let late = LinkQuality { delay_ns: (250 * MS, 250 * MS), ..harness.cluster.plan.lan };
    harness.cluster.nodes.iter().for_each(|node| harness.cluster.net.set_quality(node.machine, machine, Some(late)));
    harness.update(&key, Update::Increment(1));
}

#[test]
fn new_client_sends_no_increment_to_an_unfit_owner() {
    let harness = start_with_counters();
    let [first, _, _] = harness.owners();
    inject(&harness, harness.machine(first), LastingFault::Cut(Direction::Both), 60_000);
    harness.sleep(5_000);
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    harness.update(&caller.eventual(harness.keyspace, "key"), Update::Increment(1));
    assert_eq!(caller.client.stats().retries, 0, "the refusal of an unfit owner could get lost");
}

#[test]
fn eventual_scan_does_not_wait_for_a_hung_disk() {
    let harness = Setup::eventual().start();
    let [first, second, _] = harness.owners();
    inject(&harness, harness.machine(first), LastingFault::HungDisk, 60_000);
    harness.add_sibling(&harness.key("k1").via(second), "value");
    harness.sleep(5_000);
    assert!(problems(&harness).contains("disk stalled"));
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    let values = harness.scan(&caller.eventual(harness.keyspace, "").timeout_ms(5_000));
    assert_eq!((values, caller.client.stats().lost), (Some(vec!["value".into()]), 0));
}

#[test]
fn distant_follower_does_not_hold_a_bounded_read() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let cluster = &harness.cluster;
    let follower = harness.follower();
    inject(&harness, follower, LastingFault::SlowNetwork(950), 60_000);
    harness.sleep(15_000);
    let rack = format!("rack{}", follower + 1);
    let host = cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group());
    let config = SessionConfig { rack, ..SessionConfig::new(cluster.seeds(), ClientId([9; 16])) };
    let client = Client::with_config(host, config);
    let get = Command::Get { keyspace: KEYSPACE, key: "k0".into() };
    let level = ReadLevel::Bounded(Duration::from_millis(400));
    let result = harness.run(async move { client.call(get, 900, Some(level)).await });
    std::assert_matches!(result, Completion::Get(Ok(_)));
    assert!(harness.counter("follower_reads_held") > 0);
}

#[test]
fn owners_that_were_faulty_do_not_pass_a_write_on_to_one_that_is() {
    let harness = Setup::eventual().start();
    let [first, second, last] = harness.owners().map(|node| harness.machine(node));
    inject(&harness, first, LastingFault::Cut(Direction::With(second)), 3_000);
    inject(&harness, last, LastingFault::Cut(Direction::Both), 60_000);
    harness.sleep(8_000);
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    assert_eq!(harness.add_sibling(&caller.eventual(harness.keyspace, "key"), "value"), 2);
}

#[test]
fn cancelled_attempt_does_not_return_from_a_replaced_disk() {
    let harness = Setup { nodes: 4, replace_after_ms: 3_000, ..Setup::eventual() }.start();
    let key = harness.key("key");
    let [first, _, _] = harness.owners();
    harness.add_sibling(&key, "first");
    harness.sleep(200);
    inject(&harness, harness.machine(first), LastingFault::HungDisk, 90_000);
    // The marker must not reach the replica that has the attempt.
    let no_appends = LastingFault::Filter(Direction::In, PacketFilter::Of(Link::Append));
    inject(&harness, harness.machine(first), no_appends, 90_000);
    harness.add_sibling(&key, "old");
    assert!(harness.caller.client.stats().lost > 0, "the first attempt must stay on the hung disk");
    harness.replace(&key, Some("new"));
    harness.write_all();
    assert!(harness.poll(25_000, || !harness.is_owner(first)));
    // A write removes the markers that have aged.
    harness.sleep(35_000);
    harness.replace(&key, Some("last"));
    harness.sleep(65_000);
    assert_eq!(harness.values(&key), ["last"]);
    harness.verify();
}

#[test]
fn follower_reads_avoid_a_replica_with_a_slow_handshake() {
    let harness = Setup { shards: 1, ..setup() }.start();
    let cluster = &harness.cluster;
    let follower = harness.follower();
    inject_for_everyone(&harness, follower, LastingFault::SlowNetwork(400), 60_000);
    let rack = format!("rack{}", follower + 1);
    let host = cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group());
    let config = SessionConfig { rack, ..SessionConfig::new(cluster.seeds(), ClientId([9; 16])) };
    let client = Client::with_config(host, config);
    for _ in 0..20 {
        let client = client.clone();
        let get = Command::Get { keyspace: KEYSPACE, key: "k0".into() };
        let result = harness.run(async move { client.call(get, 700, Some(ReadLevel::Any)).await });
        std::assert_matches!(result, Completion::Get(Ok(_)));
        harness.sleep(500);
    }
    assert!(client.queue_depths().0.conns > 1, "the client must have reached the replica in its rack");
}

#[test]
fn sound_owners_coordinate_although_both_ends_of_a_move_are_cut_off() {
    let harness = Setup { nodes: 5, ..Setup::eventual() }.start();
    let [_, _, leaver] = harness.owners();
    inject(
        &harness,
        harness.machine(leaver),
        LastingFault::Filter(Direction::Both, PacketFilter::Of(Link::Bulk)),
        60_000,
    );
    let newcomer = harness.drain(leaver);
    inject(&harness, harness.machine(newcomer), LastingFault::Cut(Direction::Both), 60_000);
    harness.sleep(5_000);
    assert_eq!(harness.shard().replicas.len(), 4);
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    assert_eq!(harness.add_sibling(&caller.eventual(harness.keyspace, "key"), "value"), 2);
    assert_eq!(caller.client.stats().retries, 0, "a sound owner must not send its clients to a faulty one");
}

#[test]
fn demoted_owners_do_not_send_a_client_with_an_old_map_to_a_former_owner() {
    let harness = Setup { nodes: 5, replace_after_ms: 1_000, ..Setup::eventual() }.start();
    let [first, second, former] = harness.owners();
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    // With open connections, the declines arrive before the new map.
    for owner in [former, second, first] {
        harness.values(&caller.eventual(harness.keyspace, "key").via(owner));
    }
    harness.isolate(former);
    harness.wait_until("the owner is replaced", || !harness.is_owner(former) && harness.shard().replicas.len() == 3);
    for owner in [first, second] {
        inject(&harness, harness.machine(owner), LastingFault::HungDisk, 2_500);
        harness.add_sibling(&harness.key("key"), "value");
        harness.sleep(2_500);
    }
    assert_eq!(harness.add_sibling(&caller.eventual(harness.keyspace, "key"), "value"), 2);
    assert!(caller.client.stats().retries > 0, "a demoted owner must have passed the call on");
}
