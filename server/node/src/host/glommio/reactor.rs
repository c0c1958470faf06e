//! The turn of a core: submit and run the ring's work, wake who has something to do, yield to them, and sleep when nobody has.

use crate::host::glommio::Inner;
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

/// glommio's executor can go to sleep with tasks ready to run: whatever asks for preemption (its preemption timer, another
/// thread's wake-up) between its look at the kernel and its first task makes it believe that there was nothing to do. It
/// then sleeps until the next event. So there is always a next event: timers at these intervals, several, because the one
/// that just fired may be the task that is overlooked.
const GUARD_TIMERS: u32 = 3;
const GUARD_PERIOD: Duration = Duration::from_millis(150);

/// A core whose stores wait sleeps in its own ring, for at most so long: what they wait for comes from there, and one system call does
/// it. The executor's timers wait for its preemption timer meanwhile, as they do on a busy core. Only while a store begins or ends does the
/// core sleep the executor's way: a dozen system calls, and now and then too long (see above).
const PARK_MAX: Duration = Duration::from_millis(5);
/// Stores that share a processor let things gather for so long at most: a write takes about three turns of its leader and two of a follower.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(1);
/// Turns in a row in which nobody had anything to do before a nap. One lets those run whom the last one woke. (Who opens or hands on a
/// connection is not watched as stores and their jobs are: what such tasks wake in turn is rarely more than two steps away.)
const IDLE_POLLS_BEFORE_PARK: u32 = 4;

/// What the stores of one core share.
pub(super) struct Reactor {
    pub uring: Uring,
    /// Where sockets are received into.
    pub buffers: ProvidedBuffers,
    /// By which other threads are heard.
    pub remote_waker: RemoteWaker,
    stores: RefCell<Vec<Weak<Inner>>>,
    /// Connections with bytes to send, in the order of their first.
    dirty: RefCell<Vec<Rc<Conn>>>,
    /// The driver, asleep, and whether it is to wake.
    driver: Cell<Option<Waker>>,
    notified: Cell<bool>,
    /// When it will wake by itself; 0 while it is awake.
    asleep_until_ns: Cell<u64>,
    stopped: Cell<bool>,
    /// A store or one of its jobs has run since the last turn: it may want to go on.
    pub made_progress: Cell<bool>,
    spin_ns: u64,
    /// Others want this core's processor too: it gives way when its stores say so.
    shares_cpu: bool,
}

