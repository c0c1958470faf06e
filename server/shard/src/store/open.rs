//! Opening a store: recovery of log and tables, and the replicas they hold.

use super::consensus::snapshot;
use super::net::{inbound, peers};
use super::timers::TickTimers;
use super::wal::group_commit;
use super::{DiskOf, Mailbox, Store};
use crate::config::{StoreConfig, StoreError, StoreHandle};
use crate::counters::StoreCounters;
use crate::host::Host;
use crate::observer::StoreObserver;
use crate::store::consensus::replica::{
    INTERNAL_KEYSPACE, Replica, SESSIONS_COPY_KEY, SESSIONS_KEY, sessions_chunk_key,
};
use bytes::Bytes;
use ringkv_core::raft::{InitialState, Raft};
use ringkv_core::sessions::Sessions;
use ringkv_storage::disk::Disk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{FlushPoint, Tree};
use ringkv_storage::wal::{HardState, Record, Recovered, RecoveredShard, ReplicaState, ShardState, Wal, WalOptions};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Now, Position, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::ring::topology::ShardInfo;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// Opens the store's files and makes its replicas. Nothing is served or voted before it returns.
pub(super) async fn open<H: Host>(host: H, config: StoreConfig, handle: StoreHandle) -> Result<Store<H>, StoreError> {
    let id = config.id;
    let storage_error = |source: StorageError| StoreError::Storage { store: id, source };
    let (engine, wal, recovered) = recover(&host, &config).await.map_err(storage_error)?;
    check_wal_exists(&config, &recovered)?;
    let mut counters = StoreCounters::from_recovery(&recovered.report);
    let mut by_shard: BTreeMap<_, _> = recovered.shards.into_iter().map(|s| (s.state.shard, s)).collect();
    let (mut replicas, mut records) = (Vec::new(), Vec::new());
    for (at, info) in config.map.shards.iter().enumerate().filter(|(_, s)| s.replicas.contains(&config.id)) {
        let builder = ReplicaBuilder::new(&config, at, info, by_shard.remove(&info.id));
        let replica = builder.build(engine.tree(info.id), &wal, &mut records, host.now(), host.random()).await;
        let replica = replica.map_err(storage_error)?;
        counters.entries_replayed += replica.raft.last_index() - replica.applied;
        replicas.push(replica);
    }
    check_no_stray_shards(&config, by_shard.keys().next())?;
    if !records.is_empty() {
        wal.append(records).await.map_err(storage_error)?;
    }
    let (peers, now) = (peers_of(&config), host.now());
    let mailbox = Mailbox { host: host.clone(), queue: Rc::new(RefCell::new(VecDeque::new())) };
    replicas.iter_mut().for_each(|replica| replica.last_flush_ns = now.boot_ns);
    Ok(Store {
        observer: notify_observer(&handle, &replicas),
        by_shard: replicas.iter().enumerate().map(|(slot, r): (usize, &Replica<DiskOf<H>>)| (r.shard, slot)).collect(),
        timers: TickTimers::new(replicas.iter().map(|r| r.raft.next_deadline_ns())),
        admitted: recovered.admitted || peers.is_empty(),
        links: peers::PeerLinks::new(&peers, now),
        persisted_peers: recovered.peers.iter().map(|&(store, _)| store).collect(),
        peer_incarnations: recovered.peers.into_iter().collect(),
        wal_batches: group_commit::WalBatches::new(),
        conns: inbound::Conns::default(),
        snapshots: snapshot::SnapshotTransfers::default(),
        scrub: Default::default(),
        map_bytes: encoded_map(&config),
        host,
        config,
        handle,
        mailbox,
        wal,
        engine,
        replicas,
        dirty: Vec::new(),
        admitting: false,
        next_token: 1,
        disk_reads: 0,
        maintaining_wal: false,
        disk_full: false,
        unsubmitted_bytes: 0,
        next_maintain_ns: now.boot_ns,
        maintain_from_ns: now.boot_ns,
        next_balance_ns: now.boot_ns + super::BALANCE_NS,
        flush_position: 0,
        failed: None,
        stop_by_ns: None,
        ingress: Default::default(),
        counters,
        iteration_start: now,
        scheduled_wake_ns: now.boot_ns,
        loop_lag_ns: 0,
        write_throttle: Default::default(),
        batch_delay: Default::default(),
        cpu_throttle: Default::default(),
    })
}

