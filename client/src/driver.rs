//! The one task that owns a session: calls and socket events in, actions out. It only moves bytes.

use crate::call_queue::{self, CallReceiver, CallSender, Events};
use crate::clock;
use crate::socket::{ConnectResult, Socket};
use bytes::Bytes;
use ringkv_session::{Actions, ConnKey, Now, Session, SessionConfig};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// Reads of one socket before others are looked at.
const READS_PER_POLL: usize = 16;
/// Keys that are sent before answers are looked for again. What is begun is finished first, while it is in the processor's caches: a client
/// that began all that waited did half as much as soon as it was behind, and at half of its peak never caught up.
const SLICE_KEYS: usize = 512;
/// The mean wait of calls for their slice stays below this, ns: until then neither their deadline nor the session's bound on memory holds.
const QUEUE_DELAY_TARGET_NS: u64 = 50_000_000;
/// The driver never sleeps longer: the timer's clock may stand still while the machine sleeps.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// A session and the future that drives it, until the last `Calls` is dropped.
///
/// It spins for `spin` before it sleeps, see [`crate::Builder::spin`].
pub(crate) fn start(config: SessionConfig, spin: Duration) -> (CallSender, impl Future<Output = ()> + Send + 'static) {
    let (calls, receiver) = call_queue::channel();
    let driver = Driver {
        session: Session::new(config, clock::now(), rand::random()),
        receiver,
        sockets: BTreeMap::new(),
        actions: Actions::default(),
        spin,
    };
    (calls, driver.run())
}

/// Lets the tasks run that are ready. The runtime's own way to yield asks the kernel for events too, a system call before each send.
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

/// How many of the calls that wait are to be begun after so long a time, however many keys they have: at this rate all of them
/// would be within [`WAIT_NS`]. Other tasks may keep the thread for long, or call faster than anybody answers.
fn overdue(calls: usize, elapsed_ns: u64) -> usize {
    (calls as u64 * elapsed_ns.min(QUEUE_DELAY_TARGET_NS) / QUEUE_DELAY_TARGET_NS) as usize
}

struct Driver {
    session: Session,
    receiver: CallReceiver,
    sockets: BTreeMap<ConnKey, Socket>,
    actions: Actions,
    spin: Duration,
}

impl Driver {
    async fn run(mut self) {
        let (mut events, mut sliced_ns) = (Events::default(), 0);
        let (mut timer, mut timer_ns) = (pin!(tokio::time::sleep(Duration::ZERO)), u64::MAX);
        self.poll_session(clock::now());
        loop {
            let has_backlog = !events.calls.is_empty();
            if has_backlog {
                // Has the runtime ask the kernel for what the stores said.
                tokio::task::yield_now().await;
                self.receiver.try_recv(&mut events);
            } else {
                self.spin().await;
                // Set for the earliest of what was ever due, and not for each call: it goes off in vain now and then.
                let due_ns = self.session.next_deadline_ns();
                if due_ns < timer_ns || timer.is_elapsed() {
                    let wait = Duration::from_nanos(due_ns.saturating_sub(clock::now().boot_ns)).min(SLEEP_MAX);
                    timer.as_mut().reset(Instant::now() + wait);
                    timer_ns = due_ns;
                }
                tokio::select! {
                    biased;
                    alive = self.receiver.recv(&mut events) => if !alive { break },
                    () = &mut timer => {}
                }
            }
            if events.has_network_events() {
                // Who has an answer now often calls again at once.
                self.handle_network_events(clock::now(), &mut events);
                self.session.drain_completions(&mut self.actions.done);
                self.receiver.complete(&mut self.actions.done);
            }
            // Whatever else is there already travels in the same turn; tasks that are ready may add to it.
            yield_to_ready_tasks().await;
            let now = clock::now();
            self.receiver.try_recv(&mut events);
            self.handle_network_events(now, &mut events);
            let overdue =
                if has_backlog { overdue(events.calls.len(), now.boot_ns.saturating_sub(sliced_ns)) } else { 0 };
            self.submit_slice(now, &mut events, overdue);
            sliced_ns = now.boot_ns;
            self.poll_session(now);
        }
        tracing::debug!("the last client is gone");
        self.session.close();
        self.poll_session(clock::now());
    }

