//! The `overwrite` scenario: write and space amplification over 10 overwrite passes of 2 million entries.

use super::Bench;
use super::counting::FileKind;
use super::harness::{Harness, KEYSPACE, tables};
use crate::data::{USER_BYTES, present, shuffled, value_number};
use kvbench::report::figures::Goal;
use std::path::Path;
use std::time::Instant;

const ENTRIES: u64 = 2_000_000;
const PASSES: u64 = 10;
/// Number of keys that are read back to verify the last pass.
const CHECKED_KEYS: usize = 1000;

const WRITE_AMP_TARGET: f64 = 3.2;
const PEAK_SPACE_TARGET: f64 = 2.0;
const FINAL_SPACE_TARGET: f64 = 1.1;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    let mut harness = Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes());
    harness.load(entries, 0, present);
    harness.compact_fully();
    // Start measuring here: the initial load has no older data to compact with.
    harness.disk.reset_peaks();
    let written = harness.bytes_written();
    let (flushes, compactions) = harness.jobs_cpu();
    let started = Instant::now();
    let waited = harness.stall_time();
    let throttled = harness.throttle_time();
    (1..=PASSES).for_each(|pass| harness.load(entries, pass, present));
    let until_last_put = started.elapsed();
    harness.compact_fully();
    let compacted = started.elapsed();
    check(&harness, dir.path(), entries);
    let tables = harness.disk.counts(FileKind::Table);
    let live = (entries * USER_BYTES) as f64;
    let puts = (entries * PASSES) as f64;
    for (name, max, bytes, base) in [
        ("written per user byte", WRITE_AMP_TARGET, harness.bytes_written() - written, live * PASSES as f64),
        ("peak space per live byte", PEAK_SPACE_TARGET, tables.bytes_peak, live),
        ("compacted space per live byte", FINAL_SPACE_TARGET, tables.bytes_now, live),
    ] {
        bench.row(name, Some(Goal::AtMost(max)), bytes as f64 / base, "bytes");
    }
    bench.row("puts", None, puts / until_last_put.as_secs_f64(), "1/s");
    bench.row("puts, including full compaction", None, puts / compacted.as_secs_f64(), "1/s");
    for (name, time) in [
        ("puts throttled", harness.throttle_time() - throttled),
        ("puts stalled on full memtables", harness.stall_time() - waited),
        ("flush CPU, excluding kernel I/O", harness.jobs_cpu().0 - flushes),
        ("compaction CPU, excluding kernel I/O", harness.jobs_cpu().1 - compactions),
    ] {
        bench.row(name, None, time.as_secs_f64(), "s");
    }
}

/// Verifies the counted space against the file sizes, and a sample of keys against the last pass.
fn check(harness: &Harness, dir: &Path, entries: u64) {
    let on_disk: u64 =
        tables(dir).iter().map(|path| path.metadata().expect("failed to get a table's size").len()).sum();
    assert_eq!(harness.disk.counts(FileKind::Table).bytes_now, on_disk, "the counted space must match the file sizes");
    for number in shuffled(entries, 99).take(CHECKED_KEYS) {
        let got = harness.executor.block_on(harness.tree.get(KEYSPACE, &present(number))).expect("get failed");
        let expected = harness.values.for_key(value_number(number, PASSES));
        assert_eq!(got.expect("the key must exist").value, expected, "key {number}");
    }
}
