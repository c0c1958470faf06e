//! The driver task, which runs a [`Session`] on tokio.
//!
//! The driver feeds calls and socket events to the session and carries out the resulting actions. It does the I/O of
//! all connections itself, and contains no protocol logic.

mod background;
pub(crate) mod call_queue;
pub(crate) mod clock;
mod leases;
pub(crate) mod outages;
pub(crate) mod readers;
pub(crate) mod socket;

use crate::driver::call_queue::watchdog::Watchdog;
use crate::driver::call_queue::{CallReceiver, CallSender, ConnectResult, Events, KeyspaceNames, Reason};
use crate::driver::socket::Socket;
use bytes::Bytes;
use futures_util::future::{Either, select};
use leases::LeaseDriver;
use outages::{Outages, Subject};
use readers::{Load, Readers};
use ringkv_net::{Credential, DialError, Dialer, unique_id};
use ringkv_session::{Actions, ClientId, ConnKey, ConnectionError, Now, Session, SessionConfig, SessionGroup};
use ringkv_wire::address::Address;
use ringkv_wire::hello::HandshakeStatus;
use socket2::{Domain, Type};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Maximum number of consecutive reads from one socket, so that other sockets are not starved.
const READS_PER_POLL: usize = 16;
/// Number of keys submitted to the session before the driver checks for replies again.
///
/// Slicing finishes started calls while their state is still in the CPU caches. Starting a whole backlog at once would
/// lower throughput just when the client needs to catch up.
const SLICE_KEYS: usize = 512;
/// Target for the mean time that calls wait in the backlog. The session enforces neither their timeout nor its memory
/// limit until they are submitted, so this wait needs its own bound.
const QUEUE_DELAY_TARGET_NS: u64 = 50_000_000;
/// The driver keeps results for its next iteration only if this one has followed the previous within this time. On a
/// runtime that other tasks occupy, each further iteration would delay the callers by as much.
const PACED_INTERVAL_MAX_NS: u64 = 5_000_000;
/// Maximum sleep time. It bounds the error from a system suspend, during which tokio's clock may stop.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The settings of a driver that its session does not need.
#[derive(Clone, Debug, Default)]
pub(crate) struct IoSettings {
    /// See [`crate::Builder::spin`].
    pub spin: Duration,
    pub credential: Option<Credential>,
}

/// Creates a session with a new client ID, and spawns its driver on `runtime`. The driver runs until the last
/// [`CallSender`] is dropped.
pub(crate) fn spawn(runtime: &Handle, config: SessionConfig, io: IoSettings, watchdog: Option<Watchdog>) -> CallSender {
    // A driver that spins is always busy.
    let load = Load::new(runtime.metrics().num_workers()).filter(|_| io.spin.is_zero());
    // The session enforces the timeout of each connect.
    let dialer = Dialer::new(Duration::MAX).with_credential(io.credential.clone());
    let launcher = Launcher { runtime: runtime.clone(), config, io, dialer, watchdog, shared: Arc::default(), load };
    let session = launcher.new_session();
    let readers = launcher.load.clone().map(|load| {
        let launcher = launcher.clone();
        let group = session.group();
        Readers::new(load, move || launcher.start_in(group.clone()))
    });
    let leases = launcher.lease_driver(session.group());
    launcher.start(session, readers, Some(leases))
}

/// The state for spans and for the log that all drivers of a client share.
#[derive(Default)]
pub(crate) struct Shared {
    pub names: KeyspaceNames,
    pub outages: Outages,
}

/// The settings and the state that all drivers of a client have in common.
#[derive(Clone)]
struct Launcher {
    runtime: Handle,
    config: SessionConfig,
    io: IoSettings,
    dialer: Dialer,
    watchdog: Option<Watchdog>,
    shared: Arc<Shared>,
    load: Option<Arc<Load>>,
}

impl Launcher {
    fn new_session(&self) -> Session {
        let client = ClientId((u128::from(unique_id()) << 64 | u128::from(unique_id())).to_le_bytes());
        Session::new(SessionConfig { client, ..self.config.clone() }, clock::now(), unique_id())
    }

    fn lease_driver(&self, group: Arc<SessionGroup>) -> LeaseDriver {
        let mut launcher = Launcher { load: None, ..self.clone() };
        launcher.io.spin = Duration::ZERO;
        // The limit counts the calls of all drivers, and the others can use up the configured one.
        launcher.config.pending_bytes_max = self.config.pending_bytes_max.saturating_mul(2);
        LeaseDriver::new(move || launcher.start_in(group.clone()))
    }

    /// Starts a further driver of a client.
    fn start_in(&self, group: Arc<SessionGroup>) -> CallSender {
        let mut session = self.new_session();
        session.join(clock::now(), group);
        self.start(session, None, None)
    }

