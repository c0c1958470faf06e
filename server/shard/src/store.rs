//! The loop of one store.
//!
//! A turn, in this order: take what the network and finished jobs brought; let the protocol cores step; apply what is
//! committed; answer; write all that is to be persisted in one commit; send. The rooms below each hold one of these.

mod background;
mod consensus;
mod net;
mod open;
mod status;
mod timers;
mod wal;

use crate::config::{StoreConfig, StoreError, StoreHandle, StoreView};
use crate::counters::StoreCounters;
use crate::host::{Host, NetEvent};
use crate::observer::StoreObserver;
use crate::store::consensus::replica::{Replica, ReplyTo};
use bytes::Bytes;
use ringkv_core::raft::{Input, Role};
use ringkv_storage::disk::Disk;
use ringkv_storage::engine::Engine;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::wal::Wal;
use ringkv_wire::ids::{Incarnation, Now, ShardId, StoreId};
use ringkv_wire::msg::client::StatusHeader;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// How long a stopping store waits for its leaderships to be taken over, ns.
const HANDOVER_NS: u64 = 1_000_000_000;
/// Between two looks after the log while it grows, ns.
const WAL_MAINTENANCE_NS: u64 = 10_000_000;
/// The same while it does not, ns.
const WAL_MAINTENANCE_IDLE_NS: u64 = 500_000_000;
/// A replica that cannot tick when it is due is looked at again after this, ns.
const TICK_RETRY_NS: u64 = 20_000_000;
/// A store that finds no space to open is opened again after this, ns.
const OPEN_RETRY_NS: u64 = 500_000_000;
/// How often leaderships are moved towards their preferred stores, ns.
const BALANCE_NS: u64 = 500_000_000;

/// No delay counts for more: a process that was stopped for seconds is not on a slow core.
const LOOP_LAG_MAX_NS: u64 = 300_000_000;

type DiskOf<H> = <H as Host>::Disk;

/// Something a job has finished.
enum TaskResult {
    WalSynced { batch_seq: u64, result: Result<(), StorageError> },
    DiskRead { reply_to: ReplyTo, header: StatusHeader, results: consensus::read::DiskReadResults },
    Fetched { shard: ShardId, to: StoreId, entries: Vec<ringkv_wire::entry::Entry> },
    Flushed { shard: ShardId, index: u64, result: Result<(), StorageError> },
    Compacted { shard: ShardId, compacted: Result<bool, StorageError> },
    WalMaintained { result: Result<(), StorageError> },
    PeerPersisted { conn: crate::host::ConnId, store: StoreId, result: Result<(), StorageError> },
    Admitted { result: Result<(), StorageError> },
    Snapshot(consensus::snapshot::SnapshotTaskResult),
    Scrubbed { next: Option<ringkv_storage::tree::ScrubCursor>, bytes: u64 },
    ReplayRead { shard: ShardId, result: Result<Vec<ringkv_wire::entry::Entry>, StorageError> },
}

/// Where jobs put what they finished.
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
    fn post(&self, task: TaskResult) {
        self.queue.borrow_mut().push_back(task);
        self.host.wake();
    }
}

