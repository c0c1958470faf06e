//! The system clocks. The session reads no clock itself, so the driver passes it the time.

#[cfg(target_os = "linux")]
use libc::{CLOCK_BOOTTIME as BOOT, CLOCK_MONOTONIC_COARSE as COARSE};
#[cfg(all(unix, not(target_os = "linux")))]
use libc::{CLOCK_MONOTONIC as BOOT, CLOCK_MONOTONIC as COARSE};
use ringkv_session::Now;
use std::time::SystemTime;

/// Returns the boot clock (monotonic, and running during suspend) and the wall clock.
pub(crate) fn now() -> Now {
    let boot_ns = cfg_select! {
        unix => read_ns(BOOT),
        _ => coarse_ns(),
    };
    Now { boot_ns, wall_ms: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 }
}

/// Upper bound on the step of [`coarse_ns`], which is one tick of the kernel.
pub(crate) const COARSE_STEP_NS: u64 = 10_000_000;

/// Returns a monotonic time that is cheap enough to read for every call.
#[inline]
pub(crate) fn coarse_ns() -> u64 {
    cfg_select! {
        unix => read_ns(COARSE),
        _ => {
            static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
            START.get_or_init(std::time::Instant::now).elapsed().as_nanos() as u64
        }
    }
}

/// Returns the CPU time of the current thread, or the elapsed time on a system without that clock.
pub(crate) fn thread_cpu_ns() -> u64 {
    cfg_select! {
        unix => read_ns(libc::CLOCK_THREAD_CPUTIME_ID),
        _ => coarse_ns(),
    }
}

#[cfg(unix)]
#[expect(unsafe_code, reason = "`Instant` stops during a suspend, and has no coarse variant")]
#[inline]
fn read_ns(clock: libc::clockid_t) -> u64 {
    // SAFETY: zeros are a valid `timespec`, and the call writes only to that struct.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(clock, &mut time);
        time
    };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
