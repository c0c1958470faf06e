//! After a turn that logged much, what comes in next may gather for a moment. A turn costs wake-ups, messages to every peer, and a write and a
//! flush of the disk, here and there, however little it does: without a rest, a store that is asked for 100,000 writes a second at any time
//! does so in batches just small enough to fill the machine's processors.

use super::Store;
use crate::host::Host;

/// For each record logged, beyond a few. A store that logs one less often does not rest in effect: its turns are further apart than that.
const RECORD_NS: u64 = 150_000;
/// Who writes one key after the other waits for nothing.
const RECORDS_FREE: usize = 4;
/// A store is busy that applied so many operations in a stretch of time, ns: 80,000 a second. Records alone do not tell that. Clients gather
/// dozens of operations in each, and a turn of five records earned a rest too short to keep a virtual machine within its quota.
const BUSY_OPERATIONS: u64 = 1_600;
const STRETCH_NS: u64 = 20_000_000;
/// For each record that a busy store logs, from the first.
const BUSY_RECORD_NS: u64 = 200_000;
/// Nobody rests who was read from so recently: the next read would wait.
const READ_NS: u64 = 10_000_000;

/// What happened since the last turn's end.
#[derive(Default)]
pub(super) struct Rest {
    /// Records given to the log.
    pub(super) logged: usize,
    /// Operations applied in this stretch, and when it began, boot ns.
    pub(super) applied: u64,
    stretch_ns: u64,
    /// In the stretch before.
    was_busy: bool,
    /// Keys ever read, then, and when there was one more, boot ns.
    reads: u64,
    read_ns: u64,
    /// When something was last read or logged, boot ns.
    pub(super) served_ns: u64,
}

impl Rest {
    /// How long things may gather after a turn that began `now_ns`, ns; none while somebody reads.
    fn earned_ns(&mut self, now_ns: u64, reads: u64) -> Option<u64> {
        let logged = std::mem::take(&mut self.logged);
        if std::mem::replace(&mut self.reads, reads) != reads {
            self.read_ns = now_ns;
        }
        self.served_ns = if logged > 0 { now_ns } else { self.served_ns.max(self.read_ns) };
        let is_read = self.reads > 0 && now_ns < self.read_ns + READ_NS;
        let earned_ns = match self.is_busy(now_ns) {
            true => logged as u64 * BUSY_RECORD_NS,
            false => logged.saturating_sub(RECORDS_FREE) as u64 * RECORD_NS,
        };
        (!is_read).then_some(earned_ns)
    }

    fn is_busy(&mut self, now_ns: u64) -> bool {
        let passed_ns = now_ns.saturating_sub(self.stretch_ns);
        if passed_ns >= STRETCH_NS {
            self.was_busy = std::mem::take(&mut self.applied) >= passed_ns / (STRETCH_NS / BUSY_OPERATIONS);
            self.stretch_ns = now_ns;
        }
        self.was_busy
    }
}

impl<H: Host> Store<H> {
    /// Ends a turn.
    pub(super) fn rest(&mut self) {
        let earned_ns = self.rest.earned_ns(self.turn_began.boot_ns, self.counters.reads);
        // Who has put off some of what came is in a hurry: the host then has clients take turns in small shares.
        self.host.rest(earned_ns.filter(|_| self.intake.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_writes_and_is_not_read_from_rests_a_little() {
        let mut rest = Rest::default();
        let mut earned_us = |now_ms: u64, logged, reads| {
            rest.logged = logged;
            rest.earned_ns(now_ms * 1_000_000, reads).map(|ns| ns / 1_000)
        };
        assert_eq!([earned_us(1, 0, 0), earned_us(1, 4, 0), earned_us(2, 14, 0)], [Some(0), Some(0), Some(1_500)]);
        assert_eq!([earned_us(3, 14, 1), earned_us(12, 14, 1), earned_us(13, 14, 1)], [None, None, Some(1_500)]);
    }

    #[test]
    fn few_records_earn_a_rest_for_as_long_as_they_hold_many_operations() {
        let mut rest = Rest::default();
        // After a turn of three records in each of these milliseconds.
        let mut earned_us = |ms: std::ops::Range<u64>, operations| {
            ms.fold(None, |_, now_ms| {
                (rest.logged, rest.applied) = (3, rest.applied + operations);
                rest.earned_ns(now_ms * 1_000_000, 0).map(|ns| ns / 1_000)
            })
        };
        assert_eq!(
            [earned_us(0..50, 70), earned_us(50..100, 90), earned_us(100..150, 70)],
            [Some(0), Some(600), Some(0)]
        );
        assert_eq!([earned_us(150..200, 500), earned_us(900..901, 3)], [Some(600), Some(0)], "a pause ends it");
    }
}
