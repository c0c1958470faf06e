//! Coverage probes: named events that a minimum share of the seeds must reach.
//!
//! A simulation that never reaches a rare path passes without testing it. Each probe is either a counter or a
//! fault kind. Only seeds with enough successful operations count toward coverage (see [`is_eligible`]).

use crate::plan::FaultKind;
use crate::sim::Outcome;
use clap::ValueEnum;
use std::collections::BTreeMap;

/// Minimum number of seeds, per 1,000 eligible seeds, that must hit each probe.
pub const REQUIRED_PER_1000: u64 = 50;
/// Minimum attempted operations per virtual second for a seed to be eligible.
const MIN_OPERATIONS_PER_S: u64 = 50;
/// Minimum percentage of acknowledged operations for a seed to be eligible.
const MIN_ACKNOWLEDGED_PERCENT: u64 = 30;

/// Each probe's name and the counters that add up to its hits. Counters come from stores, WALs, clients, disks and
/// the checker, and are matched by name; an unknown name is an error.
const PROBES: &[(&str, &[&str])] = &[
    ("election won", &["elections_won"]),
    ("election timed out (split vote)", &["elections_timed_out"]),
    ("pre-vote rejected", &["pre_votes_rejected"]),
    ("leadership transfer received", &["leader_transfers_received"]),
    ("leader stepped down without a quorum", &["quorums_lost"]),
    ("conflicting tail truncated", &["log_conflicts_truncated"]),
    ("lease expired with a read pending", &["leases_expired"]),
    ("lease read", &["reads_by_lease"]),
    ("ReadIndex read", &["reads_by_read_index"]),
    ("not-leader redirect sent", &["redirects"]),
    ("client followed a redirect", &["client_redirects"]),
    ("retry deduplicated by the session table", &["duplicates"]),
    ("expired operation rejected", &["expired"]),
    ("client returned an unknown outcome", &["client_unknown"]),
    ("client refetched the cluster map", &["client_map_refetches"]),
    ("name lookup failed", &["lookups_failed"]),
    ("handshake reached the wrong node", &["wrong_node_handshakes"]),
    ("client opened an extra connection", &["client_extra_connects"]),
    ("request rejected as busy", &["busy"]),
    ("client input deferred", &["ingress_deferred"]),
    ("WAL entry replayed", &["entries_replayed"]),
    ("torn WAL tail truncated", &["wal_tails_truncated"]),
    ("table corruption found", &["corruptions_found"]),
    ("table corruption repaired", &["corruptions_repaired"]),
    ("WAL poisoned", &["wal_poisoned"]),
    ("fsync failed", &["disk_failed_sync"]),
    ("disk full", &["disk_full"]),
    ("recovered from a full disk", &["disk_full_cleared"]),
    ("WAL segment recycled", &["segments_recycled"]),
    ("flush", &["flushes"]),
    ("compaction", &["compactions"]),
    ("snapshot sent", &["snapshots_sent"]),
    ("snapshot installed", &["snapshots_installed"]),
    ("snapshot interrupted", &["snapshots_interrupted"]),
    ("client ignored a late reply", &["client_late_replies"]),
    ("node joined", &["map_nodes_joined"]),
    ("node removed", &["map_nodes_removed"]),
    ("node declared dead", &["map_nodes_dead"]),
    ("dead node returned", &["map_nodes_returned"]),
    ("wiped node replaced", &["map_nodes_replaced"]),
    ("removed node exited", &["removed_stores_exited"]),
    ("drain cancelled", &["map_drains_cancelled"]),
    ("advertised address changed", &["map_addresses_changed"]),
    ("corrupt store reset", &["map_stores_reset"]),
    ("replica lost", &["map_replicas_lost"]),
    ("move settled", &["map_moves_settled"]),
    ("meta replica moved", &["map_meta_moves_settled"]),
    ("move cancelled", &["map_moves_cancelled"]),
    ("crash in a joint configuration", &["crashes_in_joint_config"]),
    ("replica deleted", &["replicas_deleted"]),
    ("replica recreated on the same store", &["replicas_recreated"]),
    ("replica count changed", &["map_pools_resized"]),
    ("keyspace dropped", &["map_keyspaces_dropped"]),
    ("pool deleted", &["map_pools_deleted"]),
    ("command aborted", &["commands_aborted"]),
    ("recorded abort repeated", &["aborts_repeated"]),
    ("apply waited for disk", &["apply_loads"]),
    ("apply found corruption", &["apply_corruptions"]),
    ("apply load invalidated by a flush", &["apply_loads_invalidated"]),
    ("follower served a read", &["follower_reads"]),
    ("follower held a read for a proof", &["follower_reads_held"]),
    ("replica refused a stale read", &["follower_reads_refused"]),
    ("stale read returned an outdated value", &["outdated_reads"]),
    ("read waited for an expiry", &["reads_awaiting_expiry"]),
    ("scan page served", &["scan_pages"]),
    ("scan resumed from a token", &["scans_resumed"]),
    ("scan continued after an error", &["scan_pages_after_errors"]),
    ("watch read records from disk", &["watch_disk_reads"]),
    ("watch resumed from a cursor", &["watches_resumed"]),
    ("watch continued after an error", &["watches_continued_after_errors"]),
    ("watch compacted by the retention", &["watches_compacted"]),
    ("watch turned off", &["watches_turned_off"]),
];

