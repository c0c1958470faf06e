//! Tests of writes during partitions and outages, and of the siblings and clocks that they leave.

use crate::harness::eventual::{DETECTION_MS, blind_put};
use crate::harness::{Harness, MS, Setup};
use bytes::Bytes;
use kvsim::world::net::EventSink;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::status::Status;

/// Writes "milk" and "eggs" on the two sides of a partition, heals it, and returns the context of a read of both.
fn fill_cart(harness: &Harness, add: fn(&str) -> Update) -> Context {
    let [a, b, _] = harness.owners();
    let cart = harness.key("alice");
    harness.isolate(a);
    assert_eq!(harness.update(&cart.via(b), add("milk")), 2);
    assert_eq!(harness.update(&cart.via(a).w(1), add("eggs")), 1);
    assert_eq!(harness.values(&cart.via(a).r(1)), ["eggs"]);
    assert_eq!(harness.values(&cart.via(b)), ["milk"]);
    harness.set_isolated(a, false);
    let read = harness.read(&cart.r(3));
    assert_eq!(read.object.values(), ["eggs", "milk"]);
    read.context
}

#[test]
fn cart_has_both_siblings_after_a_partition() {
    let harness = Setup::eventual().start();
    let context = fill_cart(&harness, blind_put);
    harness.update(&harness.key("alice"), Update::Replace(Some("eggs and milk".into()), context));
    harness.converge();
    for node in harness.owners::<3>() {
        assert_eq!(harness.stored(node, "alice"), ["eggs and milk"]);
    }
    harness.verify();
}

#[test]
fn cart_in_a_set_has_both_elements_and_an_addition_wins_over_a_removal() {
    let harness = Setup { resolve: Some(Resolve::Set), ..Setup::eventual() }.start();
    let context = fill_cart(&harness, |element| Update::Add(element.to_owned().into()));
    let [a, b, _] = harness.owners();
    let cart = harness.key("alice");
    harness.converge();
    harness.isolate(a);
    harness.update(&cart.via(a).w(1), Update::Add("milk".into()));
    for element in ["eggs", "milk"] {
        harness.update(&cart.via(b), Update::Remove(element.into(), context.clone()));
    }
    assert!(harness.values(&cart.via(b)).is_empty());
    harness.set_isolated(a, false);
    harness.converge();
    for node in harness.owners::<3>() {
        assert_eq!(harness.stored(node, "alice"), ["milk"]);
    }
    harness.verify();
}

#[test]
fn isolated_node_serves_with_a_quorum_of_one_also_after_a_restart() {
    let harness = Setup::eventual().start();
    let [a, ..] = harness.owners::<3>();
    let machine = harness.cluster.net.add_machine();
    harness.isolate(a);
    assert_eq!(harness.add_sibling(&harness.key("alice").via(a).w(1), "before"), 1);
    harness.power_cycle(a);
    // This client has never reached another node, and has to find the one that answers.
    harness.set_cut(machine, a, true);
    let cart = harness.new_caller(machine).eventual(harness.keyspace, "alice");
    assert_eq!(harness.add_sibling(&cart.w(1), "after"), 1);
    assert_eq!(harness.add_sibling(&cart.via(a).w(2), "underreplicated"), 1);
    assert_eq!(harness.values(&cart.r(1)), ["after", "before", "underreplicated"]);
    let majority = cart.via(a).r(2);
    assert_eq!(harness.run(async move { majority.get().await }).unwrap_err().status(), Some(Status::NoQuorum));
    harness.set_isolated(a, false);
    harness.converge();
    assert!(harness.owners::<3>().iter().all(|&node| harness.stored(node, "alice").len() == 3));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn majority_serves_while_any_node_is_down_and_that_node_catches_up_without_reads() {
    let harness = Setup::eventual().start();
    for (down, value) in harness.owners::<3>().into_iter().zip(["first", "second", "third"]) {
        harness.kill(down);
        // The first calls begin before anyone has noticed the outage.
        for keys in harness.keys("k", 20).chunks(10) {
            for key in keys {
                assert_eq!(harness.replace(&key.r(2).w(2), Some(value)), 2);
                assert!(harness.values(&key.r(2)).contains(&Bytes::from(value)));
            }
            harness.sleep(DETECTION_MS);
        }
        harness.start(down);
        harness.converge();
        assert!((0..20).all(|n| harness.stored(down, &format!("k{n}")) == [value]));
        assert_eq!(harness.replica(down).unwrap().objects, 20);
    }
    assert_eq!(harness.counter("hints_stored"), 0);
    harness.verify();
}

/// Lets `clients` clients in turn replace one key, and restarts a node after every tenth.
fn assert_clock_stays_small(clients: usize) {
    let harness = Setup::eventual().start();
    let owners = harness.owners::<3>();
    let cluster = &harness.cluster;
    let machine = cluster.net.add_machine();
    for n in 0..clients {
        let caller = harness.new_caller(machine);
        harness.replace(&caller.eventual(harness.keyspace, "alice").via(owners[n % 3]), Some("value"));
        cluster.exec.kill(caller.client.host().group());
        cluster.net.process_died(caller.client.host().group(), false);
        if n % 10 == 9 {
            harness.power_cycle(owners[n / 10 % 3]);
        }
    }
    assert_eq!(harness.read(&harness.key("alice").r(3)).object.clock.dots().len(), 3);
    harness.verify();
}

#[test]
fn clock_has_one_entry_per_owner_after_100_clients_and_10_restarts() {
    assert_clock_stays_small(100);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn clock_has_one_entry_per_owner_after_1000_clients_and_100_restarts() {
    assert_clock_stays_small(1_000);
}

#[test]
fn two_alternating_writers_leave_at_most_two_siblings() {
    let harness = Setup::eventual().start();
    let owners = harness.owners::<3>();
    let cart = harness.key("alice");
    let mut contexts = [Context::none(), Context::none()];
    let mut most = 0;
    for step in 0..120 {
        // Each writer's context predates the other's last write. One coordinator comes first, because version vectors
        // without dots would gain a sibling with each of those writes.
        let cart = cart.via(owners[if step < 60 { 0 } else { step % 3 }]);
        harness.update(&cart, Update::Replace(Some(step.to_string().into()), contexts[step % 2].clone()));
        let read = harness.read(&cart);
        contexts[step % 2] = read.context;
        most = most.max(read.object.items.len());
    }
    assert_eq!(most, 2);
    harness.verify();
}

#[test]
fn write_to_all_owners_waits_for_one_whose_disk_stalls_beyond_the_attempt_timeout() {
    let harness = Setup::eventual().start();
    let [coordinator, stalled, _] = harness.owners();
    let caller = harness.new_caller(harness.cluster.net.add_machine());
    let key = caller.eventual(harness.keyspace, "alice").via(coordinator).w(3);
    assert_eq!(harness.add_sibling(&key, "before"), 3);
    let end_ns = harness.cluster.exec.now_ns() + 1_500 * MS;
    harness.cluster.nodes[harness.machine(stalled)].latency.hang_until(end_ns);
    assert_eq!(harness.add_sibling(&key, "during"), 3);
    assert!(harness.cluster.exec.now_ns() >= end_ns, "the third copy must have waited for the disk");
    harness.verify();
}
