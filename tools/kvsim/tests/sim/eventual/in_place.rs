//! Gets at R = 1, which a store serves on arrival if it can.

use crate::harness::Setup;
use crate::harness::eventual::blind_put;
use futures_util::future::join_all;
use ringkv_shard::config::StoreLimits;

const IN_PLACE: &str = "eventual_reads_in_place";

#[test]
fn only_gets_of_one_replica_are_served_in_place() {
    let harness = Setup::eventual().start();
    let cart = harness.key("alice").w(3);
    harness.add_sibling(&cart, "milk");
    harness.add_sibling(&cart, "eggs");
    assert_eq!(harness.read(&cart.r(1)).object, harness.read(&cart.r(2)).object);
    assert!(harness.values(&harness.key("bob").r(1)).is_empty());
    harness.wait_until("the reads are counted", || harness.counter("eventual_reads") == 3);
    assert_eq!(harness.counter(IN_PLACE), 2);
    assert_eq!(harness.counter("sibling_reads"), 2);
    harness.verify();
}

#[test]
fn get_waits_only_for_the_sync_of_its_own_objects() {
    let harness = Setup::eventual().start();
    let [a, ..] = harness.owners::<3>();
    let [synced, unsynced] = ["alice", "bob"].map(|name| harness.key(name).via(a).r(1));
    harness.add_sibling(&synced, "milk");
    harness.sleep(100);
    harness.cluster.nodes[harness.machine(a)].latency.hang_until(harness.cluster.exec.now_ns() + 400_000_000);
    let key = unsynced.clone();
    let write = harness.spawn(async move { key.update(blind_put("eggs")).await });
    assert!(harness.run_until(100, || harness.stored(a, "bob") == ["eggs"]));

    let read = harness.spawn(async move { unsynced.get().await });
    harness.sleep(50);
    assert_eq!(harness.values(&synced), ["milk"]);
    assert!(read.borrow().is_none(), "the get must wait for the sync");
    assert_eq!(harness.wait_for(read).unwrap().object.values(), ["eggs"]);
    harness.wait_for(write).unwrap();
    harness.wait_until("the reads are counted", || harness.counter("eventual_reads") == 2);
    assert_eq!(harness.counter(IN_PLACE), 1);
    harness.verify();
}

#[test]
fn gets_beyond_a_full_reply_are_served_by_later_requests() {
    let harness = Setup::eventual().start();
    let cart = harness.key("alice").r(1).w(3);
    let value = "v".repeat(64 << 10);
    harness.add_sibling(&cart, &value);
    let gets = vec![cart; 40].into_iter().map(|key| async move { key.get().await });
    for read in harness.run(join_all(gets)) {
        assert!(read.unwrap().object.values() == [value.as_str()]);
    }
    harness.wait_until("each key is counted once", || harness.counter(IN_PLACE) == 40);
    harness.verify();
}

#[test]
fn get_that_needs_the_disk_is_counted_and_reads_it_once() {
    let limits = StoreLimits { memtable_bytes: 64 << 10, cache_bytes: 64 << 10, ..Setup::eventual().limits };
    let harness = Setup { limits, ..Setup::eventual() }.start();
    let [owner, ..] = harness.owners::<3>();
    let keys = Vec::from_iter(harness.keys("k", 200).iter().map(|key| key.via(owner).w(3).r(1)));
    let noise = |n: u64| String::from_iter((0..200).map(|at| format!("{:x}", (n * 200 + at).wrapping_pow(11))));
    (0..).zip(&keys).for_each(|(n, key)| assert_eq!(harness.add_sibling(key, &noise(n)), 3));
    harness.sleep(60_000);
    let reads = || harness.cluster.nodes[harness.machine(owner)].latency.reads();
    let before = reads();
    (0..).zip(&keys).step_by(10).for_each(|(n, key)| assert_eq!(harness.values(key), [noise(n)]));
    let misses = harness.counter("reads_from_disk");
    assert!(misses >= 10 && reads() - before <= misses + 2, "{misses} misses, {} reads", reads() - before);
    harness.verify();
}
