//! Cooperative yielding for background jobs, similar to tokio's coop budget.
//!
//! A job charges its work to a [`YieldBudget`] and yields after about 64 KiB, so that requests on the same thread wait
//! only briefly. While a flush and a compaction both run, [`JobShares`] makes one of them yield extra times. That
//! enforces the throttle's [`yield_ratio`](super::yield_ratio). The thread's [`scheduler`] may end a slice earlier.

use crate::throttle::scheduler;
use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;

/// Bytes of a large value that a job copies, checksums or compresses between two yields: one Zstandard block.
pub(crate) const LARGE_STEP_BYTES: usize = 128 << 10;

/// Yields to the executor once, so that other tasks on this thread can run.
pub async fn yield_now() {
    let mut is_first_poll = true;
    poll_fn(|cx| scheduler::poll_yield(cx, std::mem::take(&mut is_first_poll))).await;
}

/// Divides a long job into time slices of a fraction of a millisecond, by counting the bytes processed.
#[derive(Debug, Default)]
pub struct YieldBudget {
    spent_bytes: usize,
    /// The yield ratio that applies to the job, if it is a flush or a compaction.
    job: Option<(Rc<JobShares>, JobKind)>,
}

/// The kinds of background job that compete for the CPU time that writers leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// A memtable flush, which frees memory for writers.
    Flush,
    /// A compaction, which reduces space and read amplification.
    Compaction,
}

/// The yield ratio between the flushes and compactions of one thread, and the number of each that are running.
#[derive(Debug, Default)]
pub struct JobShares {
    flushes: JobShare,
    compactions: JobShare,
}

#[derive(Debug, Default)]
struct JobShare {
    /// Number of running jobs of this kind.
    running: Cell<usize>,
    /// Extra yields after each time slice while a job of the other kind is running.
    extra_yields: Cell<usize>,
}

/// Counts a job as running until it is dropped.
#[derive(Debug)]
pub struct JobGuard(Rc<JobShares>, JobKind);

impl JobShares {
    /// Sets the number of extra yields that a flush and a compaction make after each time slice.
    pub fn set(&self, flush_yields: usize, compaction_yields: usize) {
        self.flushes.extra_yields.set(flush_yields);
        self.compactions.extra_yields.set(compaction_yields);
    }

    /// Counts a job of `kind` as running until the returned guard is dropped.
    pub fn begin(self: &Rc<JobShares>, kind: JobKind) -> JobGuard {
        let running = &self.share_of(kind).running;
        running.set(running.get() + 1);
        JobGuard(self.clone(), kind)
    }

    fn share_of(&self, kind: JobKind) -> &JobShare {
        match kind {
            JobKind::Flush => &self.flushes,
            JobKind::Compaction => &self.compactions,
        }
    }

    fn other(&self, kind: JobKind) -> &JobShare {
        match kind {
            JobKind::Flush => &self.compactions,
            JobKind::Compaction => &self.flushes,
        }
    }
}

impl Drop for JobGuard {
    fn drop(&mut self) {
        let running = &self.0.share_of(self.1).running;
        running.set(running.get() - 1);
    }
}

impl YieldBudget {
    /// Maximum bytes of work between two yields.
    const SLICE_BYTES: usize = 64 << 10;
    /// Bytes of work between two questions to the scheduler. Each slice therefore makes at least this progress.
    const CHECK_BYTES: usize = 8 << 10;
    /// Fixed cost of a step, in bytes.
    const STEP_BYTES: usize = 128;

    /// Creates a budget for a job that also yields to jobs of the other kind, as `shares` specifies.
    pub fn for_job(shares: &Rc<JobShares>, kind: JobKind) -> YieldBudget {
        YieldBudget { spent_bytes: 0, job: Some((shares.clone(), kind)) }
    }

    /// Charges a step that processed `bytes`, and yields if the time slice is used up.
    pub async fn consume(&mut self, bytes: usize) {
        if self.spend(bytes) {
            self.yield_now().await;
        }
    }

    /// Like [`YieldBudget::consume`], for a step of up to about 0.1 ms whose cost does not depend on bytes.
    pub async fn consume_long_step(&mut self) {
        self.consume(YieldBudget::SLICE_BYTES / 5).await;
    }

    /// Charges a step without yielding. Returns true if the time slice is used up, and the caller should then call
    /// [`YieldBudget::yield_now`].
    #[inline]
    pub fn spend(&mut self, bytes: usize) -> bool {
        let checks = self.spent_bytes / YieldBudget::CHECK_BYTES;
        self.spent_bytes += bytes + YieldBudget::STEP_BYTES;
        if self.spent_bytes / YieldBudget::CHECK_BYTES > checks && scheduler::should_yield() {
            self.spent_bytes = YieldBudget::SLICE_BYTES;
        }
        self.spent_bytes >= YieldBudget::SLICE_BYTES
    }

    /// Yields if the time slice is used up.
    pub async fn yield_if_spent(&mut self) {
        if self.spent_bytes >= YieldBudget::SLICE_BYTES {
            self.yield_now().await;
        }
    }

    /// Yields and starts a new time slice. Makes the extra yields only while a job of the other kind is running.
    pub async fn yield_now(&mut self) {
        self.spent_bytes = 0;
        yield_now().await;
        let Some((shares, kind)) = &self.job else { return };
        for _ in 0..shares.share_of(*kind).extra_yields.get() {
            if shares.other(*kind).running.get() > 0 {
                yield_now().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::block_on;

    struct Fixed(bool);

    impl scheduler::Scheduler for Fixed {
        fn should_yield(&self) -> bool {
            self.0
        }
    }

    #[test]
    fn scheduler_shortens_a_slice_but_neither_empties_nor_lengthens_it() {
        let records_per_slice = |should_yield| {
            let _installed = scheduler::install(Rc::new(Fixed(should_yield)));
            let mut budget = YieldBudget::default();
            (1..1_000).find(|_| budget.spend(128))
        };
        assert_eq!([false, true].map(records_per_slice), [Some(256), Some(32)]);
        assert!(!scheduler::should_yield(), "the guard must remove the scheduler");
    }

    #[test]
    fn budget_yields_when_spent() {
        let mut polls = 0;
        let mut yielder = YieldBudget::default();
        block_on(async {
            let work = async {
                for _ in 0..10 {
                    yielder.consume(YieldBudget::SLICE_BYTES / 2).await;
                }
            };
            let mut work = std::pin::pin!(work);
            poll_fn(|cx| {
                polls += 1;
                work.as_mut().poll(cx)
            })
            .await;
        });
        assert_eq!(polls, 6);
    }
}
