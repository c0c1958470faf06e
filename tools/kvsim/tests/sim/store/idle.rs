//! Tests that idle stores return the space of deleted data and of their WAL, and then do nothing.

use crate::harness::{Harness, SHARD, Setup};
use ringkv_shard::config::StoreLimits;

const SEGMENT_BYTES: u64 = 2 << 20;
/// The space of an empty store: its current WAL segment, the reserve, and a few small files.
const EMPTY_BYTES: u64 = 2 * SEGMENT_BYTES + (256 << 10);
const VALUES: u32 = 120;

/// Starts 3 nodes, and writes 12 MB to their only shard.
fn loaded() -> Harness {
    let limits = StoreLimits {
        memtable_bytes: 4 << 20,
        segment_bytes: SEGMENT_BYTES,
        wal_retention_bytes: 16 << 20,
        compression: ringkv_storage::sst::block::compression::Compression::None,
        ..StoreLimits::default()
    };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    (0..VALUES).for_each(|n| assert!(harness.put(&format!("large{n}"), 100_000)));
    harness
}

fn delete_all(harness: &Harness) {
    (0..VALUES).for_each(|n| assert!(harness.delete(&format!("large{n}"))));
}

fn used_bytes(harness: &Harness) -> [u64; 3] {
    [0, 1, 2].map(|n| harness.disk(n).used())
}

#[test]
#[ignore = "run by .ci/slow"]
fn idle_stores_return_the_space_of_deleted_values_and_become_quiet() {
    for restarts in [false, true] {
        let harness = loaded();
        delete_all(&harness);
        assert!(used_bytes(&harness).iter().all(|bytes| *bytes > 4 * EMPTY_BYTES), "{:?}", used_bytes(&harness));
        (0..3).filter(|_| restarts).for_each(|n| harness.restart(n, true));
        harness.sleep(60_000);
        assert!(used_bytes(&harness).iter().all(|bytes| *bytes < EMPTY_BYTES), "{:?}", used_bytes(&harness));
        let writes = || [0, 1, 2].map(|n| harness.disk(n).writes());
        let before = writes();
        harness.sleep(180_000);
        // A store probes its disk every 5 s and saves its time every minute, each with one write and one sync.
        assert!((0..3).all(|n| writes()[n] - before[n] <= 2 * (36 + 3)), "{before:?} grew to {:?}", writes());
        // The WAL must grow again, and must recover from the segment that it left early.
        (0..30).for_each(|n| assert!(harness.put(&format!("large{n}"), 100_000)));
        (0..3).for_each(|n| harness.restart(n, true));
        harness.verify();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn trickle_of_writes_does_not_keep_deleted_values() {
    let harness = loaded();
    delete_all(&harness);
    // A put writes 2 batches, for its entry and for the commit index. The small WAL is idle below 16 batches in 20 s.
    for _ in 0..60 {
        assert!(harness.put("k0", 10));
        harness.sleep(3_000);
    }
    assert!(used_bytes(&harness).iter().all(|bytes| *bytes < EMPTY_BYTES), "{:?}", used_bytes(&harness));
    harness.verify();
}

#[test]
#[ignore = "run by .ci/slow"]
fn idle_leader_keeps_the_entries_that_a_stopped_follower_needs() {
    let harness = loaded();
    let leader = harness.leader(SHARD);
    let follower = harness.follower();
    harness.cluster.kill(follower, false);
    (0..40).for_each(|n| assert!(harness.put(&format!("large{n}"), 100_000)));
    let wal_bytes = || harness.disk(leader).used_by_prefix("store-0000/log");
    harness.sleep(60_000);
    assert!(wal_bytes() > 16 << 20, "{}", wal_bytes());
    harness.cluster.start(follower);
    harness.sleep(60_000);
    assert_eq!(wal_bytes(), 2 * SEGMENT_BYTES);
    harness.verify();
}
