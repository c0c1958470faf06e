//! Coverage probes: named events that a batch of seeds must reach.
//!
//! A simulation that never reaches a rare path passes without testing it. Each probe is either a counter or a
//! fault kind. Only seeds with enough successful operations count toward coverage (see [`is_eligible`]).

use crate::plan::{FaultKind, Feature};
use crate::sim::Outcome;
use clap::ValueEnum;
use std::collections::{BTreeMap, BTreeSet};

/// Minimum attempted operations per virtual second for a seed to be eligible.
const MIN_OPERATIONS_PER_S: u64 = 50;
/// Minimum percentage of acknowledged operations for a seed to be eligible.
const MIN_ACKNOWLEDGED_PERCENT: u64 = 30;

/// The chance of no hit at all below which [`Totals::missing_likely`] requires a probe.
const MISS_CHANCE_MAX: f64 = 1e-5;

/// A probe's name, its [counter](super::counters), and the percentage of the seeds that can be expected to hit it.
///
/// Take the percentage from the table of `kvsim fuzz` without options, and round it well down.
type Probe = (&'static str, &'static str, u8);

/// The percentage of the seeds that can be expected to inject each kind of fault.
const FAULT_PERCENT: u8 = 1;

const PROBES: &[Probe] = &[
    ("election won", "elections_won", 60),
    ("election timed out (split vote)", "elections_timed_out", 21),
    ("pre-vote rejected", "pre_votes_rejected", 57),
    ("leadership transfer received", "leader_transfers_received", 59),
    ("leader stepped down without a quorum", "quorums_lost", 40),
    ("conflicting tail truncated", "log_conflicts_truncated", 18),
    ("lease expired with a read pending", "leases_expired", 34),
    ("lease read", "reads_by_lease", 59),
    ("ReadIndex read", "reads_by_read_index", 59),
    ("not-leader redirect sent", "redirects", 60),
    ("client followed a redirect", "client_redirects", 60),
    ("retry deduplicated by the session table", "duplicates", 38),
    ("expired operation rejected", "expired", 59),
    ("client returned an unknown outcome", "client_unknown", 52),
    ("client refetched the cluster map", "client_map_refetches", 60),
    ("name lookup failed", "lookups_failed", 9),
    ("handshake reached the wrong node", "wrong_node_handshakes", 10),
    ("client opened an extra connection", "client_extra_connects", 39),
    ("request rejected as busy", "busy", 44),
    ("client input deferred", "ingress_deferred", 41),
    ("applying deferred", "applies_deferred", 50),
    ("WAL entry replayed", "entries_replayed", 52),
    ("torn WAL tail truncated", "wal_tails_truncated", 14),
    ("table corruption found", "corruptions_found", 8),
    ("table corruption repaired", "corruptions_repaired", 7),
    ("replicas compared by digest", "ranges_verified", 57),
    ("copies started", "accident_copies", 2),
    ("copies started behind a partition", "accident_partitioned_copies", 4),
    ("older copy put back", "accident_rollbacks", 4),
    ("older copy served", "accident_unwitnessed_rollbacks", 4),
    ("offline recovery", "accident_recoveries", 3),
    ("copies made a separate cluster", "accident_forks", 4),
    ("unavoidable loss reported", "accident_losses_reported", 6),
    ("WAL poisoned", "wal_poisoned", 15),
    ("fsync failed", "disk_failed_sync", 8),
    ("disk full", "disk_full", 7),
    ("recovered from a full disk", "disk_full_cleared", 6),
    ("WAL segment recycled", "segments_recycled", 39),
    ("flush", "flushes", 58),
    ("compaction", "compactions", 58),
    ("snapshot sent", "snapshots_sent", 44),
    ("snapshot installed", "snapshots_installed", 43),
    ("snapshot interrupted", "snapshots_interrupted", 5),
    ("client ignored a late reply", "client_late_replies", 37),
    ("node joined", "map_nodes_joined", 14),
    ("node removed", "map_nodes_removed", 10),
    ("node declared dead", "map_nodes_dead", 11),
    ("dead node returned", "map_nodes_returned", 6),
    ("wiped node replaced", "map_nodes_replaced", 4),
    ("removed node exited", "removed_stores_exited", 6),
    ("drain cancelled", "map_drains_cancelled", 3),
    ("advertised address changed", "map_addresses_changed", 4),
    ("file cut short, lost or replaced", "files_damaged", 4),
    ("corrupt store reset", "map_stores_reset", 19),
    ("replica lost", "map_replicas_lost", 18),
    ("move settled", "map_moves_settled", 38),
    ("meta replica moved", "map_meta_moves_settled", 27),
    ("move cancelled", "map_moves_cancelled", 3),
    ("crash in a joint configuration", "crashes_in_joint_config", 3),
    ("replica deleted", "replicas_deleted", 36),
    ("replica recreated on the same store", "replicas_recreated", 21),
    ("replica count changed", "map_pools_resized", 7),
    ("keyspace dropped", "map_keyspaces_dropped", 6),
    ("pool deleted", "map_pools_deleted", 2),
    ("command aborted", "commands_aborted", 45),
    ("recorded abort repeated", "aborts_repeated", 15),
    ("apply waited for disk", "apply_loads", 40),
    ("apply found corruption", "apply_corruptions", 2),
    ("apply load invalidated by a flush", "apply_loads_invalidated", 0),
    ("follower served a read", "follower_reads", 44),
    ("follower held a read for a proof", "follower_reads_held", 41),
    ("replica refused a stale read", "follower_reads_refused", 41),
    ("stale read returned an outdated value", "outdated_reads", 27),
    ("read waited for an expiry", "reads_awaiting_expiry", 43),
    ("scan page served", "scan_pages", 44),
    ("scan page read in place", "scan_pages_in_place", 38),
    ("scan resumed from a token", "scans_resumed", 32),
    ("scan continued after an error", "scan_pages_after_errors", 13),
    ("read snapshot taken", "read_snapshots", 22),
    ("read snapshot failed", "read_snapshots_failed", 11),
    ("write waited for a hold", "writes_held", 17),
    ("hold expired", "holds_expired", 6),
    ("pin expired", "pins_expired", 22),
    ("pin evicted", "pins_evicted", 4),
    ("read found its pin lost", "pins_found_lost", 13),
    ("pin read after an election", "pins_read_after_elections", 18),
    ("lock waiter answered", "lock_waits", 43),
    ("expiry recorded for watchers", "expiries_recorded", 33),
    ("change log swept", "rows_swept", 31),
    ("watch read records from disk", "watch_disk_reads", 20),
    ("watch resumed from a cursor", "watches_resumed", 30),
    ("watch continued after an error", "watches_continued_after_errors", 19),
    ("watch compacted by the retention", "watches_compacted", 15),
    ("watch turned off", "watches_turned_off", 5),
    ("read returned siblings", "sibling_reads", 18),
    ("read served in place", "eventual_reads_in_place", 19),
    ("read repair", "read_repairs", 18),
    ("write underreplicated", "writes_underreplicated", 16),
    ("hint delivered", "hints_delivered", 15),
    ("item dropped by seen", "items_dropped_by_seen", 9),
    ("late request refused", "late_requests_refused", 15),
    ("attempt cancelled", "attempts_cancelled", 16),
    ("tombstone purged", "tombstones_purged", 18),
    ("eventual scan completed", "eventual_scans_completed", 18),
    ("expired eventual value deleted", "eventual_values_expired", 17),
    ("key recreated after a purge", "keys_recreated_after_purge", 12),
    ("pull interrupted", "pulls_interrupted", 7),
    ("replica handed over", "eventual_handovers", 6),
    ("replica rebuilt without a hand-over", "eventual_rebuilds", 8),
    ("damaged replica found", "eventual_replicas_damaged", 0),
    ("evacuated replica delivered its writes", "eventual_evacuations_delivered", 0),
    ("write taken back by a crash", "eventual_writes_taken_back", 3),
    ("shard sealed", "splits_sealed", 15),
    ("split refused", "splits_refused", 2),
    ("child linked its parent's tables", "splits_installed", 15),
    ("inherited table rewritten", "inherited_table_rewrites", 15),
    ("pin read after a split", "pins_read_after_splits", 4),
    ("scan continued in the children", "scans_across_splits", 2),
    ("crash after the children were listed", "crashes_after_listing", 4),
    ("crash after the parent was sealed", "crashes_after_sealing", 3),
    ("crash after the parent was flushed", "crashes_after_flushing", 2),
    ("crash after a child was linked", "crashes_after_linking", 3),
    ("crash after the parent was unlisted", "crashes_after_unlisting", 2),
    ("transaction committed", "transactions_committed", 24),
    ("transaction failed", "transactions_failed", 24),
    ("transaction on two keyspaces", "transactions_across_keyspaces", 0),
    ("attempt restarted", "transaction_conflicts", 23),
    ("attempt abandoned", "transactions_abandoned", 16),
    ("closure in conflict", "closures_in_conflict", 22),
    ("validation failed", "validations_failed", 18),
    ("request waited for a lock", "transaction_lock_waits", 22),
    ("key refused as locked", "keys_refused_as_locked", 8),
    ("inquiry ended in a commit", "inquiries_committed", 9),
    ("inquiry ended in an abort", "inquiries_aborted", 10),
    ("expiry check passed", "expiry_checks_passed", 14),
    ("expiry check failed", "expiry_checks_failed", 3),
    ("decision repeated", "decisions_repeated", 3),
    ("snapshot of transactions audited", "snapshots_audited", 12),
    ("part prepared at an election", "parts_across_elections", 11),
    ("part prepared at a snapshot transfer", "parts_across_transfers", 4),
    ("part prepared at a repair", "parts_across_repairs", 2),
    ("part prepared at a keyspace drop", "parts_across_drops", 0),
    ("part prepared on a full disk", "parts_across_full_disks", 2),
    ("part prepared at an accident", "parts_across_accidents", 12),
    ("part prepared at a split", "parts_across_splits", 2),
    ("data outgrew its nodes and fitted on others", "space_placements_needed", 0),
    ("tag outgrew the disks", "space_tags_refused", 0),
    ("other shards served beside a refusing one", "space_tags_isolated", 0),
    ("cache wrote a disk's size with a node down", "space_caches_during_outages", 0),
    ("run on busy keys", "contended_runs", 3),
    ("commit on busy keys", "contended_commits", 3),
    ("retry disturbed by a fault", "contended_runs_disturbed", 3),
    ("turn taken", "turns_taken", 3),
    ("turn not granted in time", "turns_missed", 3),
    ("turn abandoned", "turns_abandoned", 0),
    ("shard salvaged", "shards_salvaged", 3),
    ("shard restarted empty", "shards_restarted_empty", 0),
    ("shard recovered during a split", "shards_recovered_in_split", 0),
    ("shard recovered during a move", "shards_recovered_in_move", 0),
    ("promised call answered", "promised_calls", 55),
];

