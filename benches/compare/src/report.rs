//! All figures of a comparison: medians, ratios, tables, lines of JSON, charts.

pub mod bars;
pub mod json;
pub mod number;
pub mod table;

use crate::engine::Engine;
use crate::metrics::{METRICS, Metric, Spread, TrialMetrics};
use crate::workload::Workload;

/// What all turns have shown.
#[derive(Default)]
pub struct Report {
    trials: Vec<TrialMetrics>,
}

impl Report {
    /// Adds a turn.
    pub fn add(&mut self, metrics: TrialMetrics) {
        self.trials.push(metrics);
    }

    /// The rows that there are figures of, in the order in which they ran.
    pub fn workloads(&self) -> Vec<Workload> {
        distinct(self.trials.iter().map(|trial| trial.row))
    }

    /// The engines, the one that is compared with each other first.
    pub fn engines(&self) -> Vec<Engine> {
        distinct(self.trials.iter().map(|trial| trial.engine))
    }

    /// A figure of an engine in a row, over all runs.
    pub fn spread(&self, workload: Workload, engine: Engine, metric: &Metric) -> Option<Spread> {
        let matching = self.trials.iter().filter(|trial| trial.row == workload && trial.engine == engine);
        Spread::of(matching.filter_map(metric.extract).collect())
    }

    /// The figures that a row has, with those of each engine.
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

/// The first engine's figure over another's.
fn ratio(first: Option<Spread>, other: Option<Spread>) -> Option<f64> {
    let (first, other) = (first?.median, other?.median);
    (other != 0.0).then(|| first / other)
}
