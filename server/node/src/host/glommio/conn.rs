//! A connection of the glommio host, driven by io_uring completions.
//!
//! One multishot receive fills the core's provided buffers. The bytes wait in an inbox and go to the store under a
//! per-iteration quota. Backpressure cancels the receive. At most one send is in flight. A graceful close sends the
//! backlog and then lingers until the remote end closes.

#![expect(unsafe_code, reason = "io_uring operations lend their buffers to the kernel")]

use crate::host::core_thread::READ_QUOTA_BYTES;
use crate::host::glommio::GlommioHost;
use crate::host::glommio::socket::{SharedFd, fd};
use crate::host::outbox::Outbox;
use crate::host::{CLOSE_TIMEOUT, LINGER_TIMEOUT};
use bytes::Bytes;
use io_uring::opcode;
use ringkv_net::tls::Session;
use ringkv_shard::host::{ConnId, NetEvent};
use ringkv_storage::disk::uring::driver::{Completion, OpId, OpOwner};
use rustix::net::{SendFlags, Shutdown};
use std::cell::{Cell, OnceCell, RefCell, UnsafeCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

/// Maximum number of chunks per send.
const SLICES_MAX: usize = 64;

/// Receiving pauses when the inbox holds this many undelivered bytes.
const INBOX_BYTES_PAUSE: usize = 256 << 10;

/// Tags that distinguish the completions of a connection's two operations.
const RECEIVE: u32 = 0;
const SEND: u32 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The connection closes once all queued bytes are sent.
    Closing,
    /// All bytes are sent and the store was notified. Input is discarded until the remote end closes.
    Lingering,
    /// The connection has ended. The socket closes when its last io_uring operation completes.
    Dead,
}

/// A connection's state, shared by the host, its io_uring operations and the dial task.
pub(in crate::host) struct Conn {
    pub id: ConnId,
    /// Whether the client limits apply: true for inbound client and admin connections.
    pub is_client: bool,
    host: Rc<GlommioHost>,
    socket: OnceCell<SharedFd>,
    state: Cell<State>,
    /// The multishot receive in flight, if any.
    receiving: Cell<Option<OpId>>,
    /// Whether backpressure has paused receiving, until the store or the remote end catches up.
    paused: Cell<bool>,
    /// Whether the store has asked for no input. The inbox then fills, which pauses receiving.
    is_input_paused: Cell<bool>,
    /// Whether cancellation of the receive in flight was requested.
    cancelling: Cell<bool>,
    /// Whether the connection is in the reactor's queue for receive buffers.
    awaits_buffer: Cell<bool>,
    inbox: RefCell<Inbox>,
    out: RefCell<Outbox>,
    /// Whether the connection is in the reactor's list of connections with bytes to send.
    dirty: Cell<bool>,
    sending: Cell<bool>,
    in_flight: UnsafeCell<InFlightSend>,
    dial_waker: Cell<Option<Waker>>,
    linger_permit: Cell<Option<Rc<()>>>,
}

/// Received bytes that have not been delivered to the store.
///
/// A multishot receive can produce 1 MiB before the store runs, and the store replies to all delivered requests at
/// once. The inbox therefore releases one quota per event-loop iteration.
#[derive(Default)]
struct Inbox {
    queue: VecDeque<Bytes>,
    bytes: usize,
    /// Bytes delivered to the store while the host's `drain_count` had the value below.
    delivered_bytes: usize,
    drain_count: u64,
    /// Whether the remote end closed the connection after the queued bytes.
    eof: bool,
}

/// The memory that a send in flight refers to. The kernel owns it while `sending` is true.
struct InFlightSend {
    /// Clones of the outbox's chunks, because the outbox may be dropped during the send.
    chunks: Vec<Bytes>,
    slices: [MaybeUninit<libc::iovec>; SLICES_MAX],
    header: MaybeUninit<libc::msghdr>,
}

