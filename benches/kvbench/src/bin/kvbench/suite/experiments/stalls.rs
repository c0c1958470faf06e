//! Checks how long one node runs between two polls of its sockets, under its share of the project's goal.
//!
//! The store measures these *stretches* in CPU time. A hypervisor's pauses can count as CPU time too, so a busy loop
//! then runs on the same CPU beside the same load, and its stretches per CPU second are subtracted.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvbench::report::figures::{Figure, Goal, median};
use kvbench::{Latencies, PhaseKind, PhaseReport, thread_cpu};
use ringkv_admin::Admin;
use ringkv_wire::store_status::Stalls;
use tokio::sync::oneshot;

use super::title;
use crate::suite::Suite;
use crate::suite::load::{self, CALL_TIMEOUT, IDLE_WAIT, Route};
use crate::suite::plan::{Case, Dataset, GET, Group, Load};
use crate::suite::servers::{Servers, Setup};

/// One store's share of the goal, on 3 nodes with 4 cores each.
const READS_PER_S: u32 = 83_000;
const WRITES_PER_S: u32 = 25_000;
/// There are enough callers that waiting writes do not delay the start of reads.
pub const READS: Load = Load { callers: 2_048, rate: Some(READS_PER_S), ..GET };
pub const MIX: Load =
    Load { kind: PhaseKind::Mixed { reads_percent: 77 }, rate: Some(READS_PER_S + WRITES_PER_S), ..READS };
/// The share of each rate that a valid run reaches.
const RATE_SHARE_MIN: f64 = 0.95;
const MIX_SECONDS: f64 = 30.0;
/// Compactions have random triggers, so the mix runs up to this many times until one has ended.
const MIX_RUNS_MAX: u64 = 4;
const READS_SECONDS: f64 = 4.0;
const BUSY_LOOP_SECONDS: f64 = 10.0;
/// The thresholds of [`Stalls::over_500us`] and [`Stalls::late_ns`].
const LONG_STRETCH: Duration = Duration::from_micros(500);
const LATE_AFTER: Duration = Duration::from_millis(1);
const LATE_PERCENT_MAX: f64 = 0.05;
const LONG_STRETCHES_PER_S_MAX: f64 = 10.0;

/// The stretches during some CPU time.
#[derive(Debug, Default, PartialEq)]
struct Stretches {
    long: u64,
    late: Duration,
    cpu: Duration,
}

impl Stretches {
    fn record(&mut self, stretch: Duration) {
        self.long += u64::from(stretch > LONG_STRETCH);
        self.late += stretch.saturating_sub(LATE_AFTER);
        self.cpu += stretch;
    }
}

/// A quantity with a limit.
struct Gate {
    name: &'static str,
    unit: &'static str,
    reported: f64,
    /// The part that the busy loop would have shown in the node's CPU time.
    of_machine: f64,
    max: f64,
}

impl Gate {
    fn of_store(&self) -> f64 {
        (self.reported - self.of_machine).max(0.0)
    }
}

fn gates(store: &Stretches, busy_loop: &Stretches, seconds: f64) -> [Gate; 2] {
    // The lower bound keeps a loop that hardly ran from excusing every stall.
    let scale = store.cpu.div_duration_f64(busy_loop.cpu.max(Duration::from_secs(1)));
    let gate = |name, unit, max, total: fn(&Stretches) -> f64| Gate {
        name,
        unit,
        reported: total(store) / seconds,
        of_machine: total(busy_loop) * scale / seconds,
        max,
    };
    [
        gate("Time over 1 ms before a poll", "%", LATE_PERCENT_MAX, |all| 100.0 * all.late.as_secs_f64()),
        gate("Stretches of over 0.5 ms", "per s", LONG_STRETCHES_PER_S_MAX, |all| all.long as f64),
    ]
}

/// The node's totals since its start.
struct Totals {
    stalls: Stalls,
    flushes: u64,
    compactions: u64,
    cpu: Duration,
}

impl Totals {
    async fn fetch(servers: &Servers) -> anyhow::Result<Totals> {
        let mut admin = Admin::builder().seeds(&servers.addresses).timeout(CALL_TIMEOUT).connect().await?;
        let survey = admin.survey_in_full(&[]).await?;
        let status = survey.map.nodes.iter().flat_map(|node| node.store_ids()).find_map(|store| survey.status(store));
        let status = status.context("the store has not reported its status")?;
        let count = |name: &str| status.engine.get(name).copied().unwrap_or_default();
        Ok(Totals {
            stalls: status.stalls.clone().context("this kvnode does not report its stalls")?,
            flushes: count("flushes"),
            compactions: count("compactions"),
            cpu: Duration::from_secs_f64(servers.cpu_seconds()?),
        })
    }
}

