//! A multiplexed connection to one Redis server, shared by all clients that use one protocol version.
//!
//! Commands are appended to one buffer, so the pipelines of many clients become one write. Redis replies in order, so a
//! FIFO queue matches replies to clients. Replies are forwarded without being re-encoded. Commands are never resent
//! after a connection failure.

use crate::limits::{PROBE_TIMEOUT, PROBES_STALLED_MAX, QUEUE_BYTES_MAX, READ_BYTES};
use crate::outbox::{Outbox, ReplySlot};
use crate::resp::replies::{Reply, ReplyDecoder};
use crate::resp::{Version, write};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The destination of one reply.
struct Waiter {
    /// `None` for the link's own `HELLO`, whose reply is only checked.
    outbox: Option<Rc<Outbox>>,
    slot: ReplySlot,
}

/// A server connection that is opened on demand, and reopened on demand after a failure.
pub struct Link {
    server: String,
    version: Version,
    queue: RefCell<Queue>,
    wake: Notify,
    /// Tells the link task to close the connection and fail the pending commands.
    abort_requested: Cell<bool>,
    /// Bytes were sent or received since the last stall check.
    progressed: Cell<bool>,
    /// Number of consecutive stall checks that found pending commands and no progress.
    stalled_probes: Cell<u32>,
    /// Notified when the connection fails, to trigger a health probe.
    failed: Rc<Notify>,
}

#[derive(Default)]
struct Queue {
    /// Encoded commands that the link task has not yet taken for writing.
    out: Vec<u8>,
    /// One entry per pending command, in command order.
    waiting: VecDeque<Waiter>,
    /// Number of entries at the back of `waiting` whose commands are still in `out`.
    unsent: usize,
}

impl Queue {
    /// Returns whether the server has yet to answer the link's `HELLO`.
    fn awaits_hello(&self) -> bool {
        self.waiting.front().is_some_and(|waiter| waiter.outbox.is_none())
    }

    /// Removes the waiter of the oldest command that was taken for writing. The server cannot reply to the others.
    fn pop_sent(&mut self) -> Option<Waiter> {
        if self.waiting.len() > self.unsent { self.waiting.pop_front() } else { None }
    }
}

impl Link {
    /// Creates an unconnected link to `server` (`host:port`) for `version`. Each connection failure notifies `failed`.
    pub fn new(server: &str, version: Version, failed: Rc<Notify>) -> Rc<Link> {
        let (queue, wake) = (RefCell::default(), Notify::new());
        let (abort_requested, progressed, stalled_probes) = (Cell::default(), Cell::default(), Cell::default());
        Rc::new(Link {
            server: server.to_owned(),
            version,
            queue,
            wake,
            abort_requested,
            progressed,
            stalled_probes,
            failed,
        })
    }

    /// Queues the encoded `command`. Its reply goes to `slot` in `outbox`.
    ///
    /// If the queue would exceed [`QUEUE_BYTES_MAX`], the command fails at once with `NOTAPPLIED`.
    pub fn send(&self, command: &[u8], outbox: &Rc<Outbox>, slot: ReplySlot) {
        let mut queue = self.queue.borrow_mut();
        if queue.out.len() + command.len() > QUEUE_BYTES_MAX {
            drop(queue);
            let text = format!("NOTAPPLIED command queue for {} is full; retry later", self.server);
            return outbox.complete(slot, Reply::Complete(&write::error_reply(&text)));
        }
        queue.out.extend_from_slice(command);
        queue.waiting.push_back(Waiter { outbox: Some(outbox.clone()), slot });
        queue.unsent += 1;
        drop(queue);
        self.wake.notify_one();
    }

    /// Closes the connection and fails its pending commands.
    ///
    /// An idle connection is closed too, because the server may have lost it by the time that it recovers.
    pub fn abort(&self) {
        self.abort_requested.set(true);
        self.wake.notify_one();
    }

