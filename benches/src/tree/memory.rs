//! The `memory` scenario: lookups in 1 million entries from the memtable, from fully cached tables, and with a store's
//! default memory budgets.

use super::Bench;
use super::harness::{Harness, KEYSPACE, MEMTABLE_NO_LIMIT};
use crate::data::{Key, VALUE_BYTES, absent, present, shuffled};
use kvbench::report::figures::{Goal, median};
use ringkv_storage::tree::{Lookup, LookupKey};
use std::hint::black_box;
use std::time::Instant;

const ENTRIES: u64 = 1_000_000;
/// A cache size that holds every block, even though cached blocks occupy whole pages.
const FULL_CACHE_BYTES: usize = 256 << 20;
/// Keys per batch.
const BATCH: usize = 64;
/// Repetitions of each measurement. The median is reported.
const ROUNDS: usize = 5;

const BATCHED_TARGET: f64 = 5e6;
const SINGLE_TARGET: f64 = 1.5e6;
const ABSENT_TARGET: f64 = 2.5e6;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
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
    bench.row("cache: sorted runs", None, harness.sorted_runs() as f64, "runs");
}

/// Measures batched lookups in which the cache misses of a batch are read from disk concurrently.
fn with_default_budgets(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let harness = loaded(bench, Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes()));
    harness.executor.run();
    let lookup_keys: Vec<Key> = shuffled(bench.scaled(ENTRIES), 2).map(present).collect();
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
    bench.row("default budgets: batches of 64", None, rate, "keys/s");
    let share = disk_lookups as f64 / lookup_keys.len() as f64 * 100.0;
    bench.row("default budgets: read from disk", None, share, "% of keys");
}

fn loaded(bench: &Bench, mut harness: Harness) -> Harness {
    let entries = bench.scaled(ENTRIES);
    harness.load(entries, 1, present);
    harness
}

/// Measures in-memory lookups of present and absent keys, batched and one by one.
fn measure(bench: &mut Bench, source: &str, harness: &Harness) {
    let entries = bench.scaled(ENTRIES);
    let mut misses = 0;
    for (label, key_fn, batch, target) in [
        ("present", present as fn(u64) -> Key, BATCH, BATCHED_TARGET),
        ("present", present, 1, SINGLE_TARGET),
        ("absent", absent, BATCH, ABSENT_TARGET),
        ("absent", absent, 1, ABSENT_TARGET),
    ] {
        let lookup_keys: Vec<Key> = shuffled(entries, 2).map(key_fn).collect();
        let expected = if label == "present" { lookup_keys.len() } else { 0 };
        let rate = median((0..ROUNDS).map(|_| {
            let started = Instant::now();
            let (found, disk) = lookup_cached(harness, &lookup_keys, batch);
            let elapsed = started.elapsed();
            assert!(found + disk >= expected && found <= expected, "{found} of {expected} keys found");
            misses = misses.max(disk);
            lookup_keys.len() as f64 / elapsed.as_secs_f64()
        }));
        let batch = if batch == 1 { "one by one".to_owned() } else { format!("batches of {batch}") };
        bench.row(format!("{source}: {label}, {batch}"), Some(Goal::AtLeast(target)), rate, "keys/s");
    }
    let share = misses as f64 / entries as f64 * 100.0;
    bench.row(format!("{source}: cache misses, max"), None, share, "% of keys");
}

/// Looks up keys in batches of `batch` without I/O, and copies the values as a reply would. Returns the number of keys
/// found and the number that need a disk read.
fn lookup_cached(harness: &Harness, lookup_keys: &[Key], batch: usize) -> (usize, usize) {
    let mut found = 0;
    let mut disk = 0;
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