/// Returns the number of hits of every probe in one run, including one probe per fault kind.
pub fn probe_hits(outcome: &Outcome) -> BTreeMap<String, u64> {
    let of_counters = PROBES.iter().map(|&(probe, name, _)| (probe.to_owned(), outcome.counter(name)));
    let count = |kind| outcome.faults.iter().filter(|fault| fault.kind == kind).count() as u64;
    let of_faults = FaultKind::value_variants().iter().map(|&kind| (fault_probe(kind), count(kind)));
    of_counters.chain(of_faults).collect()
}

fn fault_probe(kind: FaultKind) -> String {
    format!("fault: {}", kind.name())
}

/// A feature or a kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ingredient {
    Feature(Feature),
    Fault(FaultKind),
}

impl Ingredient {
    fn name(self) -> String {
        match self {
            Ingredient::Feature(feature) => feature.name(),
            Ingredient::Fault(kind) => fault_probe(kind),
        }
    }
}

/// Returns all pairs of `features` and `faults`, each with its lesser ingredient first.
fn pairs(
    features: impl Iterator<Item = Feature>,
    faults: impl Iterator<Item = FaultKind>,
) -> BTreeSet<[Ingredient; 2]> {
    let all = BTreeSet::from_iter(features.map(Ingredient::Feature).chain(faults.map(Ingredient::Fault)));
    all.iter().flat_map(|&first| all.range(first..).skip(1).map(move |&second| [first, second])).collect()
}

