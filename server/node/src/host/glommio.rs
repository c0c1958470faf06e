//! The io_uring host: one glommio executor per core, plus one raw io_uring instance for the core's sockets and files.
//!
//! The executor only runs tasks and timers. All data goes through the raw instance, which the `reactor` module drives.
//! No code outside this module tree uses the glommio crate.
//!
//! All state belongs to the core thread and is shared through `Rc`. No `RefCell` borrow is held across an `await` or
//! across a call into a store.

mod conn;
mod dial;
mod eventfd;
mod reactor;
mod remote_waker;
mod socket;

use crate::host::DRAIN_TIMEOUT;
use crate::host::core_thread::{self, ConnLimits, CoreConfig, OsHost, PanicGuard, StoreExit, StoreFactory};
use crate::host::dial::CoreDialer;
use crate::host::glommio::conn::Conn;
use crate::host::glommio::reactor::Reactor;
use crate::host::glommio::remote_waker::RemoteWaker;
use crate::host::glommio::socket::SharedFd;
use crate::host::handover::Handover;
use bytes::Bytes;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use ringkv_net::tls::Session;
use ringkv_shard::host::{ConnId, Host, NetEvent, Transport};
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringError, UringOptions};
use ringkv_storage::disk::uring::provided::ProvidedBuffers;
use ringkv_wire::address::Address;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::Now;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::mpsc::sync_channel;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedSender;

/// The provided buffers for socket receives, shared by all connections of a core: 2 MiB in total, not locked.
const RECEIVE_BUFFERS: u16 = 64;
const RECEIVE_BUFFER_BYTES: u32 = 32 << 10;
/// The io_uring buffer group ID of the receive buffers.
const RECEIVE_GROUP: u16 = 0;
/// glommio registers its I/O memory with each of its 3 io_uring instances, and each counts toward `RLIMIT_MEMLOCK`.
const EXECUTOR_URINGS: usize = 3;
/// Bounds on the executor's I/O memory. It needs little, because data goes through the raw io_uring instance.
const EXECUTOR_BYTES_MIN: usize = 64 << 10;
const EXECUTOR_BYTES_MAX: usize = 1 << 20;
/// Maximum delay of the executor's timers and its cross-thread wake-ups while the core is busy.
const PREEMPT_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the executor's I/O memory size for a core with `budget_bytes` of locked memory.
fn executor_bytes(budget_bytes: usize) -> usize {
    let share = budget_bytes / EXECUTOR_URINGS;
    (share - share % 4096).clamp(EXECUTOR_BYTES_MIN, EXECUTOR_BYTES_MAX)
}

/// One store's handle to its glommio core. Cloning is cheap.
#[derive(Clone)]
pub struct GlommioHost(Rc<Inner>);

struct Inner {
    reactor: Rc<Reactor>,
    disk: UringDisk,
    dialer: CoreDialer,
    limits: ConnLimits,
    events: RefCell<Vec<NetEvent>>,
    /// Bytes received but not yet taken by the store, both in `events` and in the connections' inboxes.
    received_bytes: Cell<usize>,
    /// The part of `received_bytes` that is in `events`.
    event_bytes: Cell<usize>,
    /// The number of `take_events` calls so far. Connections use it to reset their read quota.
    drain_count: Cell<u64>,
    woken: Cell<bool>,
    /// The store's waker while it is blocked in `wait`. `deadline_ns` is that wait's deadline, or `u64::MAX`.
    waiter: Cell<Option<Waker>>,
    deadline_ns: Cell<u64>,
    /// Connections that are paused or have undelivered bytes. The store's next `wait` resumes them.
    deferred: RefCell<BTreeMap<ConnId, Rc<Conn>>>,
    conns: RefCell<BTreeMap<ConnId, Rc<Conn>>>,
    clients: Cell<usize>,
    next_conn: Cell<u64>,
    /// Whether the store has exited. A closed host admits no connections.
    closed: Cell<bool>,
}

/// Starts a core thread that runs the stores in `core`. Returns once its executor and io_uring instance exist.
///
/// # Errors
/// Fails if setup fails, for example because io_uring is denied or too little memory may be locked. No store has been
/// started in that case, so the caller can fall back to another backend.
pub fn start<T: StoreFactory>(
    core: CoreConfig,
    factory: T,
    exit_tx: UnboundedSender<StoreExit>,
) -> io::Result<JoinHandle<()>> {
    let root = Root::open(&core.data_dir).map_err(io::Error::other)?;
    let (ready_tx, ready_rx) = sync_channel(1);
    let name = format!("core-{}", core.number);
    let thread = std::thread::Builder::new().name(name).spawn(move || {
        if let Some(cpu) = core.cpu {
            crate::sys::affinity::pin_current_thread(cpu);
        }
        match build_executor(&core) {
            Ok((executor, reactor)) => {
                // The caller is blocked on the receiver, so the send cannot fail.
                let _ = ready_tx.send(Ok(()));
                let panic_guard = PanicGuard::new(&core, exit_tx.clone());
                if let Err(e) = executor.run(run_core(core, root, reactor, factory, exit_tx)) {
                    panic_guard.report_exit(&format!("the core's io_uring instance failed: {e}"));
                }
            }
            Err(e) => {
                let _ = ready_tx.send(Err(e));
            }
        }
    })?;
    match ready_rx.recv() {
        Ok(Ok(())) => Ok(thread),
        Ok(Err(e)) => Err(e),
        Err(_) => Err(io::Error::other("the core thread exited during startup")),
    }
}