impl Reactor {
    pub fn new(
        uring: Uring,
        buffers: ProvidedBuffers,
        remote_waker: RemoteWaker,
        spin: Duration,
        shares_cpu: bool,
    ) -> Reactor {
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
            shares_cpu: shares_cpu && spin.is_zero(),
        }
    }

    pub fn add_store(&self, store: &Rc<Inner>) {
        self.stores.borrow_mut().push(Rc::downgrade(store));
    }

    /// The connection's bytes leave with the next turn.
    pub fn mark_dirty(&self, conn: Rc<Conn>) {
        self.dirty.borrow_mut().push(conn);
        self.notify();
    }

    /// A store waits until then.
    pub fn register_deadline(&self, until_ns: u64) {
        if until_ns < self.asleep_until_ns.get() {
            self.notify();
        }
    }

    /// Ends the driver after its present turn.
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

    fn flush(&self) -> usize {
        let dirty = std::mem::take(&mut *self.dirty.borrow_mut());
        dirty.iter().for_each(Conn::flush);
        dirty.len()
    }

    /// The stores that have not ended. Asked several times a turn.
    fn live_stores(&self) -> impl Iterator<Item = Rc<Inner>> {
        let count = self.stores.borrow().len();
        (0..count).filter_map(|at| self.stores.borrow()[at].upgrade()).filter(|store| !store.closed.get())
    }

    fn wake_due(&self, now_ns: u64) -> usize {
        self.live_stores().filter(|store| store.wake_if_due(now_ns)).count()
    }

    /// How long the core may nap: not at all while a store is at work on something else than waiting.
    fn park_timeout(&self, now_ns: u64) -> Option<Duration> {
        let free = !self.stopped.get() && self.dirty.borrow().is_empty();
        let waiting = free && self.live_stores().all(|store| store.is_waiting());
        let left = Duration::from_nanos(self.next_deadline_ns().saturating_sub(now_ns));
        waiting.then_some(left.min(PARK_MAX)).filter(|left| !left.is_zero())
    }

    /// Lets what comes in gather, for at most so long, when no store is in a hurry. Returns how long it took.
    fn delay_for_batching(&self, limit: Duration) -> Duration {
        let (mut delay_ns, mut urgent) = (0, !self.shares_cpu);
        for store in self.live_stores() {
            urgent |= store.batch_delay_ns.get().is_none();
            delay_ns = delay_ns.max(store.batch_delay_ns.get().unwrap_or(0));
            store.batch_delay_ns.set(store.batch_delay_ns.get().and(Some(0)));
        }
        let delay = Duration::from_nanos(delay_ns).min(BATCH_DELAY_MAX).min(limit);
        if urgent || delay.is_zero() {
            return Duration::ZERO;
        }
        let start_ns = clock::now().boot_ns;
        std::thread::sleep(delay);
        self.live_stores().for_each(|store| store.batching.set(true));
        Duration::from_nanos(clock::now().boot_ns - start_ns)
    }

    fn next_deadline_ns(&self) -> u64 {
        self.live_stores().map(|store| store.wait_deadline_ns()).min().unwrap_or(u64::MAX)
    }

    /// Sleeps until the ring has completions, somebody has work for it, or a store's time has come.
    async fn sleep(&self, eventfd_waiter: &mut EventFdWaiter) {
        let until_ns = self.next_deadline_ns();
        let left = until_ns.saturating_sub(clock::now().boot_ns);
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

/// Drives the ring until [`Core::end`], then empties it. An error means that no operation will complete any more.
pub(super) async fn drive(reactor: Rc<Reactor>) -> Result<(), UringError> {
    let eventfd = reactor.uring.eventfd().map_err(UringError::Enter)?;
    let mut eventfd_waiter = EventFdWaiter::new(eventfd);
    for guard in 0..GUARD_TIMERS {
        glommio::spawn_local(guard_timer(GUARD_PERIOD * guard / GUARD_TIMERS, Rc::downgrade(&reactor))).detach();
    }
    let executor = glommio::executor();
    let (mut idle_since, mut idle_polls) = (None, 0);
    while !reactor.stopped.get() {
        let flushed = reactor.flush();
        let polled = reactor.uring.poll()?;
        let now_ns = clock::now().boot_ns;
        let woken = reactor.wake_due(now_ns);
        let made_progress = reactor.made_progress.take();
        let busy = !polled.is_idle() || flushed > 0 || woken > 0 || made_progress;
        if busy {
            (idle_since, idle_polls) = (None, 0);
        } else if let Some(since) = idle_since
            && now_ns - since >= reactor.spin_ns
        {
            idle_polls += 1;
            if idle_polls < IDLE_POLLS_BEFORE_PARK {
                executor.yield_now().await;
                continue;
            }
            if let Some(limit) = reactor.park_timeout(now_ns) {
                reactor.uring.wait_timeout(limit.saturating_sub(reactor.delay_for_batching(limit)))?;
                (idle_since, idle_polls) = (None, 0);
                executor.yield_now().await;
                continue;
            }
            if reactor.uring.arm()?.is_idle() {
                reactor.sleep(&mut eventfd_waiter).await;
            }
            reactor.uring.disarm();
            (idle_since, idle_polls) = (None, 0);
            continue;
        } else {
            // Idle, but those woken in this turn have not run yet.
            idle_since = idle_since.or(Some(now_ns));
        }
        executor.yield_now().await;
    }
    reactor.uring.shutdown()
}

/// Keeps a timer in the executor while the core lives.
async fn guard_timer(delay: Duration, reactor: Weak<Reactor>) {
    glommio::timer::sleep(delay).await;
    while reactor.strong_count() > 0 {
        glommio::timer::sleep(GUARD_PERIOD).await;
    }
}
