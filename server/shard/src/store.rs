//! The event loop of one store.
//!
//! Each iteration takes network events and task results, steps the replicas, carries out their effects, submits one WAL
//! batch for all shards, and sends the output. An iteration never blocks. Disk I/O runs in spawned tasks, which report
//! through a mailbox, so only the loop changes a replica's state.
//!
//! The store's state is divided into parts, each with its own module:
//!
//! - `net`: client connections and peer links.
//! - `cluster`: the cluster map, and the replicas that it creates and deletes.
//! - `consensus`: Raft replication, snapshot transfer and corruption repair.
//! - `eventual`: leaderless replication and hints.
//! - `wal`: group commit and WAL maintenance.
//! - `background`: flushes, compactions, scrubbing and the throttle.
//! - `memory`: the store's part in the node's memory budget, and cache warm-up.
//! - `meter`: latency, load and hot keys.
//! - `shard_state`: the state of each shard.
//! - `loop_timing`: the loop's clock, lag and periodic tick.
//!
//! `lookup` serves reads from a tree, and `query` serves scans and watches.
//! `open` recovers the store, `status` reports on it, and `names` words its log.

mod background;
mod cluster;
mod consensus;
mod eventual;
mod lookup;
mod loop_timing;
mod memory;
mod meter;
mod names;
mod net;
mod open;
mod query;
mod shard_state;
mod slot;
mod status;
mod timers;
mod wal;

use self::background::Background;
use self::cluster::{Cluster, Exit, ReplicaTaskResult};
use self::consensus::Consensus;
use self::consensus::apply::{LoadResult, PreflightResult};
use self::consensus::snapshot::SnapshotTaskResult;
use self::eventual::{Eventual, EventualTaskResult};
use self::lookup::DiskRead;
use self::loop_timing::LoopTiming;
use self::memory::Memory;
use self::meter::Meter;
use self::net::Net;
use self::query::scan::{ScanTaskResult, Scans};
use self::query::watch::{RecordsRead, Watches};
use self::shard_state::Shards;
use self::slot::ReplicaKey;
use self::wal::WalState;
use crate::config::{StoreConfig, StoreError};
use crate::counters::StoreCounters;
use crate::handle::{StoreHandle, StoreView};
use crate::host::Host;
use crate::map_file::{MapFiles, StoredMap};
use crate::node_context::NodeContext;
use crate::observer::StoreObserver;
use bytes::Bytes;
use ringkv_storage::engine::Engine;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::ScrubCursor;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

/// Maximum duration of a graceful shutdown, ns. The store uses it to transfer leaderships and to finish pending work.
const HANDOVER_NS: u64 = 1_000_000_000;

type DiskOf<H> = <H as Host>::Disk;

/// The result of a spawned task.
enum TaskResult {
    WalSynced { batch_seq: u64, result: Result<(), StorageError> },
    DiskRead(DiskRead),
    Loaded { key: ReplicaKey, result: LoadResult },
    Preflight { key: ReplicaKey, result: PreflightResult },
    Fetched { key: ReplicaKey, to: MemberId, entries: Vec<Entry> },
    Flushed { key: ReplicaKey, index: u64, result: Result<(), StorageError> },
    Compacted { key: ReplicaKey, compacted: Result<bool, StorageError> },
    WalMaintained { result: Result<(), StorageError> },
    MapSaved { files: MapFiles, result: Result<StoredMap, StorageError> },
    MetaLoaded { term: u64, result: Result<Option<Bytes>, StorageError> },
    RecordsRead(Box<RecordsRead>),
    Replica(ReplicaTaskResult),
    Snapshot(SnapshotTaskResult),
    Scan(ScanTaskResult),
    Eventual(Box<EventualTaskResult>),
    Scrubbed { next: Option<ScrubCursor>, bytes: u64 },
    Warmed { key: ReplicaKey, bytes: u64 },
    ReplayRead { key: ReplicaKey, result: Result<Vec<Entry>, StorageError> },
}

/// The queue through which spawned tasks report to the event loop. Posting a result wakes the loop.
struct Mailbox<H: Host> {
    host: H,
    queue: Rc<RefCell<VecDeque<TaskResult>>>,
}

