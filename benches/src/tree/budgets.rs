//! The `budgets` scenario: filter and index size per key, filter false-positive rate, and reads with a small cache.
//!
//! Sizes are read from the table files, not from the engine's statistics.

use super::Bench;
use super::disk::get_all;
use super::harness::{BenchDisk, Harness, KEYSPACE, TABLES_DIR};
use crate::data::{Key, absent, present, shuffled};
use kvbench::report::figures::Goal;
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::sst::context::TableContext;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::reader::{Table, TableRef, table_number};
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::splitmix::mix;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const ENTRIES: u64 = 2_000_000;
const ABSENT: usize = 1_000_000;
/// The size targets apply only to tables with at least this number of keys. Smaller tables may cost more per key.
const LARGE_TABLE_KEYS_MIN: u64 = 100_000;
/// Target size of a compaction output, which holds about 3 times `LARGE_TABLE_KEYS_MIN` keys.
const TABLE_BYTES: u64 = 36 << 20;

/// Approximate memory use of the index and filter per key.
const METADATA_BYTES_PER_KEY: f64 = 2.45;
/// Cache budgets to test, as multiples of the total size of all indexes and filters.
const METADATA_BUDGET_RATIOS: [f64; 4] = [2.0, 1.0, 0.5, 0.1];
const LOOKUPS: usize = 100_000;

const FILTER_BITS_TARGET: f64 = 10.0;
const INDEX_BYTES_TARGET: f64 = 1.2;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    measure_key_shape(bench, "keys with a common prefix", present, absent);
    measure_key_shape(bench, "random keys", |n| random_key(2 * n), |n| random_key(2 * n + 1));
    for ratio in METADATA_BUDGET_RATIOS {
        measure_cache_budget(bench, ratio);
    }
}

fn random_key(number: u64) -> Key {
    (u128::from(mix(number)) << 64 | u128::from(mix(!number))).to_le_bytes()
}

/// Per-key metadata sizes and filter results of one table.
struct TableCost {
    keys: u64,
    filter_bits: f64,
    index_bytes: f64,
    /// Number of absent keys that passed the filter, out of `probes` absent keys within the table's key range.
    false_positives: usize,
    probes: usize,
}

fn measure_key_shape(bench: &mut Bench, shape: &str, present_key: fn(u64) -> Key, absent_key: fn(u64) -> Key) {
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    // Use the table size that a larger tree would have.
    let table_bytes = bench.scaled(TABLE_BYTES);
    let options = EngineOptions { table_bytes, seed: 1, ..EngineOptions::default() };
    let mut harness = Harness::open_with(dir.path(), bench.memtable_bytes(), options);
    harness.load(entries, 0, present_key);
    harness.compact_fully();
    let absent: Vec<Key> = shuffled(entries, 3).take(ABSENT).map(absent_key).collect();
    let min = (LARGE_TABLE_KEYS_MIN as f64 * bench.scale) as u64;
    let costs: Vec<TableCost> =
        open_tables(&harness, dir.path()).iter().map(|table| cost(table, dir.path(), &absent)).collect();
    let large: Vec<&TableCost> = costs.iter().filter(|cost| cost.keys >= min).collect();
    assert!(!large.is_empty(), "no table has {min} keys");
    let worst = |metric: fn(&TableCost) -> f64| large.iter().map(|cost| metric(cost)).fold(0.0, f64::max);
    let mut row = |name: &str, target, got, unit| bench.row(format!("{shape}: {name}"), target, got, unit);
    row("large tables", None, large.len() as f64, "tables");
    row("keys in the largest table", None, worst(|cost| cost.keys as f64), "keys");
    row("filter size per key, max", Some(Goal::AtMost(FILTER_BITS_TARGET)), worst(|cost| cost.filter_bits), "bits");
    row("index size per key, max", Some(Goal::AtMost(INDEX_BYTES_TARGET)), worst(|cost| cost.index_bytes), "bytes");
    let (false_positives, probes) =
        large.iter().fold((0, 0), |sum, cost| (sum.0 + cost.false_positives, sum.1 + cost.probes));
    row("filter false-positive rate", None, false_positives as f64 / probes.max(1) as f64 * 100.0, "%");
}

