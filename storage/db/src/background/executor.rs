//! Minimal single-threaded executor for a background thread.
//!
//! It provides a waker, drives the thread's io_uring instance, and parks when there is no work. The caller polls the
//! futures.

use ringkv_storage::disk::uring::driver::Uring;
use ringkv_storage::error::{DiskError, StorageError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

/// Maximum wait for an I/O completion, which bounds how late a new job is noticed.
const IO_WAIT_TIMEOUT: Duration = Duration::from_millis(1);
/// Default park timeout when no I/O is in flight.
pub(super) const PARK_TIMEOUT: Duration = Duration::from_millis(50);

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
}

impl LocalExecutor {
    /// Creates the executor of the current thread. `uring` is the thread's io_uring instance, if it has one.
    pub fn new(uring: Option<Uring>) -> LocalExecutor {
        let thread_waker = Arc::new(ThreadWaker { woken: AtomicBool::new(true), thread: thread::current() });
        LocalExecutor { uring, waker: thread_waker.clone().into(), thread_waker }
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
            // Without a yield, a writer that wakes on this CPU waits for the next scheduler tick, up to 4 ms.
            thread::yield_now();
        }
        Ok(())
    }
}
