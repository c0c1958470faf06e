//! Test helpers: minimal executors that need no runtime.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

/// Polls `future` in a loop until it completes.
///
/// # Panics
/// If the future is still pending after 1,000,000 polls. With one thread and an in-memory disk, that means deadlock.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..1_000_000 {
        if let Poll::Ready(out) = future.as_mut().poll(&mut context) {
            return out;
        }
    }
    panic!("deadlock: future is still pending after 1,000,000 polls");
}

/// Returns a future that is pending exactly once, so that other tasks can run.
pub fn yield_once() -> impl Future<Output = ()> {
    let mut waited = false;
    std::future::poll_fn(move |context| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// A set of concurrent futures that are polled round-robin.
#[derive(Default)]
pub struct Tasks<'a> {
    tasks: Vec<Pin<Box<dyn Future<Output = ()> + 'a>>>,
}

impl<'a> Tasks<'a> {
    /// Creates an empty set.
    pub fn new() -> Tasks<'a> {
        Tasks::default()
    }

    /// Adds a task.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + 'a) {
        self.tasks.push(Box::pin(task));
    }

    /// Polls each task once, in the order they were added. Returns the number of unfinished tasks.
    pub fn poll_all(&mut self) -> usize {
        let mut context = Context::from_waker(Waker::noop());
        self.tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
        self.tasks.len()
    }

    /// Polls the tasks until all have finished.
    ///
    /// # Panics
    /// If a task is still pending after 1,000,000 rounds.
    pub fn run(&mut self) {
        for _ in 0..1_000_000 {
            if self.poll_all() == 0 {
                return;
            }
        }
        panic!("deadlock: {} tasks are still pending after 1,000,000 polls", self.tasks.len());
    }
}
