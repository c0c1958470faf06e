//! The task that serves one client connection.
//!
//! The task reads and dispatches commands, writes replies from the client's [`Outbox`], and enforces the per-client
//! timeouts. It applies backpressure by not reading from the socket while commands are waiting to be dispatched, unless
//! they wait for the client itself: many client libraries write a whole pipeline before they read any reply.

mod close;
mod tenant;

pub use close::CloseReason;

use crate::budget::slices::Slice;
use crate::budget::{Pressure, poll_delay};
use crate::limits::{DEADLOCK_TIMEOUT, EVICTION_TIMEOUT, SLICE, SLOW_REPLY, SMALL_BYTES, STALL_TIMEOUT};
use crate::listener::seats::Seat;
use crate::listener::{Backend, Shared};
use crate::local::info;
use crate::local::state::{Closing, ConnState};
use crate::outbox::Outbox;
use crate::resp::requests::RequestDecoder;
use crate::resp::{Version, write};
use crate::ring::link::zero_if_would_block;
use ringkv_net::Stream;
use ringkv_net::tls::Session;
use rustix::net::{SendFlags, sockopt};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tenant::{LIGHT_COMMANDS, LIGHT_INPUT_BYTES, LOCKED_COMMANDS_MAX};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum time that a lingering close waits for the client to close its side.
const LINGER: Duration = Duration::from_secs(1);
/// Interval between the checks of a client that has unwritten replies or a large incomplete command.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of commands between two checks whether the time slice is over.
const COMMANDS_PER_CHECK: u64 = 16;

/// Whether the task reads from the socket, or why it does not.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Input {
    Open,
    /// Reading has ended, or earlier commands wait for the backend.
    Paused,
    /// Earlier commands wait for the client to read, and no more of them may be buffered.
    Full,
    /// The rest of a large command waits for the shared budget.
    AwaitsMemory,
}

/// The state of one client connection.
struct Conn {
    stream: TcpStream,
    tls: Option<Box<Session>>,
    shared: Rc<Shared>,
    outbox: Rc<Outbox>,
    requests: RequestDecoder,
    /// The number of commands that the client has sent since it last had a login.
    locked_commands: usize,
    /// The time slice of the connection's tenant.
    slice: Rc<Slice>,
    /// The time that dispatching has taken since the connection last waited for `slice`.
    busy: Duration,
    state: ConnState,
    /// Protocol version of the pending commands. After a version switch, later commands wait for these: each version
    /// uses its own server connection, so they could otherwise overtake.
    pending_version: Version,
    /// The chunk of replies that is being written. It is empty unless the socket would block.
    write_buf: Vec<u8>,
    sent: usize,
    /// Set when reading has ended. The connection closes for this reason once all replies are written.
    closing: Option<CloseReason>,
    /// The client has closed its side while it was waiting for the backend.
    has_left_early: bool,
    /// `requests` may contain complete commands that have not been dispatched.
    has_input: bool,
    /// The last time that a command was dispatched, or was delayed by the proxy.
    last_command: Instant,
    /// The last time that input made progress, and the bytes since then. A trickle is no progress: it would let a
    /// client hold the memory of a large command for good.
    last_read: Instant,
    trickled_bytes: usize,
    last_write: Instant,
}

