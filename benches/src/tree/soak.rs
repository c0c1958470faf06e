//! The `soak` scenario: minutes of open-loop overwrites at a fixed rate.
//!
//! It measures how long flushes and compactions delay puts, and how much of that delay is host noise.

use super::Bench;
use super::harness::{Harness, PUTS_PER_POLL};
use crate::data::{present, uniform};
use crate::report::progress;
use kvbench::report::figures::Goal;
use kvbench::{Counters, NoiseMonitor, Stalls};
use std::time::{Duration, Instant};

const ENTRIES: u64 = 2_000_000;
/// Duration of the peak-rate measurement.
const PEAK_DURATION: Duration = Duration::from_secs(20);
const SHARE_OF_PEAK: f64 = 0.7;
/// Maximum puts between two polls of the jobs. A store also handles all pending calls in one event-loop iteration.
const PUTS_PER_POLL_MAX: u64 = 1024;
/// Maximum sleep when no put is due.
const IDLE_SLEEP: Duration = Duration::from_micros(100);
/// Target for the longest stall after subtracting host noise.
const EXCESS_STALL_TARGET_MS: f64 = 20.0;

/// Runs the scenario.
pub fn run(bench: &mut Bench, duration: Duration) {
    let dir = bench.temp_dir();
    let entries = bench.scaled(ENTRIES);
    let mut harness = Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes());
    harness.load(entries, 0, present);
    let peak = measure_peak_rate(&mut harness, entries, PEAK_DURATION.mul_f64(bench.scale.min(1.0)));
    let stall_time = harness.stall_time();
    let monitor = NoiseMonitor::start(Some(dir.path()), true);
    let puts = run_at_rate(&mut harness, entries, peak * SHARE_OF_PEAK, duration, &monitor.stalls());
    let noise = monitor.stop();
    bench.row("peak rate, with flushes and compactions", None, peak, "puts/s");
    bench.row("soak rate", None, puts.latencies.count() as f64 / duration.as_secs_f64(), "puts/s");
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("longest", 1.0)] {
        bench.row(format!("put latency: {name}"), None, puts.latencies.quantile_us(quantile) / 1e3, "ms");
    }
    if noise.stalled_percent.is_none() {
        eprintln!("host stalls were not subtracted, because the noise meter needs real-time priority");
    }
    let excess_ms = puts.unstalled().quantile_us(1.0) / 1e3;
    bench.row("max latency beyond host noise", Some(Goal::AtMost(EXCESS_STALL_TARGET_MS)), excess_ms, "ms");
    bench.row("stalled on full memtables", None, (harness.stall_time() - stall_time).as_secs_f64() * 1e3, "ms");
    bench.row("whole run: max wake-up delay", None, noise.hiccup_us.max / 1e3, "ms");
    bench.row("whole run: max 4 KiB fdatasync", None, noise.fdatasync_us.unwrap_or_default().max / 1e3, "ms");
}

/// Returns the closed-loop put rate, in puts/s.
fn measure_peak_rate(harness: &mut Harness, entries: u64, duration: Duration) -> f64 {
    let started = Instant::now();
    let mut puts = 0;
    let mut chooser = uniform(entries, 1);
    while started.elapsed() < duration {
        for put in puts..puts + PUTS_PER_POLL {
            harness.put(&present(chooser.choose()), harness.values.for_key(put));
        }
        puts += PUTS_PER_POLL;
    }
    puts as f64 / started.elapsed().as_secs_f64()
}

/// Puts at `rate` per second for `duration`. Returns the latencies, which count from each put's scheduled time.
fn run_at_rate(harness: &mut Harness, entries: u64, rate: f64, duration: Duration, stalls: &Stalls) -> Counters {
    let started = Instant::now();
    let progress = progress("soaking", duration.as_secs());
    let mut counters = Counters::default();
    let mut chooser = uniform(entries, 2);
    while let Some(now) = Some(started.elapsed()).filter(|now| *now < duration) {
        progress.set_position(now.as_secs());
        let first = counters.latencies.count();
        let due = first..((now.as_secs_f64() * rate) as u64).min(first + PUTS_PER_POLL_MAX);
        if due.is_empty() {
            harness.poll_jobs_timeout(IDLE_SLEEP);
            continue;
        }
        due.clone().for_each(|put| harness.write(&present(chooser.choose()), harness.values.for_key(put)));
        let done = Instant::now();
        for scheduled in due.map(|put| started + Duration::from_secs_f64((put + 1) as f64 / rate)) {
            counters.record_latency(done.saturating_duration_since(scheduled), stalls.overlap(scheduled, done));
        }
        harness.poll_jobs();
    }
    counters
}
