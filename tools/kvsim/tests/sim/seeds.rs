//! Short simulations, mostly in the slow tier. Use `kvsim fuzz` for many more seeds.

use clap::ValueEnum;
use kvsim::plan::{FaultKind, Feature, Options, Plan};
use kvsim::sim::run;

/// Runs each seed twice, and asserts that it passes with equal trace hashes and counters.
fn assert_seeds_pass(seeds: std::ops::Range<u64>, options: &Options) {
    for seed in seeds {
        let outcome = run(seed, options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        // A run with too few successful operations would pass without testing anything.
        let (attempted, acknowledged) = outcome.operations;
        assert!(
            attempted as u64 >= 50 * options.seconds.unwrap_or(0) && acknowledged * 10 >= attempted * 3,
            "seed {seed}: {:?}",
            outcome.operations
        );
        // The counters must include the process lifetimes that were killed.
        let counter = |name: &str| outcome.counter(name);
        assert!(counter("elections_won") >= outcome.elections as u64, "seed {seed}");
        assert!(counter("writes") + counter("reads") + counter("scan_pages") >= acknowledged as u64, "seed {seed}");
        let again = run(seed, options);
        assert_eq!(outcome.trace, again.trace, "seed {seed}: two runs differ");
        assert_eq!(outcome.counters, again.counters, "seed {seed}: two runs differ");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn three_nodes_survive_faults() {
    assert_seeds_pass(0..4, &Options { nodes: Some(3), seconds: Some(5), ..Options::basic([]) });
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn copies_do_not_stop_transactions_between_stores_without_a_common_shard() {
    let options = Options {
        nodes: Some(3),
        stores: Some(16),
        shards: Some(64),
        seconds: Some(10),
        ..Options::basic([Feature::Transactions])
    };
    let has_copies = |seed| {
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        outcome.counter("accident_partitioned_copies") > 0
    };
    assert!((0..60).any(has_copies));
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn slow_links_and_large_values_survive_faults() {
    assert_seeds_pass(0..3, &Options { seconds: Some(8), ..Options::basic([Feature::SlowLinks]) });
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn random_cluster_shapes_survive_faults() {
    assert_seeds_pass(100..104, &Options { seconds: Some(4), ..Options::basic([]) });
}

#[test]
fn single_node_survives_faults() {
    assert_seeds_pass(200..202, &Options { nodes: Some(1), seconds: Some(4), ..Options::basic([]) });
}

#[test]
#[ignore = "run by .ci/slow"]
fn eventual_keyspaces_survive_faults() {
    let options =
        Options { seconds: Some(12), ..Options::only([Feature::Eventual, Feature::Membership, Feature::Accident]) };
    let outcomes = [0, 1, 2, 3].map(|seed| run(seed, &options));
    for (seed, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
    }
    for name in ["sibling_reads", "eventual_reads_in_place", "read_repairs", "hints_delivered", "tombstones_purged"] {
        assert!(outcomes.iter().any(|outcome| outcome.counter(name) > 0), "no {name}");
    }
    assert_eq!(run(1, &options).trace, outcomes[1].trace, "two runs differ");
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn splits_survive_faults() {
    let options = Options { seconds: Some(12), ..Options::basic([Feature::Splits]) };
    let outcomes = [0, 1, 2, 3].map(|seed| run(seed, &options));
    for (seed, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
    }
    for name in ["splits_sealed", "splits_installed", "inherited_table_rewrites"] {
        assert!(outcomes.iter().any(|outcome| outcome.counter(name) > 0), "no {name}");
    }
    assert_eq!(run(1, &options).trace, outcomes[1].trace, "two runs differ");
}

#[test]
#[ignore = "run by .ci/slow"]
fn transactions_survive_faults_and_splits() {
    let options = Options { seconds: Some(12), ..Options::basic([Feature::Transactions, Feature::Splits]) };
    let outcomes = [0, 1, 2, 3].map(|seed| run(seed, &options));
    for (seed, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
    }
    for name in ["transactions_committed", "transaction_conflicts", "transaction_lock_waits", "validations"] {
        assert!(outcomes.iter().any(|outcome| outcome.counter(name) > 0), "no {name}");
    }
    assert_eq!(run(1, &options).trace, outcomes[1].trace, "two runs differ");
}

/// Returns whether the seed injects a fault at least every 2 s.
fn has_frequent_faults(seed: &u64) -> bool {
    Plan::new(*seed, &Options::basic([])).fault_gap_ns.1 <= 2_000_000_000
}

/// Skipping a fault must not change the times or kinds of the other faults.
#[test]
#[ignore = "run by .ci/slow"]
fn skipping_a_fault_leaves_the_others_unchanged() {
    let seed = (7..).find(has_frequent_faults).unwrap_or_default();
    let all = run(seed, &Options { seconds: Some(8), ..Options::basic([]) });
    let skip = "1,9-".parse().unwrap_or_default();
    let fewer = run(seed, &Options { seconds: Some(8), skip_faults: skip, ..Options::basic([]) });
    let remaining: Vec<_> = all.faults.iter().filter(|fault| ![1, 9].contains(&fault.id)).copied().collect();
    assert!(remaining.len() >= 2 && remaining.len() < all.faults.len(), "{:?}", all.faults);
    assert_eq!(fewer.faults, remaining);
    assert_ne!(fewer.trace, all.trace);
}

#[test]
#[ignore = "run by .ci/slow"]
fn cluster_survives_address_faults() {
    let options = Options { seconds: Some(10), faults: Some(FaultKind::ADDRESS.to_vec()), ..Options::basic([]) };
    let mut failed_lookups = 0;
    let mut wrong_nodes = 0;
    for seed in (0..).filter(has_frequent_faults).take(4) {
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        failed_lookups += outcome.counters["lookups_failed"];
        wrong_nodes += outcome.counters["wrong_node_handshakes"];
    }
    assert!(failed_lookups > 0 && wrong_nodes > 0, "{failed_lookups} and {wrong_nodes}");
}

/// Tiny limits must make flushes and compactions frequent.
#[test]
#[ignore = "run by .ci/long scripts"]
fn tiny_limits_cause_many_flushes_and_compactions() {
    let outcome = run(
        400,
        &Options { seconds: Some(60), ops_per_s: Some(250), ..Options::only([Feature::TinyLimits, Feature::Accident]) },
    );
    assert_eq!(outcome.violations, Vec::<String>::new());
    let counter = |name: &str| outcome.counter(name);
    assert!(counter("flushes") > 2000 && counter("compactions") > 500, "{:?}", outcome.counters);
}

/// A store must not fail because of a full disk. The fault never restarts the node.
#[test]
#[ignore = "run by .ci/long scripts"]
fn full_disk_recovers_without_a_restart() {
    // The runs must be long enough to fill half a segment, because only then does the WAL allocate the next one.
    let options =
        Options { seconds: Some(30), faults: Some(vec![FaultKind::DiskFull]), ..Options::only([Feature::Faults]) };
    let mut refused = 0;
    for seed in (0..).filter(has_frequent_faults).take(5) {
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        refused += outcome.counter("disk_full");
    }
    assert!(refused > 0, "no WAL encountered a full disk");
}

/// Runs each fault kind alone, including those outside the fault model.
#[test]
#[ignore = "run by .ci/long scripts"]
fn each_fault_kind_passes_in_isolation() {
    let seed = (300..).find(has_frequent_faults).unwrap_or_default();
    for &kind in FaultKind::value_variants() {
        let options = Options { seconds: Some(4), faults: Some(vec![kind]), ..Options::basic([]) };
        let outcome = run(seed, &options);
        assert_eq!(outcome.violations, Vec::<String>::new(), "{kind:?}");
        assert!(!outcome.faults.is_empty() && outcome.operations.1 > 50, "{kind:?}: {:?}", outcome.operations);
    }
}
