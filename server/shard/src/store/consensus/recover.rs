//! Replica recovery: builds a shard's state from its tree and from the records found in the WAL.
//!
//! The tree supplies the applied index, the configuration at that index and the session table. The WAL supplies the
//! term, the vote and the log. Entries after the tree's flush point are applied again once Raft knows that they are
//! committed.

pub(super) mod commit_record;
pub(super) mod first_index;

use self::first_index::{founders, starts_from_snapshot};
use crate::config::StoreConfig;
use crate::data_dir::session_keys::is_discarded;
use crate::host::StoreDisk;
use crate::store::consensus::apply::session_table::{corruption_error, load_stored_state};
use crate::store::consensus::replica::{RaftReplica, Repair};
use crate::store::consensus::split::restrict_to_range;
use crate::store::shard_state::ShardState;
use ringkv_core::raft::{InitialState, Raft};
use ringkv_core::sessions::StoredState;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_storage::wal::{Record, RecoveredShard, ShardState as ShardRecord, Wal};
use ringkv_wire::ids::{MemberId, Now, ReplicaId, ShardId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::ring::topology::{ClusterMap, ShardInfo};

/// Builds the replica of one shard that the cluster map places on this store.
pub(crate) struct ReplicaBuilder<'a> {
    me: MemberId,
    info: &'a ShardInfo,
    map: &'a ClusterMap,
    session_bytes: usize,
}

impl<'a> ReplicaBuilder<'a> {
    /// Returns `None` unless `map` wants this store to host a replica of `shard`.
    pub(crate) fn new(config: &StoreConfig, map: &'a ClusterMap, shard: ShardId) -> Option<ReplicaBuilder<'a>> {
        let info = map.shard(shard)?;
        let session_bytes = config.limits.session_bytes;
        Some(ReplicaBuilder { me: map.replica_on(info, config.id)?.member(), info, map, session_bytes })
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.me.replica
    }

    /// Returns the first WAL record of a new replica. Only the replicas of a new shard know their voters. Any other
    /// replica learns them from a snapshot or from the leader, and does not campaign until then.
    pub(crate) fn first_record(&self) -> ShardRecord {
        let mut no_voters = Vec::new();
        Configuration::from_voters(&[]).encode(&mut no_voters);
        let config = if starts_from_snapshot(self.map, self.info.id) { no_voters.into() } else { founders(self.info) };
        let replica = self.me.replica;
        ShardRecord { replica, config, ..ShardRecord::new_voter(self.info.id, self.info.generation) }
    }

    /// Builds a new replica, whose [first record](ReplicaBuilder::first_record) is durable, on an empty tree.
    pub(crate) fn create(
        self,
        record: ShardRecord,
        tree: Tree<StoreDisk>,
        seed: (Now, u64),
    ) -> Result<ShardState, StorageError> {
        let at = FlushPoint { config: record.config.clone(), ..FlushPoint::default() };
        let stored = (StoredState::new(self.session_bytes), None);
        self.assemble(
            RecoveredShard { state: record, omitted: Vec::new(), entries: Vec::new() },
            &at,
            tree,
            stored,
            seed,
        )
    }

    /// Builds a replica from its files. The caller must make the records added to `records` durable before the store
    /// serves. `seed` is the time and 64 random bits.
    pub(crate) async fn recover(
        self,
        log: RecoveredShard,
        tree: Tree<StoreDisk>,
        wal: &Wal<StoreDisk>,
        records: &mut Vec<Record>,
        seed: (Now, u64),
    ) -> Result<ShardState, StorageError> {
        let mut at = tree.levels().flushed().unwrap_or_default();
        check_flushed_index(&log.state, &at)?;
        let ahead = at.index > log.state.compacted_index && log.term_at(at.index) != Some(at.term);
        let RecoveredShard { mut state, mut omitted, mut entries } = log;
        if ahead {
            // The store crashed between installing a snapshot and recording it in the WAL. The tables take precedence.
            (omitted, entries) = Default::default();
            state.compacted_index = at.index;
            state.compacted_term = at.term;
        }
        // The WAL records a configuration only when the replica is created or installs a snapshot. A later one is an
        // entry, which log compaction discards once the flush point has it.
        if ahead || at.config_index > state.config_index {
            state.config_index = at.config_index;
            state.config = at.config.clone();
        } else {
            at.config_index = state.config_index;
            at.config = state.config.clone();
        }
        state.flushed_index = at.index;
        if ahead {
            records.push(Record::ShardState(state.clone()));
        }
        wal.set_flushed_index(self.info.id, at.index);
        let stored = load_stored_state_or_corruption(&tree, self.session_bytes).await?;
        self.assemble(RecoveredShard { state, omitted, entries }, &at, tree, stored, seed)
    }

    fn assemble(
        self,
        RecoveredShard { state, omitted, entries }: RecoveredShard,
        at: &FlushPoint,
        tree: Tree<StoreDisk>,
        (stored, sessions_error): (StoredState, Option<StorageError>),
        (now, random): (Now, u64),
    ) -> Result<ShardState, StorageError> {
        let config = Configuration::decode(state.config.clone())
            .map_err(|e| corruption_error(state.shard, "a valid Raft configuration", e.to_string()))?;
        let initial = InitialState {
            me: self.me,
            shard: self.info.id,
            generation: self.info.generation,
            term: state.hard.term,
            vote: state.hard.vote,
            compacted_index: state.compacted_index,
            compacted_term: state.compacted_term,
            config: (state.config_index, config),
            applied: at.index,
            log_time_ms: at.log_time_ms,
            omitted,
            entries,
        };
        let positions = self.map.hash_range(self.info.id);
        let mut replica =
            RaftReplica::new(Raft::new(initial, now, random), (at, positions.clone()), stored, sessions_error);
        if is_discarded(at, tree.levels().table_count()) {
            replica.repair = Repair::discarded(self.info.id);
        }
        replica.recovered_commit = state.committed_index;
        replica.recorded_commit = state.committed_index;
        restrict_to_range(&tree, self.map);
        Ok(ShardState::new((self.info.id, self.info.generation), positions.into_inner(), tree, replica))
    }
}

/// Loads the session table, or returns an empty one with the corruption error. Without its session table, a replica
/// still votes and appends, but applies nothing until it is repaired from a peer.
async fn load_stored_state_or_corruption(
    tree: &Tree<StoreDisk>,
    budget: usize,
) -> Result<(StoredState, Option<StorageError>), StorageError> {
    match load_stored_state(tree, budget).await {
        Ok(stored) => Ok((stored, None)),
        Err(error) if error.is_corruption() => Ok((StoredState::new(budget), Some(error))),
        Err(error) => Err(error),
    }
}

/// Checks that the tables reach the flushed and compacted indexes in the WAL. Earlier entries may exist nowhere else.
fn check_flushed_index(state: &ShardRecord, at: &FlushPoint) -> Result<(), StorageError> {
    let min_index = state.compacted_index.max(state.flushed_index);
    if at.index >= min_index {
        return Ok(());
    }
    Err(corruption_error(
        state.shard,
        &format!("tables up to index {min_index}"),
        format!("tables up to index {}", at.index),
    ))
}
