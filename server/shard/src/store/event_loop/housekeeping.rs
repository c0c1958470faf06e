//! Starts the work that is due by time or by the state of the WAL and the memtables.

use crate::store::Store;
use crate::store::handlers::event::Exit;
use crate::store::shard_state::ReplicaKey;
use ringkv_core::commit_time::Timeout;
use ringkv_wire::ids::Now;

/// Maximum duration of a graceful shutdown. The store uses it to transfer leaderships and to finish pending work.
const HANDOVER: Timeout = Timeout { min_ms: 1_000, commits: 4 };
/// The node waits 10 s for its stores.
const HANDOVER_NS_MAX: u64 = 5_000_000_000;

impl Store {
    /// Starts the background and periodic work that is due, and advances a requested shutdown.
    pub(super) fn housekeeping(&mut self, now: Now) {
        self.cluster().check_credentials(now);
        if self.env.failed.is_none() {
            if now.boot_ns >= self.cluster.next_deadline_ns() {
                self.cluster_tick(now);
            }
            if self.wal.maintain(&self.env, now, self.background.is_compacting_manually()) {
                self.survey_replicas(now);
            }
            if let Some(key) = self.flushes().pick_for_memory(now) {
                self.flush_tree(key);
            }
            if self.env.timing.take_periodic_tick(now) {
                self.periodic_tick(now);
            }
        } else if now.boot_ns >= self.env.failures.reopen_ns()
            && !self.env.mailbox.has_tasks()
            && !self.handle.is_stopping()
        {
            // A write of an earlier task could otherwise reach the recovered files.
            self.exit.get_or_insert(Exit::Reopen);
        }
        if now.boot_ns >= self.health.next_tick_ns {
            let lag_ns = self.env.timing.take_peak_lag_ns();
            let has_meta_leader = self.cluster.reporter.has_leader();
            self.integrity().integrity_tick(now, has_meta_leader);
            self.use_accepted_links(now);
            self.health().health_tick(now, lag_ns);
            self.env.commit_time = self.health().commit_time();
            self.env.fit_commit_time = self.health.monitor.commit_time();
            self.env.undelivered_ns = self.cluster.reporter.undelivered_ns;
            self.env.has_fault = self.health.monitor.has_fault();
            self.env.unfit_peers = self.health.monitor.unfit_peers();
            self.env.backlogged_peers = self.health.monitor.backlogged_peers();
            self.env.lost_peers = self.health.monitor.lost_peers(self.env.map.settings.replace_after_ms);
        }
        if self.handle.is_stopping() {
            if self.env.stop_by_ns.is_none() {
                self.env.stop_by_ns = Some(now.boot_ns + HANDOVER.ns(self.env.commit_time).min(HANDOVER_NS_MAX));
                self.record_commits();
                self.integrity.lineage.on_shutdown(self.wal.storage.durable_batch());
                self.integrity().follow_record(now);
            }
            self.health().transfer_all_leaderships(now);
        }
        self.queries().run_watch_polls(now);
        self.queries().answer_lock_waiters(now);
        self.dispatch_events(now);
        // The calls above may have stepped replicas. Their effects must not wait for the next input.
        if !self.shards.dirty_slots().is_empty() {
            self.carry_out_effects(now);
        }
    }

    /// Runs the reconcilers and sends the meta messages. No WAL record may be queued, because a
    /// deletion must follow all records of its replica.
    fn cluster_tick(&mut self, now: Now) {
        self.cluster().begin_tick(now);
        let is_changing = self.reconciler().reconcile_replicas(now) | self.membership().reconcile_groups(now);
        // The report of this tick includes the shards that have just settled.
        self.dispatch_events(now);
        self.cluster().end_tick(now, is_changing);
    }

