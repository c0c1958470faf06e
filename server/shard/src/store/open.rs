//! Opens a store: loads its cluster map, recovers the storage engine and the WAL, and builds the replicas.
//!
//! A store whose files are corrupt opens an empty scratch directory instead, and asks the meta leader for a reset. See
//! `docs/design/cluster.md`.

use crate::config::{StoreConfig, StoreError, StoreLimits};
use crate::counters::StoreCounters;
use crate::data_dir::{SCRATCH_SUFFIX, WAL_DIR, after_reset};
use crate::handle::{StoreHandle, Transition};
use crate::host::{HostExt, NetEvent, SharedHost, StoreDisk};
use crate::map_file::{DirectoryState, MapFiles, StoredMap};
use crate::store::Store;
use crate::store::cluster::health::Health;
use crate::store::cluster::{Cluster, delete_old_dirs, may_delete_old_dirs};
use crate::store::consensus::Consensus;
use crate::store::consensus::recover::ReplicaBuilder;
use crate::store::env::Env;
use crate::store::env::failures::{Failures, READ_PATIENCE_NS, backoff_ns};
use crate::store::env::loop_timing::LoopTiming;
use crate::store::env::mailbox::Mailbox;
use crate::store::eventual::{self, Eventual, Leaderless};
use crate::store::integrity::{Integrity, load_record};
use crate::store::meter::Meter;
use crate::store::net::Net;
use crate::store::shard_state::{Maintenance, ReplicaKey, ShardState, Shards, TreeWriter};
use crate::store::wal::{WalState, ballast_paths};
use ringkv_core::clock::SteadyClock;
use ringkv_storage::disk::{Disk, remove_dir_all};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::tree::FlushPoint;
use ringkv_storage::wal::{HardState, Record, RecoveredShard, Wal, WalOptions};
use ringkv_wire::ids::{ReplicaId, ShardId, StoreId};
use ringkv_wire::protocol::check_member;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::RefCell;
use std::rc::Rc;

/// Size of a WAL segment in the scratch directory. That WAL stays empty.
const SCRATCH_SEGMENT_BYTES: u64 = 128 << 10;
/// Interval at which a store that cannot open looks for a shutdown request, ns.
const STOP_POLL_NS: u64 = 100_000_000;

/// Returns `config` with a map that lists the store, or `None` if a shutdown is requested first.
///
/// A store that was added at a restart is listed once its siblings have reported the new count to the meta leader.
pub(super) async fn await_listing(
    host: &SharedHost,
    mut config: StoreConfig,
    handle: &StoreHandle,
) -> Option<StoreConfig> {
    while config.map.node(config.id.node).is_some_and(|node| node.stores <= config.id.store)
        && let Some(context) = handle.context()
    {
        close_connections_until(host, handle, host.now().boot_ns + STOP_POLL_NS).await;
        if handle.is_stopping() {
            return None;
        }
        config.map = context.newest_map().unwrap_or(config.map);
    }
    Some(config)
}

/// Opens the store, and tries again after each I/O error. Returns `None` if a shutdown is requested first.
pub(super) async fn open(
    host: &SharedHost,
    config: &StoreConfig,
    handle: &StoreHandle,
    kept: &(Rc<Failures>, Rc<RefCell<SteadyClock>>),
) -> Result<Option<Store>, StoreError> {
    let first_ns = host.boot_ns();
    let mut attempts = 0;
    loop {
        let is_patient = host.boot_ns() < first_ns + READ_PATIENCE_NS;
        let error = match try_open(host.clone(), config.clone(), handle.clone(), kept.clone(), is_patient).await {
            Err(StoreError::Storage { source, .. }) if may_pass(&source) => source,
            other => return other.map(Some),
        };
        let is_full = matches!(error, StorageError::Disk(DiskError::NoSpace { .. }) | StorageError::DiskFull);
        let [first, last] = ballast_paths(config);
        if is_full && (host.disk().remove(&first).await.is_ok() || host.disk().remove(&last).await.is_ok()) {
            continue;
        }
        let remedy = if is_full { "free some space" } else { "check the disk" };
        handle.report(Transition::Failed);
        tracing::error!("store {} cannot open, and will try again: {error}; {remedy}", config.id);
        close_connections_until(host, handle, host.boot_ns() + backoff_ns(attempts) / 2).await;
        if handle.is_stopping() {
            return Ok(None);
        }
        attempts += 1;
    }
}