/// The measurements of the experiment.
struct Run {
    before: Totals,
    after: Totals,
    mixes: Vec<PhaseReport>,
    reads_alone: Vec<PhaseReport>,
    busy_loop: Stretches,
}

impl Run {
    fn seconds(&self) -> f64 {
        self.mixes.iter().map(|mix| mix.seconds).sum()
    }

    /// Returns the figures. The run has failed if one of them misses its goal.
    fn figures(&self, table: &str) -> Vec<Figure> {
        let Run { before, after, .. } = self;
        let figure = |row: &str, value, unit, goal| Figure { goal, ..Figure::new(table, row, "Result", value, unit) };
        let mut writes = Latencies::default();
        self.mixes.iter().for_each(|mix| writes.merge(&mix.write_latencies));
        let reads = self.mixes.iter().map(|mix| mix.calls).sum::<u64>() - writes.count();
        let rate = |row, calls: u64, offered: u32| {
            let goal = Goal::AtLeast(f64::from(offered) * RATE_SHARE_MIN);
            figure(row, calls as f64 / self.seconds(), "per s", Some(goal))
        };
        let beside_writes_us = median_read_p99_us(&self.mixes);
        let alone_us = median_read_p99_us(&self.reads_alone);
        let mut figures = vec![
            figure("Duration", self.seconds(), "s", None),
            rate("Reads", reads, READS_PER_S),
            rate("Writes", writes.count(), WRITES_PER_S),
            figure("Flushes", (after.flushes - before.flushes) as f64, "", Some(Goal::AtLeast(1.0))),
            figure("Compactions", (after.compactions - before.compactions) as f64, "", Some(Goal::AtLeast(1.0))),
            figure("Read p99 beside writes, median of the seconds", beside_writes_us / 1e3, "ms", None),
            figure("Read p99 alone, median of the seconds", alone_us / 1e3, "ms", None),
            figure("Read p99 beside writes, against reads alone", beside_writes_us / alone_us, "x", None),
            figure("Write p99", writes.quantile_us(0.99) / 1e3, "ms", None),
        ];
        let disk_p99_us = self.mixes.iter().filter_map(|mix| Some(mix.noise.fdatasync_us?.p99)).reduce(f64::max);
        figures.extend(disk_p99_us.map(|us| figure("The disk's own p99 for a write and sync", us / 1e3, "ms", None)));
        let store = Stretches {
            long: after.stalls.over_500us - before.stalls.over_500us,
            late: Duration::from_nanos(after.stalls.late_ns - before.stalls.late_ns),
            cpu: after.cpu.saturating_sub(before.cpu),
        };
        for gate in gates(&store, &self.busy_loop, self.seconds()) {
            let Gate { name, unit, reported, of_machine, max } = gate;
            figures.push(figure(&format!("{name}, as reported"), reported, unit, None));
            figures.push(figure(&format!("{name}, in a busy loop"), of_machine, unit, None));
            figures.push(figure(&format!("{name}, of the store"), gate.of_store(), unit, Some(Goal::AtMost(max))));
        }
        figures
    }

    fn causes(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        for (cause, after) in &self.after.stalls.causes {
            let before = self.before.stalls.causes.get(cause).copied().unwrap_or_default();
            let per_s = (after.over_500us - before.over_500us) as f64 / self.seconds();
            let percent = 100.0 * (after.late_ns - before.late_ns) as f64 / 1e9 / self.seconds();
            figures.push(Figure::new("Causes of the stretches of over 0.5 ms", cause, "Result", per_s, "per s"));
            figures.push(Figure::new("Causes of the time over 1 ms before a poll", cause, "Result", percent, "%"));
        }
        figures.retain(|figure| figure.value > 0.0);
        figures.sort_by(|a, b| b.value.total_cmp(&a.value));
        figures
    }
}

/// Returns the median of each second's read p99, which a few pauses of the machine do not change.
pub fn median_read_p99_us(reports: &[PhaseReport]) -> f64 {
    // A partial last second counts only if it is the only one.
    let seconds = reports.iter().flat_map(|report| report.per_second.iter().take((report.seconds as usize).max(1)));
    median(seconds.map(|second| second.read_p99_us))
}