/// Creates a core's executor and reactor. Must be called on the thread that will use them.
fn build_executor(core: &CoreConfig) -> io::Result<(LocalExecutor, Reactor)> {
    let uring = Uring::new(UringOptions::default()).map_err(io::Error::other)?;
    let provided = ProvidedBuffers::new(&uring, RECEIVE_GROUP, RECEIVE_BUFFERS, RECEIVE_BUFFER_BYTES)?;
    let executor = LocalExecutorBuilder::new(Placement::Unbound)
        .name("core")
        .io_memory(executor_bytes(core.memlock_bytes))
        .preempt_timer(PREEMPT_INTERVAL)
        .make()
        .map_err(|e| io::Error::other(format!("cannot start the glommio executor: {e}")))?;
    Ok((executor, Reactor::new(uring, provided, RemoteWaker::new()?, core.spin)))
}

/// The executor's main task. Returns an error if io_uring failed while the stores were running.
async fn run_core<T: StoreFactory>(
    config: CoreConfig,
    root: Root,
    reactor: Reactor,
    factory: T,
    exit_tx: UnboundedSender<StoreExit>,
) -> Result<(), UringError> {
    let reactor = Rc::new(reactor);
    let mut hosts = Vec::new();
    for store in config.stores {
        let disk = UringDisk::with_root(root.clone(), reactor.uring.clone());
        let host = GlommioHost::new(reactor.clone(), disk, config.dialer.clone(), config.limits);
        hosts.push((store, host));
    }
    let all_hosts = hosts.clone();
    let driver = glommio::spawn_local(reactor::drive(reactor.clone()));
    // After the stores exit, stop the driver and let it finish, so that the result always comes from the driver.
    let running = async {
        reactor.remote_waker.run(&reactor.uring, core_thread::run(hosts, factory, config.mailbox, exit_tx)).await;
        reactor.stop();
        std::future::pending::<()>().await;
    };
    let result = tokio::select! {
        biased;
        result = driver => result,
        () = running => unreachable!("this future never completes"),
    };
    if result.is_err() {
        // The failed instance never releases the sockets. Shut them down so that the remote ends notice.
        all_hosts.iter().for_each(|(_, host)| host.0.abort_all());
    }
    result
}

/// Returns the output of `future`, or `None` if it does not complete within `timeout`.
async fn with_timeout<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = glommio::timer::sleep(timeout) => None,
    }
}

impl GlommioHost {
    fn new(reactor: Rc<Reactor>, disk: UringDisk, dialer: CoreDialer, limits: ConnLimits) -> GlommioHost {
        let inner = Rc::new(Inner {
            reactor,
            disk,
            dialer,
            limits,
            events: RefCell::default(),
            received_bytes: Cell::new(0),
            event_bytes: Cell::new(0),
            drain_count: Cell::new(0),
            woken: Cell::new(false),
            waiter: Cell::new(None),
            deadline_ns: Cell::new(u64::MAX),
            deferred: RefCell::default(),
            conns: RefCell::default(),
            clients: Cell::new(0),
            next_conn: Cell::new(1),
            closed: Cell::new(false),
        });
        inner.reactor.add_store(&inner);
        GlommioHost(inner)
    }
}

impl OsHost for GlommioHost {
    fn adopt(&self, Handover { socket, tls, transport }: Handover, hello: Hello) {
        match socket::adopt(socket) {
            Ok(socket) => self.0.admit(socket, tls, transport, hello),
            Err(e) => {
                tracing::warn!("closed a new connection that its store cannot take over: {e}; check the free memory")
            }
        }
    }

    fn shutdown(&self) -> impl Future<Output = ()> + 'static {
        let inner = self.0.clone();
        async move {
            inner.all_conns().iter().for_each(Conn::close);
            let deadline = Instant::now() + DRAIN_TIMEOUT;
            while !inner.conns.borrow().is_empty() && Instant::now() < deadline {
                glommio::timer::sleep(Duration::from_millis(2)).await;
            }
            inner.abort_all();
        }
    }
}

