//! The measurements of a store, in a form that a node can sum over its stores.
//!
//! The event loop keeps plain counters and histograms, without locks or atomics.
//! [`StoreHandle::metrics`](crate::handle::StoreHandle::metrics) copies them between two iterations.

mod histogram;

pub use histogram::{BOUNDS_US, Histogram};

use crate::counters::CounterMap;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// The kind of a request. A request is one batch of keys for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Gets in strong keyspaces, at any read level.
    Read,
    /// Puts and deletes in strong keyspaces.
    Write,
    /// A batch of writes with at least one command.
    Command,
    /// One page of a scan.
    Scan,
    /// Gets in an eventual keyspace.
    EventualRead,
    /// Updates in an eventual keyspace.
    EventualWrite,
    /// Watch polls, administration, and requests that were not decoded. Only their errors are reported.
    Other,
}

impl Operation {
    /// The operations whose latency is reported.
    pub const TIMED: [Operation; 6] =
        [Self::Read, Self::Write, Self::Command, Self::Scan, Self::EventualRead, Self::EventualWrite];

    /// Returns the operation's name in metrics and in the status reply.
    pub fn name(self) -> &'static str {
        ["read", "write", "command", "scan", "eventual_read", "eventual_write", "other"][self as usize]
    }
}

/// The reasons for rejecting a request, in the order of [`OperationTotals::errors`].
pub const ERROR_REASONS: [&str; 8] =
    ["redirect", "busy", "disk_full", "unavailable", "unknown_outcome", "expired", "invalid", "over_limit"];

/// Returns the position in [`ERROR_REASONS`] of a rejection with `status`.
pub(crate) fn error_reason(status: Status) -> usize {
    match status {
        Status::NotLeader | Status::Moved => 0,
        Status::Busy | Status::Locked => 1,
        Status::DiskFull => 2,
        Status::StoreFailed | Status::Unreadable | Status::Starting | Status::NoQuorum | Status::ContextAhead => 3,
        Status::ParticipantDown => 3,
        Status::Unknown => 4,
        Status::Expired | Status::ExpiryWindow | Status::RetryUnsafe => 5,
        Status::OverLimit => 7,
        _ => 6,
    }
}

/// The requests of one [`Operation`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationTotals {
    /// One observation per request that was not rejected, from the start of the iteration that decoded it to the end
    /// of the iteration that sent its reply.
    pub latency: Histogram,
    /// The rejected requests, for each of [`ERROR_REASONS`].
    pub errors: [u64; ERROR_REASONS.len()],
    /// The keys that were read or written. A scan counts its rows, and a command counts as 1.
    pub keys: u64,
}

/// The values that only grow while a store is open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The requests, indexed by [`Operation`].
    pub operations: [OperationTotals; Operation::TIMED.len() + 1],
    /// One observation per WAL batch, from its submission until the event loop learns that it is durable.
    pub wal_fsync: Histogram,
    /// The store's [counters](crate::counters), and those of its engine.
    pub counters: CounterMap,
    /// The keys that were read and written in each keyspace. Under heavy load they are estimates from a sample.
    pub keyspaces: BTreeMap<KeyspaceId, [u64; 2]>,
}

impl Totals {
    /// Adds what one store has counted between its measurements `old` and `new`. No value of `self` decreases.
    pub fn add_growth(&mut self, old: &Totals, new: &Totals) {
        for (sum, (old, new)) in self.operations.iter_mut().zip(old.operations.iter().zip(&new.operations)) {
            sum.latency.add_growth(&old.latency, &new.latency);
            add_growth(&mut sum.errors, &old.errors, &new.errors);
            sum.keys += new.keys.saturating_sub(old.keys);
        }
        self.wal_fsync.add_growth(&old.wal_fsync, &new.wal_fsync);
        for (id, new) in &new.keyspaces {
            add_growth(self.keyspaces.entry(*id).or_default(), old.keyspaces.get(id).unwrap_or(&[0; 2]), new);
        }
        for (name, new) in &new.counters {
            *self.counters.entry(name).or_default() += new.saturating_sub(old.counters.get(name).map_or(0, |n| *n));
        }
    }
}

fn add_growth(sums: &mut [u64], old: &[u64], new: &[u64]) {
    sums.iter_mut().zip(old.iter().zip(new)).for_each(|(sum, (old, new))| *sum += new.saturating_sub(*old));
}

