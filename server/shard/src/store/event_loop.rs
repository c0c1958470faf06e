//! One iteration of the event loop: the order of its stages, and the dispatch of [`Event`]s.
//!
//! The methods here only connect the handlers. `input` dispatches network input, `tasks` dispatches the results of
//! tasks, and `housekeeping` starts the work that no input asks for.

mod housekeeping;
mod input;
mod tasks;

use crate::handle::Transition;
use crate::store::Store;
use crate::store::handlers::event::{Event, Exit};
use crate::store::wal::Submission;
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_wire::ids::Now;

impl Store {
    /// Runs one iteration of the event loop. Returns the time at which the next one is due, boot ns.
    pub(super) fn run_once(&mut self) -> u64 {
        Activity::Input.enter();
        // Read the clock after taking the events, so that `now` is not earlier than any request. Leases rely on this.
        let events = self.net.take_events(&self.env.host);
        let now = self.env.now();
        if let Some(lag_ns) = self.env.timing.begin_iteration(now) {
            self.shards.set_loop_lag(lag_ns);
        }
        self.wal.update_disk_full(&mut self.counters);
        self.env.follow_memory_advice(now);
        self.net.conns.set_buffer_bytes(self.env.buffer_bytes());

        // Reads under a lease change no replica and no deadline, so the other stages would find nothing to do.
        let due_ns = self.env.timing.scheduled_wake_ns().min(self.throttle.next_deadline_ns());
        let keys_read = self.keys_read();
        let is_read_only = self.process_net_events(now, events)
            && now.boot_ns < due_ns
            && !self.has_work()
            && !self.handle.is_stopping();
        if !is_read_only {
            let input_cost = self.net.input_cost();
            if self.keys_read() > keys_read && self.has_write_work(now) {
                self.send_early_replies();
            }
            self.run_stages(now, input_cost);
        }

        // Send the output, and update the CPU share that applies until the next iteration.
        self.net().send_due_refusals(now);
        self.net.conns.send_buffered(&self.env.host);
        let awaits_job = self.snapshots.awaits_job || self.wal.is_disk_full();
        self.throttle.cpu.update_share(&self.env, self.counters.reads, awaits_job);
        debug_assert!(self.events.is_empty(), "an event must be dispatched in its own iteration");

        let end_ns = self.env.host.boot_ns();
        self.meter.on_replies_sent(end_ns);
        let until_ns = if is_read_only { due_ns.max(end_ns) } else { self.next_deadline_ns(end_ns) };
        debug_assert!(!is_read_only || until_ns <= self.next_deadline_ns(end_ns), "a read must not advance a deadline");
        self.env.timing.schedule_wake(until_ns);
        // Deferred input is no deadline of the stages, so the rest of a burst of reads skips them too.
        if self.net.has_deferred_input() { end_ns } else { until_ns }
    }

    /// Returns the number of keys that clients have read, in both modes.
    fn keys_read(&self) -> u64 {
        self.counters.reads + self.eventual.keys_read
    }

    /// Returns whether this iteration may append or apply entries. Writes that are only held cost no time.
    fn has_write_work(&self, now: Now) -> bool {
        self.wal.has_finished_batch()
            || self.wal.writes.next_release_ns() <= now.boot_ns
            || self.consensus.applying.is_behind()
            || !self.shards.dirty_slots().is_empty()
    }

    /// Sends the replies to reads before the iteration ends. No stage can take back a buffered reply.
    fn send_early_replies(&mut self) {
        self.net.spend(self.net.output_cost());
        self.net.conns.send_buffered(&self.env.host);
        self.meter.on_replies_sent(self.env.host.boot_ns());
        self.env.host.submit();
    }