/// Serves one client until its connection closes, and returns the reason.
///
/// When `drain` changes, the task stops reading, replies to the commands already read, and closes the connection.
pub async fn serve(
    stream: Stream,
    id: u64,
    shared: Rc<Shared>,
    drain: watch::Receiver<bool>,
    seat: Option<&Seat>,
) -> CloseReason {
    let (stream, tls) = stream.into_parts();
    let keepalive = sockopt::set_socket_keepalive(&stream, true).and(sockopt::set_tcp_keepidle(&stream, STALL_TIMEOUT));
    if let Err(error) = stream.set_nodelay(true).and(keepalive.map_err(io::Error::from)) {
        return error.into();
    }
    let outbox = Outbox::new(id, shared.limits.output_bytes, shared.budget.clone(), shared.metrics.clone());
    outbox.peer.set(stream.peer_addr().ok().map(|address| address.ip()));
    let now = Instant::now();
    let mut conn = Conn {
        stream,
        tls,
        outbox: outbox.clone(),
        requests: RequestDecoder::default(),
        locked_commands: 0,
        slice: shared.slices.of(outbox.tenant()),
        busy: Duration::ZERO,
        state: ConnState::new(id, matches!(shared.backend, Backend::Cluster(_)), shared.backend.new_auth()),
        pending_version: Version::default(),
        write_buf: Vec::new(),
        sent: 0,
        closing: None,
        has_left_early: false,
        has_input: false,
        last_command: now,
        last_read: now,
        trickled_bytes: 0,
        last_write: now,
        shared: shared.clone(),
    };
    let Err(reason) = unless_displaced(seat, pin!(conn.run(drain, seat))).await;
    let gave_up = conn.gave_up(&reason);
    outbox.close();
    (conn.requests, conn.state) = Default::default();
    if reason.has_last_reply() {
        // The result does not matter: the connection is closed after a timeout or an error too.
        let linger = async { conn.linger().await.map_err(CloseReason::Socket) };
        let _ = tokio::time::timeout(LINGER, unless_displaced(seat, linger)).await;
    }
    if gave_up { CloseReason::GaveUp } else { reason }
}

/// Runs `work`, unless the connection in `seat` must first make room for another.
pub async fn unless_displaced<T>(
    seat: Option<&Seat>,
    work: impl Future<Output = Result<T, CloseReason>>,
) -> Result<T, CloseReason> {
    let Some(seat) = seat else { return work.await };
    tokio::select! {
        biased;
        () = seat.displaced() => Err(CloseReason::Displaced),
        result = work => result,
    }
}

impl Conn {
    async fn run(&mut self, mut drain: watch::Receiver<bool>, seat: Option<&Seat>) -> Result<!, CloseReason> {
        let mut timer = pin!(tokio::time::sleep(self.idle_timeout()));
        // Commands that arrived together with the end of a TLS handshake are no longer in the socket.
        self.take_input(&[])?;
        self.update_tenant();
        loop {
            if self.needs_slice() {
                Box::pin(self.wait_for_slice()).await;
            }
            self.check_token()?;
            self.end_outage()?;
            self.dispatch_commands();
            if let (true, Backend::Cluster(own)) = (self.state.auth.has_login(), &self.shared.backend) {
                let from = self.stream.peer_addr()?.ip();
                // Boxing keeps the task of every connection small.
                self.outbox.push_reply(&Box::pin(self.state.finish_login(own, from, seat)).await);
            }
            if self.state.auth.has_changed {
                self.update_tenant();
            }
            if self.exceeds_locked_input() {
                return Err(CloseReason::Unauthenticated);
            }
            self.outbox.charge_input(self.input_bytes());
            self.write_replies()?;
            if self.can_dispatch() {
                // The write has made room. Yield, so that this client cannot starve the others.
                tokio::task::yield_now().await;
                continue;
            }
            let input = self.input();
            let wants_write = !self.write_buf.is_empty();
            let is_finished = !self.has_input && !wants_write && self.outbox.pending() == 0;
            if let Some(reason) = self.closing.take_if(|_| is_finished) {
                return Err(reason);
            }
            let check_after = match input {
                Input::AwaitsMemory => Some(poll_delay(self.last_read.elapsed())),
                _ => (wants_write || self.holds_large_input()).then_some(STALL_CHECK_INTERVAL),
            };
            if let Some(at) = check_after.map(|delay| Instant::now() + delay).filter(|at| *at < timer.deadline()) {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                ready = self.stream.readable(), if input == Input::Open => {
                    // A full buffer suggests more input. Yield, so that this client cannot starve the others.
                    if ready.and_then(|()| self.receive())? == self.read_bytes_max() {
                        tokio::task::yield_now().await;
                    }
                }
                ready = self.stream.writable(), if wants_write => ready?,
                // Nothing else would notice a reset while the commands wait, and they would go on.
                _ = self.stream.ready(Interest::ERROR), if input != Input::Open => {
                    return Err(self.stream.take_error()?.unwrap_or(io::ErrorKind::ConnectionReset.into()).into());
                }
                () = self.outbox.wake.notified() => {}
                () = self.state.auth.revoked(), if self.state.auth.backend.is_some() => {}
                () = &mut timer => timer.set(tokio::time::sleep(self.check_timeouts(input)?)),
                // The sender outlives the accept loop and the drain, so this fires only on shutdown.
                _ = drain.changed(), if self.closing.is_none() => self.closing = Some(CloseReason::Done),
            }
        }
    }

