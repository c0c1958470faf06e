//! The submission and completion queue between callers and the driver task. It also carries socket events.
//!
//! One mutex guards all state, because even an uncontended lock costs as much as the work done under it. A call locks
//! it twice (to submit and to collect), and the driver locks it once per batch. The lock is held briefly and never
//! across an `await`. Slots are reused, so a call does not allocate.

mod queued;
mod span;
pub(crate) mod watchdog;

use crate::client::Admission;
use crate::driver::leases::LeaseDriver;
use crate::driver::readers::Readers;
use crate::driver::{clock, lock};
use crate::fork::{Process, ProcessLocal};
pub(crate) use queued::NewCall;
use queued::QueuedCalls;
use ringkv_net::{Credential, DialError, Stream};
use ringkv_session::{Call, CallId, Command, Completion, ConnKey, Error, Outcome, SessionConfig};
use ringkv_wire::hello::Hello;
use ringkv_wire::prefetch::{prefetch_all_lines, prefetch_from};
use span::CallSpan;
pub(crate) use span::KeyspaceNames;
use std::future::poll_fn;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Handle;
use watchdog::{WAKE_TICKS, Watchdog};

/// When all slots are free, the slot table is deallocated if it has more entries than this.
const SLOTS_RETAINED: usize = 16_384;
/// Maximum number of completions delivered per lock acquisition, so that callers are not locked out for long.
const COMPLETIONS_PER_LOCK: usize = 32;
/// The bytes of a caller's task that are prefetched before its wake-up. They cover the header and a small future.
const TASK_PREFETCH_BYTES: usize = 512;

/// The result of a call: its completion, or the reason why the driver has delivered none.
pub(crate) type Reply = Result<Completion, Interrupted>;

/// The end of a call without a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Interrupted {
    pub reason: Reason,
    /// Whether the driver may have taken the call.
    pub maybe_sent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The client was closed, or the driver was dropped with its runtime.
    Closed,
    /// The driver has exited, because its runtime has no I/O or no timers.
    UnfitRuntime,
    /// The call's deadline has passed while the driver was not running.
    Stalled,
    /// The driver belongs to an ancestor of this process.
    Forked,
}

/// The callers' end of the queue. The driver exits when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct CallSender(Arc<SenderGuard>);

struct SenderGuard(Arc<CallQueue>, Option<ProcessLocal<Readers>>, Option<ProcessLocal<LeaseDriver>>);

impl Drop for SenderGuard {
    fn drop(&mut self) {
        if !self.0.process.is_current() {
            return;
        }
        let mut inner = self.0.lock();
        inner.senders_dropped = true;
        let driver = inner.driver.take();
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
    }
}

struct CallQueue {
    /// The process of the driver. Another process must not even take the lock; see [`crate::fork`].
    process: Process,
    config: SessionConfig,
    credential: Option<Credential>,
    /// `None` if the callers themselves run the driver.
    watchdog: Option<Watchdog>,
    state: Mutex<QueueState>,
    /// True if `QueueState::abandoned` may be non-empty. The driver checks this without taking the lock.
    any_abandoned: AtomicBool,
    shared: Arc<super::Shared>,
    admission: Admission,
    /// The driver's runtime.
    runtime: OnceLock<Handle>,
}

