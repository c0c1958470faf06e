//! [`NodeHost`], the [`Host`] of a node's stores, and its two I/O backends: [`epoll`] and [`glommio`] (io_uring).
//!
//! The backend is selected at boot. Both backends share the other modules here.

pub mod core_thread;
pub mod dial;
pub mod epoll;
pub mod glommio;
pub mod handover;
pub mod listener;
mod outbox;
mod scheduler;
mod socket;
mod table;

use crate::host::core_thread::{CoreConfig, StoreExit, StoreFactory};
use crate::host::handover::Handover;
use bytes::Bytes;
use ringkv_shard::host::{ConnId, Host, NetEvent, StoreDisk, Task, Transport, Wait};
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::Now;
use ringkv_wire::store_status::Stalls;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// How long a host's shutdown waits for queued bytes to be sent.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a closing connection may take to send its backlog.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the remote end to close after the local end has. Dropping a socket with unread bytes sends a
/// TCP reset, which can make the remote end discard the last bytes that were sent to it.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Permits for rejected connections to linger, for the whole node. A rejected connection without a permit is closed at
/// once, so that a flood of clients cannot take the descriptors of tables, peers and administration.
static LINGER_PERMITS: Semaphore = Semaphore::const_new(4);

/// The available I/O backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// Sockets use epoll, and file I/O runs on helper threads.
    Epoll,
    /// Each core has one glommio executor, and one io_uring instance for its sockets and files.
    Glommio,
}

impl std::fmt::Display for HostKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            HostKind::Epoll => "epoll",
            HostKind::Glommio => "glommio",
        })
    }
}

/// Starts a core thread on the backend `kind`. The thread exits when all its stores have, and reports each to `ended`.
///
/// # Errors
/// Fails if the thread, its runtime or its disk cannot be set up.
pub fn start<T: StoreFactory>(
    kind: HostKind,
    core: CoreConfig,
    factory: T,
    ended: tokio::sync::mpsc::UnboundedSender<StoreExit>,
) -> io::Result<JoinHandle<()>> {
    match kind {
        HostKind::Epoll => epoll::start(core, factory, ended),
        HostKind::Glommio => glommio::start(core, factory, ended),
    }
}

/// One store's handle to its core. Cloning is cheap.
#[derive(Clone)]
pub struct NodeHost(Backend);

#[derive(Clone)]
enum Backend {
    Epoll(Rc<epoll::EpollHost>),
    Glommio(Rc<glommio::GlommioHost>),
}

/// Evaluates `$body` with the backend of a [`NodeHost`]. Both backends have the fields and methods that it uses.
macro_rules! with_backend {
    ($host:expr, |$backend:ident| $body:expr) => {
        match &$host.0 {
            Backend::Epoll($backend) => $body,
            Backend::Glommio($backend) => $body,
        }
    };
}

impl NodeHost {
    /// Passes a connection that sent its hello to the store, or rejects it as `Busy` if a limit is reached.
    fn adopt(&self, connection: Handover, hello: Hello) {
        if let Err(e) = with_backend!(self, |backend| backend.adopt(connection, hello)) {
            tracing::warn!("closed a new connection that its store cannot take over: {e}; check the free memory");
        }
    }

    /// Lets `push` add to the outbox of an open connection, and closes the connection if its backlog is too long.
    fn queue(&self, id: ConnId, push: impl FnOnce(&mut outbox::Outbox)) {
        with_backend!(self, |backend| {
            let Some(conn) = backend.table.get(id) else { return };
            if conn.queue(push) > backend.table.limits.backlog_bytes_max {
                socket::log_backlog_limit(self.remote_ip(id));
                conn.kill();
            }
        });
    }

    /// Waits up to 500 ms for queued bytes to be sent, and closes all connections.
    async fn shutdown(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        with_backend!(self, |backend| {
            backend.table.all().iter().for_each(|conn| conn.close());
            while !backend.table.is_empty() && Instant::now() < deadline {
                backend.sleep(Duration::from_millis(2)).await;
            }
            backend.abort_all();
        });
    }
}

impl Host for NodeHost {
    fn disk(&self) -> StoreDisk {
        with_backend!(self, |backend| backend.disk.clone())
    }

    fn now(&self) -> Now {
        crate::sys::clock::now()
    }

    fn boot_ns(&self) -> u64 {
        crate::sys::clock::boot_ns()
    }

    fn cpu_ns(&self) -> u64 {
        crate::sys::clock::thread_cpu_ns()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn spawn_boxed(&self, task: Task) {
        with_backend!(self, |backend| backend.spawn(backend.scheduler.clone().measured(task)));
    }

    fn connect(&self, to: &Address, hello: Hello) -> ConnId {
        with_backend!(self, |backend| backend.connect(to, hello))
    }

    fn send(&self, id: ConnId, bytes: Bytes) {
        self.queue(id, |outbox| outbox.push(bytes));
    }

    fn send_copy(&self, id: ConnId, bytes: &[u8]) {
        self.queue(id, |outbox| outbox.push_copy(bytes));
    }

    fn submit(&self) {
        with_backend!(self, |backend| backend.scheduler.submit());
    }

    fn backlog_bytes(&self, id: ConnId) -> usize {
        with_backend!(self, |backend| backend.table.get(id).map_or(0, |conn| conn.backlog_bytes()))
    }

    fn refuses_clients(&self) -> bool {
        with_backend!(self, |backend| backend.table.refuses_clients())
    }

    fn set_cluster_stores(&self, stores: usize) {
        with_backend!(self, |backend| backend.table.cluster_stores.set(stores));
    }

    fn pause_input(&self, id: ConnId, is_paused: bool) {
        with_backend!(self, |backend| backend.table.get(id).into_iter().for_each(|conn| conn.pause_input(is_paused)));
    }

    fn remote_ip(&self, id: ConnId) -> Option<IpAddr> {
        with_backend!(self, |backend| backend.table.remote_ip(id))
    }

    fn transport(&self, id: ConnId) -> Option<Transport> {
        with_backend!(self, |backend| backend.table.transport(id))
    }

    fn close(&self, id: ConnId) {
        with_backend!(self, |backend| {
            let Some(conn) = backend.table.get(id) else { return };
            conn.close();
        });
    }

    fn wake(&self) {
        with_backend!(self, |backend| backend.table.wake());
    }

    fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        with_backend!(self, |backend| backend.poll_wait(cx, wait))
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        with_backend!(self, |backend| backend.take_events(out));
    }

    fn stalls(&self) -> Option<Stalls> {
        Some(with_backend!(self, |backend| backend.scheduler.stalls()))
    }

    fn clear_recent_stalls(&self) {
        with_backend!(self, |backend| backend.scheduler.clear_recent_stalls());
    }
}
