//! The phi-accrual failure detector for one monitored node (Hayashibara et al., 2004, §4).
//!
//! The detector fits a normal distribution to recent heartbeat intervals. Phi is -log10 of the probability that a
//! heartbeat arrives later than now. All times here are in gossip intervals unless their name has a unit.

use std::collections::VecDeque;
use std::f64::consts::LN_10;

const SAMPLES_MAX: usize = 100;
const PHI_THRESHOLD: f64 = 8.0;
const PHI_MAX: f64 = 100.0;
/// A lower bound for the standard deviation. On a quiet network the measured one is near 0, and one lost heartbeat
/// would otherwise raise a suspicion.
const DEVIATION_MIN: f64 = 0.5;
/// Silence that is added to the mean, to allow for short pauses of the monitored node.
const PAUSE_ALLOWED: f64 = 2.0;
/// Silence after which the monitor sends pings.
const LATE: f64 = 1.5;
/// Time after a refutation during which the monitor raises no suspicion, before the backoff is applied.
const GRACE: u64 = 6;
const BACKOFF_DOUBLINGS_MAX: u32 = 4;

#[derive(Debug)]
pub(super) struct Monitor {
    interval_ns: u64,
    samples: VecDeque<f64>,
    /// The last heartbeat, or the time at which the monitor began to wait for one.
    since_ns: u64,
    /// Whether `since_ns` is the time of a heartbeat.
    measuring: bool,
    /// Suspicions raised since the last heartbeat.
    suspicions: u32,
    quiet_until_ns: u64,
}

impl Monitor {
    pub fn new(now_ns: u64, interval_ns: u64) -> Monitor {
        let samples = VecDeque::from([1.0]);
        Monitor { interval_ns, samples, since_ns: now_ns, measuring: false, suspicions: 0, quiet_until_ns: 0 }
    }

    fn silence(&self, now_ns: u64) -> f64 {
        now_ns.saturating_sub(self.since_ns) as f64 / self.interval_ns as f64
    }

    pub fn heartbeat(&mut self, now_ns: u64) {
        // Bursts and outages are not samples of the normal interval.
        let silence = self.silence(now_ns);
        if self.measuring && silence >= 0.5 && !self.is_overdue(now_ns) {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(silence);
        }
        self.since_ns = now_ns;
        self.measuring = true;
        self.suspicions = 0;
        self.quiet_until_ns = 0;
    }

    pub fn discard_interval(&mut self, now_ns: u64) {
        self.since_ns = now_ns;
        self.measuring = false;
    }

    pub fn is_late(&self, now_ns: u64) -> bool {
        self.silence(now_ns) > LATE
    }

    fn is_overdue(&self, now_ns: u64) -> bool {
        self.is_late(now_ns) && self.phi(now_ns) >= PHI_THRESHOLD
    }

    pub fn phi(&self, now_ns: u64) -> f64 {
        let count = self.samples.len() as f64;
        let mean = self.samples.iter().sum::<f64>() / count;
        let variance = self.samples.iter().map(|sample| (sample - mean) * (sample - mean)).sum::<f64>() / count;
        let z = (self.silence(now_ns) - mean - PAUSE_ALLOWED) / variance.sqrt().max(DEVIATION_MIN);
        // The logistic approximation of the normal tail (Bowling et al., 2009): 1 / (1 + e^(1.5976 z + 0.07056 z^3)).
        ((z * (1.5976 + 0.07056 * z * z)).exp().ln_1p() / LN_10).min(PHI_MAX)
    }

    /// Returns whether the monitor raises a suspicion now, and counts it if so.
    pub fn raise_suspicion(&mut self, now_ns: u64) -> bool {
        let raise = now_ns >= self.quiet_until_ns && self.is_overdue(now_ns);
        self.suspicions = self.suspicions.saturating_add(raise.into());
        raise
    }

    /// Notes that the node has refuted a suspicion or restarted. If its heartbeats still do not arrive, the link is
    /// at fault, so the monitor backs off exponentially.
    pub fn back_off(&mut self, now_ns: u64) {
        let intervals = GRACE << self.suspicions.min(BACKOFF_DOUBLINGS_MAX);
        self.quiet_until_ns = now_ns.saturating_add(intervals * self.interval_ns);
    }
}
