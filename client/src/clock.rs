//! The system clocks. The session reads no clock itself, so the driver passes it the time.

use ringkv_session::Now;
use rustix::time::{ClockId, clock_gettime};

/// Returns the boot clock (monotonic, and running during suspend) and the wall clock.
pub(crate) fn now() -> Now {
    let boot = clock_gettime(ClockId::Boottime);
    let wall = clock_gettime(ClockId::Realtime);
    Now {
        boot_ns: boot.tv_sec as u64 * 1_000_000_000 + boot.tv_nsec as u64,
        wall_ms: wall.tv_sec as u64 * 1_000 + wall.tv_nsec as u64 / 1_000_000,
    }
}

/// Upper bound on the step of [`coarse_ns`], which is one tick of the kernel.
pub(crate) const COARSE_STEP_NS: u64 = 10_000_000;

/// Returns a monotonic time that is cheap enough to read for every call.
pub(crate) fn coarse_ns() -> u64 {
    let time = clock_gettime(ClockId::MonotonicCoarse);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
