//! Tests of writes during partitions and outages, and of the siblings and clocks that they leave.

use super::harness::{DETECTION_MS, Script, Setup, blind_put};
use bytes::Bytes;
use kvsim::world::net::EventSink;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::status::Status;

/// Writes "milk" and "eggs" on the two sides of a partition, heals it, and returns the context of a read of both.
fn fill_cart(script: &Script, add: fn(&str) -> Update) -> Context {
    let ([a, b, _], cart) = (script.owners(), script.key("alice"));
    script.isolate(a);
    assert_eq!(script.update(&cart.via(b), add("milk")), 2);
    assert_eq!(script.update(&cart.via(a).w(1), add("eggs")), 1);
    assert_eq!(script.values(&cart.via(a).r(1)), ["eggs"]);
    assert_eq!(script.values(&cart.via(b)), ["milk"]);
    script.set_isolated(a, false);
    let read = script.get(&cart.r(3));
    assert_eq!(read.object.values(), ["eggs", "milk"]);
    read.context
}

#[test]
fn cart_has_both_siblings_after_a_partition() {
    let script = Setup::default().start();
    let context = fill_cart(&script, blind_put);
    script.update(&script.key("alice"), Update::Replace(Some("eggs and milk".into()), context));
    script.converge();
    for node in script.owners::<3>() {
        assert_eq!(script.stored(node, "alice"), ["eggs and milk"]);
    }
    script.verify();
}

#[test]
fn cart_in_a_set_has_both_elements_and_an_addition_wins_over_a_removal() {
    let script = Setup { resolve: Resolve::Set, ..Setup::default() }.start();
    let context = fill_cart(&script, |element| Update::Add(element.to_owned().into()));
    let ([a, b, _], cart) = (script.owners(), script.key("alice"));
    script.converge();
    script.isolate(a);
    script.update(&cart.via(a).w(1), Update::Add("milk".into()));
    for element in ["eggs", "milk"] {
        script.update(&cart.via(b), Update::Remove(element.into(), context.clone()));
    }
    assert!(script.values(&cart.via(b)).is_empty());
    script.set_isolated(a, false);
    script.converge();
    for node in script.owners::<3>() {
        assert_eq!(script.stored(node, "alice"), ["milk"]);
    }
    script.verify();
}

#[test]
fn isolated_node_serves_with_a_quorum_of_one_also_after_a_restart() {
    let script = Setup::default().start();
    let ([a, ..], machine) = (script.owners::<3>(), script.cluster.net.add_machine());
    script.isolate(a);
    assert_eq!(script.put(&script.key("alice").via(a).w(1), "before"), 1);
    script.restart(a);
    // This client has never reached another node, and has to find the one that answers.
    script.set_cut(machine, a, true);
    let cart = script.new_caller(machine).eventual(script.keyspace, "alice");
    assert_eq!(script.put(&cart.w(1), "after"), 1);
    assert_eq!(script.put(&cart.via(a).w(2), "underreplicated"), 1);
    assert_eq!(script.values(&cart.r(1)), ["after", "before", "underreplicated"]);
    let majority = cart.via(a).r(2);
    assert_eq!(script.run(async move { majority.get().await }).unwrap_err().status(), Some(Status::NoQuorum));
    script.set_isolated(a, false);
    script.converge();
    assert!(script.owners::<3>().iter().all(|&node| script.stored(node, "alice").len() == 3));
    script.verify();
}

#[test]
fn majority_serves_while_any_node_is_down_and_that_node_catches_up_without_reads() {
    let script = Setup::default().start();
    for (down, value) in script.owners::<3>().into_iter().zip(["first", "second", "third"]) {
        script.kill(down);
        // The first calls begin before anyone has noticed the outage.
        for keys in script.keys("k", 20).chunks(10) {
            for key in keys {
                assert_eq!(script.replace(&key.r(2).w(2), Some(value)), 2);
                assert!(script.values(&key.r(2)).contains(&Bytes::from(value)));
            }
            script.sleep(DETECTION_MS);
        }
        script.start(down);
        script.converge();
        assert!((0..20).all(|n| script.stored(down, &format!("k{n}")) == [value]));
        assert_eq!(script.replica(down).unwrap().objects, 20);
    }
    assert_eq!(script.total("hints_stored"), 0);
    script.verify();
}

/// Lets `clients` clients in turn replace one key, and restarts a node after every tenth.
fn assert_clock_stays_small(clients: usize) {
    let script = Setup::default().start();
    let (owners, cluster) = (script.owners::<3>(), &script.cluster);
    let machine = cluster.net.add_machine();
    for n in 0..clients {
        let caller = script.new_caller(machine);
        script.replace(&caller.eventual(script.keyspace, "alice").via(owners[n % 3]), Some("value"));
        cluster.exec.kill(caller.client.host().group());
        cluster.net.process_died(caller.client.host().group(), false);
        if n % 10 == 9 {
            script.restart(owners[n / 10 % 3]);
        }
    }
    assert_eq!(script.get(&script.key("alice").r(3)).object.clock.dots().len(), 3);
    script.verify();
}

#[test]
fn clock_has_one_entry_per_owner_after_100_clients_and_10_restarts() {
    assert_clock_stays_small(100);
}

#[test]
#[ignore = "long simulation: .ci/long runs it"]
fn clock_has_one_entry_per_owner_after_1000_clients_and_100_restarts() {
    assert_clock_stays_small(1_000);
}

#[test]
fn two_alternating_writers_leave_at_most_two_siblings() {
    let script = Setup::default().start();
    let (owners, cart) = (script.owners::<3>(), script.key("alice"));
    let (mut contexts, mut most) = ([Context::none(), Context::none()], 0);
    for turn in 0..120 {
        // Each writer's context predates the other's last write. One coordinator comes first, because version vectors
        // without dots would gain a sibling with each of those writes.
        let cart = cart.via(owners[if turn < 60 { 0 } else { turn % 3 }]);
        script.update(&cart, Update::Replace(Some(turn.to_string().into()), contexts[turn % 2].clone()));
        let read = script.get(&cart);
        (contexts[turn % 2], most) = (read.context, most.max(read.object.items.len()));
    }
    assert_eq!(most, 2);
    script.verify();
}
