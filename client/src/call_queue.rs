//! Between callers, sockets and the driver: calls on their way in, completions on their way back, and which sockets the driver is to look at.
//!
//! All of it is under one lock, which a call takes twice and the driver once for many calls: a lock that nobody waits for still costs
//! as much as the rest of what is done here. It is held for some instructions, never across an await. A call takes no memory of its own:
//! its place was another's before.

use crate::socket::ConnectResult;
use ringkv_session::{Call, CallId, Completion, ConnKey};
use ringkv_wire::prefetch::{prefetch, prefetch_all_lines};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// Places kept for later calls when none is under way.
const SLOTS_RETAINED: usize = 16_384;
/// Callers told at once, before others may come in.
const COMPLETIONS_PER_LOCK: usize = 32;

/// Where calls go. Clones share it; when the last is dropped the driver ends.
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
    /// Whether a caller has gone since the driver last looked: to be known without the lock.
    any_abandoned: AtomicBool,
}

impl CallQueue {
    /// Locks; what a panic left behind is as whole as anything else here.
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leaves a call for the driver and wakes it. Gives the call's place; none when the driver is gone.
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

    /// Leaves something for the driver and wakes it, unless it is gone.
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
        f.debug_struct("Desk").finish_non_exhaustive()
    }
}

/// What the driver has yet to look at.
#[derive(Default)]
pub(crate) struct Events {
    pub calls: VecDeque<(Call, SlotId)>,
    /// What came of connecting.
    pub connected: Vec<(ConnKey, ConnectResult)>,
    /// Sockets that may have something to read, or room for more. Each waits for one reading and one writing: named twice at most.
    pub sockets: Vec<ConnKey>,
}

impl Events {
    fn is_empty(&self) -> bool {
        self.calls.is_empty() && !self.has_network_events()
    }

    /// Whether some of it is not from callers.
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
    /// Those of `places` that are nobody's.
    free: Vec<usize>,
    /// Those that are [`State::Abandoned`].
    abandoned: Vec<usize>,
    /// The driver, waiting for news.
    driver: Option<Waker>,
    /// No caller is left.
    senders_dropped: bool,
    /// No driver is left.
    closed: bool,
}

/// What a call's place holds.
enum SlotState {
    Free,
    Waiting(Waker),
    Done(Completion),
    /// Who waited is gone; the driver has yet to notice.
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

    /// Frees a place and gives what it held.
    fn free_slot(&mut self, slot: usize) -> SlotState {
        let state = mem::replace(&mut self.slots[slot], SlotState::Free);
        self.free.push(slot);
        if self.free.len() == self.slots.len() && self.free.len() > SLOTS_RETAINED {
            (self.free, self.slots) = (Vec::new(), Vec::new());
        }
        state
    }

    /// Leaves a completion for who waits, who is to be woken.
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
    /// Has the driver carry out a call. `None` when the driver is gone. Dropping the future abandons the call.
    pub fn submit(&self, call: Call) -> CallFuture<'_> {
        CallFuture { queue: &self.0.0, call: Some(call), slot: None }
    }
}

/// What comes of a call, which is made at the first poll. Written by hand: each `async fn` on the way would hold a copy of the call,
/// and thousands of callers would find none of that in the processor's caches.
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
            // To drop it may run the caller's code.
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
        // What it held may be the caller's code.
        drop(inner);
        drop(state);
    }
}

/// Wakes the driver for one socket.
pub(crate) struct SocketWaker {
    queue: Arc<CallQueue>,
    key: ConnKey,
}

impl SocketWaker {
    /// Tells what came of connecting.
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

/// The driver's side. Dropping it tells everyone who waits.
pub(crate) struct CallReceiver {
    queue: Arc<CallQueue>,
    /// Who waits for which call. The session names calls by a slot that it uses again and how often it did: the slot is the
    /// place here too.
    waiting: Vec<Option<(CallId, SlotId)>>,
    /// The slot of the call that last had each place.
    session_slots: Vec<usize>,
    /// Kept for its memory.
    wakers: Vec<Waker>,
}

/// Both sides.
pub(crate) fn channel() -> (CallSender, CallReceiver) {
    let queue = Arc::new(CallQueue::default());
    (
        CallSender(Arc::new(SenderGuard(queue.clone()))),
        CallReceiver { queue, waiting: Vec::new(), session_slots: Vec::new(), wakers: Vec::new() },
    )
}

/// The place of a call that the driver has taken, or is to take.
#[derive(Clone, Copy)]
pub(crate) struct SlotId(usize);

impl CallReceiver {
    /// Waits for news; false when there are none and no caller is left.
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

    /// What is there already.
    pub fn try_recv(&self, events: &mut Events) {
        events.append(&mut self.queue.lock().events);
    }

    /// What a socket rings.
    pub fn socket_waker(&self, key: ConnKey) -> Arc<SocketWaker> {
        Arc::new(SocketWaker { queue: self.queue.clone(), key })
    }

    /// Whether nothing waits to be taken.
    pub fn is_idle(&self) -> bool {
        let inner = self.queue.lock();
        inner.events.is_empty() && !inner.senders_dropped
    }

    /// The call has a name now.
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

    /// Tells the callers, those that there still are.
    pub fn complete(&mut self, done: &mut Vec<(CallId, Completion)>) {
        let mut done = done.drain(..);
        while done.len() > 0 {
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

    /// Takes out the calls whose caller is gone. Costs nothing while none is.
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
                // The driver has yet to take it.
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

    /// Has the session name what is there.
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
            assert_eq!(free(&calls), 0, "its answer lies there");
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
            assert_eq!(free(&calls), 0, "the driver still knows it");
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
        assert!(matches!(poll(pin!(calls.submit(Call::new(Command::Map)))), Poll::Ready(None)), "nobody will take it");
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