/// The probes of a run with eventual keyspaces. They replace the others, which its light strong workload rarely hits.
const EVENTUAL_PROBES: &[(&str, &[&str])] = &[
    ("read returned siblings", &["sibling_reads"]),
    ("read repair", &["read_repairs"]),
    ("write underreplicated", &["writes_underreplicated"]),
    ("hint delivered", &["hints_delivered"]),
    ("item dropped by seen", &["items_dropped_by_seen"]),
    ("tombstone purged", &["tombstones_purged"]),
    ("key recreated after a purge", &["keys_recreated_after_purge"]),
    ("pull interrupted", &["pulls_interrupted"]),
    ("replica handed over", &["eventual_handovers"]),
    ("replica rebuilt without a hand-over", &["eventual_rebuilds"]),
    ("damaged replica found", &["eventual_replicas_damaged"]),
    ("evacuated replica delivered its writes", &["eventual_evacuations_delivered"]),
    ("write taken back by a crash", &["eventual_writes_taken_back"]),
    ("flush", &["flushes"]),
    ("compaction", &["compactions"]),
    ("replica count changed", &["map_pools_resized"]),
    ("keyspace dropped", &["map_keyspaces_dropped"]),
];

/// The additional probes of a run with splits.
const SPLIT_PROBES: &[(&str, &[&str])] = &[
    ("shard sealed", &["splits_sealed"]),
    ("split refused", &["splits_refused"]),
    ("child linked its parent's tables", &["splits_installed"]),
    ("inherited table rewritten", &["inherited_table_rewrites"]),
    ("scan continued in the children", &["scans_across_splits"]),
    ("crash after the children were listed", &["crashes_after_listing"]),
    ("crash after the parent was sealed", &["crashes_after_sealing"]),
    ("crash after the parent was flushed", &["crashes_after_flushing"]),
    ("crash after a child was linked", &["crashes_after_linking"]),
    ("crash after the parent was unlisted", &["crashes_after_unlisting"]),
];

/// Returns the number of hits of every probe in one run, including one probe per fault kind.
pub fn probe_hits(outcome: &Outcome) -> BTreeMap<String, u64> {
    let count = |names: &[&str]| names.iter().map(|name| outcome.counter(name)).sum();
    let probes = if outcome.is_eventual { EVENTUAL_PROBES } else { PROBES };
    let probes = probes.iter().chain(SPLIT_PROBES.iter().filter(|_| outcome.has_splits));
    let mut all: BTreeMap<String, u64> = probes.map(|(probe, names)| ((*probe).to_owned(), count(names))).collect();
    let in_model = FaultKind::value_variants().iter().filter(|kind| !kind.is_beyond_fault_model());
    let possible = in_model.filter(|kind| outcome.has_splits || !FaultKind::SPLITS.contains(kind));
    all.extend(possible.map(|kind| (fault_probe(*kind), 0)));
    for fault in &outcome.faults {
        *all.entry(fault_probe(fault.kind)).or_default() += 1;
    }
    all
}

fn fault_probe(kind: FaultKind) -> String {
    format!("fault: {}", kind.name())
}

/// Returns whether a run counts toward coverage. During its workload it must attempt at least 50 operations per virtual
/// second, and at least 30% of them must be acknowledged.
pub fn is_eligible(outcome: &Outcome) -> bool {
    let (attempted, acknowledged) = outcome.load_operations;
    let required = MIN_OPERATIONS_PER_S * outcome.load_ns / 1_000_000_000;
    outcome.load_ns > 0
        && attempted as u64 >= required
        && acknowledged as u64 * 100 >= attempted as u64 * MIN_ACKNOWLEDGED_PERCENT
}

/// Hit counts of one probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeHits {
    /// Total hits in all eligible seeds.
    pub hits: u64,
    /// Number of eligible seeds with at least one hit.
    pub seeds: u64,
}

