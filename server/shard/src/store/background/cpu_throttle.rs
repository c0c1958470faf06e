//! Flushes, merges and the scrub take their time while nobody waits for them: after a slice of work a job sleeps, the longer the less is owed.
//!
//! To yield is not enough. A job that is always ready takes half of a busy core until it ends, and all replicas of a shard have the same
//! one to do at the same moment: a store that is more than half busy fell behind for as long as each merge took.

use crate::host::Host;
use crate::store::Store;
use ringkv_wire::ids::Now;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Work between two sleeps, at least, ns.
const SLICE_NS: u64 = 200_000;
/// What a job's step counts for at least, ns: the turn of the core that it causes.
const STEP_NS: u64 = 10_000;
/// No sleep is longer, ns: a step that took long may have lost the processor meanwhile.
const SLEEP_MAX_NS: u64 = 5_000_000;
/// Jobs hurry for so long after somebody waited for one, ns: who still does says so again.
const BOOST_NS: u64 = 500_000_000;
/// A store that has neither read nor logged for so long has nothing better to do, ns.
const IDLE_NS: u64 = 100_000_000;

/// When the jobs of a store may work. They go on without sleep when it is dropped.
#[derive(Default)]
pub(super) struct CpuThrottle {
    shared: Rc<Shared>,
    /// Jobs do not sleep before this, boot ns.
    boosted_until_ns: u64,
    /// How far flushes were behind the log when it was last cared for: see [`super::flush_schedule`].
    flush_lag: f64,
    /// Start of the last iteration that served a read or wrote to the WAL, boot ns.
    last_active_ns: u64,
    /// The store's `reads` counter at the end of the last iteration.
    reads_seen: u64,
}

#[derive(Default)]
struct Shared {
    /// How long a job sleeps, as a multiple of how long it worked.
    sleep_factor: Cell<f64>,
    /// Who sleeps, and until when, boot ns.
    sleepers: RefCell<Vec<(u64, Waker)>>,
}

impl CpuThrottle {
    /// When the next job is to be woken, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.shared.sleepers.borrow().iter().map(|(until_ns, _)| *until_ns).min().unwrap_or(u64::MAX)
    }

    pub(super) fn set_flush_lag(&mut self, flush_lag: f64) {
        self.flush_lag = flush_lag;
    }

    /// Lifts the throttle for [`BOOST_NS`], because the WAL or a peer is waiting for a flush.
    pub(super) fn boost(&mut self, now: Now) {
        self.boosted_until_ns = now.boot_ns + BOOST_NS;
    }

    /// Records foreground work at `now`.
    pub(super) fn mark_active(&mut self, now: Now) {
        self.last_active_ns = now.boot_ns;
    }

    /// Each job has such a `part` of the time from now on, above 0 and at most 1. Wakes those whose time has come.
    fn set_share(&self, now_ns: u64, share: f64) {
        self.shared.sleep_factor.set(1.0 / share - 1.0);
        let mut sleepers = self.shared.sleepers.borrow_mut();
        sleepers.extract_if(.., |(until_ns, _)| share >= 1.0 || *until_ns <= now_ns).for_each(|(_, job)| job.wake());
    }

    /// `job`, with sleeps. `sleeps` is told of each: [`Leisure::next_ns`] has changed.
    fn wrap<J, N, S>(&self, job: J, now_ns: N, on_sleep: S) -> impl Future<Output = ()> + use<J, N, S>
    where
        J: Future<Output = ()>,
        N: Fn() -> u64,
        S: Fn(),
    {
        let shared = self.shared.clone();
        async move {
            let (mut job, mut worked_ns, mut until_ns) = (pin!(job), 0, 0);
            poll_fn(|cx| {
                let (began_ns, factor) = (now_ns(), shared.sleep_factor.get());
                if began_ns < until_ns && factor > 0.0 {
                    shared.sleepers.borrow_mut().push((until_ns, cx.waker().clone()));
                    on_sleep();
                    return Poll::Pending;
                }
                let result = job.as_mut().poll(cx);
                let ended_ns = now_ns();
                worked_ns += ended_ns.saturating_sub(began_ns).max(STEP_NS);
                if worked_ns >= SLICE_NS {
                    until_ns = ended_ns + ((std::mem::take(&mut worked_ns) as f64 * factor) as u64).min(SLEEP_MAX_NS);
                }
                result
            })
            .await;
        }
    }
}

