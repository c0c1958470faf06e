//! The threads that run a disk's reads, so that a read waits neither for a sync nor for the reads before it.

use super::Task;
use crate::util::lock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

/// The most threads of one disk. At 100 µs per read, they read as fast as one core can use their results.
const THREADS_MAX: usize = 16;

/// A pool that starts a thread whenever all others are busy. The threads exit after the last clone is dropped.
#[derive(Clone)]
pub(super) struct Readers {
    tasks: Sender<Task>,
    threads_max: usize,
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<Receiver<Task>>,
    threads: AtomicUsize,
    /// The number of tasks that are queued or running.
    unfinished: AtomicUsize,
}

impl Readers {
    /// Creates a pool for a disk that may use `extra_descriptors`. Each thread may need one for its file.
    pub fn new(extra_descriptors: usize) -> Readers {
        let (tasks, queue) = channel();
        let shared = Shared { queue: Mutex::new(queue), threads: AtomicUsize::new(0), unfinished: AtomicUsize::new(0) };
        Readers { tasks, threads_max: THREADS_MAX.min(extra_descriptors.saturating_add(1)), shared: Arc::new(shared) }
    }

    /// Queues `task`, or returns it if the system refuses even one thread.
    pub fn run(&self, task: Task) -> Result<(), Task> {
        let Shared { threads, unfinished, .. } = &*self.shared;
        if threads.load(Relaxed) < self.threads_max.min(unfinished.load(Relaxed) + 1) {
            let shared = self.shared.clone();
            let started = std::thread::Builder::new().name("disk-read".to_owned()).spawn(move || shared.run_tasks());
            threads.fetch_add(usize::from(started.is_ok()), Relaxed);
        }
        if threads.load(Relaxed) == 0 {
            return Err(task);
        }
        unfinished.fetch_add(1, Relaxed);
        self.tasks.send(task).map_err(|refused| refused.0)
    }
}

impl Shared {
    fn run_tasks(&self) {
        let next = || lock(&self.queue).recv().ok();
        while let Some(task) = next() {
            task();
            self.unfinished.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn reads_run_side_by_side_on_a_bounded_number_of_threads() {
        let readers = Readers::new(usize::MAX);
        let all_running = Arc::new(Barrier::new(THREADS_MAX));
        let (done, ended) = channel();
        for _ in 0..3 * THREADS_MAX {
            let all_running = all_running.clone();
            let done = done.clone();
            assert!(readers.run(Box::new(move || done.send(all_running.wait().is_leader()).unwrap())).is_ok());
        }
        assert_eq!(ended.iter().take(3 * THREADS_MAX).filter(|&is_leader| is_leader).count(), 3);
        assert_eq!(readers.shared.threads.load(Relaxed), THREADS_MAX);
    }
}
