//! Memtable flushes: when to start them, and how they are ordered with the WAL.
//!
//! A flush starts for one of four reasons: the memtables exceed their budget, a memtable pins old WAL segments, a peer
//! needs newer tables, or dead data should be removed. Each flush also writes the shard's session table, at the same
//! index.

use crate::host::Host;
use crate::store::background::flush_schedule::FlushSchedule;
use crate::store::shard_state::ShardState;
use crate::store::slot::{ReplicaKey, Slot};
use crate::store::{Store, TaskResult};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId};

/// Maximum number of concurrent flushes per store.
const FLUSHES_MAX: usize = 2;
/// Delay before a tree's failed flush is retried, ns.
const FLUSH_RETRY_NS: u64 = 1_000_000_000;

impl<H: Host> Store<H> {
    /// Returns whether the memtables exceed their hard limit. The store then accepts no entries until flushes catch up.
    /// While the node is short of memory, the hard limit is the budget.
    pub(crate) fn is_memory_full(&self) -> bool {
        let limits = &self.config.limits;
        self.engine.memtable_bytes()
            > if self.memory.is_short() { limits.memtable_bytes } else { limits.memtable_bytes_max() }
    }

    /// Flushes the largest memtable if the memtables together exceed their budget.
    pub(crate) fn flush_for_memory(&mut self, now: Now) {
        if self.engine.memtable_bytes() <= self.config.limits.memtable_bytes || !self.can_start_flush() {
            return;
        }
        let eligible = self.shards.slots().filter(|&slot| self.is_flushable(now, slot));
        let largest = eligible.max_by_key(|&slot| self.shards[slot].tree.memtable_bytes());
        if let Some(slot) = largest {
            self.flush(slot);
        }
    }

    /// Flushes the trees that pin WAL segments beyond the retention. If there are none, follows the [`FlushSchedule`],
    /// which aims to prevent that case.
    pub(crate) fn flush_for_wal(&mut self, now: Now) {
        let retention = self.config.limits.wal_retention_bytes;
        let overdue = self.wal.storage.unflushed_beyond(retention);
        let any_overdue = !overdue.is_empty();
        for (shard, index) in overdue {
            self.background.cpu_throttle.boost(self.timing.iteration_start());
            if !self.flush_up_to(now, shard, index) {
                self.rewrite_unapplied_entries(shard, index);
            }
        }
        let Some(schedule) = FlushSchedule::new(retention, self.config.limits.segment_bytes, self.shards.len()) else {
            return;
        };
        let (end, mut pins) = (self.wal.storage.position(), self.wal.storage.oldest_unflushed());
        // Ignore trees that wait for a quorum or a snapshot. Neither more CPU nor other flushes would release their
        // WAL.
        pins.retain(|pin| {
            self.shards.slot(pin.shard).is_some_and(|slot| {
                self.shards[slot].maintenance.flushing || self.flush_would_release(now, slot, pin.index)
            })
        });
        let ages: Vec<u64> = pins.iter().map(|pin| end.saturating_sub(pin.position)).collect();
        self.background.cpu_throttle.set_flush_lag(schedule.flush_lag(&ages));
        let is_idle = !any_overdue && self.shards.iter().all(|state| !state.maintenance.flushing);
        if !is_idle || !schedule.is_due(&ages, end.saturating_sub(self.background.flush_position)) {
            return;
        }
        // Start at most one flush: the oldest tree that can be flushed.
        for (pin, age) in pins.iter().zip(ages) {
            if age < schedule.min_age_bytes || self.flush_up_to(now, pin.shard, pin.index) {
                return;
            }
        }
    }

    /// Flushes a tree so that compaction can remove dead data: the tree is idle, scans skip many of its entries, or an
    /// operator has asked. Only one such flush runs at a time, because trees tend to become idle together.
    pub(crate) fn flush_for_dead_data(&mut self, now: Now) {
        if self.lacks_space() || self.shards.iter().any(|state| state.maintenance.flushing) {
            return;
        }
        let is_due = |&slot: &Slot| {
            let ShardState { tree, maintenance, replica, .. } = &self.shards[slot];
            let is_requested = maintenance.manual.is_some_and(|step| step.wants_flush(replica.applied()));
            (is_requested || maintenance.activity.is_flush_due() || tree.needs_flush_for_scans())
                && self.is_flushable(now, slot)
        };
        if let Some(slot) = self.shards.slots().find(is_due) {
            self.flush(slot);
        }
    }