impl CallQueue {
    /// Locks the state. Poisoning is ignored, because a panic leaves the state consistent.
    #[inline]
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }

    /// Queues a call and wakes the driver. Returns the call's slot. Fails if the driver has exited.
    #[inline]
    fn submit(self: &Arc<Self>, call: impl NewCall, waker: Waker) -> Result<usize, Reason> {
        let now_ns = clock::coarse_ns();
        let deadline_ns = now_ns.saturating_add(call.timeout_ms(&self.config).saturating_mul(1_000_000));
        let mut inner = self.lock();
        if let Some(reason) = inner.closed {
            return Err(reason);
        }
        if inner.is_closing && !matches!(call.command(), Some(Command::Sleep)) {
            return Err(Reason::Closed);
        }
        let delays_close = !matches!(call.command(), Some(Command::Sleep | Command::Query(_)));
        let slot = inner.allocate_slot(SlotState::Waiting { waker, deadline_ns, delays_close });
        call.push_to(&mut inner.events.calls, SlotId(slot), now_ns);
        let driver = inner.driver.take();
        let was_watched = mem::replace(&mut inner.is_watched, true);
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
        if !was_watched && let Some(watchdog) = &self.watchdog {
            watchdog.watch(Arc::downgrade(self));
        }
        Ok(slot)
    }

    /// Ends the caller's use of a slot, and returns the slot's state. The driver cancels a call that it still has.
    fn release(&self, mut inner: MutexGuard<'_, QueueState>, slot: usize) -> SlotState {
        let is_settled = matches!(
            inner.slots[slot],
            SlotState::Done(_) | SlotState::Interrupted(Interrupted { maybe_sent: false, .. })
        );
        if is_settled || inner.closed.is_some() {
            return inner.free_slot(slot);
        }
        inner.abandoned.push(slot);
        self.any_abandoned.store(true, Ordering::Release);
        mem::replace(&mut inner.slots[slot], SlotState::Abandoned)
    }

    /// Adds an event using `push` and wakes the driver. Does nothing if the driver has exited.
    fn notify(&self, push: impl FnOnce(&mut Events)) {
        let mut inner = self.lock();
        if inner.closed.is_some() {
            return;
        }
        push(&mut inner.events);
        let driver = inner.driver.take();
        drop(inner);
        driver.into_iter().for_each(Waker::wake);
    }
}

impl std::fmt::Debug for SenderGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CallQueue").finish_non_exhaustive()
    }
}

/// The result of a connection attempt: the peer's handshake reply and the stream.
pub(crate) type ConnectResult = Result<(Hello, Stream), DialError>;

/// Events that the driver has not processed yet.
#[derive(Default)]
pub(crate) struct Events {
    pub calls: QueuedCalls,
    /// Finished connection attempts.
    pub connected: Vec<(ConnKey, ConnectResult)>,
    /// Sockets that may be readable or writable. A socket appears at most twice, once per direction.
    pub sockets: Vec<ConnKey>,
    /// The number of pending calls when [`CallReceiver::recv`] last returned.
    pub pending_calls: usize,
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
    /// True once [`CallSender::close`] has been called.
    is_closing: bool,
    /// Set once the [`CallReceiver`] has been dropped.
    closed: Option<Reason>,
    /// Whether the watchdog checks this queue.
    is_watched: bool,
    /// The number of the watchdog's checks since the driver last looked for events.
    silent_ticks: u32,
}

/// The state of the slot through which one call receives its completion.
enum SlotState {
    Free,
    /// The deadline is on the coarse clock, and only the watchdog uses it.
    Waiting {
        waker: Waker,
        deadline_ns: u64,
        delays_close: bool,
    },
    Done(Completion),
    /// The caller has been woken to give up. A completion that arrives before it does still takes precedence.
    Interrupted(Interrupted),
    /// The caller dropped its future, and the driver has not cancelled the call yet.
    Abandoned,
}

impl SlotState {
    /// Interrupts the call if it is waiting, and returns its waker.
    fn interrupt(&mut self, interrupted: Interrupted) -> Option<Waker> {
        match mem::replace(self, SlotState::Interrupted(interrupted)) {
            SlotState::Waiting { waker, .. } => Some(waker),
            other => {
                *self = other;
                None
            }
        }
    }
}

impl QueueState {
    /// Returns whether the driver should exit.
    fn is_finished(&self) -> bool {
        let delays_close = |slot: &SlotState| matches!(slot, SlotState::Waiting { delays_close: true, .. });
        self.senders_dropped || (self.is_closing && !self.slots.iter().any(delays_close))
    }

