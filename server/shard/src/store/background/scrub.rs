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

impl<H: Host> Store<H> {
    /// Refills the credit, and continues the current pass or starts a new one if it is due.
    pub(crate) fn scrub_tick(&mut self, now: Now) {
        let due = self.scrub_step_bytes() as i64;
        self.background.scrub.credit_bytes = (self.background.scrub.credit_bytes + due).min(due);
        let at_start =
            self.background.scrub.slot == Slot::FIRST && self.background.scrub.position == ScrubCursor::default();
        if at_start && now.boot_ns < self.background.scrub.next_pass_ns {
            return;
        }
        if at_start {
            self.background.scrub.next_pass_ns = now.boot_ns + SCRUB_INTERVAL_NS;
        }
        self.continue_scrub();
    }

    fn scrub_step_bytes(&self) -> u64 {
        (self.config.limits.scrub_bytes_per_s / 2).min(u64::from(u32::MAX))
    }

    fn continue_scrub(&mut self) {
        let Some(state) = self.shards.get(self.background.scrub.slot) else { return };
        if self.background.scrub.credit_bytes <= 0 || self.background.scrub.running {
            return;
        }
        self.background.scrub.running = true;
        let scrub = state.tree.scrub(self.background.scrub.position, self.scrub_step_bytes());
        let mailbox = self.mailbox.clone();
        self.host.spawn(self.throttled(async move {
            let (next, bytes) = scrub.await;
            mailbox.post(TaskResult::Scrubbed { next, bytes });
        }));
    }

    pub(crate) fn on_scrubbed(&mut self, now: Now, next: Option<ScrubCursor>, bytes: u64) {
        let slot = self.background.scrub.slot;
        assert!(self.background.scrub.running, "a scrub step finished without being started");
        self.background.scrub.running = false;
        self.background.scrub.credit_bytes = self.background.scrub.credit_bytes.saturating_sub_unsigned(bytes);
        self.background.scrub.position = next.unwrap_or_default();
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
