//! The client side of exactly-once writes: sequence numbers and expiry times (`wire/PROTOCOL.md` §8).

use crate::call::table::CallTimes;
use ringkv_wire::ids::Now;
use ringkv_wire::limits;
use std::collections::VecDeque;

/// Allocates one shard's sequence numbers and tracks the lowest one that is still open.
///
/// Every write request carries that number, which lets the store discard the recorded results below it.
#[derive(Clone, Debug)]
pub(crate) struct Sequences {
    first_open_seq: u64,
    /// Whether each sequence number from `first_open_seq` on is finished. The first entry is always false.
    finished: VecDeque<bool>,
    /// The first number that belongs to the current client ID. The numbering goes on when the ID changes.
    identity_seq: u64,
}

impl Default for Sequences {
    fn default() -> Sequences {
        Sequences { first_open_seq: 1, finished: VecDeque::new(), identity_seq: 1 }
    }
}

impl Sequences {
    /// Opens and returns the next sequence number.
    pub fn allocate(&mut self) -> u64 {
        self.finished.push_back(false);
        self.first_open_seq + self.finished.len() as u64 - 1
    }

    /// Makes the numbering go on after that of `parent`, whose session table the shard inherits.
    pub fn continue_after(&mut self, parent: &Sequences) {
        let next = parent.first_open_seq + parent.finished.len() as u64;
        if self.finished.is_empty() {
            self.first_open_seq = self.first_open_seq.max(next);
        } else {
            self.finished.resize(self.finished.len().max(next.saturating_sub(self.first_open_seq) as usize), true);
        }
    }

    /// Opens a number that an ancestor has allocated, because its write goes to this shard now.
    pub fn adopt(&mut self, seq: u64) {
        while self.first_open_seq > seq {
            self.finished.push_front(true);
            self.first_open_seq -= 1;
        }
        if let Some(finished) = self.finished.get_mut((seq - self.first_open_seq) as usize) {
            *finished = false;
        }
    }

    /// Returns the lowest open sequence number, if any is open.
    pub fn lowest_open_seq(&self) -> Option<u64> {
        (!self.finished.is_empty()).then_some(self.first_open_seq)
    }

    /// Marks all numbers allocated so far as belonging to a former client ID.
    pub fn retire_all(&mut self) {
        self.identity_seq = self.first_open_seq + self.finished.len() as u64;
    }

    /// Returns whether `seq` was allocated under a former client ID. 0 (unassigned) was not.
    pub fn is_retired(&self, seq: u64) -> bool {
        (1..self.identity_seq).contains(&seq)
    }

    /// Returns the lowest open sequence number or, if none is open, the next one to be allocated.
    pub fn first_open_seq(&self) -> u64 {
        self.first_open_seq
    }

    /// Finishes a sequence number: its write has a result, or was given up and will never be sent again.
    ///
    /// Numbers that are already finished are ignored, and so is 0 (unassigned).
    pub fn finish(&mut self, seq: u64) {
        let at = seq.checked_sub(self.first_open_seq).map(|at| at as usize);
        if let Some(finished) = at.and_then(|at| self.finished.get_mut(at)) {
            *finished = true;
        }
        while self.finished.front() == Some(&true) {
            self.finished.pop_front();
            self.first_open_seq += 1;
        }
    }
}

/// An estimate of a shard's log time, the replicated clock against which stores check expiry times.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogClock {
    /// The last observed log time (ms), and the local boot time (ns) at which it arrived.
    last_sample: Option<(u64, u64)>,
}

impl LogClock {
    /// Records the log time of a reply. A value of 0 means unknown and is ignored.
    pub fn observe(&mut self, log_time_ms: u64, now: Now) {
        if log_time_ms != 0 {
            self.last_sample = Some((log_time_ms, now.boot_ns));
        }
    }

    /// Returns whether a reply has shown the log time.
    pub fn is_known(&self) -> bool {
        self.last_sample.is_some()
    }

    /// Returns the expiry time for a write that is first sent now: 60 s after the estimated log time.
    ///
    /// The estimate is the last sample plus the boot time elapsed since. Without a sample, it is the local wall clock.
    pub fn expiry_ms(&self, now: Now) -> u64 {
        let log_time_ms = match self.last_sample {
            Some((log_time_ms, at_ns)) => log_time_ms.saturating_add(now.boot_ns.saturating_sub(at_ns) / 1_000_000),
            None => now.wall_ms,
        };
        log_time_ms.saturating_add(limits::EXPIRY_DEFAULT_MS)
    }

    /// Returns the deadline of a call that expires, in log time. The sample's time in transit only shortens it. Without
    /// a sample, the result is 0, which fetches the log time.
    pub fn latest_expiry_ms(&self, times: &CallTimes) -> u64 {
        match self.last_sample {
            _ if !times.expires => u64::MAX,
            Some((sample_ms, at_ns)) => sample_ms.saturating_add(times.deadline_ns.saturating_sub(at_ns) / 1_000_000),
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_open_seq_is_the_lowest_unfinished() {
        let mut s = Sequences::default();
        assert_eq!(s.first_open_seq(), 1);
        assert_eq!([s.allocate(), s.allocate(), s.allocate()], [1, 2, 3]);
        s.finish(2);
        assert_eq!(s.first_open_seq(), 1);
        s.finish(1);
        assert_eq!(s.first_open_seq(), 3);
        s.finish(1);
        s.finish(3);
        assert_eq!(s.first_open_seq(), 4);
        assert_eq!(s.allocate(), 4);
    }

    #[test]
    fn log_time_advances_with_the_local_monotonic_clock() {
        let at = |boot_ms: u64, wall_ms| Now { boot_ns: boot_ms * 1_000_000, wall_ms };
        let mut clock = LogClock::default();
        assert_eq!(clock.expiry_ms(at(0, 500)), 60_500);
        clock.observe(0, at(0, 500));
        assert_eq!(clock.expiry_ms(at(0, 500)), 60_500);
        clock.observe(7_000, at(100, 500));
        assert_eq!(clock.expiry_ms(at(350, 999_999)), 67_250);
    }
}
