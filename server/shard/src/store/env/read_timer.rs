//! Measures how long the tasks that read the keys of clients wait for the disk.

use futures_util::FutureExt;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

/// More tasks than this wait for each other, and not only for the disk.
const QUEUE_MIN: usize = 32;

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
    /// The tasks that the batch had at its start.
    size: Cell<usize>,
    /// Whether tasks of that batch have waited for the engine's limits.
    was_limited: Cell<bool>,
    /// Whether a task has ended since that call, and the time of the last call that has found so, boot ns.
    has_ended: Cell<bool>,
    ended_ns: Cell<u64>,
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
        self.has_ended.set(true);
        self.left.update(|left| left - usize::from(earlier_batch_ns < self.batch_ns.get()));
    }

    /// Returns whether tasks wait for each other.
    pub(crate) fn has_queue(&self) -> bool {
        self.running.get() > QUEUE_MIN
    }

    /// Returns a time for which a task has waited for the disk, ns. Starts a new batch if the last one has ended.
    ///
    /// `is_limited` tells whether a task waits for the engine's limits. With large values, few tasks suffice for that.
    pub(crate) fn waiting_ns(&self, now_ns: u64, is_limited: bool) -> u64 {
        if self.left.get() == 0 {
            self.batch_ns.update(|batch_ns| now_ns.max(batch_ns + 1));
            self.left.set(self.running.get());
            self.size.set(self.running.get());
            self.was_limited.set(false);
        }
        self.was_limited.update(|was_limited| was_limited || is_limited);
        if self.has_ended.take() {
            self.ended_ns.set(now_ns);
        }
        let batch_age_ns = now_ns.saturating_sub(self.batch_ns.get());
        let idle_ns = batch_age_ns.min(now_ns.saturating_sub(self.ended_ns.get()));
        // A long queue that moves is no fault of the disk.
        let turns = if self.was_limited.get() { self.size.get() } else { self.size.get().div_ceil(QUEUE_MIN) };
        let age_ns = idle_ns.max(batch_age_ns / turns.max(1) as u64);
        let earlier_age_ns = self.age_ns.replace(age_ns);
        // Between two slow reads in a row, the disk must not look fast.
        if self.left.get() > 0 { age_ns.max(earlier_age_ns) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Returns the wait after 4 s in which `ending_per_s` of `tasks` end in each second.
    fn waiting_ns(tasks: usize, ending_per_s: usize, is_limited: bool) -> u64 {
        let timer = ReadTimer::default();
        let mut running = Vec::from_iter((0..tasks).map(|_| timer.begin()));
        timer.waiting_ns(SECOND_NS, is_limited);
        (2..=5).fold(0, |_, second| {
            running.drain(..ending_per_s).for_each(|earlier_batch_ns| timer.end(earlier_batch_ns));
            timer.waiting_ns(second * SECOND_NS, is_limited)
        })
    }

    #[test]
    fn long_queue_is_no_stall_while_it_moves() {
        assert!(waiting_ns(1_000, 100, false) < SECOND_NS / 4);
        assert_eq!(waiting_ns(1_000, 0, false), 4 * SECOND_NS);
        assert_eq!(waiting_ns(8, 1, false), 4 * SECOND_NS);
    }

    #[test]
    fn few_large_reads_are_a_queue_too() {
        assert!(waiting_ns(30, 7, true) < SECOND_NS / 4);
        assert_eq!(waiting_ns(30, 0, true), 4 * SECOND_NS);
    }
}
