//! The scrubber: reads and verifies all tables in the background, to find corruption before a client does.
//!
//! It scans one tree after another. Each periodic tick (500 ms) grants it half of `scrub_bytes_per_s` as credit.

use crate::host::Host;
use crate::store::slot::Slot;
use crate::store::{Store, TaskResult};
use ringkv_storage::tree::ScrubCursor;
use ringkv_wire::ids::Now;

/// Minimum interval between the starts of two passes over all trees, ns.
const SCRUB_INTERVAL_NS: u64 = 60_000_000_000;

/// The scrubber's position and rate limit.
#[derive(Default)]
pub(super) struct Scrub {
    slot: Slot,
    position: ScrubCursor,
    /// A scrub task is running.
    running: bool,
    /// Earliest start of the next pass, boot ns.
    next_pass_ns: u64,
    /// Bytes that may still be read before the next tick. Negative if the last step read more than its credit.
    credit_bytes: i64,
}

impl Scrub {
    /// Grants one tick's credit. Returns whether a pass is in progress, after starting a new one if it is due.
    fn refill(&mut self, now: Now, step_bytes: u64) -> bool {
        let step_bytes = step_bytes as i64;
        self.credit_bytes = (self.credit_bytes + step_bytes).min(step_bytes);
        if self.slot == Slot::FIRST && self.position == ScrubCursor::default() {
            if now.boot_ns < self.next_pass_ns {
                return false;
            }
            self.next_pass_ns = now.boot_ns + SCRUB_INTERVAL_NS;
        }
        true
    }

    /// Starts a step if there is credit and no step is running. Returns the position to read from.
    fn begin_step(&mut self) -> Option<ScrubCursor> {
        if self.credit_bytes <= 0 || self.running {
            return None;
        }
        self.running = true;
        Some(self.position)
    }

    /// Records a step that read `bytes`. `next` is `None` at the end of a tree.
    fn finish_step(&mut self, next: Option<ScrubCursor>, bytes: u64) {
        assert!(self.running, "a scrub step finished without being started");
        self.running = false;
        self.credit_bytes = self.credit_bytes.saturating_sub_unsigned(bytes);
        self.position = next.unwrap_or_default();
    }
}

impl<H: Host> Store<H> {
    /// Refills the credit, and continues the current pass or starts a new one if it is due.
    pub(crate) fn scrub_tick(&mut self, now: Now) {
        if self.background.scrub.refill(now, self.scrub_step_bytes()) {
            self.continue_scrub();
        }
    }

    fn scrub_step_bytes(&self) -> u64 {
        (self.config.limits.scrub_bytes_per_s / 2).min(u64::from(u32::MAX))
    }

    fn continue_scrub(&mut self) {
        let Some(state) = self.shards.get(self.background.scrub.slot) else { return };
        let Some(position) = self.background.scrub.begin_step() else { return };
        let scrub = state.tree.scrub(position, self.scrub_step_bytes());
        let mailbox = self.mailbox.clone();
        self.host.spawn(self.throttled(async move {
            let (next, bytes) = scrub.await;
            mailbox.post(TaskResult::Scrubbed { next, bytes });
        }));
    }

    pub(crate) fn on_scrubbed(&mut self, now: Now, next: Option<ScrubCursor>, bytes: u64) {
        let slot = self.background.scrub.slot;
        self.background.scrub.finish_step(next, bytes);
        self.check_corruption(now, slot);
        if next.is_none() {
            self.background.scrub.slot = self.shards.slot_after(slot);
            if self.background.scrub.slot == Slot::FIRST {
                return; // The pass is complete.
            }
        }
        self.continue_scrub();
    }
}
