//! The reactor of a glommio core: the task that drives io_uring and decides when the core sleeps.
//!
//! Each iteration of [`drive`] submits queued sends, processes completions, wakes the stores whose deadline has passed,
//! and yields to the other tasks. An idle core first busy-polls for the configured spin time. If all stores are
//! waiting, it then parks in `io_uring_enter`. Otherwise it sleeps in the executor, on io_uring's eventfd.

use crate::host::glommio::GlommioHost;
use crate::host::glommio::conn::Conn;
use crate::host::glommio::eventfd::EventFdWaiter;
use crate::host::glommio::remote_waker::RemoteWaker;
use crate::sys::clock;
use glommio::timer::Timer;
use ringkv_storage::disk::uring::driver::{Uring, UringError};
use ringkv_storage::disk::uring::provided::ProvidedBuffers;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The number of staggered periodic timers that work around a lost wake-up in glommio.
///
/// The executor can go to sleep with runnable tasks. A preemption request (its timer, or a wake-up from another thread)
/// that arrives between its kernel poll and its first task makes it conclude that it is idle. It then sleeps until the
/// next event, and these timers bound that time. One timer is not enough, because its own task may be the one that is
/// overlooked.
const GUARD_TIMERS: u32 = 3;
const GUARD_PERIOD: Duration = Duration::from_millis(150);

/// Maximum time for which a core parks in its own io_uring instance.
///
/// Parking takes one system call, and all events that the stores wait for arrive there. Meanwhile the executor's timers
/// wait for its preemption timer, as on a busy core. The core sleeps in the executor only while a store starts or
/// stops. That takes about 12 system calls and can oversleep (see `GUARD_TIMERS`).
const PARK_MAX: Duration = Duration::from_millis(50);