    /// Runs the stages between the network input and the replies.
    #[inline(never)]
    fn run_stages(&mut self, now: Now, input_cost: usize) {
        let slice = self.env.config.limits.ingress_bytes;
        self.consensus.applying.begin(slice, input_cost);
        self.throttle.write.update_delay(&self.env);

        // Feed all inputs to the replicas.
        if self.wal.has_finished_batch() {
            Activity::Results.enter();
            self.on_wal_synced(now);
        }
        if !self.env.mailbox.is_empty() {
            Activity::Results.enter();
            self.on_task_results(now);
        }
        Activity::Writes.enter();
        self.writes().end_due_holds(now);
        self.release_writes(now, input_cost >= slice);
        self.tick(now);
        self.transactions().run_transactions(now);
        self.reads().submit_reads(now);
        if !self.shards.eventual.is_empty() {
            Activity::Eventual.enter();
        }
        self.eventual().run_eventual(now);

        // Carry out their effects, with one WAL batch for all shards.
        self.carry_out_effects(now);
        self.transactions().run_transactions(now);
        Activity::Housekeeping.enter();
        self.housekeeping(now);

        while let Some(reply) = self.throttle.write.pop_due(now.boot_ns) {
            let slot = self.shards.slot(reply.shard);
            self.replies().send_write_reply(slot, reply.reply_to, &reply.results);
        }
        self.net.links.send_buffered(now, &self.env.host);
        if self.wal.batches_in_flight() > 0 {
            // The loop starts its WAL writes when it begins to wait.
            Activity::WalWrite.enter();
        }
    }

    /// Returns whether a stage has input that no deadline announces.
    #[inline]
    fn has_work(&self) -> bool {
        !self.env.mailbox.is_empty()
            || !self.shards.dirty_slots().is_empty()
            || self.wal.has_finished_batch()
            || self.consensus.applying.is_behind()
            || self.consensus.transactions.has_work()
    }

    /// Returns the time at which the next iteration must run even if no event arrives, boot ns.
    fn next_deadline_ns(&mut self, now: u64) -> u64 {
        let tick = self.shards.next_tick_ns(now);
        let housekeeping =
            self.wal.next_maintenance_ns().min(self.env.timing.next_periodic_ns()).min(self.cluster.next_deadline_ns());
        let deadlines = [
            tick.unwrap_or(u64::MAX),
            self.net.links.next_deadline_ns(),
            self.wal.writes.next_deadline_ns(),
            self.snapshots.next_deadline_ns(),
            self.consensus.next_deadline_ns(),
            self.eventual.next_deadline_ns(),
            self.throttle.next_deadline_ns(),
            self.health.next_tick_ns,
            self.queries.watches.next_deadline_ns(),
            if self.env.failed.is_some() { u64::MAX } else { housekeeping },
            self.env.stop_by_ns.unwrap_or(u64::MAX),
        ];
        if self.has_work() { now } else { deadlines.into_iter().fold(u64::MAX, u64::min).max(now) }
    }

    /// Fires the timers that are due: reconnects, snapshot retries, held reads and Raft ticks.
    fn tick(&mut self, now: Now) {
        self.net().connect_links(now);
        self.snapshots().snapshot_tick(now);
        self.reads().tick_held_reads(now);
        if self.env.failed.is_none() {
            self.raft().tick_replicas(now);
        }
    }

    /// Carries out the effects of the Raft steps so far, and submits their records.
    fn carry_out_effects(&mut self, now: Now) {
        if self.consensus.applying.is_behind() {
            Activity::Apply.enter();
            self.apply().apply_deferred();
        }
        if !self.shards.dirty_slots().is_empty() {
            Activity::Apply.enter();
        }
        self.replication().drain_effects(now);
        // If applying has failed the store, the batch and its acknowledgments must be discarded.
        self.dispatch_events(now);
        self.submit_wal_batch();
    }

    /// Submits the records of all Raft and eventual replicas as one batch.
    fn submit_wal_batch(&mut self) {
        self.eventual().seal_eventual_entries();
        if !self.wal.has_queued() {
            return;
        }
        match Activity::WalWrite.run(|| self.wal.submit(&self.env)) {
            Submission::Started => self.throttle.cpu.mark_active(self.env.timing.iteration_start()),
            Submission::Empty(messages) => self.net().send_synced_messages(messages),
        }
    }

