//! The connection to one Redis server that all clients share: commands out, answers back to who waits, in order.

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

/// Who waits for an answer.
struct Waiter {
    /// `None`: the answer to the link's own greeting.
    outbox: Option<Rc<Outbox>>,
    slot: ReplySlot,
}

/// A link: dialled when there is something to send, and again after it broke.
pub struct Link {
    server: String,
    version: Version,
    queue: RefCell<Queue>,
    wake: Notify,
    /// The server does not answer: what is there must end.
    abort_requested: Cell<bool>,
    /// Bytes have moved since the last look.
    progressed: Cell<bool>,
    /// Looks in a row that found commands waiting and no byte moved.
    stalled_probes: Cell<u32>,
    /// Told when the connection fails.
    failed: Rc<Notify>,
}

#[derive(Default)]
struct Queue {
    /// Commands that no byte was sent of.
    out: Vec<u8>,
    /// Who waits, in the order of commands.
    waiting: VecDeque<Waiter>,
    /// Those at its end whose commands are in `out`.
    unsent: usize,
}

impl Link {
    /// A link to `server` that speaks `version`. Each failure is told to `failed`.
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

    /// Sends a command; its answer goes to `place`.
    pub fn send(&self, command: &[u8], outbox: &Rc<Outbox>, slot: ReplySlot) {
        let mut queue = self.queue.borrow_mut();
        if queue.out.len() + command.len() > QUEUE_BYTES_MAX {
            drop(queue);
            let text = format!("NOTAPPLIED too many commands wait for {}", self.server);
            return outbox.complete(slot, Reply::Complete(&write::error_reply(&text)));
        }
        queue.out.extend_from_slice(command);
        queue.waiting.push_back(Waiter { outbox: Some(outbox.clone()), slot });
        queue.unsent += 1;
        drop(queue);
        self.wake.notify_one();
    }

    /// The server is given up: commands without an answer fail now. A connection without any ends too, since the server
    /// that returns may not know it any more.
    pub fn abort(&self) {
        self.abort_requested.set(true);
        self.wake.notify_one();
    }

    /// The server has answered a probe. A connection on which nothing moves for many of them, though commands wait, was lost
    /// on the way without a word.
    pub fn check_stalled(&self) {
        let healthy = self.progressed.take() || self.queue.borrow().waiting.is_empty();
        self.stalled_probes.set(if healthy { 0 } else { self.stalled_probes.get() + 1 });
        if self.stalled_probes.get() >= PROBES_STALLED_MAX {
            self.stalled_probes.set(0);
            self.abort();
        }
    }

    /// Serves the link for as long as the proxy lives.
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

    /// Moves bytes until the connection ends; says why it did.
    async fn drive(&self, stream: TcpStream, scratch: &mut [u8]) -> io::Error {
        // Without it a command waits for the acknowledgement of the one before.
        if let Err(error) = stream.set_nodelay(true) {
            return error;
        }
        tracing::debug!(server = self.server, version = ?self.version, "connected");
        // What was cut before was another connection.
        self.abort_requested.set(false);
        let (mut replies, mut write_buf, mut sent) = (ReplyDecoder::default(), self.handshake(), 0);
        loop {
            if sent == write_buf.len() {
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

    /// What is said first.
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
        let mut unsolicited = false;
        let on_reply = |reply: Reply<'_>| {
            let waiter = self.queue.borrow_mut().waiting.pop_front();
            unsolicited |= waiter.is_none();
            if let Some(Waiter { outbox: Some(outbox), slot }) = waiter {
                outbox.complete(slot, reply);
            }
        };
        replies.feed(scratch.get(..bytes).unwrap_or_default(), on_reply).map_err(io::Error::other)?;
        if unsolicited { Err(io::Error::other("an answer that nobody asked for")) } else { Ok(()) }
    }

    /// Answers who waits: of a command that was sent it is not known whether it was done.
    fn fail_pending(&self, error: &io::Error) {
        let queue = self.queue.take();
        let sent = queue.waiting.len() - queue.unsent;
        tracing::warn!(server = self.server, %error, sent, unsent = queue.unsent, "the connection failed");
        let unknown = format!("UNKNOWN the connection to {} was lost before its answer: {error}", self.server);
        let not_sent = format!("NOTAPPLIED {} cannot be reached: {error}", self.server);
        let [unknown, not_sent] = [unknown, not_sent].map(|text| write::error_reply(&text));
        for (at, waiter) in queue.waiting.into_iter().enumerate() {
            let text = if at < sent { &unknown } else { &not_sent };
            waiter.outbox.into_iter().for_each(|outbox| outbox.complete(waiter.slot, Reply::Complete(text)));
        }
    }
}

/// A call that would have had to wait has moved nothing.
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
    fn server_queue_is_bounded() {
        let link = Link::new("a:1", Version::Two, Rc::default());
        let (half, queued, rejected) = (vec![b'x'; QUEUE_BYTES_MAX / 2], outbox(), outbox());
        (0..2).for_each(|_| link.send(&half, &queued, queued.reserve()));
        link.send(b"x", &rejected, rejected.reserve());
        assert_eq!((take_text(&queued).as_str(), queued.pending()), ("", 2));
        assert!(take_text(&rejected).starts_with("-NOTAPPLIED too many commands wait for a:1"));
        assert_eq!(link.queue.borrow().out.len(), QUEUE_BYTES_MAX);
    }
}