    /// Detects a connection that was lost silently. Call it after each successful probe.
    ///
    /// The link is aborted after [`PROBES_STALLED_MAX`] consecutive calls with pending commands and no bytes
    /// transferred.
    pub fn check_stalled(&self) {
        let healthy = self.progressed.take() || self.queue.borrow().waiting.is_empty();
        self.stalled_probes.set(if healthy { 0 } else { self.stalled_probes.get() + 1 });
        if self.stalled_probes.get() >= PROBES_STALLED_MAX {
            self.stalled_probes.set(0);
            self.abort();
        }
    }

    /// Runs the link task, which connects whenever commands are waiting. Never returns.
    pub async fn run(self: Rc<Link>) {
        let mut scratch = vec![0; READ_BYTES];
        loop {
            while self.queue.borrow().waiting.is_empty() {
                self.wake.notified().await;
            }
            let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(&self.server)).await;
            let error = match connected.map_err(io::Error::from).flatten() {
                Ok(stream) => self.drive(stream, &mut scratch).await,
                Err(error) => error,
            };
            self.fail_pending(&error);
            self.failed.notify_one();
        }
    }

    /// Writes commands and reads replies until the connection fails, and returns the error.
    async fn drive(&self, stream: TcpStream, scratch: &mut [u8]) -> io::Error {
        // Disable Nagle's algorithm, which would delay a command until the previous one is acknowledged.
        if let Err(error) = stream.set_nodelay(true) {
            return error;
        }
        tracing::debug!(server = self.server, version = ?self.version, "connected");
        // An earlier abort request applied to the previous connection.
        self.abort_requested.set(false);
        let (mut replies, mut write_buf, mut sent) = (ReplyDecoder::default(), self.handshake(), 0);
        loop {
            // Take all queued commands as the next write. From now on, they count as possibly applied. They wait
            // for the reply to `HELLO`, because a server that rejects it would run them and reply in RESP2.
            if sent == write_buf.len() && !self.queue.borrow().awaits_hello() {
                write_buf.clear();
                sent = 0;
                let mut queue = self.queue.borrow_mut();
                std::mem::swap(&mut queue.out, &mut write_buf);
                queue.unsent = 0;
            }
            if self.abort_requested.take() {
                return io::ErrorKind::TimedOut.into();
            }
            let result = tokio::select! {
                ready = stream.readable() => ready.and_then(|()| self.receive(&stream, &mut replies, scratch)),
                ready = stream.writable(), if sent < write_buf.len() => ready.and_then(|()| {
                    let bytes = zero_if_would_block(stream.try_write(write_buf.get(sent..).unwrap_or_default()))?;
                    sent += bytes;
                    self.progressed.set(self.progressed.get() || bytes > 0);
                    Ok(())
                }),
                () = self.wake.notified() => Ok(()),
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    /// Returns the bytes to send first: nothing for RESP2, and `HELLO 3` for RESP3.
    ///
    /// For `HELLO`, it also queues a waiter for the reply. That waiter's slot is only a placeholder.
    fn handshake(&self) -> Vec<u8> {
        if self.version == Version::Two {
            return Vec::new();
        }
        let mut queue = self.queue.borrow_mut();
        let slot = queue.waiting.front().map(|waiter| waiter.slot);
        slot.into_iter().for_each(|slot| queue.waiting.push_front(Waiter { outbox: None, slot }));
        b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n".to_vec()
    }

    fn receive(&self, stream: &TcpStream, replies: &mut ReplyDecoder, scratch: &mut [u8]) -> io::Result<()> {
        let bytes = match stream.try_read(scratch) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => zero_if_would_block(read)?,
        };
        self.progressed.set(self.progressed.get() || bytes > 0);
        let mut violation = None;
        let on_reply = |reply: Reply<'_>| {
            if violation.is_none() {
                violation = self.deliver(reply).err();
            }
        };
        replies.feed(scratch.get(..bytes).unwrap_or_default(), on_reply).map_err(io::Error::other)?;
        violation.map_or(Ok(()), Err)
    }

    /// Passes `reply` to its client. Fails if no command awaits a reply, or if the reply rejects `HELLO`.
    fn deliver(&self, reply: Reply<'_>) -> io::Result<()> {
        let waiter = self.queue.borrow_mut().pop_sent();
        match (waiter, reply) {
            (None, _) => return Err(io::Error::other("server sent a reply while no command was pending")),
            (Some(Waiter { outbox: Some(outbox), slot }), reply) => outbox.complete(slot, reply),
            (Some(_), Reply::Complete([b'%', ..])) => {}
            (Some(_), _) => return Err(io::Error::other("server rejected HELLO 3; use RESP2, or Redis 6 or later")),
        }
        Ok(())
    }

    /// Fails all pending commands: with `UNKNOWN` if they may have been sent, otherwise with `NOTAPPLIED`.
    fn fail_pending(&self, error: &io::Error) {
        let queue = self.queue.take();
        let sent = queue.waiting.len() - queue.unsent;
        tracing::warn!(server = self.server, %error, sent, unsent = queue.unsent, "server connection failed");
        let unknown = format!("UNKNOWN connection to {} was lost before the reply arrived: {error}", self.server);
        let not_sent = format!("NOTAPPLIED {} cannot be reached: {error}", self.server);
        let [unknown, not_sent] = [unknown, not_sent].map(|text| write::error_reply(&text));
        for (at, waiter) in queue.waiting.into_iter().enumerate() {
            let text = if at < sent { &unknown } else { &not_sent };
            waiter.outbox.into_iter().for_each(|outbox| outbox.complete(waiter.slot, Reply::Complete(text)));
        }
    }
}

