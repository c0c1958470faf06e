//! Commands whose keys are in corrupt blocks.

use crate::harness::{CALL_MS, Harness, KEYS, SHARD, Setup};
use kvsim::world::cluster::KEYSPACE;
use ringkv_session::{Action, Cause, Command, Commit, Completion, Error, Outcome, Status, Step, StepResult, TtlChange};

/// Runs a command that reads key number `n`, and increments a counter with the same routing key.
fn read_and_count(harness: &Harness, n: u64) -> Result<Commit, Error> {
    let step = |key: String, action| Step { key: key.into(), action, ttl: TtlChange::Keep };
    let steps = vec![step(format!("k{n}"), Action::Get), step(format!("{{k{n}}}count"), Action::Increment(1))];
    let command = ringkv_wire::command::Command { conditions: Vec::new(), steps };
    let client = harness.caller.client.clone();
    match harness.run(async move { client.call(Command::Atomic { keyspace: KEYSPACE, command }, CALL_MS, None).await })
    {
        Completion::Atomic(result) => result,
        other => panic!("{other:?}"),
    }
}

#[test]
fn command_on_a_corrupt_leader_is_applied_once_by_the_next() {
    let harness = Setup::static_map().start();
    harness.fill_tables(3);
    harness.sleep(1_000);
    let leader = harness.leader(SHARD);
    harness.tables(leader).iter().for_each(|path| harness.corrupt_blocks(leader, path));
    for n in 0..KEYS {
        let results = read_and_count(&harness, n).expect("a healthy replica takes over").results;
        assert!(matches!(results[..], [StepResult::Value(Some(_)), StepResult::Number(1)]), "{results:?}");
    }
    assert_eq!(harness.cluster.running_counter("apply_corruptions"), 1);
    harness.wait_for_repair(leader);
    harness.verify();
}

#[test]
fn sole_replica_refuses_commands_on_corrupt_blocks_and_keeps_serving() {
    let harness = Setup { nodes: 1, ..Setup::static_map() }.start();
    harness.fill_tables(3);
    harness.tables(0).iter().for_each(|path| harness.corrupt_blocks(0, path));
    let errors: Vec<Error> = (0..KEYS).filter_map(|n| read_and_count(&harness, n).err()).collect();
    assert!(!errors.is_empty());
    for error in errors {
        let cause = error.failure().map(|failure| failure.cause);
        assert_eq!((error.outcome(), cause), (Outcome::NotApplied, Some(Cause::Replied(Status::Unreadable))));
    }
    assert!(harness.put("k0", 50) && harness.get(0, 2_000));
    harness.cluster.clear();
}
