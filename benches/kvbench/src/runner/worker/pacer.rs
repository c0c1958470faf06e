//! The pacer of an open loop: releases each call at its scheduled time.
//!
//! The pacer uses a timerfd, because the 1 ms resolution of tokio's timers would distort every latency.

#![expect(unsafe_code, reason = "registers a timer descriptor with tokio")]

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

/// Minimum timer duration. Calls that are closer together are released together. Arming a timer takes microseconds,
/// especially in a VM, so one timer per call would dominate the CPU time at high rates.
const GRANULARITY: Duration = Duration::from_micros(50);
/// Minimum timer duration in write-only phases. Writes take milliseconds, and fewer timers leave more CPU to a target
/// on the same machine.
const WRITE_GRANULARITY: Duration = Duration::from_micros(250);

/// Releases calls at their scheduled times until the schedule ends.
///
/// A worker that `has_own_cpu` busy-polls the clock for a read that is due within the granularity. Timers would use
/// almost as much CPU, and their cost would add to every latency.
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

/// A timerfd, with tokio's timer as the fallback.
struct Timer(Option<AsyncFd<OwnedFd>>);

impl Timer {
    fn new() -> Timer {
        let created = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC);
        // SAFETY: the descriptor is open, and the `AsyncFd` owns it until the `AsyncFd` is dropped.
        Timer(created.ok().and_then(|fd| unsafe { AsyncFd::register(fd) }.ok()))
    }

    async fn wait(&self, until: Instant, granularity: Duration) {
        let remaining = until.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            // The next call is already due. Yield so that the callers can run.
            tokio::task::yield_now().await;
        } else if self.wait_for(remaining.max(granularity)).await.is_none() {
            tokio::time::sleep(remaining.max(granularity)).await;
        }
    }

    /// Waits on the timerfd. Returns `None` if it is unavailable or fails.
    async fn wait_for(&self, remaining: Duration) -> Option<()> {
        let fd = self.0.as_ref()?;
        let value = Timespec { tv_sec: remaining.as_secs().try_into().ok()?, tv_nsec: remaining.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
        timerfd_settime(fd.get_ref(), TimerfdTimerFlags::empty(), &once).ok()?;
        // Do not read the timerfd: rearming it resets its expiration count, which saves two system calls.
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
        assert!(timer.0.is_some(), "timerfd must be available");
        for us in [0, 1, 300, 2_000] {
            let until = Instant::now() + Duration::from_micros(us);
            timer.wait(until, GRANULARITY).await;
            assert!(us == 0 || Instant::now() >= until);
        }
    }
}