/// The I/O state shared by all stores of one core.
pub(super) struct Reactor {
    pub uring: Uring,
    /// The provided buffers for socket receives.
    pub buffers: ProvidedBuffers,
    /// Delivers wake-ups from other threads.
    pub remote_waker: RemoteWaker,
    stores: RefCell<Vec<Weak<GlommioHost>>>,
    /// Connections with bytes to send, in the order in which they first queued bytes.
    dirty: RefCell<Vec<Rc<Conn>>>,
    /// The driver task's waker while it is in `sleep`. `notified` tells it to wake up.
    driver: Cell<Option<Waker>>,
    notified: Cell<bool>,
    /// The time at which the sleeping driver wakes by itself, or 0 while it is awake.
    asleep_until_ns: Cell<u64>,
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
            stores: RefCell::default(),
            dirty: RefCell::default(),
            driver: Cell::new(None),
            notified: Cell::new(false),
            asleep_until_ns: Cell::new(0),
            stopped: Cell::new(false),
            made_progress: Cell::new(false),
            spin_ns: spin.as_nanos() as u64,
        }
    }

    pub fn add_store(&self, store: &Rc<GlommioHost>) {
        self.stores.borrow_mut().push(Rc::downgrade(store));
    }

    /// Runs `task`, and records each poll, so that the core does not park while that task or one that it woke is ready.
    pub async fn track<T>(self: Rc<Self>, task: impl Future<Output = T>) -> T {
        let mut task = std::pin::pin!(task);
        poll_fn(|cx| {
            self.made_progress.set(true);
            task.as_mut().poll(cx)
        })
        .await
    }

    /// Schedules the connection's queued bytes to be sent in the next iteration.
    pub fn mark_dirty(&self, conn: Rc<Conn>) {
        self.dirty.borrow_mut().push(conn);
        self.notify();
    }

    /// Wakes the driver if it would otherwise sleep past a store's deadline `until_ns`.
    pub fn register_deadline(&self, until_ns: u64) {
        if until_ns < self.asleep_until_ns.get() {
            self.notify();
        }
    }

    /// Stops the driver after its current iteration.
    pub fn stop(&self) {
        self.stopped.set(true);
        self.notify();
    }

    fn notify(&self) {
        if let Some(driver) = self.driver.take() {
            self.notified.set(true);
            driver.wake();
        }
    }

    fn flush(&self) {
        self.dirty.borrow_mut().drain(..).for_each(|conn| conn.flush());
    }

    /// Iterates over the stores that have not exited. Called several times per iteration, so it does not allocate.
    fn live_stores(&self) -> impl Iterator<Item = Rc<GlommioHost>> {
        let count = self.stores.borrow().len();
        (0..count).filter_map(|at| self.stores.borrow()[at].upgrade()).filter(|store| !store.closed.get())
    }

    fn wake_due(&self, now_ns: u64) -> usize {
        self.live_stores().filter(|store| store.wake_if_due(now_ns)).count()
    }

    /// Returns how long the core may park, or `None` if sends are queued or a store is due or not in `wait`.
    fn park_timeout(&self, now_ns: u64) -> Option<Duration> {
        let free = !self.stopped.get() && self.dirty.borrow().is_empty();
        let waiting = free && self.live_stores().all(|store| store.table.has_waiter());
        let left = Duration::from_nanos(self.next_deadline_ns().saturating_sub(now_ns));
        waiting.then_some(left.min(PARK_MAX)).filter(|left| !left.is_zero())
    }

    fn next_deadline_ns(&self) -> u64 {
        self.live_stores().map(|store| store.deadline_ns.get()).min().unwrap_or(u64::MAX)
    }

    /// Sleeps in the executor until io_uring has completions, a task has new work, or a store's deadline passes.
    async fn sleep(&self, eventfd_waiter: &mut EventFdWaiter) {
        let until_ns = self.next_deadline_ns();
        let left = until_ns.saturating_sub(clock::boot_ns());
        let mut timer = (until_ns != u64::MAX).then(|| Timer::new(Duration::from_nanos(left)));
        if self.stopped.get() || !self.dirty.borrow().is_empty() {
            return;
        }
        self.asleep_until_ns.set(until_ns);
        self.notified.set(false);
        poll_fn(|cx: &mut Context<'_>| {
            self.driver.set(Some(cx.waker().clone()));
            let ready = self.notified.get()
                || self.uring.poll_pushed(cx).is_ready()
                || eventfd_waiter.poll(cx).is_ready()
                || timer.as_mut().is_some_and(|timer| Pin::new(timer).poll(cx).is_ready());
            if ready { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        self.asleep_until_ns.set(0);
        self.driver.set(None);
    }
}

/// Drives io_uring until [`Reactor::stop`], then drains it. After an error, no further operation completes.
pub(super) async fn drive(reactor: Rc<Reactor>) -> Result<(), UringError> {
    let eventfd = reactor.uring.eventfd().map_err(UringError::Enter)?;
    let mut eventfd_waiter = EventFdWaiter::new(eventfd);
    for guard in 0..GUARD_TIMERS {
        glommio::spawn_local(guard_timer(GUARD_PERIOD * guard / GUARD_TIMERS, Rc::downgrade(&reactor))).detach();
    }
    let executor = glommio::executor();
    let mut busy_ns = 0;
    while !reactor.stopped.get() {
        reactor.flush();
        let polled = reactor.uring.poll()?;
        let now_ns = clock::boot_ns();
        let woken = reactor.wake_due(now_ns);
        // The executor runs tasks in the order of their wake-ups. If none has run since the last yield, none is ready.
        if reactor.made_progress.take() || !polled.is_idle() || woken > 0 {
            busy_ns = now_ns;
        } else if now_ns - busy_ns >= reactor.spin_ns {
            if let Some(limit) = reactor.park_timeout(now_ns) {
                // Usual case: all stores are waiting, so block the whole thread in io_uring.
                reactor.uring.wait_timeout(limit)?;
            } else {
                // Otherwise sleep in the executor, which keeps its timers and other tasks running.
                if reactor.uring.arm()?.is_idle() {
                    reactor.sleep(&mut eventfd_waiter).await;
                }
                reactor.uring.disarm();
            }
        }
        executor.yield_now().await;
    }
    reactor.uring.shutdown()
}

/// Keeps one periodic timer in the executor for as long as the reactor exists. See `GUARD_TIMERS`.
async fn guard_timer(delay: Duration, reactor: Weak<Reactor>) {
    glommio::timer::sleep(delay).await;
    while reactor.strong_count() > 0 {
        glommio::timer::sleep(GUARD_PERIOD).await;
    }
}
