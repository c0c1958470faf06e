//! Searches for the knee of the latency curve: the highest rate that the target sustains.
//!
//! The search doubles or halves the rate until it has one sustained and one overloaded rate. It then bisects the range
//! between them geometrically.

use crate::workload::RateRamp;

/// The search ends when the overloaded rate is within this factor of the sustained rate.
const PRECISION_RATIO: f64 = 1.06;
/// Maximum number of rates to try.
const TRIES_MAX: usize = 24;
/// Minimum ratio of achieved to offered rate for a rate to count as sustained.
const GOODPUT_MIN: f64 = 0.95;

/// State of a knee search.
#[derive(Debug, Clone)]
pub struct KneeSearch {
    ramp: RateRamp,
    max_sustained: Option<f64>,
    min_overloaded: Option<f64>,
    tries: usize,
}

/// The result of running at one rate.
#[derive(Debug, Clone, Copy)]
pub struct Trial {
    /// Offered rate, in keys/s.
    pub offered: f64,
    /// Achieved rate, in keys/s.
    pub achieved: f64,
    /// 99th percentile latency, in microseconds.
    pub p99_us: f64,
    /// Number of failed keys.
    pub errors: u64,
}

impl KneeSearch {
    /// Creates a search that starts at `ramp.start_rate`.
    pub fn new(ramp: RateRamp) -> KneeSearch {
        KneeSearch { ramp, max_sustained: None, min_overloaded: None, tries: 0 }
    }

    /// Returns the next rate to try, or `None` when the search is over.
    pub fn next_rate(&self) -> Option<f64> {
        if self.tries == TRIES_MAX {
            return None;
        }
        let next = match (self.max_sustained, self.min_overloaded) {
            (None, None) => self.ramp.start_rate,
            (Some(sustained), None) => sustained * 2.0,
            (None, Some(overloaded)) => overloaded / 2.0,
            (Some(sustained), Some(overloaded)) if overloaded / sustained > PRECISION_RATIO => {
                (sustained * overloaded).sqrt()
            }
            (Some(_), Some(_)) => return None,
        };
        (next >= 1.0).then_some(next)
    }

    /// Records a trial and returns whether its rate was sustained.
    pub fn record(&mut self, trial: Trial) -> bool {
        self.tries += 1;
        let kept_up = trial.achieved >= trial.offered * GOODPUT_MIN;
        let sustained = kept_up && trial.p99_us <= self.ramp.p99_us && trial.errors == 0;
        match sustained {
            true => self.max_sustained = Some(self.max_sustained.map_or(trial.offered, |best| best.max(trial.offered))),
            false => {
                self.min_overloaded = Some(self.min_overloaded.map_or(trial.offered, |min| min.min(trial.offered)))
            }
        }
        sustained
    }

    /// Returns the highest sustained rate so far, in keys/s.
    pub fn knee(&self) -> Option<f64> {
        self.max_sustained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a model target that serves `capacity` keys/s and whose latency grows with its utilization.
    fn search(start_rate: f64, capacity: f64) -> (Option<f64>, usize) {
        let mut search = KneeSearch::new(RateRamp { start_rate, p99_us: 10_000.0 });
        while let Some(offered) = search.next_rate() {
            let p99_us = if offered < capacity { 100.0 / (1.0 - offered / capacity) } else { 1e6 };
            search.record(Trial { offered, achieved: offered.min(capacity), p99_us, errors: 0 });
        }
        (search.knee(), search.tries)
    }

    #[test]
    fn the_knee_is_found_from_below_and_from_above() {
        for from in [1.0, 1_000.0, 100_000.0, 1e7] {
            let (knee, tries) = search(from, 300_000.0);
            let knee = knee.unwrap();
            assert!((275_000.0..300_000.0).contains(&knee), "from {from}: {knee}");
            assert!(tries <= TRIES_MAX);
        }
    }

    #[test]
    fn target_without_capacity_has_no_knee() {
        assert_eq!(search(1_000.0, 0.5).0, None);
    }

    #[test]
    fn errors_latency_or_low_goodput_fail_a_rate() {
        let mut search = KneeSearch::new(RateRamp { start_rate: 10.0, p99_us: 1.0 });
        assert!(!search.record(Trial { offered: 10.0, achieved: 10.0, p99_us: 0.5, errors: 1 }));
        assert!(search.record(Trial { offered: 5.0, achieved: 5.0, p99_us: 0.5, errors: 0 }));
        assert!(!search.record(Trial { offered: 7.0, achieved: 7.0, p99_us: 1.5, errors: 0 }));
        assert!(!search.record(Trial { offered: 7.0, achieved: 6.0, p99_us: 0.5, errors: 0 }));
    }
}
