//! Installs a completely received snapshot, and resets the replica to it (Raft §7).

use super::SnapshotTaskResult;
use super::rate::Round;
use crate::store::consensus::apply::session_table::load_stored_state;
use crate::store::consensus::replica::Repair;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::SnapshotHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::{ReplicaKey, ShardState, Slot};
use ringkv_core::raft::Input;
use ringkv_core::sessions::StoredState;
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::scheduler::Activity;
use ringkv_storage::tree::FlushPoint;
use ringkv_storage::wal::{HardState, Record, ReplicaState, ShardState as ShardRecord};
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::snapshot::SnapshotBody;
use std::rc::Rc;

/// The snapshot that a task is installing.
pub(crate) struct Installation {
    key: ReplicaKey,
    at: FlushPoint,
    /// `None` if the tables are those of the parent on this store, or if this is the first snapshot of a new shard.
    source: Option<Source>,
}

/// The transfer that has delivered a snapshot.
pub(in crate::store::consensus) struct Source {
    from: MemberId,
    snapshot: u64,
    round: Round,
}

impl SnapshotHandler<'_> {
    /// Installs a completely received snapshot, as a Raft snapshot or as a repair. If another task is using the tree,
    /// [`SnapshotHandler::snapshot_tick`] retries later.
    pub(super) fn install_snapshot(&mut self, slot: Slot, key: ReplicaKey) {
        let ShardState { maintenance, replica, .. } = &self.shards[slot];
        if maintenance.is_busy() || replica.is_busy() {
            return;
        }
        let Some(incoming) = self.snapshots.incoming.remove(&key) else { return };
        let index = incoming.flush_point.index;
        let term = incoming.flush_point.term;
        let needed = replica.raft.needs_snapshot(index, term);
        if !needed && self.can_repair_from(slot, index, term) {
            if let Some(pending) = self.replace_tree(slot, incoming) {
                self.snapshots.incoming.insert(key, pending);
            }
            return;
        }
        // The log may have caught up during the transfer. Installing would then discard entries that may be
        // acknowledged.
        if !needed {
            return self.send_not_needed(slot, incoming.from, incoming.snapshot, index);
        }
        let tree = self.shards[slot].tree.clone();
        let at = incoming.flush_point;
        let source = Source { from: incoming.from, snapshot: incoming.snapshot, round: incoming.round };
        let ids: Vec<_> = incoming.tables.iter().map(|t| t.id).collect();
        let Some(receiver) = Rc::into_inner(incoming.receiver) else { return };
        let budget = self.env.config.limits.session_bytes;
        self.start_installation(slot, at.clone(), Some(source), async move {
            receiver.install(at, &ids).await?;
            load_stored_state(&tree, budget).await
        });
    }

    /// Spawns `install`, which replaces the replica's tables with those of `at` and returns their session table.
    pub(in crate::store::consensus) fn start_installation(
        &mut self,
        slot: Slot,
        at: FlushPoint,
        source: Option<Source>,
        install: impl Future<Output = Result<StoredState, StorageError>> + 'static,
    ) {
        self.shards[slot].replica.installing = true;
        let installation = Installation { key: self.shards[slot].key(), at, source };
        self.env.spawn(async move {
            Activity::Snapshot.enter();
            let result = install.await;
            TaskResult::Snapshot(SnapshotTaskResult::Installed { installation, result })
        });
    }

    /// Resets the replica to an installed snapshot, records the snapshot in the WAL, and notifies Raft and the sender.
    pub(super) fn on_snapshot_installed(
        &mut self,
        now: Now,
        installation: Installation,
        result: Result<StoredState, StorageError>,
    ) {
        let Installation { key, at, source } = installation;
        let Some(slot) = self.shards.slot_of(key) else { return };
        let state = &mut self.shards[slot];
        assert!(state.replica.installing, "a snapshot installation finished without being started");
        state.replica.installing = false;
        if self.env.failed.is_some() {
            return; // The store acknowledges nothing now. Recovery will find the tables ahead of the WAL.
        }
        let stored = match result {
            Ok(stored) => stored,
            // The tables were replaced, but the state in memory cannot be made to match them.
            Err(error) if state.tree.levels().flushed().is_some_and(|f| f.index == at.index) => {
                return self.events.push(Event::Failed(error));
            }
            Err(error) => {
                self.counters.snapshots_interrupted += 1;
                self.wal.on_table_error(now, &error);
                if source.is_none() && self.env.map.parent_of(key.shard).is_some() {
                    state.replica.split.inherit_from_ns = self.wal.on_split_error(self.env, now, &error, 0);
                }
                tracing::warn!(
                    "store {} cannot install the tables of shard {}, and will try again: {error}; if this lasts, \
                     check the disk",
                    self.env.config.id,
                    key.shard
                );
                return source.into_iter().for_each(|it| self.send_snapshot_aborted(key, it.from, it.snapshot));
            }
        };
        let Ok(config) = Configuration::decode(at.config.clone()) else { return };
        debug_assert!(at.index > state.replica.applied, "a snapshot must advance the applied index");
        let (term, vote) = state.replica.raft.hard_state();
        state.replica.reset_applied(&at, stored);
        state.replica.last_delivered = at.index;
        state.replica.wal_flushed_index = at.index;
        self.counters.corruptions_repaired += u64::from(state.replica.repair.found_corruption().is_some());
        state.replica.repair = Repair::default();
        let record = ShardRecord {
            shard: key.shard,
            generation: state.generation,
            replica: key.id,
            state: ReplicaState::Voter,
            hard: HardState { term, vote },
            compacted_index: at.index,
            compacted_term: at.term,
            flushed_index: at.index,
            committed_index: 0,
            config_index: at.config_index,
            config: at.config.clone(),
        };
        // The tables are already durable. After a crash before this record, recovery finds them ahead of the WAL.
        self.wal.queue_records([Record::ShardState(record)]);
        self.apply().clear_apply_queue(slot);
        let index = at.index;
        let config = (at.config_index, config);
        let input = Input::SnapshotInstalled { index, term: at.term, log_time_ms: at.log_time_ms, config };
        self.raft().step(slot, now, input);
        self.wal.storage.set_flushed_index(key.shard, index);
        if let Some(observer) = &self.env.observer {
            observer.on_flush(key.shard, index);
        }
        let Some(Source { from, snapshot, round }) = source else {
            return self.counters.splits_installed += u64::from(self.env.map.parent_of(key.shard).is_some());
        };
        self.keep_tables(now, slot, None, Some(from), Some(round));
        self.counters.snapshots_installed += 1;
        tracing::debug!(store = %self.env.config.id, shard = %key.shard, index, "snapshot installed");
        let body = SnapshotBody::Installed { index };
        self.send_snapshot_message(key, from, snapshot, body);
    }
}
