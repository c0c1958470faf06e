//! A stress test: the production store must pass when normally rare events happen thousands of times.

use kvsim::plan::{FaultKind, Feature, Options, Plan};
use kvsim::sim::run;

/// The test stops at the first seed with which all counts suffice, so it depends on no particular one.
const SEEDS_MAX: usize = 40;
const FAULT_GAP_NS_MAX: u64 = 2_000_000_000;

/// Combines tiny memtables, the least WAL retention and frequent crashes.
#[test]
#[ignore = "run by .ci/long scripts"]
fn thousands_of_flushes_compactions_snapshots_and_replays_pass() {
    let options = Options {
        shards: Some(64),
        seconds: Some(10),
        ops_per_s: Some(1_000),
        faults: Some(vec![FaultKind::KillProcess, FaultKind::PowerLoss]),
        ..Options::basic([Feature::TinyLimits])
    };
    // The WAL for absent voters grows with the tables, so only a young cluster with frequent crashes needs snapshots.
    let crashes_often = |&seed: &u64| Plan::new(seed, &options).fault_gap_ns.1 <= FAULT_GAP_NS_MAX;
    let mut counts = ["flushes", "compactions", "snapshots_installed", "entries_replayed"].map(|name| (name, 0));
    let has_reached_all = (400..).filter(crashes_often).take(SEEDS_MAX).any(|seed| {
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        counts.iter_mut().for_each(|(name, count)| *count += outcome.counter(name));
        counts.iter().all(|&(_, count)| count > 1_000)
    });
    assert!(has_reached_all, "{counts:?}");
}
