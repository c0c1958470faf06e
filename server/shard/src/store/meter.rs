//! Measures a store's requests: latency, errors, load per replica, and hot keys.
//!
//! A request costs a few additions and no clock read. The meter only notes each reply, and times all replies of an
//! iteration with the clock read that follows the iteration anyway. Nothing here influences what the store does.
//! `report` turns the measurements into [`StoreMetrics`](crate::metrics::StoreMetrics) and status fields.

mod disk;
mod hot_keys;
mod keyspace_load;
mod report;
mod status;

pub(super) use self::disk::Leftovers;
pub(super) use self::hot_keys::Access;

use self::disk::DiskMeter;
use self::hot_keys::HotKeys;
use self::keyspace_load::KeyspaceLoads;
use crate::counters::CounterMap;
use crate::metrics::{Operation, Totals, error_reason};
use crate::store::background::ReplicaSizes;
use crate::store::net::ReplyTo;
use ringkv_core::raft::RaftCounters;
use ringkv_wire::ids::{KeyspaceId, Now, ShardId};
use ringkv_wire::status::Status;
use std::cell::Cell;

/// The measurements of one replica.
#[derive(Default)]
pub(super) struct ReplicaMeter {
    /// The keys that clients have read and written at this replica, indexed by [`Access`].
    accesses: [u64; 2],
    /// The last estimate of the live keys, with its time in boot ns.
    keys: Cell<Option<(u64, u64)>>,
    /// The first time at which a report found that the eventual replica had not pulled from all owners, boot ns.
    unagreed_since_ns: Cell<Option<u64>>,
    pub(super) sizes: ReplicaSizes,
}

/// The measurements of one store.
pub(super) struct Meter {
    opened_ns: u64,
    /// Its `counters` have only the counts of deleted Raft replicas.
    totals: Totals,
    /// The replies of this iteration: the operation, the arrival in boot ns, and the number of such replies in a row.
    replies: Vec<(Operation, u64, u64)>,
    hot_keys: HotKeys,
    /// The last periodic tick at which a voter knew a leader or the store had no voter, boot ns.
    leader_seen_ns: Option<u64>,
    pub(super) disk: DiskMeter,
}

impl Meter {
    pub(super) fn new(now: Now) -> Meter {
        let mut meter = Meter {
            opened_ns: now.boot_ns,
            totals: Totals::default(),
            replies: Vec::new(),
            hot_keys: HotKeys::new(now.boot_ns),
            leader_seen_ns: None,
            disk: DiskMeter::default(),
        };
        // A store without replicas then has the same counters as any other.
        meter.keep_raft_counters(RaftCounters::default());
        meter
    }

    /// Counts a reply that is not a rejection.
    #[inline]
    pub(super) fn count_reply(&mut self, reply_to: ReplyTo) {
        match self.replies.last_mut() {
            Some((op, received_ns, count)) if (*op, *received_ns) == (reply_to.op, reply_to.received_ns) => *count += 1,
            _ => self.replies.push((reply_to.op, reply_to.received_ns, 1)),
        }
    }

    pub(super) fn count_rejection(&mut self, op: Operation, status: Status) {
        self.totals.operations[op as usize].errors[error_reason(status)] += 1;
    }

    #[inline]
    pub(super) fn count_keys(&mut self, op: Operation, count: usize) {
        self.totals.operations[op as usize].keys += count as u64;
    }

    /// Counts an access to each of the `count` `keys`, for the load of `replica` and for the hot keys.
    #[inline]
    pub(super) fn count_accesses<'k>(
        &mut self,
        (shard, replica): (ShardId, &mut ReplicaMeter),
        access: Access,
        count: usize,
        keys: impl Iterator<Item = (KeyspaceId, &'k [u8])>,
    ) {
        replica.accesses[access as usize] += count as u64;
        self.hot_keys.record(shard, access, count, keys);
    }

    /// Counts keys that are not passed to [`Meter::count_accesses`]: those of transactions and scans.
    pub(super) fn count_in_keyspace(&mut self, keyspace: KeyspaceId, access: Access, count: usize) {
        self.hot_keys.keyspaces.add(keyspace, access, count);
    }

    pub(super) fn keyspace_loads(&mut self) -> &mut KeyspaceLoads {
        &mut self.hot_keys.keyspaces
    }

    pub(super) fn count_wal_sync(&mut self, duration_ns: u64) {
        self.totals.wal_fsync.record(duration_ns, 1);
    }

    /// Times the replies that have just gone to the host.
    pub(super) fn on_replies_sent(&mut self, now_ns: u64) {
        for (op, received_ns, count) in self.replies.drain(..) {
            self.totals.operations[op as usize].latency.record(now_ns.saturating_sub(received_ns), count);
        }
        self.hot_keys.tick(now_ns);
    }

    /// Keeps the counts of a replica that is being deleted, so that the store's counters do not decrease.
    pub(super) fn keep_raft_counters(&mut self, counters: RaftCounters) {
        for (name, count) in counters.named() {
            *self.totals.counters.entry(name).or_default() += count;
        }
    }

    /// Returns the counts of the deleted Raft replicas.
    pub(super) fn kept_counters(&self) -> &CounterMap {
        &self.totals.counters
    }
}
