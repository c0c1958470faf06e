//! The `disk` scenario: lookups in 10 million entries with a cache of 5% of the data, compared with fio.

use super::Bench;
use super::counting::FileKind;
use super::fio::{FioResult, random_reads};
use super::harness::{Harness, KEYSPACE, tables};
use crate::data::{Key, USER_BYTES, absent, present, shuffled};
use kvbench::report::figures::{Goal, median};
use kvbench::{Latencies, process_cpu};
use ringkv_storage::throttle::yield_budget::yield_now;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::time::{Duration, Instant};

const ENTRIES: u64 = 10_000_000;
/// Lookups of present keys per round.
const PRESENT: usize = 300_000;
const ABSENT: usize = 1_000_000;
/// Lookups in flight.
const DEPTH: usize = 32;
/// Time that the thread polls for completions before it sleeps, like kvnode's `--spin-us`. Without polling, the CPU's
/// wake-up latency adds to the lookups.
const SPIN: Duration = Duration::from_micros(50);
/// Number of interleaved fio and lookup rounds. Interleaving is needed because a shared disk's speed varies.
const ROUNDS: usize = 3;
const FIO_SECONDS: u64 = 5;

const READS_PER_KEY_TARGET: f64 = 1.02;
const FIO_PERCENT_TARGET: f64 = 90.0;
const READS_PER_ABSENT_TARGET: f64 = 0.0045;

/// Runs the scenario.
pub fn run(bench: &mut Bench) {
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    let mut harness = Harness::open(dir.path(), (entries * USER_BYTES / 20) as usize, bench.memtable_bytes());
    harness.load(entries, 1, present);
    harness.compact_fully();
    bench.row("sorted runs", None, harness.sorted_runs() as f64, "runs");
    present_keys(bench, &harness, &tables(dir.path()));
    absent_keys(bench, &harness);
}

fn present_keys(bench: &mut Bench, harness: &Harness, tables: &[PathBuf]) {
    let entries = bench.scaled(ENTRIES);
    let (mut gets, mut no_spin, mut fios): (Vec<GetStats>, Vec<GetStats>, Vec<FioResult>) = Default::default();
    // Each round uses different keys, so that the previous round has not cached them.
    let mut keys = shuffled(entries, 2).map(present);
    let mut next_keys = || keys.by_ref().take(PRESENT.min(entries as usize / ROUNDS / 2)).collect();
    for _ in 0..ROUNDS {
        match random_reads(tables, DEPTH, FIO_SECONDS) {
            Ok(fio) => fios.push(fio),
            Err(error) => eprintln!("{error}"),
        }
        gets.push(get_all(harness, next_keys(), true, SPIN));
        no_spin.push(get_all(harness, next_keys(), true, Duration::ZERO));
    }
    let median_of = |metric: fn(&GetStats) -> f64| median(gets.iter().map(metric));
    let percent_of_fio =
        |gets: &[GetStats]| median(gets.iter().zip(&fios).map(|(gets, fio)| gets.rate() / fio.reads_per_s * 100.0));
    let target = Some(Goal::AtMost(READS_PER_KEY_TARGET));
    bench.row("present: disk reads per key", target, median_of(GetStats::reads_per_key), "reads");
    bench.row("present: rate", None, median_of(GetStats::rate), "keys/s");
    if fios.len() == gets.len() {
        bench.row("fio: rate", None, median(fios.iter().map(|fio| fio.reads_per_s)), "reads/s");
        bench.row("fio: p99", None, median(fios.iter().map(|fio| fio.p99_us)), "us");
        bench.row("present: rate relative to fio", Some(Goal::AtLeast(FIO_PERCENT_TARGET)), percent_of_fio(&gets), "%");
        bench.row("present: rate relative to fio, no spinning", None, percent_of_fio(&no_spin), "%");
    }
    bench.row("present: p50", None, median_of(|gets| gets.latencies.quantile_us(0.5)), "us");
    bench.row("present: p99", None, median_of(|gets| gets.latencies.quantile_us(0.99)), "us");
    bench.row("present: CPU per key", None, median_of(GetStats::cpu_us_per_key), "us");
}

fn absent_keys(bench: &mut Bench, harness: &Harness) {
    let keys = shuffled(bench.scaled(ENTRIES), 3).take(ABSENT).map(absent).collect();
    let gets = get_all(harness, keys, false, SPIN);
    let per_run = gets.reads_per_key() / harness.sorted_runs() as f64;
    bench.row("absent: disk reads per key", None, gets.reads_per_key(), "reads");
    let target = Some(Goal::AtMost(READS_PER_ABSENT_TARGET));
    bench.row("absent: disk reads per key per sorted run", target, per_run, "reads");
    bench.row("absent: rate", None, gets.rate(), "keys/s");
    bench.row("absent: p50", None, gets.latencies.quantile_us(0.5), "us");
    bench.row("absent: p99", None, gets.latencies.quantile_us(0.99), "us");
    bench.row("absent: CPU per key", None, gets.cpu_us_per_key(), "us");
}

/// The measurements of a series of lookups.
pub struct GetStats {
    keys: usize,
    elapsed: Duration,
    cpu: Duration,
    reads: u64,
    latencies: Latencies,
}

impl GetStats {
    pub fn rate(&self) -> f64 {
        self.keys as f64 / self.elapsed.as_secs_f64()
    }
    pub fn reads_per_key(&self) -> f64 {
        self.reads as f64 / self.keys as f64
    }
    pub fn cpu_us_per_key(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.keys as f64
    }
}

/// Awaits `future`, and also returns whether it was ever pending.
async fn detect_pending<T>(mut future: Pin<&mut impl Future<Output = T>>) -> (T, bool) {
    let mut waited = false;
    let output = poll_fn(|cx| {
        let polled = future.as_mut().poll(cx);
        waited |= polled.is_pending();
        polled
    });
    (output.await, waited)
}

/// Looks up all keys with [`DEPTH`] lookups in flight. The thread polls for `spin` before it sleeps.
pub fn get_all(harness: &Harness, lookup_keys: Vec<Key>, expect_present: bool, spin: Duration) -> GetStats {
    let keys = lookup_keys.len();
    let lookup_keys = Rc::new(lookup_keys);
    let next = Rc::new(Cell::new(0));
    let latencies = Rc::new(RefCell::new(Latencies::default()));
    let reads = harness.disk.counts(FileKind::Table).reads;
    let started = Instant::now();
    let cpu = process_cpu();
    for _ in 0..DEPTH {
        let tree = harness.tree.clone();
        let lookup_keys = lookup_keys.clone();
        let next = next.clone();
        let latencies = latencies.clone();
        harness.executor.spawn(async move {
            while let Some(key) = lookup_keys.get(next.replace(next.get() + 1)) {
                let started = Instant::now();
                let (got, waited) = detect_pending(pin!(tree.get(KEYSPACE, key))).await;
                let got = got.expect("get failed");
                latencies.borrow_mut().record(started.elapsed());
                assert_eq!(got.is_some(), expect_present);
                if !waited {
                    // Yield, or lookups that need no I/O would starve those that wait for the disk.
                    yield_now().await;
                }
            }
        });
    }
    harness.executor.run_spinning(spin);
    let elapsed = started.elapsed();
    let cpu = process_cpu() - cpu;
    let reads = harness.disk.counts(FileKind::Table).reads - reads;
    let latencies = latencies.take();
    GetStats { keys, elapsed, cpu, reads, latencies }
}
