//! The parts of an offline recovery that know a stopped store's files. `kvctl recover` and the simulator share them.

pub use crate::store::interrupt_change_logs;

use crate::data_dir::session_keys::is_discarded;
use crate::map_file::{DirectoryState, MapFiles, StoredMap};
use crate::store::integrity::load_record;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::manifest::FlushPoint;
use ringkv_storage::wal::RecoveredShard;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{MemberId, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::recovery::Replica;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// Describes the replicas in the directory `dir` of `store`, from its `logs` and from the flush point of each tree.
/// Returns `None` if the store would find itself corrupt. The caller sets [`Replica::is_corrupt`].
/// A replica that has discarded its tree is left out, because nothing can be recovered from it.
///
/// # Errors
/// Fails if the lineage files cannot be read.
pub async fn describe_replicas<D: Disk>(
    disk: &D,
    (store, dir, wal_identity): (StoreId, &str, [u8; 16]),
    logs: &[RecoveredShard],
    flush_point: impl Fn(ShardId) -> Option<FlushPoint>,
    table_count: impl Fn(ShardId) -> usize,
) -> Result<Option<Vec<Replica>>, StorageError> {
    let (_, record) = load_record(disk, dir, wal_identity).await?;
    let has_tree = |shard| flush_point(shard).is_none_or(|at| !is_discarded(&at, table_count(shard)));
    let replicas = logs.iter().filter(|log| has_tree(log.state.shard)).map(|log| {
        let at = flush_point(log.state.shard).unwrap_or_default();
        let is_stopped = record.stopped().any(|name| name == (log.state.shard, log.state.replica));
        // The entries that the tables should cover may exist nowhere else.
        (at.index >= log.state.compacted_index.max(log.state.flushed_index))
            .then(|| Replica { is_stopped, ..describe(store, log, &at) })
    });
    Ok(replicas.collect())
}

/// Returns the last WAL batch that the store directory `dir` has recorded as durable, or 0.
///
/// # Errors
/// Fails if the lineage files cannot be read.
pub async fn durable_batch<D: Disk>(disk: &D, dir: &str, wal_identity: [u8; 16]) -> Result<u64, StorageError> {
    let (_, record) = load_record(disk, dir, wal_identity).await?;
    Ok(record.durable_position())
}

/// Gives `store` the first `map` of a recovered cluster. `loaded` is the result of [`MapFiles::load`].
///
/// # Errors
/// Fails if a file cannot be written. The call can then be repeated.
pub async fn install_map<D: Disk>(
    disk: &D,
    store: StoreId,
    loaded: (MapFiles, Option<StoredMap>),
    map: Arc<ClusterMap>,
) -> Result<(), StorageError> {
    let (mut files, stored) = loaded;
    let directory = match stored.filter(|stored| stored.map.reset_epoch(store) == map.reset_epoch(store)) {
        Some(StoredMap { directory: DirectoryState::Outdated(_), .. }) => DirectoryState::InUse,
        unchanged => unchanged.map_or(DirectoryState::Unused, |stored| stored.directory),
    };
    files.save(disk, &StoredMap { map, directory }).await
}

/// Describes a replica as its store would recover it from the WAL and from the tables, which end `at` a flush point.
fn describe(store: StoreId, RecoveredShard { state, entries, .. }: &RecoveredShard, at: &FlushPoint) -> Replica {
    // After a crash in a snapshot installation, the tables are ahead of the log and replace it.
    let is_in_log = entries.iter().any(|entry| (entry.index, entry.term) == (at.index, at.term));
    let entries = if at.index <= state.compacted_index || is_in_log { &entries[..] } else { &[] };
    let logged = entries.iter().rfind(|entry| entry.kind == EntryKind::Configuration).map(|entry| &entry.body);
    let config = logged.unwrap_or(if at.config_index > state.config_index { &at.config } else { &state.config });
    let config = Configuration::decode(config.clone()).unwrap_or_default();
    let (term, index, log_time_ms) =
        entries.last().map_or((at.term, at.index, at.log_time_ms), |last| (last.term, last.index, last.log_time_ms));
    Replica {
        shard: state.shard,
        store,
        id: state.replica,
        is_corrupt: false,
        is_stopped: false,
        last: (term, index),
        log_time_ms,
        voters: voter_sets(&config),
        has_seal: entries.iter().any(|entry| entry.kind == EntryKind::Split),
    }
}

/// Returns the [`Replica::voters`] of `config`.
pub(crate) fn voter_sets(config: &Configuration) -> Vec<Vec<(StoreId, ReplicaId)>> {
    let ids = |members: &Vec<MemberId>| members.iter().map(|member| (member.store, member.replica)).collect();
    [&config.voters, &config.outgoing].into_iter().filter(|set| !set.is_empty()).map(ids).collect()
}
