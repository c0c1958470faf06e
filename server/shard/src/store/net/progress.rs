//! Progress messages, which keep timeouts from firing while a store handles large values.
//!
//! - A client whose request is delayed by a transfer keeps waiting. A retry would only add a copy to the slow link.
//! - A peer lengthens its election timeouts. An event loop copies a large value several times without yielding, and
//!   sends no heartbeat meanwhile.

use crate::host::Host;
use crate::store::Store;
use ringkv_wire::ids::Now;

/// Uncommitted bytes of the shards that a store leads, above which their replication may delay a request noticeably.
const REPLICATING_BYTES: usize = 256 << 10;
/// Bytes of partially received messages above which the ordinary election timeout may be too short.
const LARGE_BYTES: usize = 3 << 20;
/// The time for which each byte of a large message may block an event loop on a slow machine, ns.
const BLOCKING_NS_PER_BYTE: u64 = 20;
/// Minimum interval between two announcements to the peers, ns. The loop lag halves every 500 ms.
const ANNOUNCE_INTERVAL_NS: u64 = 200_000_000;

impl<H: Host> Store<H> {
    /// Reports progress to the clients that are uploading a large request, or whose requests may wait for the
    /// replication of one.
    pub(crate) fn report_progress(&mut self, now: Now) {
        let led = self.shards.iter().filter(|state| state.replica.is_leader());
        let uncommitted_bytes: usize = led.map(|state| state.replica.uncommitted_bytes()).sum();
        self.net.conns.report_progress(now, uncommitted_bytes > REPLICATING_BYTES);
    }

    /// Tells the peers that this store is receiving messages of `bytes` bytes in total, if that is a lot.
    pub(crate) fn announce_large_input(&mut self, now: Now, bytes: usize) {
        if bytes > LARGE_BYTES && now.boot_ns >= self.net.next_announcement_ns {
            self.net.next_announcement_ns = now.boot_ns + ANNOUNCE_INTERVAL_NS;
            self.net.links.send_progress(bytes as u64);
            self.expect_large_input(bytes as u64);
        }
    }

    /// Lengthens the election and check-quorum timeouts, because this store or a peer is about to process `bytes`.
    pub(super) fn expect_large_input(&mut self, bytes: u64) {
        if let Some(lag_ns) = self.timing.raise_lag(bytes.saturating_mul(BLOCKING_NS_PER_BYTE)) {
            self.shards.set_loop_lag(lag_ns);
        }
    }
}