/// Measures disk reads and memory use with a cache budget of `ratio` times the size of the indexes and filters.
fn measure_cache_budget(bench: &mut Bench, ratio: f64) {
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    let cache_bytes = (entries as f64 * METADATA_BYTES_PER_KEY * ratio) as usize;
    let options = EngineOptions { cache_bytes, seed: 1, ..EngineOptions::default() };
    let mut harness = Harness::open_with(dir.path(), bench.memtable_bytes(), options);
    harness.load(entries, 1, present);
    harness.compact_fully();
    let mut row = |label: &str, target, got, unit| {
        bench.row(format!("cache of {ratio}x indexes and filters: {label}"), target, got, unit);
    };
    let lookup_keys = |key_fn: fn(u64) -> Key| shuffled(entries, 2).take(LOOKUPS).map(key_fn).collect();
    let gets = get_all(&harness, lookup_keys(present), true, Duration::ZERO);
    row("disk reads per present key", None, gets.reads_per_key(), "reads");
    row("rate", None, gets.rate(), "keys/s");
    let gets = get_all(&harness, lookup_keys(absent), false, Duration::ZERO);
    row("disk reads per absent key", None, gets.reads_per_key(), "reads");
    let stats = harness.engine.stats();
    let usage = (stats.mapped_bytes + stats.cache_bytes) as f64 / cache_bytes as f64;
    row("memory used / budget", Some(Goal::AtMost(1.0)), usage, "");
}

/// Opens all table files independently of the tree.
fn open_tables(harness: &Harness, dir: &Path) -> Vec<Arc<Table<BenchDisk>>> {
    let names = harness
        .executor
        .block_on(ringkv_storage::disk::Disk::list(&harness.disk, TABLES_DIR))
        .expect("failed to list the tables");
    let context = TableContext::default();
    let open = |name: &String| {
        let footer = footer(&dir.join(TABLES_DIR).join(name));
        let number = table_number(name).expect("the directory holds only tables after a full compaction");
        let table_ref = TableRef { id: footer.id, number, bytes: footer.file_bytes };
        let path = format!("{TABLES_DIR}/{name}");
        let opened = Table::open(harness.disk.clone(), path, table_ref, number, &context);
        harness.executor.block_on(opened).expect("failed to open a table")
    };
    names.iter().map(open).collect()
}

fn footer(path: &Path) -> Footer {
    let file = File::open(path).expect("failed to open a table file");
    let bytes = file.metadata().expect("failed to get the table's size").len();
    let mut last = [0; FOOTER_BYTES];
    file.read_exact_at(&mut last, bytes - FOOTER_BYTES as u64).expect("failed to read the table footer");
    Footer::decode(&last, bytes, "a table").expect("failed to decode the table footer")
}

fn cost(table: &Table<BenchDisk>, dir: &Path, absent: &[Key]) -> TableCost {
    let footer = footer(&dir.join(table.path()));
    let keys = table.properties().entries;
    let inside = absent.iter().filter(|key| table.properties().covers((KEYSPACE, *key)));
    let mut false_positives = 0;
    let mut probes = 0;
    for key in inside {
        probes += 1;
        false_positives += usize::from(table.locate((KEYSPACE, key), key_hash(KEYSPACE, key)).is_some());
    }
    let bytes = |range: &std::ops::Range<u64>| (range.end - range.start) as f64;
    let filter_bits = bytes(&footer.filter.range) * 8.0 / keys as f64;
    TableCost { keys, filter_bits, index_bytes: bytes(&footer.index.range) / keys as f64, false_positives, probes }
}
