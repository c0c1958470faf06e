//! Opens a store: recovers the storage engine and the WAL, checks them against the cluster map, and builds the
//! replicas.

use crate::config::{StoreConfig, StoreError};
use crate::counters::StoreCounters;
use crate::handle::StoreHandle;
use crate::host::{Host, NetEvent};
use crate::observer::StoreObserver;
use crate::store::background::{Background, Maintenance};
use crate::store::consensus::Consensus;
use crate::store::consensus::recover::ReplicaBuilder;
use crate::store::loop_timing::LoopTiming;
use crate::store::net::Net;
use crate::store::net::admission::Admission;
use crate::store::shard_state::{ShardState, Shards};
use crate::store::wal::WalState;
use crate::store::{Mailbox, Store};
use ringkv_storage::disk::Disk;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::wal::{Recovered, Wal, WalOptions};
use ringkv_wire::ids::{ShardId, StoreId};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Delay before opening is retried on a full disk, ns.
const OPEN_RETRY_NS: u64 = 500_000_000;

/// Opens the store, retrying while the disk has no space for recovery. Returns `None` if a shutdown is requested first.
pub(super) async fn open<H: Host>(
    host: &H,
    config: StoreConfig,
    handle: &StoreHandle,
) -> Result<Option<Store<H>>, StoreError> {
    loop {
        match try_open(host.clone(), config.clone(), handle.clone()).await {
            Err(StoreError::Storage { source: StorageError::Disk(DiskError::NoSpace { path }), .. }) => {
                if handle.is_stopping() {
                    return Ok(None);
                }
                tracing::warn!(store = %config.id, path, "cannot open store: disk is full; retrying");
                let until_ns = host.now().boot_ns + OPEN_RETRY_NS;
                let mut events = Vec::new();
                while host.now().boot_ns < until_ns && !handle.is_stopping() {
                    host.wait(until_ns).await;
                    // Drain the events, or every wait would return at once. Close new connections; their initiators
                    // will reconnect.
                    host.take_events(&mut events);
                    events.drain(..).for_each(|event| {
                        if let NetEvent::Opened { conn, .. } = event {
                            host.close(conn);
                        }
                    });
                }
            }
            other => return other.map(Some),
        }
    }
}

/// Makes one attempt to open the store. The store neither serves nor votes before this returns.
async fn try_open<H: Host>(host: H, config: StoreConfig, handle: StoreHandle) -> Result<Store<H>, StoreError> {
    let id = config.id;
    let storage_error = |source: StorageError| StoreError::Storage { store: id, source };
    let (engine, wal, recovered) = recover(&host, &config).await.map_err(storage_error)?;
    check_wal_exists(&config, &recovered)?;
    let mut counters = StoreCounters::from_recovery(&recovered.report);
    let mut by_shard: BTreeMap<_, _> = recovered.shards.into_iter().map(|s| (s.state.shard, s)).collect();
    let (mut states, mut records) = (Vec::new(), Vec::new());
    for (at, info) in config.map.shards.iter().enumerate().filter(|(_, s)| s.replicas.contains(&config.id)) {
        let builder = ReplicaBuilder::new(&config, at, info, by_shard.remove(&info.id));
        let state = builder.build(engine.tree(info.id), &wal, &mut records, host.now(), host.random()).await;
        let state = state.map_err(storage_error)?;
        counters.entries_replayed += state.replica.unapplied_entries();
        states.push(state);
    }
    check_no_stray_shards(&config, by_shard.keys().next())?;
    if !records.is_empty() {
        wal.append(records).await.map_err(storage_error)?;
    }
    let (peers, now) = (peers_of(&config), host.now());
    // Count each tree's idle time from the end of recovery, which may have taken long.
    states.iter_mut().for_each(|state| state.maintenance = Maintenance::new(now));
    Ok(Store {
        observer: notify_observer(&handle, &states),
        mailbox: Mailbox::new(host.clone()),
        wal: WalState::new(wal, now),
        engine,
        shards: Shards::new(states),
        net: Net::new(&config, &peers, now),
        admission: Admission::new(&recovered.peers, recovered.admitted || peers.is_empty()),
        consensus: Consensus::new(),
        background: Background::default(),
        timing: LoopTiming::new(now),
        counters,
        disk_reads: 0,
        failed: None,
        stop_by_ns: None,
        host,
        config,
        handle,
    })
}

/// Opens the storage engine and the WAL, and returns them with the WAL's recovered contents.
async fn recover<H: Host>(
    host: &H,
    config: &StoreConfig,
) -> Result<(Engine<H::Disk>, Wal<H::Disk>, Recovered), StorageError> {
    let disk = host.disk();
    disk.create_dir(&config.dir).await?;
    let engine = Engine::open(disk.clone(), &config.dir, engine_options(config, host.random())).await?;
    let (wal, recovered) = Wal::open(disk, &format!("{}/log", config.dir), wal_options(config)).await?;
    Ok((engine, wal, recovered))
}

/// Fails if the WAL holds a shard that the cluster map does not assign to this store.
fn check_no_stray_shards(config: &StoreConfig, stray: Option<&ShardId>) -> Result<(), StoreError> {
    let Some(shard) = stray else { return Ok(()) };
    let what = format!("WAL holds shard {shard}, which the cluster map assigns elsewhere; were the settings changed?");
    Err(StoreError::Config { store: config.id, what })
}

/// Shows the recovered replicas to the observer, if there is one, and returns it.
fn notify_observer<D: Disk>(handle: &StoreHandle, states: &[ShardState<D>]) -> Option<Rc<dyn StoreObserver>> {
    let observer = handle.observer()?;
    states.iter().for_each(|state| state.replica.notify_opened(&*observer));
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

/// Fails if an initialized store has lost its WAL. It must not start empty, because it may have voted or acknowledged
/// entries.
fn check_wal_exists(config: &StoreConfig, recovered: &Recovered) -> Result<(), StoreError> {
    let has_shards = config.map.shards.iter().any(|s| s.replicas.contains(&config.id));
    if !config.initialized || !recovered.shards.is_empty() || !has_shards {
        return Ok(());
    }
    let path = format!("{}/log", config.dir);
    let (expected, got) = ("the WAL of an initialized store".into(), "none".into());
    let source = StorageError::Corruption { path, offset: 0, expected, got };
    Err(StoreError::Storage { store: config.id, source })
}

/// Returns the stores that share a shard with this one, sorted.
fn peers_of(config: &StoreConfig) -> Vec<StoreId> {
    let mine = config.map.shards.iter().filter(|s| s.replicas.contains(&config.id));
    let mut peers: Vec<StoreId> = mine.flat_map(|s| s.replicas.iter().copied()).filter(|&s| s != config.id).collect();
    peers.sort();
    peers.dedup();
    peers
}
