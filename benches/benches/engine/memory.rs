//! The `memory` scenario: lookups in 1 million entries from the memtable, from fully cached tables, and with a store's
//! default memory budgets.

use crate::Bench;
use crate::data::{Key, VALUE_BYTES, Values, absent, keys, present, shuffled};
use crate::harness::{Harness, MEMTABLE_NO_LIMIT};
use crate::report::Target;
use ringkv_benches::KEYSPACE;
use ringkv_storage::tree::{Lookup, LookupKey};
use std::cell::Cell;
use std::hint::black_box;
use std::rc::Rc;
use std::time::Instant;

const ENTRIES: u64 = 1_000_000;
/// A cache size that holds every block, even though cached blocks occupy whole pages.
pub const FULL_CACHE_BYTES: usize = 256 << 20;
/// Keys per batch.
pub const BATCH: usize = 64;
/// Repetitions of each measurement. The median is reported.
const ROUNDS: usize = 5;

const BATCHED_TARGET: f64 = 5e6;
const SINGLE_TARGET: f64 = 1.5e6;
const ABSENT_TARGET: f64 = 2.5e6;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    bench.report.begin("memory");
    in_the_memtable(bench);
    in_the_cache(bench);
    with_default_budgets(bench);
}

fn in_the_memtable(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let harness = loaded(bench, Harness::open(dir.path(), bench.cache_bytes(), MEMTABLE_NO_LIMIT));
    measure(bench, "memtable", &harness);
}

fn in_the_cache(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let harness = loaded(bench, Harness::open(dir.path(), FULL_CACHE_BYTES, bench.memtable_bytes()));
    harness.compact_fully();
    for number in 0..bench.scaled(ENTRIES) {
        let got = harness.executor.block_on(harness.tree.get(KEYSPACE, &present(number)));
        assert!(got.expect("get failed").is_some(), "key {number} must exist");
    }
    measure(bench, "cache", &harness);
    bench.report.row("cache: sorted runs", Target::None, harness.sorted_runs() as f64, "runs");
}

/// Measures batched lookups in which the cache misses of a batch are read from disk concurrently.
fn with_default_budgets(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let harness = loaded(bench, Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes()));
    harness.executor.run();
    let lookup_keys = keys(&shuffled(bench.scaled(ENTRIES), 2), present);
    let mut disk_lookups = 0;
    let started = Instant::now();
    for batch in lookup_keys.chunks(BATCH) {
        let mut misses = Vec::new();
        let mut at = 0;
        harness.tree.multi_get_cached(batch.iter().map(|key| LookupKey::new(KEYSPACE, key)), |lookup| {
            match lookup {
                Lookup::NeedsIo => misses.push(at),
                found => assert!(found != Lookup::Absent, "every key must exist"),
            }
            at += 1;
        });
        disk_lookups += misses.len();
        for at in misses {
            let get = harness.tree.get(KEYSPACE, &batch[at]);
            harness
                .executor
                .spawn(async move { assert!(get.await.expect("get failed").is_some(), "every key must exist") });
        }
        harness.executor.run();
    }
    let rate = lookup_keys.len() as f64 / started.elapsed().as_secs_f64();
    bench.report.row("default budgets: batches of 64", Target::None, rate, "keys/s");
    let share = disk_lookups as f64 / lookup_keys.len() as f64 * 100.0;
    bench.report.row("default budgets: read from disk", Target::None, share, "% of keys");
}

fn loaded(bench: &Bench, mut harness: Harness) -> Harness {
    let entries = bench.scaled(ENTRIES);
    let progress = bench.progress("loading", entries);
    harness.load(entries, &Values::new(), 1, &progress);
    progress.finish_and_clear();
    harness
}

/// Measures in-memory lookups of present and absent keys, batched and one by one.
fn measure(bench: &mut Bench, source: &str, harness: &Harness) {
    let order = shuffled(bench.scaled(ENTRIES), 2);
    let misses = Rc::new(Cell::new(0));
    for (label, key_fn, batch, target) in [
        ("present", present as fn(u64) -> Key, BATCH, BATCHED_TARGET),
        ("present", present, 1, SINGLE_TARGET),
        ("absent", absent, BATCH, ABSENT_TARGET),
        ("absent", absent, 1, ABSENT_TARGET),
    ] {
        let lookup_keys = keys(&order, key_fn);
        let expected = if label == "present" { lookup_keys.len() } else { 0 };
        let rate = median((0..ROUNDS).map(|_| {
            let started = Instant::now();
            let (found, disk) = lookup_cached(harness, &lookup_keys, batch);
            let elapsed = started.elapsed();
            assert!(found + disk >= expected && found <= expected, "{found} of {expected} keys found");
            misses.set(misses.get().max(disk));
            lookup_keys.len() as f64 / elapsed.as_secs_f64()
        }));
        let batch = if batch == 1 { "one by one".to_owned() } else { format!("batches of {batch}") };
        bench.report.row(format!("{source}: {label}, {batch}"), Target::AtLeast(target), rate, "keys/s");
    }
    let share = misses.get() as f64 / order.len() as f64 * 100.0;
    bench.report.row(format!("{source}: cache misses, max"), Target::None, share, "% of keys");
}

/// Looks up keys in batches of `batch` without I/O, and copies the values as a reply would. Returns the number of keys
/// found and the number that need a disk read.
pub fn lookup_cached(harness: &Harness, lookup_keys: &[Key], batch: usize) -> (usize, usize) {
    let (mut found, mut disk) = (0, 0);
    let mut reply = Vec::with_capacity(batch * VALUE_BYTES);
    for keys in lookup_keys.chunks(batch) {
        reply.clear();
        harness.tree.multi_get_cached(keys.iter().map(|key| LookupKey::new(KEYSPACE, key)), |lookup| match lookup {
            Lookup::Found { value, .. } => {
                reply.extend_from_slice(value);
                found += 1;
            }
            Lookup::Absent => {}
            Lookup::NeedsIo => disk += 1,
        });
        black_box(&reply);
    }
    (found, disk)
}

/// Returns the median of an odd number of samples.
pub fn median(samples: impl Iterator<Item = f64>) -> f64 {
    let mut samples: Vec<f64> = samples.collect();
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}
