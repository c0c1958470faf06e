//! Adaptive group-commit delay.
//!
//! Every iteration that writes has a fixed cost: wake-ups, a message to each peer, and a WAL write plus fsync on every
//! replica. Without a delay, a steady write load is served in batches so small that this cost saturates the CPUs. After
//! an iteration that appended many records, the store therefore asks the host to wait, so that the next batch is
//! larger.
//!
//! There is no delay if a read was served in the last 10 ms. Only the glommio host applies the delay, for at most 1 ms,
//! and only on cores that share a CPU.

use crate::host::Host;
use crate::store::Store;
use ringkv_storage::wal::Record;

/// Delay credited per appended record, ns. If records arrive further apart than this, the delay has no effect.
const CREDIT_PER_RECORD_NS: u64 = 150_000;
/// Delay credited per byte of an entry, ns. Clients batch dozens of operations into one entry.
const CREDIT_PER_BYTE_NS: u64 = 75;
/// Credit subtracted in each iteration, and the maximum credit of one record, ns. A client that writes one key at a
/// time therefore never waits.
const CREDIT_THRESHOLD_NS: u64 = 4 * CREDIT_PER_RECORD_NS;
/// Time after a read during which there is no delay, to keep read latency low, ns.
const RECENT_READ_NS: u64 = 10_000_000;

/// The recent activity from which the delay is computed.
#[derive(Default)]
pub(crate) struct BatchDelay {
    /// Credit from the records appended in this iteration, ns.
    credit_ns: u64,
    /// The store's `reads` counter at the end of the last iteration.
    reads: u64,
    /// Start of the last iteration that served a read, boot ns.
    last_read_ns: u64,
}

impl BatchDelay {
    /// Adds the credit for records that are being appended to the WAL.
    pub(super) fn on_wal_append(&mut self, records: &[Record]) {
        for record in records {
            self.add_credit(if let Record::Entry(entry) = record { entry.body.len() } else { 0 });
        }
    }

    fn add_credit(&mut self, record_bytes: usize) {
        self.credit_ns += (CREDIT_PER_RECORD_NS + record_bytes as u64 * CREDIT_PER_BYTE_NS).min(CREDIT_THRESHOLD_NS);
    }

    /// Returns the delay after the iteration that began at `now_ns`, and resets the credit. Returns `None` after a
    /// recent read.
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
    /// Passes the delay to the host, at the end of an iteration.
    pub(crate) fn apply_batch_delay(&mut self) {
        let delay_ns = self.timing.batch_delay.take_delay_ns(
            self.timing.iteration_start().boot_ns,
            self.counters.reads + self.eventual_counters().eventual_reads,
        );
        // Deferred input cancels the delay. The host then returns to reading clients round-robin in small quotas.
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
