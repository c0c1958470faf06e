//! Lets a voter on a full disk catch up: it asks for a snapshot, and discards its stale tree if both do not fit.
//!
//! The voter discards its tree only for an offer whose last entry is not in its log. That entry was committed without
//! the voter, so a majority of others has all that the tree held, and the voter cannot win an election. It keeps its
//! log and its vote. It appends nothing until it has tables again, so no commit depends on a replica without a tree.
//!
//! A new leader may then be unable to commit, and may not know that the entries of the needed tables are committed.
//! The voter tells it so in a *commit notice*.

use super::SnapshotTaskResult;
use crate::data_dir::session_keys::is_discarded;
use crate::store::consensus::replica::Repair;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::SnapshotHandler;
use crate::store::shard_state::{ReplicaKey, Slot, TreeWriter};
use crate::store::wal::ballast_paths;
use ringkv_core::raft::Input;
use ringkv_core::space::{CatchUp, Replacement};
use ringkv_storage::disk::Disk;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{MemberId, Now, ShardId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::snapshot::{OfferedTable, SnapshotBody};
use std::collections::BTreeSet;

/// The shortest interval between two requests of one replica, ns. It is random up to twice that, because the leader's
/// store answers only a few simultaneous requests.
const REQUEST_INTERVAL_NS: u64 = 2_000_000_000;

impl SnapshotHandler<'_> {
    /// Asks the leader for its tables, if the replica has no space for committed entries or has discarded its tree.
    /// Raft offers no snapshot while the leader still has those entries.
    pub(in crate::store::consensus) fn request_tables_for_space(&mut self, now: Now, slot: Slot) {
        let key = self.shards[slot].key();
        let replica = &mut self.shards[slot].replica;
        let wants_tables = std::mem::take(&mut replica.repair.has_refused_committed) || replica.repair.is_discarded;
        let is_due = wants_tables && now.boot_ns >= replica.repair.next_request_ns;
        if !is_due || replica.is_busy() || replica.is_stopped() {
            return;
        }
        let Some(leader) = replica.raft.leader().filter(|_| !replica.is_leader()) else { return };
        if !self.would_fetch_from(now, key, leader) {
            return;
        }
        let replica = &mut self.shards[slot].replica;
        let index = match replica.repair.discarded_for {
            Some((offered_index, _)) => offered_index,
            None if replica.repair.is_discarded => replica.wal_flushed_index,
            None => replica.raft.last_index() + 1,
        };
        let random = self.env.host.random();
        replica.repair.next_request_ns = now.boot_ns + REQUEST_INTERVAL_NS + random % REQUEST_INTERVAL_NS;
        if replica.repair.is_discarded {
            self.send_commit_notice(slot, leader);
        }
        self.send_snapshot_message(key, leader, random, SnapshotBody::RepairRequest { index });
    }

    /// Names the last entry that the replica knows to be committed, in a read index reply with the ID 0.
    fn send_commit_notice(&mut self, slot: Slot, leader: MemberId) {
        let state = &self.shards[slot];
        let raft = &state.replica.raft;
        let own_commit = raft.term_at(raft.commit()).map(|term| (raft.commit(), term));
        let Some((index, term)) = state.replica.repair.discarded_for.or(own_commit) else { return };
        let notice = PeerMessage {
            shard: state.shard,
            generation: state.generation,
            from: state.replica.id(),
            to: leader.replica,
            term,
            body: PeerBody::ReadIndexReply { id: 0, index, log_time_ms: 0 },
        };
        self.net.links.send(leader.store, Link::Control, notice);
    }

    /// Commits up to the entry (`index`, `term`) of a commit notice, if the log has it (Log Matching, Raft §5.3).
    pub(in crate::store::consensus) fn on_commit_notice(&mut self, now: Now, slot: Slot, index: u64, term: u64) {
        let raft = &self.shards[slot].replica.raft;
        if index <= raft.commit() || raft.term_at(index) != Some(term) {
            return;
        }
        // A leader commits only by counting replicas. This one is deposed or awaits its first commit, so another
        // election costs little.
        self.raft().step(slot, now, Input::StepDown);
        self.raft().step(slot, now, Input::Committed { index, term });
    }

    /// Decides how a voter that is short of space takes the offered `tables`.
    pub(super) fn plan_catch_up(&self, slot: Slot, tables: &[OfferedTable]) -> CatchUp {
        let state = &self.shards[slot];
        let Some(free_bytes) = self.env.host.disk().free_bytes() else { return CatchUp::Fetch };
        let offered = BTreeSet::from_iter(tables.iter().map(|table| table.id));
        let local = state.tree.levels().tables().list();
        let shared = local.iter().filter(|table| offered.contains(&table.id) && !state.replica.repair.is_corrupt());
        let receiver = self.snapshots.kept.get(&state.key()).and_then(|kept| kept.receiver.as_ref());
        let mut others = self.shards.iter().filter(|other| other.shard != state.shard);
        let replacement = Replacement {
            snapshot_bytes: tables.iter().map(|table| table.bytes).fold(0, u64::saturating_add),
            tree_bytes: state.tree.levels().table_bytes(),
            shared_bytes: shared.map(|table| table.bytes).sum(),
            free_bytes: free_bytes.saturating_add(receiver.map_or(0, |receiver| receiver.received_bytes())),
            ballast_bytes: self.wal.space.ballast_bytes.unwrap_or(0),
            reserve_bytes: self.wal.reserve_bytes(),
            is_needed: state.replica.group.view.lacks_space,
            is_discarded: state.replica.repair.is_discarded && state.tree.levels().table_count() == 0,
            discarded_bytes: state.replica.repair.discarded_bytes,
            is_contended: others.any(|it| it.replica.repair.is_discarded || self.snapshots.is_receiving(it.key())),
        };
        replacement.plan()
    }

    /// Starts deleting the replica's tables, if a peer's tables at (`index`, `term`) prove that they are stale.
    pub(super) fn discard_tree(&mut self, slot: Slot, index: u64, term: u64) {
        let state = &mut self.shards[slot];
        let key = state.key();
        let replica = &mut state.replica;
        // A flush point at the applied index lets the WAL recycle the entries of the memtable.
        let at = replica.flush_point();
        let is_stale = replica.raft.needs_snapshot(index, term) && !replica.is_leader() && replica.seal().is_none();
        let can_record =
            is_discarded(&at, 0) && at.index >= state.tree.levels().flushed_index() && self.env.failed.is_none();
        if !is_stale || !can_record || key.shard == ShardId::META || state.maintenance.is_busy() {
            return;
        }
        replica.repair = Repair {
            task_running: true,
            discarded_bytes: state.tree.levels().table_bytes(),
            discarded_for: Some((index, term)),
            ..Repair::discarded(key.shard)
        };
        let tree = state.tree.clone();
        self.apply().pause_applying(slot);
        self.reject_confirmed_reads(slot);
        let disk = self.env.host.disk();
        let [_, last_ballast] = ballast_paths(&self.env.config);
        let has_only_last = self.wal.space.ballast_bytes == Some(0);
        let discard = async move {
            let mut result = tree.receive().install(at.clone(), &[]).await;
            let lacks_space = matches!(result, Err(StorageError::Disk(DiskError::NoSpace { .. })));
            if lacks_space && has_only_last && disk.remove(&last_ballast).await.is_ok() {
                result = tree.receive().install(at, &[]).await;
            }
            TaskResult::Snapshot(SnapshotTaskResult::Discarded { key, result })
        };
        // Recovery would take a flush point that is ahead of the WAL for an installed snapshot.
        self.wal.spawn_after_sync(&self.env.host, self.env.mailbox.report(discard));
    }

    /// Handles the end of the deletion. After a failure, the next offer starts it again.
    pub(super) fn on_tree_discarded(&mut self, now: Now, key: ReplicaKey, result: Result<(), StorageError>) {
        let Some(slot) = self.shards.slot_of(key) else { return };
        self.shards[slot].replica.repair.task_running = false;
        self.update_flushed_index(slot);
        let store = self.env.config.id;
        let shard = key.shard;
        self.counters.stale_trees_discarded += u64::from(result.is_ok());
        match result.inspect_err(|error| self.wal.on_table_error(now, error)) {
            Ok(()) => tracing::info!("store {store} has deleted its stale tables of shard {shard} to fit a snapshot"),
            Err(error) => tracing::warn!(
                "store {store} cannot delete its stale tables of shard {shard}, and will try again: {error}; if this \
                 lasts, check the disk"
            ),
        }
    }
}
