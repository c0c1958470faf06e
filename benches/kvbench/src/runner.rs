//! Coordinates a run: sends each phase to the workers and aggregates their per-second reports.
//!
//! The unit of work is an *interval*: a warm-up, a measured phase, or one rate of a knee search.

pub(crate) mod knee;
mod shared_client;
pub(crate) mod threads;
pub(crate) mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tokio::sync::mpsc;

use crate::RunOptions;
use crate::measure::counters::{Counters, Errors};
use crate::measure::hiccups::NoiseMonitor;
use crate::measure::stalls::Stalls;
use crate::report::{PhaseReport, RateStep, SecondReport};
use crate::runner::knee::{KneeSearch, Trial};
use crate::runner::worker::{OpenLoopStats, WorkerCommand, WorkerHandle, WorkerReport};
use crate::workload::{LoadMode, Phase, PhaseKind, RateRamp, Workload};

/// Time that workers get to prepare before an open loop starts.
const START_DELAY: Duration = Duration::from_millis(50);
/// Update interval of the progress bar.
const PROGRESS_TICK: Duration = Duration::from_millis(100);

/// The coordinator of one run.
pub(crate) struct Runner<'a> {
    pub workers: &'a [WorkerHandle],
    pub workload: Arc<Workload>,
    pub options: &'a RunOptions,
    /// Number of intervals started so far.
    pub interval_id: u64,
    /// Host stalls of the current phase.
    pub stalls: Arc<Stalls>,
}

/// The combined results of all workers for one interval.
pub(crate) struct IntervalResult {
    pub counters: Counters,
    pub open_loop: OpenLoopStats,
    pub per_second: Vec<SecondReport>,
    pub elapsed: Duration,
}

