//! Runs the gossip scenarios, and a canary for each of their checkers.

use clap::ValueEnum;
use kvsim::gossip::{Options, Report, Scenario, Simulation};
use ringkv_core::gossip::Settings;
use ringkv_wire::gossip::{ANY_NODE, Datagram, Kind};
use ringkv_wire::ids::NodeId;

/// Starts a cluster, runs `scenarios` on it, and returns all reports.
fn run(options: Options, scenarios: &[Scenario]) -> Vec<Report> {
    let mut simulation = Simulation::new(options).expect("valid options");
    [Scenario::Start].iter().chain(scenarios).map(|&scenario| simulation.run(scenario, &mut |_| {})).collect()
}

fn violations(options: Options, scenarios: &[Scenario]) -> Vec<String> {
    run(options, scenarios).into_iter().flat_map(|report| report.violations).collect()
}

#[track_caller]
fn assert_passes(scenarios: &[Scenario]) {
    for (seed, nodes) in [2, 3, 5, 10, 40].into_iter().enumerate() {
        let options = Options { seed: seed as u64, nodes, steady_seconds: 600, ..Options::default() };
        assert_eq!(violations(options, scenarios), [""; 0], "{nodes} nodes");
    }
}

#[test]
fn a_death_becomes_known_everywhere() {
    assert_passes(&[Scenario::Death, Scenario::MonitorsDie]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn five_percent_loss_causes_no_false_death() {
    assert_passes(&[Scenario::Steady]);
}

#[test]
fn heavy_loss_and_pauses_cause_no_false_death() {
    assert_passes(&[Scenario::Overload]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn one_bad_link_causes_no_false_death_and_few_suspicions() {
    assert_passes(&[Scenario::BadLink]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn two_halves_merge_after_a_long_partition() {
    assert_passes(&[Scenario::Partition]);
}

#[test]
fn restarts_and_address_changes_spread() {
    assert_passes(&[Scenario::Restart, Scenario::Readdress, Scenario::RestartAll]);
}

#[test]
#[ignore = "run by .ci/slow"]
fn extreme_settings_work() {
    for settings in [Settings { interval_ms: 50, fanout: 16 }, Settings { interval_ms: 10_000, fanout: 1 }] {
        let options = Options { nodes: 10, settings, ..Options::default() };
        assert_eq!(violations(options, Scenario::value_variants()), [""; 0], "{settings:?}");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn a_run_depends_only_on_its_options() {
    let reports = |seed| run(Options { seed, nodes: 10, ..Options::default() }, Scenario::value_variants());
    assert_eq!(reports(1), reports(1));
    assert_ne!(reports(1), reports(2));
}

/// Asserts that `scenario` reports `expected` with the flaw, and passes without it.
#[track_caller]
fn assert_caught(scenario: Scenario, expected: &str, flaw: fn(&mut Datagram) -> bool) {
    let options = Options { nodes: 10, ..Options::default() };
    assert_eq!(violations(Options { flaw: Some(|_| true), ..options }, &[scenario]), [""; 0]);
    let found = run(Options { flaw: Some(flaw), ..options }, &[scenario]).remove(1).violations;
    assert!(found.iter().any(|violation| violation.starts_with(expected)), "{found:?}");
}

#[test]
fn canary_suspicions_are_not_spread() {
    assert_caught(Scenario::Death, "undetected death", |datagram| {
        datagram.records.retain(|record| !record.suspect);
        true
    });
}

#[test]
fn canary_refutations_keep_the_version() {
    assert_caught(Scenario::BadLink, "false death", |datagram| {
        datagram.sender.version = 0;
        true
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn canary_down_nodes_and_seeds_are_not_contacted() {
    assert_caught(Scenario::Partition, "undetected live node", |datagram| {
        datagram.to != ANY_NODE && !(datagram.kind == Kind::Ping && datagram.records.iter().any(|r| r.suspect))
    });
}

#[test]
fn canary_a_restart_continues_the_old_boot() {
    assert_caught(Scenario::Restart, "outdated boot count", |datagram| {
        datagram.records.retain(|record| record.boot != 2);
        if datagram.sender.boot == 2 {
            datagram.sender.boot = 1;
            datagram.sender.version = 100;
            datagram.sequence += 1 << 20;
        }
        true
    });
}

#[test]
fn canary_seeds_are_not_contacted() {
    assert_caught(Scenario::RestartAll, "undetected live node", |datagram| datagram.to != ANY_NODE);
}

#[test]
fn canary_announced_details_are_wrong() {
    assert_caught(Scenario::Restart, "outdated address", |datagram| {
        // A node that heard its wrong record would correct it.
        datagram.records.retain(|record| record.boot != 2 || ![record.node, ANY_NODE].contains(&datagram.to));
        for record in datagram.records.iter_mut().chain([&mut datagram.sender]).filter(|record| record.boot == 2) {
            record.details.client_address = Some(record.details.address.clone());
        }
        true
    });
}

#[test]
fn canary_relayed_boot_counts_are_raised() {
    assert_caught(Scenario::Restart, "outdated boot count", |datagram| {
        datagram.records.iter_mut().filter(|record| record.boot == 2).for_each(|record| record.boot = 3);
        true
    });
}

#[test]
fn canary_size_limit_is_ignored() {
    assert_caught(Scenario::Steady, "oversized datagram", |datagram| {
        if datagram.to == NodeId(1) && datagram.kind == Kind::Heartbeat {
            datagram.records = vec![datagram.sender.clone(); 40];
        }
        true
    });
}

#[test]
fn canary_heartbeats_are_rarely_sent() {
    assert_caught(Scenario::BadLink, "flapping", |datagram| {
        datagram.kind != Kind::Heartbeat || datagram.sequence % 16 == 0
    });
}
