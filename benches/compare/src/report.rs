//! Aggregation of trial results, and their output as tables, JSON lines and charts.

pub mod bars;
pub mod json;
pub mod number;
pub mod table;

use crate::engine::Engine;
use crate::metrics::{METRICS, Metric, Spread, TrialMetrics};
use crate::workload::Workload;

/// The results of all finished trials.
#[derive(Default)]
pub struct Report {
    trials: Vec<TrialMetrics>,
}

impl Report {
    /// Adds the result of one trial.
    pub fn add(&mut self, metrics: TrialMetrics) {
        self.trials.push(metrics);
    }

    /// Returns the workloads that have results, in execution order.
    pub fn workloads(&self) -> Vec<Workload> {
        distinct(self.trials.iter().map(|trial| trial.workload))
    }

    /// Returns the engines that have results, sorted. The first is compared with each of the others.
    pub fn engines(&self) -> Vec<Engine> {
        distinct(self.trials.iter().map(|trial| trial.engine))
    }

    /// Summarizes `metric` over all runs of `workload` on `engine`. Returns `None` if there are no values.
    pub fn spread(&self, workload: Workload, engine: Engine, metric: &Metric) -> Option<Spread> {
        let matching = self.trials.iter().filter(|trial| trial.workload == workload && trial.engine == engine);
        Spread::of(matching.filter_map(metric.extract).collect())
    }

    /// Yields each metric that applies to `workload`, with one entry per engine in the order of [`Report::engines`].
    fn metrics(&self, workload: Workload) -> impl Iterator<Item = (&'static Metric, Vec<Option<Spread>>)> {
        let engines = self.engines();
        let with_spreads = move |metric: &'static Metric| {
            let spreads: Vec<_> = engines.iter().map(|engine| self.spread(workload, *engine, metric)).collect();
            (metric, spreads)
        };
        METRICS.iter().map(with_spreads).filter(|(_, spreads)| spreads.iter().any(Option::is_some))
    }
}

fn distinct<T: Ord + Copy>(all: impl Iterator<Item = T>) -> Vec<T> {
    all.collect::<std::collections::BTreeSet<T>>().into_iter().collect()
}

/// Divides the median of `first` by that of `other`. Returns `None` if either is missing or the divisor is zero.
fn ratio(first: Option<Spread>, other: Option<Spread>) -> Option<f64> {
    let (first, other) = (first?.median, other?.median);
    (other != 0.0).then(|| first / other)
}
