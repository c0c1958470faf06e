//! The mailbox through which spawned tasks report their results to the event loop.

use crate::host::SharedHost;
use crate::map_file::{MapFiles, StoredMap};
use crate::store::cluster::ReplicaTaskResult;
use crate::store::consensus::apply::{LoadResult, NextPage, PreflightResult, SweptPage, TimersRead};
use crate::store::consensus::requests::lookup::DiskRead;
use crate::store::consensus::requests::query::scan::ScanTaskResult;
use crate::store::consensus::requests::query::watch::RecordsRead;
use crate::store::consensus::snapshot::SnapshotTaskResult;
use crate::store::consensus::transactions::TransactionTaskResult;
use crate::store::eventual::EventualTaskResult;
use crate::store::integrity::IntegrityTaskResult;
use crate::store::shard_state::ReplicaKey;
use bytes::Bytes;
use futures_util::FutureExt;
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::ScrubCursor;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{MemberId, ShardId};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

/// The result of a spawned task.
pub(crate) enum TaskResult {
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
    TimersRead(Box<TimersRead>),
    TimersReplaced(ShardId),
    Swept(Box<SweptPage>, NextPage),
    Replica(ReplicaTaskResult),
    Snapshot(SnapshotTaskResult),
    Scan(ScanTaskResult),
    Transaction(Box<TransactionTaskResult>),
    Eventual(Box<EventualTaskResult>),
    Scrubbed { key: ReplicaKey, next: Option<ScrubCursor>, bytes: u64 },
    Rechecked { key: ReplicaKey, result: Result<(), StorageError> },
    BallastChanged { bytes: Option<u64> },
    Integrity(Box<IntegrityTaskResult>),
    WalClosed,
    Measured(crate::store::background::Measured),
    Leftovers(Option<crate::store::meter::Leftovers>),
    Warmed { key: ReplicaKey, bytes: u64 },
    ReplayRead { key: ReplicaKey, result: Result<Vec<Entry>, StorageError> },
}

/// The queue through which spawned tasks report to the event loop. Posting a result wakes the loop.
#[derive(Clone)]
pub(crate) struct Mailbox {
    host: SharedHost,
    queue: Rc<RefCell<VecDeque<TaskResult>>>,
}

impl Mailbox {
    pub(crate) fn new(host: SharedHost) -> Mailbox {
        Mailbox { host, queue: Rc::default() }
    }

    pub(crate) fn post(&self, task: TaskResult) {
        self.queue.borrow_mut().push_back(task);
        self.host.wake();
    }

    /// Wraps `task` so that it posts its result.
    pub(crate) fn report<T: Future<Output = TaskResult>>(&self, task: T) -> impl Future<Output = ()> + use<T> {
        let mailbox = self.clone();
        task.map(move |result| mailbox.post(result))
    }

    /// Removes the oldest result.
    pub(crate) fn pop(&self) -> Option<TaskResult> {
        self.queue.borrow_mut().pop_front()
    }

    /// Returns whether a task has yet to end. Each task holds a clone of the mailbox until then.
    pub(crate) fn has_tasks(&self) -> bool {
        Rc::strong_count(&self.queue) > 1
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.borrow().len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }
}
