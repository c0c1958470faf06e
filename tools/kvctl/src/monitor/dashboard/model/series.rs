//! The throughput and latency of each second of the last five minutes.

use std::collections::BTreeMap;

use crate::monitor::dashboard::snapshot::{Point, Rates, rounded};

/// The number of seconds that the series keeps.
const SECONDS_MAX: u64 = 300;

/// Requests by the upper bound of their latency in µs. The bound of the last bucket is `u64::MAX`.
///
/// The counts are fractional, because the requests between two reports are spread over the seconds between them.
#[derive(Clone, Default)]
pub struct Histogram(BTreeMap<u64, f64>);

impl Histogram {
    /// `counts` has one element more than `bounds_us`.
    pub fn new(bounds_us: &[u64], counts: &[u64]) -> Histogram {
        let bounds_us = bounds_us.iter().copied().chain([u64::MAX]);
        Histogram(bounds_us.zip(counts.iter().map(|&count| count as f64)).collect())
    }

    /// Adds `share` times the counts of `other`. No count falls below 0.
    pub fn add(&mut self, other: &Histogram, share: f64) {
        for (&bound_us, count) in &other.0 {
            let own = self.0.entry(bound_us).or_default();
            *own = (*own + count * share).max(0.0);
        }
    }

    /// Estimates a quantile by linear interpolation within its bucket, like Prometheus's `histogram_quantile`.
    fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let mut rank = quantile * self.0.values().sum::<f64>();
        let mut lower_us = 0;
        for (&upper_us, &count) in &self.0 {
            if count > 0.0 && rank <= count {
                let width_us = if upper_us == u64::MAX { 0 } else { upper_us - lower_us };
                return Some(lower_us.saturating_add((width_us as f64 * rank / count).round() as u64));
            }
            rank -= count;
            lower_us = upper_us;
        }
        None
    }
}

/// The requests of some period.
#[derive(Default)]
pub struct Requests {
    pub reads: f64,
    pub writes: f64,
    pub read_latency: Histogram,
    pub write_latency: Histogram,
}

/// The requests of all stores, by the Unix time in seconds.
#[derive(Default)]
pub struct Series {
    seconds: BTreeMap<u64, Requests>,
    /// The first second that the reports cover completely.
    first: Option<u64>,
    /// The second after the last point. It never decreases.
    end: u64,
}

impl Series {
    /// Starts the series, unless it has started.
    pub fn start(&mut self, now_ms: u64) {
        self.first.get_or_insert(now_ms.div_ceil(1000));
    }

    /// Spreads `requests` evenly over the time from `from_ms` to `to_ms`.
    pub fn add(&mut self, from_ms: u64, to_ms: u64, requests: &Requests) {
        let to_ms = to_ms.max(from_ms + 1);
        let end = to_ms.div_ceil(1000);
        for second in (from_ms / 1000).max(end.saturating_sub(SECONDS_MAX))..end {
            let overlap_ms = to_ms.min((second + 1) * 1000) - from_ms.max(second * 1000);
            let share = overlap_ms as f64 / (to_ms - from_ms) as f64;
            let sum = self.seconds.entry(second).or_default();
            sum.reads += requests.reads * share;
            sum.writes += requests.writes * share;
            sum.read_latency.add(&requests.read_latency, share);
            sum.write_latency.add(&requests.write_latency, share);
        }
    }

    /// Returns the points of the seconds that have ended by `complete_ms`, and forgets older seconds.
    pub fn points(&mut self, complete_ms: u64) -> Vec<Point> {
        self.end = self.end.max(complete_ms / 1000);
        let first = self.first.unwrap_or(self.end).max(self.end.saturating_sub(SECONDS_MAX));
        self.seconds = self.seconds.split_off(&first);
        let none = Requests::default();
        let point = |second| {
            let Requests { reads, writes, read_latency, write_latency } = self.seconds.get(&second).unwrap_or(&none);
            Point {
                t_ms: (second + 1) * 1000,
                rates: Rates { reads_per_s: rounded(*reads), writes_per_s: rounded(*writes) },
                read_p50_us: read_latency.quantile_us(0.5),
                read_p99_us: read_latency.quantile_us(0.99),
                write_p50_us: write_latency.quantile_us(0.5),
                write_p99_us: write_latency.quantile_us(0.99),
            }
        };
        (first..self.end).map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let quantiles = |counts| [0.5, 0.99].map(|quantile| Histogram::new(&[100, 200], counts).quantile_us(quantile));
        assert_eq!(quantiles(&[0, 100, 0]), [Some(150), Some(199)]);
        assert_eq!(quantiles(&[80, 10, 10]), [Some(63), Some(200)]);
        assert_eq!(quantiles(&[0, 0, 0]), [None, None]);
        assert_eq!(quantiles(&[]), [None, None]);
    }

    #[test]
    fn a_long_gap_keeps_the_series_bounded() {
        let mut series = Series::default();
        series.start(0);
        series.add(0, 1_000_000_000, &Requests { reads: 5e6, ..Requests::default() });
        let points = series.points(1_000_000_000);
        assert!(points.len() == 300 && points.iter().all(|point| point.rates.reads_per_s == 5.0));
    }
}
