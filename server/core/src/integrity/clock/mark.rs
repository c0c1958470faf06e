//! Carries the steady clock across a restart, so that a start with a wrong system clock expires nothing.
//!
//! A store saves a [`Mark`] of its steady time once per minute. If the machine has not rebooted, the boot clock tells
//! the exact downtime. After a reboot nothing does, so a long gap counts only once a time service, a peer or the
//! operator confirms it. Until then, the steady clock is *provisional*, and continues from the mark.

use super::{JUMP_MS_MIN, JUMP_READING_MS, NS_PER_MS, SteadyClock, difference, is_large};
use ringkv_wire::ids::Now;
use serde::{Deserialize, Serialize};

/// What the kernel tells about the machine's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// A random number that changes with each reboot, if it is known.
    pub boot_id: Option<u32>,
    /// Whether a time service has reported the system clock as synchronized.
    pub is_synchronized: bool,
}

/// A reading of the steady clock that a store saves for its next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    steady_ms: u64,
    boot_ms: u64,
    boot_id: Option<u32>,
    is_provisional: bool,
}

impl Mark {
    /// Returns whether this mark tells the next start more than the `saved` one.
    pub fn supersedes(&self, saved: &Mark) -> bool {
        let is_same_state = self.boot_id == saved.boot_id && self.is_provisional == saved.is_provisional;
        !is_same_state || self.steady_ms.abs_diff(saved.steady_ms) >= JUMP_READING_MS
    }
}

impl SteadyClock {
    /// Returns the mark for the steady time `now`.
    pub fn mark(&self, now: Now, source: Source) -> Mark {
        let boot_ms = now.boot_ns / NS_PER_MS;
        Mark { steady_ms: now.wall_ms, boot_ms, boot_id: source.boot_id, is_provisional: self.is_provisional }
    }

    /// Continues from the `mark` of an earlier process, if the system clock is far from it for no known reason.
    pub fn continue_from(&mut self, mark: Mark, source: Source) {
        let Some(system) = self.last.filter(|_| !self.knows_step()) else { return };
        let is_same_boot = mark.boot_id.is_some() && mark.boot_id == source.boot_id;
        let downtime_ms = (system.boot_ns / NS_PER_MS).checked_sub(mark.boot_ms).filter(|_| is_same_boot);
        // The process may have run until the next mark was due, and the steady time should not go back.
        let known_ms = downtime_ms.unwrap_or(JUMP_READING_MS);
        let step_ms = difference(system.wall_ms, mark.steady_ms.saturating_add(known_ms));
        let is_provisional = downtime_ms.is_none() || mark.is_provisional;
        // The allowance covers the drift of the boot clock.
        let is_far = step_ms.unsigned_abs() >= JUMP_MS_MIN + downtime_ms.unwrap_or(0) / 8;
        if is_far && !(is_provisional && source.is_synchronized) {
            self.step_ms = step_ms;
            self.is_provisional = is_provisional;
        }
    }

    /// Moves a provisional clock toward the system clock, as far as the time service or a peer confirms that.
    pub fn follow_source(&mut self, source: Source) {
        if !self.is_provisional {
            return;
        }
        // A provisional clock has skipped the downtime, so one peer suffices. Nodes that have all started with
        // provisional clocks thereby agree on the latest one.
        let lead_ms = self.peers.values().map(|peer| peer.lead_ms).max().unwrap_or(0).min(self.step_ms);
        if lead_ms > 0 && is_large(lead_ms) {
            self.advance(lead_ms);
        }
        if source.is_synchronized || self.step_ms == 0 {
            // The peers that are still provisional must not set this clock back.
            self.accept(self.step_ms);
        }
        // A start would not have doubted what remains, as after a correction by hand.
        if self.step_ms.unsigned_abs() < JUMP_MS_MIN {
            self.advance(self.step_ms);
            self.is_provisional = false;
        }
    }
}
