//! Tests of tombstones, of hints, and of dropped keyspaces.

use crate::harness::Setup;
use crate::harness::eventual::{DETECTION_MS, NAME, blind_put};
use kvsim::world::net::EventSink;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::Command;

const KEYS: usize = 30;

#[test]
#[ignore = "run by .ci/slow"]
fn tombstones_stay_while_an_owner_is_away_and_all_go_after_its_return() {
    let harness = Setup::eventual().start();
    let [a, b, away] = harness.owners();
    let keys = harness.keys("k", KEYS);
    let registers = harness.create("registers", Resolve::Lww, 3);
    let registers = || (0..KEYS).map(|n| harness.caller.eventual(registers, &format!("k{n}")));
    harness.update_all(keys.iter().map(|key| (key.w(3), blind_put("value"))));
    harness.update_all(registers().map(|key| (key.w(3), Update::Assign(Some("value".into())))));
    harness.converge();
    harness.kill(away);
    harness.sleep(DETECTION_MS);
    keys.iter().for_each(|key| assert_eq!(harness.replace(key, None), 2));
    harness.update_all(registers().map(|key| (key, Update::Assign(None))));
    harness.sleep(60_000);
    assert_eq!([a, b].map(|node| harness.replica(node).unwrap().tombstones), [2 * KEYS as u64; 2]);
    assert_eq!(harness.counter("tombstones_purged"), 0);
    harness.start(away);
    harness.converge();
    assert_eq!([a, b, away].map(|node| harness.replica(node).unwrap().objects), [0; 3]);
    // A purged key can be written again, at any owner.
    harness.add_sibling(&keys[0].via(away).w(3), "again");
    assert_eq!(harness.values(&keys[0].via(a).r(1)), ["again"]);
    harness.verify();
}

#[test]
fn deletion_that_wins_against_a_concurrent_put_is_purged_with_it() {
    let harness = Setup { resolve: Some(Resolve::Lww), ..Setup::eventual() }.start();
    let [a, b, c] = harness.owners();
    let page = harness.key("page");
    harness.isolate(a);
    harness.update(&page.via(a).w(1), Update::Assign(Some("old".into())));
    harness.sleep(DETECTION_MS);
    harness.update(&page.via(b).w(1), Update::Assign(None));
    harness.set_isolated(a, false);
    harness.converge();
    assert_eq!([a, b, c].map(|node| harness.replica(node).unwrap().objects), [0; 3]);
    harness.verify();
}

#[test]
fn hints_count_as_copies_survive_a_power_loss_and_reach_the_returning_owners() {
    let harness = Setup { nodes: 5, ..Setup::eventual() }.start();
    let [a, b, c] = harness.owners();
    let holders = harness.other_nodes();
    let keys = harness.keys("k", KEYS);
    [b, c].into_iter().for_each(|node| harness.kill(node));
    harness.sleep(DETECTION_MS);
    assert_eq!(harness.update_all(keys.iter().map(|key| (key.via(a).w(3), blind_put("value")))), 3);
    assert_eq!(harness.add_sibling(&harness.key("strict").via(a).strict(), "value"), 1);
    // Only the hints can deliver the writes now.
    harness.kill(a);
    holders.iter().for_each(|&node| harness.power_cycle(node));
    assert!(holders.iter().all(|&node| harness.hints(node) >= KEYS as u64));
    [b, c].into_iter().for_each(|node| harness.start(node));
    assert!(harness.poll(30_000, || holders.iter().all(|&node| harness.hints(node) == 0)));
    assert!([b, c].iter().all(|&node| (0..KEYS).all(|n| harness.stored(node, &format!("k{n}")) == ["value"])));
    harness.start(a);
    harness.verify();
}

#[test]
fn hint_that_is_held_for_a_day_resurrects_nothing() {
    let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
    let [a, b, c] = harness.owners();
    let holder = harness.other_nodes()[0];
    let cart = harness.key("alice");
    harness.kill(c);
    assert_eq!(harness.add_sibling(&cart.via(a).w(3), "milk"), 3);
    harness.kill(holder);
    harness.start(c);
    harness.replace(&cart.via(a), None);
    harness.converge();
    assert_eq!([a, b, c].map(|node| harness.replica(node).unwrap().objects), [0; 3]);
    // A day without any process costs no CPU time.
    [a, b, c].into_iter().for_each(|node| harness.kill(node));
    let client = harness.caller.client.host().group();
    harness.cluster.exec.pause(client, true);
    harness.sleep(24 * 3_600_000);
    harness.cluster.exec.pause(client, false);
    [holder, a, b, c].into_iter().for_each(|node| harness.start(node));
    harness.converge();
    assert!(harness.counter("hints_delivered") > 0 && harness.counter("items_dropped_by_seen") > 0);
    assert_eq!([a, b, c].map(|node| harness.replica(node).unwrap().objects), [0; 3]);
    harness.verify();
}

#[test]
fn dropped_keyspace_leaves_no_objects_and_no_hints() {
    let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
    let [a, b, away] = harness.owners();
    let holder = harness.other_nodes()[0];
    let scratch = harness.create("scratch", Resolve::Siblings, 3);
    let fill = |keyspace, value| {
        let key = |n| harness.caller.eventual(keyspace, &format!("k{n}")).via(a).w(3);
        assert_eq!(harness.update_all((0..KEYS).map(|n| (key(n), blind_put(value)))), 3);
    };
    let objects = |node| harness.replica(node).unwrap().objects as usize;
    fill(harness.keyspace, "kept");
    fill(scratch, "replicated");
    harness.kill(away);
    fill(scratch, "hinted");
    // Unlike a purge, the drop does not wait for an owner that is away.
    harness.admin(Command::DropKeyspace { name: "scratch".into(), id: None });
    harness.wait_until("the objects are gone", || [a, b].map(objects) == [KEYS; 2]);
    harness.start(away);
    harness.converge();
    assert_eq!([a, b, away].map(objects), [KEYS; 3]);
    // The last keyspace takes its pool with it.
    harness.kill(away);
    fill(harness.keyspace, "hinted");
    assert!(harness.hints(holder) > 0);
    harness.admin(Command::DropKeyspace { name: NAME.into(), id: None });
    harness.cluster.start(harness.machine(away));
    harness.settle();
    harness.converge();
    assert!([a, b, away, holder].iter().all(|&node| harness.replica(node).is_none() && harness.hints(node) == 0));
    harness.verify();
}
