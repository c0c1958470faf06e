//! One TCP connection of a link, from its handshake to its failure or retirement.
//!
//! Commands are appended to one buffer, so the pipelines of many clients become one write. Redis replies in order, so a
//! FIFO queue matches replies to clients. Replies are forwarded without being re-encoded. Commands are never resent
//! after a connection failure.

use super::zero_if_would_block;
use crate::budget::{Pressure, poll_delay};
use crate::limits::{LINK_WAIT_MAX, PROBES_STALLED_MAX, READ_BYTES, SMALL_BYTES};
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::{Reply, ReplyDecoder};
use crate::resp::{Version, write};
use crate::ring::dial::{self, ServerError};
use crate::ring::guard::Guard;
use crate::ring::servers::Server;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::Notify;

/// Replaces a reply that could be neither buffered nor left in the socket any longer.
const REPLY_DROPPED: &[u8] = b"-UNKNOWN the command ran, but the proxy had no memory for its reply; \
    read replies sooner, or raise --total-buffer-mib\r\n";

/// The destination of one reply.
struct Waiter {
    outbox: Rc<Outbox>,
    slot: ReplySlot,
    /// A large reply is replaced by [`REPLY_DROPPED`].
    drop_reply: bool,
    guard: Option<Box<Guard>>,
}

/// Why the connection should not read the next reply yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    /// The client has no room, and the wait delays no other client.
    ForClient,
    /// The budget has no room, and the wait may delay other clients. It lasts at most [`LINK_WAIT_MAX`].
    ForMemory,
}

/// The state that a connection's task shares with its link.
#[derive(Default)]
pub(super) struct Connection {
    queue: RefCell<Queue>,
    wake: Notify,
    /// The connection takes no new commands, and closes after the last reply.
    retired: Cell<bool>,
    /// Tells the task to close the connection and fail the pending commands with this error.
    abort_error: Cell<Option<ServerError>>,
    /// The server has sent a reply.
    answered: Cell<bool>,
    /// Bytes were sent or received since the last stall check, or the task chose not to read.
    progressed: Cell<bool>,
    /// Number of consecutive stall checks that found pending commands and no progress.
    stalled_probes: Cell<u32>,
}

#[derive(Default)]
struct Queue {
    /// Encoded commands that the task has not yet taken for writing.
    out: Vec<u8>,
    /// One entry per pending command, in command order.
    waiting: VecDeque<Waiter>,
    /// Number of entries at the back of `waiting` whose commands the server cannot have run.
    unsent: usize,
}

impl Connection {
    pub(super) fn accepts_commands(&self) -> bool {
        !self.retired.get()
    }

    pub(super) fn is_finished(&self) -> bool {
        self.retired.get() && self.queue.borrow().waiting.is_empty()
    }

    pub(super) fn send(&self, command: &[u8], mut guard: Option<Box<Guard>>, outbox: &Rc<Outbox>, slot: ReplySlot) {
        let mut queue = self.queue.borrow_mut();
        match &mut guard {
            Some(guard) => guard.encode(command, &mut queue.out),
            None => queue.out.extend_from_slice(command),
        }
        queue.waiting.push_back(Waiter { outbox: outbox.clone(), slot, drop_reply: false, guard });
        queue.unsent += 1;
        self.wake.notify_one();
    }

    pub(super) fn abort(&self, reason: &str) {
        self.retire();
        self.abort_error.set(Some(ServerError::other(reason)));
        self.wake.notify_one();
    }

    /// Aborts the connection after [`PROBES_STALLED_MAX`] consecutive calls with pending commands and no progress.
    pub(super) fn check_stalled(&self) {
        let healthy = self.progressed.take() || self.queue.borrow().waiting.is_empty();
        self.stalled_probes.set(if healthy { 0 } else { self.stalled_probes.get() + 1 });
        if self.stalled_probes.get() >= PROBES_STALLED_MAX {
            self.abort("it answers probes, but has stopped answering on this connection");
        }
    }

    /// Takes no new commands. Clients with pending commands are fenced: their next ones could otherwise overtake.
    fn retire(&self) {
        if !self.retired.replace(true) {
            self.queue.borrow().waiting.iter().for_each(|waiter| waiter.outbox.fence());
        }
    }

    /// Connects, and serves commands until the connection is finished. A failure notifies `failed`.
    pub(super) async fn run(self: Rc<Connection>, server: Rc<Server>, version: Version, failed: Rc<Notify>) {
        let served = async { self.drive(dial::connect(&server, version).await?).await };
        if let Err(error) = served.await {
            self.fail_pending(&server.name, &error);
            failed.notify_one();
        }
    }

