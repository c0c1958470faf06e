//! The recent storage errors of a store, which outlive its reopening. See `docs/design/failures.md`.

use std::cell::Cell;

/// The first wait before a failed store opens again, ns.
const BACKOFF_NS_MIN: u64 = 1_000_000_000;
/// The longest such wait, ns. A longer one would outlast short faults.
const BACKOFF_NS_MAX: u64 = 4_000_000_000;
/// The least time for which a read error may last before unreplicated data counts as lost, ns.
pub(crate) const READ_PATIENCE_NS: u64 = 60_000_000_000;

/// The times of the last three failures, newest first, boot ns.
#[derive(Default)]
pub(crate) struct Failures(Cell<[Option<u64>; 3]>);

impl Failures {
    pub(crate) fn record(&self, now_ns: u64) {
        self.0.update(|[newest, previous, _]| [Some(now_ns), newest, previous]);
    }

    fn count_within(&self, now_ns: u64, period_ns: u64) -> usize {
        self.0.get().into_iter().flatten().filter(|&at_ns| now_ns.saturating_sub(at_ns) <= period_ns).count()
    }

    /// Returns the earliest time at which the store opens again. Each recent failure doubles the wait.
    pub(crate) fn reopen_ns(&self) -> u64 {
        let wait_ns = |at_ns| backoff_ns(self.count_within(at_ns, READ_PATIENCE_NS) as u32 - 1);
        self.0.get()[0].map_or(0, |at_ns| at_ns + wait_ns(at_ns))
    }

    /// Returns whether the store has failed three times within the last `period_ms`.
    pub(crate) fn is_unreliable(&self, now_ns: u64, period_ms: u64) -> bool {
        self.count_within(now_ns, period_ms.saturating_mul(1_000_000)) == 3
    }
}

/// Returns the wait after an error that follows this number of `earlier` ones, ns.
pub(crate) fn backoff_ns(earlier: u32) -> u64 {
    (BACKOFF_NS_MIN << earlier.min(8)).min(BACKOFF_NS_MAX)
}
