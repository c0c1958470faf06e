//! The task that serves one client connection.
//!
//! The task reads and dispatches commands, writes replies from the client's [`Outbox`], and enforces the per-client
//! limits. It applies backpressure by not reading from the socket while commands are waiting to be dispatched.

use crate::budget::BUDGET_EXCEEDED_REPLY;
use crate::limits::{PENDING_BYTES_MAX, PENDING_MAX, READ_BYTES};
use crate::listener::Shared;
use crate::local::ConnState;
use crate::outbox::Outbox;
use crate::resp::requests::RequestDecoder;
use crate::resp::{Version, write};
use crate::ring::link::zero_if_would_block;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// Maximum time that a lingering close waits for the client to close its side.
const LINGER: Duration = Duration::from_secs(1);

/// The reason that a connection was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client closed its side or sent `QUIT`, or the proxy is shutting down. All replies were written.
    Done,
    /// The client violated the protocol.
    Protocol,
    /// The client neither sent a complete command nor read a reply within the idle timeout.
    Idle,
    /// The client exceeded its output limit or the shared memory budget.
    Memory,
    /// A socket operation failed.
    Socket,
}

/// The state of one client connection.
struct Conn {
    stream: TcpStream,
    shared: Rc<Shared>,
    outbox: Rc<Outbox>,
    requests: RequestDecoder,
    /// Capacity of `requests` as last charged to the memory budget.
    charged_bytes: usize,
    state: ConnState,
    /// Protocol version of the pending commands. After a version switch, later commands wait for these: each version
    /// uses its own server connection, so they could otherwise overtake.
    pending_version: Version,
    write_buf: Vec<u8>,
    sent: usize,
    /// Bytes of commands dispatched since the last time that no command was pending.
    pending_bytes: usize,
    /// Reading has stopped because of end of stream, `QUIT`, shutdown or a protocol error.
    read_closed: bool,
    protocol_error: bool,
    /// `requests` may contain complete commands that have not been dispatched.
    has_input: bool,
    /// The last time that a command was dispatched or reply bytes were written.
    last_activity: Instant,
}

/// Serves one client until its connection closes, and returns the reason.
///
/// When `drain` changes, the task stops reading, replies to the commands already read, and closes the connection.
pub async fn serve(stream: TcpStream, id: u64, shared: Rc<Shared>, drain: watch::Receiver<bool>) -> CloseReason {
    if stream.set_nodelay(true).is_err() {
        return CloseReason::Socket;
    }
    let outbox = Outbox::new(shared.limits.output_bytes, shared.budget.clone(), shared.metrics.clone());
    let mut conn = Conn {
        stream,
        outbox: outbox.clone(),
        requests: RequestDecoder::default(),
        charged_bytes: 0,
        state: ConnState::new(id),
        pending_version: Version::default(),
        write_buf: Vec::new(),
        sent: 0,
        pending_bytes: 0,
        read_closed: false,
        protocol_error: false,
        has_input: false,
        last_activity: Instant::now(),
        shared: shared.clone(),
    };
    let reason = conn.run(drain).await;
    if matches!(reason, CloseReason::Done | CloseReason::Protocol) {
        // The result does not matter: the connection is closed after a timeout or an error too.
        let _ = tokio::time::timeout(LINGER, conn.linger()).await;
    }
    outbox.close();
    shared.budget.update(conn.charged_bytes, 0);
    reason
}

impl Conn {
    async fn run(&mut self, mut drain: watch::Receiver<bool>) -> CloseReason {
        let mut timer = pin!(tokio::time::sleep(self.shared.limits.idle_timeout));
        loop {
            self.dispatch_commands();
            if let Err(reason) = self.write_replies() {
                return reason;
            }
            // Backpressure: do not read while commands are waiting to be dispatched.
            let wants_read = !self.read_closed && !self.has_input;
            let (stream, outbox) = (&self.stream, &self.outbox);
            let wants_write = self.sent < self.write_buf.len();
            let wakeup = tokio::select! {
                ready = stream.readable(), if wants_read => ready.is_ok().then_some(Wakeup::Read),
                ready = stream.writable(), if wants_write => ready.is_ok().then_some(Wakeup::Write),
                () = outbox.wake.notified() => Some(Wakeup::Write),
                () = &mut timer => Some(Wakeup::Timer),
                // The sender outlives the accept loop and the drain, so this fires only on shutdown.
                _ = drain.changed(), if !self.read_closed => Some(Wakeup::Drain),
            };
            match wakeup {
                None => return CloseReason::Socket,
                Some(Wakeup::Write) => {}
                Some(Wakeup::Drain) => self.read_closed = true,
                Some(Wakeup::Read) => match self.receive() {
                    Err(reason) => return reason,
                    // A full buffer suggests more input. Yield, so that this client cannot starve the others.
                    Ok(bytes) if bytes == READ_BYTES => tokio::task::yield_now().await,
                    Ok(_) => {}
                },
                Some(Wakeup::Timer) => {
                    // Activity does not reset the timer, so compute the actual idle time now.
                    // A client that is waiting for the backend is never idle.
                    let remaining = self.shared.limits.idle_timeout.saturating_sub(self.last_activity.elapsed());
                    let has_pending = self.outbox.pending() > 0;
                    if remaining.is_zero() && !has_pending {
                        return CloseReason::Idle;
                    }
                    let delay = if remaining.is_zero() { self.shared.limits.idle_timeout } else { remaining };
                    timer.as_mut().reset(tokio::time::Instant::now() + delay);
                }
            }
        }
    }

