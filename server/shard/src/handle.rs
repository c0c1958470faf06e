//! The handle for stopping and inspecting a running store, and the views that it returns.
//!
//! The owner of a store (the node or the simulator) creates a [`StoreHandle`] and passes a clone to
//! [`run`](crate::store::run). Once the store is open, it attaches callbacks through which the handle reads its state.

use crate::counters::CounterMap;
use crate::digest::{DigestFn, DigestFuture};
use crate::metrics::StoreMetrics;
use crate::node_context::NodeContext;
use crate::observer::StoreObserver;
use ringkv_core::raft::Role;
use ringkv_storage::error::StorageError;
use ringkv_wire::eventual::log::ReplicaState;
use ringkv_wire::eventual::peer::Objects;
use ringkv_wire::eventual::status::EventualStatus;
use ringkv_wire::ids::{Generation, ReplicaId, ShardId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

/// A copy of the state of one shard replica.
#[derive(Clone, Debug)]
pub struct ShardView {
    /// The shard's id.
    pub shard: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's Raft role.
    pub role: Role,
    /// The replica's current term.
    pub term: u64,
    /// The leader, if the replica knows it.
    pub leader: Option<StoreId>,
    /// Commit index.
    pub commit: u64,
    /// The highest index applied since the store was opened. It does not decrease during a repair.
    pub applied: u64,
    /// The index that the replica's state reflects. It is below `applied` only during the replay after a repair.
    pub state_index: u64,
    /// Index of the last entry in the Raft log.
    pub last_index: u64,
    /// Log time at the applied index, ms.
    pub log_time_ms: u64,
    /// Size of the session table, bytes.
    pub session_bytes: usize,
    /// Size of the Raft log entries held in memory, bytes.
    pub raft_bytes: usize,
    /// Parts of transactions that are prepared and not resolved.
    pub prepared_parts: usize,
    /// Commits of the shard that some participant has not acknowledged.
    pub commit_records: usize,
    /// Whether the replica's tree is corrupt and awaits repair.
    pub is_corrupt: bool,
    /// Whether the replica has deleted its tree to fit a snapshot, and has no state until then.
    pub is_discarded: bool,
    /// Whether the replica needs a snapshot that does not fit on its disk.
    pub lacks_space: bool,
}

/// The depths of a store's queues. Each queue is bounded, which the simulator checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreQueues {
    /// The largest number of unanswered requests on any connection.
    pub in_flight_requests: usize,
    /// The largest number of unsent reply bytes on any connection.
    pub unsent_bytes: usize,
    /// Disk read tasks in flight.
    pub disk_reads: usize,
    /// WAL batches that are submitted and not yet durable.
    pub wal_batches: usize,
    /// Snapshots being sent or received.
    pub snapshots: usize,
    /// Pins of read snapshots.
    pub pins: usize,
    /// Shards whose writes are paused for a read snapshot.
    pub holds: usize,
    /// Running transactions, open commits, parts, and requests that wait for a lock.
    pub transactions: usize,
    /// Total size of the WAL's segment files, bytes.
    pub wal_bytes: u64,
}

/// A copy of the state of a store.
#[derive(Clone, Debug)]
pub struct StoreView {
    /// The store's id.
    pub id: StoreId,
    /// The store's cluster map.
    pub map: Arc<ClusterMap>,
    /// The store's steady time in Unix ms, as of its last iteration.
    pub wall_ms: u64,
    /// Whether the store's files are corrupt, so that it hosts nothing until the meta leader resets it.
    pub awaiting_reset: bool,
    /// Whether the store has stopped a replica as diverged, or keeps the files of one.
    pub has_diverged: bool,
    /// Whether a fatal storage error has stopped the store from serving.
    pub failed: bool,
    /// Memory used by all memtables, bytes.
    pub memtable_bytes: usize,
    /// The depths of the store's queues.
    pub queues: StoreQueues,
    /// The store's replicas, in the order of their shard IDs.
    pub shards: Vec<ShardView>,
    /// The eventual replicas, which `shards` omits, and the hints.
    pub eventual: EventualStatus,
}

/// A callback that returns the current view of a store.
pub type ViewFn = Rc<dyn Fn() -> StoreView>;

/// A read of the state and of all objects of an eventual replica.
pub type ObjectsFuture = Pin<Box<dyn Future<Output = Result<(ReplicaState, Objects), StorageError>>>>;
type ObjectsFn = Rc<dyn Fn(ShardId) -> Option<ObjectsFuture>>;

type TransitionFn = Box<dyn Fn(Transition)>;

/// A step in the life of a store. A store closes and opens again after a failure or a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The store's WAL exists, and the store is about to serve.
    Opened,
    /// A storage error has stopped the store, or has kept it from opening.
    Failed,
    /// The store has dropped its state, and is about to recover it from its files.
    Reopening,
}

#[derive(Default)]
struct Shared {
    objects: RefCell<Option<ObjectsFn>>,
    stop: Cell<bool>,
    wake: RefCell<Option<Rc<dyn Fn()>>>,
    view: RefCell<Option<ViewFn>>,
    digest: RefCell<Option<DigestFn>>,
    counters: RefCell<Option<Rc<dyn Fn() -> CounterMap>>>,
    final_counters: RefCell<CounterMap>,
    metrics: RefCell<Option<Rc<dyn Fn() -> StoreMetrics>>>,
    observer: RefCell<Option<Rc<dyn StoreObserver>>>,
    on_transition: RefCell<Option<TransitionFn>>,
    context: RefCell<Option<Rc<dyn NodeContext>>>,
}