impl<H: Host> Clone for Mailbox<H> {
    fn clone(&self) -> Self {
        Mailbox { host: self.host.clone(), queue: self.queue.clone() }
    }
}

impl<H: Host> Mailbox<H> {
    fn new(host: H) -> Mailbox<H> {
        Mailbox { host, queue: Rc::default() }
    }

    fn post(&self, task: TaskResult) {
        self.queue.borrow_mut().push_back(task);
        self.host.wake();
    }
}

/// One store: a WAL, a storage engine, and the shard replicas that share them.
///
/// Each part owns its state. A method that needs several parts is a method of `Store`, in the module of the part that
/// it mainly serves.
struct Store<H: Host> {
    host: H,
    config: StoreConfig,
    /// The newest cluster map that is durable on this store.
    map: Arc<ClusterMap>,
    handle: StoreHandle,
    context: Option<Rc<dyn NodeContext>>,
    observer: Option<Rc<dyn StoreObserver>>,
    mailbox: Mailbox<H>,
    wal: WalState<DiskOf<H>>,
    engine: Engine<DiskOf<H>>,
    shards: Shards<DiskOf<H>>,
    net: Net,
    cluster: Cluster,
    consensus: Consensus<DiskOf<H>>,
    eventual: Eventual<DiskOf<H>>,
    background: Background,
    memory: Memory,
    scans: Scans,
    watches: Watches,
    timing: LoopTiming,
    counters: StoreCounters,
    meter: Meter,
    /// Number of disk read tasks in flight.
    disk_reads: usize,
    /// The fatal storage error, if any. A failed store serves nothing until it is reopened.
    failed: Option<StorageError>,
    /// Deadline of a graceful shutdown, boot ns. `None` until a shutdown is requested.
    stop_by_ns: Option<u64>,
}

/// Recovers a store from its files and runs its event loop until [`StoreHandle::shutdown`] is called.
///
/// A shutdown transfers the store's leaderships and finishes pending work, for at most 1 s. If the disk is full during
/// recovery, the store retries until there is space. A fatal storage error after recovery does not end this function:
/// the store keeps running and rejects reads and writes. A store with corrupt files runs without replicas until the
/// meta leader resets it, unless the cluster has only one node.
///
/// # Errors
/// [`StoreError::Removed`] if the node was removed from the cluster. [`StoreError::Storage`] if the store's files are
/// deleted, renamed or replaced while it runs. [`StoreError::Version`] if the node does not support the cluster's
/// protocol version. Another [`StoreError`] if recovery fails.
pub async fn run<H: Host>(host: H, config: StoreConfig, handle: StoreHandle) -> Result<(), StoreError> {
    while let Some(store) = open::open(&host, config.clone(), &handle).await? {
        match serve(&host, store, &handle).await {
            None => break,
            Some(Exit::Reopen) => {}
            Some(Exit::Displaced(source)) => return Err(StoreError::Storage { store: config.id, source }),
            Some(Exit::Version(mismatch)) => return Err(mismatch.into()),
            Some(Exit::Removed) => return Err(StoreError::Removed { store: config.id }),
        }
    }
    Ok(())
}

/// Runs the event loop of an open store. Returns `None` after a requested shutdown.
async fn serve<H: Host>(host: &H, store: Store<H>, handle: &StoreHandle) -> Option<Exit> {
    let store = Rc::new(RefCell::new(store));
    let view = {
        let store = store.clone();
        Rc::new(move || store.borrow().view()) as Rc<dyn Fn() -> StoreView>
    };
    let for_counters = store.clone();
    handle.attach_counters(Rc::new(move || for_counters.borrow().all_counters()));
    let for_metrics = store.clone();
    handle.attach_metrics(Rc::new(move || for_metrics.borrow().metrics()));
    let waker = host.clone();
    let for_digest = store.clone();
    handle.attach_digest(Rc::new(move |shard| for_digest.borrow().digest(shard)));
    let for_objects = store.clone();
    handle.attach_objects(Rc::new(move |shard| for_objects.borrow().objects(shard)));
    handle.attach(Rc::new(move || waker.wake()), view);
    let exit = loop {
        let now_ns = host.now().boot_ns;
        store.borrow_mut().meter.end_iteration(now_ns);
        let until = store.borrow_mut().next_deadline_ns(now_ns);
        host.wait(until).await;
        let mut store = store.borrow_mut();
        store.run_once();
        if let Some(exit) = store.cluster.exit.clone() {
            store.net.close(host);
            break Some(exit);
        }
        if store.should_exit() {
            break None;
        }
    };
    handle.detach();
    exit
}

