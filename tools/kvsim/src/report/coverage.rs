//! Marks: what a run must be seen to reach now and then, or else it tests less than it seems to.

use crate::plan::FaultKind;
use crate::sim::Outcome;
use clap::ValueEnum;
use std::collections::BTreeMap;

/// Seeds of 1,000 counted ones that must reach each mark.
pub const REQUIRED_PER_1000: u64 = 50;
/// A seed counts from so many attempted operations per simulated second on.
const MIN_OPERATIONS_PER_S: u64 = 50;
/// A seed counts when so many percent of its operations were acknowledged.
const MIN_ACKNOWLEDGED_PERCENT: u64 = 30;

/// Marks that counters tell: name, and the counters (of stores, logs, clients, disks) that add up to it.
const PROBES: [(&str, &[&str]); 35] = [
    ("election won", &["elections_won"]),
    ("candidacy timed out (split vote)", &["elections_timed_out"]),
    ("pre-vote refused", &["pre_votes_rejected"]),
    ("leadership transferred", &["leader_transfers_received"]),
    ("leader stepped down without a quorum", &["quorums_lost"]),
    ("conflicting tail truncated", &["log_conflicts_truncated"]),
    ("lease expired with a read waiting", &["leases_expired"]),
    ("read by lease", &["reads_by_lease"]),
    ("read by a round (read-index)", &["reads_by_read_index"]),
    ("redirect (not the leader)", &["redirects"]),
    ("redirect followed by a client", &["client_redirects"]),
    ("retry answered from the session table", &["duplicates"]),
    ("expired operation refused", &["expired"]),
    ("unknown outcome told to a caller", &["client_unknown"]),
    ("map asked for again", &["client_map_refetches"]),
    ("further connection to a store", &["client_extra_connects"]),
    ("overload refused", &["busy"]),
    ("clients waited for the next turn", &["ingress_deferred"]),
    ("store admitted at its first boot", &["admitted"]),
    ("redo at boot", &["entries_replayed"]),
    ("torn tail cut", &["wal_tails_truncated"]),
    ("damaged store refused to open", &["corrupt_opens_rejected"]),
    ("rot found in a table", &["corruptions_found"]),
    ("rot repaired", &["corruptions_repaired"]),
    ("log poisoned", &["wal_poisoned"]),
    ("failed fsync", &["disk_failed_sync"]),
    ("disk full", &["disk_full"]),
    ("disk full and back", &["disk_full_cleared"]),
    ("segment recycled", &["segments_recycled"]),
    ("flush", &["flushes"]),
    ("merge", &["compactions"]),
    ("snapshot sent", &["snapshots_sent"]),
    ("snapshot installed", &["snapshots_installed"]),
    ("snapshot interrupted", &["snapshots_interrupted"]),
    ("late answer ignored by a client", &["client_late_replies"]),
];

/// Every mark of one run and how often it was reached, faults included.
pub fn probe_hits(outcome: &Outcome) -> BTreeMap<String, u64> {
    let count = |names: &[&str]| names.iter().map(|name| outcome.counters.get(*name).copied().unwrap_or(0)).sum();
    let mut all: BTreeMap<String, u64> =
        PROBES.iter().map(|(probe, names)| ((*probe).to_owned(), count(names))).collect();
    let in_model = FaultKind::value_variants().iter().filter(|kind| !kind.is_beyond_fault_model());
    all.extend(in_model.map(|kind| (fault_probe(*kind), 0)));
    for fault in &outcome.faults {
        *all.entry(fault_probe(fault.kind)).or_default() += 1;
    }
    all
}

fn fault_probe(kind: FaultKind) -> String {
    format!("fault: {}", kind.name())
}

/// Whether a run says something: enough was asked, and enough of it acknowledged.
pub fn is_eligible(outcome: &Outcome) -> bool {
    let (attempted, acknowledged) = outcome.load_operations;
    let required = MIN_OPERATIONS_PER_S * outcome.load_ns / 1_000_000_000;
    outcome.load_ns > 0
        && attempted as u64 >= required
        && acknowledged as u64 * 100 >= attempted as u64 * MIN_ACKNOWLEDGED_PERCENT
}

/// How often a mark was reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeHits {
    /// In all counted seeds together.
    pub hits: u64,
    /// Counted seeds that reached it.
    pub seeds: u64,
}

/// What many runs came to.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Seeds run.
    pub seeds: u64,
    /// Those that count for the marks.
    pub eligible: u64,
    /// Simulated time, ns; of both runs where a seed ran twice.
    pub virtual_ns: u64,
    /// Processor time, ns.
    pub cpu_ns: u64,
    /// Operations asked and acknowledged.
    pub operations: (u64, u64),
    /// Faults caused.
    pub faults: u64,
    /// By mark.
    pub probes: BTreeMap<String, ProbeHits>,
    /// Seeds with a finding.
    pub failed_seeds: Vec<u64>,
}

impl Totals {
    /// Adds a seed that ran `runs` times in `cpu_ns`.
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

    /// Simulated seconds per second of processor time.
    pub fn speedup(&self) -> f64 {
        self.virtual_ns as f64 / self.cpu_ns.max(1) as f64
    }

    /// Seeds per 1,000 counted ones that reached a mark; `None` when none counted.
    pub fn per_1000(&self, hits: &ProbeHits) -> Option<u64> {
        (hits.seeds * 1_000).checked_div(self.eligible)
    }

    /// Whether a mark was reached by too few.
    pub fn is_missing(&self, hits: &ProbeHits) -> bool {
        self.per_1000(hits).is_none_or(|n| n < REQUIRED_PER_1000)
    }

    /// Marks that too few seeds reached.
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
    fn rarely_hit_probe_is_reported_missing() {
        let mut totals = Totals::default();
        for seed in 0..100 {
            let flushes = u64::from(seed < 5) * 3;
            let compactions = u64::from(seed < 4);
            totals.add(seed, &outcome(100, 90, &[("flushes", flushes), ("compactions", compactions)]), 1, 1);
        }
        // A seed that does not count reaches nothing.
        totals.add(100, &outcome(1, 1, &[("compactions", 50)]), 1, 1);
        assert_eq!((totals.seeds, totals.eligible), (101, 100));
        assert_eq!(totals.probes["flush"], ProbeHits { hits: 15, seeds: 5 });
        assert_eq!(totals.probes["merge"], ProbeHits { hits: 4, seeds: 4 });
        let missing = totals.missing();
        assert!(missing.contains(&"merge") && !missing.contains(&"flush"), "{missing:?}");
        assert!(missing.contains(&"fault: blackout"));
    }
}
