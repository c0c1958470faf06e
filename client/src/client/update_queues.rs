//! FIFO queues for the updates of one client, by key. Of concurrent attempts on a key, only one could succeed.
//!
//! The application may stop polling an update, or leak it. An update that ignores a wake-up therefore loses its place,
//! while one that waits for a slow cluster keeps it. The condition of the write keeps an update correct in any order.

use super::TimeLimit;
use crate::driver::{clock, lock};
use crate::request::Mode;
use crate::{Client, Result};
use bytes::Bytes;
use futures_util::task::AtomicWaker;
use ringkv_session::KeyspaceId;
use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// The time for which an update may ignore a wake-up.
const STALL_NS: u64 = 250_000_000;
const NOT_WOKEN: u64 = u64::MAX;

type Key = (KeyspaceId, Bytes);
/// The updates of one key, by the numbers of their tickets.
type Queue = BTreeMap<u64, Arc<Member>>;

/// The waker of one update.
struct Member {
    /// The boot time of the first wake-up since the last poll.
    woken_ns: AtomicU64,
    task: AtomicWaker,
}

impl Wake for Member {
    fn wake(self: Arc<Self>) {
        self.woken_ns.fetch_min(clock::now().boot_ns, Relaxed);
        self.task.wake();
    }
}

/// The queue of each key that has updates.
#[derive(Default)]
pub(crate) struct UpdateQueues {
    queues: Mutex<HashMap<Key, Queue>>,
    next_number: AtomicU64,
}

/// One update's place in the queue of its key. Dropping it leaves the queue.
struct Ticket<'a> {
    queues: &'a UpdateQueues,
    key: Key,
    number: u64,
    member: Arc<Member>,
}

impl UpdateQueues {
    fn ticket(&self, key: Key) -> Ticket<'_> {
        let member = Arc::new(Member { woken_ns: NOT_WOKEN.into(), task: AtomicWaker::new() });
        Ticket { queues: self, key, number: self.next_number.fetch_add(1, Relaxed), member }
    }
}

impl Ticket<'_> {
    /// Takes the update's place, also after it has lost that, and tells whether it is the first.
    fn poll_first(&self) -> Poll<()> {
        let mut queues = lock(&self.queues.queues);
        let queue = queues.entry(self.key.clone()).or_default();
        queue.entry(self.number).or_insert_with(|| self.member.clone());
        if queue.keys().next() == Some(&self.number) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Lets `remove` take members from the queue, and wakes the one that becomes the first.
    fn remove<T>(&self, remove: impl FnOnce(&mut Queue) -> T) {
        let mut queues = lock(&self.queues.queues);
        let Some(queue) = queues.get_mut(&self.key) else { return };
        let old_first = queue.keys().next().copied();
        let removed = remove(queue);
        let new_first = queue.first_key_value().filter(|(number, _)| Some(**number) != old_first);
        let new_first = new_first.map(|(_, member)| member.clone());
        if queue.is_empty() {
            queues.remove(&self.key);
        }
        // Unlock first: a waker can run arbitrary code.
        drop(queues);
        drop(removed);
        new_first.into_iter().for_each(Member::wake);
    }

    /// Returns whether the update becomes the first within `limit`.
    async fn wait<M: Mode>(&self, client: &Client<M>, limit: TimeLimit) -> Result<bool> {
        loop {
            let start_ns = clock::now().boot_ns;
            // The timer also wakes the stalled waiters, so all of them lose their places at the same time.
            let interval = Duration::from_nanos(STALL_NS).min(limit.left() / 2);
            if client.wait_for(poll_fn(|_| self.poll_first()), interval).await?.is_some() {
                return Ok(true);
            }
            if limit.left().is_zero() {
                return Ok(false);
            }
            // Only a wake-up before this wait counts, so that a pause of the whole process is no stall.
            let woken_by_ns = start_ns.min(clock::now().boot_ns.saturating_sub(STALL_NS));
            self.remove(|queue| take_stalled(queue, woken_by_ns));
        }
    }
}

/// Takes the members at the front of `queue` that have ignored a wake-up from `woken_by_ns` or earlier.
fn take_stalled(queue: &mut Queue, woken_by_ns: u64) -> Vec<Arc<Member>> {
    let mut stalled = Vec::new();
    while let Some(first) = queue.first_entry().filter(|first| first.get().woken_ns.load(Relaxed) <= woken_by_ns) {
        stalled.push(first.remove());
    }
    stalled
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.remove(|queue| queue.remove(&self.number));
    }
}

impl<M: Mode> Client<M> {
    /// Runs `update` after this client's earlier updates of `key`. Returns `None` if those last until `limit`.
    pub(super) async fn after_earlier_updates<T>(
        &self,
        key: Bytes,
        limit: TimeLimit,
        update: impl Future<Output = Result<T>>,
    ) -> Result<Option<T>> {
        let ticket = self.mode.calls()?.admission()?.update_queues.ticket((self.keyspace, key));
        let waker = Waker::from(ticket.member.clone());
        let mut run = pin!(async { if ticket.wait(self, limit).await? { update.await.map(Some) } else { Ok(None) } });
        poll_fn(|cx| {
            ticket.member.task.register(cx.waker());
            ticket.member.woken_ns.store(NOT_WOKEN, Relaxed);
            run.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }
}
