//! Simulated machine clocks, derived from the executor's virtual time.

use ringkv_core::clock::Source;
use ringkv_wire::ids::Now;
use std::cell::Cell;

/// Unix time at virtual time 0. The date is arbitrary.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// The largest error of a node's wall clock without a clock fault.
pub const NODE_OFFSET_MS_MAX: u64 = 200;

/// Returns the true Unix time, in ms, at the virtual time `at_ns`.
pub fn true_wall_ms(at_ns: u64) -> u64 {
    EPOCH_MS + at_ns / 1_000_000
}

/// A machine's boot-time clock, which can drift, and its wall clock, which can be offset.
pub struct MachineClock {
    /// A reference point: a virtual time and the boot-time clock's reading at that time, both in nanoseconds.
    booted: Cell<(u64, u64)>,
    /// The boot-time clock's drift. A positive value means that it runs fast.
    drift_ppm: Cell<i64>,
    wall_offset_ms: Cell<i64>,
    /// The virtual time since which the boot-time clock has stood still, or `u64::MAX`.
    stopped_ns: Cell<u64>,
    reboots: Cell<u32>,
    /// Whether the kernel reports the wall clock as synchronized. It may do so for a wrong clock.
    pub is_synchronized: Cell<bool>,
}

impl MachineClock {
    /// Creates clocks whose boot-time reading is `uptime_ns` at virtual time 0. The boot-time clock gains `drift_ppm`
    /// parts per million, and the wall clock is ahead by `wall_offset_ms`.
    ///
    /// # Panics
    /// Panics unless `drift_ppm` is greater than -1,000,000.
    pub fn new(uptime_ns: u64, drift_ppm: i64, wall_offset_ms: i64) -> MachineClock {
        assert!(drift_ppm > -1_000_000, "the clock rate must be positive");
        MachineClock {
            booted: Cell::new((0, uptime_ns)),
            drift_ppm: Cell::new(drift_ppm),
            wall_offset_ms: Cell::new(wall_offset_ms),
            stopped_ns: Cell::new(u64::MAX),
            reboots: Cell::new(0),
            is_synchronized: Cell::new(true),
        }
    }

    /// Returns both clock readings at the virtual time `at_ns`.
    pub fn now(&self, at_ns: u64) -> Now {
        let (booted_at, base_ns) = self.booted.get();
        let running_ns = at_ns.min(self.stopped_ns.get()).saturating_sub(booted_at);
        let boot_ns = base_ns.saturating_add(self.scale(running_ns, 1_000_000 + self.drift_ppm.get(), 1_000_000));
        let wall_ms = true_wall_ms(at_ns).saturating_add_signed(self.wall_offset_ms.get());
        Now { boot_ns, wall_ms }
    }

    /// Returns the earliest virtual time at which the boot-time clock reads at least `boot_ns`. Returns 0 if that
    /// reading precedes the last reboot, jump or rate change.
    pub fn virtual_ns(&self, boot_ns: u64) -> u64 {
        let (booted_at, base_ns) = self.booted.get();
        let Some(ahead) = boot_ns.checked_sub(base_ns) else { return 0 };
        let at = booted_at.saturating_add(self.scale(ahead, 1_000_000, 1_000_000 + self.drift_ppm.get()));
        // Both conversions round down, so search a few nanoseconds forward.
        (at..at.saturating_add(4)).find(|&at| self.now(at).boot_ns >= boot_ns).unwrap_or(at.saturating_add(4))
    }

    /// Converts a duration on the boot-time clock to virtual time, at the current drift.
    pub fn virtual_duration_ns(&self, ns: u64) -> u64 {
        self.scale(ns, 1_000_000, 1_000_000 + self.drift_ppm.get())
    }

    fn scale(&self, ns: u64, numerator: i64, denominator: i64) -> u64 {
        u64::try_from(u128::from(ns) * numerator as u128 / denominator as u128).unwrap_or(u64::MAX)
    }

    /// Resets the boot-time clock to 1 s at the virtual time `at_ns`.
    pub fn reboot(&self, at_ns: u64) {
        self.booted.set((at_ns, 1_000_000_000));
        self.reboots.update(|reboots| reboots + 1);
    }