/// Maps `WouldBlock` and `Interrupted` to a transfer of 0 bytes.
pub(crate) fn zero_if_would_block(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::MemoryBudget;
    use std::time::Duration;
    use tokio::runtime::Builder;
    use tokio::task::{LocalSet, spawn_local};

    fn outbox() -> Rc<Outbox> {
        Outbox::new(1 << 20, MemoryBudget::new(1 << 20), Rc::default())
    }

    fn take_text(outbox: &Outbox) -> String {
        let mut out = Vec::new();
        outbox.take_output(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn unsent_command_fails_as_not_applied() {
        let (failed, outbox) = (Rc::new(Notify::new()), outbox());
        let link = Link::new("127.0.0.1:1", Version::Three, failed.clone());
        link.send(b"*1\r\n$4\r\nPING\r\n", &outbox, outbox.reserve());
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        LocalSet::new().block_on(&runtime, async {
            spawn_local(link.run());
            timeout(Duration::from_secs(30), failed.notified()).await.unwrap();
        });
        assert!(take_text(&outbox).starts_with("-NOTAPPLIED 127.0.0.1:1 cannot be reached: "));
    }

    #[test]
    fn reply_is_never_matched_to_an_unsent_command() {
        let (link, outbox) = (Link::new("a:1", Version::Two, Rc::default()), outbox());
        link.send(b"*1\r\n$4\r\nPING\r\n", &outbox, outbox.reserve());
        let error = link.deliver(Reply::Complete(b"+early\r\n")).unwrap_err();
        link.fail_pending(&error);
        assert!(take_text(&outbox).starts_with("-NOTAPPLIED a:1 cannot be reached: server sent a reply"));
    }

    #[test]
    fn server_queue_is_bounded() {
        let link = Link::new("a:1", Version::Two, Rc::default());
        let (half, queued, rejected) = (vec![b'x'; QUEUE_BYTES_MAX / 2], outbox(), outbox());
        (0..2).for_each(|_| link.send(&half, &queued, queued.reserve()));
        link.send(b"x", &rejected, rejected.reserve());
        assert_eq!((take_text(&queued).as_str(), queued.pending()), ("", 2));
        assert!(take_text(&rejected).starts_with("-NOTAPPLIED command queue for a:1 is full"));
        assert_eq!(link.queue.borrow().out.len(), QUEUE_BYTES_MAX);
    }
}
