//! Tests the effect of one shard's long loss of quorum on the other shards.

use crate::harness::{KEYS, Setup};
use ringkv_core::raft::Role;

/// Segments are 2 MiB. Allow for the active one, two spares, one being recycled, and one whose live entries are being
/// rewritten.
#[test]
#[ignore = "run by .ci/slow"]
fn shard_without_quorum_does_not_pin_the_wal() {
    write_beside_a_shard_without_quorum(5_000, 500, 6 * (2 << 20));
}

/// The value needs a segment of 4 MiB, and must first pin that much. The other shards write 60 MB.
#[test]
#[ignore = "run by .ci/long scripts"]
fn large_value_without_quorum_does_not_pin_the_wal() {
    write_beside_a_shard_without_quorum(1 << 20, 1_000, 12 * (2 << 20));
}

/// A shard cannot apply the values of `stuck_bytes` that its leader has already accepted, while other shards append
/// `writes` values to the same WAL.
fn write_beside_a_shard_without_quorum(stuck_bytes: usize, writes: usize, wal_bytes_max: u64) {
    let harness = Setup { nodes: 5, shards: 8, ..Setup::static_map() }.start();
    harness.fill(100);
    let led = harness.cluster.views().into_iter().find_map(|view| {
        let led = view.shards.iter().find(|shard| shard.role == Role::Leader)?;
        Some((view.id, led.shard))
    });
    let (leader, shard) = led.expect("some shard must have a leader");
    let map = harness.cluster.map();
    let info = map.shard(shard).expect("the shard must be in the map");
    let killed: Vec<usize> = info.stores().filter(|store| *store != leader).map(|s| s.node.0 as usize - 1).collect();
    let key = |n: u64| format!("k{n}");
    let locator = map.shard_locator();
    let is_in_shard = |n: &u64| locator.find(harness.keyspace, key(*n).as_bytes()) == map.shard_index(shard);
    let first = (0..KEYS).find(is_in_shard).expect("the shard must have a key");
    killed.iter().for_each(|n| harness.cluster.kill(*n, true));
    assert!(!harness.put_with_timeout(&key(first), stuck_bytes, 4_000));
    let (available, stuck): (Vec<u64>, Vec<u64>) =
        (0..KEYS).partition(|n| harness.put_with_timeout(&key(*n), 5_000, 4_000));
    assert!(!available.is_empty() && !stuck.is_empty(), "{available:?} and {stuck:?}");
    for n in available.iter().cycle().take(writes) {
        assert!(harness.put(&key(*n), 60_000), "k{n}");
        assert!(harness.max_wal_bytes() <= wal_bytes_max, "{} bytes", harness.max_wal_bytes());
    }
    killed.iter().for_each(|n| harness.cluster.start(*n));
    harness.read_all();
    harness.check_history();
}

#[test]
fn sole_replica_serves_reads_after_a_restart_on_a_full_disk() {
    let harness = Setup { nodes: 1, ..Setup::static_map() }.start();
    harness.fill(100);
    harness.disk(0).set_capacity(Some(harness.disk(0).used()));
    assert!((0..1_000).any(|n| !harness.put_with_timeout(&format!("filler{n}"), 100_000, 1_000)), "the disk must fill");
    harness.restart(0, false);
    harness.read_all();
    harness.disk(0).set_capacity(None);
    assert!(harness.put("k0", 10));
    harness.verify();
}
