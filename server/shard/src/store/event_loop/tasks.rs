//! Dispatches the results of spawned tasks.

use crate::host::HostExt;
use crate::store::Store;
use crate::store::env::mailbox::TaskResult;
use crate::store::shard_state::ReplicaKey;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::Now;

/// The time after which an iteration leaves further results to the next one, ns. A host may start a task within
/// `spawn`, so one result can cause the next, and a queue of scans would keep the store from its sockets.
const RESULTS_NS_MAX: u64 = 250_000;

impl Store {
    pub(super) fn on_task_results(&mut self, now: Now) {
        // The results that are already there are all taken, so that the mailbox cannot fall behind.
        let mut earlier = 0..self.env.mailbox.len();
        let until_ns = now.boot_ns + RESULTS_NS_MAX;
        while (earlier.next().is_some() || self.env.host.boot_ns() < until_ns)
            && let Some(task) = self.env.mailbox.pop()
        {
            // A fast disk could use up a small reserve between two health ticks.
            let has_written =
                matches!(task, TaskResult::Flushed { .. } | TaskResult::Compacted { .. } | TaskResult::Snapshot(_));
            if has_written && self.env.failed.is_none() {
                self.wal.measure_space(&self.env, now);
            }
            match task {
                TaskResult::DiskRead(done) => self.reads().on_disk_read(done),
                TaskResult::Loaded { key, result } => self.apply().on_loaded(key, result),
                TaskResult::Preflight { key, result } => self.writes().on_preflight(now, key, &result),
                TaskResult::Fetched { key, to, entries } => self.raft().on_entries_fetched(now, key, to, entries),
                TaskResult::Flushed { key, index, result } => self.after_flush(now, key, index, result),
                TaskResult::Compacted { key, compacted } => self.after_compaction(now, key, compacted),
                TaskResult::WalMaintained { result } => match self.wal.on_maintained(&self.env, now, result) {
                    Ok(()) => self.survey_replicas(now),
                    Err(error) => self.fail(now, error),
                },
                TaskResult::MapSaved { files, result } => {
                    let result = result.inspect_err(|error| self.wal.on_table_error(now, error));
                    if self.cluster().on_map_saved(now, files, result) {
                        self.on_new_map(now);
                    }
                }
                TaskResult::MetaLoaded { term, result } => self.cluster().on_meta_loaded(now, term, result),
                TaskResult::RecordsRead(read) => self.queries().on_records_read(now, *read),
                TaskResult::TimersRead(read) => self.raft().on_timers_read(now, *read),
                TaskResult::TimersReplaced(shard) => self.raft().delete_obsolete_timers(now, shard),
                TaskResult::Swept(page, next) => self.raft().on_page_swept(now, *page, next),
                TaskResult::Replica(task) => {
                    self.reconciler().on_replica_task_result(now, task);
                    self.integrity().follow_record(now);
                }
                TaskResult::Snapshot(task) => self.snapshots().on_snapshot_task_result(now, task),
                TaskResult::Scan(task) => self.queries().on_scan_task_result(now, task),
                TaskResult::Transaction(task) => self.transactions().on_transaction_task_result(now, *task),
                TaskResult::Eventual(task) => self.eventual().on_eventual_task_result(now, *task),
                TaskResult::Scrubbed { key, next, bytes } => {
                    self.raft().check_tree(key);
                    self.background().on_scrubbed(next, bytes);
                }
                TaskResult::Warmed { key, bytes } => {
                    if self.env.failed.is_none() {
                        self.raft().check_tree(key);
                    }
                    self.background().on_warmed(bytes);
                }
                TaskResult::Rechecked { key, result } => self.background().on_rechecked(now, key, result),
                TaskResult::BallastChanged { bytes } => self.wal.on_ballast_changed(now, bytes),
                TaskResult::Integrity(task) => self.integrity().on_integrity_task_result(now, *task),
                TaskResult::WalClosed => {}
                TaskResult::Measured(measured) => self.background().on_measured(now, measured),
                TaskResult::Leftovers(leftovers) => self.meter.disk.on_leftovers(now, leftovers),
                TaskResult::ReplayRead { key, result } => self.apply().on_replay_read(key, result),
            }
            // The next result must see a failure that this one has caused.
            self.dispatch_events(now);
        }
    }

    /// Runs the follow-up actions of the batches that have become durable. A WAL error is fatal for the store.
    pub(super) fn on_wal_synced(&mut self, now: Now) {
        while let Some(result) = self.wal.pop_finished() {
            let batch = match result {
                Ok(batch) => batch,
                Err(error) => return self.fail(now, error),
            };
            self.meter.count_wal_sync(*self.health.synced_ns.insert(now.boot_ns.saturating_sub(batch.submitted_ns)));
            let lag_ns = self.env.timing.loop_lag_ns();
            self.wal.writes.window.on_synced(now.boot_ns, batch.submitted_ns, batch.bytes, lag_ns);
            self.net().send_synced_messages(batch.messages);
            for task in batch.tasks {
                self.env.host.spawn(task);
            }
            // Each handler ignores the replicas of the other kind.
            for (key, persist_seq) in batch.persist_seqs {
                self.raft().on_persisted(now, key, persist_seq);
                self.eventual().on_eventual_durable(now, key, persist_seq);
            }
            self.dispatch_events(now);
        }
    }

    /// Ends a flush. Its entries may now leave the WAL, and its table may make a compaction due.
    fn after_flush(&mut self, now: Now, key: ReplicaKey, index: u64, result: Result<(), StorageError>) {
        if !self.shards.contains(key) {
            return;
        }
        self.pins.on_flushed(key.shard);
        self.flushes().finish_flush(now, key, index, &result);
        if let Err(error) = result {
            return self.background().on_manual_flush_failed(now, key, &error);
        }
        match self.shards.slot_of(key) {
            Some(slot) => self.snapshots().update_flushed_index(slot),
            None => self.eventual().on_eventual_flushed(key, index),
        }
        self.background().start_compaction(now);
    }

    /// Ends a compaction and starts the next one. A corrupt tree is marked first, so that it is not picked again.
    fn after_compaction(&mut self, now: Now, key: ReplicaKey, compacted: Result<bool, StorageError>) {
        if !self.shards.contains(key) {
            return;
        }
        let has_failed = compacted.as_ref().inspect_err(|error| self.wal.on_table_error(now, error)).is_err();
        self.background().on_compacted(now, key, compacted);
        if has_failed {
            self.raft().check_tree(key);
        }
        self.background().start_compaction(now);
    }

    /// Passes a map that has become durable to all parts. The links come first, because the replicas may use them.
    fn on_new_map(&mut self, now: Now) {
        self.cluster().follow_map();
        self.background().follow_dropped_keyspaces();
        self.eventual().follow_map_in_eventual(now);
        self.cluster().announce_map();
    }
}
