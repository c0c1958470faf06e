//! Attempts that arrive late, or whose replies are lost, undo nothing that their senders did later.

use crate::harness::eventual::{DETECTION_MS, blind_put};
use crate::harness::{Harness, MS, Setup};
use bytes::Bytes;
use kvsim::workload::Caller;
use kvsim::workload::eventual::{EventualKey, create_keyspace};
use kvsim::world::admin::AdminClient;
use kvsim::world::net::{EventSink, LateDelivery};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

fn start(resolve: Resolve) -> Harness {
    Setup { resolve: Some(resolve), ..Setup::eventual() }.start()
}

fn put(resolve: Resolve, value: &'static str) -> Update {
    match resolve {
        Resolve::Lww => Update::Assign(Some(value.into())),
        Resolve::Set => Update::Add(value.into()),
        _ => blind_put(value),
    }
}

fn delete(harness: &Harness, key: &EventualKey, resolve: Resolve) {
    let context = harness.read(key).context;
    let update = match resolve {
        Resolve::Lww => Update::Assign(None),
        Resolve::Set => Update::Remove("old".into(), context),
        _ => Update::Replace(None, context),
    };
    harness.update(key, update);
}

/// Returns the node to which `caller` sends its updates.
pub fn coordinator(harness: &Harness, caller: &Caller, resolve: Resolve) -> NodeId {
    let key = caller.eventual(harness.keyspace, "probe");
    let actor = harness
        .run(async move { key.update(put(resolve, "probe")).await })
        .expect("the write must succeed")
        .dot
        .actor
        .0;
    harness
        .owners::<3>()
        .into_iter()
        .find(|&node| harness.replica(node).expect("the owner runs").actor == actor)
        .expect("an owner has written")
}

/// Delays the next request from `caller` to `node` that contains "old". With `resets`, its connection breaks at once.
fn hold(harness: &Harness, caller: &Caller, node: NodeId, ms: u64, resets: bool) {
    let net = harness.cluster.net.clone();
    let now_ns = harness.cluster.exec.now_ns();
    let from = caller.client.host().machine();
    let to = harness.cluster.nodes[harness.machine(node)].machine;
    net.deliver_next_late(from, to, Some(LateDelivery { from_bytes: b"old", until_ns: now_ns + ms * MS }));
    if resets {
        harness.cluster.exec.run_at(now_ns + 20 * MS, move || (0..20).for_each(|_| net.reset_one(from, to)));
    }
}

/// Writes "old" twice: on the returned node, which is cut off and whose reply is lost, and on the others.
pub fn retry_behind_a_partition(harness: &Harness, resolve: Resolve) -> NodeId {
    let node = coordinator(harness, &harness.caller, resolve);
    // The node coordinates until it notices the partition.
    harness.set_isolated(node, true);
    let from = harness.cluster.nodes[harness.machine(node)].machine;
    let to = harness.caller.client.host().machine();
    let net = harness.cluster.net.clone();
    let exec = &harness.cluster.exec;
    exec.run_at(exec.now_ns() + 20 * MS, move || net.set_cut(from, to, true));
    harness.update(&harness.key("key"), put(resolve, "old"));
    harness.cluster.net.set_cut(from, to, false);
    harness.sleep(DETECTION_MS);
    assert_eq!(harness.stored(node, "key"), ["old"]);
    node
}