impl Drop for CpuThrottle {
    fn drop(&mut self) {
        self.set_share(0, 1.0);
    }
}

impl<H: Host> Store<H> {
    /// `job`, at the pace that this store allows.
    pub(super) fn throttled<J: Future<Output = ()>>(&self, job: J) -> impl Future<Output = ()> + use<H, J> {
        let (clock, host) = (self.host.clone(), self.host.clone());
        self.background.cpu_throttle.wrap(job, move || clock.now().boot_ns, move || host.wake())
    }

    /// Sets the CPU share at the end of an iteration. Jobs run unthrottled if they are urgent or the store is idle.
    pub(crate) fn update_cpu_share(&mut self) {
        let (now, throttle) = (self.timing.iteration_start(), &mut self.background.cpu_throttle);
        if std::mem::replace(&mut throttle.reads_seen, self.counters.reads) != self.counters.reads {
            throttle.mark_active(now);
        }
        // A snapshot is installed only after the old tree's jobs have finished, and its sender soon times out.
        let is_urgent = self.consensus.is_receiving_any_snapshot()
            || now.boot_ns < throttle.boosted_until_ns
            || self.wal.is_disk_full()
            || self.stop_by_ns.is_some();
        let is_idle = now.boot_ns > throttle.last_active_ns + IDLE_NS;
        let share = if is_urgent || is_idle { 1.0 } else { self.engine.background_cpu_share(throttle.flush_lag) };
        throttle.set_share(now.boot_ns, share);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// When a job of 100 steps of `step_us` ends, ms. The store has a turn when the job says that it sleeps and when it is due, and allows
    /// what `part` says at that time, ms; none: the store is gone.
    fn finish_time_ms(step_us: u64, share: impl Fn(u64) -> Option<f64>) -> u64 {
        let (clock, notified, mut steps) = (Cell::new(0), Cell::new(false), 0);
        let job = poll_fn(|cx| {
            clock.set(clock.get() + step_us * 1_000);
            steps += 1;
            cx.waker().wake_by_ref();
            if steps < 100 { Poll::Pending } else { Poll::Ready(()) }
        });
        let mut throttle = CpuThrottle::default();
        let mut job = pin!(throttle.wrap(job, || clock.get(), || notified.set(true)));
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let waker = Waker::from(woken.clone());
        loop {
            match share(clock.get() / 1_000_000) {
                Some(share) => throttle.set_share(clock.get(), share),
                None => throttle = CpuThrottle::default(),
            }
            if !woken.0.load(Ordering::Relaxed) {
                assert!(notified.take(), "nobody will wake it");
                clock.set(throttle.next_deadline_ns());
            }
            while woken.0.swap(false, Ordering::Relaxed) {
                if job.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    return clock.get() / 1_000_000;
                }
            }
        }
    }

    #[test]
    fn job_runs_for_its_cpu_share() {
        assert_eq!([1.0, 0.5, 0.1].map(|share| finish_time_ms(100, |_| Some(share))), [10, 19, 98]);
        assert_eq!(finish_time_ms(10_000, |_| Some(0.1)), 1_495, "no sleep is long");
    }

    #[test]
    fn sleeping_job_resumes_on_boost_or_throttle_drop() {
        assert_eq!(finish_time_ms(100, |ms| Some(if ms < 20 { 0.1 } else { 1.0 })), 28);
        assert_eq!(finish_time_ms(100, |ms| (ms < 20).then_some(0.1)), 28);
    }
}
