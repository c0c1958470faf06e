//! The replay after a repair: applies the entries that follow the repaired tables, from the local log.

use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ApplyHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use ringkv_storage::error::StorageError;
use ringkv_wire::entry::Entry;

/// Encoded bytes of entries read from the WAL per replay step.
const REPLAY_BATCH_BYTES: usize = 1 << 20;

impl ApplyHandler<'_> {
    /// Replays the entries that were held back, from memory or else from the WAL in batches. Resumes normal applying
    /// once the replay has caught up.
    pub(in crate::store::consensus) fn catch_up(&mut self, slot: Slot) {
        if self.shards[slot].replica.repair.state_lost {
            return;
        }
        while let Some(entry) = self.next_replay_entry(slot) {
            self.apply_or_queue(slot, entry, 0);
        }
        let state = &mut self.shards[slot];
        let replica = &mut state.replica;
        let is_blocked = replica.apply_queue.len() > 0;
        // The queue may never be empty under load, so it is enough to have reached the state before the repair.
        if replica.next_to_queue() > replica.last_delivered && (!is_blocked || replica.applied == replica.max_applied) {
            replica.repair.apply_paused = false;
            return self.shards.mark_dirty(slot);
        }
        if is_blocked {
            return; // `on_loaded` resumes the replay.
        }
        replica.repair.task_running = true;
        let key = state.key();
        let is_corrupt = state.replica.repair.is_corrupt();
        if self.env.is_write_stalled() && !is_corrupt {
            // `repair_tick` resumes the replay after a flush has freed memory.
            self.shards[slot].replica.repair.task_running = false;
            return;
        }
        let replica = &self.shards[slot].replica;
        let entries = self.wal.storage.read_entries(key.shard, replica.applied + 1, REPLAY_BATCH_BYTES);
        self.env.spawn(async move { TaskResult::ReplayRead { key, result: entries.await } });
    }

    /// Returns the next entry to replay, if Raft still has it in memory.
    fn next_replay_entry(&self, slot: Slot) -> Option<Entry> {
        let replica = &self.shards[slot].replica;
        let next = replica.next_to_queue();
        let is_due = next <= replica.last_delivered && replica.apply_queue.bytes() < REPLAY_BATCH_BYTES;
        replica.raft.entry(next).filter(|_| is_due).cloned()
    }

    /// Applies a batch of entries that was read from the WAL, and continues the replay.
    pub(crate) fn on_replay_read(&mut self, key: ReplicaKey, result: Result<Vec<Entry>, StorageError>) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        let state = &mut self.shards[slot];
        state.replica.repair.task_running = false;
        let shard = state.shard;
        let next = state.replica.applied + 1;
        if self.env.failed.is_some() {
            return;
        }
        let lost = || StorageError::Corruption {
            path: format!("shard {shard}"),
            offset: 0,
            expected: format!("entry {next} in the WAL"),
            got: "none".into(),
        };
        match result.and_then(|entries| if entries.is_empty() { Err(lost()) } else { Ok(entries) }) {
            Ok(entries) => {
                for entry in entries {
                    let replica = &self.shards[slot].replica;
                    if (replica.next_to_queue()..=replica.last_delivered).contains(&entry.index) {
                        self.apply_or_queue(slot, entry, 0);
                    }
                }
            }
            Err(error) => self.shards[slot].replica.repair.mark_state_lost(error),
        }
        self.catch_up(slot);
    }
}
