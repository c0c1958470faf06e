//! The system clocks.

use ringkv_wire::ids::Now;
use rustix::time::{ClockId, clock_gettime};

/// Reads `CLOCK_BOOTTIME` and `CLOCK_REALTIME`. The boot clock includes suspended time, so leases expire during it.
pub fn now() -> Now {
    Now { boot_ns: boot_ns(), wall_ms: std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 }
}

/// Reads the CPU time of the calling thread. Unlike the other clocks, it costs a system call.
pub fn thread_cpu_ns() -> u64 {
    let cpu = clock_gettime(ClockId::ThreadCPUTime);
    cpu.tv_sec as u64 * 1_000_000_000 + cpu.tv_nsec as u64
}

/// Reads `CLOCK_BOOTTIME`.
#[inline]
pub fn boot_ns() -> u64 {
    let boot = clock_gettime(ClockId::Boottime);
    boot.tv_sec as u64 * 1_000_000_000 + boot.tv_nsec as u64
}
