//! Commands whose keys are in corrupt blocks.

use crate::harness::{Harness, TIMEOUT_MS};
use ringkv_session::{Action, Cause, Command, Completion, Error, Outcome, Status, Step, StepResult, TtlChange};

/// Increments the key `counter`, and returns the sum.
fn increment(harness: &Harness) -> Result<i64, Error> {
    let steps = vec![Step { key: "counter".into(), action: Action::Increment(1), ttl: TtlChange::Keep }];
    let command = ringkv_wire::command::Command { conditions: Vec::new(), steps };
    let caller = harness.caller.clone();
    let call = Command::Atomic { keyspace: kvsim::world::cluster::KEYSPACE, command };
    match harness.run(async move { caller.client.call(call, TIMEOUT_MS, None).await }) {
        Completion::Atomic(result) => result.map(|commit| match commit.results[..] {
            [StepResult::Number(sum)] => sum,
            _ => panic!("{commit:?}"),
        }),
        other => panic!("{other:?}"),
    }
}

/// Moves the counter into the tables of node `n`, and corrupts them all.
fn corrupt_all_blocks(harness: &Harness, n: usize) {
    harness.fill_tables(3);
    harness.tables(n).iter().for_each(|path| harness.corrupt_blocks(n, path));
}

#[test]
fn command_on_a_corrupt_leader_is_applied_once_by_the_next() {
    let harness = Harness::new(11, 3);
    assert_eq!(increment(&harness), Ok(1));
    let leader = harness.leader();
    corrupt_all_blocks(&harness, leader);
    assert_eq!(increment(&harness), Ok(2));
    assert_eq!(harness.cluster.counters()["apply_corruptions"], 1);
    harness.wait_for_repair(leader);
    assert_eq!(increment(&harness), Ok(3));
    harness.verify();
}

#[test]
fn sole_replica_refuses_a_command_on_a_corrupt_block_and_keeps_serving() {
    let harness = Harness::new(12, 1);
    assert_eq!(increment(&harness), Ok(1));
    corrupt_all_blocks(&harness, 0);
    let error = increment(&harness).expect_err("the counter is unreadable");
    let cause = error.failure().map(|failure| failure.cause);
    assert_eq!((error.outcome(), cause), (Outcome::NotApplied, Some(Cause::Replied(Status::Unreadable))));
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    harness.cluster.clear();
}
