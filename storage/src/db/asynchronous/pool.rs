//! Threads for what waits, shared by all databases of the process: started when there is more work than idle threads, ended when
//! there was none for a while.
//!
//! Only reads are made here side by side. Of each database one write and one sync at a time are here: see [`super::serial_queue`]. So reads find
//! a thread however many writes wait.

use crate::disk::blocking_thread::{OneshotReceiver, oneshot};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Most threads: reads of the disk side by side.
const THREADS_MAX: usize = 32;
/// A thread without work ends after this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Job = Box<dyn FnOnce() + Send>;

struct Pool {
    queue: Mutex<Queue>,
    job_available: Condvar,
}

struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    /// Those that wait for work.
    idle: usize,
}

static POOL: Pool =
    Pool { queue: Mutex::new(Queue { jobs: VecDeque::new(), threads: 0, idle: 0 }), job_available: Condvar::new() };

/// Has a thread do this. The answer is none when it panicked, or when the system gives no thread.
pub(super) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> OneshotReceiver<T> {
    let (promise, response) = oneshot();
    push(Box::new(move || promise.send(work())));
    response
}

/// Has a thread do this; it is dropped when the system gives none.
pub(super) fn push(job: Job) {
    let mut queue = POOL.queue();
    queue.jobs.push_back(job);
    if queue.jobs.len() <= queue.idle {
        POOL.job_available.notify_one();
    } else if queue.threads < THREADS_MAX {
        queue.threads += 1;
        drop(queue);
        let started = thread::Builder::new().name("ringkv-db-pool".to_owned()).spawn(|| POOL.worker_loop());
        if let Err(error) = started {
            tracing::error!(%error, "no thread for what waits");
            drop(POOL.on_spawn_failed());
        }
    }
}

/// Does it. Who waits for one that panics hears of it: what it promised is dropped.
pub(super) fn run_catching_panic(job: Job) {
    let _ = catch_unwind(AssertUnwindSafe(job));
}

impl Pool {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        // No job runs under this lock.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One thread less than thought; answers what nobody will do then.
    fn on_spawn_failed(&self) -> VecDeque<Job> {
        let mut queue = self.queue();
        queue.threads -= 1;
        if queue.threads == 0 { std::mem::take(&mut queue.jobs) } else { VecDeque::new() }
    }

    /// The life of a thread.
    fn worker_loop(&self) {
        let mut queue = self.queue();
        loop {
            if let Some(job) = queue.jobs.pop_front() {
                drop(queue);
                run_catching_panic(job);
                queue = self.queue();
                continue;
            }
            queue.idle += 1;
            let (locked, waited) =
                self.job_available.wait_timeout(queue, IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
            queue = locked;
            queue.idle -= 1;
            if waited.timed_out() && queue.jobs.is_empty() {
                queue.threads -= 1;
                return;
            }
        }
    }
}
