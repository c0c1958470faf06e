//! The epoll host, the fallback for machines where io_uring is unavailable.
//!
//! Each core runs a tokio current-thread runtime, and blocking file I/O runs on helper threads. All state belongs to
//! the core thread and is shared through `Rc`. No `RefCell` borrow is held across an `await`.

mod conn;
mod dial;

use crate::host::DRAIN_TIMEOUT;
use crate::host::core_thread::{self, ConnLimits, CoreConfig, OsHost, PanicGuard, StoreExit, StoreFactory};
use crate::host::dial::CoreDialer;
use crate::host::epoll::conn::Conn;
use crate::host::handover::Handover;
use bytes::{Bytes, BytesMut};
use ringkv_net::tls::Session;
use ringkv_shard::host::{ConnId, Host, NetEvent, Transport};
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::Now;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::{LocalSet, spawn_local};

/// One store's handle to its epoll core. Cloning is cheap.
#[derive(Clone)]
pub struct EpollHost(Rc<Inner>);

struct Inner {
    disk: PosixDisk,
    dialer: CoreDialer,
    limits: ConnLimits,
    spin: Duration,
    events: RefCell<Vec<NetEvent>>,
    /// Total payload bytes of the `Received` events in `events`.
    received_bytes: Cell<usize>,
    /// The number of `take_events` calls so far. Connections use it to reset their read quota.
    drain_count: Cell<u64>,
    woken: Cell<bool>,
    /// The store's waker while it is blocked in `wait`.
    waiter: RefCell<Option<Waker>>,
    /// Readers paused by backpressure. They recheck their limits after the next `take_events`.
    paused: RefCell<BTreeMap<ConnId, Waker>>,
    conns: RefCell<BTreeMap<ConnId, Rc<Conn>>>,
    clients: Cell<usize>,
    next_conn: Cell<u64>,
    /// The read buffer. All sockets share it, so an idle connection holds no buffer.
    scratch: RefCell<BytesMut>,
}

/// Starts a core thread that runs the stores in `core`.
///
/// # Errors
/// Fails if the runtime, a disk or the thread cannot be created.
pub fn start<T: StoreFactory>(
    core: CoreConfig,
    factory: T,
    exit_tx: UnboundedSender<StoreExit>,
) -> io::Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
    let mut disks = Vec::new();
    for _ in &core.stores {
        disks.push(PosixDisk::open(&core.data_dir).map_err(io::Error::other)?);
    }
    let name = format!("core-{}", core.number);
    std::thread::Builder::new().name(name).spawn(move || {
        let _panic_guard = PanicGuard::new(&core, exit_tx.clone());
        if let Some(cpu) = core.cpu {
            crate::sys::affinity::pin_current_thread(cpu);
        }
        let helpers = disks.clone();
        LocalSet::new().block_on(&runtime, async move {
            let host = |disk| EpollHost::new(disk, core.dialer.clone(), core.limits, core.spin);
            let hosts = core.stores.iter().copied().zip(disks.into_iter().map(host)).collect();
            core_thread::run(hosts, factory, core.mailbox, exit_tx).await;
        });
        // A helper thread runs its jobs in order. After one more job, no write of a dropped task is left that could
        // reach the files of a node that restarts in this process.
        for disk in helpers {
            let _ = runtime.block_on(disk.list(""));
        }
    })
}

impl EpollHost {
    fn new(disk: PosixDisk, dialer: CoreDialer, limits: ConnLimits, spin: Duration) -> EpollHost {
        EpollHost(Rc::new(Inner {
            disk,
            dialer,
            limits,
            spin,
            events: RefCell::default(),
            received_bytes: Cell::new(0),
            drain_count: Cell::new(0),
            woken: Cell::new(false),
            waiter: RefCell::default(),
            paused: RefCell::default(),
            conns: RefCell::default(),
            clients: Cell::new(0),
            next_conn: Cell::new(1),
            scratch: RefCell::default(),
        }))
    }

    /// Passes a connection that sent its hello to the store, or rejects it as `Busy` if a limit is reached.
    fn admit(&self, stream: tokio::net::TcpStream, tls: Option<Box<Session>>, transport: Transport, hello: Hello) {
        let inner = &self.0;
        if !inner.limits.admits(hello.role, inner.clients.get(), inner.conns.borrow().len()) {
            super::socket::log_connection_limit(&stream);
            spawn_local(dial::reject(stream, tls, hello, HandshakeStatus::Busy));
            return;
        }
        let conn = inner.new_conn(hello.role != Role::Store);
        conn.remote_ip.set(super::socket::remote_ip(&stream));
        conn.transport.set(transport);
        inner.push_event(NetEvent::Opened { conn: conn.id, hello, inbound: true });
        spawn_local(conn::run(inner.clone(), conn, stream, tls));
    }
}

