//! When the machine itself stood still: a thread that comes before all others wanted to run and did not. That is what a host does to a
//! virtual machine which has used up its share, and no store can answer meanwhile.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// As many of the newest are remembered. Calls that last longer, in an overload, are excused less.
const KEPT: usize = 64;

/// The standstills of a phase. Shared by those who notice them and those whose calls they hold up.
#[derive(Debug)]
pub struct Stalls {
    began: Instant,
    /// End of the newest, ns since it began: whoever came later was not held up.
    newest_ns: AtomicU64,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// Beginning and end, ns; apart from each other, oldest first.
    recent: VecDeque<(u64, u64)>,
    total_ns: u64,
}

impl Default for Stalls {
    fn default() -> Stalls {
        Stalls { began: Instant::now(), newest_ns: AtomicU64::new(0), seen: Mutex::default() }
    }
}

impl Stalls {
    fn ns(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.began).as_nanos()).unwrap_or(u64::MAX)
    }

    /// Notes one. What several processors notice of the same one counts once.
    pub fn note(&self, from: Instant, to: Instant) {
        let (mut from, mut to) = (self.ns(from), self.ns(to));
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known_ns = 0;
        seen.recent.retain(|&(begin, end)| {
            let apart = end < from || to < begin;
            if !apart {
                known_ns += end - begin;
                (from, to) = (from.min(begin), to.max(end));
            }
            apart
        });
        let place = seen.recent.partition_point(|&(begin, _)| begin < from);
        seen.recent.insert(place, (from, to));
        if seen.recent.len() > KEPT {
            seen.recent.pop_front();
        }
        seen.total_ns += to - from - known_ns;
        self.newest_ns.fetch_max(to, Ordering::Release);
    }

    /// How much of the time between the two the machine stood still.
    #[inline]
    pub fn within(&self, from: Instant, to: Instant) -> Duration {
        let from = self.ns(from);
        if from >= self.newest_ns.load(Ordering::Acquire) {
            return Duration::ZERO;
        }
        let to = self.ns(to);
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = |&(begin, end): &(u64, u64)| end.min(to).saturating_sub(begin.max(from));
        Duration::from_nanos(seen.recent.iter().rev().take_while(|(_, end)| *end > from).map(shared).sum())
    }

    /// All of them.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.seen.lock().unwrap_or_else(PoisonError::into_inner).total_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_call_shares_with_a_standstill_is_its_excuse() {
        let stalls = Stalls::default();
        let at = |ms| stalls.began + Duration::from_millis(ms);
        let within = |from, to| stalls.within(at(from), at(to)).as_millis();
        assert_eq!(within(0, 50), 0);
        stalls.note(at(10), at(20));
        stalls.note(at(40), at(45));
        assert_eq!((within(0, 50), within(12, 14), within(15, 42), within(20, 40), within(45, 60)), (15, 2, 7, 0, 0));
        // Another processor noticed it too.
        stalls.note(at(8), at(19));
        assert_eq!((within(0, 50), stalls.total().as_millis()), (17, 17));
        (0..200).for_each(|n| stalls.note(at(100 + 2 * n), at(101 + 2 * n)));
        assert_eq!(stalls.total().as_millis(), 217);
        assert_eq!(within(498, 500), 1);
    }
}
