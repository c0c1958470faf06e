//! Tests that a running store staggers the flushes of its trees as the WAL fills.

use crate::harness::{KEYS, Setup};
use ringkv_shard::config::StoreLimits;

#[test]
fn flushes_are_staggered_before_the_wal_fills() {
    const TREES: usize = 8;
    // Each put takes two 4 KiB pages of WAL, so these puts fill 8 MiB.
    const PUTS: u64 = 1024;
    let limits = StoreLimits { segment_bytes: 2 << 20, wal_retention_bytes: 8 << 20, ..StoreLimits::default() };
    let harness = Setup { nodes: 1, shards: TREES, limits, ..Setup::static_map() }.start();
    let mut flushed_at = Vec::new();
    for put in 0..PUTS {
        assert!(harness.put(&format!("k{}", put % KEYS), 6000));
        harness.sleep(10);
        flushed_at.resize(harness.tables(0).len(), put);
    }
    assert!((TREES..TREES + 3).contains(&flushed_at.len()), "{flushed_at:?}");
    assert!(flushed_at[0] > PUTS * 2 / 5, "flushed while the WAL was mostly empty: {flushed_at:?}");
    assert!(flushed_at.windows(2).all(|two| two[1] - two[0] > PUTS / 32), "{flushed_at:?}");
}
