//! Memtable flushes: when to start them, and how they are ordered with the WAL.
//!
//! A flush starts for one of four reasons: the memtables exceed their budget, a memtable pins old WAL segments, a peer
//! needs newer tables, or dead data should be removed. Each flush also writes the shard's session table or checkpoint,
//! at the same index.

mod schedule;

use self::schedule::FlushSchedule;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::FlushHandler;
use crate::store::shard_state::{ReplicaKey, ShardState, Slot, TreeState};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId};

/// Maximum number of concurrent flushes per store.
const FLUSHES_MAX: usize = 2;
/// A tree with more frozen memtables is due for a flush. Each pin freezes one, and a lookup probes them all.
const FROZEN_MAX: usize = 4;
/// Delay before a tree's failed flush is retried, ns.
const FLUSH_RETRY_NS: u64 = 1_000_000_000;

impl FlushHandler<'_> {
    /// Picks the largest memtable if the memtables together exceed their budget.
    pub(super) fn pick_for_memory(&self, now: Now) -> Option<ReplicaKey> {
        let limit_bytes = self.wal.memtable_limit_bytes(&self.env.config.limits);
        if self.env.engine.memtable_bytes() as u64 <= limit_bytes || !self.can_start_flush() {
            return None;
        }
        let largest = self
            .shards
            .trees()
            .filter(|state| is_flushable(now, state))
            .max_by_key(|state| state.tree.memtables().bytes());
        largest.map(ShardState::key)
    }

    /// Picks a tree whose flush lets compaction remove dead data: the tree is idle, scans skip many of its entries, or
    /// an operator has asked. Only one such flush runs at a time, because trees tend to become idle together.
    pub(super) fn pick_for_dead_data(&self, now: Now) -> Option<ReplicaKey> {
        if self.shards.trees().any(|state| state.maintenance.flushing) || self.wal.is_space_claimed(self.env) {
            return None;
        }
        let is_due = |state: &&TreeState| {
            let ShardState { tree, maintenance, replica, .. } = state;
            let is_requested = maintenance.manual.is_some_and(|step| step.wants_flush(replica.applied()));
            let is_useful = maintenance.activity.is_flush_due()
                || maintenance.removals.wants_flush
                || tree.memtables().needs_flush_for_scans()
                || tree.memtables().frozen_count() > FROZEN_MAX;
            (is_requested || (is_useful && !self.wal.is_congested(now))) && is_flushable(now, state)
        };
        self.shards.trees().find(is_due).map(ShardState::key)
    }

    /// Flushes a shard because a peer is waiting for its tables, and lifts the CPU throttle. The flush is skipped if it
    /// cannot start now, because the caller retries.
    pub(super) fn flush_for_peer(&mut self, now: Now, slot: Slot) {
        self.throttle.cpu.boost(self.env.timing.iteration_start());
        self.try_flush(now, slot);
    }

    /// Flushes the sealed parent of a split. It waits for no other flush, because its keys are unavailable meanwhile.
    pub(super) fn flush_sealed(&mut self, now: Now, slot: Slot) {
        self.throttle.cpu.boost(self.env.timing.iteration_start());
        if is_flushable(now, &self.shards[slot]) {
            self.start_flush(self.shards[slot].key());
        }
    }

    /// Starts a flush at the applied index if that is possible now. Returns whether it was.
    pub(super) fn try_flush(&mut self, now: Now, slot: Slot) -> bool {
        let can_start = is_flushable(now, &self.shards[slot]) && self.can_start_flush();
        if can_start {
            self.start_flush(self.shards[slot].key());
        }
        can_start
    }

    fn can_start_flush(&self) -> bool {
        self.shards.trees().filter(|state| state.maintenance.flushing).count() < FLUSHES_MAX
            && !self.wal.is_space_claimed(self.env)
    }

    /// Picks `shard` if it can be flushed now, and the flush releases the WAL entry at `index`.
    pub(super) fn pick_to_release(&self, now: Now, shard: ShardId, index: u64) -> Option<ReplicaKey> {
        self.shards
            .tree(shard)
            .filter(|state| would_release(now, state, index) && self.can_start_flush())
            .map(ShardState::key)
    }

    /// Measures the flush lag, and picks the tree that the [`FlushSchedule`] wants next. The schedule pauses if
    /// `any_overdue` tree already pins WAL segments beyond the retention.
    pub(super) fn pick_by_schedule(&mut self, now: Now, any_overdue: bool) -> Option<ReplicaKey> {
        let limits = &self.env.config.limits;
        let schedule =
            FlushSchedule::new(limits.wal_retention_bytes, limits.segment_bytes, self.shards.trees().count())?;
        let end = self.wal.storage.position();
        let mut pins = self.wal.storage.oldest_unflushed();
        // Ignore trees that wait for a quorum or a snapshot. Neither more CPU nor other flushes would release their
        // WAL.
        pins.retain(|pin| {
            let state = self.shards.tree(pin.shard);
            state.is_some_and(|state| state.maintenance.flushing || would_release(now, state, pin.index))
        });
        let ages: Vec<u64> = pins.iter().map(|pin| end.saturating_sub(pin.position)).collect();
        self.throttle.cpu.set_flush_lag(schedule.flush_lag(&ages));
        let is_idle = !any_overdue && self.shards.trees().all(|state| !state.maintenance.flushing);
        if !is_idle || !schedule.is_due(&ages, end.saturating_sub(self.wal.flush_position)) {
            return None;
        }
        let mut old_enough = pins.iter().zip(ages).take_while(|(_, age)| *age >= schedule.min_age_bytes);
        old_enough.find_map(|(pin, _)| self.pick_to_release(now, pin.shard, pin.index))
    }

    /// Freezes the memtable now, and writes it once its entries are durable in the WAL. Otherwise a crash could leave
    /// the tree ahead of the WAL, which recovery would mistake for an installed snapshot.
    pub(super) fn start_flush(&mut self, key: ReplicaKey) {
        self.wal.flush_position = self.wal.storage.position();
        let Some(state) = self.shards.tree_mut(key) else { return };
        assert!(!state.maintenance.flushing, "a shard may run only one flush at a time");
        state.maintenance.flushing = true;
        state.maintenance.removals.peak_bytes = 0;
        state.maintenance.removals.wants_flush = false;
        let at = state.replica.flush_point();
        let records = state.replica.flush_records();
        let index = at.index;
        assert!(index <= state.replica.applied(), "a flush point must not exceed the applied index");
        assert!(state.tree.levels().flushed().is_none_or(|last| last.index < index), "flush points must increase");
        let flush = state.tree.flush(at, records);
        let job = async move { TaskResult::Flushed { key, index, result: flush.await } };
        self.wal.spawn_after_sync(&self.env.host, self.throttle.cpu.throttled(self.env, job));
    }

    /// Records the end of a flush. A failed flush is repeated after a delay.
    pub(super) fn finish_flush(&mut self, now: Now, key: ReplicaKey, index: u64, result: &Result<(), StorageError>) {
        let is_sealed = self.shards.slot_of(key).is_some_and(|slot| self.shards[slot].replica.seal().is_some());
        let Some(state) = self.shards.tree_mut(key) else { return };
        assert!(state.maintenance.flushing, "a flush finished without being started");
        debug_assert!(index <= state.replica.applied(), "the applied index moved backward during a flush");
        state.maintenance.flushing = false;
        match result {
            Ok(()) => {
                state.observe_activity(now);
                self.counters.flushes += 1;
                self.wal.on_space_available();
                tracing::debug!(store = %self.env.config.id, shard = %key.shard, index, "flushed");
            }
            Err(error) => {
                state.maintenance.flush_from_ns = now.boot_ns + FLUSH_RETRY_NS;
                self.wal.on_table_error(now, error);
                if is_sealed {
                    let needed_bytes = state.tree.memtables().bytes() as u64;
                    let retry_ns = self.wal.on_split_error(self.env, now, error, needed_bytes);
                    state.maintenance.flush_from_ns = retry_ns;
                }
                tracing::warn!(
                    "store {} cannot flush shard {}, and will try again: {error}; if this lasts, check the disk",
                    self.env.config.id,
                    key.shard
                );
            }
        }
    }
}

/// Returns whether the shard has unflushed entries and may start a flush now.
fn is_flushable(now: Now, ShardState { tree, maintenance, replica, .. }: &TreeState) -> bool {
    let has_unflushed = tree.levels().flushed().is_none_or(|at| at.index < replica.applied());
    !maintenance.flushing && replica.allows_flush() && has_unflushed && now.boot_ns >= maintenance.flush_from_ns
}

/// Returns whether the tree can be flushed now, and the flush would release the WAL entry at `index`.
fn would_release(now: Now, state: &TreeState, index: u64) -> bool {
    // During a repair, the WAL keeps entries that are already flushed. Flushing again would release nothing.
    let holds = state.replica.applied() >= index && state.tree.levels().flushed().is_none_or(|at| at.index < index);
    holds && is_flushable(now, state)
}
