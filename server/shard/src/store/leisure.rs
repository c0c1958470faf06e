//! Flushes, merges and the scrub take their time while nobody waits for them: after a slice of work a job sleeps, the longer the less is owed.
//!
//! To yield is not enough. A job that is always ready takes half of a busy core until it ends, and all replicas of a shard have the same
//! one to do at the same moment: a store that is more than half busy fell behind for as long as each merge took.

use super::Store;
use crate::host::Host;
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
const HURRY_NS: u64 = 500_000_000;
/// A store that has neither read nor logged for so long has nothing better to do, ns.
const IDLE_NS: u64 = 100_000_000;

/// When the jobs of a store may work. They go on without sleep when it is dropped.
#[derive(Default)]
pub(super) struct Leisure {
    shared: Rc<Shared>,
    /// Jobs do not sleep before this, boot ns.
    hurried_until_ns: u64,
    /// How far flushes were behind the log when it was last cared for: see [`super::rota`].
    pub(super) lateness: f64,
}

#[derive(Default)]
struct Shared {
    /// How long a job sleeps, as a multiple of how long it worked.
    sleep_factor: Cell<f64>,
    /// Who sleeps, and until when, boot ns.
    asleep: RefCell<Vec<(u64, Waker)>>,
}

impl Leisure {
    /// When the next job is to be woken, boot ns.
    pub(super) fn next_ns(&self) -> u64 {
        self.shared.asleep.borrow().iter().map(|(until_ns, _)| *until_ns).min().unwrap_or(u64::MAX)
    }

    /// Each job has such a `part` of the time from now on, above 0 and at most 1. Wakes those whose time has come.
    fn allow(&self, now_ns: u64, part: f64) {
        self.shared.sleep_factor.set(1.0 / part - 1.0);
        let mut asleep = self.shared.asleep.borrow_mut();
        asleep.extract_if(.., |(until_ns, _)| part >= 1.0 || *until_ns <= now_ns).for_each(|(_, job)| job.wake());
    }

    /// `job`, with sleeps. `sleeps` is told of each: [`Leisure::next_ns`] has changed.
    fn slow<J, N, S>(&self, job: J, now_ns: N, sleeps: S) -> impl Future<Output = ()> + use<J, N, S>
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
                    shared.asleep.borrow_mut().push((until_ns, cx.waker().clone()));
                    sleeps();
                    return Poll::Pending;
                }
                let stepped = job.as_mut().poll(cx);
                let ended_ns = now_ns();
                worked_ns += ended_ns.saturating_sub(began_ns).max(STEP_NS);
                if worked_ns >= SLICE_NS {
                    until_ns = ended_ns + ((std::mem::take(&mut worked_ns) as f64 * factor) as u64).min(SLEEP_MAX_NS);
                }
                stepped
            })
            .await;
        }
    }
}

impl Drop for Leisure {
    fn drop(&mut self) {
        self.allow(0, 1.0);
    }
}

impl<H: Host> Store<H> {
    /// `job`, at the pace that this store allows.
    pub(super) fn at_leisure<J: Future<Output = ()>>(&self, job: J) -> impl Future<Output = ()> + use<H, J> {
        let (clock, host) = (self.host.clone(), self.host.clone());
        self.leisure.slow(job, move || clock.now().boot_ns, move || host.wake())
    }

    /// The log or a peer waits for a flush.
    pub(super) fn hurry_jobs(&mut self) {
        self.leisure.hurried_until_ns = self.turn_began.boot_ns + HURRY_NS;
    }

    /// Ends a turn: jobs have all the time there is when they are waited for, or nobody else needs it.
    pub(super) fn allow_jobs(&self) {
        let now_ns = self.turn_began.boot_ns;
        // A snapshot is not installed before the old tree's jobs have ended, and its sender does not wait for long.
        let is_waited_for = !self.ships.incoming.is_empty()
            || now_ns < self.leisure.hurried_until_ns
            || self.disk_full
            || self.stop_by_ns.is_some();
        let is_idle = now_ns > self.rest.served_ns + IDLE_NS;
        self.leisure.allow(
            now_ns,
            if is_waited_for || is_idle { 1.0 } else { self.engine.part_for_jobs(self.leisure.lateness) },
        );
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
    fn ends_ms(step_us: u64, part: impl Fn(u64) -> Option<f64>) -> u64 {
        let (clock, told, mut steps) = (Cell::new(0), Cell::new(false), 0);
        let job = poll_fn(|cx| {
            clock.set(clock.get() + step_us * 1_000);
            steps += 1;
            cx.waker().wake_by_ref();
            if steps < 100 { Poll::Pending } else { Poll::Ready(()) }
        });
        let mut leisure = Leisure::default();
        let mut job = pin!(leisure.slow(job, || clock.get(), || told.set(true)));
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let waker = Waker::from(woken.clone());
        loop {
            match part(clock.get() / 1_000_000) {
                Some(part) => leisure.allow(clock.get(), part),
                None => leisure = Leisure::default(),
            }
            if !woken.0.load(Ordering::Relaxed) {
                assert!(told.take(), "nobody will wake it");
                clock.set(leisure.next_ns());
            }
            while woken.0.swap(false, Ordering::Relaxed) {
                if job.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    return clock.get() / 1_000_000;
                }
            }
        }
    }

    #[test]
    fn a_job_has_its_part_of_the_time() {
        assert_eq!([1.0, 0.5, 0.1].map(|part| ends_ms(100, |_| Some(part))), [10, 19, 98]);
        assert_eq!(ends_ms(10_000, |_| Some(0.1)), 1_495, "no sleep is long");
    }

    #[test]
    fn a_job_that_sleeps_goes_on_when_it_is_waited_for_or_its_store_is_gone() {
        assert_eq!(ends_ms(100, |ms| Some(if ms < 20 { 0.1 } else { 1.0 })), 28);
        assert_eq!(ends_ms(100, |ms| (ms < 20).then_some(0.1)), 28);
    }
}
