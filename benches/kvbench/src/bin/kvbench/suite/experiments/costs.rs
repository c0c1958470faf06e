//! Counts the work of the nodes per call. Unlike times, counts are repeatable on a busy machine.
//!
//! Each load runs twice: natively for the events that the kernel sees, and under callgrind for the work in user space.
//! Timers cause more work in a slower run, so the rate of the idle nodes is measured first and then subtracted.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt;
use kvbench::report::figures::median;
use kvbench::{Phase, PhaseKind, Workload};
use tokio::time::sleep;

use super::{budgets, callgrind, kernel};
use crate::suite::Suite;
use crate::suite::load::{self, Route};
use crate::suite::plan::{Dataset, GET, Load};
use crate::suite::process::run_to_end;
use crate::suite::results::Cost;
use crate::suite::servers::{Servers, Setup};

/// The length of every run, idle or not. It is a multiple of the periods of the nodes' frequent timers, so each run
/// has the same number of them.
const RUN_SECONDS: f64 = 1.0;
/// The number of keys of the gets and puts. A store tracks this many hot keys without evictions. It samples keys at a
/// fixed rate, so the cost of evictions per call would depend on the machine's speed.
const HOT_KEYS: u64 = 100;

const fn calls(kind: PhaseKind, batch: usize, callers: usize, clients: usize) -> Load {
    Load { kind, batch, callers, clients, ..GET }
}

const SCAN: Load = calls(PhaseKind::Scan, 50, 1, 1);
const LOADS: [Load; 9] = [
    calls(PhaseKind::Get, 1, 1, 1),
    calls(PhaseKind::Get, 64, 1, 1),
    calls(PhaseKind::Get, 1, 16, 1),
    calls(PhaseKind::Get, 1, 128, 128),
    SCAN,
    calls(PhaseKind::Put, 1, 1, 1),
    calls(PhaseKind::Put, 64, 1, 1),
    calls(PhaseKind::Put, 1, 16, 1),
    calls(PhaseKind::Put, 1, 128, 128),
];

/// The name and the value of each quantity.
pub type Counts = Vec<(&'static str, f64)>;

impl Suite<'_> {
    pub(super) async fn count_costs(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        for (program, package) in [("valgrind", "valgrind"), ("ss", "iproute2")] {
            run_to_end(Path::new(program), &["--version"]).await.with_context(|| format!("install {package}"))?;
        }
        for (nodes, under_callgrind) in [(1, true), (1, false), (3, true), (3, false)] {
            // Only shards with calls send heartbeats, so the idle rate lacks them. Under callgrind, those of many
            // shards would be a large part of the count, and that part would vary with the machine's speed.
            let dataset = Dataset { shards: (under_callgrind && nodes > 1).then_some(1), ..dataset };
            let mut servers = self.start_and_load(Setup::Counted { nodes, under_callgrind }, dataset).await?;
            let counted = self.count_loads(&servers, dataset, &LOADS, under_callgrind).await;
            self.results.costs.extend(servers.check_running().and(counted)?);
        }
        match &self.args.budgets {
            Some(path) if self.args.update_budgets => budgets::write(path, &self.results.costs),
            Some(path) => budgets::check(path, &self.results.costs),
            None => Ok(()),
        }
    }

    /// Returns the instructions of one node per scan of 50 rows.
    pub(super) async fn count_scan_instructions(&self, dataset: Dataset) -> anyhow::Result<f64> {
        let servers = self.start_and_load(Setup::Counted { nodes: 1, under_callgrind: true }, dataset).await?;
        let costs = self.count_loads(&servers, dataset, &[SCAN], true).await?;
        let cost = costs.iter().find(|cost| cost.has_budget && cost.quantity == callgrind::INSTRUCTIONS);
        Ok(cost.context("callgrind has counted no instructions")?.value)
    }

    async fn count_loads(
        &self,
        servers: &Servers,
        dataset: Dataset,
        loads: &[Load],
        under_callgrind: bool,
    ) -> anyhow::Result<Vec<Cost>> {
        let mut costs = Vec::new();
        if under_callgrind {
            callgrind::check_symbols(&servers.cluster).await?;
        }
        let cluster = match (servers.addresses.len(), dataset.shards) {
            (1, _) => "1 node".to_owned(),
            (nodes, None) => format!("{nodes} nodes"),
            (nodes, Some(_)) => format!("{nodes} nodes, 1 shard"),
        };
        let mut runs = Vec::new();
        let seconds = if self.results.quick { self.results.seconds } else { RUN_SECONDS };
        for _ in 0..self.results.runs {
            runs.push(
                Run::count(servers, under_callgrind, sleep(Duration::from_secs_f64(seconds)).map(|()| Ok(0))).await?,
            );
        }
        let idle_rate = |(at, (quantity, _)): (usize, &(_, _))| {
            (*quantity, median(runs.iter().map(|run| run.counts[at].1 / run.seconds)))
        };
        let idle_rates: Counts = runs[0].counts.iter().enumerate().map(idle_rate).collect();
        for &(quantity, value) in &idle_rates {
            costs.push(Cost { load: format!("{cluster}: 1 s without calls"), quantity, value, ..Cost::default() });
        }
        for &load in loads {
            self.bar.set_message(format!("{cluster}: {load}"));
            let keys = if load.kind == PhaseKind::Scan { dataset.keys } else { dataset.keys.min(HOT_KEYS) };
            let workload = load::workload(Dataset { keys, ..dataset }, load, seconds, 0);
            // The warm-up opens the connections and the sessions, and lets callgrind translate the code.
            let warmup = Phase { kind: load.kind, keys: ((32 + 8 * load.callers) * load.batch) as u64, seconds: None };
            let bench = load::connect(self.machine, servers, Route::Usual, load.clients).await?;
            load::run(&bench, &Workload { phases: vec![warmup], ..workload.clone() }).await?;
            // With several callers, timing decides how many calls share a message or a sync.
            let has_budgets = under_callgrind && load.callers == 1;
            runs.clear();
            for _ in 0..if has_budgets { self.results.runs } else { 1 } {
                let work = async { Ok(load::run(&bench, &workload).await?.calls) };
                runs.push(Run::count(servers, under_callgrind, work).await?);
            }
            bench.shutdown();
            for (at, &(quantity, idle_rate)) in idle_rates.iter().enumerate() {
                let value = median(runs.iter().map(|run| (run.counts[at].1 - idle_rate * run.seconds) / run.calls));
                costs.push(Cost {
                    load: format!("{cluster}: {load}"),
                    quantity,
                    value: (value.max(0.0) * 100.0).round() / 100.0,
                    idle_work: median(runs.iter().map(|run| idle_rate * run.seconds / run.calls)),
                    has_budget: has_budgets && [callgrind::INSTRUCTIONS, callgrind::ALLOCATIONS].contains(&quantity),
                });
            }
        }
        Ok(costs)
    }
}

/// The counts of all nodes during one run.
struct Run {
    counts: Counts,
    seconds: f64,
    calls: f64,
}

impl Run {
    /// Counts during `work`, which returns its number of calls.
    async fn count(
        servers: &Servers,
        under_callgrind: bool,
        work: impl Future<Output = anyhow::Result<u64>>,
    ) -> anyhow::Result<Run> {
        let mut calls = 0.0;
        let work = async { work.await.map(|made| calls = made.max(1) as f64) };
        let (counts, seconds) = match under_callgrind {
            true => callgrind::count(&servers.cluster, work).await?,
            false => kernel::count(servers, work).await?,
        };
        Ok(Run { counts, seconds, calls })
    }
}
