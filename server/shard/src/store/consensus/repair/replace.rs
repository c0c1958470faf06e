//! The second half of a repair: installs a peer's tables, and starts the replay of the entries after them.
//!
//! Applying is paused from the start of the replacement until the replay reaches the last committed entry. A crash
//! leaves either the old tree or the new one.

use crate::store::consensus::apply::session_table::load_stored_state;
use crate::store::consensus::replica::Repair;
use crate::store::consensus::snapshot::{IncomingSnapshot, SnapshotTaskResult};
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::Slot;
use ringkv_core::sessions::StoredState;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::snapshot::SnapshotBody;
use ringkv_wire::status::Status;
use std::rc::Rc;

impl SnapshotHandler<'_> {
    /// Returns whether this tree is corrupt and tables flushed at (`index`, `term`) can replace it. The local log must
    /// hold all later entries.
    pub(in crate::store::consensus) fn can_repair_from(&self, slot: Slot, index: u64, term: u64) -> bool {
        let state = &self.shards[slot];
        let local_term = state.replica.raft.term_at(index);
        if local_term.is_some_and(|local_term| local_term != term) {
            tracing::error!(
                "store {} cannot repair shard {}: a peer's tables end at index {index} in term {term}, which \
                 contradicts the local Raft log; please report this bug",
                self.env.config.id,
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
        incoming: IncomingSnapshot,
    ) -> Option<IncomingSnapshot> {
        let state = &mut self.shards[slot];
        if self.env.failed.is_some() {
            return None; // The tables' entries may never become durable in the WAL.
        }
        let replaying = state.replica.repair.apply_paused && !state.replica.repair.state_lost;
        if state.replica.is_leader() || state.replica.last_delivered < incoming.flush_point.index || replaying {
            return Some(incoming);
        }
        let at = incoming.flush_point;
        let from = incoming.from;
        let snapshot = incoming.snapshot;
        let ids: Vec<_> = incoming.tables.iter().map(|t| t.id).collect();
        let receiver = Rc::into_inner(incoming.receiver)?;
        state.replica.repair.task_running = true;
        let key = state.key();
        let tree = state.tree.clone();
        self.apply().pause_applying(slot);
        let budget = self.env.config.limits.session_bytes;
        let replace = async move {
            let installed = receiver.install(at.clone(), &ids).await;
            let installed_new = installed.is_ok();
            let result = match installed {
                Ok(()) => load_stored_state(&tree, budget).await,
                Err(error) => Err(error),
            };
            TaskResult::Snapshot(SnapshotTaskResult::Replaced {
                key,
                at,
                source: (from, snapshot),
                new: installed_new,
                result,
            })
        };
        // Wait until the tables' entries are durable in the WAL. Otherwise recovery would mistake the tables for an
        // installed snapshot.
        self.wal.spawn_after_sync(&self.env.host, self.env.mailbox.report(replace));
        self.reject_confirmed_reads(slot);
        None
    }

    /// Rejects the waiting reads, which must not see the tree while it goes back to an earlier state.
    pub(in crate::store::consensus) fn reject_confirmed_reads(&mut self, slot: Slot) {
        let replica = &mut self.shards[slot].replica;
        let status = replica.unavailable_status().unwrap_or(Status::Starting);
        for read in replica.reads.take_confirmed() {
            self.replies().reject_for(Some(slot), read.reply_to, status);
        }
    }

    /// Handles the end of a tree replacement. `installed_new` tells whether the tables were replaced, even if `result`
    /// is an error.
    pub(in crate::store::consensus) fn on_tree_replaced(
        &mut self,
        slot: Slot,
        at: &FlushPoint,
        (from, snapshot): (MemberId, u64),
        installed_new: bool,
        result: Result<StoredState, StorageError>,
    ) {
        let state = &mut self.shards[slot];
        let key = state.key();
        let shard = state.shard;
        state.replica.repair.task_running = false;
        if self.env.failed.is_some() {
            return; // The store acknowledges nothing now. Recovery will replay the missing entries.
        }
        match result {
            Ok(stored) => {
                debug_assert!(
                    at.index <= state.replica.last_delivered,
                    "repair installed tables with undelivered entries"
                );
                state.replica.reset_applied(at, stored);
                self.counters.corruptions_repaired += u64::from(!state.replica.repair.is_discarded);
                self.counters.snapshots_installed += u64::from(state.replica.repair.is_discarded);
                state.replica.repair = Repair::replaying();
                let id = self.env.config.id;
                let index = at.index;
                tracing::info!(
                    "store {id} has repaired shard {shard} with the tables of {}",
                    self.env.node_name(from.store.node)
                );
                self.update_flushed_index(slot);
                let body = SnapshotBody::Installed { index };
                self.send_snapshot_message(key, from, snapshot, body);
            }
            Err(error) => {
                tracing::warn!(
                    "store {} cannot repair shard {shard}, and will try again: {error}; if this lasts, check the disk",
                    self.env.config.id
                );
                // If the tables were replaced, the state in memory no longer matches them. Only another repair can
                // restore it.
                state.replica.repair.state_lost |= installed_new;
                self.send_snapshot_aborted(key, from, snapshot);
            }
        }
        self.apply().catch_up(slot);
    }
}
