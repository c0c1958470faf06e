//! Tracks host stalls: periods in which even a real-time thread could not run.
//!
//! A hypervisor pauses a VM that has used up its CPU quota. No target can reply during such a pause, so the report also
//! shows latencies with the stall time subtracted.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Number of recent stalls to keep. A call that spans more stalls, as under overload, is only partly corrected.
const RECENT_MAX: usize = 64;

/// The host stalls of one phase. The meters record them and the workers query them.
#[derive(Debug)]
pub struct Stalls {
    started: Instant,
    /// End of the latest stall, in ns since `started`. Calls that started later skip the lock.
    newest_ns: AtomicU64,
    history: Mutex<StallHistory>,
}

#[derive(Debug, Default)]
struct StallHistory {
    /// Disjoint `(start, end)` intervals in ns, oldest first.
    recent: VecDeque<(u64, u64)>,
    total_ns: u64,
}

/// The end of a stall, as an offset and as an instant.
#[derive(Clone, Copy)]
pub struct StallEnd {
    ns: u64,
    at: Instant,
}

impl Default for Stalls {
    fn default() -> Stalls {
        Stalls { started: Instant::now(), newest_ns: AtomicU64::new(0), history: Mutex::default() }
    }
}

impl Stalls {
    fn ns(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.started).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records a stall. Overlapping intervals are merged, so a stall seen on several CPUs counts once.
    pub fn record(&self, from: Instant, to: Instant) {
        let mut from = self.ns(from);
        let mut to = self.ns(to);
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known_ns = 0;
        history.recent.retain(|&(begin, end)| {
            let disjoint = end < from || to < begin;
            if !disjoint {
                known_ns += end - begin;
                from = from.min(begin);
                to = to.max(end);
            }
            disjoint
        });
        let position = history.recent.partition_point(|&(begin, _)| begin < from);
        history.recent.insert(position, (from, to));
        if history.recent.len() > RECENT_MAX {
            history.recent.pop_front();
        }
        history.total_ns += to - from - known_ns;
        self.newest_ns.fetch_max(to, Ordering::Release);
    }

    /// Returns the end of the latest stall, or else the start of the phase. `cache` saves the conversion.
    #[inline]
    pub fn newest_end(&self, cache: &Cell<Option<StallEnd>>) -> Instant {
        let ns = self.newest_ns.load(Ordering::Acquire);
        if let Some(end) = cache.get().filter(|end| end.ns == ns) {
            return end.at;
        }
        let at = self.started + Duration::from_nanos(ns);
        cache.set(Some(StallEnd { ns, at }));
        at
    }

    /// Returns the stalled time between `from` and `to`.
    #[inline]
    pub fn overlap(&self, from: Instant, to: Instant) -> Duration {
        let from = self.ns(from);
        if from >= self.newest_ns.load(Ordering::Acquire) {
            return Duration::ZERO;
        }
        let to = self.ns(to);
        let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = |&(begin, end): &(u64, u64)| end.min(to).saturating_sub(begin.max(from));
        Duration::from_nanos(history.recent.iter().rev().take_while(|(_, end)| *end > from).map(shared).sum())
    }

    /// Returns the total stalled time.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.history.lock().unwrap_or_else(PoisonError::into_inner).total_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlap_with_a_stall_is_counted() {
        let stalls = Stalls::default();
        let at = |ms| stalls.started + Duration::from_millis(ms);
        let overlap_ms = |from, to| stalls.overlap(at(from), at(to)).as_millis();
        assert_eq!(overlap_ms(0, 50), 0);
        let cache = Cell::new(None);
        assert_eq!(stalls.newest_end(&cache), at(0));
        stalls.record(at(10), at(20));
        assert_eq!(stalls.newest_end(&cache), at(20));
        stalls.record(at(40), at(45));
        assert_eq!(
            (overlap_ms(0, 50), overlap_ms(12, 14), overlap_ms(15, 42), overlap_ms(20, 40), overlap_ms(45, 60)),
            (15, 2, 7, 0, 0)
        );
        // The meter on another CPU reports the same stall.
        stalls.record(at(8), at(19));
        assert_eq!((overlap_ms(0, 50), stalls.total().as_millis()), (17, 17));
        (0..200).for_each(|n| stalls.record(at(100 + 2 * n), at(101 + 2 * n)));
        assert_eq!(stalls.total().as_millis(), 217);
        assert_eq!(overlap_ms(498, 500), 1);
    }
}