impl Inner {
    /// Passes a connection that sent its hello to the store, or rejects it as `Busy` if a limit is reached.
    fn admit(self: &Rc<Self>, socket: SharedFd, tls: Option<Box<Session>>, transport: Transport, hello: Hello) {
        if self.closed.get() {
            return;
        }
        if !self.limits.admits(hello.role, self.clients.get(), self.conns.borrow().len()) {
            super::socket::log_connection_limit(&socket);
            glommio::spawn_local(dial::reject(self.clone(), socket, tls, hello, HandshakeStatus::Busy)).detach();
            return;
        }
        let conn = self.new_conn(hello.role != Role::Store);
        conn.remote_ip.set(super::socket::remote_ip(&socket));
        conn.transport.set(transport);
        self.push_event(NetEvent::Opened { conn: conn.id, hello, inbound: true });
        conn.start(socket, tls);
    }

    fn new_conn(self: &Rc<Self>, client: bool) -> Rc<Conn> {
        let id = ConnId(self.next_conn.get());
        self.next_conn.set(id.0 + 1);
        let conn = Rc::new(Conn::new(id, client, self.clone()));
        self.clients.set(self.clients.get() + usize::from(client));
        self.conns.borrow_mut().insert(id, conn.clone());
        conn
    }

    /// Closes all connections immediately, discarding unsent bytes.
    fn abort_all(&self) {
        self.closed.set(true);
        self.all_conns().iter().for_each(|conn| conn.kill());
    }

    fn all_conns(&self) -> Vec<Rc<Conn>> {
        self.conns.borrow().values().cloned().collect()
    }

    fn conn(&self, id: ConnId) -> Option<Rc<Conn>> {
        self.conns.borrow().get(&id).cloned()
    }

    fn push_event(&self, event: NetEvent) {
        if let NetEvent::Received { bytes, .. } = &event {
            self.event_bytes.set(self.event_bytes.get() + bytes.len());
        }
        self.events.borrow_mut().push(event);
        self.wake_store();
    }

    /// Removes the connection and emits its final event, `Closed`. Repeated calls do nothing.
    fn on_conn_closed(&self, conn: &Conn) {
        if self.conns.borrow_mut().remove(&conn.id).is_some() {
            self.clients.set(self.clients.get() - usize::from(conn.is_client));
            self.deferred.borrow_mut().remove(&conn.id);
            self.push_event(NetEvent::Closed { conn: conn.id });
        }
    }

    fn wake_store(&self) {
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }

    /// Returns whether the store has events or was woken, and clears the wake-up flag.
    fn take_ready(&self) -> bool {
        self.woken.replace(false) || !self.events.borrow().is_empty()
    }

    /// Returns whether the store is blocked in `wait` and has not been woken.
    fn is_waiting(&self) -> bool {
        let waiter = self.waiter.take();
        let waits = waiter.is_some();
        self.waiter.set(waiter);
        waits
    }

    fn wait_deadline_ns(&self) -> u64 {
        self.deadline_ns.get()
    }

    /// Wakes the store and returns true if its deadline has passed.
    fn wake_if_due(&self, now_ns: u64) -> bool {
        let due = self.deadline_ns.get() <= now_ns;
        if due {
            self.deadline_ns.set(u64::MAX);
            self.wake_store();
        }
        due
    }
}

impl Host for GlommioHost {
    type Disk = UringDisk;

    fn disk(&self) -> UringDisk {
        self.0.disk.clone()
    }

    fn now(&self) -> Now {
        crate::sys::clock::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let reactor = self.0.reactor.clone();
        // Record every poll, so that the reactor does not park while the task may have more work.
        let tracked = async move {
            let mut task = std::pin::pin!(task);
            poll_fn(|cx| {
                reactor.made_progress.set(true);
                task.as_mut().poll(cx)
            })
            .await;
        };
        glommio::spawn_local(tracked).detach();
    }

    fn connect(&self, to: &Address, hello: Hello) -> ConnId {
        let conn = self.0.new_conn(false);
        let id = conn.id;
        glommio::spawn_local(dial::dial(self.0.clone(), conn, to.clone(), hello)).detach();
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
        // The store has now queued its replies to the events that it took, so the backlogs show which connections may
        // deliver more.
        let deferred = std::mem::take(&mut *inner.deferred.borrow_mut());
        deferred.values().for_each(Conn::resume_reading);
        let (mut waited, mut done) = (false, false);
        poll_fn(|cx| {
            done = done || inner.take_ready() || until_boot_ns <= self.now().boot_ns;
            if done && waited {
                return Poll::Ready(());
            }
            if done {
                // Yield once even if work is ready, so that io_uring is polled between any two store iterations.
                cx.waker().wake_by_ref();
            } else {
                inner.waiter.set(Some(cx.waker().clone()));
                inner.deadline_ns.set(until_boot_ns);
                inner.reactor.register_deadline(until_boot_ns);
            }
            waited = true;
            Poll::Pending
        })
        .await;
        inner.deadline_ns.set(u64::MAX);
    }

    fn take_events(&self, out: &mut Vec<NetEvent>) {
        out.append(&mut self.0.events.borrow_mut());
        let inner = &self.0;
        inner.received_bytes.set(inner.received_bytes.get() - inner.event_bytes.take());
        inner.drain_count.set(inner.drain_count.get() + 1);
    }
}
