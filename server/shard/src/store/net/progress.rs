//! Progress messages, which keep timeouts from firing while a store is busy.
//!
//! - A client whose request waits in a queue or behind a transfer keeps waiting. A retry would only add to the load.
//! - A peer lengthens its election timeouts. An event loop copies a large value or applies a large transaction
//!   without yielding, and sends no heartbeat meanwhile.

use crate::store::handlers::NetHandler;
use crate::store::handlers::event::Event;
use ringkv_core::commit_time::CommitTime;
use ringkv_core::leadership::Fitness;
use ringkv_wire::ids::Now;

/// Uncommitted bytes of the shards that a store leads, above which their replication may delay a request noticeably.
const REPLICATING_BYTES: usize = 256 << 10;
/// The commit time above which a write may outlast a client's attempt timeout, ns.
const SLOW_NS: u64 = 100_000_000;
/// Bytes of partially received messages above which the ordinary election timeout may be too short.
const LARGE_BYTES: usize = 3 << 20;
/// A store yields between messages, so more partially received bytes than about one value block it no longer.
const COPIED_BYTES_MAX: usize = 15_000_000;
/// A condition or a step of a transaction costs as much CPU time as this many bytes of a large value.
const ITEM_COST_BYTES: usize = 1_500;
/// Minimum interval between two announcements to the peers, ns. The loop lag halves every 500 ms.
const ANNOUNCE_INTERVAL_NS: u64 = 200_000_000;

impl NetHandler<'_> {
    /// Reports progress to the clients whose input is deferred or still arriving, or whose requests may wait for the
    /// replication of a large one or for a slow majority. With `has_slow_request`, all clients that await a reply
    /// get a report.
    pub(crate) fn report_progress(&mut self, now: Now, has_slow_request: bool) {
        if self.env.has_fault && self.is_dispensable() {
            return;
        }
        let led = self.shards.iter().map(|state| &state.replica).filter(|replica| replica.is_leader());
        let uncommitted_bytes: usize = led.map(|replica| replica.uncommitted_bytes()).sum();
        // A store with a faulty link takes all of its peers for faulty. They may be sound, and serve a retry at once.
        let may_be_the_cause = self.env.has_fault && self.is_without_leaders();
        let is_slow = self.env.commit_time > CommitTime::from_ns(SLOW_NS) && !may_be_the_cause;
        let to_waiting = has_slow_request || is_slow || uncommitted_bytes > REPLICATING_BYTES;
        self.net.conns.report_progress(now, to_waiting, |conn| self.net.ingress.holds_input_of(conn));
    }

    /// Returns whether this store leads nothing, and each of its eventual shards has another owner without a fault.
    fn is_dispensable(&self) -> bool {
        let has_fault = |store| self.env.unfit_peers.get(&store).is_some_and(Fitness::has_fault);
        let is_substitute = |store| store != self.env.config.id && !has_fault(store);
        let mut eventual = self.shards.eventual.keys().filter_map(|&shard| self.env.map.shard(shard));
        self.is_without_leaders() && eventual.all(|it| it.stores().any(is_substitute))
    }

    fn is_without_leaders(&self) -> bool {
        !self.shards.iter().any(|state| state.replica.is_leader())
    }

    /// Tells the peers that this store begins a transaction of `items` conditions and steps, if that takes long.
    pub(crate) fn announce_transaction(&mut self, now: Now, items: usize) {
        if items * ITEM_COST_BYTES > LARGE_BYTES {
            self.announce(now, items * ITEM_COST_BYTES);
            // The work begins in this iteration.
            self.net.links.send_buffered(now, &self.env.host);
            self.env.host.submit();
        }
    }

    /// Tells the peers that this store is receiving messages of `bytes` bytes in total, if that is a lot.
    pub(crate) fn announce_large_input(&mut self, now: Now, bytes: usize) {
        self.announce(now, bytes.min(COPIED_BYTES_MAX));
    }

    fn announce(&mut self, now: Now, bytes: usize) {
        let (announced_ns, announced_bytes) = self.net.announcement;
        if bytes > LARGE_BYTES && (now.boot_ns >= announced_ns + ANNOUNCE_INTERVAL_NS || bytes > 2 * announced_bytes) {
            self.net.announcement = (now.boot_ns, bytes);
            self.net.links.send_progress(bytes as u64);
            self.events.push(Event::LargeInput(bytes as u64));
        }
    }
}
