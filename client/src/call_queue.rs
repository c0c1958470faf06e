//! The submission and completion queue between callers and the driver task. It also carries socket events.
//!
//! One mutex guards all state, because even an uncontended lock costs as much as the work done under it. A call locks
//! it twice (to submit and to collect), and the driver locks it once per batch. The lock is held briefly and never
//! across an `await`. Slots are reused, so a call does not allocate.

use ringkv_session::{Call, CallId, Completion, ConnKey};
use ringkv_wire::hello::Hello;
use ringkv_wire::prefetch::{prefetch, prefetch_all_lines};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use tokio::net::TcpStream;

/// When all slots are free, the slot table is deallocated if it has more entries than this.
const SLOTS_RETAINED: usize = 16_384;
/// Maximum number of completions delivered per lock acquisition, so that callers are not locked out for long.
const COMPLETIONS_PER_LOCK: usize = 32;

/// The callers' end of the queue. The driver exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct CallSender(Arc<SenderGuard>);

#[derive(Debug)]
struct SenderGuard(Arc<CallQueue>);

impl Drop for SenderGuard {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.senders_dropped = true;
        let driver = inner.driver.take();
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
    }
}

#[derive(Default)]
struct CallQueue {
    state: Mutex<QueueState>,
    /// True if `QueueState::abandoned` may be non-empty. The driver checks this without taking the lock.
    any_abandoned: AtomicBool,
}

impl CallQueue {
    /// Locks the state. Poisoning is ignored, because a panic leaves the state consistent.
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a call and wakes the driver. Returns the call's slot, or `None` if the driver has exited.
    fn submit(&self, call: Call, waker: Waker) -> Option<usize> {
        let mut inner = self.lock();
        if inner.closed {
            return None;
        }
        let slot = inner.allocate_slot(waker);
        inner.events.calls.push_back((call, SlotId(slot)));
        let driver = inner.driver.take();
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
        Some(slot)
    }

    /// Adds an event using `push` and wakes the driver. Does nothing if the driver has exited.
    fn notify(&self, push: impl FnOnce(&mut Events)) {
        let mut inner = self.lock();
        if inner.closed {
            return;
        }
        push(&mut inner.events);
        let driver = inner.driver.take();
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for CallQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallQueue").finish_non_exhaustive()
    }
}

/// The result of a connection attempt: the peer's handshake reply and the stream.
pub(crate) type ConnectResult = io::Result<(Hello, TcpStream)>;

/// Events that the driver has not processed yet.
#[derive(Default)]
pub(crate) struct Events {
    pub calls: VecDeque<(Call, SlotId)>,
    /// Finished connection attempts.
    pub connected: Vec<(ConnKey, ConnectResult)>,
    /// Sockets that may be readable or writable. A socket appears at most twice, once per direction.
    pub sockets: Vec<ConnKey>,
}

impl Events {
    fn is_empty(&self) -> bool {
        self.calls.is_empty() && !self.has_network_events()
    }

    /// Returns true if there are socket events or finished connection attempts.
    pub fn has_network_events(&self) -> bool {
        !(self.sockets.is_empty() && self.connected.is_empty())
    }

    fn append(&mut self, more: &mut Events) {
        self.calls.append(&mut more.calls);
        self.connected.append(&mut more.connected);
        self.sockets.append(&mut more.sockets);
    }
}

#[derive(Default)]
struct QueueState {
    events: Events,
    slots: Vec<SlotState>,
    /// Indexes of the free entries in `slots`.
    free: Vec<usize>,
    /// Indexes of the [`SlotState::Abandoned`] entries in `slots`.
    abandoned: Vec<usize>,
    /// The driver's waker, while it waits for events.
    driver: Option<Waker>,
    /// True once the last [`CallSender`] has been dropped.
    senders_dropped: bool,
    /// True once the [`CallReceiver`] has been dropped.
    closed: bool,
}

/// The state of the slot through which one call receives its completion.
enum SlotState {
    Free,
    Waiting(Waker),
    Done(Completion),
    /// The caller dropped its future, and the driver has not cancelled the call yet.
    Abandoned,
}

impl QueueState {
    fn allocate_slot(&mut self, waker: Waker) -> usize {
        let waiting = SlotState::Waiting(waker);
        if let Some(slot) = self.free.pop() {
            self.slots[slot] = waiting;
            return slot;
        }
        self.slots.push(waiting);
        self.slots.len() - 1
    }

