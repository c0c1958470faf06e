//! HEADER NEEDED.

use crate::host::Host;
use crate::store::background::flush_schedule::FlushSchedule;
use crate::store::shard_state::ShardState;
use crate::store::slot::Slot;
use crate::store::{Store, TaskResult};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{Now, ShardId};

/// Flushes of one store that may run at once.
const FLUSHES_MAX: usize = 2;
/// A failed flush is tried again after this, ns.
const FLUSH_RETRY_NS: u64 = 1_000_000_000;

impl<H: Host> Store<H> {
    /// The memtables are far beyond their budget: nothing more is taken in until flushes catch up.
    pub(crate) fn is_memory_full(&self) -> bool {
        self.engine.memtable_bytes() > self.config.limits.memtable_bytes_max()
    }

    /// Flushes the largest memtable when all of them together are over their budget.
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

    /// Flushes what keeps old log segments from being reused; before it comes to that, the tree whose turn it is.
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
        // No haste, and no flush of another tree, helps one that waits for a majority or for tables.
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
        for (pin, age) in pins.iter().zip(ages) {
            if age < schedule.min_age_bytes || self.flush_up_to(now, pin.shard, pin.index) {
                return;
            }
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

    /// Flushes a tree that holds an entry, if it may be; whether it does.
    fn flush_up_to(&mut self, now: Now, shard: ShardId, index: u64) -> bool {
        let Some(slot) = self.shards.slot(shard) else { return false };
        let allowed = self.flush_would_release(now, slot, index) && self.can_start_flush();
        if allowed {
            self.flush(slot);
        }
        allowed
    }

    /// Whether a tree can be flushed now, so that the log needs this entry no more.
    fn flush_would_release(&self, now: Now, slot: Slot, index: u64) -> bool {
        let state = &self.shards[slot];
        // Of a tree that awaits tables the log keeps what is flushed: to do it again would give nothing back.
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

    /// Freezes the memtable now and writes it once the log holds durably what is in it: a tree ahead of its log would look
    /// like an installed snapshot.
    fn flush(&mut self, slot: Slot) {
        self.background.flush_position = self.wal.storage.position();
        let state = &mut self.shards[slot];
        assert!(!state.maintenance.flushing, "a shard may run only one flush at a time");
        state.maintenance.flushing = true;
        let (shard, at) = (state.shard, state.replica.flush_point());
        let records = state.replica.session_records();
        let index = at.index;
        assert!(index <= state.replica.applied(), "a flush point must not exceed the applied index");
        assert!(state.tree.flushed().is_none_or(|last| last.index < index), "flush points must increase");
        let flush = state.tree.flush(at, records);
        let mailbox = self.mailbox.clone();
        self.wal.spawn_after_sync(
            &self.host,
            self.throttled(async move {
                let result = flush.await;
                mailbox.post(TaskResult::Flushed { shard, index, result });
            }),
        );
    }

    pub(crate) fn on_flushed(&mut self, now: Now, shard: ShardId, index: u64, result: Result<(), StorageError>) {
        let Some(slot) = self.shards.slot(shard) else { return };
        assert!(self.shards[slot].maintenance.flushing, "a flush finished without being started");
        debug_assert!(index <= self.shards[slot].replica.applied(), "the applied index moved backward during a flush");
        self.shards[slot].maintenance.flushing = false;
        match result {
            Ok(()) => {
                self.counters.flushes += 1;
                self.shards[slot].maintenance.last_flush_ns = now.boot_ns;
                tracing::debug!(store = %self.config.id, %shard, index, "flushed");
                self.update_flushed_index(slot);
                self.start_compaction(now);
            }
            Err(error) => {
                self.shards[slot].maintenance.flush_from_ns = now.boot_ns + FLUSH_RETRY_NS;
                tracing::warn!(store = %self.config.id, %shard, %error, "flush failed; tried again");
            }
        }
    }
}
