//! A stress test: the production store must pass when normally rare events happen thousands of times.

use kvsim::plan::{FaultKind, Options};
use kvsim::sim::run;

/// Combines tiny memtables, the least WAL retention and frequent crashes.
#[test]
#[ignore = "run by .ci/long scripts"]
fn thousands_of_flushes_compactions_snapshots_and_replays_pass() {
    let options = Options {
        shards: Some(64),
        seconds: Some(30),
        ops_per_s: Some(1_000),
        faults: Some(vec![FaultKind::KillProcess, FaultKind::PowerLoss]),
        tiny_limits: true,
        ..Options::default()
    };
    // The WAL for absent voters grows with the tables, so only a young cluster needs many snapshots.
    let outcomes = [402, 403, 404, 405].map(|seed| run(seed, &options));
    outcomes.iter().for_each(|outcome| assert_eq!(outcome.violations, Vec::<String>::new()));
    let counter = |name: &str| outcomes.iter().map(|outcome| outcome.counter(name)).sum::<u64>();
    let counts = ["flushes", "compactions", "snapshots_installed", "entries_replayed"].map(counter);
    assert!(counts.iter().all(|&count| count > 1_000), "{counts:?}");
}