/// The store's tables and its log, with what that holds.
async fn recover<H: Host>(
    host: &H,
    config: &StoreConfig,
) -> Result<(Engine<H::Disk>, Wal<H::Disk>, Recovered), StorageError> {
    let disk = host.disk();
    disk.create_dir(&config.dir).await?;
    let engine = Engine::open(disk.clone(), &config.dir, engine_options(config, host.random())).await?;
    let (wal, recovered) = Wal::open(disk, &format!("{}/log", config.dir), wal_options(config)).await?;
    tracing::info!(store = %config.id, report = ?recovered.report, "log recovered");
    Ok((engine, wal, recovered))
}

/// No shard may be left over that the map does not place here.
fn check_no_stray_shards(config: &StoreConfig, stray: Option<&ShardId>) -> Result<(), StoreError> {
    let Some(shard) = stray else { return Ok(()) };
    let what = format!("its log holds shard {shard}, which the map does not place here: were the settings changed?");
    Err(StoreError::Config { store: config.id, what })
}

fn encoded_map(config: &StoreConfig) -> Bytes {
    let mut bytes = Vec::new();
    config.map.encode(&mut bytes);
    Bytes::from(bytes)
}

/// Who looks on, and has now seen what was opened.
fn notify_observer<D: Disk>(handle: &StoreHandle, replicas: &[Replica<D>]) -> Option<Rc<dyn StoreObserver>> {
    let observer = handle.observer()?;
    replicas.iter().for_each(|replica| observer.on_open(&replica.raft));
    Some(observer)
}

fn engine_options(config: &StoreConfig, seed: u64) -> EngineOptions {
    let (cache_bytes, table_bytes) = (config.limits.cache_bytes, config.limits.table_bytes);
    let (memtable_bytes, bottommost_compression) = (config.limits.memtable_bytes_max(), config.limits.compression);
    EngineOptions { cache_bytes, memtable_bytes, table_bytes, bottommost_compression, seed, ..EngineOptions::default() }
}

fn wal_options(config: &StoreConfig) -> WalOptions {
    WalOptions {
        store_identity: config.wal_identity(),
        segment_bytes: config.limits.segment_bytes,
        retention_bytes: config.limits.wal_retention_bytes,
    }
}

/// A store that had a log and finds none must not begin anew: it may have voted and acknowledged.
fn check_wal_exists(config: &StoreConfig, recovered: &Recovered) -> Result<(), StoreError> {
    let has_shards = config.map.shards.iter().any(|s| s.replicas.contains(&config.id));
    if !config.initialized || !recovered.shards.is_empty() || !has_shards {
        return Ok(());
    }
    let path = format!("{}/log", config.dir);
    let (expected, got) = ("the log that this store had".into(), "none".into());
    let source = StorageError::Corruption { path, offset: 0, expected, got };
    Err(StoreError::Storage { store: config.id, source })
}

/// The stores with which this one shares a shard.
fn peers_of(config: &StoreConfig) -> Vec<StoreId> {
    let mine = config.map.shards.iter().filter(|s| s.replicas.contains(&config.id));
    let mut peers: Vec<StoreId> = mine.flat_map(|s| s.replicas.iter().copied()).filter(|&s| s != config.id).collect();
    peers.sort();
    peers.dedup();
    peers
}

/// What a replica begins with.
struct ReplicaBuilder<'a> {
    me: StoreId,
    info: &'a ShardInfo,
    hash_range: (Position, Position),
    recovered: Option<RecoveredShard>,
    session_bytes: usize,
}

impl<'a> ReplicaBuilder<'a> {
    /// `at` is the place of the shard in the map.
    fn new(
        config: &StoreConfig,
        at: usize,
        info: &'a ShardInfo,
        recovered: Option<RecoveredShard>,
    ) -> ReplicaBuilder<'a> {
        let (hash_range, session_bytes) = ((info.start, config.map.range_end(at)), config.limits.session_bytes);
        ReplicaBuilder { me: config.id, info, hash_range, recovered, session_bytes }
    }

    async fn build<D: Disk>(
        self,
        tree: Tree<D>,
        wal: &Wal<D>,
        records: &mut Vec<Record>,
        now: Now,
        random: u64,
    ) -> Result<Replica<D>, StorageError> {
        let is_new = self.recovered.is_none();
        let (mut state, mut entries) = match self.recovered {
            Some(found) => (found.state, found.entries),
            None => (initial_shard_state(self.info), Vec::new()),
        };
        let at = tree.flushed().unwrap_or_default();
        check_flushed_index(&state, &at)?;
        let ahead = tables_ahead_of_wal(&state, &entries, &at);
        if ahead {
            // A snapshot was installed and the crash came before the floor was logged: the tables are the truth.
            entries.clear();
            (state.compacted_index, state.compacted_term) = (at.index, at.term);
            (state.config_index, state.config) = (at.config_index, at.config.clone());
        }
        state.flushed_index = at.index;
        if is_new || ahead {
            records.push(Record::ShardState(state.clone()));
        }
        wal.set_flushed_index(self.info.id, at.index);
        let (sessions, sessions_error) = load_sessions_or_corruption(&tree, self.session_bytes).await?;
        let config = Configuration::decode(state.config.clone())
            .map_err(|e| corruption_error(state.shard, "a configuration", e.to_string()))?;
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
        let preferred = self.info.replicas.first().copied().unwrap_or(self.me);
        let raft = Raft::new(initial, now, random);
        let (id, generation) = (self.info.id, self.info.generation);
        Ok(Replica::new(id, generation, self.hash_range, preferred, raft, (tree, &at), (sessions, sessions_error)))
    }
}

