//! The `memtables` scenario: compares ringkv's hash-indexed memtable with ordered maps.
//!
//! It measures put, get, an ordered scan as in a flush, and seek. The ringkv memtable sorts its keys only on demand.

mod maps;
mod ringkv;

use crate::Bench;
use crate::data::{Key, VALUE_BYTES, Values, keys, present, shuffled};
use crate::report::Target;
use bytes::Bytes;
use ringkv::RingkvMemtable;
use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::{Duration, Instant};

const ENTRIES: u64 = 1_000_000;
/// Keys per batch.
const BATCH: usize = 64;

/// A candidate memtable structure. Read methods overwrite `out` with the bytes that they copy.
trait Candidate {
    /// Number of seeks to measure. A candidate that sorts all keys for a seek uses fewer.
    const SEEKS: usize = 10_000;
    fn put(&mut self, version: u64, key: &Key, value: Bytes);
    /// Copies the value of an existing key.
    fn get(&self, key: &Key, out: &mut Vec<u8>);
    /// Like [`Candidate::get`], for a batch of keys.
    fn get_batch(&self, keys: &[Key], out: &mut Vec<u8>) {
        keys.iter().for_each(|key| self.get(key, out));
    }
    /// Copies each entry in key order and returns the number of entries.
    fn scan(&self, out: &mut Vec<u8>) -> usize;
    /// Copies the first entry at or after `key`.
    fn seek(&self, key: &Key, out: &mut Vec<u8>);
}

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    bench.report.begin("memtables");
    measure(bench, "BTreeMap, keys of any length", BTreeMap::<Vec<u8>, maps::Entry>::new());
    measure(bench, "BTreeMap, keys of 16 bytes", BTreeMap::<Key, maps::Entry>::new());
    #[cfg(feature = "peers")]
    measure(bench, "radix tree (blart), keys of 16 bytes", blart::TreeMap::<Key, maps::Entry>::new());
    let ringkv_memtable = measure(bench, "ringkv", RingkvMemtable::new());
    ringkv_memtable.flush(bench);
    bench.report.note("ringkv: a seek is the first step of an iterator, which sorts all keys");
}

fn measure<C: Candidate>(bench: &mut Bench, name: &str, mut candidate: C) -> C {
    let entries = bench.scaled(ENTRIES);
    let (values, mut out) = (Values::new(), Vec::with_capacity(2 * VALUE_BYTES));
    let written = keys(&shuffled(entries, 1), present);
    let put = time_per_op(entries, || {
        for (key, version) in written.iter().zip(1..) {
            candidate.put(version, key, values.for_key(version, 0));
        }
    });
    let wanted = keys(&shuffled(entries, 2), present);
    let get = time_per_op(entries, || wanted.iter().for_each(|key| candidate.get(key, &mut out)));
    let batch = time_per_op(entries, || wanted.chunks(BATCH).for_each(|batch| candidate.get_batch(batch, &mut out)));
    // Nothing is written from here on, so a candidate may freeze its contents.
    let scan = time_per_op(entries, || assert_eq!(candidate.scan(&mut out) as u64, entries));
    let lookup_keys = &wanted[..C::SEEKS.min(wanted.len())];
    let seek =
        time_per_op(lookup_keys.len() as u64, || lookup_keys.iter().for_each(|key| candidate.seek(key, &mut out)));
    let results =
        [("put", put), ("get", get), ("get, batches of 64", batch), ("ordered scan, per key", scan), ("seek", seek)];
    for (label, elapsed) in results {
        bench.report.row(format!("{name}: {label}"), Target::None, elapsed.as_nanos() as f64, "ns");
    }
    candidate
}

/// Runs `work` and returns its duration divided by `count`.
fn time_per_op(count: u64, work: impl FnOnce()) -> Duration {
    let started = Instant::now();
    work();
    Duration::from_nanos((started.elapsed().as_nanos() / u128::from(count)) as u64)
}

/// Replaces the contents of `out` with an entry.
fn copy(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    black_box(&out);
}
