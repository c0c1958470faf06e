//! One ordinary thread that makes a disk's blocking calls, so that the core's executor never waits in one.
//!
//! The one place in this crate besides `db/driver` that starts a thread; it belongs to the real disks.

use std::future::Future;
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

/// A handle to a helper thread, which ends when its last handle is dropped and its last job is done.
pub struct BlockingThread<J> {
    jobs: Sender<J>,
}

impl<J> Clone for BlockingThread<J> {
    fn clone(&self) -> BlockingThread<J> {
        BlockingThread { jobs: self.jobs.clone() }
    }
}

impl<J: Send + 'static> BlockingThread<J> {
    /// Starts a thread called `name` that runs `work` on the queue of jobs.
    pub fn start(name: &str, work: impl FnOnce(Receiver<J>) + Send + 'static) -> std::io::Result<BlockingThread<J>> {
        let (jobs, queue) = channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || work(queue))?;
        Ok(BlockingThread { jobs })
    }

    /// Queues a job. A job that cannot be queued, because the thread died, is dropped, and its [`Promise`] with it.
    pub fn push(&self, job: J) {
        let _ = self.jobs.send(job);
    }
}

/// The giving end of a value that crosses threads once. Dropped without a value, the taking end gets `None`.
pub struct OneshotSender<T>(Arc<Mutex<Slot<T>>>);

/// The taking end: a future that any executor can drive, because its waker is called from the other thread.
pub struct OneshotReceiver<T>(Arc<Mutex<Slot<T>>>);

struct Slot<T> {
    value: Option<T>,
    closed: bool,
    waker: Option<Waker>,
}

impl<T> std::fmt::Debug for OneshotReceiver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Answer")
    }
}

/// A value to be given by another thread.
pub fn oneshot<T>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let slot = Arc::new(Mutex::new(Slot { value: None, closed: false, waker: None }));
    (OneshotSender(slot.clone()), OneshotReceiver(slot))
}

fn lock<T>(slot: &Mutex<Slot<T>>) -> MutexGuard<'_, Slot<T>> {
    // The critical sections below cannot panic halfway.
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> OneshotSender<T> {
    /// Gives the value and wakes the taker.
    pub fn send(self, value: T) {
        lock(&self.0).value = Some(value);
        // The rest is in `drop`.
    }
}

impl<T> Drop for OneshotSender<T> {
    fn drop(&mut self) {
        let waker = {
            let mut slot = lock(&self.0);
            slot.closed = true;
            slot.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> OneshotReceiver<T> {
    /// Lets the calling thread wait for it.
    pub fn wait(mut self) -> Option<T> {
        let waker = Waker::from(Arc::new(Unparker(thread::current())));
        loop {
            if let Poll::Ready(value) = Pin::new(&mut self).poll(&mut Context::from_waker(&waker)) {
                return value;
            }
            thread::park();
        }
    }
}

/// A thread that waits.
struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<T> Future for OneshotReceiver<T> {
    type Output = Option<T>;
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut slot = lock(&self.0);
        if slot.closed {
            return Poll::Ready(slot.value.take());
        }
        slot.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}
