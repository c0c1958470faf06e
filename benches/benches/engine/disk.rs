//! The `disk` scenario: lookups in 10 million entries with a cache of 5% of the data, compared with fio.

use crate::Bench;
use crate::counting::FileKind;
use crate::data::{Key, USER_BYTES, Values, absent, keys, present, shuffled};
use crate::environment::process_cpu;
use crate::fio::{FioResult, random_reads};
use crate::harness::{Harness, tables};
use crate::memory::median;
use crate::report::Target;
use hdrhistogram::Histogram;
use ringkv_benches::KEYSPACE;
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
    bench.report.begin("disk");
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    let mut harness = Harness::open(dir.path(), (entries * USER_BYTES / 20) as usize, bench.memtable_bytes());
    let progress = bench.progress("loading", entries);
    harness.load(entries, &Values::new(), 1, &progress);
    progress.finish_and_clear();
    harness.compact_fully();
    bench.report.row("sorted runs", Target::None, harness.sorted_runs() as f64, "runs");
    present_keys(bench, &harness, &tables(dir.path()));
    absent_keys(bench, &harness);
}

fn present_keys(bench: &mut Bench, harness: &Harness, tables: &[PathBuf]) {
    let order = shuffled(bench.scaled(ENTRIES), 2);
    let (mut gets, mut no_spin, mut fios): (Vec<GetStats>, Vec<GetStats>, Vec<FioResult>) = Default::default();
    // Each round uses different keys, so that the previous round has not cached them.
    let mut parts = order.chunks(PRESENT.min(order.len() / ROUNDS / 2));
    for (spinning, sleeping) in std::iter::from_fn(|| parts.next().zip(parts.next())).take(ROUNDS) {
        match random_reads(tables, DEPTH, FIO_SECONDS) {
            Ok(fio) => fios.push(fio),
            Err(error) => bench.report.note(error),
        }
        gets.push(get_all(harness, keys(spinning, present), true, SPIN));
        no_spin.push(get_all(harness, keys(sleeping, present), true, Duration::ZERO));
    }
    let median_of = |metric: fn(&GetStats) -> f64| median(gets.iter().map(metric));
    let percent_of_fio =
        |gets: &[GetStats]| median(gets.iter().zip(&fios).map(|(gets, fio)| gets.rate() / fio.reads_per_s * 100.0));
    let report = &mut bench.report;
    let target = Target::AtMost(READS_PER_KEY_TARGET);
    report.row("present: disk reads per key", target, median_of(GetStats::reads_per_key), "reads");
    report.row("present: rate", Target::None, median_of(GetStats::rate), "keys/s");
    if fios.len() == gets.len() {
        report.row("fio: rate", Target::None, median(fios.iter().map(|fio| fio.reads_per_s)), "reads/s");
        report.row("fio: p99", Target::None, median(fios.iter().map(|fio| fio.p99_us)), "us");
        report.row("present: rate relative to fio", Target::AtLeast(FIO_PERCENT_TARGET), percent_of_fio(&gets), "%");
        report.row("present: rate relative to fio, no spinning", Target::None, percent_of_fio(&no_spin), "%");
    }
    report.row("present: p50", Target::None, median_of(|gets| gets.latency_us(0.5)), "us");
    report.row("present: p99", Target::None, median_of(|gets| gets.latency_us(0.99)), "us");
    report.row("present: CPU per key", Target::None, median_of(GetStats::cpu_us_per_key), "us");
}

fn absent_keys(bench: &mut Bench, harness: &Harness) {
    let order = shuffled(bench.scaled(ENTRIES), 3);
    let gets = get_all(harness, keys(&order[..ABSENT.min(order.len())], absent), false, SPIN);
    let per_run = gets.reads_per_key() / harness.sorted_runs() as f64;
    let report = &mut bench.report;
    report.row("absent: disk reads per key", Target::None, gets.reads_per_key(), "reads");
    let target = Target::AtMost(READS_PER_ABSENT_TARGET);
    report.row("absent: disk reads per key per sorted run", target, per_run, "reads");
    report.row("absent: rate", Target::None, gets.rate(), "keys/s");
    report.row("absent: p50", Target::None, gets.latency_us(0.5), "us");
    report.row("absent: p99", Target::None, gets.latency_us(0.99), "us");
    report.row("absent: CPU per key", Target::None, gets.cpu_us_per_key(), "us");
}

/// The measurements of a series of lookups.
pub struct GetStats {
    keys: usize,
    elapsed: Duration,
    cpu: Duration,
    reads: u64,
    /// Latencies in nanoseconds.
    latencies: Histogram<u64>,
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
    fn latency_us(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1e3
    }
}

/// Returns a histogram for 1 ns to 1 minute.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the histogram bounds are valid")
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
    let (keys, lookup_keys, next) = (lookup_keys.len(), Rc::new(lookup_keys), Rc::new(Cell::new(0)));
    let latencies = Rc::new(RefCell::new(histogram()));
    let reads = harness.disk.counts(FileKind::Table).reads;
    let (started, cpu) = (Instant::now(), process_cpu());
    for _ in 0..DEPTH {
        let (tree, lookup_keys, next, latencies) =
            (harness.tree.clone(), lookup_keys.clone(), next.clone(), latencies.clone());
        harness.executor.spawn(async move {
            while let Some(key) = lookup_keys.get(next.replace(next.get() + 1)) {
                let started = Instant::now();
                let (got, waited) = detect_pending(pin!(tree.get(KEYSPACE, key))).await;
                let got = got.expect("get failed");
                latencies.borrow_mut().saturating_record(started.elapsed().as_nanos() as u64);
                assert_eq!(got.is_some(), expect_present);
                if !waited {
                    // Yield, or lookups that need no I/O would starve those that wait for the disk.
                    yield_now().await;
                }
            }
        });
    }
    harness.executor.run_spinning(spin);
    let (elapsed, cpu) = (started.elapsed(), process_cpu() - cpu);
    let reads = harness.disk.counts(FileKind::Table).reads - reads;
    let latencies = latencies.replace(histogram());
    GetStats { keys, elapsed, cpu, reads, latencies }
}
