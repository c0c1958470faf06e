//! The scrubber: reads and verifies all tables in the background, to find corruption before a client does.
//!
//! It scans one tree after another. Each periodic tick (500 ms) grants it the bytes of that time as credit.

use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::ReplicaKey;
use ringkv_storage::tree::ScrubCursor;
use ringkv_wire::ids::Now;
use ringkv_wire::splitmix::mix;
use std::collections::VecDeque;

/// Minimum interval between the starts of two passes over all trees, ns.
const SCRUB_INTERVAL_NS: u64 = 60_000_000_000;
/// Maximum duration of a pass.
const PASS_S_MAX: u64 = 7 * 86_400;

/// Returns the rate of a store with `table_bytes`, on a node whose `stores` stores share `node_bytes_per_s`.
fn bytes_per_s(node_bytes_per_s: u64, stores: u16, table_bytes: u64) -> u64 {
    if node_bytes_per_s == 0 { 0 } else { (node_bytes_per_s / u64::from(stores.max(1))).max(table_bytes / PASS_S_MAX) }
}

/// The scrubber's position and rate limit.
#[derive(Default)]
pub(super) struct Scrub {
    /// The replicas that the current pass has yet to finish, the next one first.
    replicas: VecDeque<ReplicaKey>,
    position: ScrubCursor,
    /// A scrub task is running.
    running: bool,
    /// Earliest start of the next pass, boot ns.
    next_pass_ns: u64,
    /// Bytes that may still be read before the next tick. Negative if the last step read more than its credit.
    credit_bytes: i64,
}

impl Scrub {
    /// Grants one tick's credit, and starts a new pass over `replicas` if one is due.
    fn refill(&mut self, now: Now, bytes_per_s: u64, replicas: impl Iterator<Item = ReplicaKey>) {
        let tick_bytes = (bytes_per_s / 2) as i64;
        self.credit_bytes = self.credit_bytes.min(0) + tick_bytes;
        if self.replicas.is_empty() && now.boot_ns >= self.next_pass_ns {
            self.replicas = replicas.collect();
            self.next_pass_ns = now.boot_ns + SCRUB_INTERVAL_NS;
            // With a fixed order, a node that restarts every few days would never reach the last trees.
            self.replicas.rotate_left(mix(now.wall_ms) as usize % self.replicas.len().max(1));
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
        if next.is_none() {
            self.replicas.pop_front();
        }
    }
}

impl BackgroundHandler<'_> {
    /// Refills the credit, and continues the current pass or starts a new one if it is due.
    pub(crate) fn scrub_tick(&mut self, now: Now) {
        let config = &self.env.config;
        let table_bytes = self.shards.table_bytes();
        let rate = bytes_per_s(config.limits.scrub_bytes_per_s, config.profile.stores, table_bytes);
        self.background.scrub.refill(now, rate, self.shards.trees().map(|state| state.key()));
        self.continue_scrub();
    }

    /// A store with a lower rate takes fewer steps, and not smaller ones, because a step may have to read an index.
    fn scrub_step_bytes(&self) -> u64 {
        (self.env.config.limits.scrub_bytes_per_s / 2).min(u64::from(u32::MAX))
    }

    fn continue_scrub(&mut self) {
        let scrub = &mut self.background.scrub;
        let Some(&key) = scrub.replicas.front() else { return };
        let Some(position) = scrub.begin_step() else { return };
        // If the replica was deleted, the pass continues with the next one.
        let Some(tree) = self.shards.tree_mut(key).map(|state| state.tree.clone()) else {
            return self.on_scrubbed(None, 0);
        };
        let scrub = tree.scrubber().scrub(position, self.scrub_step_bytes());
        self.spawn_job(async move {
            let (next, bytes) = scrub.await;
            TaskResult::Scrubbed { key, next, bytes }
        });
    }

    pub(crate) fn on_scrubbed(&mut self, next: Option<ScrubCursor>, bytes: u64) {
        self.background.scrub.finish_step(next, bytes);
        self.continue_scrub();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_share_the_rate_of_their_node_unless_a_pass_would_take_over_a_week() {
        let node_mib_per_s = |rate, stores: u16, node_bytes: u64| {
            let mut scrub = Scrub::default();
            let mut read_mib = 0;
            for _tick in 0..2_000 {
                scrub.refill(Now::default(), bytes_per_s(rate, stores, node_bytes / u64::from(stores)), [].into_iter());
                while let Some(position) = scrub.begin_step() {
                    scrub.finish_step(Some(position), 2 << 20);
                    read_mib += 2;
                }
            }
            read_mib * u64::from(stores) / 1_000
        };
        assert_eq!([1, 8, 64].map(|stores| node_mib_per_s(4 << 20, stores, 400 << 20)), [4; 3]);
        assert_eq!([4 << 20, 0].map(|rate| node_mib_per_s(rate, 32, 12 << 40)), [20, 0]);
    }
}
