//! Looks for the knee: the highest rate that is still served well. Rates double until one is too much, or halve until one is not;
//! then the gap is halved, in ratio, until it is small.

use crate::workload::RateRamp;

/// A gap of this ratio is small enough.
const PRECISION_RATIO: f64 = 1.06;
/// Rates tried, at most.
const TRIES_MAX: usize = 24;
/// Less than this share of the offered keys answered: the rate is too much.
const GOODPUT_MIN: f64 = 0.95;

/// The search.
#[derive(Debug, Clone)]
pub struct KneeSearch {
    ramp: RateRamp,
    max_sustained: Option<f64>,
    min_overloaded: Option<f64>,
    tries: usize,
}

/// What came of one rate.
#[derive(Debug, Clone, Copy)]
pub struct Trial {
    /// Keys a second that were offered.
    pub offered: f64,
    /// Keys a second that were answered.
    pub achieved: f64,
    /// 99th percentile of the latency, microseconds.
    pub p99_us: f64,
    /// Keys that did not go well.
    pub errors: u64,
}

impl KneeSearch {
    /// A search that begins at the climb's first rate.
    pub fn new(ramp: RateRamp) -> KneeSearch {
        KneeSearch { ramp, max_sustained: None, min_overloaded: None, tries: 0 }
    }

    /// The next rate to try; `None` when the knee is known well enough.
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

    /// Takes what came of a rate; true when it was served well.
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

    /// The highest rate that was served well, keys a second.
    pub fn knee(&self) -> Option<f64> {
        self.max_sustained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store that serves so many keys a second, and answers later the fuller it is.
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
