//! The `soak` scenario: minutes of open-loop overwrites at a fixed rate.
//!
//! It measures how long flushes and compactions delay puts, and how much of that delay is host noise.

use crate::Bench;
use crate::data::{Values, present};
use crate::harness::{Harness, PUTS_PER_POLL};
use crate::hiccups::{NoiseMonitor, NoiseReport, WindowMaxima};
use crate::report::Target;
use hdrhistogram::Histogram;
use ringkv_benches::scattered;
use std::time::{Duration, Instant};

const ENTRIES: u64 = 2_000_000;
/// Duration of the peak-rate measurement.
const PEAK_DURATION: Duration = Duration::from_secs(20);
const SHARE_OF_PEAK: f64 = 0.7;
/// Maximum puts between two polls of the jobs. A store also handles all pending calls in one event-loop iteration.
const PUTS_PER_POLL_MAX: u64 = 1024;
/// Maximum sleep when no put is due.
const IDLE_SLEEP: Duration = Duration::from_micros(100);
/// Minimum put latency that counts as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(1);
/// Target for the longest stall after subtracting host noise.
const EXCESS_STALL_TARGET_MS: f64 = 20.0;

/// Runs the scenario.
pub fn run(bench: &mut Bench, duration: Duration) {
    bench.report.begin("soak");
    let (dir, entries, values) = (bench.temp_dir(), bench.scaled(ENTRIES), Values::new());
    let mut harness = Harness::open(dir.path(), bench.cache_bytes(), bench.memtable_bytes());
    let progress = bench.progress("loading", entries);
    harness.load(entries, &values, 0, &progress);
    progress.finish_and_clear();
    let peak = measure_peak_rate(&mut harness, entries, &values, PEAK_DURATION.mul_f64(bench.scale.min(1.0)));
    let (started, initial_stall_time) = (Instant::now(), harness.stall_time());
    let mut soak =
        Soak { harness, values, entries, started, initial_stall_time, waits: histogram(), stalls: Vec::new() };
    let monitor = NoiseMonitor::start(soak.started, dir.path());
    let progress = bench.progress("soaking", duration.as_secs());
    let puts = soak.run_at_rate(peak * SHARE_OF_PEAK, duration, |second| progress.set_position(second));
    progress.finish_and_clear();
    let noise = monitor.stop();
    bench.report.row("peak rate, with flushes and compactions", Target::None, peak, "puts/s");
    bench.report.row("soak rate", Target::None, puts as f64 / duration.as_secs_f64(), "puts/s");
    soak.report(bench, &noise);
}

/// Returns the closed-loop put rate, in puts/s.
fn measure_peak_rate(harness: &mut Harness, entries: u64, values: &Values, duration: Duration) -> f64 {
    let (started, mut puts, mut numbers) = (Instant::now(), 0, scattered(entries));
    while started.elapsed() < duration {
        for number in numbers.by_ref().take(PUTS_PER_POLL as usize) {
            harness.put(&present(number), values.for_key(number, puts));
        }
        puts += PUTS_PER_POLL;
    }
    puts as f64 / started.elapsed().as_secs_f64()
}

/// A delayed put: its scheduled time and its completion time.
struct Stall {
    due: Duration,
    done: Duration,
}

impl Stall {
    fn wait(&self) -> Duration {
        self.done - self.due
    }
}

struct Soak {
    harness: Harness,
    values: Values,
    entries: u64,
    started: Instant,
    /// The value of [`Harness::stall_time`] at `started`.
    initial_stall_time: Duration,
    /// Put latencies in nanoseconds.
    waits: Histogram<u64>,
    /// The first put of each delayed batch. The later puts of a batch have the same cause and a shorter delay.
    stalls: Vec<Stall>,
}

