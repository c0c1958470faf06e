//! Latency histograms (HdrHistogram), recorded in nanoseconds and reported in microseconds.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Largest recorded latency: 10 minutes.
const LATENCY_NS_MAX: u64 = 600_000_000_000;

/// A latency histogram with 3 significant digits.
///
/// The histogram grows only as far as its largest value requires. This keeps the per-second merges cheap, which may run
/// on a worker's CPU.
#[derive(Debug, Clone, PartialEq)]
pub struct Latencies {
    histogram: Histogram<u64>,
}

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new(3).expect("3 significant digits is a valid precision");
        Latencies { histogram }
    }
}

impl Latencies {
    /// Records one latency, clamped to between 1 ns and 10 minutes.
    pub fn record(&mut self, elapsed: Duration) {
        let ns = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.histogram.record(ns.clamp(1, LATENCY_NS_MAX)).expect("the histogram resizes automatically");
    }

    /// Adds all samples of `other`.
    pub fn merge(&mut self, other: &Latencies) {
        self.histogram.add(&other.histogram).expect("the histogram resizes automatically");
    }

    /// Removes the samples in `removed` and adds those in `added`.
    ///
    /// # Panics
    /// Panics if `removed` has samples that this histogram does not have.
    pub fn replace(&mut self, removed: &Latencies, added: &Latencies) {
        self.histogram.subtract(&removed.histogram).expect("the removed samples were recorded in this histogram");
        self.merge(added);
    }

    /// Returns the samples that are not in `part`, which must all be in this histogram.
    pub(crate) fn without(&self, part: &Latencies) -> Latencies {
        let mut rest = self.clone();
        rest.replace(part, &Latencies::default());
        rest
    }

    /// Returns the number of samples.
    pub fn count(&self) -> u64 {
        self.histogram.len()
    }

    /// Returns the underlying histogram, in nanoseconds.
    pub fn histogram(&self) -> &Histogram<u64> {
        &self.histogram
    }

    /// Returns the latency at `quantile` (0 to 1) in microseconds, or 0 if there are no samples.
    pub fn quantile_us(&self, quantile: f64) -> f64 {
        self.histogram.value_at_quantile(quantile) as f64 / 1_000.0
    }

    /// Returns the standard percentiles, which are all 0 if there are no samples.
    pub fn percentiles(&self) -> Percentiles {
        let at = |quantile: f64| self.quantile_us(quantile);
        if self.histogram.is_empty() {
            return Percentiles::default();
        }
        Percentiles {
            p50: at(0.50),
            p90: at(0.90),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            p99999: at(0.99999),
            mean: self.histogram.mean() / 1_000.0,
            max: self.histogram.max() as f64 / 1_000.0,
        }
    }
}

/// Percentiles in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Percentiles {
    /// Median.
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    pub p999: f64,
    /// 99.99th percentile.
    #[serde(default)]
    pub p9999: f64,
    /// 99.999th percentile.
    #[serde(default)]
    pub p99999: f64,
    /// Arithmetic mean.
    #[serde(default)]
    pub mean: f64,
    /// Maximum.
    pub max: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_in_microseconds() {
        let mut latencies = Latencies::default();
        for us in 1..=1_000 {
            latencies.record(Duration::from_micros(us));
        }
        let mut more = Latencies::default();
        more.record(Duration::from_secs(3_600));
        latencies.merge(&more);
        let percentiles = latencies.percentiles();
        assert_eq!(latencies.count(), 1_001);
        assert!((500.0..502.0).contains(&percentiles.p50), "{percentiles:?}");
        assert!((990.0..993.0).contains(&percentiles.p99), "{percentiles:?}");
        assert!((5.9e8..6.1e8).contains(&percentiles.max), "{percentiles:?}");
        assert_eq!(Latencies::default().percentiles(), Percentiles::default());
        assert_eq!(Latencies::default().quantile_us(0.99), 0.0);
    }

    #[test]
    fn short_latencies_keep_the_histogram_small() {
        let mut latencies = Latencies::default();
        let mut short = Latencies::default();
        short.record(Duration::from_millis(1));
        assert!(short.histogram().distinct_values() < 12_000, "{}", short.histogram().distinct_values());
        latencies.record(Duration::from_secs(5));
        latencies.merge(&short);
        latencies.replace(&short, &Latencies::default());
        assert_eq!((latencies.count(), (latencies.quantile_us(0.0) / 1e6).round()), (1, 5.0));
    }
}