    #[inline]
    fn allocate_slot(&mut self, waiting: SlotState) -> usize {
        if let Some(slot) = self.free.pop() {
            self.slots[slot] = waiting;
            return slot;
        }
        self.slots.push(waiting);
        self.slots.len() - 1
    }

    /// Frees a slot and returns its previous state.
    #[inline]
    fn free_slot(&mut self, slot: usize) -> SlotState {
        let state = mem::replace(&mut self.slots[slot], SlotState::Free);
        self.free.push(slot);
        if self.free.len() == self.slots.len() && self.free.len() > SLOTS_RETAINED {
            self.free = Vec::new();
            self.slots = Vec::new();
        }
        state
    }

    /// Stores a completion and returns the caller's waker. If the call was abandoned, frees the slot instead.
    #[inline]
    fn complete(&mut self, slot: usize, completion: Completion) -> Option<Waker> {
        if matches!(self.slots[slot], SlotState::Abandoned) {
            self.abandoned.retain(|abandoned| *abandoned != slot);
            self.free_slot(slot);
            return None;
        }
        match mem::replace(&mut self.slots[slot], SlotState::Done(completion)) {
            SlotState::Waiting { waker, .. } => Some(waker),
            _ => None,
        }
    }
}

impl CallSender {
    /// Returns a future that submits `call` to the driver. Dropping the future cancels the call.
    pub(crate) fn submit(&self, call: Call) -> impl Future<Output = Reply> {
        let mut slot = self.slot(&call);
        let mut call = Some(call);
        poll_fn(move |cx| {
            if let Some(call) = call.take() {
                return slot.start(call, cx).map(Err);
            }
            slot.poll(cx)
        })
    }

    /// Returns a slot at the driver that should run `call`.
    #[inline]
    pub(crate) fn slot(&self, call: &impl NewCall) -> CallSlot<'_> {
        // Only the driver that has the commits can tell whether there is room for another transaction.
        let readers = self.readers().filter(|_| !call.begins_operation());
        let driver = readers.and_then(|readers| readers.pick(call.command())).unwrap_or(self);
        CallSlot { queue: &driver.0.0, slot: None, span: None }
    }

    /// Returns `None` on a small runtime, and in a forked child.
    #[inline]
    pub(crate) fn readers(&self) -> Option<&Readers> {
        self.0.1.as_ref()?.get()
    }

    fn lease_driver(&self) -> Option<&LeaseDriver> {
        self.0.2.as_ref()?.get()
    }

    /// Returns the queue of the lease driver. After a close or a fork, it may return this queue, which refuses calls.
    pub(crate) fn for_leases(&self) -> &CallSender {
        self.lease_driver().and_then(LeaseDriver::get_or_start).unwrap_or(self)
    }

    /// Returns the queues of all drivers that have started.
    pub(crate) fn drivers(&self) -> Vec<&CallSender> {
        let readers = self.readers().into_iter().flat_map(Readers::started);
        [self].into_iter().chain(readers).chain(self.lease_driver().and_then(LeaseDriver::started)).collect()
    }

    pub(crate) fn set_runtime(&self, runtime: &Handle) {
        self.0.0.runtime.get_or_init(|| runtime.clone());
    }

    /// Runs `task` beside the driver. It does nothing in a forked child.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = self.0.0.runtime.get().filter(|_| self.0.0.process.is_current()) {
            runtime.spawn(ProcessLocal::new(Box::pin(task)));
        }
    }

    /// Refuses all further calls except sleeps. The driver exits once no read or write is pending.
    pub fn close(&self) {
        if self.0.0.process.is_current() {
            self.0.0.lock().is_closing = true;
            self.readers().into_iter().for_each(Readers::close);
            self.lease_driver().into_iter().for_each(LeaseDriver::close);
        }
    }

    /// Fails in a forked child, where the parent's threads would never leave the update queues.
    pub(crate) fn admission(&self) -> Result<&Admission, Error> {
        self.0
            .0
            .process
            .is_current()
            .then_some(&self.0.0.admission)
            .ok_or(Error::Forked { outcome: Outcome::NotApplied })
    }

    /// Returns whether both queues lead to one cluster. Each must have returned a map, or have a configured cluster.
    pub(crate) fn has_cluster_of(&self, other: &CallSender) -> Result<bool, Error> {
        let cluster = |queue: &CallQueue| match queue.process.is_current() {
            true => Ok(queue.shared.names.cluster().unwrap_or(queue.config.cluster)),
            false => Err(Error::Forked { outcome: Outcome::NotApplied }),
        };
        Ok(Arc::ptr_eq(&self.0, &other.0) || cluster(&self.0.0)? == cluster(&other.0.0)?)
    }

    /// Returns whether this queue's map is recent enough for `keyspace`, which `other` has looked up.
    pub(crate) fn knows_keyspace_of(&self, other: &CallSender, keyspace: ringkv_session::KeyspaceId) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.0.shared.names.covers(keyspace)
    }

    /// Returns the nodes and locks that the client has lost.
    pub(crate) fn outages(&self) -> &super::Outages {
        &self.0.0.shared.outages
    }

    /// Returns the settings with which the session was created, without its client ID.
    pub fn config(&self) -> &SessionConfig {
        &self.0.0.config
    }

    /// Returns the credential with which the driver connects.
    pub fn credential(&self) -> Option<Credential> {
        self.0.0.credential.clone()
    }
}

