//! End-to-end test of shrinking: a planted failure must shrink to the single fault that triggers it.

use kvsim::plan::{FaultKind, Options, Plan};
use kvsim::report;
use kvsim::shrink::{shrink, violated_property};
use kvsim::sim::run_with;
use kvsim::world::cluster::{StoreRunner, production_runner};
use ringkv_shard::config::StoreError;
use std::rc::Rc;

/// Returns a runner for the production store that fails whenever an initialized store restarts.
fn fails_on_restart() -> StoreRunner {
    let production = production_runner();
    Rc::new(move |host, config, handle| {
        if config.initialized {
            let error = StoreError::Config { store: config.id, what: "planted failure".to_owned() };
            return Box::pin(async { Err(error) });
        }
        production(host, config, handle)
    })
}

#[test]
#[ignore = "run by .ci/slow"]
fn planted_failure_shrinks_to_one_fault() {
    let kinds = vec![FaultKind::Reset, FaultKind::SlowDisk, FaultKind::KillProcess, FaultKind::ClockJump];
    let options = Options {
        nodes: Some(3),
        shards: Some(1),
        seconds: Some(10),
        ops_per_s: Some(20),
        faults: Some(kinds),
        ..Options::basic([])
    };
    let try_seed =
        |seed| shrink(&options, 40, |options| run_with(seed, options, fails_on_restart()), |_| {}).map(|s| (seed, s));
    let (seed, shrunk) = (0..10).find_map(try_seed).expect("one of these seeds must kill a node");
    let kinds: Vec<FaultKind> = shrunk.outcome.faults.iter().map(|fault| fault.kind).collect();
    assert_eq!(kinds, [FaultKind::KillProcess], "{:?}", shrunk.options);
    assert!(shrunk.options.seconds < options.seconds || shrunk.outcome.faults[0].at_ns > 7_000_000_000);
    assert_eq!(Plan::new(seed, &shrunk.options).workload.clients, 1);
    // The shrunk options must reproduce the run, and the report must show the preceding events.
    let again = run_with(seed, &shrunk.options, fails_on_restart());
    assert_eq!(again.trace, shrunk.outcome.trace);
    assert!(violated_property(&again.violations[0]).contains("planted"), "{:?}", again.violations);
    let text = report::format_outcome(seed, &shrunk.options, &again);
    assert!(text.contains("fault ") && text.contains("kill-process") && text.contains("killed"), "{text}");
    assert!(text.contains("--skip-faults") && text.contains(&format!("--seed {seed}")), "{text}");
}
