//! The apply queue: committed entries that wait behind a command whose keys are being read from disk, or for the
//! slice of the next iteration.
//!
//! Only this shard's applying waits. Raft, reads and the other shards go on.

use super::expiry::current_timers;
use super::load::{LoadResult, LoadedKeys, sort_and_merge, wanted_keys};
use super::sweep::swept_rows;
use super::transactions::prepared_commands;
use super::{Batch, Blocked};
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use crate::store::slice::Budget;
use ringkv_storage::error::StorageError;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::msg::watch::{DueTimers, Sweep};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::Record;
use std::collections::VecDeque;

/// Size of the queued entries above which the replica accepts no new ones.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// A longer queue does not wait for a slice, so that slicing never makes a queue full.
const DEFERRED_BYTES_MAX: usize = QUEUE_BYTES_MAX / 4;
/// A task also reads the keys of the entries behind the first, until it has this number of keys or entries.
const LOOKAHEAD_KEYS: usize = 256;
/// The same limit for the bytes of values that the task may have to keep.
const LOOKAHEAD_BYTES: usize = 4 << 20;

/// The progress of applying, for all replicas of a store.
#[derive(Default)]
pub(crate) struct Applying {
    pub(super) budget: Budget,
    /// The replicas whose queues wait for a slice, in round-robin order.
    deferred: VecDeque<ReplicaKey>,
}

impl Applying {
    /// Starts an iteration whose input has taken `input_cost` of `slice`.
    pub(crate) fn begin(&mut self, slice: usize, input_cost: usize) {
        self.budget.begin_applying(slice, input_cost, !self.deferred.is_empty());
    }

    #[inline]
    pub(crate) fn is_behind(&self) -> bool {
        !self.deferred.is_empty()
    }
}

/// The committed entries after the applied index. The queue is empty unless an entry is blocked or deferred.
#[derive(Default)]
pub(crate) struct ApplyQueue {
    /// Each entry with the token of its local proposal, or 0.
    entries: VecDeque<(Entry, u64)>,
    bytes: usize,
    /// The token of the task that is reading keys.
    loading: Option<u64>,
    pub(super) loaded: LoadedKeys,
}

impl ApplyQueue {
    fn push(&mut self, entry: Entry, token: u64) {
        self.bytes += entry.encoded_bytes();
        self.entries.push_back((entry, token));
    }

    pub(crate) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the encoded size of the entries.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the replica must refuse proposals and appends. Raft's limits cover only uncommitted entries.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes > QUEUE_BYTES_MAX
    }
}

