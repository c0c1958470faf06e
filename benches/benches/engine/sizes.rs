//! The `sizes` scenario: the same workloads at several block and value sizes.
//!
//! Its results justify the default block size and the decision not to separate values from keys.

use crate::Bench;
use crate::counting::FileKind;
use crate::data::{KEY_BYTES, USER_BYTES, Values, keys, present, shuffled};
use crate::disk::get_all;
use crate::harness::Harness;
use crate::memory::{BATCH, FULL_CACHE_BYTES, lookup_cached};
use crate::report::Target;
use ringkv_benches::KEYSPACE;
use ringkv_storage::engine::EngineOptions;
use std::time::{Duration, Instant};

const ENTRIES: u64 = 2_000_000;
const BLOCK_SIZES: [usize; 4] = [4096, 8192, 16_384, 32_768];
/// Number of lookups in the disk measurement.
const LOOKUPS: usize = 200_000;

/// Logical size of the data that each pass overwrites.
const LIVE_BYTES: u64 = 232 << 20;
const PASSES: u64 = 5;
const VALUE_SIZES: [usize; 5] = [100, 1024, 4096, 16_384, 65_536];

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    bench.report.begin("sizes");
    BLOCK_SIZES.into_iter().for_each(|bytes| measure_block_size(bench, bytes));
    VALUE_SIZES.into_iter().for_each(|bytes| measure_value_size(bench, bytes));
    bench
        .report
        .note("written per user byte: flushes and compactions, excluding the WAL. Key-value separation would write");
    bench.report.note("  each value once, plus once per garbage collection: about 2x in total at 2x the space.");
}

/// Measures lookups from disk with a cache of 5% of the data, then with all data cached.
fn measure_block_size(bench: &mut Bench, block_bytes: usize) {
    let entries = bench.scaled(ENTRIES);
    let order = shuffled(entries, 2);
    for cache_bytes in [(entries * USER_BYTES / 20) as usize, 2 * FULL_CACHE_BYTES] {
        let dir = bench.temp_dir();
        let options = EngineOptions { cache_bytes, block_bytes, seed: 1, ..EngineOptions::default() };
        let mut harness = Harness::open_with(dir.path(), bench.memtable_bytes(), options);
        let progress = bench.progress("loading", entries);
        harness.load(entries, &Values::new(), 1, &progress);
        progress.finish_and_clear();
        harness.compact_fully();
        let mut row = |label: &str, got, unit| {
            bench.report.row(format!("blocks of {block_bytes}: {label}"), Target::None, got, unit);
        };
        if cache_bytes < FULL_CACHE_BYTES {
            let gets = get_all(&harness, keys(&order[..LOOKUPS.min(order.len())], present), true, Duration::ZERO);
            row("disk reads per key", gets.reads_per_key(), "reads");
            row("rate from disk", gets.rate(), "keys/s");
            row("CPU per key", gets.cpu_us_per_key(), "us");
            row("index and filter per key", harness.engine.stats().mapped_bytes as f64 / entries as f64, "bytes");
            continue;
        }
        // Read each key once to load every block into the cache.
        for number in 0..entries {
            let got = harness.executor.block_on(harness.tree.get(KEYSPACE, &present(number)));
            assert!(got.expect("get failed").is_some(), "key {number} must exist");
        }
        let wanted = keys(&order, present);
        let started = Instant::now();
        let (found, disk) = lookup_cached(&harness, &wanted, BATCH);
        assert_eq!((found, disk), (wanted.len(), 0), "all keys must be cached");
        row("rate from cache, batches of 64", wanted.len() as f64 / started.elapsed().as_secs_f64(), "keys/s");
    }
}

/// Overwrites a fixed amount of data with `value_bytes`-byte values.
fn measure_value_size(bench: &mut Bench, value_bytes: usize) {
    let user_bytes = (KEY_BYTES + value_bytes) as u64;
    let (dir, entries, values) =
        (bench.temp_dir(), bench.scaled(LIVE_BYTES / user_bytes), Values::with_len(value_bytes));
    let mut harness = Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes());
    let progress = bench.progress("overwriting", entries * (PASSES + 1));
    harness.load(entries, &values, 0, &progress);
    harness.compact_fully();
    harness.disk.reset_peaks();
    let (written, started) = (harness.bytes_written(), Instant::now());
    (1..=PASSES).for_each(|pass| harness.load(entries, &values, pass, &progress));
    let elapsed = started.elapsed();
    harness.compact_fully();
    progress.finish_and_clear();
    let (live, user) = ((entries * user_bytes) as f64, (entries * user_bytes * PASSES) as f64);
    let mut row = |label: &str, got, unit| {
        bench.report.row(format!("values of {value_bytes}: {label}"), Target::None, got, unit);
    };
    row("written per user byte", (harness.bytes_written() - written) as f64 / user, "bytes");
    row("peak space per live byte", harness.disk.counts(FileKind::Table).bytes_peak as f64 / live, "bytes");
    row("puts", user / 1e6 / elapsed.as_secs_f64(), "MB/s");
}