    /// Dispatches the events of the handlers, oldest first. An event may cause further ones.
    #[inline]
    fn dispatch_events(&mut self, now: Now) {
        while !self.events.is_empty() {
            for event in std::mem::take(&mut self.events) {
                self.on_event(now, event);
            }
        }
    }

    fn on_event(&mut self, now: Now, event: Event) {
        match event {
            Event::Failed(error) => self.fail(now, error),
            Event::RolledBack(witness) => {
                self.raft().stop_replicas(now);
                self.eventual().stop_eventual(now);
                self.cluster().on_rollback(witness);
            }
            Event::Diverged(key) => self.integrity().on_diverged(now, key, "its leader lacks a committed entry"),
            Event::Exit(exit) => self.exit = Some(exit),
            Event::MapApplied(map) => self.cluster().on_map_applied(now, map),
            Event::Sealed => self.cluster.wake(),
            // Only the cluster tick causes this event, and it sends the report itself.
            Event::GroupSettled { shard, revision } => self.cluster.reporter.on_settled(shard, revision),
            Event::EventualSettled { shard, revision } => {
                self.cluster.reporter.on_settled(shard, revision);
                self.cluster.wake();
            }
            Event::ReplicaDamaged => self.cluster.reporter.report_now(),
            Event::HintsDamaged => self.cluster.reconcile_again(),
            Event::CompactionRequested => self.shards.slots().for_each(|slot| self.raft().advance_log_time(now, slot)),
            Event::LargeInput(bytes) => {
                if let Some(lag_ns) = self.env.timing.expect_large_input(bytes) {
                    self.shards.set_loop_lag(lag_ns);
                }
                self.health.monitor.suspend(now.boot_ns, self.env.timing.held_until_ns());
            }
        }
    }

    /// Stops serving after a fatal storage error. The store must no longer acknowledge entries, lead or vote.
    fn fail(&mut self, now: Now, error: StorageError) {
        if self.env.failed.is_some() {
            return;
        }
        if error.displaced_path().is_some() {
            // The node reports the cause once for all stores, and exits.
            self.exit = Some(Exit::Displaced(error.clone()));
        } else {
            let cause =
                if let StorageError::Poisoned { cause } = &error { cause.to_string() } else { error.to_string() };
            tracing::error!(
                "store {} has stopped serving after a storage error: {cause}; check the disk; the store \
                 reopens by itself",
                self.env.config.id
            );
        }
        self.env.failed = Some(error);
        self.counters.failed += 1;
        self.env.failures.record(now.boot_ns);
        self.wal.close(&self.env);
        self.pins.remove_if(|_| true);
        self.handle.report(Transition::Failed);
        self.raft().stop_replicas(now);
        self.eventual().stop_eventual(now);
    }

    /// Returns whether a requested shutdown is complete: all work has drained, the store failed, or time ran out.
    pub(super) fn should_exit(&self) -> bool {
        let Some(deadline) = self.env.stop_by_ns else { return false };
        // A sole replica has no peer to transfer its leadership to.
        let leads = self.shards.iter().any(|s| s.replica.is_leader() && s.replica.has_peers());
        let busy = self.shards.trees().any(|s| s.maintenance.is_busy())
            || self.shards.iter().any(|s| s.replica.is_busy())
            || self.disk_reads.tasks.total() > 0
            || self.consensus.applying.is_behind()
            || self.integrity.lineage.unsaved_change().is_some_and(|change| change.is_urgent)
            || self.eventual.has_requests();
        let idle = self.wal.is_idle() && !leads && !busy && !self.throttle.write.has_delayed_replies();
        idle || self.env.failed.is_some() || self.env.host.boot_ns() >= deadline
    }

    /// Lets the recovered replicas take their first steps.
    pub(super) fn start(&mut self, now: Now) {
        self.wal.measure_space(&self.env, now);
        self.background().update_wal_retention(now);
        self.cluster().follow_map();
        self.background().follow_dropped_keyspaces();
        self.eventual().start_recovered_eventual(now);
        self.replication().restore_commits(now);
        self.integrity().start_lineage(now);
        let map = self.env.config.map.clone();
        self.cluster().offer_map(map);
        self.dispatch_events(now);
    }
}
