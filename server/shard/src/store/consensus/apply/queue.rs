//! The apply queue: committed entries that wait behind a command whose keys are being read from disk.
//!
//! Only this shard's applying waits. Raft, reads and the other shards go on.

use super::expiry::current_timers;
use super::load::{LoadResult, LoadedKeys, sort_and_merge, wanted_keys};
use super::transactions::prepared_commands;
use super::{Batch, Blocked};
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use ringkv_storage::error::StorageError;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::msg::watch::DueTimers;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::log::Record;
use std::collections::VecDeque;

/// Size of the queued entries above which the replica accepts no new ones.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// A task also reads the keys of the entries behind the first, until it has this number of keys or entries.
const LOOKAHEAD_KEYS: usize = 256;
/// The same limit for the bytes of values that the task may have to keep.
const LOOKAHEAD_BYTES: usize = 4 << 20;

/// The committed entries after the applied index. The queue is empty unless an entry is blocked.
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
    /// Applies the entry that follows the applied and the queued ones, or adds it to the queue.
    pub(super) fn apply_or_queue(&mut self, slot: Slot, entry: Entry, token: u64) {
        let is_first = self.shards[slot].replica.apply_queue.entries.is_empty();
        let blocked = match is_first.then(|| self.try_apply(slot, &entry, token)) {
            Some(Ok(())) => return,
            tried => tried.and_then(Result::err),
        };
        let queue = &mut self.shards[slot].replica.apply_queue;
        queue.bytes += entry.encoded_bytes();
        queue.entries.push_back((entry, token));
        blocked.into_iter().for_each(|blocked| self.unblock(slot, blocked));
    }

    /// Applies queued entries until one is blocked. Does nothing while a task reads keys or replaces the tree.
    pub(in crate::store::consensus) fn run_apply_queue(&mut self, slot: Slot) {
        let replica = &self.shards[slot].replica;
        let queue = &replica.apply_queue;
        if queue.entries.is_empty() || queue.loading.is_some() || replica.installing || replica.is_stopped() {
            return;
        }
        // Reads may be waiting for these entries.
        self.shards.mark_dirty(slot);
        while let Some((entry, token)) = self.shards[slot].replica.apply_queue.entries.front().cloned() {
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
