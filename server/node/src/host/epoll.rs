//! The epoll host, the fallback for machines where io_uring is unavailable.
//!
//! Each core runs a tokio current-thread runtime, and blocking file I/O runs on helper threads. All state belongs to
//! the core thread and is shared through `Rc`. No `RefCell` borrow is held across an `await`.

mod conn;
mod dial;

use crate::host::core_thread::{self, CoreConfig, PanicGuard, StoreExit, StoreFactory};
use crate::host::dial::CoreDialer;
use crate::host::epoll::conn::Conn;
use crate::host::handover::Handover;
use crate::host::scheduler::CoreScheduler;
use crate::host::table::ConnTable;
use crate::host::{Backend, NodeHost};
use crate::sys::clock;
use bytes::BytesMut;
use ringkv_shard::host::{ConnId, NetEvent, StoreDisk, Wait};
use ringkv_storage::disk::Disk;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::throttle::scheduler;
use ringkv_wire::address::Address;
use ringkv_wire::hello::Hello;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, Sleep};

/// The epoll backend of one store's [`NodeHost`].
pub(super) struct EpollHost {
    pub scheduler: Rc<CoreScheduler>,
    pub table: ConnTable<Conn>,
    pub disk: StoreDisk,
    dialer: CoreDialer,
    spin: Duration,
    /// When the current wait of the store stops busy-polling.
    spin_until: Cell<Instant>,
    /// Ends the current wait at its deadline.
    timer: RefCell<Pin<Box<Sleep>>>,
    /// Readers paused by backpressure. They recheck their limits after the next `take_events`.
    paused: RefCell<BTreeMap<ConnId, Waker>>,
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
        run_tasks(&runtime, async move |scheduler| {
            let host = |disk| NodeHost(Backend::Epoll(EpollHost::new(&core, disk, scheduler.clone())));
            let hosts = core.stores.iter().copied().zip(disks.into_iter().map(host)).collect();
            core_thread::run(hosts, factory, core.mailbox, core.messages, exit_tx).await;
        });
        // A helper thread runs its jobs in order. After one more job, no write of a dropped task is left that could
        // reach the files of a node that restarts in this process.
        for disk in helpers {
            let _ = runtime.block_on(disk.list(""));
        }
    })
}

/// Runs `main` and the tasks that it spawns, until `main` ends.
///
/// tokio polls epoll between any two polls of the future on which it blocks, so each of those is one stretch.
fn run_tasks(runtime: &Runtime, main: impl AsyncFnOnce(Rc<CoreScheduler>)) {
    let scheduler = CoreScheduler::new();
    let _installed = scheduler::install(scheduler.clone());
    let local = LocalSet::new();
    let mut tasks = pin!(local.run_until(main(scheduler.clone())));
    runtime.block_on(poll_fn(|cx| {
        scheduler.begin_stretch(clock::boot_ns());
        // The connections and the stores run first.
        let mut poll = tasks.as_mut().poll(cx);
        while poll.is_pending() && scheduler.has_waiting() {
            scheduler.wake_waiting();
            poll = tasks.as_mut().poll(cx);
            if scheduler.is_quantum_over() {
                // This makes tokio poll epoll without sleeping, and then this future.
                let _pending = pin!(tokio::task::yield_now()).poll(cx);
                break;
            }
        }
        scheduler.end_stretch(clock::boot_ns());
        poll
    }));
}

impl EpollHost {
    fn new(core: &CoreConfig, disk: PosixDisk, scheduler: Rc<CoreScheduler>) -> Rc<EpollHost> {
        Rc::new(EpollHost {
            scheduler,
            table: ConnTable::new(core.limits),
            disk: StoreDisk::posix(disk),
            dialer: core.dialer.clone(),
            spin: core.spin,
            spin_until: Cell::new(Instant::now()),
            timer: RefCell::new(Box::pin(tokio::time::sleep(Duration::ZERO))),
            paused: RefCell::default(),
            scratch: RefCell::default(),
        })
    }

    pub fn adopt(self: &Rc<Self>, handover: Handover, hello: Hello) -> io::Result<()> {
        let Handover { socket, tls, transport, tenant } = handover;
        let stream = tokio::net::TcpStream::from_std(socket)?;
        match self.table.admit(&stream, (transport, tenant), hello, Conn::new, Conn::kill) {
            Some(conn) => self.spawn(conn::run(self.clone(), conn, stream, tls)),
            None => self.dialer.reject_as_busy(stream.into_std()?, tls, hello),
        }
        Ok(())
    }

    pub fn connect(self: &Rc<Self>, to: &Address, hello: Hello) -> ConnId {
        let conn = self.table.add_outbound(|id| Conn::new(id, false));
        self.spawn(dial::dial(self.clone(), conn.clone(), to.clone(), hello));
        conn.id
    }

    /// Closes all connections immediately, discarding unsent bytes.
    pub fn abort_all(&self) {
        self.table.all().iter().for_each(|conn| conn.kill());
    }

    fn on_conn_closed(&self, conn: &Conn) {
        self.paused.borrow_mut().remove(&conn.id);
        self.table.remove(conn.id);
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        spawn_local(task);
    }

    pub async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    pub fn poll_wait(&self, cx: &mut Context<'_>, wait: &mut Wait) -> Poll<()> {
        let now = Instant::now();
        if wait.is_first_poll {
            self.spin_until.set(now + self.spin);
        }
        let left = Duration::from_nanos(wait.until_boot_ns.saturating_sub(clock::boot_ns()));
        wait.is_over = self.table.take_ready() || left.is_zero();
        if wait.is_over && !wait.is_first_poll {
            return Poll::Ready(());
        }
        if wait.is_over || now < self.spin_until.get() {
            // Sockets must be polled between any two store iterations. `yield_now` wakes the task only after tokio has
            // polled epoll.
            return pin!(tokio::task::yield_now()).poll(cx);
        }
        self.table.set_waiter(cx.waker());
        let mut timer = self.timer.borrow_mut();
        timer.as_mut().reset(now + left);
        timer.as_mut().poll(cx)
    }

    pub fn take_events(&self, out: &mut Vec<NetEvent>) {
        self.table.take_events(out);
        if !self.paused.borrow().is_empty() {
            self.paused.take().into_values().for_each(Waker::wake);
        }
    }
}
