//! The CPU throttle: limits the CPU share of flushes, compactions and scrubbing.
//!
//! A job sleeps after each slice of work. The smaller its share, the longer it sleeps. The share grows with the
//! background debt, and is 100% while the store is idle or is waiting for a job.
//!
//! Yielding alone is not enough. A job that is always ready takes half of a busy core, and all replicas of a shard run
//! the same job at about the same time. A store with more than 50% load would fall behind during every compaction.

use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use futures_util::FutureExt;
use ringkv_storage::throttle::yield_budget::yield_now;
use ringkv_wire::ids::Now;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Minimum work between two sleeps, ns.
const SLICE_NS: u64 = 200_000;
/// Minimum work charged for one poll of a job, ns. It covers the executor's overhead for that poll.
const STEP_NS: u64 = 10_000;
/// Maximum length of one sleep, ns. A poll that appears slow may only have been preempted.
const SLEEP_MAX_NS: u64 = 5_000_000;
/// Duration of a boost, during which jobs do not sleep, ns. A caller that is still waiting renews the boost.
const BOOST_NS: u64 = 500_000_000;
/// Time without a read or a WAL append after which the store is idle and jobs do not sleep, ns.
const IDLE_NS: u64 = 100_000_000;

/// Controls when a store's jobs may run. After the throttle is dropped, the jobs continue without sleeping.
#[derive(Default)]
pub(crate) struct CpuThrottle {
    shared: Rc<Shared>,
    /// End of the current boost, boot ns.
    boosted_until_ns: u64,
    /// The flush lag at the last WAL maintenance round.
    flush_lag: f64,
    /// Start of the last iteration that served a read or wrote to the WAL, boot ns.
    last_active_ns: u64,
    /// The store's `reads` counter at the end of the last iteration.
    reads_seen: u64,
}

#[derive(Default)]
struct Shared {
    /// Ratio of a job's sleep time to its work time.
    sleep_factor: Cell<f64>,
    /// Sleeping jobs, each with its wake-up time in boot ns.
    sleepers: RefCell<Vec<(u64, Waker)>>,
}

impl CpuThrottle {
    /// Returns the earliest wake-up time of a sleeping job, boot ns.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.shared.sleepers.borrow().iter().map(|(until_ns, _)| *until_ns).min().unwrap_or(u64::MAX)
    }

    pub(crate) fn set_flush_lag(&mut self, flush_lag: f64) {
        self.flush_lag = flush_lag;
    }

    /// Lifts the throttle for [`BOOST_NS`], because the WAL or a peer is waiting for a flush.
    pub(crate) fn boost(&mut self, now: Now) {
        self.boosted_until_ns = now.boot_ns + BOOST_NS;
    }

    /// Records foreground work at `now`.
    pub(crate) fn mark_active(&mut self, now: Now) {
        self.last_active_ns = now.boot_ns;
    }

    /// Sets the CPU share at the end of an iteration, in which the store's counter of keys read has reached `reads`.
    /// Jobs run unthrottled if other work `awaits_job`, or if the store is idle or is stopping.
    pub(crate) fn update_share(&mut self, env: &Env, reads: u64, awaits_job: bool) {
        let now = env.timing.iteration_start();
        if std::mem::replace(&mut self.reads_seen, reads) != reads {
            self.mark_active(now);
        }
        // Each job holds a reference.
        if Rc::strong_count(&self.shared) == 1 {
            return;
        }
        let is_urgent = awaits_job || now.boot_ns < self.boosted_until_ns || env.stop_by_ns.is_some();
        let is_idle = now.boot_ns > self.last_active_ns + IDLE_NS;
        let share = if is_urgent || is_idle { 1.0 } else { env.engine.background_cpu_share(self.flush_lag) };
        self.set_share(now.boot_ns, share);
    }

    /// Returns a task that runs `job` under this throttle and posts its result.
    pub(crate) fn throttled<J: Future<Output = TaskResult>>(
        &self,
        env: &Env,
        job: J,
    ) -> impl Future<Output = ()> + use<J> {
        let clock = env.host.clone();
        let host = env.host.clone();
        // A host may start a task within `spawn`, which would add the job's first slice to the iteration.
        let job = yield_now().then(|()| job);
        self.wrap(env.mailbox.report(job), move || clock.boot_ns(), move || host.wake())
    }

    /// Sets each job's CPU share, above 0 and at most 1, and wakes the jobs that are due. A share of 1 wakes all jobs.
    fn set_share(&self, now_ns: u64, share: f64) {
        self.shared.sleep_factor.set(1.0 / share - 1.0);
        let mut sleepers = self.shared.sleepers.borrow_mut();
        sleepers.extract_if(.., |(until_ns, _)| share >= 1.0 || *until_ns <= now_ns).for_each(|(_, job)| job.wake());
    }

    /// Wraps `job` so that it sleeps between slices. Each sleep calls `on_sleep`, because
    /// [`CpuThrottle::next_deadline_ns`] has changed.
    fn wrap<J, N, S>(&self, job: J, now_ns: N, on_sleep: S) -> impl Future<Output = ()> + use<J, N, S>
    where
        J: Future<Output = ()>,
        N: Fn() -> u64,
        S: Fn(),
    {
        let shared = self.shared.clone();
        async move {
            let mut job = pin!(job);
            let mut worked_ns = 0;
            let mut until_ns = 0;
            poll_fn(|cx| {
                let began_ns = now_ns();
                let factor = shared.sleep_factor.get();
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

    /// Returns the time at which a job of 100 steps of `step_us` finishes, ms.
    ///
    /// The simulated store runs an iteration when the job goes to sleep and when it is due. `share` maps the time in ms
    /// to the CPU share; `None` drops the throttle.
    fn finish_time_ms(step_us: u64, share: impl Fn(u64) -> Option<f64>) -> u64 {
        let clock = Cell::new(0);
        let notified = Cell::new(false);
        let mut steps = 0;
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
                assert!(notified.take(), "the job sleeps without having notified the event loop");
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
        assert_eq!(finish_time_ms(10_000, |_| Some(0.1)), 1_495, "each sleep is capped");
    }

    #[test]
    fn sleeping_job_resumes_on_boost_or_throttle_drop() {
        assert_eq!(finish_time_ms(100, |ms| Some(if ms < 20 { 0.1 } else { 1.0 })), 28);
        assert_eq!(finish_time_ms(100, |ms| (ms < 20).then_some(0.1)), 28);
    }
}
