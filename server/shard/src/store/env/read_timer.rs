//! Measures how long the tasks that read the keys of clients wait for the disk.

use futures_util::FutureExt;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

/// Times a batch of tasks: those that were running at its start. A task costs only two counters.
#[derive(Default)]
pub(crate) struct ReadTimer {
    running: Cell<usize>,
    /// The start of the present batch, boot ns.
    batch_ns: Cell<u64>,
    /// The tasks of that batch that still run.
    left: Cell<usize>,
    /// The age of that batch at the previous call of [`ReadTimer::waiting_ns`].
    age_ns: Cell<u64>,
}

impl ReadTimer {
    /// Wraps `task` so that it is timed.
    pub(crate) fn time<T: Future>(self: &Rc<Self>, task: T) -> impl Future<Output = T::Output> + use<T> {
        let timer = self.clone();
        let earlier_batch_ns = timer.begin();
        task.inspect(move |_| timer.end(earlier_batch_ns))
    }

    /// Runs `task`, and times each wait separately. The total time of a scan is long even on a fast disk.
    pub(crate) async fn time_each_wait<T: Future>(self: Rc<Self>, task: T) -> T::Output {
        let mut task = pin!(task);
        let mut wait = None;
        poll_fn(|context| {
            wait.take().inspect(|&earlier_batch_ns| self.end(earlier_batch_ns));
            let poll = task.as_mut().poll(context);
            wait = poll.is_pending().then(|| self.begin());
            poll
        })
        .await
    }

    /// Counts a task as running, and returns the argument for [`ReadTimer::end`].
    fn begin(&self) -> u64 {
        self.running.update(|running| running + 1);
        self.batch_ns.get()
    }

    fn end(&self, earlier_batch_ns: u64) {
        self.running.update(|running| running - 1);
        self.left.update(|left| left - usize::from(earlier_batch_ns < self.batch_ns.get()));
    }

    /// Returns a time for which a task has been running, ns. Starts a new batch if the last one has ended.
    pub(crate) fn waiting_ns(&self, now_ns: u64) -> u64 {
        if self.left.get() == 0 {
            self.batch_ns.update(|batch_ns| now_ns.max(batch_ns + 1));
            self.left.set(self.running.get());
        }
        let age_ns = now_ns.saturating_sub(self.batch_ns.get());
        let earlier_age_ns = self.age_ns.replace(age_ns);
        // Between two slow reads in a row, the disk must not look fast.
        if self.left.get() > 0 { age_ns.max(earlier_age_ns) } else { 0 }
    }
}
