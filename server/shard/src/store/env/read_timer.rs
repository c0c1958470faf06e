//! Measures how long the tasks that read the keys of clients wait for the disk.

use futures_util::FutureExt;
use std::cell::Cell;
use std::rc::Rc;

/// Times a batch of tasks: those that were running at its start. A task costs only two counters.
#[derive(Default)]
pub(crate) struct ReadTimer {
    running: Cell<usize>,
    /// The start of the present batch, boot ns.
    batch_ns: Cell<u64>,
    /// The tasks of that batch that still run.
    left: Cell<usize>,
}

impl ReadTimer {
    /// Wraps `task` so that it is timed.
    pub(crate) fn time<T: Future>(self: &Rc<Self>, task: T) -> impl Future<Output = T::Output> + use<T> {
        let timer = self.clone();
        let earlier_batch_ns = timer.batch_ns.get();
        timer.running.update(|running| running + 1);
        task.inspect(move |_| {
            timer.running.update(|running| running - 1);
            timer.left.update(|left| left - usize::from(earlier_batch_ns < timer.batch_ns.get()));
        })
    }

    /// Returns a time for which a task has been running, ns. Starts a new batch if the last one has ended.
    pub(crate) fn waiting_ns(&self, now_ns: u64) -> u64 {
        if self.left.get() == 0 {
            self.batch_ns.update(|batch_ns| now_ns.max(batch_ns + 1));
            self.left.set(self.running.get());
        }
        now_ns.saturating_sub(self.batch_ns.get())
    }
}
