//! After a turn that logged much, what comes in next may gather for a moment. A turn costs wake-ups, messages to every peer, and a write and a
//! flush of the disk, here and there, however little it does: without a rest, a store that is asked for 100,000 writes a second at any time
//! does so in batches just small enough to fill the machine's processors.

use super::Store;
use crate::host::Host;
use ringkv_storage::wal::Record;

/// What a record earns. A store that logs one less often does not rest in effect: its turns are further apart than that.
const RECORD_NS: u64 = 150_000;
/// And each of its bytes: clients gather dozens of operations in one.
const BYTE_NS: u64 = 75;
/// So much of a turn's earnings is no rest, and no record earns more: who writes one key after the other waits for nothing.
const FREE_NS: u64 = 4 * RECORD_NS;
/// Nobody rests who was read from so recently: the next read would wait.
const READ_NS: u64 = 10_000_000;

/// What happened since the last turn's end.
#[derive(Default)]
pub(super) struct Rest {
    /// By what was given to the log.
    earned_ns: u64,
    /// Keys ever read, then, and when there was one more, boot ns.
    reads: u64,
    read_ns: u64,
    /// When something was last read or logged, boot ns.
    pub(super) served_ns: u64,
}

impl Rest {
    /// These go to the log.
    pub(super) fn logged(&mut self, records: &[Record]) {
        for record in records {
            self.earn(if let Record::Entry(entry) = record { entry.body.len() } else { 0 });
        }
    }

    fn earn(&mut self, record_bytes: usize) {
        self.earned_ns += (RECORD_NS + record_bytes as u64 * BYTE_NS).min(FREE_NS);
    }

    /// How long things may gather after a turn that began `now_ns`, ns; none while somebody reads.
    fn take_ns(&mut self, now_ns: u64, reads: u64) -> Option<u64> {
        let earned_ns = std::mem::take(&mut self.earned_ns);
        if std::mem::replace(&mut self.reads, reads) != reads {
            self.read_ns = now_ns;
        }
        self.served_ns = if earned_ns > 0 { now_ns } else { self.served_ns.max(self.read_ns) };
        let is_read = self.reads > 0 && now_ns < self.read_ns + READ_NS;
        (!is_read).then_some(earned_ns.saturating_sub(FREE_NS))
    }
}

impl<H: Host> Store<H> {
    /// Ends a turn.
    pub(super) fn rest(&mut self) {
        let rest_ns = self.rest.take_ns(self.turn_began.boot_ns, self.counters.reads);
        // Who has put off some of what came is in a hurry: the host then has clients take turns in small shares.
        self.host.rest(rest_ns.filter(|_| self.intake.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_writes_and_is_not_read_from_rests_a_little() {
        let mut rest = Rest::default();
        let mut rest_us = |now_ms: u64, records, reads| {
            (0..records).for_each(|_| rest.earn(0));
            rest.take_ns(now_ms * 1_000_000, reads).map(|ns| ns / 1_000)
        };
        assert_eq!([rest_us(1, 0, 0), rest_us(1, 4, 0), rest_us(2, 14, 0)], [Some(0), Some(0), Some(1_500)]);
        assert_eq!([rest_us(3, 14, 1), rest_us(12, 14, 1), rest_us(13, 14, 1)], [None, None, Some(1_500)]);
    }

    #[test]
    fn few_records_earn_a_rest_when_they_hold_much_and_one_alone_never_does() {
        let rest_us = |records: &[usize]| {
            let mut rest = Rest::default();
            records.iter().for_each(|bytes| rest.earn(*bytes));
            rest.take_ns(0, 0).map(|ns| ns / 1_000)
        };
        assert_eq!([rest_us(&[150; 3]), rest_us(&[4_000; 3]), rest_us(&[1 << 20])], [Some(0), Some(750), Some(0)]);
    }
}