impl Conn {
    pub fn new(id: ConnId, is_client: bool, host: Rc<GlommioHost>) -> Conn {
        Conn {
            id,
            is_client,
            host,
            socket: OnceCell::new(),
            state: Cell::new(State::Open),
            receiving: Cell::new(None),
            paused: Cell::new(false),
            is_input_paused: Cell::new(false),
            cancelling: Cell::new(false),
            awaits_buffer: Cell::new(false),
            inbox: RefCell::default(),
            out: RefCell::default(),
            dirty: Cell::new(false),
            sending: Cell::new(false),
            in_flight: UnsafeCell::new(InFlightSend {
                chunks: Vec::new(),
                slices: [MaybeUninit::uninit(); SLICES_MAX],
                header: MaybeUninit::uninit(),
            }),
            dial_waker: Cell::new(None),
            linger_permit: Cell::new(None),
        }
    }

    /// Starts receiving and sending on `socket`, after the remote end's hello has been read.
    pub fn start(self: &Rc<Self>, socket: SharedFd, tls: Option<Box<Session>>) {
        crate::host::socket::set_options(&*socket);
        assert!(self.socket.set(socket).is_ok(), "connection started twice");
        self.out.borrow_mut().set_tls(tls);
        // Decrypting no bytes delivers the plaintext that has arrived with the hello.
        self.enqueue(Bytes::new());
        self.resume_reading();
        self.flush();
    }

