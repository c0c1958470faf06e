//! One client: commands in, answers out, and what it may cost.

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

/// A client that has all its answers is listened to no longer than this.
const LINGER: Duration = Duration::from_secs(1);

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The client left, or said `QUIT`, or the proxy drains: everything was answered.
    Done,
    /// It sent what is no command.
    Protocol,
    /// It sent no command and took no bytes for too long.
    Idle,
    /// Too many bytes wait for it, or for all.
    Memory,
    /// The socket failed.
    Socket,
}

/// A client's connection.
struct Conn {
    stream: TcpStream,
    shared: Rc<Shared>,
    outbox: Rc<Outbox>,
    requests: RequestDecoder,
    /// Bytes of `requests` that the budget knows.
    charged_bytes: usize,
    state: ConnState,
    /// The version of the commands that are not answered: those of another wait for them, since they take other ways.
    pending_version: Version,
    write_buf: Vec<u8>,
    sent: usize,
    /// Bytes of commands since all were answered.
    pending_bytes: usize,
    /// Nothing more is read: it left, quits, is drained or talks nonsense.
    read_closed: bool,
    protocol_error: bool,
    /// Whole commands may be left in `requests`.
    has_input: bool,
    /// When a command came or an answer left.
    last_activity: Instant,
}

/// Serves a client until it ends, one way or another. `drain` tells it to end as soon as it has its answers.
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
        // In time it has left, or it never will: either is an end.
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
            // While commands wait to be taken, nothing more is read.
            let wants_read = !self.read_closed && !self.has_input;
            let (stream, outbox) = (&self.stream, &self.outbox);
            let wants_write = self.sent < self.write_buf.len();
            let wakeup = tokio::select! {
                ready = stream.readable(), if wants_read => ready.is_ok().then_some(Wakeup::Read),
                ready = stream.writable(), if wants_write => ready.is_ok().then_some(Wakeup::Write),
                () = outbox.wake.notified() => Some(Wakeup::Write),
                () = &mut timer => Some(Wakeup::Timer),
                // The sender lives as long as the door does.
                _ = drain.changed(), if !self.read_closed => Some(Wakeup::Drain),
            };
            match wakeup {
                None => return CloseReason::Socket,
                Some(Wakeup::Write) => {}
                Some(Wakeup::Drain) => self.read_closed = true,
                Some(Wakeup::Read) => match self.receive() {
                    Err(reason) => return reason,
                    // A client with much to say lets the others speak in between.
                    Ok(bytes) if bytes == READ_BYTES => tokio::task::yield_now().await,
                    Ok(_) => {}
                },
                Some(Wakeup::Timer) => {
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

    /// Lets the client take its answers. A socket that is closed while bytes lie in it that nobody read resets the connection, and
    /// takes the answers with it that are still on their way.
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

    /// Reads what is there; the number of bytes.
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

    /// Takes the whole commands that are there, as many as may be asked at once.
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
        if !self.shared.budget.update(self.charged_bytes, self.requests.capacity()) {
            self.outbox.push_reply(BUDGET_EXCEEDED_REPLY);
            self.outbox.abort();
        }
        self.charged_bytes = self.requests.capacity();
    }

    /// Writes what can be written; the end when everything is done, or can never be.
    fn write_replies(&mut self) -> Result<(), CloseReason> {
        loop {
            if self.sent == self.write_buf.len() {
                self.write_buf.clear();
                self.write_buf.shrink_to(READ_BYTES);
                self.sent = 0;
                self.outbox.take_output(&mut self.write_buf);
            }
            if self.write_buf.is_empty() {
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

/// What happened.
enum Wakeup {
    Read,
    Write,
    Timer,
    Drain,
}

/// Says why a client is turned away, if it can be said at once.
pub fn reject(stream: &TcpStream) -> io::Result<()> {
    zero_if_would_block(stream.try_write(b"-ERR max number of clients reached\r\n")).map(drop)
}
