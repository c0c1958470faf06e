//! Futures side by side on one thread, over one ring: as a host runs them, without a host.

use crate::environment::thread_cpu;
use ringkv_storage::disk::uring::driver::Uring;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// Set when a future may go on.
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl WakeFlag {
    fn new() -> Arc<WakeFlag> {
        Arc::new(WakeFlag(AtomicBool::new(true)))
    }
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
    /// Polls `future` if it is awake.
    fn poll<T>(self: &Arc<Self>, waker: &Waker, future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
        if !self.is_set() || !self.0.swap(false, Ordering::Relaxed) {
            return Poll::Pending;
        }
        future.poll(&mut Context::from_waker(waker))
    }
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<WakeFlag>,
    waker: Waker,
    /// Where its CPU time is added up, when somebody asks for it.
    cpu: Option<Rc<Cell<Duration>>>,
}

impl Task {
    fn poll(&mut self) -> Poll<()> {
        let Some(cpu) = &self.cpu else { return self.woken.poll(&self.waker, self.future.as_mut()) };
        if !self.woken.is_set() {
            return Poll::Pending;
        }
        let before = thread_cpu();
        let polled = self.woken.poll(&self.waker, self.future.as_mut());
        cpu.set(cpu.get() + (thread_cpu() - before));
        polled
    }
}

/// The tasks of a thread and the ring that wakes them. Clones are the same.
#[derive(Clone)]
pub struct Executor {
    uring: Uring,
    tasks: Rc<RefCell<Vec<Task>>>,
}

impl Executor {
    /// None yet.
    pub fn new(uring: Uring) -> Executor {
        Executor { uring, tasks: Rc::default() }
    }

    /// Adds one; it runs when somebody turns.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.add(None, future);
    }

    /// Adds one whose CPU time is added to `cpu`.
    pub fn spawn_metered(&self, cpu: &Rc<Cell<Duration>>, future: impl Future<Output = ()> + 'static) {
        self.add(Some(cpu.clone()), future);
    }

    fn add(&self, cpu: Option<Rc<Cell<Duration>>>, future: impl Future<Output = ()> + 'static) {
        let woken = WakeFlag::new();
        let waker = Waker::from(woken.clone());
        self.tasks.borrow_mut().push(Task { future: Box::pin(future), woken, waker, cpu });
    }

    /// Lets each that is awake go on once, then hands out completions; never waits.
    pub fn poll(&self) {
        self.poll_tasks();
        self.poll_uring();
    }

    /// As [`Tasks::turn`]; sleeps until something completes when nobody can go on.
    pub fn poll_blocking(&self) {
        self.poll_tasks();
        if !self.tasks.borrow().is_empty() {
            self.poll_or_park(false);
        }
    }

    /// As [`Tasks::turn`]; sleeps for at most `limit`, or until something completes, when nobody can go on.
    pub fn poll_timeout(&self, limit: Duration) {
        self.poll_tasks();
        if self.any_woken() {
            self.poll_uring();
        } else if self.uring.in_flight() > 0 {
            self.uring.poll().and_then(|_| self.uring.wait_timeout(limit)).expect("the ring works");
        } else {
            std::thread::sleep(limit);
        }
    }

    /// Turns until none is left.
    pub fn run(&self) {
        self.run_spinning(Duration::ZERO);
    }

    /// The same; looks for completions for so long before each sleep, as a core that was given a time to spin does.
    pub fn run_spinning(&self, limit: Duration) {
        loop {
            self.poll_tasks();
            if self.tasks.borrow().is_empty() {
                return;
            }
            self.spin(limit);
            self.poll_or_park(false);
        }
    }

    /// Until somebody is awake, for so long at most.
    fn spin(&self, limit: Duration) {
        let started = Instant::now();
        while !self.any_woken() && started.elapsed() < limit {
            self.poll_uring();
        }
    }

    /// Runs a future to its end, and the tasks beside it.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let (woken, mut future) = (WakeFlag::new(), pin!(future));
        let waker = Waker::from(woken.clone());
        loop {
            if let Poll::Ready(output) = woken.poll(&waker, future.as_mut()) {
                return output;
            }
            self.poll_tasks();
            self.poll_or_park(woken.is_set());
        }
    }

    /// Hands out completions; sleeps until there are some when nobody is awake.
    ///
    /// # Panics
    /// When nobody is awake and nothing is in flight: somebody waits for what never comes.
    fn poll_or_park(&self, woken: bool) {
        if woken || self.any_woken() {
            return self.poll_uring();
        }
        assert!(self.uring.in_flight() > 0, "a task waits for what never comes");
        self.uring.poll_blocking().expect("the ring works");
    }

    fn any_woken(&self) -> bool {
        self.tasks.borrow().iter().any(|task| task.woken.is_set())
    }

    fn poll_uring(&self) {
        self.uring.poll().expect("the ring works");
    }

    /// The list is taken out meanwhile, because a task may add others.
    fn poll_tasks(&self) {
        let mut tasks = self.tasks.take();
        tasks.retain_mut(|task| task.poll().is_pending());
        let spawned = self.tasks.replace(tasks);
        self.tasks.borrow_mut().extend(spawned);
    }
}