impl<H: Host> Store<H> {
    /// Runs one iteration of the event loop.
    fn run_once(&mut self) {
        // Read the clock after taking the events, so that `now` is not earlier than any request. Leases rely on this.
        let events = self.net.take_events(&self.host);
        let now = self.host.now();
        if let Some(lag_ns) = self.timing.begin_iteration(now) {
            self.shards.set_loop_lag(lag_ns);
        }
        self.wal.update_disk_full(&mut self.counters);
        self.update_write_delay();
        self.follow_memory_advice(now);

        // Feed all inputs to the replicas.
        self.process_net_events(now, events);
        self.on_task_results(now);
        self.release_held_writes(now);
        self.resume_waiting_writes(now);
        self.tick(now);
        self.submit_reads(now);
        self.run_eventual(now);

        // Carry out their effects, with one WAL batch for all shards.
        self.drain_effects(now);
        self.submit_wal_batch();
        self.housekeeping(now);

        // Send the output, and update the CPU share that applies until the next iteration.
        self.send_due_replies(now);
        self.send_due_refusals(now);
        self.net.send_buffered(now, &self.host);
        self.update_cpu_share();
    }

    /// Returns the time at which the next iteration must run even if no event arrives, boot ns.
    fn next_deadline_ns(&mut self, now: u64) -> u64 {
        let tick = self.shards.next_tick_ns(now, self.wal.is_disk_full());
        let housekeeping =
            self.wal.next_maintenance_ns().min(self.timing.next_periodic_ns()).min(self.cluster.next_deadline_ns());
        let deadlines = [
            tick.unwrap_or(u64::MAX),
            self.net.links.next_deadline_ns(),
            self.wal.held.next_deadline_ns(),
            self.wal.waiting.next_deadline_ns(),
            self.consensus.next_deadline_ns(),
            self.eventual.next_deadline_ns(),
            self.background.next_deadline_ns(),
            self.watches.next_deadline_ns(),
            if self.failed.is_some() { u64::MAX } else { housekeeping },
            self.stop_by_ns.unwrap_or(u64::MAX),
        ];
        let earliest = deadlines.into_iter().min().unwrap_or(now).max(now);
        let has_work = !self.mailbox.queue.borrow().is_empty() || !self.shards.dirty_slots().is_empty();
        let is_idle = !has_work && !self.net.has_deferred_input();
        let until = if is_idle { earliest } else { now };
        self.timing.schedule_wake(until);
        until
    }

    fn on_task_results(&mut self, now: Now) {
        loop {
            let Some(task) = self.mailbox.queue.borrow_mut().pop_front() else { return };
            match task {
                TaskResult::WalSynced { batch_seq, result } => self.on_wal_synced(now, batch_seq, result),
                TaskResult::DiskRead(done) => self.on_disk_read(now, done),
                TaskResult::Loaded { key, result } => self.on_loaded(now, key, result),
                TaskResult::Preflight { key, result } => self.on_preflight(now, key, &result),
                TaskResult::Fetched { key, to, entries } => self.on_entries_fetched(now, key, to, entries),
                TaskResult::Flushed { key, index, result } => self.on_flushed(now, key, index, result),
                TaskResult::Compacted { key, compacted } => self.on_compacted(now, key, compacted),
                TaskResult::WalMaintained { result } => self.on_wal_maintained(now, result),
                TaskResult::MapSaved { files, result } => self.on_map_saved(now, files, result),
                TaskResult::MetaLoaded { term, result } => self.on_meta_loaded(now, term, result),
                TaskResult::RecordsRead(read) => self.on_records_read(now, *read),
                TaskResult::Replica(task) => self.on_replica_task_result(now, task),
                TaskResult::Snapshot(task) => self.on_snapshot_task_result(now, task),
                TaskResult::Scan(task) => self.on_scan_task_result(now, task),
                TaskResult::Eventual(task) => self.on_eventual_task_result(now, *task),
                TaskResult::Scrubbed { next, bytes } => self.on_scrubbed(now, next, bytes),
                TaskResult::Warmed { key, bytes } => self.on_warmed(now, key, bytes),
                TaskResult::ReplayRead { key, result } => {
                    if let Some(slot) = self.shards.slot_of(key) {
                        self.on_replay_read(slot, result);
                    }
                }
            }
        }
    }

