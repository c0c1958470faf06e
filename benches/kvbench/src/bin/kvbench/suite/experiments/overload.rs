//! Offers each kind of call at multiples of the cluster's capacity, and measures what still succeeds.
//!
//! The capacity is the rate of a closed loop. Each offer is an open loop with so many callers that none has to wait.

use std::time::Duration;

use anyhow::{Context, ensure};
use kvbench::report::figures::{Figure, Goal, median};
use kvbench::{LoadMode, PhaseKind, RunOptions, SecondReport, Workload, full_seconds};

use super::title;
use crate::suite::Suite;
use crate::suite::load::{self, IDLE_WAIT, Route};
use crate::suite::plan::{Dataset, GET, Group, Load, System};
use crate::suite::servers::{Servers, Setup};

/// The offered rates, as multiples of the capacity.
pub const FACTORS: [f64; 5] = [0.5, 0.8, 2.0, 5.0, 10.0];
const TIMEOUT: Duration = Duration::from_secs(1);
/// The seconds of each offer that are not measured, and all of its seconds.
const SETTLING_S: usize = 4;
const OFFER_S: f64 = 8.0;
/// An open loop has as many callers as the cluster serves calls in this time.
const CALLERS_S: f64 = 4.0;
const CALLERS_MAX: usize = 65_536;
/// Among so many locks, few attempts find theirs held. Those would cost less than the others.
const LOCKS: u64 = 10_000_000;

/// The subject of one table and one chart.
#[derive(Clone, Copy)]
pub struct Quantity {
    pub name: &'static str,
    unit: &'static str,
    /// The goal above the capacity.
    goal: Goal,
}

const GOODPUT: Quantity = Quantity { name: "goodput in % of the capacity", unit: "%", goal: Goal::AtLeast(85.0) };
const P99: Quantity = Quantity { name: "p99 of the successes in ms", unit: "ms", goal: Goal::AtMost(500.0) };
const UNKNOWN: Quantity = Quantity { name: "unknown outcomes in % of the offer", unit: "%", goal: Goal::AtMost(1.0) };
pub const QUANTITIES: [Quantity; 3] = [GOODPUT, P99, UNKNOWN];

impl Quantity {
    /// Returns the title of the quantity's table.
    pub fn table(self, dataset: Dataset) -> String {
        format!("{}: {}", title(Group::Overload, dataset), self.name)
    }
}

/// Returns the row for the calls of the kind `name` at `factor` times the capacity.
pub fn row(name: &str, factor: f64) -> String {
    format!("{name}: {factor} times")
}

/// One row of the tables. Each call costs the servers enough that one client can offer 10 times their capacity.
struct Kind {
    name: &'static str,
    load: Load,
    route: Route<'static>,
}

fn kinds() -> [Kind; 6] {
    let kind = |name, kind, batch| Kind { name, load: Load { kind, batch, ..GET }, route: Route::Usual };
    [
        kind("gets of 16 keys", PhaseKind::Get, 16),
        kind("scans of 16 rows", PhaseKind::Scan, 16),
        kind("puts", PhaseKind::Put, 1),
        Kind { route: Route::Eventual { write_quorum: 2 }, ..kind("eventual puts", PhaseKind::Put, 1) },
        kind("transfers", PhaseKind::Transfer { totals_percent: 0 }, 1),
        kind("locks", PhaseKind::Lock, 1),
    ]
}

impl Kind {
    fn workload(&self, dataset: Dataset, seconds: f64) -> Workload {
        let workload = load::workload(dataset, self.load, seconds, 1);
        match self.load.kind {
            PhaseKind::Lock => Workload { prefix: "l".to_owned(), keys: LOCKS, ..workload },
            _ => workload,
        }
    }
}

impl Suite<'_> {
    pub(super) async fn measure_overload(&mut self, dataset: Dataset) -> anyhow::Result<()> {
        let mut servers = self.start_and_load(Setup::Usual(System::Ringkv), dataset).await?;
        load::fill_eventual(self.machine, &servers, dataset).await?;
        load::open_accounts(self.machine, &mut servers, dataset).await?;
        let factors = if self.results.quick { &FACTORS[2..3] } else { &FACTORS };
        self.bar.inc_length(kinds().len() as u64);
        for kind in kinds() {
            self.begin_step(kind.name.to_owned());
            let capacity = self.measure_capacity(&servers, &kind, dataset).await.context(kind.name)?;
            let table = format!("{}: capacity", title(Group::Overload, dataset));
            self.results.figures.push(Figure::new(&table, kind.name, "ringkv", capacity, "calls/s"));
            for &factor in factors {
                let offered = self.offer_multiple(&servers, &kind, dataset, capacity, factor).await;
                let seconds = servers.check_running().and(offered).context(kind.name)?;
                let mean = |of: fn(&SecondReport) -> f64| seconds.iter().map(of).sum::<f64>() / seconds.len() as f64;
                let values = [
                    (GOODPUT, 100.0 * mean(|second| second.successes_per_s) / capacity),
                    (P99, median(seconds.iter().map(|second| second.success_p99_us / 1e3))),
                    (UNKNOWN, 100.0 * mean(|second| second.unknown as f64) / (factor * capacity)),
                ];
                for (quantity, value) in values {
                    let figure =
                        Figure::new(&quantity.table(dataset), &row(kind.name, factor), "ringkv", value, quantity.unit);
                    self.results.figures.push(Figure { goal: (factor > 1.0).then_some(quantity.goal), ..figure });
                }
            }
        }
        load::check_total(self.machine, &servers, dataset, &[]).await
    }

    /// Returns the calls per second of a closed loop.
    async fn measure_capacity(&self, servers: &Servers, kind: &Kind, dataset: Dataset) -> anyhow::Result<f64> {
        servers.wait_until_idle(IDLE_WAIT).await?;
        let bench = load::connect(self.machine, servers, kind.route, 1).await?;
        let report = load::run(&bench, &kind.workload(dataset, 2.0 * self.results.seconds)).await?;
        bench.shutdown();
        Ok(report.keys_per_s / kind.load.batch as f64)
    }

    /// Offers `factor` times `capacity`, and returns the seconds after the first few.
    async fn offer_multiple(
        &self,
        servers: &Servers,
        kind: &Kind,
        dataset: Dataset,
        capacity: f64,
        factor: f64,
    ) -> anyhow::Result<Vec<SecondReport>> {
        servers.wait_until_idle(IDLE_WAIT).await?;
        let (settling_s, offer_s) = if self.results.quick { (0, 1.0) } else { (SETTLING_S, OFFER_S) };
        let workload = Workload {
            tasks: ((capacity * CALLERS_S) as usize).clamp(1, CALLERS_MAX),
            load_mode: LoadMode::Rate(factor * capacity * kind.load.batch as f64),
            ..kind.workload(dataset, offer_s)
        };
        let bench = load::connect_with_timeout(self.machine, servers, kind.route, 1, TIMEOUT).await?;
        let report = bench.run(&workload, &RunOptions::default()).await?.phases.pop().unwrap_or_default();
        bench.shutdown();
        ensure!(report.errors.absent + report.errors.wrong == 0, "some reads have returned a wrong result");
        let seconds = full_seconds(&report.per_second).take(offer_s as usize).skip(settling_s);
        Ok(seconds.copied().collect())
    }
}