/// Returns whether another attempt could succeed with the same files.
fn may_pass(error: &StorageError) -> bool {
    match error {
        // The limit on file sizes belongs to the process, so only a restart changes it.
        StorageError::Disk(DiskError::Io { source, .. }) => source.kind() != std::io::ErrorKind::FileTooLarge,
        StorageError::Disk(_) | StorageError::Poisoned { .. } => error.displaced_path().is_none(),
        _ => matches!(error, StorageError::DiskFull),
    }
}

/// Waits, and closes new connections meanwhile, so that their initiators try another store.
async fn close_connections_until(host: &SharedHost, handle: &StoreHandle, until_ns: u64) {
    let mut events = Vec::new();
    while host.boot_ns() < until_ns && !handle.is_stopping() {
        host.wait(until_ns.min(host.boot_ns() + STOP_POLL_NS)).await;
        host.take_events(&mut events);
        for event in events.drain(..) {
            if let NetEvent::Opened { conn, .. } = event {
                host.close(conn);
            }
        }
    }
}

/// Returns the directory that holds the store's WAL and tables under `map`. Each reset starts a new one.
fn data_dir(config: &StoreConfig, map: &ClusterMap) -> String {
    after_reset(&config.dir, map.reset_epoch(config.id))
}

/// The recovered contents of a directory.
struct Contents {
    engine: Engine<StoreDisk>,
    wal: Wal<StoreDisk>,
    states: Vec<ShardState>,
    eventual: Vec<ShardState<Leaderless>>,
    /// The replicas that the WAL holds and that the map no longer lists.
    unlisted: Vec<(ShardId, ReplicaId)>,
    counters: StoreCounters,
    integrity: Integrity,
}

