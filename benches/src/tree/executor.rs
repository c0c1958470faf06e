//! A minimal single-threaded executor over one io_uring. It stands in for the server's I/O backend.

use kvbench::thread_cpu;
use ringkv_storage::disk::uring::driver::Uring;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// A waker that sets a flag.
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
    /// Polls `future` only if it was woken since the last poll. `waker` must be the waker made from `self`.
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
    /// Accumulator for the task's CPU time, if it is metered.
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

/// One thread's tasks and the io_uring that wakes them. Clones share both.
#[derive(Clone)]
pub struct Executor {
    uring: Uring,
    tasks: Rc<RefCell<Vec<Task>>>,
}

impl Executor {
    /// Creates an executor without tasks.
    pub fn new(uring: Uring) -> Executor {
        Executor { uring, tasks: Rc::default() }
    }

    /// Adds a task, which first runs at the next poll.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.add(None, future);
    }

    /// Adds a task whose CPU time accumulates in `cpu`.
    pub fn spawn_metered(&self, cpu: &Rc<Cell<Duration>>, future: impl Future<Output = ()> + 'static) {
        self.add(Some(cpu.clone()), future);
    }

    fn add(&self, cpu: Option<Rc<Cell<Duration>>>, future: impl Future<Output = ()> + 'static) {
        let woken = WakeFlag::new();
        let waker = Waker::from(woken.clone());
        self.tasks.borrow_mut().push(Task { future: Box::pin(future), woken, waker, cpu });
    }

    /// Polls each woken task once, then processes I/O completions. Never blocks.
    pub fn poll(&self) {
        self.poll_tasks();
        self.poll_uring();
    }

    /// Like [`Executor::poll`], but blocks for a completion if tasks remain and none is woken.
    pub fn poll_blocking(&self) {
        self.poll_tasks();
        if !self.tasks.borrow().is_empty() {
            self.poll_or_park(false);
        }
    }

    /// Like [`Executor::poll`], but if no task is woken, blocks until a completion arrives or `limit` has passed.
    pub fn poll_timeout(&self, limit: Duration) {
        self.poll_tasks();
        if self.any_woken() {
            self.poll_uring();
        } else if self.uring.in_flight() > 0 {
            self.uring.poll().and_then(|_| self.uring.wait_timeout(limit)).expect("failed to wait on io_uring");
        } else {
            std::thread::sleep(limit);
        }
    }

    /// Runs until all tasks have finished.
    pub fn run(&self) {
        self.run_spinning(Duration::ZERO);
    }

    /// Like [`Executor::run`], but polls for completions for up to `limit` before each sleep, like kvnode's
    /// `--spin-us`.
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

    /// Polls for completions until a task is woken or `limit` has passed.
    fn spin(&self, limit: Duration) {
        let started = Instant::now();
        while !self.any_woken() && started.elapsed() < limit {
            self.poll_uring();
        }
    }

    /// Runs `future` to completion, concurrently with the spawned tasks.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let woken = WakeFlag::new();
        let mut future = pin!(future);
        let waker = Waker::from(woken.clone());
        loop {
            if let Poll::Ready(output) = woken.poll(&waker, future.as_mut()) {
                return output;
            }
            self.poll_tasks();
            self.poll_or_park(woken.is_set());
        }
    }

    /// Processes completions. Blocks for one unless `woken` is set or a task is woken.
    ///
    /// # Panics
    /// Panics on a deadlock: no task is woken and no I/O is in flight.
    fn poll_or_park(&self, woken: bool) {
        if woken || self.any_woken() {
            return self.poll_uring();
        }
        assert!(self.uring.in_flight() > 0, "deadlock: a task is pending, but no I/O is in flight");
        self.uring.poll_blocking().expect("failed to wait on io_uring");
    }

    fn any_woken(&self) -> bool {
        self.tasks.borrow().iter().any(|task| task.woken.is_set())
    }

    fn poll_uring(&self) {
        self.uring.poll().expect("failed to poll io_uring");
    }

    /// Polls each woken task once. The list is moved out during polling, because a task may spawn others.
    fn poll_tasks(&self) {
        let mut tasks = self.tasks.take();
        tasks.retain_mut(|task| task.poll().is_pending());
        let spawned = self.tasks.replace(tasks);
        self.tasks.borrow_mut().extend(spawned);
    }
}
