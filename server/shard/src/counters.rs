//! What a store has counted since it was opened: shown by `kvctl status --counters`, added up by the simulator.

use ringkv_core::raft::RaftCounters;
use ringkv_storage::wal::{RecoveryReport, WalStats};
use std::collections::BTreeMap;

/// Counters by name. A name appears once; all values only grow while a store is open.
pub type CounterMap = BTreeMap<&'static str, u64>;

macro_rules! counters {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// What the loop of a store counts itself. All only grow.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct StoreCounters {
            $($(#[doc = $doc])* pub $name: u64,)*
        }

        impl StoreCounters {
            /// Each with its name.
            pub fn named(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }
        }
    };
}

counters! {
    /// Keys read.
    reads,
    /// Operations written and answered.
    writes,
    /// Answers to writes that waited, because flushes or merges were behind.
    writes_throttled,
    /// Requests refused as a whole, for whatever reason.
    rejected,
    /// Of these: sent to a store that does not lead the shard. Some with every change of leaders.
    redirects,
    /// Of these: refused for want of memory, of room on the connection or in the session table. The store is overloaded.
    busy,
    /// Of these: refused because the disk is full.
    disk_full_rejected,
    /// Of these: proposed, and then the leader was lost; the client asks again.
    unknown_outcomes,
    /// Retried operations that were answered from the session table: they ran once, some time before.
    duplicates,
    /// Operations refused because their expiry had passed, or lay too far ahead: clients' clocks, or late retries.
    expired,
    /// Operations refused because their client has given them up.
    stale_sequence,
    /// Turns that left some of what clients sent to the next one.
    ingress_deferred,
    /// Messages that break the protocol.
    bad_frames,
    /// Bytes that came on a connection which the store had given up, by the piece: ignored.
    received_after_close,
    /// Memtables flushed to a table.
    flushes,
    /// Merges of a tree's tables.
    compactions,
    /// Keys that could not be read because the bytes at rest are damaged.
    unreadable,
    /// Trees found damaged.
    corruptions_found,
    /// Of these: replaced by the tables of a peer.
    corruptions_repaired,
    /// Snapshots offered to followers that the log no longer reaches.
    snapshots_sent,
    /// Snapshots installed.
    snapshots_installed,
    /// Snapshots that this store wanted and did not get to the end of.
    snapshots_interrupted,
    /// Times that the log found no space for its next segment.
    disk_full,
    /// Times that there was space again.
    disk_full_cleared,
    /// Times that the log failed and the store stopped serving: 0 or 1.
    failed,
    /// Admissions to the cluster, at the first boot: 0 or 1.
    admitted,
    /// Opened behind an unfinished tail of the log, which was cut: 0 or 1. Usual after a crash.
    wal_tails_truncated,
    /// Entries found in the log at opening that the tables did not hold: applied again.
    entries_replayed,
}

impl StoreCounters {
    /// What opening the log found.
    pub(crate) fn from_recovery(report: &RecoveryReport) -> StoreCounters {
        StoreCounters { wal_tails_truncated: u64::from(report.truncated_at.is_some()), ..StoreCounters::default() }
    }
}

/// The counters of a store, of its log, and of its replicas together.
pub(crate) fn named(store: &StoreCounters, wal: &WalStats, rafts: impl Iterator<Item = RaftCounters>) -> CounterMap {
    let mut all: CounterMap = store.named().chain(wal.named()).collect();
    for raft in rafts {
        for (name, n) in raft.named() {
            *all.entry(name).or_default() += n;
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_names_are_unique_and_replicas_are_summed() {
        let (store, wal) = (StoreCounters { writes: 7, ..StoreCounters::default() }, WalStats::default());
        let raft = RaftCounters { elections_won: 2, ..RaftCounters::default() };
        let all = named(&store, &wal, [raft, raft].into_iter());
        assert_eq!((all["writes"], all["elections_won"]), (7, 4));
        assert_eq!(all.len(), store.named().count() + wal.named().len() + raft.named().len());
    }
}