/// Makes one attempt to open the store. The store neither serves nor votes before this returns.
///
/// While it `is_patient`, a read error that would cost an eventual replica its writes fails the attempt instead.
async fn try_open(
    host: SharedHost,
    config: StoreConfig,
    handle: StoreHandle,
    (failures, clock): (Rc<Failures>, Rc<RefCell<SteadyClock>>),
    is_patient: bool,
) -> Result<Store, StoreError> {
    let id = config.id;
    let disk = host.disk();
    let storage_error = |source: StorageError| StoreError::Storage { store: id, source };
    let (mut files, stored) = MapFiles::load(&disk, &config.dir, config.wal_identity()).await.map_err(storage_error)?;
    let directory = if config.initialized { DirectoryState::Unknown(host.random()) } else { DirectoryState::Unused };
    let mut stored = without_early_map(stored, id).unwrap_or(StoredMap { map: config.map.clone(), directory });
    check_map(&config, &stored.map)?;
    if stored.map == config.map {
        // The stores of a node then share one copy in memory.
        stored.map = config.map.clone();
    }
    let (contents, reset_token) = match recover_twice(&host, &config, &stored, is_patient).await {
        Ok(contents) => {
            stored.directory = DirectoryState::InUse;
            (contents, None)
        }
        // A single node has no peers from which it could rebuild anything.
        Err(error @ StorageError::Corruption { .. }) if stored.map.nodes.len() > 1 => {
            tracing::error!(
                "store {id} does not serve, because the store is corrupt: {error}; check the disk; the cluster resets \
                 the store once its shards can do without it; if they cannot, see `kvctl status`"
            );
            let token = stored.directory.reset_token().unwrap_or_else(|| host.random());
            (open_scratch(&host, &config).await.map_err(storage_error)?, Some(token))
        }
        Err(error @ StorageError::Corruption { .. }) => {
            let remedy = "restore a backup, or keep what remains with `kvctl recover survey` and `kvctl recover apply`";
            return Err(StoreError::Config { store: id, what: format!("{error}; {remedy}") });
        }
        Err(error) => return Err(storage_error(error)),
    };
    // The loaded map may not be durable yet, and the store is about to act on it.
    files.save(&disk, &stored).await.map_err(storage_error)?;
    let Contents { engine, wal, mut states, eventual, unlisted, counters, integrity } = contents;
    if let Some(observer) = handle.observer() {
        observer.on_map(&stored.map);
        unlisted.iter().for_each(|&(shard, replica)| observer.on_delete(shard, replica));
        states.iter().for_each(|state| state.replica.notify_opened(&*observer));
    }
    if !unlisted.is_empty() {
        let records = unlisted.iter().map(|&(shard, _)| Record::ShardRemoved(shard)).collect();
        wal.append(records).await.map_err(storage_error)?;
    }
    integrity.lineage.record().clock_jump.inspect(|&jump| clock.borrow_mut().resume(jump));
    if let Some((mark, context)) = integrity.lineage.record().clock_mark.zip(handle.context()) {
        clock.borrow_mut().continue_from(mark, context.clock_source());
    }
    let now = clock.borrow_mut().read(host.now());
    // Count each tree's idle time from the end of recovery, which may have taken long.
    states.iter_mut().for_each(|state| state.maintenance = Maintenance::new(now));
    let shards = Shards::new(states, eventual.into_iter().map(|state| (state.shard, state)).collect());
    let orphans = engine.shards().into_iter().filter(|&shard| shards.tree(shard).is_none()).collect();
    let env = Env {
        observer: handle.observer(),
        context: handle.context(),
        mailbox: Mailbox::new(host.clone()),
        read_timer: Rc::default(),
        map: stored.map,
        pending_map: None,
        timing: LoopTiming::new(now),
        memory: Default::default(),
        failed: None,
        failures,
        clock,
        commit_time: Default::default(),
        fit_commit_time: Default::default(),
        has_fault: false,
        undelivered_ns: 0,
        lost_peers: Vec::new(),
        unfit_peers: Default::default(),
        backlogged_peers: Default::default(),
        stop_by_ns: None,
        reset_token,
        engine,
        host,
        config,
    };
    let cluster = Cluster::new(files, stored.directory, orphans);
    let mut store = Store { counters, ..Store::new(env, handle, shards, wal, cluster, integrity) };
    store.start(now);
    Ok(store)
}

impl Store {
    fn new(
        env: Env,
        handle: StoreHandle,
        shards: Shards,
        wal: Wal<StoreDisk>,
        cluster: Cluster,
        integrity: Integrity,
    ) -> Store {
        let now = env.timing.iteration_start();
        Store {
            wal: WalState::new(wal, now),
            net: Net::new(env.map.clone()),
            throttle: Default::default(),
            consensus: Consensus::new(),
            snapshots: Default::default(),
            queries: Default::default(),
            pins: super::Pins::new(),
            disk_reads: Default::default(),
            eventual: Eventual::new(env.observer.is_some()),
            background: Default::default(),
            counters: Default::default(),
            health: Health::new(now, &env),
            meter: Meter::new(now),
            events: Vec::new(),
            exit: None,
            env,
            handle,
            shards,
            cluster,
            integrity,
        }
    }
}

/// Ignores the map that an offline recovery has given to an added store before any map listed that store.
fn without_early_map(stored: Option<StoredMap>, id: StoreId) -> Option<StoredMap> {
    stored.filter(|it| it.directory != DirectoryState::Unused || it.map.address(id).is_some())
}

