//! FIFO job queue that runs one job at a time, on a pool thread that it occupies only while it has jobs.
//!
//! The queue makes progress even if no future is polled. An async mutex would instead stall as soon as it was handed to
//! a future that is not polled.

use crate::asynchronous::pool::{self, Job};
use ringkv_storage::disk::blocking_thread::{OneshotReceiver, oneshot};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The serial queues of one database.
#[derive(Default)]
pub(crate) struct SerialQueues {
    /// Writes that must wait for the writer lock or for memory, and throttling delays.
    pub(super) writes: SerialQueue,
    /// Journal syncs. One sync covers all requests that were queued before it started.
    pub(super) syncs: SerialQueue,
}

/// A FIFO queue whose jobs run one at a time.
#[derive(Clone, Default)]
pub(super) struct SerialQueue(Arc<Mutex<QueueState>>);

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Whether a [`Drainer`] is running or scheduled.
    running: bool,
}

impl SerialQueue {
    /// Runs `work` after all earlier jobs. The receiver yields `None` if `work` panics or no thread can be started.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> OneshotReceiver<T> {
        let (reply, response) = oneshot();
        let mut state = self.lock_state();
        state.jobs.push_back(Box::new(move || reply.send(work())));
        if !std::mem::replace(&mut state.running, true) {
            drop(state);
            let drainer = Drainer { queue: self.clone(), done: false };
            pool::push(Box::new(move || drainer.drain()));
        }
        response
    }

    fn lock_state(&self) -> MutexGuard<'_, QueueState> {
        // No job runs under this lock, so a panic cannot leave the state inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The pool job that runs a queue's jobs until the queue is empty.
struct Drainer {
    queue: SerialQueue,
    done: bool,
}

impl Drainer {
    fn drain(mut self) {
        while let Some(job) = self.next_job() {
            pool::run_catching_panic(job);
        }
    }

    fn next_job(&mut self) -> Option<Job> {
        let mut state = self.queue.lock_state();
        let job = state.jobs.pop_front();
        self.done = job.is_none();
        state.running = !self.done;
        job
    }
}

impl Drop for Drainer {
    /// Drops the queued jobs if the drainer never ran for lack of a thread, so that their futures fail.
    fn drop(&mut self) {
        if !self.done {
            let mut state = self.queue.lock_state();
            state.running = false;
            let abandoned = std::mem::take(&mut state.jobs);
            drop(state);
            drop(abandoned);
        }
    }
}
