//! A multi-producer, single-consumer queue for messages to a core. It uses only `Waker`, so it works on any executor.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// An unbounded queue with one asynchronous receiver. Clones share the same queue.
pub struct Mailbox<M>(Arc<Mutex<Queue<M>>>);

struct Queue<M> {
    messages: VecDeque<M>,
    waker: Option<Waker>,
}

impl<M> Clone for Mailbox<M> {
    fn clone(&self) -> Mailbox<M> {
        Mailbox(self.0.clone())
    }
}

impl<M> Default for Mailbox<M> {
    fn default() -> Mailbox<M> {
        Mailbox(Arc::new(Mutex::new(Queue { messages: VecDeque::new(), waker: None })))
    }
}

impl<M> std::fmt::Debug for Mailbox<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mailbox({} queued)", self.queued())
    }
}

impl<M> Mailbox<M> {
    /// Appends `message` and wakes the receiver. May be called from any thread.
    pub fn post(&self, message: M) {
        let waker = {
            let mut queue = self.lock();
            queue.messages.push_back(message);
            queue.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the number of messages that the receiver has not taken yet.
    pub fn queued(&self) -> usize {
        self.lock().messages.len()
    }

    /// Waits for the next message, in FIFO order. Only one task may wait at a time.
    pub fn next(&self) -> impl Future<Output = M> + '_ {
        poll_fn(|cx| {
            let mut queue = self.lock();
            match queue.messages.pop_front() {
                Some(message) => Poll::Ready(message),
                None => {
                    queue.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    fn lock(&self) -> MutexGuard<'_, Queue<M>> {
        // Poisoning is harmless: a panic under this lock cannot leave a partial update.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
