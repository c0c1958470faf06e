//! Clock faults: drift and jumps.
//!
//! Leases are safe as long as no boot-time clock runs 25% faster than another (150 ms against a 120 ms lease). Log time
//! is correct as long as a majority of a shard's voters have started with correct wall clocks.

use super::{Fault, MS};
use crate::plan::FaultKind;
use crate::world::clock::MachineClock;
use ringkv_core::clock::STEP_MS_MAX;

/// Maximum drift within the fault model. The worst ratio of two clocks, 1.09 / 0.91, is below the lease bound of 1.25.
const DRIFT_PPM: u64 = 90_000;

impl Fault {
    pub(super) async fn inject_clock_fault(&self) {
        let n = self.random_node();
        let now = self.cluster().exec.now_ns();
        self.cluster().checker.on_clock_fault();
        if self.kind.is_beyond_fault_model() {
            self.cluster().checker.mark_clocks_wrong();
        }
        match self.kind {
            FaultKind::ClockDrift => {
                self.nodes().iter().for_each(|node| node.clock.set_drift(now, self.random_signed(DRIFT_PPM)))
            }
            FaultKind::ClockRate => {
                let ppm = *self.rng.pick(&[-500_000, 1_000_000]);
                self.nodes()[n].clock.set_drift(now, ppm);
            }
            FaultKind::MonotonicJump => self.nodes()[n].clock.jump_monotonic(now, self.rng.between(50, 5_000) * MS),
            FaultKind::WallClocks => {
                self.nodes().iter().for_each(|node| node.clock.set_wall_offset(self.random_jump_ms()))
            }
            _ if self.rng.ratio(1, 3) => {
                let offset_ms = self.random_jump_ms();
                self.nodes().iter().for_each(|node| self.set_wall_offset(&node.clock, offset_ms));
                self.sleep_between_ms(100, 4_000).await;
                self.nodes().iter().for_each(|node| self.set_wall_offset(&node.clock, 0));
            }
            _ => {
                // Only one wall clock is wrong at a time, so the median of the voters' clocks stays correct.
                self.nodes().iter().for_each(|node| self.set_wall_offset(&node.clock, 0));
                self.set_wall_offset(&self.nodes()[n].clock, self.random_jump_ms());
            }
        }
    }

    /// Sets a wall clock. A paused machine sees that jump and its pause as one step, and ignores all of it if the
    /// sum is large. Even a small jump can make it so.
    fn set_wall_offset(&self, clock: &MachineClock, offset_ms: i64) {
        let wall_ms = || clock.now(self.cluster().exec.now_ns()).wall_ms;
        let before_ms = wall_ms();
        clock.set_wall_offset(offset_ms);
        if clock.is_stopped() && wall_ms() != before_ms {
            self.cluster().checker.mark_clocks_wrong();
        }
    }

    fn random_signed(&self, max: u64) -> i64 {
        self.rng.between(0, 2 * max) as i64 - max as i64
    }

    pub(super) fn jump_ms(&self) -> i64 {
        let ms = *self.rng.pick(&[1_000, 60_000, 3_600_000, 86_400_000, 3_650 * 86_400_000]);
        if self.rng.ratio(1, 2) { ms } else { -ms }
    }

    /// Draws the jump of a node's clock. A store takes a small step, and may thus follow a wrong clock.
    fn random_jump_ms(&self) -> i64 {
        let ms = self.jump_ms();
        if ms.unsigned_abs() <= STEP_MS_MAX {
            self.cluster().checker.mark_clocks_wrong();
        }
        ms
    }
}
