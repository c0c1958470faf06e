//! HEADER NEEDED.

use crate::counters::CounterMap;
use crate::digest::{DigestFn, DigestFuture};
use crate::observer::StoreObserver;
use ringkv_core::raft::Role;
use ringkv_wire::ids::{Generation, ShardId, StoreId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// One shard of a store, as seen from outside.
#[derive(Clone, Debug)]
pub struct ShardView {
    /// The shard.
    pub shard: ShardId,
    /// Its generation.
    pub generation: Generation,
    /// This replica's role.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// Who leads, as far as it knows.
    pub leader: Option<StoreId>,
    /// Commit index.
    pub commit: u64,
    /// Applied index.
    pub applied: u64,
    /// Last index of its log.
    pub last_index: u64,
    /// Log time at the applied index, ms.
    pub log_time_ms: u64,
    /// Bytes of the session table.
    pub session_bytes: usize,
    /// Bytes of entries held in memory.
    pub raft_bytes: usize,
}

/// What waits in a store: each is bounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreQueues {
    /// Requests that the busiest connection waits for.
    pub in_flight_requests: usize,
    /// Bytes of answers that the slowest connection has not taken.
    pub unsent_bytes: usize,
    /// Reads that wait for the disk.
    pub disk_reads: usize,
    /// Commits on their way to the log.
    pub wal_batches: usize,
    /// Snapshots on their way out and in.
    pub snapshots: usize,
    /// Bytes of all segment files of the log.
    pub wal_bytes: u64,
}

/// A store as seen from outside.
#[derive(Clone, Debug)]
pub struct StoreView {
    /// The store.
    pub id: StoreId,
    /// It may vote.
    pub admitted: bool,
    /// Its log failed.
    pub failed: bool,
    /// Bytes of all memtables.
    pub memtable_bytes: usize,
    /// What waits in it.
    pub queues: StoreQueues,
    /// Its shards, by id.
    pub shards: Vec<ShardView>,
}

/// Looks at a store.
pub type ViewFn = Rc<dyn Fn() -> StoreView>;

#[derive(Default)]
struct Shared {
    stop: Cell<bool>,
    wake: RefCell<Option<Rc<dyn Fn()>>>,
    view: RefCell<Option<ViewFn>>,
    digest: RefCell<Option<DigestFn>>,
    counters: RefCell<Option<Rc<dyn Fn() -> CounterMap>>>,
    final_counters: RefCell<CounterMap>,
    observer: RefCell<Option<Rc<dyn StoreObserver>>>,
    on_open: RefCell<Option<Box<dyn FnOnce()>>>,
}

/// The handle by which whoever runs a store stops it and looks at it. On the store's own thread.
#[derive(Clone, Default)]
pub struct StoreHandle(Rc<Shared>);

impl StoreHandle {
    /// A handle, to be given to one store.
    pub fn new() -> StoreHandle {
        StoreHandle::default()
    }

    /// Asks the store to hand leadership over and end. Its `run` then returns.
    pub fn shutdown(&self) {
        self.0.stop.set(true);
        if let Some(wake) = self.0.wake.borrow().as_ref() {
            wake();
        }
    }

    /// How the store is between two turns; `None` before it has opened or after it ended.
    pub fn observe(&self) -> Option<StoreView> {
        let view = self.0.view.borrow().clone();
        view.map(|view| view())
    }

    /// Begins a digest of a shard between two turns, to be compared with those of its other replicas at the same index;
    /// `None` when it is not here or not whole now. Reading goes on beside the store and holds it up no more than a reader.
    pub fn digest(&self, shard: ShardId) -> Option<DigestFuture> {
        let digest = self.0.digest.borrow().clone();
        digest.and_then(|digest| digest(shard))
    }

    /// The store's side: how to begin a digest. Until [`Control::detach`].
    pub fn attach_digest(&self, digest: DigestFn) {
        *self.0.digest.borrow_mut() = Some(digest);
    }

    /// What the store has counted since it was opened; what it had counted when it ended; empty when it did not open.
    pub fn counters(&self) -> CounterMap {
        let count = self.0.counters.borrow().clone();
        count.map_or_else(|| self.0.final_counters.borrow().clone(), |count| count())
    }

    /// The store's side: how to ask for its counters. Until [`Control::detach`].
    pub fn attach_counters(&self, count: Rc<dyn Fn() -> CounterMap>) {
        *self.0.counters.borrow_mut() = Some(count);
    }

    /// Lets someone look on. To be set before the store runs.
    pub fn set_observer(&self, observer: Rc<dyn StoreObserver>) {
        *self.0.observer.borrow_mut() = Some(observer);
    }

    /// Calls `then` once the store has opened: its log exists, it begins to serve. To be set before the store runs.
    pub fn on_open(&self, callback: impl FnOnce() + 'static) {
        *self.0.on_open.borrow_mut() = Some(Box::new(callback));
    }

    /// Whether [`Control::shutdown`] was called.
    pub fn is_stopping(&self) -> bool {
        self.0.stop.get()
    }

    /// The store's side: it has opened; how to wake it, how to look at it.
    pub fn attach(&self, wake: Rc<dyn Fn()>, view: ViewFn) {
        *self.0.wake.borrow_mut() = Some(wake);
        *self.0.view.borrow_mut() = Some(view);
        let opened = self.0.on_open.borrow_mut().take();
        if let Some(callback) = opened {
            callback();
        }
    }

    /// The store's side: it ended.
    pub fn detach(&self) {
        *self.0.final_counters.borrow_mut() = self.counters();
        *self.0.counters.borrow_mut() = None;
        *self.0.wake.borrow_mut() = None;
        *self.0.view.borrow_mut() = None;
        *self.0.digest.borrow_mut() = None;
    }

    /// The store's side: who looks on.
    pub fn observer(&self) -> Option<Rc<dyn StoreObserver>> {
        self.0.observer.borrow().clone()
    }
}
