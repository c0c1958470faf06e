//! HEADER NEEDED.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

/// Pending once, so that others on this thread run.
pub async fn yield_now() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Cuts a long job into slices of a fraction of a millisecond.
#[derive(Debug, Default)]
pub struct YieldBudget {
    spent_bytes: usize,
    /// What it shares the time with.
    job: Option<(Rc<JobShares>, JobKind)>,
}

/// What shares the time that writers leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// Writers wait for its memory.
    Flush,
    /// Space and reads wait for it.
    Compaction,
}

/// How flushes and merges share the time.
#[derive(Debug, Default)]
pub struct JobShares {
    flushes: JobShare,
    compactions: JobShare,
}

#[derive(Debug, Default)]
struct JobShare {
    /// Jobs that run.
    running: Cell<usize>,
    /// Turns that each leaves to the other side after each of its own.
    extra_yields: Cell<usize>,
}

/// A job that runs until this is dropped.
#[derive(Debug)]
pub struct JobGuard(Rc<JobShares>, JobKind);

impl JobShares {
    /// Of so many turns that flushes and merges leave each other.
    pub fn set(&self, flush_yields: usize, compaction_yields: usize) {
        self.flushes.extra_yields.set(flush_yields);
        self.compactions.extra_yields.set(compaction_yields);
    }

    /// Says that a job runs.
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
    /// Bytes of work between two yields.
    const SLICE_BYTES: usize = 64 << 10;
    /// What a step costs besides its bytes.
    const STEP_BYTES: usize = 128;

    /// For a job that gives way to the other kind.
    pub fn for_job(shares: &Rc<JobShares>, kind: JobKind) -> YieldBudget {
        YieldBudget { spent_bytes: 0, job: Some((shares.clone(), kind)) }
    }

    /// Counts a step that moved `bytes`; yields when the slice is used up.
    pub async fn consume(&mut self, bytes: usize) {
        if self.spend(bytes) {
            self.yield_now().await;
        }
    }

    /// Counts a step; true when the slice is used up, and [`Pace::rest`] comes next.
    #[inline]
    pub fn spend(&mut self, bytes: usize) -> bool {
        self.spent_bytes += bytes + YieldBudget::STEP_BYTES;
        self.spent_bytes >= YieldBudget::SLICE_BYTES
    }

    /// Yields if the slice is used up.
    pub async fn yield_if_spent(&mut self) {
        if self.spent_bytes >= YieldBudget::SLICE_BYTES {
            self.yield_now().await;
        }
    }

    /// Yields now.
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
