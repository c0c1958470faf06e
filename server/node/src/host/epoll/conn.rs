//! A connection of the epoll host: its send queue, and the task that reads and writes its socket.

use crate::host::CLOSE_TIMEOUT;
use crate::host::core_thread::READ_QUOTA_BYTES;
use crate::host::epoll::EpollHost;
use crate::host::outbox::Outbox;
use crate::host::socket::linger;
use bytes::Bytes;
use ringkv_net::tls::Session;
use ringkv_shard::host::{ConnId, NetEvent};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, Waker, ready};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};

/// Maximum number of chunks per `writev`.
const SLICES_MAX: usize = 64;
/// The bytes after which a writer yields. With TLS, it would otherwise encrypt until the socket is full.
const WRITE_QUOTA_BYTES: usize = 256 << 10;
/// The shared read buffer grows by `READ_BYTES` when less than `READ_BYTES_MIN` of it is free.
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_MIN: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The connection closes once all queued bytes are sent.
    Closing,
    /// The connection closes without sending more.
    Dead,
}

/// A connection's state, shared by its task and the host.
pub(in crate::host) struct Conn {
    pub id: ConnId,
    /// Whether the client limits apply: true for inbound client and admin connections.
    pub is_client: bool,
    state: Cell<State>,
    out: RefCell<Outbox>,
    task: RefCell<Option<Waker>>,
    /// The host's `drain_count` at the last delivery, and the bytes delivered under that count.
    delivered: Cell<(u64, usize)>,
    is_input_paused: Cell<bool>,
}

impl Conn {
    pub fn new(id: ConnId, is_client: bool) -> Conn {
        let state = Cell::new(State::Open);
        let out = RefCell::default();
        let task = RefCell::default();
        Conn { id, is_client, state, out, task, delivered: Cell::default(), is_input_paused: Cell::new(false) }
    }

    /// Lets `push` queue bytes, and returns the backlog. The connection's task sends them when the store yields.
    pub fn queue(&self, push: impl FnOnce(&mut Outbox)) -> usize {
        let mut out = self.out.borrow_mut();
        if self.state.get() != State::Open {
            return out.bytes();
        }
        push(&mut out);
        self.wake_task();
        out.bytes()
    }

    pub fn backlog_bytes(&self) -> usize {
        self.out.borrow().bytes()
    }

    /// Stops or resumes reading on behalf of the store.
    pub fn pause_input(&self, is_paused: bool) {
        self.is_input_paused.set(is_paused);
        self.wake_task();
    }

    /// Closes the connection once the backlog is sent, or after `CLOSE_TIMEOUT`.
    pub fn close(self: &Rc<Self>) {
        if self.state.get() != State::Open {
            return;
        }
        self.state.set(State::Closing);
        self.wake_task();
        let conn = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(CLOSE_TIMEOUT).await;
            if let Some(conn) = conn.upgrade() {
                conn.kill();
            }
        });
    }

    /// Closes the connection immediately and discards the backlog.
    pub fn kill(&self) {
        self.state.set(State::Dead);
        *self.out.borrow_mut() = Outbox::default();
        self.wake_task();
    }

    /// Resolves when the connection is closed or killed locally.
    pub async fn cancelled(&self) {
        poll_fn(|cx| {
            *self.task.borrow_mut() = Some(cx.waker().clone());
            if self.state.get() == State::Open { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    fn wake_task(&self) {
        if let Some(task) = self.task.borrow_mut().take() {
            task.wake();
        }
    }
}

/// Reads and writes the socket until the connection ends, then notifies the store.
pub(super) async fn run(host: Rc<EpollHost>, conn: Rc<Conn>, mut stream: TcpStream, tls: Option<Box<Session>>) {
    conn.out.borrow_mut().set_tls(tls);
    crate::host::socket::set_options(&stream);
    let (mut reader, mut writer) = stream.split();
    // Poll the writer first: a smaller backlog may unpause the reader in the same poll.
    let flushed = tokio::select! {
        biased;
        flushed = write(&conn, &mut writer) => flushed,
        () = read(&host, &conn, &mut reader) => false,
    };
    host.on_conn_closed(&conn);
    if flushed && let Some(_permit) = host.table.linger_permit() {
        // The box keeps the buffer of `linger` out of the task of every open connection.
        Box::pin(linger(&mut stream)).await;
    }
}

/// Sends the backlog with vectored writes. Returns true after a graceful close, and false after a kill or an error.
async fn write(conn: &Conn, writer: &mut WriteHalf<'_>) -> bool {
    poll_fn(|cx| {
        *conn.task.borrow_mut() = Some(cx.waker().clone());
        let mut written_bytes = 0;
        loop {
            let mut out = conn.out.borrow_mut();
            match conn.state.get() {
                State::Dead => return Poll::Ready(false),
                State::Closing if out.is_empty() => return Poll::Ready(true),
                State::Open if out.is_empty() => return Poll::Pending,
                State::Open | State::Closing => {}
            }
            if written_bytes >= WRITE_QUOTA_BYTES {
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let filled = slices.iter_mut().zip(out.chunks()).map(|(slice, chunk)| *slice = IoSlice::new(chunk)).count();
            let wrote = ready!(Pin::new(&mut *writer).poll_write_vectored(cx, &slices[..filled]));
            match wrote {
                Ok(0) | Err(_) => return Poll::Ready(false),
                Ok(n) => {
                    out.advance(n);
                    written_bytes += n;
                }
            }
        }
    })
    .await
}

/// Delivers received bytes to the store, subject to backpressure. Returns on EOF or an error.
async fn read(host: &EpollHost, conn: &Conn, reader: &mut ReadHalf<'_>) {
    let mut received = Bytes::new();
    loop {
        let Ok(bytes) = conn.out.borrow_mut().decrypt(received) else { return };
        if conn.state.get() == State::Open && !bytes.is_empty() {
            let (drain_count, delivered) = conn.delivered.get();
            let before = if drain_count == host.table.drain_count() { delivered } else { 0 };
            conn.delivered.set((host.table.drain_count(), before + bytes.len()));
            host.table.push_event(NetEvent::Received { conn: conn.id, bytes });
        }
        poll_fn(|cx| {
            // The writer has registered the waker of this task.
            if conn.is_input_paused.get() {
                return Poll::Pending;
            }
            let store_lagging = host.table.event_bytes() >= host.table.limits.received_bytes_pause;
            let backlogged = conn.is_client && conn.backlog_bytes() > host.table.limits.backlog_bytes_pause;
            // Without a quota, the store would take a full socket buffer and reply to all of it at once.
            let (drain_count, delivered) = conn.delivered.get();
            let quota_used = conn.is_client && drain_count == host.table.drain_count() && delivered >= READ_QUOTA_BYTES;
            if store_lagging || backlogged || quota_used {
                host.paused.borrow_mut().insert(conn.id, cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
        let got = poll_fn(|cx| {
            let mut scratch = host.scratch.borrow_mut();
            if scratch.capacity() < READ_BYTES_MIN {
                scratch.reserve(READ_BYTES);
            }
            // `read_buf` keeps no state, so each poll can create it anew and release the shared buffer.
            let got = ready!(pin!(reader.read_buf(&mut *scratch)).poll(cx));
            Poll::Ready(got.map(|_| scratch.split().freeze()))
        })
        .await;
        match got {
            Ok(bytes) if !bytes.is_empty() => received = bytes,
            Ok(_) | Err(_) => return,
        }
    }
}