fn check_map(config: &StoreConfig, map: &ClusterMap) -> Result<(), StoreError> {
    if map.is_expelled(config.id.node) {
        return Err(StoreError::Removed { store: config.id });
    }
    check_member(config.profile.versions, map.version)?;
    if map.cluster != config.map.cluster || map.address(config.id).is_none() {
        let what = format!("the map of cluster {} does not list this store; use another data directory", map.cluster);
        return Err(StoreError::Config { store: config.id, what });
    }
    Ok(())
}

/// Recovers the store's directory. Corruption counts only if it is found twice, because one read may have gone wrong.
async fn recover_twice(
    host: &SharedHost,
    config: &StoreConfig,
    stored: &StoredMap,
    is_patient: bool,
) -> Result<Contents, StorageError> {
    let dir = data_dir(config, &stored.map);
    check_nothing_is_lost(&host.disk(), config, &dir, stored.directory).await?;
    match recover(host, config, &dir, &stored.map, is_patient).await {
        Err(StorageError::Corruption { .. }) => recover(host, config, &dir, &stored.map, is_patient).await,
        // The files from before a reset may take up the space that the new directory needs.
        Err(error @ StorageError::Disk(DiskError::NoSpace { .. }))
            if may_delete_old_dirs(&stored.map, config.id, true) =>
        {
            delete_old_dirs(&host.disk(), &config.dir, stored.map.reset_epoch(config.id)).await?;
            Err(error)
        }
        result => result,
    }
}

/// Fails if the store has lost its WAL or its map. It must not start empty, because it may have voted or acknowledged
/// entries.
async fn check_nothing_is_lost(
    disk: &StoreDisk,
    config: &StoreConfig,
    dir: &str,
    state: DirectoryState,
) -> Result<(), StorageError> {
    let lost =
        |path, what: &str| StorageError::Corruption { path, offset: 0, expected: what.into(), got: "none".into() };
    let wal_dir = format!("{dir}/{WAL_DIR}");
    match state {
        DirectoryState::Unused => Ok(()),
        DirectoryState::Unknown(_) => Err(lost(format!("{}.map.0", config.dir), "a map file that vouches for the WAL")),
        DirectoryState::Outdated(_) => Err(lost(wal_dir, "the later writes that its peers have seen")),
        DirectoryState::InUse => match disk.list(&wal_dir).await {
            Ok(names) if !names.is_empty() => Ok(()),
            Ok(_) | Err(DiskError::NotFound { .. }) => Err(lost(wal_dir, "the WAL of an initialized store")),
            Err(error) => Err(error.into()),
        },
    }
}

async fn open_scratch(host: &SharedHost, config: &StoreConfig) -> Result<Contents, StorageError> {
    let dir = format!("{}{SCRATCH_SUFFIX}", config.dir);
    remove_dir_all(&host.disk(), &dir).await?;
    let limits = StoreLimits { segment_bytes: SCRATCH_SEGMENT_BYTES, ..config.limits };
    recover(host, &StoreConfig { limits, ..config.clone() }, &dir, &config.map, false).await
}

