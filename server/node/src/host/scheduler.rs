//! Shares a core between the event loops of its stores and the tasks that yield, on both backends.
//!
//! A *stretch* is the time between two polls of the sockets. An executor would run a slice of every ready task in each,
//! and before a store that has just got input. A task that yields therefore waits here, until the backend has polled
//! and has woken its stores. The waiting tasks then share one [`Quantum`], in round-robin order.
//!
//! **A backend must not sleep while [`CoreScheduler::has_waiting`].** Nothing else wakes those tasks.

mod quantum;
mod stall_meter;

use self::quantum::Quantum;
use self::stall_meter::StallMeter;
use crate::sys::clock;
use ringkv_shard::host::Task;
use ringkv_storage::throttle::scheduler::{Activity, Scheduler};
use ringkv_wire::store_status::Stalls;
use std::cell::{OnceCell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

/// What a backend can do between two polls. The epoll backend can do neither.
pub(super) trait CoreIo {
    /// Returns whether input waits, without a system call.
    fn has_input(&self) -> bool;
    /// Passes the queued output to the kernel.
    fn submit(&self);
}

/// The [`Scheduler`] of one core thread.
pub(super) struct CoreScheduler {
    io: OnceCell<Weak<dyn CoreIo>>,
    quantum: RefCell<Quantum>,
    meter: RefCell<StallMeter>,
    /// The tasks for which this quantum had no time left. They come first in the next.
    skipped: RefCell<Vec<Waker>>,
    /// The tasks that have ended a slice in this stretch.
    yielded: RefCell<Vec<Waker>>,
}

impl CoreScheduler {
    /// Creates the scheduler of the calling thread.
    pub fn new() -> Rc<CoreScheduler> {
        Rc::new(CoreScheduler {
            io: OnceCell::new(),
            quantum: RefCell::default(),
            meter: RefCell::new(StallMeter::new(clock::boot_ns(), clock::thread_cpu_ns())),
            skipped: RefCell::default(),
            yielded: RefCell::default(),
        })
    }

    pub fn attach(&self, io: Weak<impl CoreIo + 'static>) {
        self.io.get_or_init(|| io);
    }

    fn io(&self) -> Option<Rc<dyn CoreIo>> {
        self.io.get()?.upgrade()
    }

    /// Notes that the sockets have just been polled. The time since the last stretch is not measured.
    pub fn begin_stretch(&self, now_ns: u64) {
        self.quantum.borrow_mut().begin_stretch(now_ns);
        self.meter.borrow_mut().begin_stretch(now_ns, clock::thread_cpu_ns);
    }

    pub fn end_stretch(&self, now_ns: u64) {
        self.meter.borrow_mut().end_stretch(now_ns, clock::thread_cpu_ns);
    }

    /// Returns whether a task waits for [`CoreScheduler::wake_waiting`].
    pub fn has_waiting(&self) -> bool {
        !self.yielded.borrow().is_empty() || !self.skipped.borrow().is_empty()
    }

    /// Wakes the waiting tasks, the longest waiting first. Both executors run tasks in the order of their wake-ups.
    pub fn wake_waiting(&self) {
        self.skipped.borrow_mut().drain(..).for_each(Waker::wake);
        self.yielded.borrow_mut().drain(..).for_each(Waker::wake);
    }

    /// Returns whether the tasks should leave the core to the next poll.
    pub fn is_quantum_over(&self) -> bool {
        self.quantum.borrow_mut().is_over(clock::boot_ns(), || self.io().is_some_and(|io| io.has_input()))
    }

    /// Passes the queued output to the kernel, if the backend can do that.
    pub fn submit(&self) {
        if let Some(io) = self.io() {
            Activity::Io.run(|| io.submit());
        }
    }

    /// Wraps `task` so that it keeps its own activity from one poll to the next.
    pub fn measured(self: Rc<Self>, mut task: Task) -> impl Future<Output = ()> {
        let mut activity = Activity::Other;
        poll_fn(move |cx| {
            let outer = self.enter(activity);
            let poll = task.as_mut().poll(cx);
            activity = self.enter(outer);
            poll
        })
    }

    pub fn clear_recent_stalls(&self) {
        self.meter.borrow_mut().clear_recent(clock::boot_ns(), clock::thread_cpu_ns());
    }

    pub fn stalls(&self) -> Stalls {
        self.meter.borrow().report(clock::boot_ns())
    }
}

impl Scheduler for CoreScheduler {
    fn should_yield(&self) -> bool {
        // Each yield costs the epoll backend system calls, so its slices keep their full length.
        self.io.get().is_some() && self.is_quantum_over()
    }

    fn poll_yield(&self, cx: &mut Context<'_>, is_first_poll: bool) -> Poll<()> {
        if is_first_poll {
            self.yielded.borrow_mut().push(cx.waker().clone());
            return Poll::Pending;
        }
        if !self.quantum.borrow().has_begun() {
            // The replies and WAL writes of the stores must not wait for the quantum.
            self.submit();
            self.quantum.borrow_mut().begin(clock::boot_ns());
        } else if self.is_quantum_over() {
            self.skipped.borrow_mut().push(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    fn enter(&self, activity: Activity) -> Activity {
        self.meter.borrow_mut().enter(activity, clock::boot_ns)
    }
}