/// Statistics accumulated over many seeds.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of seeds run.
    pub seeds: u64,
    /// Number of seeds that count toward coverage.
    pub eligible: u64,
    /// Total virtual time in nanoseconds. A seed that ran twice counts twice.
    pub virtual_ns: u64,
    /// Total CPU time in nanoseconds.
    pub cpu_ns: u64,
    /// Number of operations attempted and acknowledged.
    pub operations: (u64, u64),
    /// Number of faults injected.
    pub faults: u64,
    /// Hit counts by probe name.
    pub probes: BTreeMap<String, ProbeHits>,
    /// The seeds that had a violation.
    pub failed_seeds: Vec<u64>,
}

impl Totals {
    /// Adds a seed that ran `runs` times and used `cpu_ns` nanoseconds of CPU time in total.
    pub fn add(&mut self, seed: u64, outcome: &Outcome, runs: u64, cpu_ns: u64) {
        self.seeds += 1;
        self.virtual_ns += outcome.virtual_ns * runs;
        self.cpu_ns += cpu_ns;
        self.operations.0 += outcome.operations.0 as u64;
        self.operations.1 += outcome.operations.1 as u64;
        self.faults += outcome.faults.len() as u64;
        if !outcome.violations.is_empty() {
            self.failed_seeds.push(seed);
        }
        let eligible = u64::from(is_eligible(outcome));
        self.eligible += eligible;
        for (probe, times) in probe_hits(outcome) {
            let all = self.probes.entry(probe).or_default();
            all.hits += eligible * times;
            all.seeds += eligible * u64::from(times > 0);
        }
    }

    /// Returns the virtual seconds simulated per second of CPU time.
    pub fn speedup(&self) -> f64 {
        self.virtual_ns as f64 / self.cpu_ns.max(1) as f64
    }

    /// Returns how many of every 1,000 eligible seeds hit a probe, or `None` if no seed was eligible.
    pub fn per_1000(&self, hits: &ProbeHits) -> Option<u64> {
        (hits.seeds * 1_000).checked_div(self.eligible)
    }

    /// Returns whether a probe is below [`REQUIRED_PER_1000`], or no seed was eligible.
    pub fn is_missing(&self, hits: &ProbeHits) -> bool {
        self.per_1000(hits).is_none_or(|n| n < REQUIRED_PER_1000)
    }

    /// Returns the names of the probes that too few seeds hit.
    pub fn missing(&self) -> Vec<&str> {
        self.probes.iter().filter(|(_, hits)| self.is_missing(hits)).map(|(probe, _)| probe.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(attempted: usize, acknowledged: usize, counters: &[(&str, u64)]) -> Outcome {
        let counters = counters.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        let (operations, load_ns) = ((attempted, acknowledged), 2_000_000_000);
        Outcome { operations, load_operations: operations, load_ns, counters, ..Outcome::default() }
    }

    #[test]
    fn seed_is_eligible_with_enough_acknowledged_operations() {
        assert!(is_eligible(&outcome(100, 30, &[])));
        assert!(!is_eligible(&outcome(99, 99, &[])));
        assert!(!is_eligible(&outcome(100, 29, &[])));
        assert!(!is_eligible(&Outcome::default()));
    }

    #[test]
    fn every_probe_names_a_counter() {
        for is_eventual in [false, true] {
            assert!(probe_hits(&Outcome { is_eventual, has_splits: true, ..Outcome::default() }).contains_key("flush"));
        }
    }

    #[test]
    #[should_panic(expected = "no counter is named flushs")]
    fn unknown_counter_name_is_an_error() {
        Outcome::default().counter("flushs");
    }

    #[test]
    fn rarely_hit_probe_is_reported_missing() {
        let mut totals = Totals::default();
        for seed in 0..100 {
            let flushes = u64::from(seed < 5) * 3;
            let compactions = u64::from(seed < 4);
            totals.add(seed, &outcome(100, 90, &[("flushes", flushes), ("compactions", compactions)]), 1, 1);
        }
        // Hits in an ineligible seed are ignored.
        totals.add(100, &outcome(1, 1, &[("compactions", 50)]), 1, 1);
        assert_eq!((totals.seeds, totals.eligible), (101, 100));
        assert_eq!(totals.probes["flush"], ProbeHits { hits: 15, seeds: 5 });
        assert_eq!(totals.probes["compaction"], ProbeHits { hits: 4, seeds: 4 });
        let missing = totals.missing();
        assert!(missing.contains(&"compaction") && !missing.contains(&"flush"), "{missing:?}");
        assert!(missing.contains(&"fault: blackout"));
    }
}