/// Stops and inspects one store. Clones share their state.
///
/// Use the handle on the store's thread, and not from inside an event-loop iteration.
#[derive(Clone, Default)]
pub struct StoreHandle(Rc<Shared>);

impl StoreHandle {
    /// Creates a handle that is not yet attached to a store.
    pub fn new() -> StoreHandle {
        StoreHandle::default()
    }

    /// Requests a graceful shutdown. The store transfers its leaderships, and then [`run`](crate::store::run) returns.
    pub fn shutdown(&self) {
        self.0.stop.set(true);
        if let Some(wake) = self.0.wake.borrow().as_ref() {
            wake();
        }
    }

    /// Returns the store's current state, or `None` if the store has not opened yet or has exited.
    pub fn observe(&self) -> Option<StoreView> {
        let view = self.0.view.borrow().clone();
        view.map(|view| view())
    }

    /// Starts a digest of `shard`, for comparison with the shard's other replicas at the same index.
    ///
    /// Returns `None` if the store is not running, has failed, has no replica of the shard, or is replacing its tree.
    /// The scan runs concurrently with the event loop, like any other read.
    pub fn digest(&self, shard: ShardId) -> Option<DigestFuture> {
        let digest = self.0.digest.borrow().clone();
        digest.and_then(|digest| digest(shard))
    }

    /// Called by the store to register its digest callback, until [`StoreHandle::detach`].
    pub fn attach_digest(&self, digest: DigestFn) {
        *self.0.digest.borrow_mut() = Some(digest);
    }

    /// Starts to read the eventual replica of `shard`, as of this call. Returns `None` if the store is not running, has
    /// failed or has no such replica.
    pub fn objects(&self, shard: ShardId) -> Option<ObjectsFuture> {
        let objects = self.0.objects.borrow().clone();
        objects.and_then(|objects| objects(shard))
    }

    pub(crate) fn attach_objects(&self, objects: ObjectsFn) {
        *self.0.objects.borrow_mut() = Some(objects);
    }

    /// Returns the store's counters, summed over all times that it has opened. Before the first, the map is empty.
    pub fn counters(&self) -> CounterMap {
        let count = self.0.counters.borrow().clone();
        let mut all = self.0.final_counters.borrow().clone();
        count.into_iter().flat_map(|count| count()).for_each(|(name, n)| *all.entry(name).or_default() += n);
        all
    }

    /// Called by the store to register its counters callback, until [`StoreHandle::detach`].
    pub fn attach_counters(&self, count: Rc<dyn Fn() -> CounterMap>) {
        *self.0.counters.borrow_mut() = Some(count);
    }

    /// Measures the store. Returns `None` if the store has not opened yet or has exited.
    pub fn metrics(&self) -> Option<StoreMetrics> {
        let measure = self.0.metrics.borrow().clone();
        measure.map(|measure| measure())
    }

    pub(crate) fn attach_metrics(&self, measure: Rc<dyn Fn() -> StoreMetrics>) {
        *self.0.metrics.borrow_mut() = Some(measure);
    }

    /// Sets the observer. Call this before running the store.
    pub fn set_observer(&self, observer: Rc<dyn StoreObserver>) {
        *self.0.observer.borrow_mut() = Some(observer);
    }

    /// Registers `callback` to run at each transition. It may run inside the event loop, so it must not use the handle.
    pub fn on_transition(&self, callback: impl Fn(Transition) + 'static) {
        *self.0.on_transition.borrow_mut() = Some(Box::new(callback));
    }

    pub(crate) fn report(&self, transition: Transition) {
        self.0.on_transition.borrow().iter().for_each(|callback| callback(transition));
    }

    /// Connects the store to its node. Call this before running the store.
    pub fn set_context(&self, context: Rc<dyn NodeContext>) {
        *self.0.context.borrow_mut() = Some(context);
    }

    pub(crate) fn context(&self) -> Option<Rc<dyn NodeContext>> {
        self.0.context.borrow().clone()
    }

    /// Returns whether [`StoreHandle::shutdown`] was called.
    pub fn is_stopping(&self) -> bool {
        self.0.stop.get()
    }

    /// Called by the store once it has opened. Registers its callbacks and reports [`Transition::Opened`].
    pub fn attach(&self, wake: Rc<dyn Fn()>, view: ViewFn) {
        *self.0.wake.borrow_mut() = Some(wake);
        *self.0.view.borrow_mut() = Some(view);
        self.report(Transition::Opened);
    }

    /// Called by the store when it exits. Saves the final counters and drops the store's callbacks.
    pub fn detach(&self) {
        *self.0.final_counters.borrow_mut() = self.counters();
        *self.0.counters.borrow_mut() = None;
        *self.0.metrics.borrow_mut() = None;
        *self.0.wake.borrow_mut() = None;
        *self.0.view.borrow_mut() = None;
        *self.0.digest.borrow_mut() = None;
        *self.0.objects.borrow_mut() = None;
    }

    /// Returns the observer, if one is set.
    pub fn observer(&self) -> Option<Rc<dyn StoreObserver>> {
        self.0.observer.borrow().clone()
    }
}
