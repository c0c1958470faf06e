//! One thread's turns: futures that wait for its disk are asked again when something happened.

use crate::db::background::{sleep, yield_now};
use crate::disk::uring::driver::Uring;
use crate::error::{DiskError, StorageError};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// While something is in flight, the mailbox is looked at so often.
const IO_WAIT_TIMEOUT: Duration = Duration::from_millis(1);
/// When nothing is, and nobody has to look around more often.
pub(super) const PARK_TIMEOUT: Duration = Duration::from_millis(50);

/// What a thread that leaves time to others rests for each second that it works, s.
const SLEEP_RATIO: f64 = 0.6;
/// It rests for so long at least, since a shorter sleep takes longer than it says, and no longer at once: others may wait for what comes next.
const SLEEP_MIN: Duration = Duration::from_micros(500);
const SLEEP_MAX: Duration = Duration::from_millis(2);

/// Tells that a future wants to be asked again.
struct ThreadWaker {
    woken: AtomicBool,
    thread: Thread,
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<ThreadWaker>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<ThreadWaker>) {
        // From this thread most of the time: nobody sleeps then.
        if !self.woken.swap(true, Ordering::AcqRel) && thread::current().id() != self.thread.id() {
            self.thread.unpark();
        }
    }
}

/// The turns of the thread that made it.
pub(crate) struct LocalExecutor {
    uring: Option<Uring>,
    thread_waker: Arc<ThreadWaker>,
    pub waker: Waker,
    pub duty_cycle: DutyCycle,
    /// Since when it works, and what it has not rested yet.
    busy_since: Cell<Instant>,
    sleep_debt: Cell<Duration>,
}

/// Whether threads that always have something to do leave some of the time free. A container or a virtual machine that has used up its time
/// stands still, with all who write there, until it is given more: up to a tenth of a second.
#[derive(Clone, Default)]
pub(crate) struct DutyCycle(Arc<AtomicBool>);

impl DutyCycle {
    pub fn set(&self, enabled: bool) {
        self.0.store(enabled, Ordering::Relaxed);
    }
}

impl LocalExecutor {
    /// Of this thread, with its ring when it has one.
    pub fn new(uring: Option<Uring>, duty_cycle: DutyCycle) -> LocalExecutor {
        let thread_waker = Arc::new(ThreadWaker { woken: AtomicBool::new(true), thread: thread::current() });
        let (busy_since, sleep_debt) = (Cell::new(Instant::now()), Cell::default());
        LocalExecutor { uring, waker: thread_waker.clone().into(), thread_waker, duty_cycle, busy_since, sleep_debt }
    }

    /// Whether a future wants to be asked again since this was last asked.
    pub fn take_woken(&self) -> bool {
        self.thread_waker.woken.swap(false, Ordering::AcqRel)
    }

    /// Hands out what completed. When nobody wants to be asked, sleeps until something may have happened, and for `park` at most; jobs are
    /// not heard of while the disk works, for a moment at most.
    pub fn poll_io(&self, timeout: Duration) -> Result<(), StorageError> {
        let io_error = |error| DiskError::io("", "turn the ring", std::io::Error::other(error));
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

    /// Lets others have the processor, after so much work.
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
            // A writer that wakes beside a busy thread waits for its next tick else, which is up to 4 ms.
            None => yield_now(),
        }
    }
}

/// Of rest that is owed, what is due now, and what is left for later.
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
        assert_eq!(split_sleep_debt(us(499)), (None, us(499)), "it goes on with the next work");
        assert_eq!(split_sleep_debt(us(700)), (Some(us(700)), us(0)));
        assert_eq!(split_sleep_debt(us(3_000)), (Some(us(2_000)), us(1_000)), "others hear of it in between");
        assert_eq!(
            split_sleep_debt(us(90_000)),
            (Some(us(2_000)), us(2_000)),
            "it stood still itself: that is no work to rest from"
        );
    }
}