/// The caller's side of one call. It does not hold the call itself, which keeps a request small.
pub(crate) struct CallSlot<'a> {
    queue: &'a Arc<CallQueue>,
    slot: Option<usize>,
    span: Option<Box<CallSpan>>,
}

impl CallSlot<'_> {
    /// Submits `call`. Returns `Ready` only if the queue refuses it.
    #[inline]
    pub fn start(&mut self, call: impl NewCall, cx: &mut Context<'_>) -> Poll<Interrupted> {
        if !self.queue.process.is_current() {
            return Poll::Ready(Interrupted { reason: Reason::Forked, maybe_sent: false });
        }
        if tracing::level_enabled!(tracing::Level::DEBUG) {
            self.span = call.open_span(&self.queue.shared.names);
        }
        match self.queue.submit(call, cx.waker().clone()) {
            Ok(slot) => {
                self.slot = Some(slot);
                Poll::Pending
            }
            Err(reason) => Poll::Ready(self.interrupt(Interrupted { reason, maybe_sent: false })),
        }
    }

    #[cold]
    fn interrupt(&mut self, interrupted: Interrupted) -> Interrupted {
        self.span.take().into_iter().for_each(|span| span.finish(&Err(interrupted)));
        interrupted
    }

    /// Looks for the reply to the submitted call.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Reply> {
        if !self.queue.process.is_current() {
            return Poll::Ready(Err(self.interrupt(Interrupted { reason: Reason::Forked, maybe_sent: true })));
        }
        let ended = Interrupted { reason: Reason::Closed, maybe_sent: true };
        let slot = self.slot.ok_or(ended)?;
        let mut inner = self.queue.lock();
        if let SlotState::Waiting { waker, .. } = &mut inner.slots[slot] {
            let before = (!waker.will_wake(cx.waker())).then(|| mem::replace(waker, cx.waker().clone()));
            // Unlock first: dropping a waker can run arbitrary code.
            drop(inner);
            drop(before);
            return Poll::Pending;
        }
        self.slot = None;
        // The frequent results need neither a span nor a look at their content, which saves several moves of them.
        let is_plain = matches!(inner.slots[slot], SlotState::Done(Completion::Get(_) | Completion::Write(_)));
        if is_plain && self.span.is_none() {
            let SlotState::Done(completion) = inner.free_slot(slot) else { return Poll::Ready(Err(ended)) };
            return Poll::Ready(Ok(completion));
        }
        let reply = match self.queue.release(inner, slot) {
            SlotState::Done(completion) => Ok(completion),
            SlotState::Interrupted(interrupted) => Err(interrupted),
            _ => Err(ended),
        };
        self.queue.shared.names.learn(&reply);
        if let Some(span) = self.span.take() {
            span.finish(&reply);
        }
        Poll::Ready(reply)
    }
}