    /// Gives further commands a new deadline, once all that the client has sent are answered.
    fn end_outage(&mut self) -> io::Result<()> {
        let is_answered = !self.has_input && self.outbox.pending() == 0;
        if is_answered && self.state.session.outage.is_recorded() && (self.closing.is_some() || self.receive()? == 0) {
            self.state.session.outage.clear();
        }
        Ok(())
    }

    fn input_bytes(&self) -> usize {
        self.requests.held_bytes() + self.state.session.held_bytes()
    }

    fn awaits_backend(&self) -> bool {
        self.outbox.pending() > 0 && self.write_buf.is_empty()
    }

    /// Returns whether the connection ends for `reason` because the client has not waited for the cluster.
    fn gave_up(&self, reason: &CloseReason) -> bool {
        matches!(self.shared.backend, Backend::Cluster(_))
            && self.last_read.elapsed() >= SLOW_REPLY
            && match reason {
                CloseReason::Done => self.has_left_early,
                CloseReason::Socket(_) => self.has_left_early || self.awaits_backend(),
                _ => false,
            }
    }

    fn idle_timeout(&self) -> Duration {
        self.shared.limits.idle_timeout.unwrap_or(STALL_TIMEOUT)
    }

    /// Returns whether the client is between commands, and may stay so for any time.
    fn may_idle(&self) -> bool {
        self.shared.limits.idle_timeout.is_none()
            && !self.state.auth.is_locked()
            && self.requests.waiting_bytes() == 0
            && self.write_buf.is_empty()
    }

    fn input(&self) -> Input {
        let may_read_ahead = || {
            self.requests.waiting_bytes() < self.shared.limits.output_bytes
                && !self.state.auth.is_locked()
                && self.outbox.pressure() < Pressure::Critical
        };
        match () {
            () if self.closing.is_some() || (self.has_input && self.write_buf.is_empty()) => Input::Paused,
            () if self.has_input && !may_read_ahead() => Input::Full,
            () if self.has_large_partial_command() && !self.outbox.may_grow() => Input::AwaitsMemory,
            () => Input::Open,
        }
    }

    fn has_large_partial_command(&self) -> bool {
        !self.has_input && self.requests.waiting_bytes() > SMALL_BYTES
    }

    /// Returns whether the client holds memory that only its further input can free.
    fn holds_large_input(&self) -> bool {
        self.has_large_partial_command()
            || (self.state.session.held_bytes() > SMALL_BYTES && self.outbox.pending() == 0)
    }