    fn start(&self, session: Session, readers: Option<Readers>, leases: Option<LeaseDriver>) -> CallSender {
        let Launcher { runtime, config, io: IoSettings { spin, credential }, dialer, watchdog, shared, load } =
            self.clone();
        let seeds = config.seeds.clone();
        let (calls, receiver) = call_queue::channel(config, credential, watchdog, shared.clone(), readers, leases);
        let sockets = BTreeMap::new();
        let driver = Driver { session, receiver, dialer, seeds, sockets, actions: Actions::default(), spin, shared };
        calls.set_runtime(&runtime);
        match load {
            Some(load) => calls.spawn(load.measure(Box::pin(driver.run()))),
            None => calls.spawn(driver.run()),
        }
        calls
    }
}

/// Returns whether the current runtime has timers and I/O. Tokio tells that only by panicking.
fn is_runtime_fit() -> bool {
    let register = || {
        let socket = socket2::Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket.into()))
    };
    std::panic::catch_unwind(|| drop((tokio::time::sleep(Duration::ZERO), register()))).is_ok()
}

/// Yields to the tasks that are ready to run. Unlike `tokio::task::yield_now`, this does not make the runtime poll for
/// I/O, which would cost a system call before each send.
async fn yield_to_ready_tasks() {
    let mut waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Locks `mutex`, even if a thread has panicked while holding it.
#[inline]
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns how many of `calls` backlogged calls must be submitted `elapsed_ns` after the previous slice.
///
/// The result is the rate that would drain the backlog in [`QUEUE_DELAY_TARGET_NS`]. One slice per iteration is not
/// enough if other tasks occupy the thread for long, or submit calls faster than they complete.
fn overdue(calls: usize, elapsed_ns: u64) -> usize {
    (calls as u64 * elapsed_ns.min(QUEUE_DELAY_TARGET_NS) / QUEUE_DELAY_TARGET_NS) as usize
}

/// The results that a poll of the session delivers.
#[derive(Clone, Copy)]
enum Delivery {
    All,
    /// See [`Session::poll_paced`].
    Paced,
}

struct Driver {
    session: Session,
    receiver: CallReceiver,
    dialer: Dialer,
    seeds: Vec<Address>,
    sockets: BTreeMap<ConnKey, Socket>,
    actions: Actions,
    spin: Duration,
    shared: Arc<Shared>,
}

impl Driver {
    async fn run(mut self) {
        if !is_runtime_fit() {
            self.receiver.exit_reason = Reason::UnfitRuntime;
            return;
        }
        let has_other_workers = Handle::current().metrics().num_workers() > 1;
        let mut events = Events::default();
        let mut sliced_ns = 0;
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        let mut timer_ns = u64::MAX;
        let mut has_results = self.poll_session(clock::now(), Delivery::All);
        loop {
            let has_backlog = !events.calls.is_empty();
            if has_backlog || has_results {
                // Let the runtime poll for I/O, so that replies are handled before the next slice.
                tokio::task::yield_now().await;
                self.receiver.try_recv(&mut events);
            } else {
                self.spin().await;
                // Reset the timer only if it has fired or the deadline is earlier. An occasional spurious wake-up is
                // cheaper than a reset per call.
                let due_ns = self.session.next_deadline_ns();
                if due_ns < timer_ns || timer.is_elapsed() {
                    let wait = Duration::from_nanos(due_ns.saturating_sub(clock::now().boot_ns)).min(SLEEP_MAX);
                    timer.as_mut().reset(Instant::now() + wait);
                    timer_ns = due_ns;
                }
                if let Either::Left((false, _)) = select(pin!(self.receiver.recv(&mut events)), &mut timer).await {
                    break;
                }
            }
            if events.has_network_events() {
                // Deliver results before sending, because a caller that gets a result often calls again at once.
                self.handle_network_events(clock::now(), &mut events);
                self.session.drain_completions(events.calls.len(), &mut self.actions.done);
                self.receiver.complete(&mut self.actions.done);
            }
            // Let ready tasks submit their calls, so that they join this batch. A yield wakes another worker thread,
            // which a lone call should not pay for.
            if events.pending_calls > 1 || !has_other_workers {
                yield_to_ready_tasks().await;
            }
            self.receiver.try_recv(&mut events);
            // The stores rely on each call having begun by the time at which the session sends it.
            let now = clock::now();
            self.handle_network_events(now, &mut events);
            let interval_ns = now.boot_ns.saturating_sub(sliced_ns);
            let overdue = if has_backlog { overdue(events.calls.len(), interval_ns) } else { 0 };
            self.session.follow_group(now);
            self.submit_slice(now, &mut events, overdue);
            sliced_ns = now.boot_ns;
            let keeps_up = events.calls.is_empty() && interval_ns <= PACED_INTERVAL_MAX_NS;
            has_results = self.poll_session(now, if keeps_up { Delivery::Paced } else { Delivery::All });
        }
        tracing::debug!("client closed or dropped; stopping the driver");
        self.session.close();
        self.poll_session(clock::now(), Delivery::All);
    }

    /// Submits the oldest calls to the session, until both [`SLICE_KEYS`] keys and `min_calls` calls are reached.
    fn submit_slice(&mut self, now: Now, events: &mut Events, min_calls: usize) {
        let mut calls = 0;
        let mut keys = 0;
        let coarse_ns = clock::coarse_ns().saturating_sub(clock::COARSE_STEP_NS);
        while (keys < SLICE_KEYS || calls < min_calls)
            && let Some(call) = events.calls.submit_next(&mut self.session, now, coarse_ns)
        {
            calls += 1;
            keys += call.keys;
            self.receiver.register(call.id, call.slot);
        }
    }

    /// Busy-polls the runtime until an event arrives, the spin time has passed or the session has work.
    async fn spin(&self) {
        if self.spin.is_zero() {
            return;
        }
        let until_due = Duration::from_nanos(self.session.next_deadline_ns().saturating_sub(clock::now().boot_ns));
        let since = Instant::now();
        let limit = self.spin.min(until_due);
        while self.receiver.is_idle() && since.elapsed() < limit {
            tokio::task::yield_now().await;
        }
    }

    /// Handles finished connection attempts and ready sockets.
    fn handle_network_events(&mut self, now: Now, events: &mut Events) {
        for (key, connected) in events.connected.drain(..) {
            self.on_connected(now, key, connected);
        }
        for key in events.sockets.drain(..) {
            self.poll_socket(now, key);
        }
    }

    fn on_connected(&mut self, now: Now, key: ConnKey, connected: ConnectResult) {
        // The session may have closed the connection while it was connecting.
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        match connected {
            Ok((hello, stream)) => {
                socket.opened(stream);
                tracing::debug!(conn = key.0, store = %hello.from, status = ?hello.status, "connected");
                if hello.status == HandshakeStatus::Accepted {
                    self.shared.outages.end(&Subject::Node(hello.from.node));
                }
                self.session.opened(now, key, &hello);
                self.poll_socket(now, key);
            }
            Err(error @ DialError::Io(_)) => self.on_closed(now, key, ConnectionError::Io(error.to_string().into())),
            Err(error @ DialError::Lookup(_)) => {
                self.on_closed(now, key, ConnectionError::Unresolved(error.to_string().into()))
            }
            Err(error) => self.on_closed(now, key, ConnectionError::Unusable(error.to_string().into())),
        }
    }

    /// Writes a socket's backlog, then passes the received bytes to the session.
    fn poll_socket(&mut self, now: Now, key: ConnKey) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.flush();
        for _ in 0..READS_PER_POLL {
            match socket.receive() {
                Poll::Pending => return,
                Poll::Ready(Ok(bytes)) if bytes.is_empty() => {}
                Poll::Ready(Ok(bytes)) => self.session.received(now, key, bytes),
                Poll::Ready(Err(error)) => {
                    return self.on_closed(now, key, ConnectionError::Io(format!("connection lost: {error}").into()));
                }
            }
        }
        socket.reschedule();
    }

    fn on_closed(&mut self, now: Now, key: ConnKey, error: ConnectionError) {
        tracing::debug!(conn = key.0, %error, "connection closed");
        self.sockets.remove(&key);
        self.session.failed(now, key, error);
    }

    /// Polls the session and carries out its actions. Returns whether the session has kept results.
    fn poll_session(&mut self, now: Now, delivery: Delivery) -> bool {
        // Cancel abandoned calls before sending. Their caller may have written the key again through another client,
        // and a retry would overwrite that newer value.
        for call in self.receiver.take_abandoned() {
            self.session.cancel(call);
        }
        let mut actions = std::mem::take(&mut self.actions);
        let jitter = RandomState::new().hash_one(now.boot_ns);
        let has_results = match delivery {
            Delivery::Paced => self.session.poll_paced(now, jitter, &mut actions),
            Delivery::All => {
                self.session.poll(now, jitter, &mut actions);
                false
            }
        };
        for (key, address, hello) in actions.connect.drain(..) {
            tracing::debug!(conn = key.0, %address, "connecting");
            let toward = self.session.map().map(|map| self.dialer.toward(map, hello.target.node, &self.seeds));
            let dialer = toward.unwrap_or_else(|| self.dialer.clone());
            self.sockets.insert(key, Socket::connect(dialer, address, hello, self.receiver.socket_waker(key)));
        }
        for parts in actions.send.chunk_by_mut(|a, b| a.0 == b.0) {
            self.send(now, parts[0].0, parts.iter_mut().map(|(_, part)| std::mem::take(part)));
        }
        actions.send.clear();
        for key in actions.close.drain(..) {
            tracing::debug!(conn = key.0, "closing");
            self.sockets.remove(&key);
        }
        for (node, address, error) in &actions.failed {
            self.shared.outages.begin(Subject::Node(*node), format_args!("{address}: {error}"));
        }
        self.receiver.complete(&mut actions.done);
        self.actions = actions;
        has_results
    }

    fn send(&mut self, now: Now, key: ConnKey, parts: impl Iterator<Item = Bytes>) {
        if self.sockets.get_mut(&key).is_some_and(|socket| !socket.send(parts)) {
            let reason = "send backlog limit exceeded: the store or the network is too slow";
            self.on_closed(now, key, ConnectionError::Io(reason.into()));
        }
    }
}