impl Drop for CallSlot<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(span) = &self.span {
            span.cancel();
        }
        if let Some(slot) = self.slot.filter(|_| self.queue.process.is_current()) {
            // The state is dropped after the unlock: it may hold a waker, and dropping that can run arbitrary code.
            drop(self.queue.release(self.queue.lock(), slot));
        }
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

/// The driver's end of the queue. Dropping it interrupts all pending calls.
pub(crate) struct CallReceiver {
    queue: Arc<CallQueue>,
    /// Maps a session slot ([`CallId::slot`]) to the call that occupies it and that call's queue slot.
    waiting: Vec<Option<(CallId, SlotId)>>,
    /// The reverse mapping, from a queue slot to the session slot of its most recent call.
    session_slots: Vec<usize>,
    /// A scratch buffer for `complete`, kept to avoid allocations.
    wakers: Vec<Waker>,
    /// The reason that the callers learn when the receiver is dropped.
    pub exit_reason: Reason,
}

/// Creates a queue and returns its two ends.
pub(crate) fn channel(
    config: SessionConfig,
    credential: Option<Credential>,
    watchdog: Option<Watchdog>,
    shared: Arc<super::Shared>,
    readers: Option<Readers>,
    leases: Option<LeaseDriver>,
) -> (CallSender, CallReceiver) {
    let process = Process::current();
    let state = Mutex::default();
    let any_abandoned = AtomicBool::new(false);
    let queue = Arc::new(CallQueue {
        process,
        config,
        credential,
        watchdog,
        state,
        any_abandoned,
        shared,
        admission: Admission::default(),
        runtime: OnceLock::new(),
    });
    (
        CallSender(Arc::new(SenderGuard(queue.clone(), readers.map(ProcessLocal::new), leases.map(ProcessLocal::new)))),
        CallReceiver {
            queue,
            waiting: Vec::new(),
            session_slots: Vec::new(),
            wakers: Vec::new(),
            exit_reason: Reason::Closed,
        },
    )
}

/// The index of a call's slot in the queue.
#[derive(Clone, Copy)]
pub(crate) struct SlotId(usize);