impl ApplyHandler<'_> {
    /// Like [`Self::apply_or_queue`], but leaves the writes of clients to a later iteration once the slice is spent.
    pub(super) fn apply_within_slice(&mut self, slot: Slot, entry: Entry, token: u64) {
        let key = self.shards[slot].key();
        if self.should_defer(slot, &entry) && self.shards[slot].replica.apply_queue.entries.is_empty() {
            self.shards[slot].replica.apply_queue.push(entry, token);
            self.defer(slot);
        } else {
            self.apply_or_queue(slot, entry, token);
        }
        let is_long = self.shards[slot].replica.apply_queue.bytes > DEFERRED_BYTES_MAX;
        if is_long && self.consensus.applying.deferred.contains(&key) {
            self.run_apply_queue(slot);
        }
    }

    /// Returns whether `entry` should wait for the next slice. Recovery and the replay after a repair never do.
    #[inline]
    fn should_defer(&self, slot: Slot, entry: &Entry) -> bool {
        let replica = &self.shards[slot].replica;
        self.consensus.applying.budget.is_spent()
            && entry.kind == EntryKind::Operations
            && entry.index > replica.recovered_commit
            && !replica.repair.apply_paused
            && replica.apply_queue.bytes <= DEFERRED_BYTES_MAX
    }

    fn defer(&mut self, slot: Slot) {
        let key = self.shards[slot].key();
        let deferred = &mut self.consensus.applying.deferred;
        if !deferred.contains(&key) {
            deferred.push_back(key);
            self.counters.applies_deferred += 1;
        }
    }

    /// Continues with the entries that earlier slices have left.
    pub(crate) fn apply_deferred(&mut self) {
        while !self.consensus.applying.budget.is_spent()
            && let Some(key) = self.consensus.applying.deferred.pop_front()
        {
            if let Some(slot) = self.shards.slot_of(key) {
                self.run_apply_queue(slot);
            }
        }
    }

    /// Applies the entry that follows the applied and the queued ones, or adds it to the queue.
    pub(super) fn apply_or_queue(&mut self, slot: Slot, entry: Entry, token: u64) {
        let is_first = self.shards[slot].replica.apply_queue.entries.is_empty();
        let blocked = match is_first.then(|| self.try_apply(slot, &entry, token)) {
            Some(Ok(())) => return,
            tried => tried.and_then(Result::err),
        };
        self.shards[slot].replica.apply_queue.push(entry, token);
        blocked.into_iter().for_each(|blocked| self.unblock(slot, blocked));
    }

    /// Applies queued entries until one must wait. Does nothing while a task reads keys or replaces the tree.
    pub(in crate::store::consensus) fn run_apply_queue(&mut self, slot: Slot) {
        let replica = &self.shards[slot].replica;
        let queue = &replica.apply_queue;
        if queue.entries.is_empty() || queue.loading.is_some() || replica.installing || replica.is_stopped() {
            return;
        }
        // Reads may be waiting for these entries.
        self.shards.mark_dirty(slot);
        while let Some((entry, token)) = self.shards[slot].replica.apply_queue.entries.front().cloned() {
            if self.should_defer(slot, &entry) {
                return self.defer(slot);
            }
            if let Err(blocked) = self.try_apply(slot, &entry, token) {
                return self.unblock(slot, blocked);
            }
            let queue = &mut self.shards[slot].replica.apply_queue;
            queue.entries.pop_front();
            queue.bytes -= entry.encoded_bytes();
        }
        self.shards[slot].replica.apply_queue = ApplyQueue::default();
    }

    /// Acts on the reason for which the first queued entry is blocked.
    fn unblock(&mut self, slot: Slot, blocked: Blocked) {
        let replica = &self.shards[slot].replica;
        if let Blocked::Undecodable(error) = blocked {
            return self.on_undecodable(slot, replica.applied + 1, error);
        }
        let mut wanted = Vec::new();
        let mut bytes = 0;
        let entries = replica.apply_queue.entries.iter().take(LOOKAHEAD_KEYS).map(|(entry, _)| entry);
        for entry in entries {
            let keys = match entry.kind {
                EntryKind::Operations => Batch::decode(&entry.body).map(|batch| wanted_keys(batch.commands())),
                EntryKind::Transactions => {
                    Record::decode_entry(entry.body.clone()).map(|records| wanted_keys(prepared_commands(&records)))
                }
                EntryKind::Expire => DueTimers::decode(entry.body.clone()).map(|due| current_timers(&due)),
                EntryKind::Sweep => Sweep::decode(entry.body.clone()).map(|sweep| swept_rows(&sweep)),
                _ => continue,
            };
            let Ok(keys) = keys else { break };
            bytes += keys.iter().map(|key| key.bytes).sum::<usize>();
            if !wanted.is_empty() && (wanted.len() + keys.len() > LOOKAHEAD_KEYS || bytes > LOOKAHEAD_BYTES) {
                break;
            }
            wanted.extend(keys);
        }
        sort_and_merge(&mut wanted);
        self.shards[slot].replica.apply_queue.loading = Some(self.start_load(slot, wanted));
    }

    /// Handles the result of a task that has read keys.
    pub(crate) fn on_loaded(&mut self, key: ReplicaKey, result: LoadResult) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        let replica = &mut self.shards[slot].replica;
        // The queue was cleared in the meantime.
        if replica.apply_queue.loading.take_if(|token| *token == result.token).is_none() {
            return;
        }
        match result.loaded {
            Ok(mut loaded) => replica.apply_queue.loaded.append(&mut loaded),
            // The installation replaces the tree. If it fails, `repair_tick` runs the queue again.
            Err(_) if replica.installing => return,
            Err(error) => return self.on_load_failed(slot, error),
        }
        self.run_apply_queue(slot);
        if self.shards[slot].replica.is_replay_waiting() {
            self.catch_up(slot);
        }
    }

    /// After corruption, applying stops until a repair has replaced the tree. After any other
    /// error, `repair_tick` tries again.
    fn on_load_failed(&mut self, slot: Slot, error: StorageError) {
        if error.is_corruption() {
            self.counters.apply_corruptions += 1;
            self.pause_applying(slot);
            let repair = &mut self.shards[slot].replica.repair;
            repair.state_lost = true;
            repair.corruption.get_or_insert(error);
            self.raft().check_corruption(slot);
        } else {
            tracing::warn!(
                "store {} cannot read a key of shard {} for a command, and will try again: {error}; if this lasts, \
                 check the disk",
                self.env.config.id,
                self.shards[slot].shard
            );
        }
    }

    /// Leaves all unapplied entries to the replay that follows a repair.
    pub(in crate::store::consensus) fn pause_applying(&mut self, slot: Slot) {
        self.shards[slot].replica.repair.apply_paused = true;
        self.clear_apply_queue(slot);
    }

    /// Drops the queue and the loaded keys. The clients of its entries retry, and learn the outcome from the leader.
    pub(in crate::store::consensus) fn clear_apply_queue(&mut self, slot: Slot) {
        for (_, token) in std::mem::take(&mut self.shards[slot].replica.apply_queue).entries {
            self.writes().fail_write(slot, token, Status::Unknown);
        }
        self.shards.mark_dirty(slot);
    }
}
