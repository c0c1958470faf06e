//! Process-wide thread pool for blocking work.
//!
//! A thread is started when jobs outnumber idle threads, and exits after an idle timeout. Reads run in parallel. Each
//! database runs at most one write and one sync here at a time (see [`super::serial_queue`]), so blocked writes cannot
//! starve reads.

use ringkv_storage::disk::blocking_thread::{OneshotReceiver, oneshot};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Maximum number of threads, and therefore of parallel disk reads.
const THREADS_MAX: usize = 32;
/// A thread exits after this long without a job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Job = Box<dyn FnOnce() + Send>;

struct Pool {
    queue: Mutex<Queue>,
    job_available: Condvar,
}

struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    /// Number of threads that are waiting for a job.
    idle: usize,
}

static POOL: Pool =
    Pool { queue: Mutex::new(Queue { jobs: VecDeque::new(), threads: 0, idle: 0 }), job_available: Condvar::new() };

/// Runs `work` on the pool. The receiver yields `None` if `work` panics or no thread can be started.
pub(super) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> OneshotReceiver<T> {
    let (reply, response) = oneshot();
    push(Box::new(move || reply.send(work())));
    response
}

/// Queues `job`. The job is dropped if the pool has no thread and cannot start one.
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
            tracing::error!(
                "cannot start a thread for asynchronous database calls: {error}; raise the thread limit (`ulimit -u`)"
            );
            drop(POOL.on_spawn_failed());
        }
    }
}

/// Runs `job` and catches a panic. Unwinding drops the job's reply sender, which notifies the waiting future.
pub(super) fn run_catching_panic(job: Job) {
    let _ = catch_unwind(AssertUnwindSafe(job));
}

impl Pool {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        // No job runs under this lock, so a panic cannot leave the state inconsistent.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Corrects the thread count after a failed spawn. If no thread remains, returns the queued jobs to be dropped.
    fn on_spawn_failed(&self) -> VecDeque<Job> {
        let mut queue = self.queue();
        queue.threads -= 1;
        if queue.threads == 0 { std::mem::take(&mut queue.jobs) } else { VecDeque::new() }
    }

    /// Runs jobs until none has arrived for [`IDLE_TIMEOUT`].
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
