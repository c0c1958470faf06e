//! The io_uring host: one glommio executor per core, plus one raw io_uring instance for the core's sockets and files.
//!
//! The executor only runs tasks. All data and all timers use the raw instance, which the `reactor` module drives.
//! No code outside this module tree uses the glommio crate.
//!
//! All state belongs to the core thread and is shared through `Rc`. No `RefCell` borrow is held across an `await` or
//! across a call into a store.

mod conn;
mod dial;
mod io_memory;
mod reactor;
mod remote_waker;
mod socket;

use crate::host::core_thread::{self, CoreConfig, PanicGuard, StoreExit, StoreFactory};
use crate::host::dial::CoreDialer;
use crate::host::glommio::conn::Conn;
use crate::host::glommio::reactor::Reactor;
use crate::host::glommio::remote_waker::RemoteWaker;
use crate::host::handover::Handover;
use crate::host::scheduler::CoreScheduler;
use crate::host::table::ConnTable;
use crate::host::{Backend, NodeHost};
use crate::sys::clock;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use ringkv_shard::host::{ConnId, NetEvent, StoreDisk, Wait};
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringError, UringOptions};
use ringkv_storage::disk::uring::provided::ProvidedBuffers;
use ringkv_storage::throttle::scheduler;
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::mpsc::sync_channel;
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;

/// The provided buffers for socket receives, shared by all connections of a core: 2 MiB in total, not locked.
const RECEIVE_BUFFERS: u16 = 64;
const RECEIVE_BUFFER_BYTES: u32 = 32 << 10;
/// The io_uring buffer group ID of the receive buffers.
const RECEIVE_GROUP: u16 = 0;
/// The size of the executor's own queues, which count as locked memory and carry only its timers.
const EXECUTOR_QUEUE_ENTRIES: usize = 16;
/// A century, which turns preemption off. If a preemption arrives before the executor's first task of a round, glommio
/// concludes that it is idle, and sleeps although tasks are ready. Any pause of the thread can cause that.
const PREEMPT_INTERVAL: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The io_uring backend of one store's [`NodeHost`].
pub(super) struct GlommioHost {
    reactor: Rc<Reactor>,
    pub scheduler: Rc<CoreScheduler>,
    pub table: ConnTable<Conn>,
    pub disk: StoreDisk,
    dialer: CoreDialer,
    /// Bytes received but not yet taken by the store, both in the table's events and in the connections' inboxes.
    received_bytes: Cell<usize>,
    /// The deadline of the `wait` in which the store is blocked, or `u64::MAX`.
    deadline_ns: Cell<u64>,
    /// Connections that are paused or have undelivered bytes. The store's next `wait` resumes them.
    deferred: RefCell<BTreeMap<ConnId, Rc<Conn>>>,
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
                let panic_guard = PanicGuard::new(&core, exit_tx.clone());
                let main = async {
                    io_memory::unlock();
                    // The caller is blocked on the receiver, so the send cannot fail.
                    let _ = ready_tx.send(Ok(()));
                    run_core(core, root, reactor, factory, exit_tx).await
                };
                if let Err(e) = executor.run(main) {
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
        .io_memory(io_memory::BYTES)
        .ring_depth(EXECUTOR_QUEUE_ENTRIES)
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
    reactor.scheduler.attach(Rc::downgrade(&reactor));
    let _installed = scheduler::install(reactor.scheduler.clone());
    let backends: Vec<_> = config.stores.iter().map(|_| GlommioHost::new(&config, &root, &reactor)).collect();
    let hosts = backends.iter().map(|backend| NodeHost(Backend::Glommio(backend.clone())));
    let hosts = config.stores.into_iter().zip(hosts).collect();
    let stores = core_thread::run(hosts, factory, config.mailbox, config.messages, exit_tx);
    let for_stores = reactor.clone();
    let _running = glommio::spawn_local(reactor.clone().track(async move {
        for_stores.remote_waker.run(&for_stores.uring, stores).await;
        for_stores.stop();
    }));
    let result = reactor::drive(&reactor).await;
    reactor.stop();
    // A waiting task ends at its next poll, which releases its files.
    reactor.scheduler.wake_waiting();
    if result.is_err() {
        // The failed instance never releases the sockets. Shut them down so that the remote ends notice.
        backends.iter().for_each(|backend| backend.abort_all());
    }
    result
}

impl GlommioHost {
    fn new(core: &CoreConfig, root: &Root, reactor: &Rc<Reactor>) -> Rc<GlommioHost> {
        let host = Rc::new(GlommioHost {
            reactor: reactor.clone(),
            scheduler: reactor.scheduler.clone(),
            table: ConnTable::new(core.limits),
            disk: StoreDisk::uring(UringDisk::with_root(root.clone(), reactor.uring.clone())),
            dialer: core.dialer.clone(),
            received_bytes: Cell::new(0),
            deadline_ns: Cell::new(u64::MAX),
            deferred: RefCell::default(),
            closed: Cell::new(false),
        });
        reactor.add_store(&host);
        host
    }

    pub fn adopt(self: &Rc<Self>, handover: Handover, hello: Hello) -> io::Result<()> {
        let Handover { socket, tls, transport, tenant } = handover;
        if self.closed.get() {
            return Ok(());
        }
        let new_conn = |id, is_client| Conn::new(id, is_client, self.clone());
        match self.table.admit(&socket, (transport, tenant), hello, new_conn, Conn::kill) {
            Some(conn) => conn.start(socket::adopt(socket).inspect_err(|_| conn.kill())?, tls),
            None => self.dialer.reject_as_busy(socket, tls, hello),
        }
        Ok(())
    }

    pub fn connect(self: &Rc<Self>, to: &Address, hello: Hello) -> ConnId {
        let conn = self.table.add_outbound(|id| Conn::new(id, false, self.clone()));
        self.spawn(dial::dial(self.clone(), conn.clone(), to.clone(), hello));
        conn.id
    }

    /// Closes all connections immediately, discarding unsent bytes.
    pub fn abort_all(&self) {
        self.closed.set(true);
        self.table.all().iter().for_each(|conn| conn.kill());
    }

    fn on_conn_closed(&self, conn: &Conn) {
        self.deferred.borrow_mut().remove(&conn.id);
        self.table.remove(conn.id);
    }

    /// Wakes the store and returns true if its deadline has passed.
    fn wake_if_due(&self, now_ns: u64) -> bool {
        let due = self.deadline_ns.get() <= now_ns;
        if due {
            self.deadline_ns.set(u64::MAX);
            self.table.wake_waiter();
        }
        due
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        glommio::spawn_local(self.reactor.clone().track(task)).detach();
    }

    pub async fn sleep(&self, duration: Duration) {
        self.reactor.uring.sleep(duration).await;
    }

    pub fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        // The store has now queued its replies to the events that it took, so the backlogs show which connections may
        // deliver more.
        if wait.is_first_poll && !self.deferred.borrow().is_empty() {
            self.deferred.take().values().for_each(Conn::resume_reading);
        }
        wait.is_over = self.table.take_ready() || wait.until_boot_ns <= clock::boot_ns();
        if !wait.is_over {
            self.table.set_waiter(cx.waker());
            self.deadline_ns.set(wait.until_boot_ns);
            return Poll::Pending;
        }
        self.deadline_ns.set(u64::MAX);
        if wait.is_first_poll {
            // Yield once even if work is ready, so that io_uring is polled between any two store iterations.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    pub fn take_events(&self, out: &mut Vec<NetEvent>) {
        self.received_bytes.update(|received_bytes| received_bytes - self.table.event_bytes());
        self.table.take_events(out);
    }
}
