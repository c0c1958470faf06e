//! Detects that trees and the WAL are idle, so that they return the space that they no longer need.
//!
//! Each replica decides for itself, whether it leads or follows. The policy for trees is in
//! [`ringkv_storage::compaction::activity`].

use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::ShardState;
use ringkv_core::raft::PeerStatus;
use ringkv_storage::compaction::activity::IDLE_MS;
use ringkv_wire::ids::Now;

/// The WAL becomes idle if it grows by less than this fraction of a segment within [`IDLE_MS`].
const IDLE_GROWTH_DIVISOR: u64 = 32;
/// The WAL stops being idle once it grows by this fraction of a segment within [`IDLE_MS`]. The gap between the two
/// limits keeps a steady load from creating and removing a segment again and again.
const ACTIVE_GROWTH_DIVISOR: u64 = 8;
/// The disk probes and the flush records of a store without load take less than this within [`IDLE_MS`].
const OWN_WRITE_BYTES: u64 = 32 << 10;
/// A compaction that an operator requested keeps no entries for a follower that has been silent this long, ns.
const SILENT_NS: u64 = 5_000_000_000;

/// Measures the growth of the WAL in windows of [`IDLE_MS`].
#[derive(Default)]
pub(super) struct WalActivity {
    /// The start of the current window in boot ns, and the bytes written until then.
    window: Option<(u64, u64)>,
    is_idle: bool,
}

impl WalActivity {
    /// Records that the WAL has written `written_bytes` in total at `now_ns`.
    fn observe(&mut self, now_ns: u64, written_bytes: u64, segment_bytes: u64) {
        let (start_ns, start_bytes) = *self.window.get_or_insert((now_ns, written_bytes));
        let limit_bytes = segment_bytes / if self.is_idle { ACTIVE_GROWTH_DIVISOR } else { IDLE_GROWTH_DIVISOR };
        let is_active = written_bytes - start_bytes >= limit_bytes + OWN_WRITE_BYTES;
        if is_active || now_ns.saturating_sub(start_ns) >= IDLE_MS * 1_000_000 {
            *self = WalActivity { window: Some((now_ns, written_bytes)), is_idle: !is_active };
        }
    }

    /// Treats the WAL as idle from now on, until it grows again.
    pub(super) fn assume_idle(&mut self) {
        *self = WalActivity { window: None, is_idle: true };
    }
}

impl BackgroundHandler<'_> {
    /// Extends the WAL's retention while a follower may need it, and otherwise lets the WAL shrink if it hardly grows.
    pub(crate) fn update_wal_retention(&mut self, now: Now) {
        if !self.health.retains_log() {
            self.wal.space.eventual_bytes = 0;
        }
        let prefers_snapshots = self.prefers_snapshots();
        let activity = &mut self.background.wal_activity;
        activity.observe(now.boot_ns, self.wal.storage.stats().written_bytes, self.env.config.limits.segment_bytes);
        let is_extended = self.health.retains_log() && !prefers_snapshots && !self.background.manual.is_running();
        // Followers do not count here. Each brief lag would create the spare segment, and its end would remove it.
        self.wal.storage.set_idle(activity.is_idle);
        let may_shrink = activity.is_idle && !is_extended && !self.wal.is_congested(now);
        if may_shrink && (prefers_snapshots || !self.may_have_lagging_followers(now)) {
            return self.wal.end_retention();
        }
        // Beyond the size of the tables, a snapshot is cheaper than the log.
        let table_bytes =
            self.shards.iter().filter(|_| is_extended).map(|state| state.tree.levels().table_bytes()).sum();
        self.wal.set_retention(self.env, self.snapshots.outgoing_bytes().max(table_bytes));
    }

    /// Whether eventual entries make the WAL for an absent voter larger than the snapshots that would replace it.
    fn prefers_snapshots(&self) -> bool {
        let limits = &self.env.config.limits;
        let usual_bytes = if self.background.wal_activity.is_idle { 0 } else { limits.wal_retention_bytes };
        let excess_bytes = self.wal.space.eventual_bytes.saturating_sub(usual_bytes.max(limits.segment_bytes));
        let sizes =
            self.shards.iter().map(|state| state.tree.levels().table_bytes() + state.tree.memtables().bytes() as u64);
        excess_bytes > 0 && excess_bytes > sizes.sum::<u64>() && self.snapshots.outgoing_bytes() == 0
    }

    /// Whether a follower may need entries that are flushed here. Without them, it would need a snapshot transfer.
    fn may_have_lagging_followers(&self, now: Now) -> bool {
        let is_forced = self.background.manual.is_running();
        self.shards.iter().any(|ShardState { replica, .. }| {
            let lags = |peer: &PeerStatus| {
                let is_silent = now.boot_ns.saturating_sub(peer.last_contact_ns) >= SILENT_NS;
                peer.matched < replica.applied() && !(is_forced && is_silent)
            };
            // A replica without a leader may win the next election.
            (replica.leader_hint().is_none() && !is_forced) || replica.followers().iter().any(lags)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_is_idle_under_a_trickle_but_not_under_load() {
        let mut activity = WalActivity::default();
        let mut second = 0;
        let mut written_bytes = 0;
        let mut is_idle_after = |seconds: u64, bytes_per_s: u64| {
            for _ in 0..seconds {
                second += 1;
                written_bytes += bytes_per_s;
                activity.observe(second * 1_000_000_000, written_bytes, 32 << 20);
            }
            activity.is_idle
        };
        assert!(!is_idle_after(60, 100 << 10));
        assert!(is_idle_after(21, 4 << 10));
        assert!(is_idle_after(60, 100 << 10), "a load between the limits changes nothing");
        assert!(!is_idle_after(1, 4 << 20));
    }

    #[test]
    fn disk_probes_keep_no_wal_with_small_segments_active() {
        let mut activity = WalActivity::default();
        (0..9).for_each(|probe| activity.observe(probe * 5_000_000_000, probe * 4_096, 128 << 10));
        assert!(activity.is_idle);
    }
}