macro_rules! gauges {
    ($($(#[doc = $doc:literal])* $name:ident: $combine:ident,)*) => {
        /// The values that describe the present state of a store, or of several stores.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Gauges {
            $($(#[doc = $doc])* pub $name: u64,)*
        }

        impl Gauges {
            /// Combines the gauges of two stores. Amounts are summed, and lags and ages take the maximum.
            #[must_use]
            pub fn merge(self, other: Gauges) -> Gauges {
                Gauges { $($name: self.$name.$combine(other.$name),)* }
            }
        }
    };
}

gauges! {
    /// Inbound connections of clients and administration.
    client_connections: saturating_add,
    /// Inbound connections of other stores.
    peer_connections: saturating_add,
    /// The decaying maximum of the event loop's lag.
    loop_lag_ns: max,
    /// The time for which the oldest WAL batch in flight has waited.
    wal_wait_ns: max,
    /// Size of the WAL's files.
    wal_bytes: saturating_add,
    /// Size of the table files.
    table_bytes: saturating_add,
    /// Compaction debt.
    debt_bytes: saturating_add,
    /// The most sorted runs in one tree.
    sorted_runs: max,
    /// The WAL that a store may keep at present, which grows while a voter is away.
    wal_retention_bytes: saturating_add,
    /// 1 from the start until the replicas have caught up, and all possible rebuilds have ended.
    rebuilding: max,
    /// 1 if the disk lacks space.
    disk_full: max,
    /// Memory of the memtables.
    memtable_bytes: saturating_add,
    /// Pins of read snapshots.
    pins: saturating_add,
    /// Memory of the flushed memtables that pins keep.
    pinned_memory_bytes: saturating_add,
    /// Size of the obsolete tables that pins keep.
    pinned_disk_bytes: saturating_add,
    /// Memory of the block cache.
    cache_bytes: saturating_add,
    /// Memory of the tables' indexes and filters.
    index_bytes: saturating_add,
    /// Memory of the Raft logs.
    raft_bytes: saturating_add,
    /// Memory of the session tables.
    session_bytes: saturating_add,
    /// Raft replicas.
    raft_replicas: saturating_add,
    /// Raft replicas that vote in their groups.
    voters: saturating_add,
    /// 1 if one of the `voters` has known a leader within [`SILENCE_NS`].
    has_recent_leader: max,
    /// Raft replicas that lead.
    leaders: saturating_add,
    /// 1 if a replica leads the meta group.
    leads_meta: max,
    /// Raft replicas that know no leader.
    leaderless: saturating_add,
    /// Leaders with a voter that has been silent for [`SILENCE_NS`] or needs a snapshot.
    under_replicated: saturating_add,
    /// The most committed entries that a voter of one of the leaders lacks.
    follower_lag_entries: max,
    /// The most committed entries that a replica has not applied.
    apply_lag_entries: max,
    /// Estimated live keys of the leaders.
    leader_keys: saturating_add,
    /// The age of the oldest lock that a transaction holds at one of the leaders.
    oldest_lock_age_ms: max,
    /// Leaders that refuse requests for some keys, because the outcome of the transaction that locks them is overdue.
    stuck_lock_shards: saturating_add,
    /// Snapshots being sent or received.
    snapshots: saturating_add,
    /// Replicas of either kind with known corruption.
    corrupt_replicas: saturating_add,
    /// Eventual replicas.
    eventual_replicas: saturating_add,
    /// The longest time since an eventual replica was known to have the writes of all other owners.
    anti_entropy_age_ms: max,
    /// Objects that are held as hints.
    hints: saturating_add,
    /// Size of the hints.
    hint_bytes: saturating_add,
}

/// The time after which a follower or a leader counts as missing, ns. An election normally takes much less.
pub const SILENCE_NS: u64 = 3_000_000_000;

/// One measurement of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreMetrics {
    /// The time at which the store opened, boot ns. After a reset it changes, and `totals` start again from 0.
    pub opened_ns: u64,
    /// The fatal storage error that has stopped the store from serving, if any.
    pub failure: Option<String>,
    /// Whether the store's files are corrupt, so that it hosts nothing until the meta leader resets it.
    pub is_awaiting_reset: bool,
    /// The cause of each of the store's conditions.
    pub conditions: Vec<ringkv_wire::store_status::Cause>,
    /// The counts since the store opened.
    pub totals: Totals,
    /// The present state.
    pub gauges: Gauges,
    /// The stretches of the store's thread. Unlike `totals`, they outlast a reset.
    pub stalls: Option<ringkv_wire::store_status::Stalls>,
    /// The store's share of each keyspace's size. The shares of all stores add up to the size.
    pub keyspace_bytes: BTreeMap<KeyspaceId, u64>,
}