/// Returns whether a run counts toward coverage. During its workload it must attempt at least 50 operations per virtual
/// second, and at least 30% of them must be acknowledged. A run with small disks always counts.
pub fn is_eligible(outcome: &Outcome) -> bool {
    if outcome.features.contains(&Feature::Placement) {
        return true;
    }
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
    /// The pairs of features and faults that have met in one run.
    met: BTreeSet<[Ingredient; 2]>,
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
        self.met.extend(pairs(outcome.features.iter().copied(), outcome.faults.iter().map(|fault| fault.kind)));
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

    /// Returns the names of the pairs of features and faults that no run has had together.
    pub fn pairs_never_met(&self) -> Vec<[String; 2]> {
        let all = pairs(Feature::value_variants().iter().copied(), FaultKind::value_variants().iter().copied());
        all.difference(&self.met).map(|pair| pair.map(Ingredient::name)).collect()
    }

    /// Returns the probes that no seed has hit, although that many seeds without options almost certainly should.
    pub fn missing_likely(&self) -> Vec<String> {
        // A cluster that hardly serves has few eligible seeds, which must not lift the requirement.
        let trials = self.eligible.max(self.seeds / 2) as f64;
        let of_counters = PROBES.iter().map(|&(probe, _, percent)| (probe.to_owned(), percent));
        let of_faults = FaultKind::value_variants().iter().map(|&kind| (fault_probe(kind), FAULT_PERCENT));
        let mut probes = Vec::from_iter(of_counters.chain(of_faults));
        probes.retain(|(_, percent)| (1.0 - f64::from(*percent) / 100.0).powf(trials) < MISS_CHANCE_MAX);
        probes.retain(|(probe, _)| self.probes.get(probe).is_none_or(|hits| hits.seeds == 0));
        probes.into_iter().map(|(probe, _)| probe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(attempted: usize, acknowledged: usize, counters: &[(&str, u64)]) -> Outcome {
        let counters = counters.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        let operations = (attempted, acknowledged);
        let load_ns = 2_000_000_000;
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
        assert!(probe_hits(&Outcome::default()).contains_key("flush"));
    }

    #[test]
    #[should_panic(expected = "no counter is named flushs")]
    fn unknown_counter_name_is_an_error() {
        Outcome::default().counter("flushs");
    }

    #[test]
    fn likely_probes_depend_on_the_number_of_seeds() {
        let missing = |seeds, acknowledged| {
            let mut totals = Totals::default();
            (0..seeds).for_each(|seed| totals.add(seed, &outcome(100, acknowledged, &[("flushes", 1)]), 1, 1));
            let missing = totals.missing_likely();
            ["flush", "election won", "fault: failed-lookup"].map(|probe| missing.iter().any(|name| name == probe))
        };
        assert_eq!(missing(60, 90), [false, true, false]);
        assert_eq!(missing(2_000, 90), [false, true, true]);
        assert_eq!(missing(60, 0), [true, true, false], "no seed is eligible");
    }

    #[test]
    fn pair_has_met_only_within_one_run() {
        let mut totals = Totals::default();
        for features in [[Feature::Splits, Feature::Eventual], [Feature::Splits, Feature::Commands]] {
            totals.add(0, &Outcome { features: features.into(), ..Outcome::default() }, 1, 1);
        }
        let has_met = |pair: [&str; 2]| !totals.pairs_never_met().contains(&pair.map(str::to_owned));
        assert!(has_met(["splits", "eventual"]) && has_met(["splits", "commands"]));
        assert!(!has_met(["commands", "eventual"]) && !has_met(["splits", "fault: pause"]));
    }
}
