//! Latency, throughput and error counters. Each worker keeps its own and reports them once per second.

use std::time::Duration;

use ringkv::stats::LatencyBreakdown;
use serde::{Deserialize, Serialize};

use crate::measure::latency::Latencies;
use crate::target::Failure;

/// The measurements of one time interval.
#[derive(Debug, Clone, Default)]
pub struct Counters {
    /// Call latencies.
    pub latencies: Latencies,
    /// Latencies of the calls that write. `latencies` includes them.
    pub write_latencies: Latencies,
    /// Latencies of the calls that failed for any key. `latencies` includes them.
    pub failed_latencies: Latencies,
    /// Latencies of the calls that overlapped a host stall.
    stalled_calls: Option<Box<StalledCalls>>,
    /// Number of completed calls.
    pub calls: u64,
    /// Number of keys in the completed calls.
    pub keys: u64,
    /// Number of compare-and-sets whose condition did not hold, of attempts to acquire a held lock, and of
    /// transfers that the client had to run again.
    pub conflicts: u64,
    /// Number of rows that scans returned.
    pub scanned_rows: u64,
    /// Number of writes that were stored on fewer than W nodes.
    pub underreplicated: u64,
    /// Error counts.
    pub errors: Errors,
    /// Latency by stage, if the client reports it.
    pub stages: LatencyBreakdown,
    /// Number of keys that clients resent.
    pub retries: u64,
}

impl Counters {
    /// Records a call that took `elapsed`, of which `stalled` overlapped a host stall.
    pub fn record_latency(&mut self, elapsed: Duration, stalled: Duration) {
        self.latencies.record(elapsed);
        if !stalled.is_zero() {
            let stalled_calls = self.stalled_calls.get_or_insert_default();
            stalled_calls.raw.record(elapsed);
            stalled_calls.corrected.record(elapsed.saturating_sub(stalled));
        }
    }

    /// Counts one failure.
    pub fn count(&mut self, failure: Failure) {
        match failure {
            Failure::NotApplied => self.errors.not_applied += 1,
            Failure::Applied => self.errors.applied += 1,
            Failure::Unknown => self.errors.unknown += 1,
            Failure::Underreplicated => self.underreplicated += 1,
        }
    }

    /// Returns the latencies with each call's host stall time subtracted.
    pub fn unstalled(&self) -> Latencies {
        let mut all = self.latencies.clone();
        if let Some(stalled_calls) = &self.stalled_calls {
            all.replace(&stalled_calls.raw, &stalled_calls.corrected);
        }
        all
    }

    /// Adds a client's stage times and retry count for one interval.
    pub fn add_stages(&mut self, stages: LatencyBreakdown, retries: u64) {
        let LatencyBreakdown { keys, queued_ns, round_trip_ns, store_ns } = stages;
        self.stages.keys += keys;
        self.stages.queued_ns += queued_ns;
        self.stages.round_trip_ns += round_trip_ns;
        self.stages.store_ns += store_ns;
        self.retries += retries;
    }

    /// Adds the measurements of `other`.
    pub fn merge(&mut self, other: &Counters) {
        self.latencies.merge(&other.latencies);
        self.write_latencies.merge(&other.write_latencies);
        self.failed_latencies.merge(&other.failed_latencies);
        if let Some(other) = &other.stalled_calls {
            let stalled_calls = self.stalled_calls.get_or_insert_default();
            stalled_calls.raw.merge(&other.raw);
            stalled_calls.corrected.merge(&other.corrected);
        }
        self.calls += other.calls;
        self.keys += other.keys;
        self.conflicts += other.conflicts;
        self.scanned_rows += other.scanned_rows;
        self.underreplicated += other.underreplicated;
        self.errors.add(&other.errors);
        self.add_stages(other.stages, other.retries);
    }
}

/// Latencies of stalled calls, as measured and with the stall time subtracted.
#[derive(Debug, Clone, Default)]
struct StalledCalls {
    raw: Latencies,
    corrected: Latencies,
}

/// Error counts by kind. A batch counts once per key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Errors {
    /// Operations that were definitely not applied.
    pub not_applied: u64,
    /// Writes that were applied, but whose result was lost.
    pub applied: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// Reads that did not find a key that should exist.
    pub absent: u64,
    /// Reads that returned a value that does not belong to the key, rows that a scan returned out of order, and wrong
    /// totals of accounts.
    pub wrong: u64,
    /// Keys that were missing from a batch's reply.
    pub unanswered: u64,
    /// Callers or workers that panicked.
    pub lost_callers: u64,
}

impl Errors {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Errors) {
        self.not_applied += other.not_applied;
        self.applied += other.applied;
        self.unknown += other.unknown;
        self.absent += other.absent;
        self.wrong += other.wrong;
        self.unanswered += other.unanswered;
        self.lost_callers += other.lost_callers;
    }

    /// Returns the sum of all counts.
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
        let mut counters = Counters::default();
        let mut other = Counters::default();
        (0..98).for_each(|_| counters.record_latency(ms(2), ms(0)));
        assert_eq!(counters.unstalled(), counters.latencies);
        counters.record_latency(ms(52), ms(50));
        other.record_latency(ms(80), ms(78));
        counters.merge(&other);
        let all = counters.latencies.percentiles();
        let unstalled = counters.unstalled().percentiles();
        assert!(all.max > 79_000.0 && unstalled.max < 2_100.0, "{all:?} {unstalled:?}");
        assert_eq!(counters.unstalled().count(), 100);
    }
}