    /// Returns what the kernel tells about these clocks.
    pub fn source(&self) -> Source {
        Source { boot_id: Some(self.reboots.get()), is_synchronized: self.is_synchronized.get() }
    }

    /// Stops the boot-time clock, as a hypervisor does for a paused guest. The wall clock is set at once afterward.
    pub fn stop(&self, at_ns: u64) {
        self.stopped_ns.update(|stopped_ns| stopped_ns.min(at_ns));
    }

    /// Returns whether the boot-time clock stands still.
    pub fn is_stopped(&self) -> bool {
        self.stopped_ns.get() != u64::MAX
    }

    /// Lets a stopped boot-time clock run on.
    pub fn resume(&self, at_ns: u64) {
        if self.is_stopped() {
            // A real clock never shows the same time before and after a pause.
            self.jump_monotonic(at_ns, 1);
            self.stopped_ns.set(u64::MAX);
        }
    }

    /// Changes the boot-time clock's drift from the virtual time `at_ns` on, without a jump in its reading.
    ///
    /// # Panics
    /// Panics unless `drift_ppm` is greater than -1,000,000.
    pub fn set_drift(&self, at_ns: u64, drift_ppm: i64) {
        assert!(drift_ppm > -1_000_000, "the clock rate must be positive");
        self.booted.set((at_ns, self.now(at_ns).boot_ns));
        self.drift_ppm.set(drift_ppm);
    }

    /// Moves the boot-time clock forward by `by_ns`, as if it had accounted for a suspend late.
    pub fn jump_monotonic(&self, at_ns: u64, by_ns: u64) {
        self.booted.set((at_ns, self.now(at_ns).boot_ns.saturating_add(by_ns)));
    }

    /// Returns whether the wall clock is off by more than a store tolerates.
    pub fn is_wrong(&self) -> bool {
        self.wall_offset_ms.get().unsigned_abs() > ringkv_core::clock::STEP_MS_MAX
    }

    /// Sets how far the wall clock is ahead of the true time. A negative offset puts it behind.
    pub fn set_wall_offset(&self, offset_ms: i64) {
        self.wall_offset_ms.set(offset_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_clock_reads_ahead_and_wakes_earlier() {
        let clock = MachineClock::new(5_000, 10_000, -3);
        let now = clock.now(1_000_000_000);
        assert_eq!(now.boot_ns, 5_000 + 1_010_000_000);
        assert_eq!(now.wall_ms, EPOCH_MS + 1000 - 3);
        assert!(clock.virtual_ns(now.boot_ns) <= 1_000_000_000);
    }

    #[test]
    fn virtual_ns_is_the_inverse_of_now() {
        for ppm in [-50_000, -7, 0, 13, 50_000] {
            let clock = MachineClock::new(123, ppm, 0);
            for boot_ns in (123..100_000).step_by(977) {
                let at = clock.virtual_ns(boot_ns);
                assert!(clock.now(at).boot_ns >= boot_ns, "{ppm} {boot_ns}");
                assert!(at == 0 || clock.now(at - 1).boot_ns < boot_ns, "{ppm} {boot_ns}");
            }
        }
        assert_eq!(MachineClock::new(500, 0, 0).virtual_ns(u64::MAX), u64::MAX - 500);
    }

    #[test]
    fn rate_change_keeps_the_clock_continuous() {
        let clock = MachineClock::new(5_000, 0, 0);
        clock.set_drift(1_000_000, 100_000);
        assert_eq!(clock.now(1_000_000).boot_ns, 1_005_000);
        assert_eq!(clock.now(2_000_000).boot_ns, 2_105_000);
        clock.jump_monotonic(2_000_000, 7);
        assert_eq!(clock.now(2_000_000).boot_ns, 2_105_007);
        assert!(clock.virtual_ns(3_205_007) >= 3_000_000);
    }

    #[test]
    fn reboot_resets_the_boot_clock() {
        let clock = MachineClock::new(1 << 50, 0, 0);
        clock.reboot(1_000);
        assert_eq!(clock.now(2_000).boot_ns, 1_000_001_000);
    }
}
