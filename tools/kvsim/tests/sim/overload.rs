//! A client offers more than the network carries.

use crate::harness::{Harness, Setup};
use kvsim::workload::overload::Overload;
use ringkv_shard::config::StoreLimits;

const PUTS: Overload = Overload {
    is_read: false,
    value_bytes: 8 << 10,
    narrows_nodes: true,
    factor: 10,
    timeout_ms: 1_000,
    is_patient: false,
};

fn start() -> Harness {
    Setup { shards: 4, limits: StoreLimits { segment_bytes: 4 << 20, ..StoreLimits::default() }, ..Setup::default() }
        .start()
}

#[test]
fn goodput_holds_without_an_election() {
    let harness = start();
    let elections = harness.cluster.checker.elections();
    for (is_read, narrows_nodes) in [(false, true), (false, false), (true, true), (true, false)] {
        for factor in [2, 10] {
            harness.run(Overload { is_read, narrows_nodes, factor, ..PUTS }.run(harness.cluster.clone()));
        }
    }
    assert_eq!(harness.cluster.checker.elections(), elections);
    assert!(harness.cluster.running_counter("refused_by_clients") > 0);
    harness.cluster.clear();
}

#[test]
#[should_panic(expected = "Overload: the goodput is")]
fn canary_client_that_refuses_nothing_collapses() {
    let harness = start();
    harness.run(Overload { is_patient: true, ..PUTS }.run(harness.cluster.clone()));
}
