//! What is counted while a phase runs: by each thread for itself, a second at a time.

use std::time::Duration;

use ringkv::LatencyBreakdown;
use serde::{Deserialize, Serialize};

use crate::measure::latency::Latencies;
use crate::target::Failure;

/// What was counted in a stretch of time.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Latencies of calls.
    pub latencies: Latencies,
    /// Of calls during which the machine stood still.
    stalled_calls: Option<Box<StalledCalls>>,
    /// Calls answered.
    pub calls: u64,
    /// Keys asked for in them.
    pub keys: u64,
    /// What did not go well.
    pub errors: Errors,
    /// Where the time went, as far as clients can tell.
    pub stages: LatencyBreakdown,
    /// Keys that clients sent once more.
    pub retries: u64,
}

impl Counters {
    /// Adds the latency of a call, of which the machine stood still for so long.
    pub fn record_latency(&mut self, elapsed: Duration, stalled: Duration) {
        self.latencies.record(elapsed);
        if !stalled.is_zero() {
            let stalled_calls = self.stalled_calls.get_or_insert_default();
            stalled_calls.raw.record(elapsed);
            stalled_calls.corrected.record(elapsed.saturating_sub(stalled));
        }
    }

    /// Latencies less what the machine stood still meanwhile.
    pub fn unstalled(&self) -> Latencies {
        let mut all = self.latencies.clone();
        if let Some(stalled_calls) = &self.stalled_calls {
            all.replace(&stalled_calls.raw, &stalled_calls.corrected);
        }
        all
    }

    /// Adds what a client tells of a stretch.
    pub fn add_stages(&mut self, stages: LatencyBreakdown, retries: u64) {
        let LatencyBreakdown { keys, queued_ns, round_trip_ns, store_ns } = stages;
        self.stages.keys += keys;
        self.stages.queued_ns += queued_ns;
        self.stages.round_trip_ns += round_trip_ns;
        self.stages.store_ns += store_ns;
        self.retries += retries;
    }

    /// Adds all of `other`.
    pub fn merge(&mut self, other: &Counters) {
        self.latencies.merge(&other.latencies);
        if let Some(other) = &other.stalled_calls {
            let stalled_calls = self.stalled_calls.get_or_insert_default();
            stalled_calls.raw.merge(&other.raw);
            stalled_calls.corrected.merge(&other.corrected);
        }
        self.calls += other.calls;
        self.keys += other.keys;
        self.errors.add(&other.errors);
        self.add_stages(other.stages, other.retries);
    }
}

/// Latencies as they were, and less what the machine stood still.
#[derive(Debug, Clone, Default)]
struct StalledCalls {
    raw: Latencies,
    corrected: Latencies,
}

/// What did not go well, counted by key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Errors {
    /// Surely not done.
    pub not_applied: u64,
    /// Done, the answer lost.
    pub applied: u64,
    /// Not known.
    pub unknown: u64,
    /// Read and not there.
    pub absent: u64,
    /// Read, and it is another key's value.
    pub wrong: u64,
    /// Keys for which a call gave no answer at all.
    pub unanswered: u64,
    /// Callers that ended by a panic.
    pub lost_callers: u64,
}

impl Errors {
    /// Counts one failure.
    pub fn count(&mut self, failure: Failure) {
        match failure {
            Failure::NotApplied => self.not_applied += 1,
            Failure::Applied => self.applied += 1,
            Failure::Unknown => self.unknown += 1,
        }
    }

    /// Adds all of `other`.
    pub fn add(&mut self, other: &Errors) {
        self.not_applied += other.not_applied;
        self.applied += other.applied;
        self.unknown += other.unknown;
        self.absent += other.absent;
        self.wrong += other.wrong;
        self.unanswered += other.unanswered;
        self.lost_callers += other.lost_callers;
    }

    /// All of them.
    pub fn total(&self) -> u64 {
        let failed = self.not_applied + self.applied + self.unknown;
        failed + self.absent + self.wrong + self.unanswered + self.lost_callers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_time_is_subtracted_from_affected_calls() {
        let ms = Duration::from_millis;
        let (mut counters, mut other) = (Counters::default(), Counters::default());
        (0..98).for_each(|_| counters.record_latency(ms(2), ms(0)));
        assert_eq!(counters.unstalled(), counters.latencies);
        counters.record_latency(ms(52), ms(50));
        other.record_latency(ms(80), ms(78));
        counters.merge(&other);
        let (all, unstalled) = (counters.latencies.percentiles(), counters.unstalled().percentiles());
        assert!(all.max > 79_000.0 && unstalled.max < 2_100.0, "{all:?} {unstalled:?}");
        assert_eq!(counters.unstalled().count(), 100);
    }
}
