//! What is done one after the other, in a thread of the pool that is there only meanwhile. It goes on whether or not somebody polls:
//! a lock that is handed from future to future would stand still with the first that is not.

use crate::db::asynchronous::pool::{self, Job};
use crate::disk::blocking_thread::{OneshotReceiver, oneshot};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The lanes of a database.
#[derive(Default)]
pub(in crate::db) struct SerialQueues {
    /// Writes that wait for other writers or for memory, and writers that let flushes and merges catch up.
    pub(super) writes: SerialQueue,
    /// Syncs: the first makes durable what all behind it wait for.
    pub(super) syncs: SerialQueue,
}

/// One behind the other.
#[derive(Clone, Default)]
pub(super) struct SerialQueue(Arc<Mutex<QueueState>>);

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Whether a thread is at it, or will be.
    running: bool,
}

impl SerialQueue {
    /// Does this when all before it is done. The answer is none when it panicked, or when the system gives no thread.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> OneshotReceiver<T> {
        let (promise, response) = oneshot();
        let mut state = self.lock_state();
        state.jobs.push_back(Box::new(move || promise.send(work())));
        if !std::mem::replace(&mut state.running, true) {
            drop(state);
            let drainer = Drainer { queue: self.clone(), done: false };
            pool::push(Box::new(move || drainer.drain()));
        }
        response
    }

    fn lock_state(&self) -> MutexGuard<'_, QueueState> {
        // No job runs under this lock.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The duty to do all there is.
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
    /// It never begins when the system gives no thread: those who wait hear of it.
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
