//! Expired and deleted values leave the disks while owners are away, and while the disks are full.

use crate::harness::eventual::DETECTION_MS;
use crate::harness::{Harness, Setup};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::Command;

const VALUE_BYTES: u64 = 20_000;
const TTL_MS: u64 = 5_000;
const DAY_MS: u64 = 86_400_000;
const DISK_BYTES: u64 = 10 << 20;

fn setup(nodes: usize) -> Setup {
    let limits = StoreLimits {
        memtable_bytes: 256 << 10,
        table_bytes: 64 << 10,
        segment_bytes: 256 << 10,
        wal_retention_bytes: 512 << 10,
        compression: Compression::None,
        ..Setup::eventual().limits
    };
    Setup { nodes, owners: nodes.min(3) as u8, resolve: Some(Resolve::Lww), limits, ..Setup::default() }
}

fn put(ttl_ms: u64) -> Update {
    Update::AssignWithTtl(vec![b'v'; VALUE_BYTES as usize].into(), ttl_ms)
}

fn first_owner(harness: &Harness) -> NodeId {
    harness.shard().replicas[0].store.node
}

fn used_bytes(harness: &Harness, node: NodeId) -> u64 {
    harness.disk(harness.machine(node)).used()
}

/// Writes 20 new keys per second for 10 times their TTL. Returns the peak use of the fullest disk.
fn run_cache(harness: &Harness) -> u64 {
    let nodes = Vec::from_iter(harness.cluster.map().nodes.iter().map(|node| node.id));
    let mut peak_bytes = 0;
    for key in harness.keys("cached", 10 * TTL_MS as usize / 50) {
        harness.update(&key.via(first_owner(harness)).w(1), put(TTL_MS));
        harness.sleep(50);
        peak_bytes = nodes.iter().map(|&node| used_bytes(harness, node)).fold(peak_bytes, u64::max);
    }
    peak_bytes
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn cache_with_an_absent_owner_uses_at_most_twice_its_usual_space() {
    let usual_bytes = run_cache(&setup(3).start());
    for nodes in [3, 4] {
        let harness = setup(nodes).start();
        let [_, _, away] = harness.owners();
        harness.kill(away);
        let bytes = run_cache(&harness);
        println!("{nodes} nodes: {bytes} bytes with an absent owner, {usual_bytes} without");
        assert!(bytes <= 2 * usual_bytes);
        assert_eq!(harness.counter("hints_stored") > 0, nodes == 4);
        harness.start(away);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn values_expire_on_any_number_of_survivors_also_after_their_restart() {
    for (nodes, survivors, restarts) in [(3, 2, true), (3, 1, false), (3, 1, true), (2, 1, false), (1, 1, true)] {
        let harness = setup(nodes).start();
        let owners = Vec::from_iter(harness.shard().stores().map(|store| store.node));
        let (up, down) = owners.split_at(survivors);
        harness.update(&harness.key("before").via(owners[nodes - 1]).w(nodes as u8), put(TTL_MS));
        down.iter().for_each(|&node| harness.kill(node));
        up.iter().filter(|_| restarts).for_each(|&node| harness.power_cycle(node));
        harness.update(&harness.key("after").via(up[0]).w(1), put(TTL_MS));
        harness.sleep(2 * TTL_MS);
        let lacks_second_clock = restarts && survivors == 1 && nodes > 1;
        for &node in up {
            assert!(harness.stored(node, "after").is_empty(), "{survivors} of {nodes}");
            assert_eq!(harness.stored(node, "before").len(), usize::from(lacks_second_clock), "{survivors} of {nodes}");
        }
        down.iter().for_each(|&node| harness.start(node));
        harness.verify();
    }
}

#[test]
fn survivor_with_a_wrong_clock_deletes_nothing() {
    let harness = setup(3).start();
    let [wrong, right, away] = harness.owners();
    harness.update(&harness.key("k0").via(wrong).w(3), put(DAY_MS));
    [wrong, right, away].into_iter().for_each(|node| harness.kill(node));
    harness.cluster.nodes[harness.machine(wrong)].clock.set_wall_offset(2 * DAY_MS as i64);
    for node in [wrong, right] {
        harness.start(node);
        harness.sleep(12_000);
    }
    harness.kill(right);
    harness.sleep(12_000);
    assert_eq!(harness.scan(&harness.key("k0").via(wrong).r(1)).unwrap().len(), 0);
    assert_eq!(harness.stored(wrong, "k0").len(), 1);
}

#[test]
fn value_that_loses_to_a_delete_goes_while_an_owner_is_away() {
    let harness = setup(3).start();
    let [a, b, away] = harness.owners();
    harness.kill(away);
    harness.isolate(a);
    harness.update(&harness.key("k0").via(a).w(1), put(DAY_MS));
    harness.sleep(1_000);
    harness.update(&harness.key("k0").via(b).w(1), Update::Assign(None));
    harness.set_isolated(a, false);
    harness.wait_until("the value is gone", || [a, b].iter().all(|&node| harness.stored(node, "k0").is_empty()));
    harness.start(away);
    harness.verify();
}

/// Writes through `node` until it refuses. Returns the number of values.
fn fill(harness: &Harness, node: NodeId, ttl_ms: u64) -> usize {
    let accepted = harness.keys("k", 1_000).into_iter().take_while(|key| {
        let key = key.via(node).w(1);
        harness.sleep(20);
        harness.run(async move { key.update(put(ttl_ms)).await }).is_ok()
    });
    let count = accepted.count();
    assert!((300..1_000).contains(&count), "{count} values fit");
    count
}

fn wait_for_space(harness: &Harness, nodes: &[NodeId]) {
    let used = || Vec::from_iter(nodes.iter().map(|&node| used_bytes(harness, node)));
    assert!(harness.poll(90_000, || used().iter().all(|&bytes| bytes < DISK_BYTES / 3)), "{:?}", used());
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn values_expire_on_full_disks_after_a_restart() {
    for is_exhausted in [false, true] {
        let harness = setup(3).start();
        let [a, b, away] = harness.owners();
        (0..3).for_each(|n| harness.disk(n).set_size(Some(DISK_BYTES)));
        harness.kill(away);
        fill(&harness, a, 60_000);
        (0..3).filter(|_| is_exhausted).for_each(|n| harness.disk(n).set_size(Some(harness.disk(n).used())));
        [a, b].into_iter().for_each(|node| harness.power_cycle(node));
        wait_for_space(&harness, &[a, b]);
        assert!(harness.put("strong", 100));
        harness.disk(harness.machine(away)).set_size(None);
        harness.start(away);
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn full_disks_purge_tombstones_and_a_dropped_keyspace() {
    let harness = setup(3).start();
    let owners = harness.owners::<3>();
    harness.create("keeps_the_pool", Resolve::Lww, 3);
    (0..3).for_each(|n| harness.disk(n).set_size(Some(DISK_BYTES)));
    fill(&harness, owners[0], DAY_MS);
    assert_eq!(harness.update(&harness.key("k0").w(3), Update::Assign(None)), 3);
    harness.wait_until("the tombstone is purged", || harness.counter("tombstones_purged") >= 3);
    harness.admin(Command::DropKeyspace { name: crate::harness::eventual::NAME.into(), id: None });
    wait_for_space(&harness, &owners);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn full_disk_pulls_the_deletes_that_it_has_missed() {
    let harness = setup(3).start();
    let [a, _, small] = harness.owners();
    harness.disk(harness.machine(small)).set_size(Some(DISK_BYTES));
    let count = fill(&harness, small, DAY_MS);
    harness.kill(small);
    harness.sleep(DETECTION_MS);
    harness.update_all(harness.keys("k", count).iter().map(|key| (key.via(a), Update::Assign(None))));
    harness.keys("new", 50).iter().for_each(|key| assert_eq!(harness.update(&key.via(a), put(DAY_MS)), 2));
    harness.start(small);
    wait_for_space(&harness, &[small]);
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn hints_fill_no_disk_and_lose_their_deleted_and_overwritten_values() {
    let harness = setup(4).start();
    let [a, _, away] = harness.owners();
    let holder = harness.other_nodes()[0];
    harness.disk(harness.machine(holder)).set_size(Some(DISK_BYTES));
    harness.kill(away);
    let keys = harness.keys("k", 500);
    for key in &keys {
        harness.update(&key.via(a), put(DAY_MS));
        harness.sleep(20);
    }
    assert!(used_bytes(&harness, holder) < DISK_BYTES * 2 / 3 && harness.counter("hints_refused") > 0);
    let updates = [Update::Assign(None), Update::Assign(Some("small".into()))].into_iter().cycle();
    harness.update_all(keys.iter().map(|key| key.via(a)).zip(updates));
    harness.wait_until("the hints have shrunk", || harness.status(holder).hint_bytes < 5 * VALUE_BYTES);
    wait_for_space(&harness, &[holder]);
    harness.start(away);
    harness.verify();
}
