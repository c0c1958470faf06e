//! The second half of a repair: installs a peer's tables, and replays the entries after them from the local log.
//!
//! Applying is paused from the start of the replacement until the replay reaches the last committed entry. A crash
//! leaves either the old tree or the new one.

use crate::host::Host;
use crate::store::consensus::apply::session_table::load_sessions;
use crate::store::consensus::replica::Repair;
use crate::store::consensus::snapshot::{IncomingSnapshot, SnapshotTaskResult};
use crate::store::slot::Slot;
use crate::store::{DiskOf, Store, TaskResult};
use ringkv_core::sessions::Sessions;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::snapshot::SnapshotBody;
use std::rc::Rc;

/// Encoded bytes of entries read from the WAL per replay step.
const REPLAY_BATCH_BYTES: usize = 1 << 20;

impl<H: Host> Store<H> {
    /// Returns whether this tree is corrupt and tables flushed at (`index`, `term`) can replace it. The local log must
    /// hold all later entries.
    pub(in crate::store::consensus) fn can_repair_from(&self, slot: Slot, index: u64, term: u64) -> bool {
        let state = &self.shards[slot];
        let local_term = state.replica.raft.term_at(index);
        if local_term.is_some_and(|local_term| local_term != term) {
            tracing::error!(
                "store {} cannot repair shard {}: a peer's tables end at index {index} in term {term}, which \
                 contradicts the local Raft log; please report this bug",
                self.config.id,
                state.shard
            );
            return false;
        }
        state.replica.repair.is_corrupt() && index >= state.replica.wal_flushed_index && local_term.is_some()
    }

    /// Starts replacing the tree with the completely received tables, and pauses applying. The log is not changed.
    ///
    /// Returns `incoming` if the replacement must wait: this replica leads, has not yet committed the tables' index, or
    /// is still replaying.
    pub(in crate::store::consensus) fn replace_tree(
        &mut self,
        slot: Slot,
        incoming: IncomingSnapshot<DiskOf<H>>,
    ) -> Option<IncomingSnapshot<DiskOf<H>>> {
        let state = &mut self.shards[slot];
        if self.failed.is_some() {
            return None; // The tables' entries may never become durable in the WAL.
        }
        let replaying = state.replica.repair.apply_paused && !state.replica.repair.state_lost;
        if state.replica.is_leader() || state.replica.last_delivered < incoming.flush_point.index || replaying {
            return Some(incoming);
        }
        let (at, from, snapshot) = (incoming.flush_point, incoming.from, incoming.snapshot);
        let ids: Vec<_> = incoming.tables.iter().map(|t| t.id).collect();
        let receiver = Rc::into_inner(incoming.receiver)?;
        state.replica.repair.task_running = true;
        let (key, tree) = (state.key(), state.tree.clone());
        self.pause_applying(slot);
        let budget = self.config.limits.session_bytes;
        let mailbox = self.mailbox.clone();
        // Wait until the tables' entries are durable in the WAL. Otherwise recovery would mistake the tables for an
        // installed snapshot.
        self.wal.spawn_after_sync(&self.host, async move {
            let installed = receiver.install(at.clone(), &ids).await;
            let installed_new = installed.is_ok();
            let result = match installed {
                Ok(()) => load_sessions(&tree, budget).await,
                Err(error) => Err(error),
            };
            mailbox.post(TaskResult::Snapshot(SnapshotTaskResult::Replaced {
                key,
                at,
                source: (from, snapshot),
                new: installed_new,
                result,
            }));
        });
        self.serve_confirmed_reads(slot);
        None
    }

    /// Handles the end of a tree replacement. `installed_new` tells whether the tables were replaced, even if `result`
    /// is an error.
    pub(in crate::store::consensus) fn on_tree_replaced(
        &mut self,
        slot: Slot,
        at: &FlushPoint,
        (from, snapshot): (MemberId, u64),
        installed_new: bool,
        result: Result<Sessions, StorageError>,
    ) {
        let state = &mut self.shards[slot];
        let (key, shard) = (state.key(), state.shard);
        state.replica.repair.task_running = false;
        if self.failed.is_some() {
            return; // The store acknowledges nothing now. Recovery will replay the missing entries.
        }
        match result {
            Ok(sessions) => {
                debug_assert!(
                    at.index <= state.replica.last_delivered,
                    "repair installed tables with undelivered entries"
                );
                state.replica.reset_applied(at, sessions);
                state.replica.repair = Repair::replaying();
                self.counters.corruptions_repaired += 1;
                let (id, index) = (self.config.id, at.index);
                tracing::info!(
                    "store {id} has repaired shard {shard} with the tables of {}",
                    self.node_name(from.store.node)
                );
                self.update_flushed_index(slot);
                let body = SnapshotBody::Installed { index };
                self.send_snapshot_message(key, from, snapshot, body);
            }
            Err(error) => {
                tracing::warn!(
                    "store {} cannot repair shard {shard}, and will try again: {error}; if this lasts, check the disk",
                    self.config.id
                );
                // If the tables were replaced, the state in memory no longer matches them. Only another repair can
                // restore it.
                state.replica.repair.state_lost |= installed_new;
                self.send_snapshot_aborted(key, from, snapshot);
            }
        }
        self.catch_up(slot);
    }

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
        let (key, is_corrupt) = (state.key(), state.replica.repair.is_corrupt());
        if self.is_memory_full() && !is_corrupt {
            // `repair_tick` resumes the replay after a flush has freed memory.
            self.shards[slot].replica.repair.task_running = false;
            return;
        }
        let replica = &self.shards[slot].replica;
        let entries = self.wal.storage.read_entries(key.shard, replica.applied + 1, REPLAY_BATCH_BYTES);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = entries.await;
            mailbox.post(TaskResult::ReplayRead { key, result });
        });
    }

    /// Returns the next entry to replay, if Raft still has it in memory.
    fn next_replay_entry(&self, slot: Slot) -> Option<Entry> {
        let replica = &self.shards[slot].replica;
        let next = replica.next_to_queue();
        let is_due = next <= replica.last_delivered && replica.apply_queue.bytes() < REPLAY_BATCH_BYTES;
        replica.raft.entry(next).filter(|_| is_due).cloned()
    }

    /// Applies a batch of entries that was read from the WAL, and continues the replay.
    pub(crate) fn on_replay_read(&mut self, slot: Slot, result: Result<Vec<Entry>, StorageError>) {
        let state = &mut self.shards[slot];
        state.replica.repair.task_running = false;
        let (shard, next) = (state.shard, state.replica.applied + 1);
        if self.failed.is_some() {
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
