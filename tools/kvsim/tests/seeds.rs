//! A few whole clusters in every `cargo test`: many more run by `kvsim fuzz`.

use clap::ValueEnum;
use kvsim::plan::{FaultKind, Options, Plan};
use kvsim::sim::run;

/// Each seed twice, with equal traces.
fn assert_seeds_pass(seeds: std::ops::Range<u64>, options: &Options) {
    for seed in seeds {
        let outcome = run(seed, options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        // Below that a seed says nothing.
        let (attempted, acknowledged) = outcome.operations;
        assert!(
            attempted as u64 >= 50 * options.seconds.unwrap_or(0) && acknowledged * 10 >= attempted * 3,
            "seed {seed}: {:?}",
            outcome.operations
        );
        // What was counted in lives that were killed is not forgotten.
        let counter = |name: &str| outcome.counters.get(name).copied().unwrap_or_default();
        assert!(counter("elections_won") >= outcome.elections as u64, "seed {seed}");
        assert!(counter("writes") + counter("reads") >= acknowledged as u64, "seed {seed}");
        let again = run(seed, options);
        assert_eq!(outcome.trace, again.trace, "seed {seed}: two runs differ");
        assert_eq!(outcome.counters, again.counters, "seed {seed}: two runs differ");
    }
}

#[test]
fn three_nodes_survive_faults() {
    assert_seeds_pass(0..4, &Options { nodes: Some(3), seconds: Some(5), ..Options::default() });
}

#[test]
fn random_cluster_shapes_survive_faults() {
    assert_seeds_pass(100..104, &Options { seconds: Some(4), ..Options::default() });
}

#[test]
fn single_node_survives_faults() {
    assert_seeds_pass(200..202, &Options { nodes: Some(1), seconds: Some(4), ..Options::default() });
}

/// Whether faults come often in a seed.
fn has_frequent_faults(seed: &u64) -> bool {
    Plan::new(*seed, &Options::default()).fault_gap_ns.1 <= 2_000_000_000
}

/// A fault that is left out changes neither when the others happen nor which they are.
#[test]
fn skipping_a_fault_leaves_the_others_unchanged() {
    let seed = (7..).find(has_frequent_faults).unwrap_or_default();
    let all = run(seed, &Options { seconds: Some(8), ..Options::default() });
    let skip = "1,9-".parse().unwrap_or_default();
    let fewer = run(seed, &Options { seconds: Some(8), skip_faults: skip, ..Options::default() });
    let remaining: Vec<_> = all.faults.iter().filter(|fault| ![1, 9].contains(&fault.id)).copied().collect();
    assert!(remaining.len() >= 2 && remaining.len() < all.faults.len(), "{:?}", all.faults);
    assert_eq!(fewer.faults, remaining);
    assert_ne!(fewer.trace, all.trace);
}

/// What seldom happens to a store happens all the time.
#[test]
fn tiny_limits_cause_many_flushes_and_compactions() {
    let outcome =
        run(400, &Options { seconds: Some(60), tiny_limits: true, ops_per_s: Some(250), ..Options::default() });
    assert_eq!(outcome.violations, Vec::<String>::new());
    let counter = |name: &str| outcome.counters.get(name).copied().unwrap_or_default();
    assert!(counter("flushes") > 2000 && counter("compactions") > 500, "{:?}", outcome.counters);
}

/// Nobody restarts a node whose disk was full, and no store may fail of it.
#[test]
fn full_disk_recovers_without_a_restart() {
    // A segment must be half full before the log asks for the next one.
    let options = Options { seconds: Some(30), faults: Some(vec![FaultKind::DiskFull]), ..Options::default() };
    let mut refused = 0;
    for seed in (0..).filter(has_frequent_faults).take(5) {
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        refused += outcome.counters.get("disk_full").copied().unwrap_or(0);
    }
    assert!(refused > 0, "no log met a full disk");
}

/// Each kind of fault by itself, those beyond the promise too.
#[test]
fn each_fault_kind_passes_in_isolation() {
    let seed = (300..).find(has_frequent_faults).unwrap_or_default();
    for &kind in FaultKind::value_variants() {
        let options = Options { seconds: Some(4), faults: Some(vec![kind]), ..Options::default() };
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "{kind:?}");
        assert!(!outcome.faults.is_empty() && outcome.operations.1 > 50, "{kind:?}: {:?}", outcome.operations);
    }
}