impl OsHost for EpollHost {
    fn adopt(&self, Handover { socket, tls, transport }: Handover, hello: Hello) {
        match tokio::net::TcpStream::from_std(socket) {
            Ok(stream) => self.admit(stream, tls, transport, hello),
            Err(e) => {
                tracing::warn!("closed a new connection that its store cannot take over: {e}; check the free memory")
            }
        }
    }

    fn shutdown(&self) -> impl Future<Output = ()> + 'static {
        let inner = self.0.clone();
        async move {
            let all = || -> Vec<Rc<Conn>> { inner.conns.borrow().values().cloned().collect() };
            all().iter().for_each(|conn| conn.close());
            let deadline = Instant::now() + DRAIN_TIMEOUT;
            while !inner.conns.borrow().is_empty() && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            all().iter().for_each(|conn| conn.kill());
        }
    }
}

impl Inner {
    fn new_conn(&self, client: bool) -> Rc<Conn> {
        let id = ConnId(self.next_conn.get());
        self.next_conn.set(id.0 + 1);
        let conn = Rc::new(Conn::new(id, client));
        self.clients.set(self.clients.get() + usize::from(client));
        self.conns.borrow_mut().insert(id, conn.clone());
        conn
    }

    fn conn(&self, id: ConnId) -> Option<Rc<Conn>> {
        self.conns.borrow().get(&id).cloned()
    }

    fn push_event(&self, event: NetEvent) {
        if let NetEvent::Received { bytes, .. } = &event {
            self.received_bytes.set(self.received_bytes.get() + bytes.len());
        }
        self.events.borrow_mut().push(event);
        self.wake_store();
    }

    /// Removes the connection and emits its final event, `Closed`. Repeated calls do nothing.
    fn on_conn_closed(&self, conn: &Conn) {
        if self.conns.borrow_mut().remove(&conn.id).is_some() {
            self.clients.set(self.clients.get() - usize::from(conn.is_client));
            self.paused.borrow_mut().remove(&conn.id);
            self.push_event(NetEvent::Closed { conn: conn.id });
        }
    }

    fn wake_store(&self) {
        if let Some(waiter) = self.waiter.borrow_mut().take() {
            waiter.wake();
        }
    }

    /// Returns whether the store has events or was woken, and clears the wake-up flag.
    fn take_ready(&self) -> bool {
        self.woken.replace(false) || !self.events.borrow().is_empty()
    }
}

impl Host for EpollHost {
    type Disk = PosixDisk;

    fn disk(&self) -> PosixDisk {
        self.0.disk.clone()
    }

    fn now(&self) -> Now {
        crate::sys::clock::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        spawn_local(task);
    }

    fn connect(&self, to: &Address, hello: Hello) -> ConnId {
        let conn = self.0.new_conn(false);
        let id = conn.id;
        spawn_local(dial::dial(self.0.clone(), conn, to.clone(), hello));
        id
    }

    fn send(&self, conn: ConnId, bytes: Bytes) {
        if let Some(conn) = self.0.conn(conn) {
            let backlog = conn.queue(bytes);
            if backlog > self.0.limits.backlog_bytes_max {
                super::socket::log_backlog_limit(conn.remote_ip.get());
                conn.kill();
            }
        }
    }

    fn backlog_bytes(&self, conn: ConnId) -> usize {
        self.0.conn(conn).map_or(0, |conn| conn.backlog_bytes())
    }

    fn remote_ip(&self, conn: ConnId) -> Option<IpAddr> {
        self.0.conn(conn)?.remote_ip.get()
    }

    fn transport(&self, conn: ConnId) -> Transport {
        self.0.conn(conn).map_or(Transport::Anonymous, |conn| conn.transport.get())
    }

    fn close(&self, conn: ConnId) {
        if let Some(conn) = self.0.conn(conn) {
            conn.close();
        }
    }

    fn wake(&self) {
        self.0.woken.set(true);
        self.0.wake_store();
    }

    async fn wait(&self, until_boot_ns: u64) {
        let inner = &self.0;
        // Sockets must be polled between any two store iterations. `yield_now` returns only after tokio has polled
        // epoll.
        let spin_until = (!inner.spin.is_zero()).then(|| Instant::now() + inner.spin);
        let left = Duration::from_nanos(until_boot_ns.saturating_sub(self.now().boot_ns));
        loop {
            if inner.take_ready() || left.is_zero() {
                tokio::task::yield_now().await;
                return;
            }
            if spin_until.is_none_or(|end| Instant::now() >= end) {
                break;
            }
            tokio::task::yield_now().await;
        }
        let ready = poll_fn(|cx| {
            if inner.take_ready() {
                return Poll::Ready(());
            }
            *inner.waiter.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        });
        // Reaching the deadline is a normal reason to return.
        let _ = tokio::time::timeout(left, ready).await;
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        out.append(&mut self.0.events.borrow_mut());
        self.0.received_bytes.set(0);
        self.0.drain_count.set(self.0.drain_count.get() + 1);
        let paused = std::mem::take(&mut *self.0.paused.borrow_mut());
        paused.into_values().for_each(Waker::wake);
    }
}
