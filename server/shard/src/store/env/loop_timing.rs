//! Timing of the event loop: the start of the iteration, the loop lag, and the periodic tick.
//!
//! The loop lag is how late an iteration starts. Raft lengthens its election timeout when the lag is high, so that an
//! overloaded core does not start needless elections. The store keeps the largest lag and halves it on each periodic
//! tick. A lag that is expected from announced work holds until all replicas have had the time for that work.
//!
//! A lag that recurs in each period counts several times, and decays slowly. It shows a CPU quota, which a flush can
//! overdraw, so that the node pauses for several of the quota's periods. Compactions go on after the load has ended.

use ringkv_wire::ids::Now;

/// Interval of the periodic tick, ns. The tick drives scrubbing, repair, leader balancing and the decay of the lag.
const PERIODIC_NS: u64 = 500_000_000;
/// Cap on one lag sample, ns. A process that was suspended for seconds is not running on a slow core.
const LOOP_LAG_MAX_NS: u64 = 300_000_000;
/// The weight of a lag that recurs.
const RECURRENCE_FACTOR: u64 = 3;
/// Such a lag loses this part of itself in each period, and so halves in about 11 s.
const RECURRENCE_DECAY: u64 = 32;

/// The time for which each byte of a large message may block an event loop on a slow machine, ns.
const BLOCKING_NS_PER_BYTE: u64 = 20;
/// Cap on an expected lag, ns. The failover of a store that dies meanwhile still takes under 4 s.
const EXPECTED_LAG_MAX_NS: u64 = 600_000_000;
/// An expected lag above [`LOOP_LAG_MAX_NS`] holds for this multiple of itself.
const HOLD_FACTOR: u64 = 5;

pub(crate) struct LoopTiming {
    iteration_start: Now,
    /// The deadline of the last wait, boot ns.
    scheduled_wake_ns: u64,
    /// The decaying maximum of the loop lag, ns.
    loop_lag_ns: u64,
    /// The longest lag since [`LoopTiming::take_peak_lag_ns`], without the cap.
    peak_lag_ns: u64,
    /// The longest lags of the last and of the present period, ns.
    period_lags_ns: [u64; 2],
    /// The decaying maximum of the weighted lag that has recurred, ns.
    recurring_ns: u64,
    /// The time until which the lag does not decay, boot ns.
    held_until_ns: u64,
    next_periodic_ns: u64,
}

impl LoopTiming {
    pub(crate) fn new(now: Now) -> LoopTiming {
        LoopTiming {
            iteration_start: now,
            scheduled_wake_ns: now.boot_ns,
            loop_lag_ns: 0,
            peak_lag_ns: 0,
            period_lags_ns: [0; 2],
            recurring_ns: 0,
            held_until_ns: 0,
            next_periodic_ns: now.boot_ns + PERIODIC_NS,
        }
    }

    pub(crate) fn iteration_start(&self) -> Now {
        self.iteration_start
    }

    pub(crate) fn scheduled_wake_ns(&self) -> u64 {
        self.scheduled_wake_ns
    }

    /// Records the deadline of the next wait, against which the next iteration measures its lag.
    pub(crate) fn schedule_wake(&mut self, until_ns: u64) {
        self.scheduled_wake_ns = until_ns;
    }

    /// Starts an iteration. Returns the loop lag in ns if it has grown.
    pub(crate) fn begin_iteration(&mut self, now: Now) -> Option<u64> {
        let due_ns = self.scheduled_wake_ns.max(self.iteration_start.boot_ns);
        self.iteration_start = now;
        let lag_ns = now.boot_ns.saturating_sub(due_ns);
        self.peak_lag_ns = self.peak_lag_ns.max(lag_ns);
        self.period_lags_ns[1] = self.period_lags_ns[1].max(lag_ns);
        self.raise_lag(lag_ns.min(LOOP_LAG_MAX_NS))
    }

    pub(crate) fn take_peak_lag_ns(&mut self) -> u64 {
        std::mem::take(&mut self.peak_lag_ns)
    }

    /// Expects this store or a peer to process `bytes` without yielding. Returns the loop lag in ns if it has grown.
    pub(crate) fn expect_large_input(&mut self, bytes: u64) -> Option<u64> {
        let lag_ns = bytes.saturating_mul(BLOCKING_NS_PER_BYTE).min(EXPECTED_LAG_MAX_NS);
        if lag_ns > LOOP_LAG_MAX_NS {
            self.held_until_ns = self.held_until_ns.max(self.iteration_start.boot_ns + HOLD_FACTOR * lag_ns);
        }
        self.raise_lag(lag_ns)
    }

    /// Returns the time until which this store or a peer may be in the middle of very long announced work, boot ns.
    pub(crate) fn held_until_ns(&self) -> u64 {
        self.held_until_ns
    }

    /// Records a measured or expected lag. Returns the loop lag in ns if it has grown.
    fn raise_lag(&mut self, lag_ns: u64) -> Option<u64> {
        if lag_ns <= self.loop_lag_ns {
            return None;
        }
        self.loop_lag_ns = lag_ns;
        Some(lag_ns)
    }

    /// Halves the loop lag, unless it is held or recurs, and returns the new value, ns.
    pub(crate) fn decay_lag(&mut self) -> u64 {
        if self.iteration_start.boot_ns >= self.held_until_ns {
            self.loop_lag_ns /= 2;
        }
        let [before_ns, last_ns] = self.period_lags_ns;
        self.period_lags_ns = [last_ns, 0];
        let weighted_ns = (RECURRENCE_FACTOR * before_ns.min(last_ns)).min(LOOP_LAG_MAX_NS);
        self.recurring_ns = weighted_ns.max(self.recurring_ns - self.recurring_ns.div_ceil(RECURRENCE_DECAY));
        self.raise_lag(self.recurring_ns);
        self.loop_lag_ns
    }

    pub(crate) fn loop_lag_ns(&self) -> u64 {
        self.loop_lag_ns
    }

    pub(crate) fn next_periodic_ns(&self) -> u64 {
        self.next_periodic_ns
    }

    /// Returns whether the periodic tick is due, and schedules the next one if so.
    pub(crate) fn take_periodic_tick(&mut self, now: Now) -> bool {
        let is_due = now.boot_ns >= self.next_periodic_ns;
        if is_due {
            self.next_periodic_ns = now.boot_ns + PERIODIC_NS;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_lag_decays_and_a_recurring_one_counts_several_times() {
        const MS: u64 = 1_000_000;
        let mut now = Now::default();
        let mut timing = LoopTiming::new(now);
        let period = |lag_ms: u64| {
            timing.schedule_wake(now.boot_ns);
            now.boot_ns += lag_ms * MS;
            timing.begin_iteration(now);
            timing.decay_lag() / MS
        };
        assert_eq!([80, 0, 0, 80, 80, 80, 0].map(period), [40, 20, 10, 40, 240, 240, 232]);
    }
}
