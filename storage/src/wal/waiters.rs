//! Wake-up of the futures that wait for WAL appends.
//!
//! Any append future that is polled also polls the in-flight writes, with `Waiters` as their waker. A completed write
//! wakes all waiting futures. Each caller therefore makes progress on its own, and a dropped future cannot block the
//! others.

use crate::error::StorageError;
use crate::util::lock;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

/// The wakers of all waiting append futures, by append ID.
#[derive(Default)]
pub(crate) struct Waiters {
    woken: AtomicBool,
    wakers: Mutex<BTreeMap<u64, Waker>>,
}

impl Waiters {
    pub(crate) fn register(&self, id: u64, waker: &Waker) {
        let mut wakers = lock(&self.wakers);
        wakers.entry(id).and_modify(|old| old.clone_from(waker)).or_insert_with(|| waker.clone());
        drop(wakers);
        // A write may have completed since the caller has polled it.
        if self.woken.load(Ordering::Acquire) {
            waker.wake_by_ref();
        }
    }

    pub(crate) fn unregister(&self, id: u64) {
        lock(&self.wakers).remove(&id);
    }

    /// Returns whether a write may have completed since the last call.
    pub(crate) fn take_woken(&self) -> bool {
        self.woken.swap(false, Ordering::AcqRel)
    }

    /// Wakes every waiting future. One that must wait longer registers again.
    pub(crate) fn wake_all(&self) {
        let next = || lock(&self.wakers).pop_first();
        std::iter::from_fn(next).for_each(|(_, waker)| waker.wake());
    }
}

impl Wake for Waiters {
    fn wake(self: std::sync::Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &std::sync::Arc<Self>) {
        self.woken.store(true, Ordering::Release);
        self.wake_all();
    }
}

/// The progress of an append.
#[derive(Clone)]
pub(crate) enum AppendStatus {
    /// Some records are not yet in a batch.
    Queued,
    /// The last record is in the batch with this number.
    Batched(u64),
    Failed(StorageError),
}

/// The state of one append, shared by its future and the queue.
pub(crate) struct AppendHandle {
    pub(crate) id: u64,
    pub(crate) status: RefCell<AppendStatus>,
}

impl AppendHandle {
    pub(crate) fn set(&self, status: AppendStatus) {
        *self.status.borrow_mut() = status;
    }
}