impl Runner<'_> {
    /// Runs one phase, including its warm-up.
    pub async fn run_phase(&mut self, phase: &Phase) -> PhaseReport {
        let sequential = phase.kind.is_sequential();
        let mut warmup_errors = Errors::default();
        if !self.workload.warmup.is_zero() && !sequential {
            let seconds = Some(self.workload.warmup.as_secs_f64());
            let warm = Phase { keys: u64::MAX / 2, seconds, ..phase.clone() };
            let rate = match self.workload.load_mode {
                LoadMode::Closed => None,
                LoadMode::Rate(rate) | LoadMode::RateRamp(RateRamp { start_rate: rate, .. }) => Some(rate),
            };
            warmup_errors = self.run_interval(&warm, rate, "warm-up").await.counters.errors;
        }
        let cpu_before = crate::process_cpu();
        let monitor = NoiseMonitor::start(self.options.probe_dir.as_deref(), phase.kind.writes());
        self.stalls = monitor.stalls();
        let mut report = match self.workload.load_mode {
            LoadMode::Rate(rate) if !sequential => self.run_at_rate(phase, rate).await,
            LoadMode::RateRamp(ramp) if !sequential => self.find_knee(phase, ramp).await,
            _ => {
                let interval = self.run_interval(phase, None, phase.kind.name()).await;
                PhaseReport::new(phase.kind, self.workload.distribution_of(phase.kind), interval)
            }
        };
        report.noise = monitor.stop();
        let cpu_us = crate::process_cpu().saturating_sub(cpu_before + report.noise.meter_cpu).as_secs_f64() * 1e6;
        report.client_cpu_us = (report.keys > 0 && report.rates.is_empty()).then(|| cpu_us / report.keys as f64);
        report.unstalled_us = report.unstalled_us.filter(|_| report.noise.stalled_percent.is_some());
        report.errors.add(&warmup_errors);
        report
    }

    async fn run_at_rate(&mut self, phase: &Phase, rate: f64) -> PhaseReport {
        let interval = self.run_interval(phase, Some(rate), phase.kind.name()).await;
        let start_delay = interval.open_loop.start_delay.percentiles();
        let unsent = interval.open_loop.unsent;
        let report = PhaseReport::new(phase.kind, self.workload.distribution_of(phase.kind), interval);
        PhaseReport { offered_keys_per_s: Some(rate), start_delay_us: Some(start_delay), unsent, ..report }
    }

    /// Runs a knee search. Returns the report of the highest sustained rate, or of the last rate if none was sustained.
    async fn find_knee(&mut self, phase: &Phase, ramp: RateRamp) -> PhaseReport {
        let mut search = KneeSearch::new(ramp);
        let mut best = None;
        let mut last = None;
        let mut rates = Vec::new();
        let mut errors = Errors::default();
        while let Some(offered) = search.next_rate() {
            let report = self.run_at_rate(phase, offered).await;
            let achieved = report.keys_per_s;
            let p99_us = report.latency_us.p99;
            // A rate at which writes miss their W is not sustained.
            let missed = report.errors.total() + report.underreplicated;
            let sustained = search.record(Trial { offered, achieved, p99_us, errors: missed });
            rates.push(RateStep::new(&report, offered, sustained));
            errors.add(&report.errors);
            match sustained {
                true if search.knee() == Some(offered) => best = Some(report),
                _ => last = Some(report),
            }
        }
        rates.sort_by(|a, b| a.offered_keys_per_s.total_cmp(&b.offered_keys_per_s));
        let result = best.or(last).unwrap_or_default();
        PhaseReport { knee_keys_per_s: search.knee(), rates, errors, ..result }
    }

    /// Runs one interval on all workers and waits until they finish.
    async fn run_interval(&mut self, phase: &Phase, rate: Option<f64>, name: &str) -> IntervalResult {
        let bar = self.options.progress.clone().unwrap_or_else(ProgressBar::hidden);
        let total_keys = match (phase.seconds, rate) {
            (Some(seconds), Some(rate)) => phase.keys.min((seconds * rate) as u64),
            _ if phase.kind == PhaseKind::Total => self.workload.keys,
            _ => phase.keys,
        };
        let timed = phase.seconds.filter(|_| total_keys == phase.keys && phase.keys >= u64::MAX / 4);
        bar.reset();
        bar.set_length(timed.map_or(total_keys, |seconds| (seconds * 1e3) as u64));
        bar.set_message(name.to_owned());
        let (report, mut report_rx) = mpsc::unbounded_channel();
        // Without this delay, the workers' setup time would make the first calls of an open loop late.
        let started = Instant::now() + rate.map_or(Duration::ZERO, |_| START_DELAY);
        self.dispatch(phase, rate, started, &report);
        drop(report);
        let mut aggregator = Aggregator::new(self.workers.len(), name, rate);
        let mut ticks = tokio::time::interval(PROGRESS_TICK);
        loop {
            tokio::select! {
                biased;
                report = report_rx.recv() => match report {
                    None => break,
                    Some(WorkerReport::Second { worker, second, counters }) => {
                        aggregator.on_second(worker, second, &counters, self.options);
                    }
                    Some(WorkerReport::Done { remainder, open_loop }) => aggregator.on_done(&remainder, &open_loop),
                },
                _ = ticks.tick() => {
                    let completed =
                        self.workers.iter().map(|worker| worker.keys_completed.load(Ordering::Relaxed)).sum();
                    bar.set_position(timed.map_or(completed, |_| started.elapsed().as_millis() as u64));
                    let rate = completed as f64 / started.elapsed().as_secs_f64().max(PROGRESS_TICK.as_secs_f64());
                    bar.set_message(format!("{name}: {} keys/s", crate::thousands(rate)));
                }
            }
        }
        let elapsed = started.elapsed();
        bar.finish_and_clear();
        aggregator.finish(elapsed, self.options)
    }

    /// Splits the keys evenly across the workers and sends each worker its command.
    fn dispatch(
        &mut self,
        phase: &Phase,
        rate: Option<f64>,
        started: Instant,
        report_tx: &mpsc::UnboundedSender<WorkerReport>,
    ) {
        self.interval_id += 1;
        let deadline = phase.seconds.map(|seconds| started + Duration::from_secs_f64(seconds));
        let workers = self.workers.len() as u64;
        let from = |worker: u64| phase.keys / workers * worker + (phase.keys % workers).min(worker);
        for (worker, number) in self.workers.iter().zip(0..) {
            let command = WorkerCommand {
                workload: self.workload.clone(),
                phase: phase.clone(),
                first_key: from(number),
                keys: from(number + 1) - from(number),
                started,
                deadline,
                rate,
                history: self.options.history.clone(),
                stalls: self.stalls.clone(),
                interval_id: self.interval_id,
                report_tx: report_tx.clone(),
            };
            worker.keys_completed.store(0, Ordering::Relaxed);
            // A dead worker never reports `Done`, and the aggregator counts that as an error.
            drop(worker.commands.send(command));
        }
    }
}

