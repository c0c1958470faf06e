//! Transactions and snapshots on a cluster whose nodes are all slow.

use super::{HOME, OTHER, Script, commit, increments, two_groups};
use crate::harness::{MS, SHARD, Setup};
use futures_util::future::join_all;
use kvsim::faults::lasting::LastingFault;
use kvsim::workload::snapshot::SnapshotReader;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::EventSink;
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::snapshot::PinLevel;
use ringkv_session::{Command, KeyRange, RangeCondition, RowDigest, Transaction};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::transaction::turn::{Reservation, TurnStep};
use std::cell::Cell;
use std::rc::Rc;

/// Takes snapshots in a row while 16 clients change pairs of 100 keys. Each call must succeed within `timeout_ms`.
fn snapshots_beside_transactions(faults: &[LastingFault], timeout_ms: u64) {
    let harness = Setup { shards: 8, limits: StoreLimits::default(), ..Setup::default() }.start();
    let exec = &harness.cluster.exec;
    for (fault, n) in faults.iter().flat_map(|fault| (0..3).map(move |n| (fault, n))) {
        if fault.peer().is_none() || n == 0 {
            exec.spawn(exec.new_group(), fault.inject(harness.cluster.clone(), n, exec.now_ns() + 3_600_000 * MS));
        }
    }
    harness.sleep(20_000);
    let commits = Rc::new(Cell::new(0));
    for number in 0..16 {
        let client = harness.new_caller(harness.cluster.net.add_machine()).client;
        let rng = SimRng::new(number, Stream::Client, 0);
        let commits = commits.clone();
        exec.spawn(client.host().group(), async move {
            loop {
                let keys = [0, 50].map(|first| format!("account{}", first + rng.below(50)));
                commit(&client, increments(keys), timeout_ms).await.expect("the transaction must commit");
                commits.set(commits.get() + 1);
            }
        });
    }
    for round in 0..4 {
        let before = commits.get();
        harness.wait_until("the transactions go on", || commits.get() > before + 16);
        let reader = SnapshotReader::new(harness.caller.clone(), SimRng::new(round, Stream::Client, 1));
        let taken =
            harness.run(async move { reader.timeout_ms(timeout_ms).take(PinLevel::Snapshot, async |_| ()).await });
        assert!(taken.is_ok(), "{faults:?}, round {round}: {taken:?}");
    }
}

#[test]
fn long_step_of_a_large_transaction_causes_no_election() {
    let harness = Setup { limits: StoreLimits::default(), ..Setup::default() }.start();
    let elections = harness.cluster.checker.elections();
    let transaction = increments((0..20_000).map(|number| format!("{{tag}}{number}")));
    let client = harness.caller.client.clone();
    let committed = harness.spawn(async move { commit(&client, transaction, 20_000).await });
    assert!(harness.run_until(5_000, || harness.cluster.running_counter("transaction_entries") > 0));
    // The leader needs this long for the entry on a tenth of a core.
    let leader = harness.leader(SHARD);
    harness.cluster.pause(leader, true);
    harness.sleep(1_600);
    harness.cluster.pause(leader, false);
    assert!(harness.wait_for(committed).is_ok());
    harness.sleep(5_000);
    assert_eq!(harness.cluster.checker.elections(), elections);
}

#[test]
fn conflict_of_a_transaction_with_a_range_costs_no_round_trip_for_each_of_its_distant_shards() {
    let harness = Setup { shards: 32, limits: StoreLimits::default(), ..Setup::default() }.start();
    let exec = &harness.cluster.exec;
    for n in 0..3 {
        let fault = LastingFault::SlowNetwork(25).inject(harness.cluster.clone(), n, exec.now_ns() + 60_000 * MS);
        exec.spawn(exec.new_group(), fault);
    }
    harness.sleep(5_000);
    let range = RangeCondition { keyspace: KEYSPACE, range: KeyRange::new("x", "y"), rows: RowDigest::default() };
    let guarded = Transaction { ranges: vec![range], ..increments(["a", "b", "c", "d"]) };
    let client = harness.caller.client.clone();
    let results = harness.run(async move { join_all((0..8).map(|_| commit(&client, guarded.clone(), 5_000))).await });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert!(harness.counter("transaction_conflicts") > 0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn snapshots_and_transactions_succeed_with_100_ms_between_the_nodes() {
    snapshots_beside_transactions(&[LastingFault::SlowNetwork(100)], 10_000);
}

#[test]
#[ignore = "run by .ci/slow"]
fn snapshots_and_transactions_succeed_with_slow_disks_or_cpus() {
    snapshots_beside_transactions(&[LastingFault::SlowDisk(200)], 15_000);
    snapshots_beside_transactions(&[LastingFault::StarvedCpu(100)], 10_000);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn snapshots_and_transactions_succeed_with_commits_of_2_s() {
    snapshots_beside_transactions(&[LastingFault::SlowNetwork(600), LastingFault::SlowDisk(800)], 100_000);
}

/// Bug: the third node measured only fast links, so its holds ended before the other shards had paused.
#[test]
#[ignore = "run by .ci/slow"]
fn snapshots_and_transactions_succeed_with_one_slow_link() {
    snapshots_beside_transactions(&[LastingFault::SlowLink(1, 900)], 100_000);
}

/// Bug: the part got its locks during the hold, so it could not vote, and kept its other shard from draining.
#[test]
fn snapshot_does_not_wait_for_a_part_that_awaited_a_turn() {
    let script = Script::new(two_groups());
    let turn = |step| {
        let keys = vec![(script.b.clone().into(), true)];
        let payload = Reservation { step, owner: 1, duration_ms: 1_000, writes: true, keys, ..Default::default() };
        let query = Query { shard: OTHER, keyspace: KEYSPACE, kind: QueryKind::Turn, payload: payload.encode() };
        script.call(Command::Query(query))
    };
    script.commit(increments([&script.a, &script.b])).expect("the transaction must commit");
    script.drain();
    turn(TurnStep::Take);
    let transaction = script.start_commit(increments([&script.a, &script.b]));
    script.reach("only the first part is prepared", || (script.parts(HOME), script.parts(OTHER)) == (1, 0));
    let reader = SnapshotReader::new(script.caller.clone(), SimRng::new(0, Stream::Client, 1)).timeout_ms(500);
    let snapshot = script.spawn(async move { reader.take(PinLevel::Snapshot, async |_| ()).await });
    script.reach("a shard is held", || script.counter("holds") > 0);
    turn(TurnStep::End);
    script.wait_for(snapshot).expect("both shards must drain");
    script.wait_for(transaction).expect("the transaction must commit afterwards");
}
