//! The scrubber: reads and verifies all tables in the background, to find corruption before a client does.
//!
//! It scans one tree after another. Each periodic tick (500 ms) grants it half of `scrub_bytes_per_s` as credit.

use crate::host::Host;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::ReplicaKey;
use ringkv_storage::tree::ScrubCursor;
use ringkv_wire::ids::Now;

/// Minimum interval between the starts of two passes over all trees, ns.
const SCRUB_INTERVAL_NS: u64 = 60_000_000_000;

/// The scrubber's position and rate limit.
#[derive(Default)]
pub(super) struct Scrub {
    /// The replica being scanned, or `None` between passes.
    replica: Option<ReplicaKey>,
    position: ScrubCursor,
    /// A scrub task is running.
    running: bool,
    /// Earliest start of the next pass, boot ns.
    next_pass_ns: u64,
    /// Bytes that may still be read before the next tick. Negative if the last step read more than its credit.
    credit_bytes: i64,
}

impl Scrub {
    /// Grants one tick's credit, and starts a new pass at the replica `first` if one is due.
    fn refill(&mut self, now: Now, step_bytes: u64, first: Option<ReplicaKey>) {
        let step_bytes = step_bytes as i64;
        self.credit_bytes = (self.credit_bytes + step_bytes).min(step_bytes);
        if self.replica.is_none() && now.boot_ns >= self.next_pass_ns {
            (self.replica, self.next_pass_ns) = (first, now.boot_ns + SCRUB_INTERVAL_NS);
        }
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

impl<H: Host> BackgroundHandler<'_, H> {
    /// Refills the credit, and continues the current pass or starts a new one if it is due.
    pub(crate) fn scrub_tick(&mut self, now: Now) {
        let first = self.shards.trees().map(|state| state.key()).min();
        self.background.scrub.refill(now, self.scrub_step_bytes(), first);
        self.continue_scrub();
    }

    fn scrub_step_bytes(&self) -> u64 {
        (self.env.config.limits.scrub_bytes_per_s / 2).min(u64::from(u32::MAX))
    }

    fn continue_scrub(&mut self) {
        let scrub = &self.background.scrub;
        let Some(current) = scrub.replica.filter(|_| !scrub.running) else { return };
        // If the replica was deleted, the pass continues with the next one.
        let state = self.shards.trees().filter(|state| state.key() >= current).min_by_key(|state| state.key());
        let (key, tree) = state.map(|state| (state.key(), state.tree.clone())).unzip();
        let scrub = &mut self.background.scrub;
        scrub.replica = key;
        if key != Some(current) {
            scrub.position = ScrubCursor::default();
        }
        let Some((key, tree)) = key.zip(tree) else { return };
        let Some(position) = scrub.begin_step() else { return };
        let scrub = tree.scrub(position, self.scrub_step_bytes());
        self.spawn_job(async move {
            let (next, bytes) = scrub.await;
            TaskResult::Scrubbed { key, next, bytes }
        });
    }

    pub(crate) fn on_scrubbed(&mut self, next: Option<ScrubCursor>, bytes: u64) {
        self.background.scrub.finish_step(next, bytes);
        let Some(key) = self.background.scrub.replica else { return };
        if next.is_none() {
            self.background.scrub.replica =
                self.shards.trees().map(|state| state.key()).filter(|&other| other > key).min();
        }
        self.continue_scrub();
    }
}
