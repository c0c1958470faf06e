//! The one task that owns a session: calls and socket events in, actions out. It only moves bytes.

use crate::clock;
use crate::desk::{self, Calls, News, Seat};
use crate::socket::{Connected, Socket};
use bytes::Bytes;
use ringkv_session::{Actions, ConnKey, Now, Session, SessionConfig};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// Reads of one socket before others are looked at.
const READS_AT_ONCE: usize = 16;
/// Keys that are sent before answers are looked for again. What is begun is finished first, while it is in the processor's caches: a client
/// that began all that waited did half as much as soon as it was behind, and at half of its peak never caught up.
const SLICE_KEYS: usize = 512;
/// The mean wait of calls for their slice stays below this, ns: until then neither their deadline nor the session's bound on memory holds.
const WAIT_NS: u64 = 50_000_000;
/// The driver never sleeps longer: the timer's clock may stand still while the machine sleeps.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// A session and the future that drives it, until the last `Calls` is dropped.
///
/// It spins for `spin` before it sleeps, see [`crate::Builder::spin`].
pub(crate) fn start(config: SessionConfig, spin: Duration) -> (Calls, impl Future<Output = ()> + Send + 'static) {
    let (calls, seat) = desk::open();
    let driver = Driver {
        session: Session::new(config, clock::now(), rand::random()),
        seat,
        sockets: BTreeMap::new(),
        actions: Actions::default(),
        spin,
    };
    (calls, driver.run())
}

/// Lets the tasks run that are ready. The runtime's own way to yield asks the kernel for events too, a system call before each send.
async fn behind_others() {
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
fn overdue(calls: usize, passed_ns: u64) -> usize {
    (calls as u64 * passed_ns.min(WAIT_NS) / WAIT_NS) as usize
}

struct Driver {
    session: Session,
    seat: Seat,
    sockets: BTreeMap<ConnKey, Socket>,
    actions: Actions,
    spin: Duration,
}

impl Driver {
    async fn run(mut self) {
        let (mut news, mut sliced_ns) = (News::default(), 0);
        let (mut timer, mut timer_ns) = (pin!(tokio::time::sleep(Duration::ZERO)), u64::MAX);
        self.turn(clock::now());
        loop {
            let is_behind = !news.calls.is_empty();
            if is_behind {
                // Has the runtime ask the kernel for what the stores said.
                tokio::task::yield_now().await;
                self.seat.take_more(&mut news);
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
                    some = self.seat.take(&mut news) => if !some { break },
                    () = &mut timer => {}
                }
            }
            if news.is_of_stores() {
                // Who has an answer now often calls again at once.
                self.hear(clock::now(), &mut news);
                self.session.take_done(&mut self.actions.done);
                self.seat.complete(&mut self.actions.done);
            }
            // Whatever else is there already travels in the same turn; tasks that are ready may add to it.
            behind_others().await;
            let now = clock::now();
            self.seat.take_more(&mut news);
            self.hear(now, &mut news);
            let overdue = if is_behind { overdue(news.calls.len(), now.boot_ns.saturating_sub(sliced_ns)) } else { 0 };
            self.submit_slice(now, &mut news, overdue);
            sliced_ns = now.boot_ns;
            self.turn(now);
        }
        tracing::debug!("the last client is gone");
        self.session.shut();
        self.turn(clock::now());
    }

    /// Gives the session the oldest calls: a slice of keys, and at least so many calls.
    fn submit_slice(&mut self, now: Now, news: &mut News, least_calls: usize) {
        let (mut calls, mut keys) = (0, 0);
        while (keys < SLICE_KEYS || calls < least_calls)
            && let Some((call, taken)) = news.calls.pop_front()
        {
            (calls, keys) = (calls + 1, keys + call.ask.keys());
            let name = self.session.submit(now, call);
            self.seat.seat(name, taken);
        }
    }

    /// Lets the sockets be looked at, again and again, for as long as nothing comes and the time to spin has not passed.
    async fn spin(&self) {
        if self.spin.is_zero() {
            return;
        }
        let since = Instant::now();
        while self.seat.is_idle() && since.elapsed() < self.spin {
            tokio::task::yield_now().await;
        }
    }

    /// Takes in what sockets have, and new ones.
    fn hear(&mut self, now: Now, news: &mut News) {
        for (key, connected) in news.connected.drain(..) {
            self.connected(now, key, connected);
        }
        for key in news.sockets.drain(..) {
            self.serve(now, key);
        }
    }

    fn connected(&mut self, now: Now, key: ConnKey, connected: Connected) {
        // It was given up meanwhile.
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        match connected {
            Ok((hello, stream)) => {
                socket.opened(stream);
                tracing::debug!(conn = key.0, store = %hello.from, answer = ?hello.answer, "connected");
                self.session.opened(now, key, &hello);
                self.serve(now, key);
            }
            Err(error) => {
                tracing::debug!(conn = key.0, %error, "cannot connect");
                self.closed(now, key, "cannot connect");
            }
        }
    }

    /// Moves a socket's bytes, both ways.
    fn serve(&mut self, now: Now, key: ConnKey) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        socket.flush();
        for _ in 0..READS_AT_ONCE {
            match socket.receive() {
                Poll::Pending => return,
                Poll::Ready(Ok(bytes)) => self.session.received(now, key, bytes),
                Poll::Ready(Err(why)) => return self.closed(now, key, why),
            }
        }
        socket.ring();
    }

    fn closed(&mut self, now: Now, key: ConnKey, why: &'static str) {
        tracing::debug!(conn = key.0, why, "connection closed");
        self.sockets.remove(&key);
        self.session.closed(now, key);
    }

    fn turn(&mut self, now: Now) {
        // Before anything is sent: who has gone may have written the key again, elsewhere.
        for call in self.seat.abandoned() {
            self.session.cancel(call);
        }
        let mut actions = std::mem::take(&mut self.actions);
        self.session.turn(now, rand::random(), &mut actions);
        for (key, address, hello) in actions.connect.drain(..) {
            tracing::debug!(conn = key.0, %address, "connecting");
            self.sockets.insert(key, Socket::connect(address, hello, self.seat.bell(key)));
        }
        for (key, bytes) in actions.send.drain(..) {
            self.send(now, key, bytes);
        }
        for key in actions.close.drain(..) {
            tracing::debug!(conn = key.0, "closing");
            self.sockets.remove(&key);
        }
        self.seat.complete(&mut actions.done);
        self.actions = actions;
    }

    fn send(&mut self, now: Now, key: ConnKey, bytes: Bytes) {
        if self.sockets.get_mut(&key).is_some_and(|socket| !socket.send(bytes)) {
            self.closed(now, key, "the store, or the way to it, takes less than is sent");
        }
    }
}
