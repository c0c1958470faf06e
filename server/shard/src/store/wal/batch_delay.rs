//! After a turn that logged much, what comes in next may gather for a moment. A turn costs wake-ups, messages to every peer, and a write and a
//! flush of the disk, here and there, however little it does: without a rest, a store that is asked for 100,000 writes a second at any time
//! does so in batches just small enough to fill the machine's processors.

use crate::host::Host;
use crate::store::Store;
use ringkv_storage::wal::Record;

/// What a record earns. A store that logs one less often does not rest in effect: its turns are further apart than that.
const CREDIT_PER_RECORD_NS: u64 = 150_000;
/// And each of its bytes: clients gather dozens of operations in one.
const CREDIT_PER_BYTE_NS: u64 = 75;
/// So much of a turn's earnings is no rest, and no record earns more: who writes one key after the other waits for nothing.
const CREDIT_THRESHOLD_NS: u64 = 4 * CREDIT_PER_RECORD_NS;
/// Nobody rests who was read from so recently: the next read would wait.
const RECENT_READ_NS: u64 = 10_000_000;

/// What happened since the last turn's end.
#[derive(Default)]
pub(crate) struct BatchDelay {
    /// By what was given to the log.
    credit_ns: u64,
    /// Keys ever read, then, and when there was one more, boot ns.
    reads: u64,
    last_read_ns: u64,
}

impl BatchDelay {
    /// These go to the log.
    pub(super) fn on_wal_append(&mut self, records: &[Record]) {
        for record in records {
            self.add_credit(if let Record::Entry(entry) = record { entry.body.len() } else { 0 });
        }
    }

    fn add_credit(&mut self, record_bytes: usize) {
        self.credit_ns += (CREDIT_PER_RECORD_NS + record_bytes as u64 * CREDIT_PER_BYTE_NS).min(CREDIT_THRESHOLD_NS);
    }

    /// How long things may gather after a turn that began `now_ns`, ns; none while somebody reads.
    fn take_delay_ns(&mut self, now_ns: u64, reads: u64) -> Option<u64> {
        let credit_ns = std::mem::take(&mut self.credit_ns);
        if std::mem::replace(&mut self.reads, reads) != reads {
            self.last_read_ns = now_ns;
        }
        let recently_read = self.reads > 0 && now_ns < self.last_read_ns + RECENT_READ_NS;
        (!recently_read).then_some(credit_ns.saturating_sub(CREDIT_THRESHOLD_NS))
    }
}

impl<H: Host> Store<H> {
    /// Ends a turn.
    pub(crate) fn apply_batch_delay(&mut self) {
        let delay_ns =
            self.timing.batch_delay.take_delay_ns(self.timing.iteration_start().boot_ns, self.counters.reads);
        // Who has put off some of what came is in a hurry: the host then has clients take turns in small shares.
        self.host.delay_next_poll(delay_ns.filter(|_| !self.net.has_deferred_input()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_only_load_gets_a_batching_delay() {
        let mut delay = BatchDelay::default();
        let mut delay_us = |now_ms: u64, records, reads| {
            (0..records).for_each(|_| delay.add_credit(0));
            delay.take_delay_ns(now_ms * 1_000_000, reads).map(|ns| ns / 1_000)
        };
        assert_eq!([delay_us(1, 0, 0), delay_us(1, 4, 0), delay_us(2, 14, 0)], [Some(0), Some(0), Some(1_500)]);
        assert_eq!([delay_us(3, 14, 1), delay_us(12, 14, 1), delay_us(13, 14, 1)], [None, None, Some(1_500)]);
    }

    #[test]
    fn few_large_records_get_a_delay_but_a_single_one_never_does() {
        let delay_us = |records: &[usize]| {
            let mut delay = BatchDelay::default();
            records.iter().for_each(|bytes| delay.add_credit(*bytes));
            delay.take_delay_ns(0, 0).map(|ns| ns / 1_000)
        };
        assert_eq!([delay_us(&[150; 3]), delay_us(&[4_000; 3]), delay_us(&[1 << 20])], [Some(0), Some(750), Some(0)]);
    }
}
