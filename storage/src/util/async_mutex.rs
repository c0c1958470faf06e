//! A fair (FIFO) async mutex for tasks on one thread.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A FIFO lock for futures on one thread. It guards no data, and clones refer to the same lock.
#[derive(Clone, Debug, Default)]
pub struct AsyncMutex(Rc<WaitQueue>);

#[derive(Debug, Default)]
struct WaitQueue {
    locked: Cell<bool>,
    next_ticket: Cell<u64>,
    waiting: RefCell<VecDeque<(u64, Option<Waker>)>>,
}

/// Holds an [`AsyncMutex`] until dropped.
#[derive(Debug)]
pub struct AsyncMutexGuard(Rc<WaitQueue>);

impl AsyncMutex {
    /// Joins the wait queue, and returns a future that resolves to the guard.
    ///
    /// The queue position is taken by this call, not by the first poll. Later callers wait until the future completes
    /// or is dropped.
    pub fn lock(&self) -> LockFuture {
        let ticket = self.0.next_ticket.get();
        self.0.next_ticket.set(ticket + 1);
        self.0.waiting.borrow_mut().push_back((ticket, None));
        LockFuture { queue: self.0.clone(), ticket, acquired: false }
    }

    /// Returns whether the lock is held or has waiters.
    pub fn is_busy(&self) -> bool {
        self.0.locked.get() || !self.0.waiting.borrow().is_empty()
    }
}

impl WaitQueue {
    fn wake_first(&self) {
        if !self.locked.get() {
            let waker = self.waiting.borrow_mut().front_mut().and_then(|(_, waker)| waker.take());
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl Drop for AsyncMutexGuard {
    fn drop(&mut self) {
        self.0.locked.set(false);
        self.0.wake_first();
    }
}

/// A position in the wait queue of an [`AsyncMutex`]. Dropping the future leaves the queue.
#[derive(Debug)]
pub struct LockFuture {
    queue: Rc<WaitQueue>,
    ticket: u64,
    acquired: bool,
}

impl Future for LockFuture {
    type Output = AsyncMutexGuard;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AsyncMutexGuard> {
        let queue = self.queue.clone();
        let mut waiting = queue.waiting.borrow_mut();
        if !queue.locked.get() && waiting.front().is_some_and(|(ticket, _)| *ticket == self.ticket) {
            waiting.pop_front();
            queue.locked.set(true);
            self.acquired = true;
            drop(waiting);
            return Poll::Ready(AsyncMutexGuard(queue));
        }
        if let Some((_, waker)) = waiting.iter_mut().find(|(ticket, _)| *ticket == self.ticket) {
            *waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for LockFuture {
    fn drop(&mut self) {
        if !self.acquired {
            self.queue.waiting.borrow_mut().retain(|(ticket, _)| *ticket != self.ticket);
            self.queue.wake_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::testing::Tasks;
    use crate::throttle::yield_budget::yield_now;

    #[test]
    fn mutex_is_fifo_and_a_dropped_waiter_does_not_block() {
        let mutex = AsyncMutex::default();
        let order = RefCell::new(Vec::new());
        let abandoned = mutex.lock();
        let mut tasks = Tasks::new();
        for name in 0..4 {
            let lock = mutex.lock();
            let order = &order;
            tasks.spawn(async move {
                let _guard = lock.await;
                order.borrow_mut().push(name);
                yield_now().await;
                order.borrow_mut().push(name);
            });
        }
        assert_eq!(tasks.poll_all(), 4, "all tasks must wait behind the first, unpolled waiter");
        assert!(order.borrow().is_empty());
        drop(abandoned);
        tasks.run();
        assert_eq!(*order.borrow(), [0, 0, 1, 1, 2, 2, 3, 3]);
        assert!(!mutex.is_busy());
    }
}