    /// Fails if the client has been inactive for too long. Otherwise returns the time until it could be idle.
    fn check_timeouts(&mut self, input: Input) -> Result<Duration, CloseReason> {
        // If the proxy itself was stalled, input may have arrived together with the timer.
        if input == Input::Open {
            self.receive()?;
        }
        let wants_write = !self.write_buf.is_empty();
        if wants_write {
            // The kernel reports a socket as writable only when much of its buffer is free, which takes a slow reader
            // many seconds. A direct write detects smaller progress.
            let rest = self.write_buf.get(self.sent..).unwrap_or_default();
            let written = rustix::net::send(&self.stream, rest, SendFlags::NOSIGNAL).map_err(io::Error::from);
            self.record_written(zero_if_would_block(written)?);
        }
        // A client that is waiting for the backend or for memory is not inactive.
        if input == Input::AwaitsMemory || (self.outbox.pending() > 0 && !wants_write) || self.may_idle() {
            self.last_command = Instant::now();
        }
        let stalled_for = match () {
            () if wants_write => self.last_write.elapsed(),
            () if self.holds_large_input() => self.last_read.max(self.last_command).elapsed(),
            () => Duration::ZERO,
        };
        let holds_memory = self.outbox.reply_bytes() + self.input_bytes() > SMALL_BYTES;
        let idle_for = self.last_command.max(self.last_write).elapsed();
        match self.idle_timeout().saturating_sub(idle_for) {
            _ if stalled_for >= EVICTION_TIMEOUT && holds_memory && self.outbox.pressure() >= Pressure::Critical => {
                Err(CloseReason::Memory)
            }
            remaining if input == Input::Full && (stalled_for >= DEADLOCK_TIMEOUT || remaining.is_zero()) => {
                Err(CloseReason::NotReading)
            }
            Duration::ZERO => Err(CloseReason::Idle),
            remaining => Ok(remaining),
        }
    }