    /// Writes commands and reads replies until the connection is finished or fails.
    async fn drive(&self, stream: TcpStream) -> Result<(), ServerError> {
        // Closing discards unsent commands, which could otherwise arrive after a partition and overwrite newer values.
        stream.set_zero_linger()?;
        let mut replies = ReplyDecoder::default();
        let mut scratch = vec![0; READ_BYTES];
        let mut write_buf = Vec::new();
        let mut sent = 0;
        // The time spent in `Wait::ForMemory`, and in the current wait of either kind.
        let mut memory_waited = Duration::ZERO;
        let mut waited = Duration::ZERO;
        while !self.is_finished() {
            self.abort_error.take().map_or(Ok(()), Err)?;
            // Take all queued commands as the next write. From now on, they count as possibly applied.
            if sent == write_buf.len() {
                write_buf.clear();
                write_buf.shrink_to(16 * READ_BYTES);
                let mut queue = self.queue.borrow_mut();
                std::mem::swap(&mut queue.out, &mut write_buf);
                sent = 0;
                queue.unsent = 0;
            }
            let wait = match self.wait_before_read(replies.partial_bytes()) {
                Some(Wait::ForMemory) if memory_waited >= LINK_WAIT_MAX => {
                    self.queue.borrow_mut().waiting.front_mut().into_iter().for_each(|next| next.drop_reply = true);
                    None
                }
                // A large reply was admitted, so the shortage is over. A retired connection keeps its total instead.
                None if is_start_of_large_reply(replies.partial_bytes()) && !self.retired.get() => {
                    memory_waited = Duration::ZERO;
                    None
                }
                wait => wait,
            };
            let wait_start = wait.map(|_| Instant::now());
            tokio::select! {
                ready = stream.readable(), if wait.is_none() => {
                    ready?;
                    self.receive(&stream, &mut replies, &mut scratch)?;
                }
                ready = stream.writable(), if sent < write_buf.len() => {
                    let rest = write_buf.get(sent..).unwrap_or_default();
                    // A server that turns the connection away sends its reason before it closes.
                    let explain = |error: io::Error| {
                        self.receive(&stream, &mut replies, &mut scratch).err().unwrap_or(error.into())
                    };
                    let bytes = ready.and_then(|()| zero_if_would_block(stream.try_write(rest))).map_err(explain)?;
                    sent += bytes;
                    self.progressed.set(self.progressed.get() || bytes > 0);
                }
                () = async { tokio::time::sleep(poll_delay(waited)).await }, if wait.is_some() => {}
                () = self.wake.notified() => {}
            }
            let elapsed = wait_start.map(|start| start.elapsed());
            self.progressed.set(self.progressed.get() || wait.is_some());
            waited = elapsed.map_or(Duration::ZERO, |elapsed| waited + elapsed);
            memory_waited += elapsed.filter(|_| wait == Some(Wait::ForMemory)).unwrap_or_default();
        }
        Ok(())
    }

    /// Decides whether the next reply, of which `partial_bytes` have arrived, stays in the socket for now.
    ///
    /// Retires the connection if that reply's client has no room. The replies of other clients may be behind it, so the
    /// connection continues to read for their sake while the budget allows.
    fn wait_before_read(&self, partial_bytes: usize) -> Option<Wait> {
        // The connection finishes a reply that it has begun, because the budget does not cover the decoder.
        if partial_bytes > SMALL_BYTES + READ_BYTES {
            return None;
        }
        let queue = self.queue.borrow();
        let Waiter { outbox, slot, .. } = queue.waiting.front()?;
        if outbox.has_room(*slot) {
            let is_large = is_start_of_large_reply(partial_bytes);
            return (is_large && outbox.is_budget_used_by_others()).then_some(Wait::ForMemory);
        }
        self.retire();
        let is_other = |waiter: &Waiter| !Rc::ptr_eq(&waiter.outbox, outbox) && !waiter.outbox.is_closed();
        if !queue.waiting.iter().rev().any(is_other) {
            return Some(Wait::ForClient);
        }
        (outbox.pressure() >= Pressure::Critical).then_some(Wait::ForMemory)
    }