    /// Resolves when the connection is closed or killed locally.
    pub async fn cancelled(&self) {
        poll_fn(|cx| {
            self.dial_waker.set(Some(cx.waker().clone()));
            if self.state.get() == State::Open { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Lets `push` queue bytes, and returns the backlog in bytes. The reactor's next iteration sends them.
    pub fn queue(self: &Rc<Self>, push: impl FnOnce(&mut Outbox)) -> usize {
        let mut out = self.out.borrow_mut();
        if self.state.get() != State::Open {
            return out.bytes();
        }
        push(&mut out);
        if !self.sending.get() && self.socket.get().is_some() && !self.dirty.replace(true) {
            self.host.reactor.mark_dirty(self.clone());
        }
        out.bytes()
    }

    pub fn backlog_bytes(&self) -> usize {
        self.out.borrow().bytes()
    }

    /// Stops or resumes the delivery of input. The store's next `wait` delivers what has arrived meanwhile.
    pub fn pause_input(&self, is_paused: bool) {
        self.is_input_paused.set(is_paused);
    }

    /// Closes the connection once the backlog is sent, or after `CLOSE_TIMEOUT`.
    pub fn close(self: &Rc<Self>) {
        if self.state.get() != State::Open {
            return;
        }
        if self.socket.get().is_none() {
            return self.kill();
        }
        self.state.set(State::Closing);
        if self.out.borrow().is_empty() {
            return self.linger();
        }
        self.kill_after(CLOSE_TIMEOUT, State::Closing);
    }

    /// Closes the connection immediately and discards the backlog.
    pub fn kill(&self) {
        if self.state.replace(State::Dead) == State::Dead {
            return;
        }
        *self.out.borrow_mut() = Outbox::default();
        self.clear_inbox();
        // The shutdown completes the operations in flight, which releases their references to the connection.
        if let Some(socket) = self.socket.get() {
            let _ = rustix::net::shutdown(&**socket, Shutdown::Both);
        }
        self.host.on_conn_closed(self);
        if let Some(waker) = self.dial_waker.take() {
            waker.wake();
        }
    }

    /// Lingering close: shuts down the write half, then discards input until EOF or `LINGER_TIMEOUT`.
    fn linger(self: &Rc<Self>) {
        let Some(permit) = self.host.table.linger_permit() else { return self.kill() };
        self.linger_permit.set(Some(permit));
        self.state.set(State::Lingering);
        self.clear_inbox();
        self.host.on_conn_closed(self);
        if let Some(socket) = self.socket.get() {
            let _ = rustix::net::shutdown(&**socket, Shutdown::Write);
        }
        self.paused.set(false);
        self.receive();
        self.kill_after(LINGER_TIMEOUT, State::Lingering);
    }

    /// Kills the connection if it is still in `state` after `timeout`.
    fn kill_after(self: &Rc<Self>, timeout: Duration, state: State) {
        let conn = Rc::downgrade(self);
        let uring = self.host.reactor.uring.clone();
        self.host.spawn(async move {
            uring.sleep(timeout).await;
            if let Some(conn) = conn.upgrade()
                && conn.state.get() == state
            {
                conn.kill();
            }
        });
    }

    /// Ends the wait for a receive buffer.
    pub fn retry_receive(self: &Rc<Self>) {
        self.awaits_buffer.set(false);
        self.receive();
    }

    /// Submits a multishot receive, unless one is in flight or the connection is paused or dead.
    fn receive(self: &Rc<Self>) {
        let Some(socket) = self.socket.get() else { return };
        let must_wait = self.paused.get() || self.awaits_buffer.get();
        if self.receiving.get().is_some() || must_wait || self.state.get() == State::Dead {
            return;
        }
        let entry = opcode::RecvMulti::new(fd(socket), self.host.reactor.buffers.group()).build();
        // SAFETY: the operation keeps the connection, and thus the descriptor, alive. The buffers are registered with
        // this io_uring instance.
        let op_id = unsafe { self.host.reactor.uring.push(entry, self.clone(), RECEIVE) };
        self.receiving.set(Some(op_id));
    }

    fn on_receive(self: &Rc<Self>, done: Completion) {
        // SAFETY: the completion belongs to a receive from this buffer group, and its buffer is taken only once.
        let arrived = unsafe { self.host.reactor.buffers.take(&done) };
        let stopped = done.last && self.cancelling.get();
        if done.last {
            self.receiving.set(None);
            self.cancelling.set(false);
        }
        match done.result {
            n if n > 0 => {
                if let (State::Open, Some(bytes)) = (self.state.get(), arrived) {
                    self.enqueue(bytes);
                }
            }
            e if e == -libc::ENOBUFS => {
                self.awaits_buffer.set(true);
                self.host.reactor.await_buffer(self);
            }
            e if matches!(-e, libc::EINTR | libc::EAGAIN) => {}
            // Cancelled for a pause, which may already be over. Any other cancellation means io_uring is shutting down.
            e if e == -libc::ECANCELED && stopped => {}
            // EOF. The bytes in the inbox must still reach the store.
            0 if self.inbox.borrow().bytes > 0 => self.inbox.borrow_mut().eof = true,
            _ => return self.kill(),
        }
        self.resume_reading();
    }

    fn enqueue(&self, received: Bytes) {
        let mut inbox = self.inbox.borrow_mut();
        inbox.bytes += received.len();
        self.host.received_bytes.update(|received_bytes| received_bytes + received.len());
        inbox.queue.push_back(received);
    }

    /// Delivers up to one quota from the inbox, then pauses or resumes receiving according to the limits.
    pub fn resume_reading(self: &Rc<Self>) {
        if self.state.get() == State::Open {
            if self.deliver().is_err() {
                return self.kill();
            }
            let inbox = self.inbox.borrow();
            if inbox.eof && inbox.bytes == 0 {
                drop(inbox);
                return self.kill();
            }
            let limit = self.host.table.limits.received_bytes_pause;
            let all = self.host.received_bytes.get();
            // Bytes in the inboxes of other, backlogged connections must not pause a connection with an empty inbox.
            let store_lagging = self.host.table.event_bytes() >= limit || (all >= limit && inbox.bytes > 0);
            let pause = store_lagging || inbox.eof || inbox.bytes >= INBOX_BYTES_PAUSE || self.is_backlogged();
            if pause || inbox.bytes > 0 {
                self.host.deferred.borrow_mut().insert(self.id, self.clone());
            }
            if pause
                && !self.paused.get()
                && let Some(op_id) = self.receiving.get()
            {
                self.host.reactor.uring.cancel(op_id);
                self.cancelling.set(true);
            }
            self.paused.set(pause);
        }
        self.receive();
    }

    /// Returns whether this is a client that reads its replies too slowly to be allowed more requests.
    fn is_backlogged(&self) -> bool {
        self.is_client && self.backlog_bytes() > self.host.table.limits.backlog_bytes_pause
    }

    /// Decrypts and delivers input, so that the quota also bounds the work of TLS. Fails if the TLS session does.
    fn deliver(&self) -> std::io::Result<()> {
        let mut inbox = self.inbox.borrow_mut();
        if inbox.drain_count != self.host.table.drain_count() {
            inbox.drain_count = self.host.table.drain_count();
            inbox.delivered_bytes = 0;
        }
        let quota = if self.is_client { READ_QUOTA_BYTES } else { usize::MAX };
        while inbox.delivered_bytes < quota && !self.is_input_paused.get() && !self.is_backlogged() {
            let Some(received) = inbox.queue.pop_front() else { break };
            inbox.bytes -= received.len();
            self.host.received_bytes.update(|received_bytes| received_bytes - received.len());
            let bytes = self.out.borrow_mut().decrypt(received)?;
            if !bytes.is_empty() {
                inbox.delivered_bytes += bytes.len();
                self.host.received_bytes.update(|received_bytes| received_bytes + bytes.len());
                self.host.table.push_event(NetEvent::Received { conn: self.id, bytes });
            }
        }
        Ok(())
    }

    fn clear_inbox(&self) {
        let inbox = self.inbox.take();
        self.host.received_bytes.update(|received_bytes| received_bytes - inbox.bytes);
    }

    /// Tries to send a client's only chunk with a non-blocking system call. The caller must [`Conn::flush`] afterwards,
    /// which sends any rest and detects errors.
    ///
    /// A send through io_uring completes only at the next poll, and further replies would have to wait for that.
    pub fn send_directly(&self) {
        // A connection that is closing or paused needs the completion of its send to go on.
        let needs_completion = self.state.get() != State::Open || self.paused.get();
        if !self.is_client || needs_completion || self.sending.get() {
            return;
        }
        let Some(socket) = self.socket.get() else { return };
        let mut out = self.out.borrow_mut();
        if out.is_empty() || out.chunks().nth(1).is_some() {
            return;
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let sent_bytes = out.chunks().next().and_then(|chunk| rustix::net::send(socket, chunk, flags).ok());
        out.advance(sent_bytes.unwrap_or(0));
    }

    /// Submits a send for the queued bytes. If a send is in flight, its completion does this instead.
    pub fn flush(self: &Rc<Self>) {
        self.dirty.set(false);
        let Some(socket) = self.socket.get() else { return };
        let mut out = self.out.borrow_mut();
        if self.sending.get() || out.is_empty() {
            return;
        }
        // SAFETY: no send is in flight, so the kernel does not access this memory. No other borrow outlives its call.
        let send = unsafe { &mut *self.in_flight.get() };
        send.chunks.extend(out.chunks().take(SLICES_MAX).cloned());
        let entry = match &send.chunks[..] {
            [chunk] => {
                opcode::Send::new(fd(socket), chunk.as_ptr(), chunk.len() as u32).flags(libc::MSG_NOSIGNAL).build()
            }
            chunks => {
                for (slice, chunk) in send.slices.iter_mut().zip(chunks) {
                    slice.write(libc::iovec { iov_base: chunk.as_ptr().cast_mut().cast(), iov_len: chunk.len() });
                }
                // SAFETY: an all-zero `msghdr` is valid: it has no address, no control data and no slices.
                let header = send.header.write(unsafe { std::mem::zeroed() });
                header.msg_iov = send.slices.as_mut_ptr().cast();
                header.msg_iovlen = chunks.len();
                opcode::SendMsg::new(fd(socket), header).flags(libc::MSG_NOSIGNAL as u32).build()
            }
        };
        self.sending.set(true);
        // SAFETY: the operation keeps the connection alive at a fixed address, and with it the descriptor, header,
        // slices and chunks. `in_flight` is not accessed while `sending` is true, and the chunks are immutable.
        unsafe { self.host.reactor.uring.push(entry, self.clone(), SEND) };
    }

    fn on_send(self: &Rc<Self>, result: i32) {
        self.sending.set(false);
        // SAFETY: the send has completed, so the kernel no longer accesses this memory.
        unsafe { &mut *self.in_flight.get() }.chunks.clear();
        if self.state.get() == State::Dead {
            return;
        }
        match result {
            n if n > 0 => self.out.borrow_mut().advance(n as usize),
            e if matches!(-e, libc::EINTR | libc::EAGAIN) => {}
            _ => return self.kill(),
        }
        self.flush();
        if self.state.get() == State::Closing && self.out.borrow().is_empty() {
            self.linger();
        }
        if self.paused.get() {
            self.resume_reading();
        }
    }
}

impl OpOwner for Conn {
    fn complete(self: Rc<Self>, tag: u32, done: Completion) {
        match tag {
            RECEIVE => self.on_receive(done),
            _ => self.on_send(done.result),
        }
    }
}