/// Opens the storage engine and the WAL in `dir`, and builds the replicas that `map` lists.
async fn recover(
    host: &SharedHost,
    config: &StoreConfig,
    dir: &str,
    map: &ClusterMap,
    is_patient: bool,
) -> Result<Contents, StorageError> {
    let disk = host.disk();
    disk.create_dir(dir).await?;
    let (lineage_files, lineage) = load_record(&disk, dir, config.wal_identity()).await?;
    check_map_epoch(config, map, lineage.map_epoch.unwrap_or(0))?;
    let wal_options = WalOptions {
        store_identity: config.wal_identity(),
        segment_bytes: config.limits.segment_bytes,
        retention_bytes: config.limits.wal_retention_bytes,
        durable_batch: lineage.durable_position(),
        // The survey has reported such a loss, and the operator has accepted it.
        accepts_lost_end: lineage.precedes_recovery(map),
    };
    // If the manifest has lost edits, the orphans hold data. They stay until the WAL has confirmed the manifest.
    let engine = Engine::open_with_orphans(disk.clone(), dir, engine_options(&config.limits, host.random())).await?;
    let trees = engine.shards();
    let flushed = |shard| if trees.contains(&shard) { engine.tree(shard).levels().flushed_index() } else { 0 };
    let wal_dir = format!("{dir}/{WAL_DIR}");
    let open_wal = || Wal::open_after(disk.clone(), &wal_dir, wal_options, &flushed);
    let (wal, recovered) = match open_wal().await {
        // The new segment may need the space of the orphans.
        Err(StorageError::Disk(DiskError::NoSpace { .. })) if engine.has_obsolete_files() => {
            engine.purge_obsolete_files().await;
            open_wal().await?
        }
        opened => opened?,
    };
    let mut counters = StoreCounters::from_recovery(&recovered.report);
    let mut states = Vec::new();
    let mut eventual = Vec::new();
    let mut unlisted = Vec::new();
    let mut records = Vec::new();
    for mut found in recovered.shards {
        let shard = found.state.shard;
        let replica = found.state.replica;
        check_map_epoch(config, map, replica.0)?;
        if wal_options.accepts_lost_end && flushed(shard) > found.last_index() {
            restart_log_at(&mut found, engine.tree(shard).levels().flushed().unwrap_or_default());
            records.push(Record::ShardState(found.state.clone()));
        }
        if eventual::is_eventual(map, ReplicaKey { shard, id: replica }) {
            eventual.push(
                eventual::recover((map, config.id), found, (engine.tree(shard), &wal), is_patient, || host.random())
                    .await?,
            );
            continue;
        }
        let Some(builder) = ReplicaBuilder::new(config, map, shard).filter(|builder| builder.id() == replica) else {
            unlisted.push((shard, replica));
            continue;
        };
        let state = builder.recover(found, engine.tree(shard), &wal, &mut records, (host.now(), host.random())).await?;
        counters.entries_replayed += state.replica.unapplied_entries();
        states.push(state);
    }
    engine.purge_obsolete_files().await;
    if !records.is_empty() {
        wal.append(records).await?;
    }
    let integrity = Integrity::open(host, config, (lineage_files, lineage), map, recovered.last_batch).await?;
    Ok(Contents { engine, wal, states, eventual, unlisted, counters, integrity })
}

/// Replaces a `log` that has lost entries before its tree's flush point by an empty log that starts `at` that point.
fn restart_log_at(log: &mut RecoveredShard, at: FlushPoint) {
    log.omitted.clear();
    log.entries.clear();
    log.state.compacted_index = at.index;
    log.state.compacted_term = at.term;
    if at.term > log.state.hard.term {
        log.state.hard = HardState { term: at.term, vote: None };
    }
}

/// Fails if `map` is older than an `epoch` that the store has acted on. It could list a replica that the store has
/// deleted, which would return without its votes.
fn check_map_epoch(config: &StoreConfig, map: &ClusterMap, epoch: u64) -> Result<(), StorageError> {
    if map.epoch >= epoch {
        return Ok(());
    }
    let expected = format!("a map of epoch {epoch} or later");
    let got = format!("epoch {}", map.epoch);
    Err(StorageError::Corruption { path: format!("{}.map.0", config.dir), offset: 0, expected, got })
}

fn engine_options(limits: &StoreLimits, seed: u64) -> EngineOptions {
    // A table must not grow on its way to the last level, or its compaction would need more space than it expects.
    let compression = if limits.compression == Compression::None { Compression::None } else { Compression::Lz4 };
    let version_bits = ringkv_wire::version::POSITION_BITS;
    EngineOptions {
        cache_bytes: limits.cache_bytes,
        table_bytes: limits.table_bytes,
        compression,
        bottommost_compression: limits.compression,
        seed,
        version_bits,
        ..EngineOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_level_is_compressed_if_the_last_one_is_not() {
        let options = engine_options(&StoreLimits { compression: Compression::None, ..StoreLimits::default() }, 0);
        assert!((0..=6).all(|level| options.compression_of(level) == Compression::None));
    }
}