/// One store: a log and the replicas in it.
struct Store<H: Host> {
    host: H,
    config: StoreConfig,
    handle: StoreHandle,
    observer: Option<Rc<dyn StoreObserver>>,
    mailbox: Mailbox<H>,
    wal: Wal<DiskOf<H>>,
    engine: Engine<DiskOf<H>>,
    replicas: Vec<Replica<DiskOf<H>>>,
    by_shard: BTreeMap<ShardId, usize>,
    /// When replicas are to tick.
    timers: timers::TickTimers,
    /// Replicas with effects or reads of this turn.
    dirty: Vec<usize>,
    conns: net::inbound::Conns,
    links: net::peers::PeerLinks,
    /// Incarnations under which other stores are known here.
    peer_incarnations: BTreeMap<StoreId, Incarnation>,
    /// Those of them that are durable.
    persisted_peers: BTreeSet<StoreId>,
    /// Every peer knows this store: it may vote.
    admitted: bool,
    admitting: bool,
    wal_batches: wal::group_commit::WalBatches,
    snapshots: consensus::snapshot::SnapshotTransfers<DiskOf<H>>,
    scrub: background::scrub::Scrub,
    map_bytes: Bytes,
    next_token: u64,
    disk_reads: usize,
    maintaining_wal: bool,
    /// The log has no room for what is not yet proposed.
    disk_full: bool,
    /// Bytes of entries that this turn took in and has not given to the log.
    unsubmitted_bytes: usize,
    next_maintain_ns: u64,
    /// The log is looked after no sooner, boot ns.
    maintain_from_ns: u64,
    next_balance_ns: u64,
    /// Where the log ended when the last flush began: see [`Log::position`].
    flush_position: u64,
    /// The log failed: nothing is served until the store is opened again.
    failed: Option<StorageError>,
    stop_by_ns: Option<u64>,
    ingress: net::ingress::Ingress,
    counters: StoreCounters,
    /// When the last turn began.
    iteration_start: Now,
    scheduled_wake_ns: u64,
    loop_lag_ns: u64,
    write_throttle: background::write_throttle::WriteThrottle,
    batch_delay: wal::batch_delay::BatchDelay,
    cpu_throttle: background::cpu_throttle::CpuThrottle,
}

/// Runs a store until it is asked to stop.
///
/// Opens its files through recovery first; an error there means that nothing was served. Returns `Ok` when
/// [`Control::shutdown`] was called and leaderships were handed over, or could not be within a second.
pub async fn run<H: Host>(host: H, config: StoreConfig, handle: StoreHandle) -> Result<(), StoreError> {
    let Some(store) = open(&host, config, &handle).await? else { return Ok(()) };
    let store = Rc::new(RefCell::new(store));
    let view = {
        let store = store.clone();
        Rc::new(move || store.borrow().view()) as Rc<dyn Fn() -> StoreView>
    };
    let for_counters = store.clone();
    handle.attach_counters(Rc::new(move || for_counters.borrow().all_counters()));
    let waker = host.clone();
    let for_digest = store.clone();
    handle.attach_digest(Rc::new(move |shard| for_digest.borrow().digest(shard)));
    handle.attach(Rc::new(move || waker.wake()), view);
    loop {
        let until = store.borrow_mut().next_deadline_ns();
        host.wait(until).await;
        let mut store = store.borrow_mut();
        store.run_once();
        if store.should_exit() {
            break;
        }
    }
    handle.detach();
    Ok(())
}