    fn receive(&self, stream: &TcpStream, replies: &mut ReplyDecoder, scratch: &mut [u8]) -> Result<(), ServerError> {
        let bytes = match stream.try_read(scratch) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            read => zero_if_would_block(read)?,
        };
        self.progressed.set(self.progressed.get() || bytes > 0);
        let mut violation = None;
        let on_reply = |reply: Reply<'_>| {
            if violation.is_none() {
                violation = self.deliver(reply).err();
            }
        };
        replies.feed(scratch.get(..bytes).unwrap_or_default(), on_reply).map_err(ServerError::other)?;
        violation.map_or(Ok(()), Err)
    }

    /// Passes `reply` to its client. Fails if no command awaits a reply, or if the reply turns the connection away.
    fn deliver(&self, reply: Reply<'_>) -> Result<(), ServerError> {
        let mut queue = self.queue.borrow_mut();
        if let (false, Reply::Complete(first)) = (self.answered.replace(true), &reply)
            && dial::is_refusal(first)
        {
            queue.unsent = queue.waiting.len();
            return Err(ServerError::from_reply(first));
        }
        let is_pending = queue.waiting.len() > queue.unsent;
        let guard = queue.waiting.front_mut().filter(|_| is_pending).and_then(|waiter| waiter.guard.as_mut());
        let unwrapped;
        let reply = match (reply, guard) {
            (Reply::Complete(bytes), Some(guard)) => {
                let Some(result) = guard.on_reply(bytes)? else { return Ok(()) };
                unwrapped = result;
                Reply::Complete(&unwrapped)
            }
            (reply, _) => reply,
        };
        let waiter = queue.waiting.pop_front_if(|_| is_pending);
        let waiter = waiter.ok_or_else(|| ServerError::other("server sent a reply while no command was pending"))?;
        let reply = match reply {
            Reply::Complete(bytes) if waiter.drop_reply && bytes.len() > SMALL_BYTES => {
                tracing::warn!(
                    "replaced a large reply by an error: buffer memory stayed short for {} s while other clients \
                     waited for the same server; raise --total-buffer-mib",
                    LINK_WAIT_MAX.as_secs()
                );
                Reply::Complete(REPLY_DROPPED)
            }
            reply => reply,
        };
        waiter.outbox.complete(waiter.slot, reply);
        Ok(())
    }

    /// Fails all pending commands: with `UNKNOWN` if the server may have run them, otherwise with `NOTAPPLIED`.
    fn fail_pending(&self, server: &str, error: &ServerError) {
        self.retired.set(true);
        let queue = self.queue.take();
        let sent = queue.waiting.len() - queue.unsent;
        if queue.waiting.is_empty() {
            tracing::debug!("an idle connection to server {server} closed: {error}");
        } else {
            tracing::warn!("the commands on a connection to server {server} failed: {error}");
        }
        let unknown = format!("UNKNOWN connection to {server} was lost before the reply arrived: {error}");
        let not_sent = format!("NOTAPPLIED {server} cannot be reached: {error}");
        let [unknown, not_sent] = [unknown, not_sent].map(|text| write::error_reply(&text));
        for (at, waiter) in queue.waiting.into_iter().enumerate() {
            waiter.outbox.complete(waiter.slot, Reply::Complete(if at < sent { &unknown } else { &not_sent }));
        }
    }
}

/// Returns whether the last read has shown that the current reply is not small.
fn is_start_of_large_reply(partial_bytes: usize) -> bool {
    partial_bytes > SMALL_BYTES && partial_bytes <= SMALL_BYTES + READ_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::MemoryBudget;
    use tokio::runtime::Builder;

    /// Returns a connection with one queued command, and the outbox for its reply.
    fn with_command() -> (Rc<Connection>, Rc<Outbox>) {
        let outbox = Outbox::new(1, 1 << 20, MemoryBudget::new(1 << 20), Rc::default());
        let connection = Rc::new(Connection::default());
        connection.send(b"*1\r\n$4\r\nPING\r\n", None, &outbox, outbox.reserve(0));
        (connection, outbox)
    }

    #[test]
    fn unsent_command_fails_as_not_applied() {
        let (connection, outbox) = with_command();
        let run = connection.run(Rc::new("127.0.0.1:1".parse().unwrap()), Version::Three, Rc::default());
        Builder::new_current_thread().enable_all().build().unwrap().block_on(run);
        assert!(outbox.take_output().starts_with(b"-NOTAPPLIED 127.0.0.1:1 cannot be reached: "));
    }

    #[test]
    fn reply_is_never_matched_to_an_unsent_command() {
        let (connection, outbox) = with_command();
        let error = connection.deliver(Reply::Complete(b"+early\r\n")).unwrap_err();
        connection.fail_pending("a:1", &error);
        assert!(outbox.take_output().starts_with(b"-NOTAPPLIED a:1 cannot be reached: server sent a reply"));
    }
}