/// Reads the thread's CPU clock in a loop on `cpu`.
fn spin(cpu: usize, seconds: f64) -> anyhow::Result<Stretches> {
    kvbench::pin(&[cpu])?;
    let started = Instant::now();
    let mut stretches = Stretches::default();
    let mut previous = thread_cpu();
    while started.elapsed().as_secs_f64() < seconds {
        let now = thread_cpu();
        stretches.record(now.saturating_sub(previous));
        previous = now;
    }
    Ok(stretches)
}

impl Suite<'_> {
    /// Fails if a figure misses its goal, except with `--quick`.
    pub(super) async fn check_stalls(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut servers = self.start_and_load(Setup::OneNode { on_tmpfs: false }, dataset).await?;
        let run = self.measure_stalls(&servers, dataset).await;
        let run = servers.check_running().and(run)?;
        let figures = run.figures(&title(Group::Stalls, dataset));
        let missed = figures.iter().filter(|figure| figure.goal.is_some_and(|goal| !goal.is_met_by(figure.value)));
        let missed: Vec<_> = missed.map(|figure| figure.row.clone()).collect();
        self.results.figures.extend(figures.into_iter().chain(run.causes()));
        ensure!(self.results.quick || missed.is_empty(), "these rows have missed their targets: {}", missed.join("; "));
        Ok(())
    }

    async fn measure_stalls(&self, servers: &Servers, dataset: Dataset) -> anyhow::Result<Run> {
        let length = |seconds| if self.results.quick { self.results.seconds } else { seconds };
        let offer = |load, seconds, seed| self.offer(servers, Case { dataset, load }, length(seconds), seed);
        let mut reads_alone = vec![offer(READS, READS_SECONDS, 0).await?];
        let before = Totals::fetch(servers).await?;
        let mut mixes = Vec::new();
        let after = loop {
            mixes.push(offer(MIX, MIX_SECONDS, mixes.len() as u64).await?);
            let after = Totals::fetch(servers).await?;
            if after.compactions > before.compactions || mixes.len() as u64 == MIX_RUNS_MAX {
                break after;
            }
        };
        servers.wait_until_idle(IDLE_WAIT).await?;
        reads_alone.push(offer(READS, READS_SECONDS, 1).await?);

        let (result_tx, result_rx) = oneshot::channel();
        let cpu = self.machine.server_cpu;
        let seconds = length(BUSY_LOOP_SECONDS);
        thread::Builder::new().spawn(move || result_tx.send(spin(cpu, seconds))).context("starting a thread")?;
        offer(MIX, BUSY_LOOP_SECONDS, MIX_RUNS_MAX).await?;
        Ok(Run { before, after, mixes, reads_alone, busy_loop: result_rx.await?? })
    }

    /// Runs `case` without a warm-up.
    pub(super) async fn offer(
        &self,
        servers: &Servers,
        case: Case,
        seconds: f64,
        seed: u64,
    ) -> anyhow::Result<PhaseReport> {
        let bench = load::connect(self.machine, servers, Route::Usual, 1).await?;
        let workload = load::workload(case.dataset, case.load, seconds, seed);
        let report = load::run_with_probe(self.machine, &bench, &workload).await?;
        bench.shutdown();
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_part_of_a_stretch_beyond_1_ms_is_late() {
        let mut stretches = Stretches::default();
        [300, 700, 4_000].into_iter().for_each(|us| stretches.record(Duration::from_micros(us)));
        assert_eq!(stretches, Stretches { long: 2, late: Duration::from_millis(3), cpu: Duration::from_millis(5) });
    }

    #[test]
    fn pauses_of_the_machine_are_subtracted_in_proportion_to_cpu_time() {
        let store = Stretches { long: 500, late: Duration::from_millis(1_000), cpu: Duration::from_secs(15) };
        let busy_loop = Stretches { long: 100, late: Duration::from_millis(250), cpu: Duration::from_secs(5) };
        assert_eq!(gates(&store, &busy_loop, 25.0).map(|gate| gate.of_store()), [1.0, 8.0]);
        assert_eq!(gates(&store, &Stretches::default(), 25.0).map(|gate| gate.of_store()), [4.0, 20.0]);
    }
}