    /// Frees a slot and returns its previous state.
    fn free_slot(&mut self, slot: usize) -> SlotState {
        let state = mem::replace(&mut self.slots[slot], SlotState::Free);
        self.free.push(slot);
        if self.free.len() == self.slots.len() && self.free.len() > SLOTS_RETAINED {
            (self.free, self.slots) = (Vec::new(), Vec::new());
        }
        state
    }

    /// Stores a completion and returns the caller's waker. If the call was abandoned, frees the slot instead.
    fn complete(&mut self, slot: usize, completion: Completion) -> Option<Waker> {
        if matches!(self.slots[slot], SlotState::Abandoned) {
            self.abandoned.retain(|abandoned| *abandoned != slot);
            self.free_slot(slot);
            return None;
        }
        match mem::replace(&mut self.slots[slot], SlotState::Done(completion)) {
            SlotState::Waiting(waker) => Some(waker),
            _ => None,
        }
    }
}

impl CallSender {
    /// Returns a future that submits `call` to the driver. It resolves to `None` if the driver has exited. Dropping the
    /// future cancels the call.
    pub fn submit(&self, call: Call) -> CallFuture<'_> {
        CallFuture { queue: &self.0.0, call: Some(call), slot: None }
    }
}

/// The future of one call. It submits the call on its first poll.
///
/// It is written by hand to stay small. Each nested `async fn` would hold its own copy of the call, and thousands of
/// such futures would not fit in the CPU caches.
pub(crate) struct CallFuture<'a> {
    queue: &'a CallQueue,
    call: Option<Call>,
    slot: Option<usize>,
}

impl Future for CallFuture<'_> {
    type Output = Option<Completion>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Completion>> {
        let Some(slot) = self.slot else {
            self.slot = self.call.take().and_then(|call| self.queue.submit(call, cx.waker().clone()));
            return if self.slot.is_some() { Poll::Pending } else { Poll::Ready(None) };
        };
        let mut inner = self.queue.lock();
        if !inner.closed
            && let SlotState::Waiting(waker) = &mut inner.slots[slot]
        {
            let before = (!waker.will_wake(cx.waker())).then(|| mem::replace(waker, cx.waker().clone()));
            // Unlock first: dropping a waker can run arbitrary code.
            drop(inner);
            drop(before);
            return Poll::Pending;
        }
        let state = inner.free_slot(slot);
        drop(inner);
        self.slot = None;
        Poll::Ready(if let SlotState::Done(completion) = state { Some(completion) } else { None })
    }
}

impl Drop for CallFuture<'_> {
    fn drop(&mut self) {
        let Some(slot) = self.slot else { return };
        let mut inner = self.queue.lock();
        let state = if inner.closed || matches!(inner.slots[slot], SlotState::Done(_)) {
            inner.free_slot(slot)
        } else {
            inner.abandoned.push(slot);
            self.queue.any_abandoned.store(true, Ordering::Release);
            mem::replace(&mut inner.slots[slot], SlotState::Abandoned)
        };
        // Unlock first: the state may hold a waker, and dropping it can run arbitrary code.
        drop(inner);
        drop(state);
    }
}

/// A waker that queues an event for one socket and wakes the driver.
pub(crate) struct SocketWaker {
    queue: Arc<CallQueue>,
    key: ConnKey,
}

impl SocketWaker {
    /// Reports the result of the connection attempt to the driver.
    pub fn connected(&self, connected: ConnectResult) {
        self.queue.notify(|events| events.connected.push((self.key, connected)));
    }
}

impl Wake for SocketWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.queue.notify(|events| events.sockets.push(self.key));
    }
}

/// The driver's end of the queue. Dropping it resolves all pending calls to `None`.
pub(crate) struct CallReceiver {
    queue: Arc<CallQueue>,
    /// Maps a session slot ([`CallId::slot`]) to the call that occupies it and that call's queue slot.
    waiting: Vec<Option<(CallId, SlotId)>>,
    /// The reverse mapping, from a queue slot to the session slot of its most recent call.
    session_slots: Vec<usize>,
    /// A scratch buffer for `complete`, kept to avoid allocations.
    wakers: Vec<Waker>,
}

/// Creates a queue and returns its two ends.
pub(crate) fn channel() -> (CallSender, CallReceiver) {
    let queue = Arc::new(CallQueue::default());
    (
        CallSender(Arc::new(SenderGuard(queue.clone()))),
        CallReceiver { queue, waiting: Vec::new(), session_slots: Vec::new(), wakers: Vec::new() },
    )
}

