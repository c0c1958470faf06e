//! The pacer of an open loop: waits until the next call is due, and lets it out. The runtime's timers count milliseconds, which
//! would be felt in every latency; so it has a timer of the kernel.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;

use super::phase_state::PhaseState;
use super::schedule::Schedule;
use crate::workload::PhaseKind;

/// Calls that are closer to each other are let out together: setting a timer takes microseconds, most of all on a virtual
/// machine, and one for each call would be most of what a fast load does.
const GRANULARITY: Duration = Duration::from_micros(50);
/// Of writes, which take milliseconds, and on a machine that runs the stores too.
const WRITE_GRANULARITY: Duration = Duration::from_micros(250);

/// Lets calls out at their times, to the end. A lane that `has_own_cpu` sets no timer for a read that is due within the grain: the timers
/// alone would keep it nearly as busy as looking at the clock does, and their cost would stand in every latency.
pub async fn run_pacer(state: Rc<PhaseState>, has_own_cpu: bool) {
    let Schedule::Open(schedule) = &state.schedule else { return };
    let writes = matches!(state.kind, PhaseKind::Load | PhaseKind::Put | PhaseKind::Delete);
    let granularity = if writes { WRITE_GRANULARITY } else { GRANULARITY };
    let timer = Timer::new();
    loop {
        let now = state.refresh_now();
        match schedule.release_due(now) {
            Some(next) if has_own_cpu && !writes && next < now + granularity => tokio::task::yield_now().await,
            Some(next) => timer.wait(next, granularity).await,
            None => break,
        }
    }
    if let Some(deadline) = schedule.deadline() {
        timer.wait(deadline, granularity).await;
    }
    schedule.close();
}

/// A timer of the kernel, or the runtime's where there is none.
struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    fn new() -> Timer {
        let created = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC);
        // SAFETY: the descriptor is open, and is owned by the `AsyncFd` that it is moved into until that is dropped.
        Timer(created.ok().and_then(|fd| unsafe { AsyncFd::register(fd) }.ok()))
    }

    async fn wait(&self, until: Instant, granularity: Duration) {
        let remaining = until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            // Others are due.
            tokio::task::yield_now().await;
        } else if self.wait_for(remaining.max(granularity)).await.is_none() {
            tokio::time::sleep(remaining.max(granularity)).await;
        }
    }

    /// `None` when the timer does not work.
    async fn wait_for(&self, remaining: Duration) -> Option<()> {
        let fd = self.0.as_ref()?;
        let value = Timespec { tv_sec: remaining.as_secs().try_into().ok()?, tv_nsec: remaining.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
        timerfd_settime(fd.get_ref(), TimerfdTimerFlags::empty(), &once).ok()?;
        // Not read: to set it again forgets that it rang, and saves two system calls.
        fd.readable().await.ok()?.clear_ready();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn timer_waits_until_the_deadline() {
        let timer = Timer::new();
        assert!(timer.0.is_some(), "this kernel has such timers");
        for us in [0, 1, 300, 2_000] {
            let until = Instant::now() + Duration::from_micros(us);
            timer.wait(until, GRANULARITY).await;
            assert!(us == 0 || Instant::now() >= until);
        }
    }
}
