//! Replica recovery: builds a shard's state from its tree and from the records found in the WAL.
//!
//! The tree supplies the applied index, the configuration at that index and the session table. The WAL supplies the
//! term, the vote and the log. Entries after the tree's flush point are applied again once Raft knows that they are
//! committed.

use crate::config::StoreConfig;
use crate::store::consensus::replica::RaftReplica;
use crate::store::consensus::session_table::{corruption_error, load_sessions};
use crate::store::shard_state::ShardState;
use bytes::Bytes;
use ringkv_core::raft::{InitialState, Raft};
use ringkv_core::sessions::Sessions;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_storage::wal::{Record, RecoveredShard, ShardState as ShardRecord, Wal};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{MemberId, Now, Position};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::ring::topology::ShardInfo;

/// The inputs for recovering one replica.
pub(crate) struct ReplicaBuilder<'a> {
    me: MemberId,
    info: &'a ShardInfo,
    hash_range: (Position, Position),
    recovered: Option<RecoveredShard>,
    session_bytes: usize,
}

impl<'a> ReplicaBuilder<'a> {
    /// `at` is the shard's position in the cluster map. `recovered` is `None` if the WAL has no record of the shard.
    pub(crate) fn new(
        config: &StoreConfig,
        at: usize,
        info: &'a ShardInfo,
        recovered: Option<RecoveredShard>,
    ) -> ReplicaBuilder<'a> {
        let (hash_range, session_bytes) = ((info.start, config.map.range_end(at)), config.limits.session_bytes);
        ReplicaBuilder { me: MemberId::initial(config.id), info, hash_range, recovered, session_bytes }
    }

    /// Builds the shard's state. The caller must make the records added to `records` durable before the store serves.
    pub(crate) async fn build<D: Disk>(
        self,
        tree: Tree<D>,
        wal: &Wal<D>,
        records: &mut Vec<Record>,
        now: Now,
        random: u64,
    ) -> Result<ShardState<D>, StorageError> {
        let is_new = self.recovered.is_none();
        let (mut state, mut entries) = match self.recovered {
            Some(found) => (found.state, found.entries),
            None => (initial_shard_state(self.me, self.info), Vec::new()),
        };
        if state.replica != self.me.replica {
            let (shard, stored, got) = (state.shard, state.replica, self.me.replica);
            return Err(StorageError::ReplicaMismatch { shard, stored, got });
        }
        let mut at = tree.flushed().unwrap_or_default();
        check_flushed_index(&state, &at)?;
        let ahead = tables_ahead_of_wal(&state, &entries, &at);
        if ahead {
            // The store crashed between installing a snapshot and recording it in the WAL. The tables take precedence.
            entries.clear();
            (state.compacted_index, state.compacted_term) = (at.index, at.term);
        }
        // The WAL records a configuration only when the replica is created or installs a snapshot. A later one is an
        // entry, which log compaction discards once the flush point has it.
        if ahead || at.config_index > state.config_index {
            (state.config_index, state.config) = (at.config_index, at.config.clone());
        } else {
            (at.config_index, at.config) = (state.config_index, state.config.clone());
        }
        state.flushed_index = at.index;
        if is_new || ahead {
            records.push(Record::ShardState(state.clone()));
        }
        wal.set_flushed_index(self.info.id, at.index);
        let (sessions, sessions_error) = load_sessions_or_corruption(&tree, self.session_bytes).await?;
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
            entries,
        };
        let preferred = self.info.replicas.first().copied().map_or(self.me, MemberId::initial);
        let raft = Raft::new(initial, now, random);
        let replica = RaftReplica::new(raft, preferred, &at, sessions, sessions_error);
        Ok(ShardState::new(self.info, self.hash_range, tree, replica))
    }
}

/// Loads the session table, or returns an empty one with the corruption error. Without its session table, a replica
/// still votes and appends, but applies nothing until it is repaired from a peer.
async fn load_sessions_or_corruption<D: Disk>(
    tree: &Tree<D>,
    budget: usize,
) -> Result<(Sessions, Option<StorageError>), StorageError> {
    match load_sessions(tree, budget).await {
        Ok(sessions) => Ok((sessions, None)),
        Err(error) if error.is_corruption() => Ok((Sessions::new(budget), Some(error))),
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

/// Returns whether the tree's flush point is missing from the recovered log, or has another term there.
fn tables_ahead_of_wal(state: &ShardRecord, entries: &[Entry], at: &FlushPoint) -> bool {
    if at.index <= state.compacted_index {
        return false;
    }
    let stored = entries.get((at.index - state.compacted_index - 1) as usize);
    stored.is_none_or(|entry| entry.term != at.term)
}

fn initial_shard_state(me: MemberId, info: &ShardInfo) -> ShardRecord {
    let mut config = Vec::new();
    let voters: Vec<_> = info.replicas.iter().copied().map(MemberId::initial).collect();
    Configuration::from_voters(&voters).encode(&mut config);
    ShardRecord { replica: me.replica, config: Bytes::from(config), ..ShardRecord::new_voter(info.id, info.generation) }
}
