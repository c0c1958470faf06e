//! A helper thread for blocking system calls, and a oneshot channel for their results.
//!
//! The thread keeps blocking disk calls off the executor's thread.

use std::pin::{Pin, pin};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

/// Handle to a helper thread. The thread exits after the last handle is dropped and the last job has run.
pub struct BlockingThread<J> {
    jobs: Sender<J>,
}

impl<J> Clone for BlockingThread<J> {
    fn clone(&self) -> BlockingThread<J> {
        BlockingThread { jobs: self.jobs.clone() }
    }
}

impl<J: Send + 'static> BlockingThread<J> {
    /// Starts a thread called `name` that runs `work` with the receiving end of the job queue.
    pub fn start(name: &str, work: impl FnOnce(Receiver<J>) + Send + 'static) -> std::io::Result<BlockingThread<J>> {
        let (jobs, queue) = channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || work(queue))?;
        Ok(BlockingThread { jobs })
    }

    /// Queues a job. If the thread has died, the job is dropped, along with any [`OneshotSender`] in it.
    pub fn push(&self, job: J) {
        let _ = self.jobs.send(job);
    }
}

/// Sending half of a [`oneshot`] channel. If it is dropped without sending, the receiver gets `None`.
pub struct OneshotSender<T>(Arc<Mutex<Slot<T>>>);

/// Receiving half of a [`oneshot`] channel. The sender wakes this future directly, so it works on any executor.
pub struct OneshotReceiver<T>(Arc<Mutex<Slot<T>>>);

struct Slot<T> {
    value: Option<T>,
    closed: bool,
    waker: Option<Waker>,
}

impl<T> std::fmt::Debug for OneshotReceiver<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OneshotReceiver")
    }
}

/// Creates a channel that carries one value between threads.
pub fn oneshot<T>() -> (OneshotSender<T>, OneshotReceiver<T>) {
    let slot = Arc::new(Mutex::new(Slot { value: None, closed: false, waker: None }));
    (OneshotSender(slot.clone()), OneshotReceiver(slot))
}

fn lock<T>(slot: &Mutex<Slot<T>>) -> MutexGuard<'_, Slot<T>> {
    // No critical section can panic halfway, so the slot is consistent even if the lock is poisoned.
    slot.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> OneshotSender<T> {
    /// Sends the value and wakes the receiver.
    pub fn send(self, value: T) {
        lock(&self.0).value = Some(value);
        // `drop` closes the channel and wakes the receiver.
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
    /// Blocks the calling thread until the value arrives. Returns `None` if the sender was dropped without sending.
    pub fn wait(self) -> Option<T> {
        block_on(self)
    }
}

/// Runs `future` to completion on the calling thread, which is parked while the future is pending.
///
/// It can drive a [`PosixDisk`](super::posix::PosixDisk). It does not poll io_uring.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unparker(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        thread::park();
    }
}

/// A waker that unparks a thread.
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