    /// Performs a lingering close: shuts down the write side and discards input until the client closes.
    ///
    /// Closing a socket that has unread input resets the connection, which would discard the replies still in flight.
    async fn linger(&mut self) -> io::Result<()> {
        self.stream.shutdown().await?;
        loop {
            self.stream.readable().await?;
            match self.stream.try_read(&mut self.shared.scratch.borrow_mut()) {
                Ok(0) => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
    }

    /// Reads once from the socket into `requests`, without blocking. Returns the number of bytes read.
    fn receive(&mut self) -> Result<usize, CloseReason> {
        let mut scratch = self.shared.scratch.borrow_mut();
        let bytes = match self.stream.try_read(&mut scratch) {
            Ok(0) => {
                self.read_closed = true;
                return Ok(0);
            }
            read => zero_if_would_block(read).map_err(|_| CloseReason::Socket)?,
        };
        self.shared.metrics.bytes_in.inc_by(bytes as u64);
        self.requests.push(scratch.get(..bytes).unwrap_or_default());
        self.has_input = bytes > 0;
        Ok(bytes)
    }

    /// Dispatches buffered commands until a pending limit is reached, the protocol version changes or the client quits.
    fn dispatch_commands(&mut self) {
        if !self.has_input || !self.shared.backend.is_ready(&self.outbox) {
            return;
        }
        if self.outbox.pending() == 0 {
            (self.pending_bytes, self.pending_version) = (0, self.state.version);
        }
        let (shared, outbox, state) = (&*self.shared, &self.outbox, &mut self.state);
        let mut dispatcher = shared.backend.dispatcher(self.pending_version, &shared.budget);
        let (mut dispatched, mut bytes) = (0, 0);
        let fits = |bytes| outbox.pending() < PENDING_MAX && self.pending_bytes + bytes < PENDING_BYTES_MAX;
        while fits(bytes) && state.version == self.pending_version && !state.quitting {
            let next = self.requests.next(|command| {
                bytes += command.raw.len();
                match state.handle_local(command, shared) {
                    Some(reply) => outbox.push_reply(&reply),
                    None => dispatcher.dispatch(command, outbox),
                }
            });
            match next {
                Ok(true) => dispatched += 1,
                Ok(false) => {
                    self.has_input = false;
                    break;
                }
                Err(error) => {
                    outbox.push_reply(&write::error_reply(&format!("ERR Protocol error: {error}")));
                    (self.has_input, self.read_closed, self.protocol_error) = (false, true, true);
                    break;
                }
            }
        }
        dispatcher.send(outbox);
        if self.state.quitting {
            (self.has_input, self.read_closed) = (false, true);
        }
        self.pending_bytes += bytes;
        self.shared.metrics.commands.inc_by(dispatched);
        if dispatched > 0 {
            self.last_activity = Instant::now();
        }
        self.requests.release_if_empty();
        // Charge the request buffer, which may hold an incomplete command. Disconnect the client if it does not fit.
        if !self.shared.budget.update(self.charged_bytes, self.requests.capacity()) {
            self.outbox.push_reply(BUDGET_EXCEEDED_REPLY);
            self.outbox.abort();
        }
        self.charged_bytes = self.requests.capacity();
    }

    /// Writes replies until none is ready or the socket would block. Returns `Err` if the connection should now close.
    fn write_replies(&mut self) -> Result<(), CloseReason> {
        loop {
            if self.sent == self.write_buf.len() {
                self.write_buf.clear();
                self.write_buf.shrink_to(READ_BYTES);
                self.sent = 0;
                self.outbox.take_output(&mut self.write_buf);
            }
            if self.write_buf.is_empty() {
                // Free the buffer, so that an idle connection holds no memory for replies.
                self.write_buf = Vec::new();
                break;
            }
            let rest = self.write_buf.get(self.sent..).unwrap_or_default();
            let written = zero_if_would_block(self.stream.try_write(rest)).map_err(|_| CloseReason::Socket)?;
            if written == 0 {
                break;
            }
            self.sent += written;
            self.last_activity = Instant::now();
            self.shared.metrics.bytes_out.inc_by(written as u64);
        }
        match () {
            () if self.outbox.is_aborted() => Err(CloseReason::Memory),
            () if !self.read_closed || self.has_input || self.outbox.pending() > 0 || !self.write_buf.is_empty() => {
                Ok(())
            }
            () => Err(if self.protocol_error { CloseReason::Protocol } else { CloseReason::Done }),
        }
    }
}

/// The event that woke the connection task.
enum Wakeup {
    Read,
    Write,
    Timer,
    Drain,
}

/// Sends the error reply for the connection limit, if that is possible without blocking.
pub fn reject(stream: &TcpStream) -> io::Result<()> {
    zero_if_would_block(stream.try_write(b"-ERR max number of clients reached\r\n")).map(drop)
}