    /// Fires the timers that are due: reconnects, snapshot retries, held reads and Raft ticks.
    fn tick(&mut self, now: Now) {
        self.connect_links(now);
        self.snapshot_tick(now);
        self.tick_held_reads(now);
        if self.failed.is_none() {
            self.tick_replicas(now);
        }
    }

    /// Starts the background and periodic work that is due, and advances a requested shutdown.
    fn housekeeping(&mut self, now: Now) {
        self.check_credentials(now);
        if self.failed.is_none() {
            self.cluster_tick(now);
            self.maintain_wal(now);
            self.flush_for_memory(now);
            if self.timing.take_periodic_tick(now) {
                self.shards.set_loop_lag(self.timing.decay_lag());
                self.report_progress(now);
                self.note_leader_contact(now);
                self.trees_mut().for_each(|state| state.observe_activity(now));
                self.check_eventual_damage(now);
                self.scrub_tick(now);
                self.start_warming();
                self.counters.stalled_clients_closed += self.net.conns.close_stalled(&self.host, now);
                self.repair_tick(now);
                self.balance_leaders(now);
                self.propose_time_advances(now);
                self.shards.slots().for_each(|slot| self.propose_watch_settings(now, slot));
                self.record_commits();
                self.cluster_periodic_tick(now);
                if let Err(error) = self.wal.storage.check_files().and_then(|()| self.engine.check_files()) {
                    self.fail(now, error);
                }
            }
        }
        if self.handle.is_stopping() {
            if self.stop_by_ns.is_none() {
                self.stop_by_ns = Some(now.boot_ns + HANDOVER_NS);
                self.record_commits();
            }
            self.transfer_all_leaderships(now);
        }
        self.run_watch_polls(now);
        // The calls above may have stepped replicas. Their effects must not wait for the next event.
        if !self.shards.dirty_slots().is_empty() {
            self.drain_effects(now);
            self.submit_wal_batch();
        }
    }

    /// Stops serving after a fatal storage error. The store must no longer acknowledge entries, lead or vote.
    fn fail(&mut self, now: Now, error: StorageError) {
        if self.failed.is_some() {
            return;
        }
        if error.displaced_path().is_some() {
            // The node reports the cause once for all stores, and exits.
            self.cluster.exit = Some(Exit::Displaced(error.clone()));
        } else {
            let cause =
                if let StorageError::Poisoned { cause } = &error { cause.to_string() } else { error.to_string() };
            tracing::error!(
                "store {} has stopped serving after a storage error: {cause}; check the disk, then restart the node",
                self.config.id
            );
        }
        self.failed = Some(error);
        self.counters.failed += 1;
        self.handle.report_failure();
        self.stop_replicas(now);
        self.stop_eventual(now);
    }

    /// Returns whether a requested shutdown is complete: all work has drained, the store failed, or time ran out.
    fn should_exit(&self) -> bool {
        let Some(deadline) = self.stop_by_ns else { return false };
        // A sole replica has no peer to transfer its leadership to.
        let leads = self.shards.iter().any(|s| s.replica.is_leader() && s.replica.has_peers());
        let busy = self.trees().any(|s| s.maintenance.is_busy())
            || self.shards.iter().any(|s| s.replica.is_busy())
            || self.disk_reads > 0
            || self.eventual.has_requests();
        let idle = self.wal.is_idle() && !leads && !busy && !self.background.has_delayed_replies();
        idle || self.failed.is_some() || self.host.now().boot_ns >= deadline
    }
}