impl CallReceiver {
    /// Waits for events and appends them to `events`. Returns false if there are none and the driver should exit.
    /// Also returns when the watchdog asks for a sign of the driver.
    pub async fn recv(&self, events: &mut Events) -> bool {
        poll_fn(|cx| {
            let mut inner = self.queue.lock();
            if mem::take(&mut inner.silent_ticks) >= WAKE_TICKS || !inner.events.is_empty() {
                events.append(&mut inner.events);
                events.pending_calls = inner.slots.len() - inner.free.len();
                return Poll::Ready(true);
            }
            if inner.is_finished() {
                return Poll::Ready(false);
            }
            inner.driver = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Appends any queued events to `events` without waiting.
    pub fn try_recv(&self, events: &mut Events) {
        let mut inner = self.queue.lock();
        inner.silent_ticks = 0;
        events.append(&mut inner.events);
    }

    /// Creates the waker for the socket of connection `key`.
    pub fn socket_waker(&self, key: ConnKey) -> Arc<SocketWaker> {
        Arc::new(SocketWaker { queue: self.queue.clone(), key })
    }

    /// Returns true if [`CallReceiver::recv`] would wait.
    pub fn is_idle(&self) -> bool {
        let inner = self.queue.lock();
        inner.events.is_empty() && !inner.is_finished() && inner.silent_ticks < WAKE_TICKS
    }

    /// Associates the ID that the session assigned to a call with the call's queue slot.
    #[inline]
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
            // Prefetch the slots of this chunk: with thousands of pending calls, they are rarely cached.
            let next = done.as_slice().iter().take(COMPLETIONS_PER_LOCK).map(|(call, _)| self.waiting.get(call.slot()));
            let mut inner = self.queue.lock();
            next.flatten().flatten().for_each(|(_, SlotId(slot))| prefetch_all_lines(inner.slots.get(*slot)));
            for (call, completion) in done.by_ref().take(COMPLETIONS_PER_LOCK) {
                let waiter =
                    self.waiting.get_mut(call.slot()).and_then(|waiter| waiter.take_if(|(waiter, _)| *waiter == call));
                let waker = waiter.and_then(|(_, SlotId(slot))| inner.complete(slot, completion));
                if let Some(waker) = waker {
                    self.wakers.push(waker);
                }
            }
            drop(inner);
            // A waker usually points to its task. The wake-up and the poll would take their cache misses one by one.
            self.wakers.iter().for_each(|waker| prefetch_from(waker.data().cast(), TASK_PREFETCH_BYTES));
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
        inner.closed = Some(self.exit_reason);
        let events = mem::take(&mut inner.events);
        let interrupt =
            |slot: &mut SlotState, maybe_sent| slot.interrupt(Interrupted { reason: self.exit_reason, maybe_sent });
        let mut wakers: Vec<Waker> =
            events.calls.slots().filter_map(|SlotId(slot)| interrupt(&mut inner.slots[slot], false)).collect();
        wakers.extend(inner.slots.iter_mut().filter_map(|slot| interrupt(slot, true)));
        drop(inner);
        drop(events);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ringkv_session::{ClientId, Session};
    use std::pin::{Pin, pin};

    fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn config() -> SessionConfig {
        SessionConfig::new(Vec::new(), ClientId([1; 16]))
    }

    pub(crate) fn channel() -> (CallSender, CallReceiver) {
        super::channel(config(), None, None, Arc::default(), None, None)
    }

    fn session() -> Session {
        Session::new(config(), clock::now(), 0)
    }

    /// Submits all queued calls to the session and returns their IDs.
    fn submit_queued(receiver: &mut CallReceiver, session: &mut Session) -> Vec<CallId> {
        let mut events = Events::default();
        receiver.try_recv(&mut events);
        let calls = std::iter::from_fn(|| events.calls.submit_next(session, clock::now(), 0));
        calls.inspect(|call| receiver.register(call.id, call.slot)).map(|call| call.id).collect()
    }

    #[test]
    fn slot_is_reused_after_completion_or_abandonment() {
        let (calls, mut receiver) = channel();
        let mut session = session();
        let free = |calls: &CallSender| calls.0.0.lock().free.len();
        {
            let mut future = pin!(calls.submit(Call::new(Command::Map)));
            assert!(poll(future.as_mut()).is_pending());
            let ids = submit_queued(&mut receiver, &mut session);
            assert!(poll(future.as_mut()).is_pending());
            receiver.complete(&mut vec![(ids[0], Completion::Get(Ok(None)))]);
            assert_eq!(free(&calls), 0, "the slot holds the completion");
            assert!(matches!(poll(future.as_mut()), Poll::Ready(Ok(Completion::Get(Ok(None))))));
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
        let (calls, mut receiver) = channel();
        let mut session = session();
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
        let (calls, mut receiver) = channel();
        let mut session = session();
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
        let (calls, mut receiver) = channel();
        let mut session = session();
        let mut registered = pin!(calls.submit(Call::new(Command::Map)));
        let mut queued = pin!(calls.submit(Call::new(Command::Map)));
        assert!(poll(registered.as_mut()).is_pending());
        submit_queued(&mut receiver, &mut session);
        assert!(poll(queued.as_mut()).is_pending());
        drop(receiver);
        let closed = |maybe_sent| Poll::Ready(Err(Interrupted { reason: Reason::Closed, maybe_sent }));
        assert_eq!((poll(registered.as_mut()), poll(queued.as_mut())), (closed(true), closed(false)));
        assert_eq!(poll(pin!(calls.submit(Call::new(Command::Map)))), closed(false), "new calls must fail");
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
