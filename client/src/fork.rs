//! Fork detection, and containers that keep a child process away from the state of its parent.
//!
//! A child inherits the client's ID, its sockets and its runtime's epoll instance, but none of the threads. Locks may
//! stay locked forever. A child that reads a socket takes the parent's replies, and a child that drops one removes it
//! from the epoll instance that the parent still uses. The child therefore neither uses nor drops what it inherits.

#![expect(unsafe_code, reason = "registers a fork handler, and skips destructors in the child")]

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

/// Rises in the child at every `fork`. Unlike a process ID, it takes no system call to read and is never reused.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Tells a process from its ancestors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Process(u64);

impl Process {
    pub fn current() -> Process {
        #[cfg(unix)]
        Process::count_forks();
        Process(FORKS.load(Ordering::Relaxed))
    }

    #[cfg(unix)]
    fn count_forks() {
        use std::sync::atomic::AtomicBool;

        extern "C" fn count_fork() {
            FORKS.fetch_add(1, Ordering::Relaxed);
        }
        // A `Once` could be inherited half done. Threads that race here register twice, which is harmless.
        static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
        if !IS_REGISTERED.load(Ordering::Acquire) {
            // SAFETY: the handler only increments an atomic, which is async-signal-safe.
            let status = unsafe { libc::pthread_atfork(None, None, Some(count_fork)) };
            IS_REGISTERED.store(status == 0, Ordering::Release);
        }
    }

    /// Returns false in a descendant of this process.
    #[inline]
    pub fn is_current(self) -> bool {
        self.0 == FORKS.load(Ordering::Relaxed)
    }
}

/// A value that only the process that created it can reach. Other processes leak it.
pub(crate) struct ProcessLocal<T> {
    owner: Process,
    value: ManuallyDrop<T>,
}

impl<T> ProcessLocal<T> {
    pub fn new(value: T) -> ProcessLocal<T> {
        ProcessLocal { owner: Process::current(), value: ManuallyDrop::new(value) }
    }

    #[inline]
    pub fn get(&self) -> Option<&T> {
        self.owner.is_current().then_some(&self.value)
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.owner.is_current() {
            // SAFETY: nothing uses the value after its container's destructor.
            unsafe { ManuallyDrop::drop(&mut self.value) };
        }
    }
}

/// In another process, the future never makes progress.
impl<F: Future + Unpin> Future for ProcessLocal<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if self.owner.is_current() { Pin::new(&mut *self.value).poll(cx) } else { Poll::Pending }
    }
}

/// A cell that each process initializes for itself. It is a list with one link per ancestor that has used the cell.
pub(crate) struct PerProcess<T>(OnceLock<Box<(ProcessLocal<T>, PerProcess<T>)>>);

impl<T> PerProcess<T> {
    pub const fn new() -> PerProcess<T> {
        PerProcess(OnceLock::new())
    }

    /// Returns this process's value, and calls `init` if there is none. Of racing threads, one keeps its value.
    pub fn get_or_try_init<E>(&self, init: impl Fn() -> Result<T, E>) -> Result<&T, E> {
        let mut cell = self;
        loop {
            match cell.0.get().map(|link| (link.0.get(), &link.1)) {
                Some((Some(value), _)) => return Ok(value),
                Some((None, next)) => cell = next,
                // `init` runs outside the cell's lock, which a fork would otherwise leave locked.
                None => drop(cell.0.set(Box::new((ProcessLocal::new(init()?), PerProcess::new())))),
            }
        }
    }
}