    /// Flushes a shard because a peer is waiting for its tables, and lifts the CPU throttle. The flush is skipped if it
    /// cannot start now, because the caller retries.
    pub(crate) fn flush_for_peer(&mut self, now: Now, slot: Slot) {
        self.background.cpu_throttle.boost(self.timing.iteration_start());
        if self.is_flushable(now, slot) && self.can_start_flush() {
            self.flush(slot);
        }
    }

    /// Flushes `shard` if that is possible now and releases the WAL entry at `index`. Returns whether a flush started.
    fn flush_up_to(&mut self, now: Now, shard: ShardId, index: u64) -> bool {
        let Some(slot) = self.shards.slot(shard) else { return false };
        let allowed = self.flush_would_release(now, slot, index) && self.can_start_flush();
        if allowed {
            self.flush(slot);
        }
        allowed
    }

    /// Returns whether the tree can be flushed now, and the flush would release the WAL entry at `index`.
    fn flush_would_release(&self, now: Now, slot: Slot, index: u64) -> bool {
        let state = &self.shards[slot];
        // During a repair, the WAL keeps entries that are already flushed. Flushing again would release nothing.
        let holds = state.replica.applied() >= index && state.tree.flushed().is_none_or(|at| at.index < index);
        holds && self.is_flushable(now, slot)
    }

    fn can_start_flush(&self) -> bool {
        self.shards.iter().filter(|state| state.maintenance.flushing).count() < FLUSHES_MAX
    }

    /// Returns whether the shard has unflushed entries and may start a flush now.
    fn is_flushable(&self, now: Now, slot: Slot) -> bool {
        let ShardState { tree, maintenance, replica, .. } = &self.shards[slot];
        let has_unflushed = tree.flushed().is_none_or(|at| at.index < replica.applied());
        !maintenance.flushing && replica.allows_flush() && has_unflushed && now.boot_ns >= maintenance.flush_from_ns
    }

    /// Freezes the memtable now, and writes it once its entries are durable in the WAL. Otherwise a crash could leave
    /// the tree ahead of the WAL, which recovery would mistake for an installed snapshot.
    fn flush(&mut self, slot: Slot) {
        self.background.flush_position = self.wal.storage.position();
        let state = &mut self.shards[slot];
        assert!(!state.maintenance.flushing, "a shard may run only one flush at a time");
        state.maintenance.flushing = true;
        let (key, at) = (state.key(), state.replica.flush_point());
        let records = state.replica.session_records();
        let index = at.index;
        assert!(index <= state.replica.applied(), "a flush point must not exceed the applied index");
        assert!(state.tree.flushed().is_none_or(|last| last.index < index), "flush points must increase");
        let flush = state.tree.flush(at, records);
        let mailbox = self.mailbox.clone();
        let task = self.throttled(async move {
            let result = flush.await;
            mailbox.post(TaskResult::Flushed { key, index, result });
        });
        self.wal.spawn_after_sync(&self.host, task);
    }

    pub(crate) fn on_flushed(&mut self, now: Now, key: ReplicaKey, index: u64, result: Result<(), StorageError>) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        assert!(self.shards[slot].maintenance.flushing, "a flush finished without being started");
        debug_assert!(index <= self.shards[slot].replica.applied(), "the applied index moved backward during a flush");
        self.shards[slot].maintenance.flushing = false;
        match result {
            Ok(()) => {
                self.counters.flushes += 1;
                self.background.no_space_until_ns = 0;
                self.observe_activity(now, slot);
                tracing::debug!(store = %self.config.id, shard = %key.shard, index, "flushed");
                self.update_flushed_index(slot);
                self.start_compaction(now);
            }
            Err(error) => {
                self.background.on_write_error(now, &error);
                self.skip_manual_compaction(slot, &format!("the flush failed: {error}"));
                self.shards[slot].maintenance.flush_from_ns = now.boot_ns + FLUSH_RETRY_NS;
                tracing::warn!(
                    "store {} cannot flush shard {}, and will try again: {error}; if this lasts, check the disk",
                    self.config.id,
                    key.shard
                );
            }
        }
    }
}
