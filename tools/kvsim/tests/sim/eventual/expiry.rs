//! Tests of TTLs in last-writer-wins keyspaces, and their canaries.

use crate::canaries::eventual::stage::{assert_caught, assert_passes};
use crate::harness::{Harness, MS, Setup};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::peer::Body;
use ringkv_wire::eventual::request::Update;

const DAY_MS: u64 = 86_400_000;

fn setup() -> Setup {
    Setup { resolve: Some(Resolve::Lww), ..Setup::eventual() }
}

fn put(ttl_ms: u64) -> Update {
    Update::AssignWithTtl("expiring".into(), ttl_ms)
}

fn objects(harness: &Harness) -> [Option<u64>; 3] {
    harness.owners().map(|node| harness.replica(node).map(|replica| replica.objects))
}

#[test]
fn expired_value_hides_an_older_put_loses_to_a_newer_one_and_is_purged() {
    assert_passes(setup(), |stage| {
        let [a, b, _] = stage.owners();
        let hidden = stage.key("k0").w(1);
        let renewed = stage.key("k1").w(1);
        stage.lose(|_, _| true);
        stage.update(&hidden.via(a), Update::Assign(Some("older".into())));
        stage.update(&renewed.via(b), put(2_000));
        stage.sleep(1_000);
        stage.update(&hidden.via(b), put(1_000));
        stage.update(&renewed.via(a), Update::Assign(Some("newer".into())));
        assert_eq!(stage.scan(&hidden.r(3)).unwrap().len(), 2);
        stage.sleep(3_000);
        assert_eq!(stage.stored(a, "k0"), ["older"]);
        assert_eq!(stage.scan(&hidden.r(3)).unwrap(), ["newer"]);
        stage.clear_rules();
        stage.converge();
        assert_eq!(objects(stage), [Some(1); 3]);
        assert_eq!(stage.scan(&hidden).unwrap(), ["newer"]);
    });
}

#[test]
fn values_are_purged_at_their_expiry_after_restarts_from_the_log_and_from_a_checkpoint() {
    let harness = setup().start();
    let flushes = harness.counter("flushes");
    harness.update(&harness.key("k0").w(3), put(15_000));
    harness.admin(ringkv_wire::msg::admin::Command::Compact);
    harness.sleep(3_000);
    assert!(harness.counter("flushes") > flushes);
    harness.update(&harness.key("k1").w(3), put(12_000));
    harness.owners::<3>().into_iter().for_each(|node| harness.power_cycle(node));
    harness.sleep(5_000);
    assert_eq!(objects(&harness), [Some(2); 3]);
    harness.wait_until("the values are purged", || objects(&harness) == [Some(0); 3]);
    harness.verify();
}

#[test]
fn jump_of_all_clocks_expires_nothing_even_across_a_restart() {
    for nodes in [1, 3] {
        let harness = Setup { nodes, owners: nodes as u8, ..setup() }.start();
        harness.update(&harness.key("k0"), put(DAY_MS));
        harness.cluster.nodes.iter().for_each(|node| node.clock.set_wall_offset(2 * DAY_MS as i64));
        harness.sleep(4_000);
        (0..nodes).for_each(|n| harness.restart(n, true));
        harness.sleep(4_000);
        assert_eq!(harness.scan(&harness.key("k0")).unwrap(), ["expiring"]);
        harness.verify();
    }
}

#[test]
fn owner_that_has_taken_a_wrong_time_deletes_nothing() {
    // Neither of two nodes has a majority that could correct its clock.
    let harness = Setup { nodes: 2, owners: 2, ..setup() }.start();
    let [wrong, _] = harness.owners();
    let key = harness.key("k0");
    harness.update(&key, put(DAY_MS));
    harness.kill(wrong);
    harness.cluster.nodes[harness.machine(wrong)].clock.set_wall_offset(2 * DAY_MS as i64);
    harness.start(wrong);
    harness.sleep(8_000);
    assert!(harness.scan(&key.via(wrong).r(1)).unwrap().is_empty());
    assert_eq!(harness.scan(&key).unwrap(), ["expiring"]);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn canary_expired_value_that_is_never_purged_is_caught() {
    assert_caught("Tombstone kept", setup, |stage| {
        stage.plant(|_, message| {
            if let Body::Summary(summary) = &mut message.body {
                summary.seen = Default::default();
            }
        });
        // Without reports, an expired value stays only if it hides a concurrent one.
        let [a, b, _] = stage.owners();
        stage.isolate(a);
        stage.update(&stage.key("k0").via(a).w(1), Update::Assign(Some("older".into())));
        stage.sleep(1_000);
        stage.update(&stage.key("k0").via(b), put(15_000));
        stage.set_isolated(a, false);
        stage.sleep(15_000);
        stage.converge();
    });
}

#[test]
#[should_panic(expected = "before its expiry")]
fn canary_early_expiry_is_caught() {
    let harness = setup().start();
    harness.update(&harness.key("k0"), put(30_000));
    // A store cannot tell a jump of both clocks from the passing of time.
    for node in &harness.cluster.nodes {
        node.clock.jump_monotonic(harness.cluster.exec.now_ns(), 30_000 * MS);
        node.clock.set_wall_offset(30_000);
    }
    harness.sleep(10_000);
}

#[test]
#[should_panic(expected = "has the expiry")]
fn canary_expiry_that_is_300_ms_early_is_caught() {
    let harness = setup().start();
    harness.cluster.nodes.iter().for_each(|node| node.clock.set_wall_offset(-300));
    harness.update(&harness.key("k0"), put(1_000));
    harness.verify();
}