    /// Gives the session the oldest calls: a slice of keys, and at least so many calls.
    fn submit_slice(&mut self, now: Now, events: &mut Events, min_calls: usize) {
        let (mut calls, mut keys) = (0, 0);
        while (keys < SLICE_KEYS || calls < min_calls)
            && let Some((call, slot_id)) = events.calls.pop_front()
        {
            (calls, keys) = (calls + 1, keys + call.command.key_count());
            let id = self.session.submit(now, call);
            self.receiver.register(id, slot_id);
        }
    }

    /// Lets the sockets be looked at, again and again, for as long as nothing comes and the time to spin has not passed.
    async fn spin(&self) {
        if self.spin.is_zero() {
            return;
        }
        let since = Instant::now();
        while self.receiver.is_idle() && since.elapsed() < self.spin {
            tokio::task::yield_now().await;
        }
    }

    /// Takes in what sockets have, and new ones.
    fn handle_network_events(&mut self, now: Now, events: &mut Events) {
        for (key, connected) in events.connected.drain(..) {
            self.on_connected(now, key, connected);
        }
        for key in events.sockets.drain(..) {
            self.poll_socket(now, key);
        }
    }

    fn on_connected(&mut self, now: Now, key: ConnKey, connected: ConnectResult) {
        // It was given up meanwhile.
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        match connected {
            Ok((hello, stream)) => {
                socket.opened(stream);
                tracing::debug!(conn = key.0, store = %hello.from, answer = ?hello.status, "connected");
                self.session.opened(now, key, &hello);
                self.poll_socket(now, key);
            }
            Err(error) => {
                tracing::debug!(conn = key.0, %error, "cannot connect");
                self.on_closed(now, key, "cannot connect");
            }
        }
    }

    /// Moves a socket's bytes, both ways.
    fn poll_socket(&mut self, now: Now, key: ConnKey) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.flush();
        for _ in 0..READS_PER_POLL {
            match socket.receive() {
                Poll::Pending => return,
                Poll::Ready(Ok(bytes)) => self.session.received(now, key, bytes),
                Poll::Ready(Err(why)) => return self.on_closed(now, key, why),
            }
        }
        socket.reschedule();
    }

    fn on_closed(&mut self, now: Now, key: ConnKey, why: &'static str) {
        tracing::debug!(conn = key.0, why, "connection closed");
        self.sockets.remove(&key);
        self.session.closed(now, key);
    }

    fn poll_session(&mut self, now: Now) {
        // Before anything is sent: who has gone may have written the key again, elsewhere.
        for call in self.receiver.take_abandoned() {
            self.session.cancel(call);
        }
        let mut actions = std::mem::take(&mut self.actions);
        self.session.poll(now, rand::random(), &mut actions);
        for (key, address, hello) in actions.connect.drain(..) {
            tracing::debug!(conn = key.0, %address, "connecting");
            self.sockets.insert(key, Socket::connect(address, hello, self.receiver.socket_waker(key)));
        }
        for (key, bytes) in actions.send.drain(..) {
            self.send(now, key, bytes);
        }
        for key in actions.close.drain(..) {
            tracing::debug!(conn = key.0, "closing");
            self.sockets.remove(&key);
        }
        self.receiver.complete(&mut actions.done);
        self.actions = actions;
    }

    fn send(&mut self, now: Now, key: ConnKey, bytes: Bytes) {
        if self.sockets.get_mut(&key).is_some_and(|socket| !socket.send(bytes)) {
            self.on_closed(now, key, "the store, or the way to it, takes less than is sent");
        }
    }
}
