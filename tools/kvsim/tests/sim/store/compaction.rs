//! Tests of a store whose compactions cannot keep up.

use crate::harness::{MS, Setup};
use ringkv_shard::config::StoreLimits;
use ringkv_storage::sst::block::compression::Compression;

/// A follower has no replies to delay, so only admission control protects it.
#[test]
#[ignore = "run by .ci/slow"]
fn follower_with_slow_compactions_bounds_its_sorted_runs() {
    let compression = Compression::None;
    let limits =
        StoreLimits { memtable_bytes: 256 << 10, segment_bytes: 1 << 20, compression, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let follower = harness.follower();
    let latency = &harness.cluster.nodes[follower].latency;
    latency.set_slow_reads(100, 3 * MS);
    let mut runs_max = 0;
    for n in 0..300 {
        assert!(harness.put(&format!("k{}", n * 37 % 1_000), 64 << 10));
        runs_max = runs_max.max(harness.cluster.metrics(follower)[0].gauges.sorted_runs);
    }
    assert!((20..=32).contains(&runs_max), "{runs_max} runs");
    latency.set_slow_reads(0, 0);
    harness.verify();
}