    /// Performs a lingering close: shuts down the write side and discards input until the client closes.
    ///
    /// Closing a socket that has unread input resets the connection, which would discard the replies still in flight.
    async fn linger(&mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            self.stream.write_all(&tls.close()).await?;
        }
        self.stream.shutdown().await?;
        loop {
            self.stream.readable().await?;
            let started = Instant::now();
            let read = self.stream.try_read(&mut self.shared.scratch.borrow_mut());
            self.slice.charge(started.elapsed());
            match read {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                // A client that keeps sending must not keep the thread.
                _ if self.slice.is_used_up() => Box::pin(self.slice.wait()).await,
                _ => tokio::task::yield_now().await,
            }
        }
    }

    /// Reads once from the socket into `requests`, without blocking. Returns the number of bytes read.
    fn receive(&mut self) -> io::Result<usize> {
        let shared = self.shared.clone();
        let mut scratch = shared.scratch.borrow_mut();
        let bytes = match self.stream.try_read(&mut scratch[..self.read_bytes_max()]) {
            Ok(0) => {
                self.has_left_early = self.awaits_backend();
                self.closing = Some(CloseReason::Done);
                return Ok(0);
            }
            read => zero_if_would_block(read)?,
        };
        self.take_input(scratch.get(..bytes).unwrap_or_default()).map(|()| bytes)
    }

    /// Adds the plaintext of the `received` bytes to `requests`.
    fn take_input(&mut self, received: &[u8]) -> io::Result<()> {
        let decrypted = self.tls.as_mut().map(|tls| tls.decrypt(received)).transpose()?;
        let input = decrypted.as_deref().unwrap_or(received);
        if !input.is_empty() {
            self.shared.metrics.bytes_in.inc_by(input.len() as u64);
            let begins_command = self.may_idle();
            self.requests.push(input);
            self.has_input = true;
            self.trickled_bytes += input.len();
            if self.trickled_bytes >= SMALL_BYTES || self.requests.waiting_bytes() <= SMALL_BYTES {
                self.trickled_bytes = 0;
                self.last_read = Instant::now();
            }
            if begins_command {
                self.last_command = self.last_read;
            }
        }
        Ok(())
    }

    fn can_dispatch(&self) -> bool {
        self.has_input
            && self.shared.backend.is_ready(&self.outbox)
            && self.outbox.accepts_commands()
            && (self.state.version == self.pending_version || self.outbox.pending() == 0)
    }

    /// Dispatches buffered commands until the outbox is full, the time slice is over, the version or the identity
    /// changes, or the client quits.
    fn dispatch_commands(&mut self) {
        if !self.can_dispatch() {
            return;
        }
        let shared = &*self.shared;
        let outbox = &self.outbox;
        let state = &mut self.state;
        self.pending_version = state.version;
        let mut dispatcher = shared.backend.dispatcher(self.pending_version, &state.auth);
        state.auth.has_changed = false;
        let mut dispatched: u64 = 0;
        let started = Instant::now();
        while self.has_input
            && outbox.accepts_commands()
            && state.version == self.pending_version
            && !state.auth.has_changed
        {
            let mut command_bytes = 0;
            let next = self.requests.next(|command| {
                command_bytes = command.raw.len();
                let reply = state.handle_local(command, || info::text(shared), || outbox.pressure() < Pressure::Full);
                outbox.muted.set(state.next_reply_is_muted());
                match reply {
                    Some(_) if state.auth.has_login() => {}
                    Some(reply) => outbox.push_reply(&reply),
                    None => {
                        outbox.add_request(command.raw.len());
                        dispatcher.dispatch(command, &mut state.session, outbox);
                    }
                }
            });
            let is_empty = command_bytes == 0;
            dispatched += u64::from(!is_empty);
            self.locked_commands += usize::from(next == Ok(true) && state.auth.is_locked());
            let is_check_due = dispatched.is_multiple_of(COMMANDS_PER_CHECK) || command_bytes > LIGHT_INPUT_BYTES;
            // The outbox bounds a pipeline with pending commands, which would take more calls if it were split.
            let may_pause = is_empty || (is_check_due && outbox.pending() == 0);
            let closing = match (next, state.closing) {
                (Ok(true), None) if self.locked_commands >= LOCKED_COMMANDS_MAX => {
                    self.requests = RequestDecoder::default();
                    Some(CloseReason::Unauthenticated)
                }
                (Ok(true), None) if self.locked_commands == LIGHT_COMMANDS => break,
                (Ok(true), None) if may_pause && started.elapsed() >= SLICE => break,
                (Ok(true), None) => continue,
                (Ok(false), _) => self.closing.take(),
                (Ok(true), Some(Closing::Quit)) => Some(CloseReason::Done),
                (Ok(true), Some(Closing::Http)) => Some(CloseReason::Http),
                (Err(error), _) => {
                    outbox.push_reply(&write::error_reply(&format!("ERR Protocol error: {error}")));
                    Some(CloseReason::Protocol(error))
                }
            };
            self.has_input = false;
            self.closing = closing;
        }
        dispatcher.send(outbox);
        self.shared.metrics.commands.inc_by(dispatched);
        let now = Instant::now();
        self.busy += now - started;
        self.slice.charge(now - started);
        if dispatched > 0 {
            self.last_command = now;
        }
        self.requests.release_consumed();
    }

    /// Writes replies until none is ready or the socket would block.
    fn write_replies(&mut self) -> io::Result<()> {
        loop {
            if self.sent == self.write_buf.len() {
                self.write_buf = self.outbox.take_output();
                self.sent = 0;
                if let Some(tls) = self.tls.as_mut().filter(|_| !self.write_buf.is_empty()) {
                    self.write_buf = tls.encrypt_all(&[io::IoSlice::new(&self.write_buf)])?;
                }
            }
            if self.write_buf.is_empty() {
                return Ok(());
            }
            let rest = self.write_buf.get(self.sent..).unwrap_or_default();
            match zero_if_would_block(self.stream.try_write(rest))? {
                0 => return Ok(()),
                written => self.record_written(written),
            }
        }
    }

    fn record_written(&mut self, bytes: usize) {
        if bytes > 0 {
            self.sent += bytes;
            self.last_write = Instant::now();
            self.shared.metrics.bytes_out.inc_by(bytes as u64);
        }
    }
}