/// Opens the store; on a full disk as soon as there is room for recovery's own files. `None`: asked to stop before.
async fn open<H: Host>(host: &H, config: StoreConfig, handle: &StoreHandle) -> Result<Option<Store<H>>, StoreError> {
    loop {
        match open::open(host.clone(), config.clone(), handle.clone()).await {
            Err(StoreError::Storage { source: StorageError::Disk(DiskError::NoSpace { path }), .. }) => {
                if handle.is_stopping() {
                    return Ok(None);
                }
                tracing::warn!(store = %config.id, path, "no space to open the store: tried again");
                let until_ns = host.now().boot_ns + OPEN_RETRY_NS;
                let mut events = Vec::new();
                while host.now().boot_ns < until_ns && !handle.is_stopping() {
                    host.wait(until_ns).await;
                    // Nobody is served yet. Who came comes again; what is not taken would end every wait at once.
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

impl<H: Host> Store<H> {
    fn run_once(&mut self) {
        let mut events = std::mem::take(&mut self.ingress.scratch);
        self.host.take_events(&mut events);
        let now = self.host.now();
        self.measure_loop_lag(now);
        self.update_disk_full();
        self.update_write_delay();
        self.process_net_events(now, &mut events);
        self.ingress.scratch = events;
        self.on_task_results(now);
        self.tick(now);
        self.submit_reads(now);
        self.drain_effects(now);
        self.submit_wal_batch();
        self.housekeeping(now);
        self.send_due_replies(now);
        self.links.send_buffered(&self.host);
        self.conns.send_buffered(&self.host);
        self.apply_batch_delay();
        self.update_cpu_share();
    }

    /// When the next turn is due although nothing happened, boot ns.
    fn next_deadline_ns(&mut self) -> u64 {
        let now = self.host.now().boot_ns;
        let (replicas, full) = (&self.replicas, self.disk_full);
        let ticks = if self.admitted {
            self.timers.earliest(|slot| tick_deadline_ns(&replicas[slot], full, now))
        } else {
            None
        };
        let maintenance =
            if self.failed.is_some() { u64::MAX } else { self.next_maintain_ns.min(self.next_balance_ns) };
        let until = [
            ticks.map_or(u64::MAX, |(due_ns, _)| due_ns),
            self.links.next_deadline_ns(),
            self.snapshots.next_deadline_ns(),
            self.write_throttle.next_deadline_ns(),
            self.cpu_throttle.next_deadline_ns(),
            maintenance,
            self.stop_by_ns.unwrap_or(u64::MAX),
        ];
        let until = until.into_iter().min().unwrap_or(now).max(now);
        let is_idle = self.mailbox.queue.borrow().is_empty() && self.ingress.is_empty();
        let until = if is_idle { until } else { now };
        self.scheduled_wake_ns = until;
        until
    }

    /// How late this turn comes tells the protocol how far this core can be trusted with short timeouts. The worst is
    /// remembered, and forgotten by halves.
    fn measure_loop_lag(&mut self, now: Now) {
        let lag = now.boot_ns.saturating_sub(self.scheduled_wake_ns.max(self.iteration_start.boot_ns));
        self.iteration_start = now;
        let lag = lag.min(LOOP_LAG_MAX_NS);
        if lag > self.loop_lag_ns {
            self.set_loop_lag(lag);
        }
    }

    fn set_loop_lag(&mut self, delay_ns: u64) {
        self.loop_lag_ns = delay_ns;
        for replica in &mut self.replicas {
            replica.raft.set_loop_lag(delay_ns);
        }
    }

    fn on_task_results(&mut self, now: Now) {
        loop {
            let Some(task) = self.mailbox.queue.borrow_mut().pop_front() else { return };
            match task {
                TaskResult::WalSynced { batch_seq, result } => self.on_wal_synced(now, batch_seq, result),
                TaskResult::DiskRead { reply_to, header, results } => {
                    self.counters.unreadable += results.unreadable;
                    if let Some(slot) = self.slot(header.shard).filter(|_| results.unreadable > 0) {
                        self.check_corruption(now, slot);
                    }
                    self.reply_from_disk(reply_to, header, &results);
                }
                TaskResult::Fetched { shard, to, entries } => {
                    if let Some(slot) = self.slot(shard) {
                        self.step(slot, now, Input::Fetched { to, entries });
                    }
                }
                TaskResult::Flushed { shard, index, result } => self.on_flushed(now, shard, index, result),
                TaskResult::Compacted { shard, compacted } => self.on_compacted(now, shard, compacted),
                TaskResult::WalMaintained { result } => self.on_wal_maintained(now, result),
                TaskResult::PeerPersisted { conn, store, result } => self.on_peer_persisted(conn, store, result),
                TaskResult::Admitted { result } => self.on_admission_persisted(now, result),
                TaskResult::Snapshot(task) => self.on_snapshot_task_result(now, task),
                TaskResult::Scrubbed { next, bytes } => self.on_scrubbed(now, next, bytes),
                TaskResult::ReplayRead { shard, result } => {
                    if let Some(slot) = self.slot(shard) {
                        self.on_replay_read(slot, result);
                    }
                }
            }
        }
    }

    fn tick(&mut self, now: Now) {
        self.links.tick(now, &self.host, &self.config);
        self.snapshot_tick(now);
        if !self.admitted || self.failed.is_some() {
            return;
        }
        let full = self.disk_full;
        loop {
            let replicas = &self.replicas;
            let Some(slot) =
                self.timers.pop_due(now.boot_ns, |slot| tick_deadline_ns(&replicas[slot], full, now.boot_ns))
            else {
                return;
            };
            // Its alarm is set again when the effects are looked at.
            self.step(slot, now, Input::Tick);
        }
    }

    fn slot(&self, shard: ShardId) -> Option<usize> {
        self.by_shard.get(&shard).copied()
    }

    /// Lets one replica step; what it wants done is looked at once, at the end of the turn.
    fn step(&mut self, slot: usize, now: Now, input: Input) {
        let random = self.host.random();
        let replica = &mut self.replicas[slot];
        replica.raft.set_applied(replica.applied);
        replica.raft.step(now, random, input, &mut replica.effects);
        if let Some(observer) = &self.observer {
            observer.on_step(&replica.raft);
        }
        self.mark_dirty(slot);
    }

    fn mark_dirty(&mut self, slot: usize) {
        if !self.replicas[slot].dirty {
            self.replicas[slot].dirty = true;
            self.dirty.push(slot);
        }
    }

    fn housekeeping(&mut self, now: Now) {
        if self.failed.is_none() {
            self.maintain_wal(now);
            self.flush_for_memory(now);
            if now.boot_ns >= self.next_balance_ns {
                self.next_balance_ns = now.boot_ns + BALANCE_NS;
                self.set_loop_lag(self.loop_lag_ns / 2);
                self.scrub_tick(now);
                self.repair_tick(now);
                self.balance_leaders(now);
                self.propose_time_advances(now);
            }
        }
        if self.handle.is_stopping() {
            self.stop_by_ns.get_or_insert(now.boot_ns + HANDOVER_NS);
            for slot in 0..self.replicas.len() {
                if self.replicas[slot].raft.role() == Role::Leader {
                    self.step(slot, now, Input::TransferLeader { to: None });
                }
            }
        }
        if !self.dirty.is_empty() {
            self.drain_effects(now);
            self.submit_wal_batch();
        }
    }

    /// The log failed: nothing may be acknowledged, led or voted on any more.
    fn fail(&mut self, now: Now, error: StorageError) {
        if self.failed.is_some() {
            return;
        }
        tracing::error!(store = %self.config.id, %error, "the store stops serving");
        self.failed = Some(error);
        self.counters.failed += 1;
        for slot in 0..self.replicas.len() {
            self.step(slot, now, Input::Stop);
        }
    }

    fn should_exit(&self) -> bool {
        let Some(deadline) = self.stop_by_ns else { return false };
        // Alone in its group a leader has nobody to hand over to.
        let hands_over = |r: &Replica<_>| r.raft.role() == Role::Leader && r.raft.config().1.voters.len() > 1;
        let leads = self.replicas.iter().any(hands_over);
        let busy = self.replicas.iter().any(|r| r.flushing || r.compacting || r.installing || r.repair.task_running)
            || self.disk_reads > 0;
        let idle = self.wal_batches.is_empty() && !leads && !busy && self.write_throttle.next_deadline_ns() == u64::MAX;
        idle || self.failed.is_some() || self.host.now().boot_ns >= deadline
    }
}

/// When a replica is to tick. One whose tree is being replaced waits; one whose log has no room does not stand for election,
/// since it could not append a leader's first entry; one with a damaged tree lets others stand first.
fn tick_deadline_ns<D: Disk>(replica: &Replica<D>, disk_full: bool, now_ns: u64) -> u64 {
    let leads = replica.raft.role() == Role::Leader;
    let delay_election = !leads && replica.repair.is_corrupt() && replica.raft.config().1.voters.len() > 1;
    let election_delay_ns = if delay_election { consensus::repair::ELECTION_DELAY_NS } else { 0 };
    let deadline_ns = replica.raft.next_deadline_ns().saturating_add(election_delay_ns);
    if replica.installing || (disk_full && !leads) {
        return deadline_ns.max(now_ns + TICK_RETRY_NS);
    }
    deadline_ns
}