impl Soak {
    /// Puts at `rate` per second for `duration`, and returns the number of puts.
    fn run_at_rate(&mut self, rate: f64, duration: Duration, mut on_second: impl FnMut(u64)) -> u64 {
        let (mut puts, mut numbers, mut second) = (0, scattered(self.entries), 0);
        loop {
            let now = self.started.elapsed();
            if now >= duration {
                return puts;
            }
            if now.as_secs() > second {
                second = now.as_secs();
                on_second(second);
            }
            let due = (now.as_secs_f64() * rate) as u64 + 1 - puts;
            if due == 0 {
                self.harness.poll_jobs_timeout(IDLE_SLEEP);
                continue;
            }
            let first = puts;
            for number in numbers.by_ref().take(due.min(PUTS_PER_POLL_MAX) as usize) {
                self.harness.write(&present(number), self.values.for_key(number, puts));
                puts += 1;
            }
            self.record(first..puts, rate);
            self.harness.poll_jobs();
        }
    }

    /// Records the latencies of the puts with these sequence numbers, which have just completed.
    fn record(&mut self, puts: std::ops::Range<u64>, rate: f64) {
        let done = self.started.elapsed();
        let due = |put: u64| Duration::from_secs_f64(put as f64 / rate).min(done);
        for put in puts.clone() {
            self.waits.saturating_record((done - due(put)).as_nanos() as u64);
        }
        let stall = Stall { due: due(puts.start), done };
        if stall.wait() >= STALL_THRESHOLD {
            self.stalls.push(stall);
        }
    }

    fn report(&self, bench: &mut Bench, NoiseReport { hiccups, syncs, min_cpu_speed }: &NoiseReport) {
        let ms = |elapsed: Duration| elapsed.as_secs_f64() * 1e3;
        let report = &mut bench.report;
        for (name, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999), ("longest", 1.0)] {
            let wait = Duration::from_nanos(self.waits.value_at_quantile(quantile));
            report.row(format!("put latency: {name}"), Target::None, ms(wait), "ms");
        }
        let noise = |stall: &Stall, meter: &WindowMaxima| meter.longest(stall.due, stall.done);
        let excess = |stall: &Stall| stall.wait().saturating_sub(noise(stall, hiccups).max(noise(stall, syncs)));
        if let Some(longest) = self.stalls.iter().max_by_key(|stall| stall.wait()) {
            report.row("during the slowest put: wake-up delay", Target::None, ms(noise(longest, hiccups)), "ms");
            report.row("during the slowest put: 4 KiB fdatasync", Target::None, ms(noise(longest, syncs)), "ms");
        }
        let worst = self.stalls.iter().map(excess).max().unwrap_or_default();
        let target = Target::AtMost(EXCESS_STALL_TARGET_MS);
        report.row("max latency beyond host noise", target, ms(worst), "ms");
        report.row(
            "stalled on full memtables",
            Target::None,
            ms(self.harness.stall_time() - self.initial_stall_time),
            "ms",
        );
        let all = self.started.elapsed();
        report.row("whole run: max wake-up delay", Target::None, ms(hiccups.longest(Duration::ZERO, all)), "ms");
        report.row("whole run: max 4 KiB fdatasync", Target::None, ms(syncs.longest(Duration::ZERO, all)), "ms");
        report.row("CPU speed, slowest / fastest second", Target::None, min_cpu_speed * 100.0, "%");
        self.report_histogram(bench);
    }

    fn report_histogram(&self, bench: &mut Bench) {
        bench.report.note("put latency histogram, in ms:");
        let mut below = 0;
        let bounds = std::iter::once(0).chain((0..).map(|power| 1 << power));
        for (from, to) in bounds.clone().zip(bounds.skip(1)) {
            let upto = self.waits.count_between(0, to * 1_000_000 - 1);
            bench.report.note(format!("{from:>6} to {to:<6} {:>12}", upto - below));
            below = upto;
            if upto == self.waits.len() {
                return;
            }
        }
    }
}

/// Returns a histogram for 1 ns to 10 minutes.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000_000, 3).expect("the histogram bounds are valid")
}