/// The index of a call's slot in the queue.
#[derive(Clone, Copy)]
pub(crate) struct SlotId(usize);

impl CallReceiver {
    /// Waits for events and appends them to `events`. Returns false if there are none and all senders are dropped.
    pub async fn recv(&self, events: &mut Events) -> bool {
        poll_fn(|cx| {
            let mut inner = self.queue.lock();
            if !inner.events.is_empty() {
                events.append(&mut inner.events);
                return Poll::Ready(true);
            }
            if inner.senders_dropped {
                return Poll::Ready(false);
            }
            inner.driver = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Appends any queued events to `events` without waiting.
    pub fn try_recv(&self, events: &mut Events) {
        events.append(&mut self.queue.lock().events);
    }

    /// Creates the waker for the socket of connection `key`.
    pub fn socket_waker(&self, key: ConnKey) -> Arc<SocketWaker> {
        Arc::new(SocketWaker { queue: self.queue.clone(), key })
    }

    /// Returns true if [`CallReceiver::recv`] would wait.
    pub fn is_idle(&self) -> bool {
        let inner = self.queue.lock();
        inner.events.is_empty() && !inner.senders_dropped
    }

    /// Associates the ID that the session assigned to a call with the call's queue slot.
    pub fn register(&mut self, call: CallId, slot_id: SlotId) {
        let at = call.slot();
        if at >= self.waiting.len() {
            self.waiting.resize(at + 1, None);
        }
        self.waiting[at] = Some((call, slot_id));
        if slot_id.0 >= self.session_slots.len() {
            self.session_slots.resize(slot_id.0 + 1, 0);
        }
        self.session_slots[slot_id.0] = at;
    }

    /// Drains `done`, delivers each completion to its caller, and wakes the callers outside the lock.
    pub fn complete(&mut self, done: &mut Vec<(CallId, Completion)>) {
        let mut done = done.drain(..);
        while done.len() > 0 {
            // Prefetch both tables for this chunk: with thousands of pending calls, the entries are rarely cached.
            let next = done.as_slice().iter().take(COMPLETIONS_PER_LOCK).map(|(call, _)| self.waiting.get(call.slot()));
            next.clone().for_each(prefetch);
            let mut inner = self.queue.lock();
            next.flatten().flatten().for_each(|(_, SlotId(slot))| prefetch_all_lines(inner.slots.get(*slot)));
            for (call, completion) in done.by_ref().take(COMPLETIONS_PER_LOCK) {
                let waiter =
                    self.waiting.get_mut(call.slot()).and_then(|waiter| waiter.take_if(|(waiter, _)| *waiter == call));
                let waker = waiter.and_then(|(_, SlotId(slot))| inner.complete(slot, completion));
                self.wakers.extend(waker);
            }
            drop(inner);
            self.wakers.drain(..).for_each(Waker::wake);
        }
    }

    /// Frees the slots of abandoned calls and returns their IDs. Does not take the lock if there are none.
    pub fn take_abandoned(&mut self) -> Vec<CallId> {
        if !self.queue.any_abandoned.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut inner = self.queue.lock();
        self.queue.any_abandoned.store(false, Ordering::Relaxed);
        let mut calls = Vec::new();
        for slot_id in mem::take(&mut inner.abandoned) {
            let waiter = self.session_slots.get(slot_id).and_then(|&session_slot| self.waiting.get_mut(session_slot));
            match waiter.and_then(|waiter| waiter.take_if(|(_, SlotId(at))| *at == slot_id)) {
                Some((call, _)) => {
                    inner.free_slot(slot_id);
                    calls.push(call);
                }
                // The call has not been submitted to the session yet. Check it again next time.
                None => {
                    inner.abandoned.push(slot_id);
                    self.queue.any_abandoned.store(true, Ordering::Relaxed);
                }
            }
        }
        calls
    }
}

impl Drop for CallReceiver {
    fn drop(&mut self) {
        let mut inner = self.queue.lock();
        inner.closed = true;
        let events = mem::take(&mut inner.events);
        let waker_of =
            |state: &SlotState| if let SlotState::Waiting(waker) = state { Some(waker.clone()) } else { None };
        let wakers: Vec<Waker> = inner.slots.iter().filter_map(waker_of).collect();
        drop(inner);
        drop(events);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use ringkv_session::{ClientId, Command, Session, SessionConfig};
    use std::pin::pin;

    fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn session() -> Session {
        Session::new(SessionConfig::new(Vec::new(), ClientId([1; 16])), clock::now(), 0)
    }

    /// Submits all queued calls to the session and returns their IDs.
    fn submit_queued(receiver: &mut CallReceiver, session: &mut Session) -> Vec<CallId> {
        let mut events = Events::default();
        receiver.try_recv(&mut events);
        let id = |(call, slot_id)| {
            let id = session.submit(clock::now(), call);
            receiver.register(id, slot_id);
            id
        };
        events.calls.into_iter().map(id).collect()
    }

    #[test]
    fn slot_is_reused_after_completion_or_abandonment() {
        let ((calls, mut receiver), mut session) = (channel(), session());
        let free = |calls: &CallSender| calls.0.0.lock().free.len();
        {
            let mut future = pin!(calls.submit(Call::new(Command::Map)));
            assert!(poll(future.as_mut()).is_pending());
            let ids = submit_queued(&mut receiver, &mut session);
            assert!(poll(future.as_mut()).is_pending());
            receiver.complete(&mut vec![(ids[0], Completion::Get(Ok(None)))]);
            assert_eq!(free(&calls), 0, "the slot holds the completion");
            assert!(matches!(poll(future.as_mut()), Poll::Ready(Some(Completion::Get(Ok(None))))));
        }
        assert_eq!(free(&calls), 1);
        for completed in [true, false] {
            let mut ids = Vec::new();
            {
                let mut abandoned = pin!(calls.submit(Call::new(Command::Map)));
                assert!(poll(abandoned.as_mut()).is_pending());
                ids.extend(submit_queued(&mut receiver, &mut session));
            }
            assert_eq!(free(&calls), 0, "the driver still refers to the slot");
            if completed {
                receiver.complete(&mut vec![(ids[0], Completion::Get(Ok(None)))]);
            } else {
                assert_eq!(receiver.take_abandoned(), ids);
            }
            assert_eq!((free(&calls), calls.0.0.lock().abandoned.len()), (1, 0));
        }
    }

    #[test]
    fn dropping_a_completed_future_frees_its_slot() {
        let ((calls, mut receiver), mut session) = (channel(), session());
        {
            let mut future = pin!(calls.submit(Call::new(Command::Map)));
            assert!(poll(future.as_mut()).is_pending());
            let ids = submit_queued(&mut receiver, &mut session);
            receiver.complete(&mut vec![(ids[0], Completion::Get(Ok(None)))]);
        }
        assert_eq!(calls.0.0.lock().free.len(), 1);
        assert!(receiver.take_abandoned().is_empty());
    }

    #[test]
    fn slots_are_released_after_a_burst() {
        let ((calls, mut receiver), mut session) = (channel(), session());
        let mut futures: Vec<_> =
            (0..=SLOTS_RETAINED).map(|_| Box::pin(calls.submit(Call::new(Command::Map)))).collect();
        assert!(futures.iter_mut().all(|one| poll(one.as_mut()).is_pending()));
        let ids = submit_queued(&mut receiver, &mut session);
        receiver.complete(&mut ids.into_iter().map(|id| (id, Completion::Get(Ok(None)))).collect());
        assert!(futures.iter_mut().all(|one| poll(one.as_mut()).is_ready()));
        assert_eq!(calls.0.0.lock().slots.len(), 0);
    }

    #[test]
    fn pending_calls_resolve_when_the_driver_is_dropped() {
        let ((calls, mut receiver), mut session) = (channel(), session());
        let (mut registered, mut queued) =
            (pin!(calls.submit(Call::new(Command::Map))), pin!(calls.submit(Call::new(Command::Map))));
        assert!(poll(registered.as_mut()).is_pending());
        submit_queued(&mut receiver, &mut session);
        assert!(poll(queued.as_mut()).is_pending());
        drop(receiver);
        assert!(matches!(poll(registered.as_mut()), Poll::Ready(None)));
        assert!(matches!(poll(queued.as_mut()), Poll::Ready(None)));
        assert!(matches!(poll(pin!(calls.submit(Call::new(Command::Map)))), Poll::Ready(None)), "new calls must fail");
    }

    #[test]
    fn receiver_ends_when_the_last_sender_is_dropped() {
        let (calls, receiver) = channel();
        let other = calls.clone();
        let mut out = Events::default();
        let mut take = pin!(receiver.recv(&mut out));
        drop(calls);
        assert!(poll(take.as_mut()).is_pending());
        drop(other);
        assert_eq!(poll(take.as_mut()), Poll::Ready(false));
    }
}
