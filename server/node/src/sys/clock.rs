//! The system clocks.

use ringkv_wire::ids::Now;
use rustix::time::{ClockId, clock_gettime};

/// Reads `CLOCK_BOOTTIME` and `CLOCK_REALTIME`. The boot clock includes suspended time, so leases expire during it.
pub fn now() -> Now {
    let boot = clock_gettime(ClockId::Boottime);
    let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    let unsigned = |n: i64| u64::try_from(n).unwrap_or(0);
    Now { boot_ns: unsigned(boot.tv_sec) * 1_000_000_000 + unsigned(boot.tv_nsec), wall_ms: wall.as_millis() as u64 }
}