#[test]
#[ignore = "run by .ci/slow"]
fn late_attempt_does_not_replace_the_next_put() {
    for (ms, resets) in [(700, true), (3_000, false), (100_000, false)] {
        let harness = start(Resolve::Lww);
        hold(&harness, &harness.caller, coordinator(&harness, &harness.caller, Resolve::Lww), ms, resets);
        for value in ["old", "new"] {
            harness.update(&harness.key("key"), put(Resolve::Lww, value));
        }
        harness.sleep(ms + 1_000);
        assert_eq!(harness.values(&harness.key("key").r(3)), ["new"], "{ms} ms");
        assert_eq!(harness.counter("late_requests_refused"), 1);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn late_attempt_does_not_bring_back_a_key_whose_tombstone_is_purged() {
    for resolve in [Resolve::Lww, Resolve::Set, Resolve::Siblings] {
        let harness = start(resolve);
        hold(&harness, &harness.caller, coordinator(&harness, &harness.caller, resolve), 60_000, false);
        harness.update(&harness.key("key"), put(resolve, "old"));
        delete(&harness, &harness.key("key"), resolve);
        harness.converge();
        assert_eq!(harness.counter("tombstones_purged"), 3);
        harness.sleep(60_000);
        assert_eq!(harness.values(&harness.key("key").r(3)), Vec::<Bytes>::new(), "{resolve}");
        assert_eq!(harness.counter("late_requests_refused"), 1);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn attempt_on_a_cut_off_replica_does_not_outlive_the_deletion_of_its_retry_by_another_client() {
    for (resolve, replace_after_ms) in
        [(Resolve::Set, 3_600_000), (Resolve::Siblings, 3_600_000), (Resolve::Set, 15_000)]
    {
        let harness = Setup { nodes: 4, resolve: Some(resolve), replace_after_ms, ..Setup::eventual() }.start();
        let node = retry_behind_a_partition(&harness, resolve);
        let other = harness.owners::<3>().into_iter().find(|&other| other != node).unwrap();
        let caller = harness.new_caller(harness.cluster.net.add_machine());
        delete(&harness, &caller.eventual(harness.keyspace, "key").via(other), resolve);
        harness.power_cycle(other);
        harness.sleep(90_000);
        assert_eq!(harness.is_owner(node), replace_after_ms > 90_000);
        harness.set_isolated(node, false);
        harness.settle();
        harness.converge();
        assert_eq!(harness.values(&harness.key("key").r(3)), Vec::<Bytes>::new(), "{resolve}");
        harness.verify();
    }
}

#[test]
fn two_late_attempts_do_not_replace_the_retries_of_each_other() {
    let harness = start(Resolve::Lww);
    let [a, b, _] = harness.owners();
    let callers = [a, b].map(|_| harness.new_caller(harness.cluster.net.add_machine()));
    let key = |n: usize, node| callers[n].eventual(harness.keyspace, "key").via(node).w(1);
    let routes = [(0, a, b), (1, b, a)];
    for (n, first, second) in routes {
        [first, second].into_iter().for_each(|node| drop(harness.read(&key(n, node).r(1))));
    }
    // The late attempts arrive before the node notices the partition, and declines them for that reason.
    harness.set_isolated(a, true);
    for (n, first, second) in routes {
        hold(&harness, &callers[n], first, 800, true);
        let exec = &harness.cluster.exec;
        let net = harness.cluster.net.clone();
        let host = callers[n].client.host();
        let from = host.machine();
        let to = harness.cluster.nodes[harness.machine(first)].machine;
        exec.run_at(exec.now_ns() + 19 * MS, move || net.set_cut(from, to, true));
        let abandoned = key(n, first).timeout_ms(1_000);
        exec.spawn(host.group(), async move { drop(abandoned.update(put(Resolve::Lww, "old")).await) });
        harness.sleep(50);
        harness.update(&key(n, second), put(Resolve::Lww, "new"));
    }
    harness.sleep(DETECTION_MS);
    harness.set_isolated(a, false);
    harness.converge();
    assert_eq!(harness.values(&harness.key("key").r(3)), ["new"]);
    assert_eq!(harness.counter("late_requests_refused"), 2);
    harness.verify();
}

#[test]
fn uncontended_updates_take_one_attempt_also_after_a_pause() {
    let harness = start(Resolve::Lww);
    let before = harness.caller.client.stats().retries;
    // The simulated client's clock drifts by up to 5%. A drift beyond the attempt timeout costs one retry.
    for pause_ms in [0, 0, 10_000, 10_000, 10_000] {
        harness.sleep(pause_ms);
        harness.update(&harness.key("key"), put(Resolve::Lww, "new"));
    }
    assert_eq!(harness.caller.client.stats().retries, before);
}

#[test]
fn late_drop_spares_a_new_keyspace_of_the_same_name() {
    for (from_bytes, ms, elects) in [("drop", 3_000, false), ("ticket", 3_000, false), ("ticket", 8_000, true)] {
        let harness = Setup::default().start();
        let create = || harness.admin(create_keyspace("orders", Resolve::Lww, 3, 1));
        let command = || Command::DropKeyspace { name: "orders".into(), id: None };
        create();
        let cluster = &harness.cluster;
        let leader = harness.leader(ringkv_wire::ids::ShardId::META);
        let machine = cluster.net.add_machine();
        let group = cluster.exec.new_group();
        let n = (leader + 1) % 3;
        let delivery = LateDelivery { from_bytes: from_bytes.as_bytes(), until_ns: cluster.exec.now_ns() + ms * MS };
        cluster.net.deliver_next_late(machine, cluster.nodes[n].machine, Some(delivery));
        let admin = AdminClient::new(cluster.tool_host(machine, group), vec![cluster.seeds()[n].clone()]);
        cluster.exec.spawn(group, async move { drop(admin.call(command()).await) });
        harness.sleep(500);
        cluster.exec.kill(group);
        harness.admin(command());
        create();
        if elects {
            harness.restart(leader, false);
        }
        assert!(cluster.exec.now_ns() < delivery.until_ns);
        assert!(!harness.poll(ms + 5_000, || cluster.map().keyspace("orders").is_none()), "{from_bytes} {elects}");
    }
}
