//! Memtable flushes: when to start them, and how they are ordered with the WAL.
//!
//! A flush starts for one of four reasons: the memtables exceed their budget, a memtable pins old WAL segments, a peer
//! needs newer tables, or dead data should be removed. Each flush also writes the shard's session table or checkpoint,
//! at the same index.

use crate::host::Host;
use crate::store::background::flush_schedule::FlushSchedule;
use crate::store::shard_state::{ShardState, TreeState};
use crate::store::slot::{ReplicaKey, Slot};
use crate::store::{Store, TaskResult};
use ringkv_storage::disk::Disk;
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
        let largest =
            self.trees().filter(|state| is_flushable(now, state)).max_by_key(|state| state.tree.memtable_bytes());
        if let Some(key) = largest.map(ShardState::key) {
            self.flush(key);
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
        let Some(schedule) = FlushSchedule::new(retention, self.config.limits.segment_bytes, self.trees().count())
        else {
            return;
        };
        let (end, mut pins) = (self.wal.storage.position(), self.wal.storage.oldest_unflushed());
        // Ignore trees that wait for a quorum or a snapshot. Neither more CPU nor other flushes would release their
        // WAL.
        pins.retain(|pin| {
            self.tree(pin.shard).is_some_and(|state| state.maintenance.flushing || would_release(now, state, pin.index))
        });
        let ages: Vec<u64> = pins.iter().map(|pin| end.saturating_sub(pin.position)).collect();
        self.background.cpu_throttle.set_flush_lag(schedule.flush_lag(&ages));
        let is_idle = !any_overdue && self.trees().all(|state| !state.maintenance.flushing);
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
        if self.lacks_space() || self.trees().any(|state| state.maintenance.flushing) {
            return;
        }
        let is_due = |state: &&TreeState<_>| {
            let ShardState { tree, maintenance, replica, .. } = state;
            let is_requested = maintenance.manual.is_some_and(|step| step.wants_flush(replica.applied()));
            (is_requested || maintenance.activity.is_flush_due() || tree.needs_flush_for_scans())
                && is_flushable(now, state)
        };
        let due = self.trees().find(is_due).map(ShardState::key);
        if let Some(key) = due {
            self.flush(key);
        }
    }

    /// Flushes a shard because a peer is waiting for its tables, and lifts the CPU throttle. The flush is skipped if it
    /// cannot start now, because the caller retries.
    pub(crate) fn flush_for_peer(&mut self, now: Now, slot: Slot) {
        self.background.cpu_throttle.boost(self.timing.iteration_start());
        if is_flushable(now, &self.shards[slot]) && self.can_start_flush() {
            self.flush(self.shards[slot].key());
        }
    }

    /// Flushes `shard` if that is possible now and releases the WAL entry at `index`. Returns whether a flush started.
    fn flush_up_to(&mut self, now: Now, shard: ShardId, index: u64) -> bool {
        let state = self.tree(shard).filter(|state| would_release(now, state, index) && self.can_start_flush());
        state.map(ShardState::key).is_some_and(|key| {
            self.flush(key);
            true
        })
    }

    fn can_start_flush(&self) -> bool {
        self.trees().filter(|state| state.maintenance.flushing).count() < FLUSHES_MAX
    }

    /// Freezes the memtable now, and writes it once its entries are durable in the WAL. Otherwise a crash could leave
    /// the tree ahead of the WAL, which recovery would mistake for an installed snapshot.
    fn flush(&mut self, key: ReplicaKey) {
        // An eventual replica writes its tree before its entries go to the WAL.
        if self.eventual.states.contains_key(&key.shard) {
            self.submit_wal_batch();
        }
        self.background.flush_position = self.wal.storage.position();
        let Some(state) = self.tree_mut(key) else { return };
        assert!(!state.maintenance.flushing, "a shard may run only one flush at a time");
        state.maintenance.flushing = true;
        let (at, records) = (state.replica.flush_point(), state.replica.flush_records());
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
        let Some(state) = self.tree_mut(key) else { return };
        assert!(state.maintenance.flushing, "a flush finished without being started");
        debug_assert!(index <= state.replica.applied(), "the applied index moved backward during a flush");
        state.maintenance.flushing = false;
        match result {
            Ok(()) => {
                state.observe_activity(now);
                self.counters.flushes += 1;
                self.background.no_space_until_ns = 0;
                tracing::debug!(store = %self.config.id, shard = %key.shard, index, "flushed");
                match self.shards.slot_of(key) {
                    Some(slot) => self.update_flushed_index(slot),
                    None => self.on_eventual_flushed(key, index),
                }
                self.start_compaction(now);
            }
            Err(error) => {
                state.maintenance.flush_from_ns = now.boot_ns + FLUSH_RETRY_NS;
                self.background.on_write_error(now, &error);
                self.skip_manual_compaction(key, &format!("the flush failed: {error}"));
                tracing::warn!(
                    "store {} cannot flush shard {}, and will try again: {error}; if this lasts, check the disk",
                    self.config.id,
                    key.shard
                );
            }
        }
    }
}

/// Returns whether the shard has unflushed entries and may start a flush now.
fn is_flushable<D: Disk>(now: Now, ShardState { tree, maintenance, replica, .. }: &TreeState<D>) -> bool {
    let has_unflushed = tree.flushed().is_none_or(|at| at.index < replica.applied());
    !maintenance.flushing && replica.allows_flush() && has_unflushed && now.boot_ns >= maintenance.flush_from_ns
}

/// Returns whether the tree can be flushed now, and the flush would release the WAL entry at `index`.
fn would_release<D: Disk>(now: Now, state: &TreeState<D>, index: u64) -> bool {
    // During a repair, the WAL keeps entries that are already flushed. Flushing again would release nothing.
    let holds = state.replica.applied() >= index && state.tree.flushed().is_none_or(|at| at.index < index);
    holds && is_flushable(now, state)
}
