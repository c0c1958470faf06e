//! A call in progress, and the two ways to wait for it.

use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use ringkv::BatchError;
use ringkv::blocking::Client;
use ringkv::internal::binding;

use crate::error::{batch_exception, exception};

/// A blocked thread runs Python's signal handlers at this interval, so that Ctrl-C interrupts it.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// A result that becomes a Python object or an exception once the interpreter is available.
type Reply = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Locks `mutex`. No holder may enter the interpreter, because a thread that is inside may wait for the mutex.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A future of the client. It does nothing until it is waited for, and dropping it cancels it.
#[pyclass(frozen)]
pub struct Call {
    client: Client,
    future: Mutex<Option<BoxFuture<'static, Reply>>>,
}

impl Call {
    /// Wraps a `future` of `client`, whose result passes through `convert`.
    pub fn new<T: Send + 'static, U: for<'py> IntoPyObject<'py>>(
        client: &Client,
        future: impl Future<Output = ringkv::Result<T>> + Send + 'static,
        convert: impl FnOnce(T) -> U + Send + 'static,
    ) -> Call {
        let reply = |result: ringkv::Result<T>| -> Reply {
            Box::new(|py| convert(result.map_err(|error| exception(py, error))?).into_py_any(py))
        };
        Call { client: client.clone(), future: Mutex::new(Some(future.map(reply).boxed())) }
    }

    /// Like [`Call::new`], with one result for each key.
    pub fn batch<T: Send + 'static, U: for<'py> IntoPyObject<'py> + 'static>(
        client: &Client,
        future: impl Future<Output = Result<Vec<T>, BatchError<T>>> + Send + 'static,
        convert: fn(T) -> U,
    ) -> Call {
        let reply = move |result: Result<Vec<T>, BatchError<T>>| -> Reply {
            Box::new(move |py| match result {
                Ok(values) => Vec::from_iter(values.into_iter().map(convert)).into_py_any(py),
                Err(failed) => Err(batch_exception(py, failed, convert)?),
            })
        };
        Call { client: client.clone(), future: Mutex::new(Some(future.map(reply).boxed())) }
    }

    /// Waits for `future` without the interpreter, until the signal handlers are due.
    fn block<F: Future<Output: Send> + Send + Unpin>(
        &self,
        py: Python<'_>,
        future: &mut F,
    ) -> PyResult<Poll<F::Output>> {
        py.detach(|| binding::block_for(&self.client, future, SIGNAL_INTERVAL)).map_err(|error| exception(py, error))
    }

    fn take(&self) -> PyResult<BoxFuture<'static, Reply>> {
        locked(&self.future).take().ok_or_else(|| PyRuntimeError::new_err("the call has ended"))
    }
}

/// Converts a result to Python's `None`. `()` would become an empty tuple.
pub fn none<T>(_: T) -> Option<bool> {
    None
}

#[pymethods]
impl Call {
    /// Blocks until the result, and lets other threads run. An exception from a signal handler cancels the call.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut future = self.take()?;
        loop {
            match self.block(py, &mut future)? {
                Poll::Ready(reply) => return reply(py),
                Poll::Pending => py.check_signals()?,
            }
        }
    }

    /// Like `wait`, but runs the signal handlers before each poll. Their exception thus discards no result that the
    /// call has taken from a stream. The polls must be short, because they keep other threads out.
    fn wait_for_item(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut future = self.take()?;
        let signal = Arc::new(Signal::default());
        let waker = Waker::from(signal.clone());
        loop {
            py.check_signals()?;
            if let Poll::Ready(reply) = future.poll_unpin(&mut Context::from_waker(&waker)) {
                return reply(py);
            }
            let _polls_again_in_any_case = self.block(py, &mut std::pin::pin!(signal.0.notified()))?;
        }
    }

    /// Returns the result in a tuple. After `None`, `wakeups` reports `number` when the next poll is due.
    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, number: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let mut future = self.take()?;
        let waker = Waker::from(Arc::new(Wakeup { queue: wakeups.0.clone(), number }));
        if let Poll::Ready(reply) = future.poll_unpin(&mut Context::from_waker(&waker)) {
            return Ok(Some((reply(py)?,)));
        }
        binding::keep_driving(&self.client).map_err(|error| exception(py, error))?;
        *locked(&self.future) = Some(future);
        Ok(None)
    }

    fn cancel(&self) {
        locked(&self.future).take();
    }
}

/// The waker of a blocked thread.
#[derive(Default)]
struct Signal(tokio::sync::Notify);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// The calls that an event loop should poll again. Its socket is readable while there are any.
#[pyclass(frozen)]
pub struct Wakeups(Arc<Queue>);

struct Queue {
    numbers: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

struct Wakeup {
    queue: Arc<Queue>,
    number: u64,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        let mut numbers = locked(&self.queue.numbers);
        let is_first = numbers.is_empty();
        numbers.push(self.number);
        drop(numbers);
        if is_first {
            let _readable_if_full = (&self.queue.writer).write(&[0]);
        }
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Wakeups> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Wakeups(Arc::new(Queue { numbers: Mutex::default(), reader, writer })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        // The read comes first, or it could consume the byte of a later wakeup.
        let _may_be_empty = (&self.0.reader).read(&mut [0; 16]);
        std::mem::take(&mut locked(&self.0.numbers))
    }
}
