//! The reactor of a glommio core: the task that drives io_uring and decides when the core sleeps.
//!
//! Each iteration of [`drive`] submits queued sends, processes completions, wakes the stores whose deadline has passed,
//! then the tasks that wait in the [`CoreScheduler`], and yields to them. An idle core first busy-polls for the
//! configured spin time, and then parks in `io_uring_enter`.
//!
//! That call is the only place where a core sleeps. Sockets, files, timers and wake-ups from other threads all complete
//! in the core's io_uring instance, so the kernel ends the sleep. The glommio executor only runs the ready tasks in
//! order. It never sleeps, because [`drive`] is always ready and nothing preempts it. It therefore never processes its
//! own timers or wake-ups from other threads: a task must use [`Uring::sleep`] and the [`RemoteWaker`] instead.

use crate::host::glommio::conn::Conn;
use crate::host::glommio::remote_waker::RemoteWaker;
use crate::host::glommio::{GlommioHost, RECEIVE_BUFFERS};
use crate::host::scheduler::{CoreIo, CoreScheduler};
use crate::sys::clock;
use ringkv_storage::disk::uring::driver::{Uring, UringError};
use ringkv_storage::disk::uring::provided::ProvidedBuffers;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::time::Duration;

/// Maximum time for which a core parks. The kernel's timeout omits a suspension of the machine, and deadlines do not.
const PARK_MAX: Duration = Duration::from_secs(1);

/// The I/O state shared by all stores of one core.
pub(super) struct Reactor {
    pub uring: Uring,
    /// The provided buffers for socket receives.
    pub buffers: ProvidedBuffers,
    /// Delivers wake-ups from other threads.
    pub remote_waker: RemoteWaker,
    pub scheduler: Rc<CoreScheduler>,
    stores: RefCell<Vec<Weak<GlommioHost>>>,
    /// Connections with bytes to send, in the order in which they first queued bytes.
    dirty: RefCell<Vec<Rc<Conn>>>,
    /// Connections whose receive has found no free buffer, the oldest first.
    awaiting_buffers: RefCell<VecDeque<Weak<Conn>>>,
    stopped: Cell<bool>,
    /// Whether a task has run since the last iteration, and so may have more work.
    made_progress: Cell<bool>,
    spin_ns: u64,
}

impl Reactor {
    pub fn new(uring: Uring, buffers: ProvidedBuffers, remote_waker: RemoteWaker, spin: Duration) -> Reactor {
        Reactor {
            uring,
            buffers,
            remote_waker,
            scheduler: CoreScheduler::new(),
            stores: RefCell::default(),
            dirty: RefCell::default(),
            awaiting_buffers: RefCell::default(),
            stopped: Cell::new(false),
            made_progress: Cell::new(false),
            spin_ns: spin.as_nanos() as u64,
        }
    }

    pub fn add_store(&self, store: &Rc<GlommioHost>) {
        self.stores.borrow_mut().push(Rc::downgrade(store));
    }

    /// Runs `task`, and records each poll, so that the core does not park while that task or one that it woke is ready.
    ///
    /// The task ends early once the reactor has stopped, because the executor returns only when no task is ready.
    pub async fn track(self: Rc<Self>, task: impl Future<Output = ()>) {
        let mut task = std::pin::pin!(task);
        poll_fn(|cx| {
            if self.stopped.get() {
                return Poll::Ready(());
            }
            self.made_progress.set(true);
            task.as_mut().poll(cx)
        })
        .await
    }

    /// Schedules the connection's queued bytes to be sent in the next iteration.
    pub fn mark_dirty(&self, conn: Rc<Conn>) {
        self.dirty.borrow_mut().push(conn);
    }

    /// Queues a connection whose receive has found no free buffer.
    pub fn await_buffer(&self, conn: &Rc<Conn>) {
        self.awaiting_buffers.borrow_mut().push_back(Rc::downgrade(conn));
        self.made_progress.set(true);
    }

    /// Retries as many receives as there are buffers. If thousands retried at once, most would fail again in each
    /// iteration, which takes quadratic time.
    fn retry_receives(&self) {
        for _ in 0..RECEIVE_BUFFERS {
            let Some(conn) = self.awaiting_buffers.borrow_mut().pop_front() else { return };
            self.made_progress.set(true);
            conn.upgrade().iter().for_each(Conn::retry_receive);
        }
    }

    /// Stops the driver and all tasks.
    pub fn stop(&self) {
        self.stopped.set(true);
    }

    fn flush(&self) {
        for conn in self.dirty.borrow_mut().drain(..) {
            // A connection that fails here wakes its store, and submits nothing.
            self.made_progress.set(true);
            conn.flush();
        }
    }

    /// Iterates over the stores that have not exited. Called several times per iteration, so it does not allocate.
    fn live_stores(&self) -> impl Iterator<Item = Rc<GlommioHost>> {
        let count = self.stores.borrow().len();
        (0..count).filter_map(|at| self.stores.borrow()[at].upgrade()).filter(|store| !store.closed.get())
    }

    fn wake_due(&self, now_ns: u64) -> usize {
        self.live_stores().filter(|store| store.wake_if_due(now_ns)).count()
    }

    /// Returns the time until the next deadline of a store, up to [`PARK_MAX`].
    fn park_timeout(&self, now_ns: u64) -> Duration {
        let deadline_ns = self.live_stores().map(|store| store.deadline_ns.get()).min().unwrap_or(u64::MAX);
        Duration::from_nanos(deadline_ns.saturating_sub(now_ns)).min(PARK_MAX)
    }
}

impl CoreIo for Reactor {
    fn has_input(&self) -> bool {
        self.uring.has_task_work() || self.live_stores().any(|store| store.table.event_bytes() > 0)
    }

    fn submit(&self) {
        // Several connections share one system call instead.
        if let [conn] = &self.dirty.borrow()[..] {
            conn.send_directly();
        }
        self.flush();
        self.uring.submit();
    }
}

/// Drives io_uring until [`Reactor::stop`], then drains it. After an error, no further operation completes.
pub(super) async fn drive(reactor: &Reactor) -> Result<(), UringError> {
    let executor = glommio::executor();
    let mut busy_ns = 0;
    while !reactor.stopped.get() {
        reactor.flush();
        reactor.retry_receives();
        let polled = reactor.uring.poll()?;
        // A completed send has queued the connection's next one, which must not wait for a whole stretch.
        reactor.uring.submit();
        let mut now_ns = clock::boot_ns();
        reactor.scheduler.end_stretch(now_ns);
        let woken = reactor.wake_due(now_ns);
        let has_waiting = reactor.scheduler.has_waiting();
        if has_waiting {
            reactor.scheduler.wake_waiting();
        }
        // The executor runs tasks in the order of their wake-ups. If none has run since the last yield, none is ready.
        if reactor.made_progress.take() || !polled.is_idle() || woken > 0 || has_waiting {
            busy_ns = now_ns;
        } else if now_ns - busy_ns >= reactor.spin_ns {
            debug_assert!(reactor.dirty.borrow().is_empty(), "a core must not park with unsent bytes");
            reactor.uring.wait_timeout(reactor.park_timeout(now_ns))?;
            now_ns = clock::boot_ns();
        }
        reactor.scheduler.begin_stretch(now_ns);
        executor.yield_now().await;
    }
    reactor.uring.shutdown()
}
