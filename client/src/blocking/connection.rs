//! The runtime and the driver behind a blocking client. Each process has its own.

use crate::driver::call_queue::CallSender;
use crate::driver::{self, IoSettings, lock};
use ringkv_session::{Error, SessionConfig};
use std::cell::Cell;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Instant;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Notify, oneshot};
use tokio::task::unconstrained;
use tokio::time::timeout_at;

/// A driver, and the single-threaded tokio runtime that hosts it and its sockets.
pub(super) struct Connection {
    pub calls: CallSender,
    runtime: Arc<OwnedRuntime>,
    /// Keeps the I/O thread running, once a caller has needed one.
    io_thread: Mutex<Option<oneshot::Sender<()>>>,
}

struct OwnedRuntime(Option<Runtime>);

impl OwnedRuntime {
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        match &self.0 {
            Some(runtime) => runtime.block_on(future),
            None => unreachable!("the runtime is taken only on drop"),
        }
    }
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        // A normal shutdown blocks, which would panic if the last clone were dropped in an async task.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// The way in which the current thread can wait for a call.
pub(super) struct Waiter<'a>(Option<&'a OwnedRuntime>);

impl Connection {
    /// Starts a session with a new client ID. It connects during its first call.
    pub fn start(config: SessionConfig, io: IoSettings) -> Result<Connection, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
        let runtime =
            runtime.map_err(|e| Error::Runtime(format!("cannot create a runtime: {e}; check `ulimit -n`")))?;
        // The driver needs no watchdog, because it runs whenever a caller waits.
        let calls = driver::spawn(runtime.handle(), config, io, None);
        Ok(Connection { calls, runtime: Arc::new(OwnedRuntime(Some(runtime))), io_thread: Mutex::default() })
    }

    /// Prepares the current thread to wait. A thread of another tokio runtime must not run this one, so the first such
    /// caller starts an I/O thread.
    pub fn waiter(&self) -> Result<Waiter<'_>, Error> {
        if Handle::try_current().is_err_and(|error| error.is_missing_context()) {
            return Ok(Waiter(Some(&self.runtime)));
        }
        self.start_io_thread().map(|()| Waiter(None))
    }

    pub fn stop_io_thread(&self) {
        lock(&self.io_thread).take();
    }

    /// Starts a thread that runs the driver between calls too, unless there is one.
    pub fn start_io_thread(&self) -> Result<(), Error> {
        let mut io_thread = lock(&self.io_thread);
        if io_thread.is_none() {
            let (keep_running, stopped) = oneshot::channel();
            let runtime = self.runtime.clone();
            let started = thread::Builder::new().name("ringkv-io".into()).spawn(move || runtime.block_on(stopped));
            started.map_err(|error| Error::Runtime(format!("cannot start a thread: {error}; raise `ulimit -u`")))?;
            *io_thread = Some(keep_running);
        }
        Ok(())
    }
}

/// The waker of a blocked thread.
#[derive(Default)]
struct Signal(Notify);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

thread_local! {
    /// The signal of this thread's previous call, which saves the next one an allocation.
    static SPARE_SIGNAL: Cell<Option<Arc<Signal>>> = const { Cell::new(None) };
}

impl Waiter<'_> {
    /// Blocks the thread until `call` completes.
    pub fn block_on<T>(self, call: impl Future<Output = T>) -> T {
        match self.block_until(call, None) {
            Poll::Ready(output) => output,
            Poll::Pending => unreachable!("the wait has no end"),
        }
    }

    /// Blocks the thread until `call` completes, or until `end`, which a thread of another runtime ignores.
    ///
    /// The call is polled outside the runtime, because it may run the application's code, such as the closure of an
    /// update. Inside, that code would stall the driver for all threads, and could not use the client itself.
    pub fn block_until<T>(self, call: impl Future<Output = T>, end: Option<Instant>) -> Poll<T> {
        // A calling task cannot yield here, so its tokio budget must not apply.
        let Some(runtime) = self.0 else { return Poll::Ready(pollster::block_on(unconstrained(call))) };
        let signal = SPARE_SIGNAL.try_with(Cell::take).ok().flatten().unwrap_or_default();
        let mut call = pin!(call);
        let waker = Waker::from(signal.clone());
        loop {
            if let Poll::Ready(output) = call.as_mut().poll(&mut Context::from_waker(&waker)) {
                // A signal that another thread still holds could be locked at a fork.
                drop(waker);
                let _ = SPARE_SIGNAL.try_with(|spare| spare.set(Some(signal).filter(|s| Arc::strong_count(s) == 1)));
                return Poll::Ready(output);
            }
            match end {
                None => runtime.block_on(signal.0.notified()),
                Some(end) if Instant::now() >= end => return Poll::Pending,
                Some(end) => runtime.block_on(async { _ = timeout_at(end.into(), signal.0.notified()).await }),
            }
        }
    }
}
