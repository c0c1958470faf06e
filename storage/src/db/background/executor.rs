//! Minimal single-threaded executor for a background thread.
//!
//! It provides a waker, drives the thread's io_uring instance, parks when there is no work, and can limit the thread's
//! CPU use with a duty cycle. The caller polls the futures.

use crate::db::background::{sleep, yield_now};
use crate::disk::uring::driver::Uring;
use crate::error::{DiskError, StorageError};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Maximum wait for an I/O completion, which bounds how late a new job is noticed.
const IO_WAIT_TIMEOUT: Duration = Duration::from_millis(1);
/// Default park timeout when no I/O is in flight.
pub(super) const PARK_TIMEOUT: Duration = Duration::from_millis(50);

/// Sleep time per unit of work time while the duty cycle is enabled.
const SLEEP_RATIO: f64 = 0.6;
/// Bounds of one duty-cycle sleep. A shorter sleep would overshoot, and a longer one would delay waiting callers.
const SLEEP_MIN: Duration = Duration::from_micros(500);
const SLEEP_MAX: Duration = Duration::from_millis(2);

/// A waker that sets a flag and unparks the executor's thread.
struct ThreadWaker {
    woken: AtomicBool,
    thread: Thread,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<ThreadWaker>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<ThreadWaker>) {
        // Most wake-ups come from the executor's own thread, which needs no unpark.
        if !self.woken.swap(true, Ordering::AcqRel) && thread::current().id() != self.thread.id() {
            self.thread.unpark();
        }
    }
}

/// The executor of the thread that created it.
pub(crate) struct LocalExecutor {
    uring: Option<Uring>,
    thread_waker: Arc<ThreadWaker>,
    pub waker: Waker,
    pub duty_cycle: DutyCycle,
    /// Start of the current stretch of work. `sleep_debt` is duty-cycle sleep that is still outstanding.
    busy_since: Cell<Instant>,
    sleep_debt: Cell<Duration>,
}

/// A shared switch that makes busy background threads sleep for part of the time.
///
/// A container or virtual machine that exhausts its CPU quota is suspended for up to 100 ms, including its writers.
/// Leaving some CPU time unused avoids that stall.
#[derive(Clone, Default)]
pub(crate) struct DutyCycle(Arc<AtomicBool>);

impl DutyCycle {
    pub fn set(&self, enabled: bool) {
        self.0.store(enabled, Ordering::Relaxed);
    }
}

impl LocalExecutor {
    /// Creates the executor of the current thread. `uring` is the thread's io_uring instance, if it has one.
    pub fn new(uring: Option<Uring>, duty_cycle: DutyCycle) -> LocalExecutor {
        let thread_waker = Arc::new(ThreadWaker { woken: AtomicBool::new(true), thread: thread::current() });
        let (busy_since, sleep_debt) = (Cell::new(Instant::now()), Cell::default());
        LocalExecutor { uring, waker: thread_waker.clone().into(), thread_waker, duty_cycle, busy_since, sleep_debt }
    }

    /// Returns whether the waker has fired since the previous call, and clears the flag.
    pub fn take_woken(&self) -> bool {
        self.thread_waker.woken.swap(false, Ordering::AcqRel)
    }

    /// Dispatches I/O completions. If no future is ready, waits for a completion, a wake-up or `timeout`.
    ///
    /// An unpark does not interrupt a wait on io_uring, so that wait is limited to [`IO_WAIT_TIMEOUT`].
    pub fn poll_io(&self, timeout: Duration) -> Result<(), StorageError> {
        let io_error = |error| DiskError::io("", "poll io_uring", std::io::Error::other(error));
        let worked = self.busy_since.get().elapsed();
        let idle = !self.thread_waker.woken.load(Ordering::Acquire);
        match &self.uring {
            Some(uring) => {
                uring.poll().map_err(io_error)?;
                if idle && !self.thread_waker.woken.load(Ordering::Acquire) {
                    match uring.in_flight() {
                        0 => thread::park_timeout(timeout),
                        _ => drop(uring.wait_timeout(IO_WAIT_TIMEOUT).map_err(io_error)?),
                    }
                }
            }
            None if idle => thread::park_timeout(timeout),
            None => {}
        }
        if !idle {
            self.yield_or_sleep(worked);
        }
        self.busy_since.set(Instant::now());
        Ok(())
    }

    /// Gives up the CPU after `worked` of work: sleeps if the duty cycle requires it, and yields otherwise.
    fn yield_or_sleep(&self, worked: Duration) {
        let debt = if self.duty_cycle.0.load(Ordering::Relaxed) {
            self.sleep_debt.get() + worked.mul_f64(SLEEP_RATIO)
        } else {
            Duration::ZERO
        };
        let (sleep_for, left) = split_sleep_debt(debt);
        self.sleep_debt.set(left);
        match sleep_for {
            Some(duration) => sleep(duration),
            // Without a yield, a writer that wakes on this CPU waits for the next scheduler tick, up to 4 ms.
            None => yield_now(),
        }
    }
}

/// Splits outstanding sleep time into the sleep to take now and the remainder to carry over.
fn split_sleep_debt(debt: Duration) -> (Option<Duration>, Duration) {
    match debt >= SLEEP_MIN {
        true => (Some(debt.min(SLEEP_MAX)), debt.saturating_sub(SLEEP_MAX).min(SLEEP_MAX)),
        false => (None, debt),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleeps_stay_within_bounds() {
        let us = Duration::from_micros;
        assert_eq!(split_sleep_debt(us(499)), (None, us(499)), "a short debt is carried over");
        assert_eq!(split_sleep_debt(us(700)), (Some(us(700)), us(0)));
        assert_eq!(split_sleep_debt(us(3_000)), (Some(us(2_000)), us(1_000)), "a long debt is split");
        assert_eq!(
            split_sleep_debt(us(90_000)),
            (Some(us(2_000)), us(2_000)),
            "a stall of the thread itself must not cause a long sleep"
        );
    }
}