/// Merges the workers' reports while an interval runs.
struct Aggregator<'n> {
    name: &'n str,
    rate: Option<f64>,
    total: Counters,
    open_loop: OpenLoopStats,
    /// Seconds that some workers have not reported yet.
    pending_seconds: BTreeMap<u64, Counters>,
    /// Number of completed seconds, per worker.
    seconds_reported: Vec<u64>,
    reports: Vec<SecondReport>,
    remainder: Counters,
    unfinished: usize,
}

impl<'n> Aggregator<'n> {
    fn new(workers: usize, name: &'n str, rate: Option<f64>) -> Aggregator<'n> {
        let (total, open_loop, remainder) = Default::default();
        let (pending_seconds, reports) = Default::default();
        Aggregator {
            name,
            rate,
            total,
            open_loop,
            pending_seconds,
            seconds_reported: vec![0; workers],
            reports,
            remainder,
            unfinished: workers,
        }
    }

    fn on_second(&mut self, worker: usize, second: u64, counters: &Counters, options: &RunOptions) {
        self.total.merge(counters);
        self.pending_seconds.entry(second).or_default().merge(counters);
        if let Some(reported) = self.seconds_reported.get_mut(worker) {
            *reported = second + 1;
        }
        let complete = self.seconds_reported.iter().copied().min().unwrap_or_default();
        while let Some((second, counters)) = self.pending_seconds.pop_first() {
            if second >= complete {
                self.pending_seconds.insert(second, counters);
                break;
            }
            self.emit_second(second, &counters, 1.0, options);
        }
    }

    fn on_done(&mut self, remainder: &Counters, open: &OpenLoopStats) {
        self.total.merge(remainder);
        self.remainder.merge(remainder);
        self.open_loop.start_delay.merge(&open.start_delay);
        self.open_loop.unsent += open.unsent;
        self.unfinished -= 1;
    }

    fn emit_second(&mut self, second: u64, counters: &Counters, width: f64, options: &RunOptions) {
        let report = SecondReport::new(second as f64 + width, width, counters);
        if let Some(on_second) = &options.on_second {
            on_second(self.name, self.rate, &report);
        }
        self.reports.push(report);
    }

    fn finish(mut self, elapsed: Duration, options: &RunOptions) -> IntervalResult {
        let mut last = self.reports.len() as u64;
        // A worker that finished early leaves the later seconds pending.
        let open: Vec<_> = std::mem::take(&mut self.pending_seconds).into_iter().collect();
        for (second, counters) in open {
            self.emit_second(second, &counters, 1.0, options);
            last = second + 1;
        }
        let width = elapsed.as_secs_f64() - last as f64;
        let remainder = std::mem::take(&mut self.remainder);
        if remainder.calls > 0 && width > 0.0 {
            self.emit_second(last, &remainder, width, options);
        }
        self.total.errors.lost_callers += self.unfinished as u64;
        IntervalResult { counters: self.total, open_loop: self.open_loop, per_second: self.reports, elapsed }
    }
}