    fn periodic_tick(&mut self, now: Now) {
        self.shards.set_loop_lag(self.env.timing.decay_lag());
        let has_slow_request = self.consensus.transactions.has_slow_request(now) || self.env.has_read_queue();
        self.net().report_progress(now, has_slow_request);
        self.consensus.transactions.log_stuck_locks(now, self.env.config.id, &self.env.map);
        self.note_leader_contact(now);
        self.eventual().find_removed_values();
        self.shards.trees_mut().for_each(|state| state.observe_activity(now));
        self.eventual().check_eventual_damage(now);
        self.background().scrub_tick(now);
        self.background().recheck_tick(now);
        self.background().start_warming();
        self.disk_use_tick(now);
        self.background().measure_sizes(now);
        self.meter.keyspace_loads().tick(now.boot_ns, &self.env.map);
        self.counters.stalled_clients_closed += self.net.conns.close_stalled(&self.env.host, now);

        // The replay of a repair may apply a map or fail.
        self.snapshots().repair_tick(now);
        self.dispatch_events(now);
        self.health().balance_leaders(now);
        self.raft().propose_time_advances(now);
        self.shards.slots().for_each(|slot| self.raft().propose_watch_settings(now, slot));
        self.shards.slots().for_each(|slot| self.raft().read_due_timers(now, slot));
        for slot in self.shards.slots() {
            let shard = self.shards[slot].shard;
            self.raft().sweep_tick(now, slot);
            self.raft().delete_obsolete_timers(now, shard);
        }
        self.record_commits();

        self.integrity().integrity_periodic_tick(now);
        self.cluster().cluster_periodic_tick(now);
        for (shard, id) in self.integrity.lineage.record().stopped() {
            self.pins.remove_if(|pin| pin.replica == ReplicaKey { shard, id });
        }
        self.pins.tick(&self.env, self.wal.lacks_space(&self.env), &mut self.counters);
        self.reconciler().delete_unused_files();
        if let Err(error) = self.wal.storage.check_files().and_then(|()| self.env.engine.check_files()) {
            self.fail(now, error);
        }
    }

    fn record_commits(&mut self) {
        if !self.wal.is_disk_full() {
            self.replication().queue_commit_records();
            // The records must reach the WAL before the deletion of a replica can.
            self.submit_wal_batch();
        }
    }

    /// Starts the work that depends on the state of the WAL.
    pub(super) fn survey_replicas(&mut self, now: Now) {
        self.counters.replicas_surveyed += (self.shards.len() + self.shards.eventual.len()) as u64;
        self.wal.update_disk_full(&mut self.counters);
        // The retention and the idleness decide which segments the flushes must release.
        self.background().update_wal_retention(now);
        self.background().advance_manual_compaction(now);
        // The WAL has the first claim on the limited number of flushes.
        self.flush_for_wal(now);
        if let Some(key) = self.flushes().pick_for_dead_data(now) {
            self.flush_tree(key);
        }
        self.background().start_compaction(now);
        self.raft().compact_raft_logs(now);
    }

    /// Flushes the trees that pin WAL segments beyond the retention. If there are none, follows the flush schedule,
    /// which aims to prevent that case.
    fn flush_for_wal(&mut self, now: Now) {
        let retention_bytes = self.env.config.limits.wal_retention_bytes.min(self.wal.space.retention_bytes);
        let overdue = self.wal.storage.unflushed_beyond(retention_bytes);
        for &(shard, index) in &overdue {
            self.throttle.cpu.boost(now);
            match self.flushes().pick_to_release(now, shard, index) {
                Some(key) => self.flush_tree(key),
                None => self.raft().rewrite_unapplied_entries(shard, index),
            }
        }
        if let Some(key) = self.flushes().pick_by_schedule(now, !overdue.is_empty()) {
            self.flush_tree(key);
        }
    }

    fn flush_tree(&mut self, key: ReplicaKey) {
        // An eventual replica writes its tree before its entries go to the WAL, and the flush must wait for them.
        if self.shards.eventual.contains_key(&key.shard) {
            self.submit_wal_batch();
        }
        self.flushes().start_flush(key);
    }
}
