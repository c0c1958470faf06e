//! A node that has long been silent costs no call its short timeout, although the client does not know of the fault.

use super::{inject, setup, start};
use crate::harness::{Harness, KEYS, Setup};
use kvsim::faults::lasting::LastingFault;
use kvsim::workload::Caller;
use ringkv_session::ReadLevel;

/// Half of the attempt timeout.
const TIMEOUT_MS: u64 = 500;

fn new_caller(harness: &Harness) -> Caller {
    harness.clients.new_caller(harness.cluster.net.add_machine(), Some(2 * TIMEOUT_MS))
}

/// Makes one call on key `n`, and ends the client. The kinds of calls alternate.
fn succeeds(harness: &Harness, caller: Caller, n: u64) -> bool {
    let process = caller.clone();
    let key = format!("k{n}");
    let has_succeeded = harness.run(async move {
        match n % 3 {
            0 => caller.put(&key, 10, TIMEOUT_MS).await,
            1 => caller.get(&key, TIMEOUT_MS, ReadLevel::Linearizable).await,
            _ => caller.get(&key, TIMEOUT_MS, ReadLevel::ReadIndex).await,
        }
    });
    harness.clients.end(&process);
    has_succeeded
}

#[test]
fn first_call_of_a_new_client_passes_a_frozen_node() {
    for (nodes, stores) in [(3, 1), (5, 2)] {
        let harness = start(Setup { nodes, stores, ..setup() });
        inject(&harness, 0, LastingFault::Paused, 600_000);
        harness.sleep(5_000);
        let failed = Vec::from_iter((0..KEYS).filter(|&n| !succeeds(&harness, new_caller(&harness), n)));
        assert_eq!(failed, [0; 0], "{nodes} nodes");
        harness.check_history();
    }
}

#[test]
fn next_call_of_an_idle_client_passes_a_frozen_or_dead_node() {
    for fault in [LastingFault::Paused, LastingFault::Down] {
        let harness = start(setup());
        let callers = Vec::from_iter((0..KEYS / 2).map(|n| (n, new_caller(&harness))));
        for (n, caller) in callers.clone() {
            assert!(harness.run(async move { caller.put(&format!("k{n}"), 10, TIMEOUT_MS).await }));
        }
        inject(&harness, 0, fault, 600_000);
        harness.sleep(5_000);
        let mut retries = 0;
        for (n, caller) in callers {
            assert!(succeeds(&harness, caller.clone(), n), "k{n} with {fault:?}");
            retries += caller.client.stats().lost;
        }
        assert!(retries > 0, "some call must have gone to the silent node");
        harness.check_history();
    }
}
