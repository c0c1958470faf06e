//! Tests of tombstones, of hints, and of dropped keyspaces.

use super::harness::{DETECTION_MS, NAME, Setup, blind_put};
use kvsim::world::net::EventSink;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::msg::admin::Command;

const KEYS: usize = 30;

#[test]
fn tombstones_stay_while_an_owner_is_away_and_all_go_after_its_return() {
    let script = Setup::default().start();
    let ([a, b, away], keys) = (script.owners(), script.keys("k", KEYS));
    let registers = script.create("registers", Resolve::Lww, 3);
    let registers = || (0..KEYS).map(|n| script.caller.eventual(registers, &format!("k{n}")));
    script.update_all(keys.iter().map(|key| (key.w(3), blind_put("value"))));
    script.update_all(registers().map(|key| (key.w(3), Update::Assign(Some("value".into())))));
    script.converge();
    script.kill(away);
    script.sleep(DETECTION_MS);
    keys.iter().for_each(|key| assert_eq!(script.replace(key, None), 2));
    script.update_all(registers().map(|key| (key, Update::Assign(None))));
    script.sleep(60_000);
    assert_eq!([a, b].map(|node| script.replica(node).unwrap().tombstones), [2 * KEYS as u64; 2]);
    assert_eq!(script.total("tombstones_purged"), 0);
    script.start(away);
    script.converge();
    assert_eq!([a, b, away].map(|node| script.replica(node).unwrap().objects), [0; 3]);
    // A purged key can be written again, at any owner.
    script.put(&keys[0].via(away).w(3), "again");
    assert_eq!(script.values(&keys[0].via(a).r(1)), ["again"]);
    script.verify();
}

#[test]
fn deletion_that_wins_against_a_concurrent_put_is_purged_with_it() {
    let script = Setup { resolve: Resolve::Lww, ..Setup::default() }.start();
    let ([a, b, c], page) = (script.owners(), script.key("page"));
    script.isolate(a);
    script.update(&page.via(a).w(1), Update::Assign(Some("old".into())));
    script.sleep(DETECTION_MS);
    script.update(&page.via(b).w(1), Update::Assign(None));
    script.set_isolated(a, false);
    script.converge();
    assert_eq!([a, b, c].map(|node| script.replica(node).unwrap().objects), [0; 3]);
    script.verify();
}

#[test]
fn hints_count_as_copies_survive_a_power_loss_and_reach_the_returning_owners() {
    let script = Setup { nodes: 5, ..Setup::default() }.start();
    let ([a, b, c], holders, keys) = (script.owners(), script.other_nodes(), script.keys("k", KEYS));
    [b, c].into_iter().for_each(|node| script.kill(node));
    script.sleep(DETECTION_MS);
    assert_eq!(script.update_all(keys.iter().map(|key| (key.via(a).w(3), blind_put("value")))), 3);
    assert_eq!(script.put(&script.key("strict").via(a).strict(), "value"), 1);
    // Only the hints can deliver the writes now.
    script.kill(a);
    holders.iter().for_each(|&node| script.restart(node));
    assert!(holders.iter().all(|&node| script.hints(node) >= KEYS as u64));
    [b, c].into_iter().for_each(|node| script.start(node));
    assert!(script.poll(30_000, || holders.iter().all(|&node| script.hints(node) == 0)));
    assert!([b, c].iter().all(|&node| (0..KEYS).all(|n| script.stored(node, &format!("k{n}")) == ["value"])));
    script.start(a);
    script.verify();
}

#[test]
fn hint_that_is_held_for_a_day_resurrects_nothing() {
    let script = Setup { nodes: 4, ..Setup::default() }.start();
    let ([a, b, c], holder, cart) = (script.owners(), script.other_nodes()[0], script.key("alice"));
    script.kill(c);
    assert_eq!(script.put(&cart.via(a).w(3), "milk"), 3);
    script.kill(holder);
    script.start(c);
    script.replace(&cart.via(a), None);
    script.converge();
    assert_eq!([a, b, c].map(|node| script.replica(node).unwrap().objects), [0; 3]);
    // A day without any process costs no CPU time.
    [a, b, c].into_iter().for_each(|node| script.kill(node));
    let client = script.caller.client.host().group();
    script.cluster.exec.pause(client, true);
    script.sleep(24 * 3_600_000);
    script.cluster.exec.pause(client, false);
    [holder, a, b, c].into_iter().for_each(|node| script.start(node));
    script.converge();
    assert!(script.total("hints_delivered") > 0 && script.total("items_dropped_by_seen") > 0);
    assert_eq!([a, b, c].map(|node| script.replica(node).unwrap().objects), [0; 3]);
    script.verify();
}

#[test]
fn dropped_keyspace_leaves_no_objects_and_no_hints() {
    let script = Setup { nodes: 4, ..Setup::default() }.start();
    let ([a, b, away], holder) = (script.owners(), script.other_nodes()[0]);
    let scratch = script.create("scratch", Resolve::Siblings, 3);
    let fill = |keyspace, value| {
        let key = |n| script.caller.eventual(keyspace, &format!("k{n}")).via(a).w(3);
        assert_eq!(script.update_all((0..KEYS).map(|n| (key(n), blind_put(value)))), 3);
    };
    let objects = |node| script.replica(node).unwrap().objects as usize;
    fill(script.keyspace, "kept");
    fill(scratch, "replicated");
    script.kill(away);
    fill(scratch, "hinted");
    // Unlike a purge, the drop does not wait for an owner that is away.
    script.admin(Command::DropKeyspace { name: "scratch".into() });
    script.wait_until("the objects are gone", || [a, b].map(objects) == [KEYS; 2]);
    script.start(away);
    script.converge();
    assert_eq!([a, b, away].map(objects), [KEYS; 3]);
    // The last keyspace takes its pool with it.
    script.kill(away);
    fill(script.keyspace, "hinted");
    assert!(script.hints(holder) > 0);
    script.admin(Command::DropKeyspace { name: NAME.into() });
    script.cluster.start(script.machine(away));
    script.settle();
    script.converge();
    assert!([a, b, away, holder].iter().all(|&node| script.replica(node).is_none() && script.hints(node) == 0));
    script.verify();
}