/// Without its session table a replica votes and appends, and applies nothing: its peers have the table.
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

/// The tables must reach at least as far as the log says they do: what is behind its floor is nowhere else.
fn check_flushed_index(state: &ShardState, at: &FlushPoint) -> Result<(), StorageError> {
    let min_index = state.compacted_index.max(state.flushed_index);
    if at.index >= min_index {
        return Ok(());
    }
    Err(corruption_error(state.shard, &format!("tables up to index {min_index}"), format!("up to {}", at.index)))
}

fn corruption_error(shard: ShardId, expected: &str, got: String) -> StorageError {
    StorageError::Corruption { path: format!("shard {shard}"), offset: 0, expected: expected.to_owned(), got }
}

/// Whether the tables reflect something that the log does not hold and does not reach.
fn tables_ahead_of_wal(state: &ShardState, entries: &[Entry], at: &FlushPoint) -> bool {
    if at.index <= state.compacted_index {
        return false;
    }
    let stored = entries.get((at.index - state.compacted_index - 1) as usize);
    stored.is_none_or(|entry| entry.term != at.term)
}

fn initial_shard_state(info: &ShardInfo) -> ShardState {
    let mut config = Vec::new();
    Configuration::from_voters(&info.replicas).encode(&mut config);
    ShardState {
        shard: info.id,
        generation: info.generation,
        state: ReplicaState::Voter,
        hard: HardState::default(),
        compacted_index: 0,
        compacted_term: 0,
        flushed_index: 0,
        acknowledged_index: 0,
        config_index: 0,
        config: Bytes::from(config),
    }
}

/// The session table that was sealed into the tree with its last flush; where that is damaged, its copy if there is one.
pub(super) async fn load_sessions<D: Disk>(tree: &Tree<D>, budget: usize) -> Result<Sessions, StorageError> {
    let mut corruption = None;
    for name in [SESSIONS_KEY, SESSIONS_COPY_KEY] {
        match load_sessions_at_key(tree, name, budget).await {
            Ok(Some(sessions)) => return Ok(sessions),
            Ok(None) => {}
            Err(error) if error.is_corruption() => corruption = corruption.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    corruption.map_or_else(|| Ok(Sessions::new(budget)), Err)
}

/// The session table of this name; none: the tree never had one.
async fn load_sessions_at_key<D: Disk>(
    tree: &Tree<D>,
    name: &str,
    budget: usize,
) -> Result<Option<Sessions>, StorageError> {
    let corrupt = |got: String| corruption_error(tree.shard(), "a session table", got);
    let Some(count) = tree.get(INTERNAL_KEYSPACE, name.as_bytes()).await? else { return Ok(None) };
    // An earlier one shows where a repair left out what was rotten, and a copy from before there were peers.
    let (last, written_at) = (tree.flushed().map_or(0, |at| at.index), count.version);
    if written_at != last {
        return Err(corrupt(format!("that of index {written_at}, not of {last}")));
    }
    let count = <[u8; 4]>::try_from(&count.value[..]).map_err(|e| corrupt(e.to_string()))?;
    let mut bytes = Vec::new();
    for chunk in 0..u32::from_le_bytes(count) {
        let stored =
            tree.get(INTERNAL_KEYSPACE, &sessions_chunk_key(name, chunk)).await?.filter(|it| it.version == last);
        let stored = stored.ok_or_else(|| corrupt(format!("no piece {chunk}")))?;
        bytes.extend_from_slice(&stored.value);
    }
    Sessions::decode(&bytes, budget).map(Some).map_err(|e| corrupt(e.to_string()))
}
