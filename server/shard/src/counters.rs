//! Event counters of a store, since it was opened. `kvctl status --counters` shows them and the simulator sums them.

use ringkv_core::raft::RaftCounters;
use ringkv_storage::wal::{RecoveryReport, WalStats};
use std::collections::BTreeMap;

/// Counters by name. Names are unique, and values never decrease while the store is open.
pub type CounterMap = BTreeMap<&'static str, u64>;

ringkv_core::counters! {
    /// The counters that the event loop maintains. They never decrease.
    StoreCounters:

    /// Keys read.
    reads,
    /// The part of `reads` that found its block neither in a memtable nor in the block cache.
    reads_from_disk,
    /// Keys that a disk read task or a validation looked up, after the lookup in memory.
    /// Bytes of values that replies shared with a memtable or the block cache, instead of copying them.
    reply_bytes_shared,
    /// Reads that waited for an entry to advance log time, because they found a key whose TTL had run out.
    reads_awaiting_expiry,
    /// Commands that this store evaluated, on all its replicas.
    commands,
    /// The part of `commands` that wrote nothing, because a condition or a step failed.
    commands_aborted,
    /// Retries that were answered with the recorded abort of their command.
    aborts_repeated,
    /// Transactions that this store has coordinated and committed.
    transactions_committed,
    /// Such transactions that wrote nothing, because a condition or a step failed.
    transactions_failed,
    /// Attempts that a coordinator started again, after a lock conflict or the expiry of a key.
    transaction_conflicts,
    /// Attempts that a coordinator gave up, so that their clients had to retry.
    transactions_abandoned,
    /// Raft entries with records of transactions that the store has proposed as a leader.
    transaction_entries,
    /// Messages of two-phase commit to other shards.
    transaction_messages,
    /// Parts of transactions that this store evaluated, on all its replicas.
    parts_prepared,
    /// Times that a plain request waited for the locks of a transaction.
    transaction_lock_waits,
    /// Keys and operations that were refused, because a transaction kept them locked.
    keys_refused_as_locked,
    /// Requests of read-only transactions to confirm their reads.
    validations,
    /// The part of `validations` in which a key may have changed.
    validations_failed,
    /// Times that applying waited for keys to be read from disk.
    apply_loads,
    /// Keys that were read again, because a flush had made the earlier result unusable.
    apply_loads_invalidated,
    /// Times that a replica stopped applying, because a command needed a corrupt block.
    apply_corruptions,
    /// Replicas that have applied the entry that starts a split. A restart may count a replica again.
    shards_sealed,
    /// Children of a split that were filled from the parent on this store.
    splits_installed,
    /// Compactions that were started to remove the keys of the sibling from a table of the parent.
    inherited_table_rewrites,
    /// Handshakes that were refused for their credential, and requests that were refused for lack of a right.
    access_denied,
    /// Times that a leader transferred its leadership or stepped down, because another replica would lead better.
    leaders_yielded,
    /// Trees whose tables were readable again after an error, so that they needed no repair.
    corruptions_cleared,
    /// Pages that were read for scans.
    scan_pages,
    /// Rows in `scan_pages`.
    scan_rows,
    /// Scan pages that the event loop read from memory, without a task.
    scan_pages_in_place,
    /// Watch polls that were answered.
    watch_polls,
    /// The part of `watch_polls` whose changes were no longer kept.
    watch_polls_compacted,
    /// Tasks that read change records from disk for a poll.
    watch_disk_reads,
    /// Expiries of keys that replicas have added to change logs.
    expiries_recorded,
    /// Rows of change logs that sweeps have deleted, or written again with a new expiry.
    rows_swept,
    /// Requests of lock waiters that were answered.
    lock_waits,
    /// Times that a leader paused a shard's writes for a read snapshot.
    holds,
    /// The part of `holds` that ended by their timeout.
    holds_expired,
    /// Write requests that waited for the end of a hold.
    writes_held,
    /// Pins that replicas have taken.
    pins_taken,
    /// Pins whose lease has ended.
    pins_expired,
    /// Pins that were dropped within their lease, to free memory, disk space or a place for another pin.
    pins_evicted,
    /// The part of `reads` that a follower served.
    follower_reads,
    /// Bounded reads of one shard that a follower held until it had proven its freshness, or had given up.
    follower_reads_held,
    /// Stale reads of one shard that a replica refused, because it had no proof or no complete, intact state.
    follower_reads_refused,
    /// Read indexes that followers on this store have requested from their leaders.
    read_index_requests,
    /// Table bytes that were read to fill the block cache.
    cache_warmed_bytes,
    /// Client connections that were closed because they held buffers without progress while memory was short.
    stalled_clients_closed,
    /// Write operations answered in a write reply, including duplicates.
    writes,
    /// Raft entries with client writes that the store has proposed as a leader.
    write_entries,
    /// Group commits for which a write waited, so that more could join it.
    group_commits_delayed,
    /// Write replies that the throttle delayed because flushes or compactions were lagging.
    writes_throttled,
    /// Requests, or per-shard parts of them, that were rejected for any reason.
    rejected,
    /// Rejections because this store does not lead the shard. A few accompany every leader change.
    redirects,
    /// Rejections for overload: of the memtables, the WAL, a connection, disk reads or a session table. Single
    /// operations that the session table rejects as busy also count.
    busy,
    /// Calls that clients have refused for overload while they waited for this store, by their own reports.
    refused_by_clients,
    /// Rejections because the disk is full.
    disk_full_rejected,
    /// Writes that were proposed before the leader lost its leadership. The outcome is unknown, and the client retries.
    unknown_outcomes,
    /// Retried operations that were answered from the session table instead of being executed again.
    duplicates,
    /// Operations rejected because their expiry had passed or was too far ahead, due to a late retry or a wrong client
    /// clock.
    expired,
    /// Operations rejected because their client had already abandoned their sequence number.
    stale_sequence,
    /// Operations rejected because a copy of their client, such as a cloned VM, had used their sequence number.
    identity_conflicts,
    /// Event-loop iterations that deferred client input to a later iteration.
    ingress_deferred,
    /// Times that a replica left committed entries to a later event-loop iteration.
    applies_deferred,
    /// Visits of replicas by WAL maintenance, which looks for due flushes and compactions.
    replicas_surveyed,
    /// Appends that a follower dropped, because its WAL, memtables, disk or apply queue had no room.
    appends_dropped,
    /// Authorized requests of any kind.
    requests,
    /// Messages that violate the protocol.
    bad_frames,
    /// Chunks of input that were ignored because the store had already closed their connection.
    received_after_close,
    /// Memtable flushes completed.
    flushes,
    /// Compactions completed.
    compactions,
    /// Keys that could not be read from disk, usually because of corruption.
    unreadable,
    /// Trees found to be corrupt.
    corruptions_found,
    /// Corrupt trees that were replaced with a peer's tables.
    corruptions_repaired,
    /// Stale trees that were deleted, because a snapshot did not fit beside them.
    stale_trees_discarded,
    /// Snapshots that a peer has begun to fetch, or has resumed after a reconnect.
    snapshots_sent,
    /// Snapshots installed.
    snapshots_installed,
    /// Incoming snapshots that were aborted or superseded.
    snapshots_interrupted,
    /// Table bytes sent in snapshot transfers, including repeated chunks.
    snapshot_bytes_sent,
    /// Table bytes received in snapshot transfers, without duplicates.
    snapshot_bytes_received,
    /// Times that the WAL could not allocate its next segment.
    disk_full,
    /// Times that a disk-full condition ended.
    disk_full_cleared,
    /// 1 if a fatal storage error stopped the store from serving, otherwise 0.
    failed,
    /// Newer cluster maps that the store has made durable.
    maps_installed,
    /// Passes over all shards that the store has made as the meta leader.
    controller_passes,
    /// 1 if a peer has shown that the store has lost writes that it had synced. Otherwise 0.
    rollbacks_detected,
    /// Raft replicas stopped because they differ from the majority of their shard, or are an older copy.
    replicas_diverged,
    /// Key ranges hashed to compare replicas.
    ranges_verified,
    /// The time that this took, including waits for the disk and the CPU, µs.
    verification_us,
    /// Replicas created.
    replicas_created,
    /// Replicas deleted while the store was running.
    replicas_deleted,
    /// Raft configurations that the store has appended as a leader.
    configurations_proposed,
    /// 1 if recovery truncated an incomplete tail of the WAL, which is normal after a crash. Otherwise 0.
    wal_tails_truncated,
    /// Entries that recovery found in the WAL after the flush points of their trees.
    entries_replayed,
}

impl StoreCounters {
    /// Creates the initial counters from the report of WAL recovery.
    pub(crate) fn from_recovery(report: &RecoveryReport) -> StoreCounters {
        StoreCounters { wal_tails_truncated: u64::from(report.truncated_at.is_some()), ..StoreCounters::default() }
    }
}

/// Combines the counters of a store, its WAL and its replicas. The replicas' counters are summed.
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
        let store = StoreCounters { writes: 7, ..StoreCounters::default() };
        let wal = WalStats::default();
        let raft = RaftCounters { elections_won: 2, ..RaftCounters::default() };
        let all = named(&store, &wal, [raft, raft].into_iter());
        assert_eq!((all["writes"], all["elections_won"]), (7, 4));
        assert_eq!(all.len(), store.named().count() + wal.named().len() + raft.named().count());
    }
}
