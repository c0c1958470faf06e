//! Access to counters by name.
//!
//! A run omits the counters of events that never happened. An unknown name must not count as 0 too, or a probe or a
//! test would silently stop checking anything when its counter is renamed.

use crate::checker::excuses::EXCUSES;
use ringkv_core::eventual::Counters as EventualCounters;
use ringkv_core::raft::RaftCounters;
use ringkv_session::SessionStats;
use ringkv_shard::counters::StoreCounters;
use ringkv_storage::wal::WalStats;
use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The counters that the simulator itself maintains.
const OWN: &[&str] = &[
    "accident_copies",
    "accident_forks",
    "accident_losses_reported",
    "accident_online_recoveries",
    "accident_partitioned_copies",
    "accident_recoveries",
    "accident_rollbacks",
    "accident_unwitnessed_rollbacks",
    "closures_in_conflict",
    "contended_commits",
    "contended_runs",
    "contended_runs_disturbed",
    "crashes_after_flushing",
    "crashes_after_linking",
    "crashes_after_listing",
    "crashes_after_sealing",
    "crashes_after_unlisting",
    "crashes_in_joint_config",
    "decisions_repeated",
    "deletions_repeated",
    "disk_failed_sync",
    "eventual_evacuations_delivered",
    "eventual_handovers",
    "eventual_scans_completed",
    "eventual_values_expired",
    "eventual_rebuilds",
    "eventual_writes_taken_back",
    "expiry_checks_failed",
    "expiry_checks_passed",
    "file_damage_undetectable",
    "files_damaged",
    "inquiries_aborted",
    "inquiries_committed",
    "keys_recreated_after_purge",
    "lookups_failed",
    "map_addresses_changed",
    "map_drains_cancelled",
    "map_keyspaces_dropped",
    "map_meta_moves_settled",
    "map_moves_cancelled",
    "map_moves_settled",
    "map_nodes_dead",
    "map_nodes_joined",
    "map_nodes_removed",
    "map_nodes_replaced",
    "map_nodes_returned",
    "map_pools_deleted",
    "map_pools_resized",
    "map_replicas_lost",
    "map_stores_reset",
    "outdated_reads",
    "parts_across_accidents",
    "parts_across_drops",
    "parts_across_elections",
    "parts_across_full_disks",
    "parts_across_repairs",
    "parts_across_splits",
    "parts_across_transfers",
    "pins_found_lost",
    "pins_read_after_elections",
    "pins_read_after_splits",
    "promised_calls",
    "calls_failed_in_overload",
    "read_snapshots",
    "read_snapshots_failed",
    "removed_stores_exited",
    "replicas_recreated",
    "scan_pages_after_errors",
    "scans_across_splits",
    "scans_resumed",
    "shards_recovered_in_move",
    "shards_recovered_in_split",
    "shards_restarted_empty",
    "shards_salvaged",
    "snapshots_audited",
    "space_caches_during_outages",
    "space_placements_needed",
    "space_tags_isolated",
    "space_tags_refused",
    "splits_accepted",
    "splits_refused",
    "splits_sealed",
    "transactions_across_keyspaces",
    "turns_abandoned",
    "turns_missed",
    "turns_taken",
    "watches_compacted",
    "watches_continued_after_errors",
    "watches_resumed",
    "watches_turned_off",
    "wrong_node_handshakes",
];

static NAMES: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let mut all = Vec::from_iter(StoreCounters::default().named());
    all.extend(WalStats::default().named());
    all.extend(RaftCounters::default().named());
    all.extend(EventualCounters::default().named());
    all.extend(SessionStats::default().named());
    all.into_iter().map(|(name, _)| name).chain(OWN.iter().copied()).chain(EXCUSES.iter().map(|it| it.0)).collect()
});

/// Panics if no counter has this `name`.
#[track_caller]
pub(crate) fn assert_known(name: &str) {
    assert!(NAMES.contains(name), "no counter is named {name}; correct the name, or add it to {}", file!());
}

/// Returns the counter `name`, or 0 if `counters` omits it.
///
/// # Panics
/// Panics if no counter has that name.
#[track_caller]
pub fn get(counters: &BTreeMap<impl Borrow<str> + Ord, u64>, name: &str) -> u64 {
    assert_known(name);
    counters.get(name).copied().unwrap_or(0)
}
