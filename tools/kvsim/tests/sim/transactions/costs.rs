//! The costs of transactions and their progress under contention, by counters and virtual time.

use super::{HOME, OTHER, Script, Task, commit, get, increments, put, step, transaction, two_groups};
use crate::harness::{CALL_MS, MS, Setup};
use futures_util::future::join_all;
use kvsim::workload::snapshot::SnapshotReader;
use kvsim::workload::stale_read_probe::key_per_shard;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::LinkQuality;
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::scan::ScanSpec;
use ringkv_session::snapshot::PinLevel;
use ringkv_session::{Action, Cause, Command, Completion, Error, KeyRange, Transaction};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::validation::{Observation, UNCHANGED, encode_request};
use ringkv_wire::transaction::{RangeCondition, RowDigest};
use std::cell::Cell;

/// Returns a cluster whose memtables have room for all keys.
fn roomy(nodes: usize, shards: usize) -> Setup {
    Setup {
        nodes,
        shards,
        limits: StoreLimits { segment_bytes: 4 << 20, ..StoreLimits::default() },
        ..Setup::default()
    }
}

/// Returns a transfer of 1 between two of `accounts` keys.
fn random_transfer(rng: &SimRng, accounts: u64) -> Transaction {
    transaction([-1, 1].map(|amount| step(&format!("bank{}", rng.below(accounts)), Action::Increment(amount))))
}

impl Script {
    /// Starts `callers` loops that commit `next(caller)` for `ms`. No commit may fail. The output is their number.
    fn start_load(&self, callers: u64, ms: u64, next: impl Fn(u64) -> Transaction + 'static) -> Task<u64> {
        let client = self.caller.client.clone();
        let exec = self.cluster.exec.clone();
        let until_ns = exec.now_ns() + ms * MS;
        let commits = Cell::new(0);
        self.spawn(async move {
            let run = async |caller| {
                while exec.now_ns() < until_ns {
                    commit(&client, next(caller), CALL_MS).await.expect("no transaction may fail");
                    commits.set(commits.get() + 1);
                }
            };
            join_all((0..callers).map(&run)).await;
            commits.get()
        })
    }

    /// Gets and puts `keys` in turn until `task` has ended. No call may fail. Returns the longest call, in ms.
    pub(super) fn call_plainly<T>(&self, keys: &[&String], task: &Task<T>) -> u64 {
        let mut longest_ms = 0;
        while task.borrow().is_none() {
            for command in keys.iter().flat_map(|key| [get(key), put(key, "0")]) {
                let start_ms = self.now_ms();
                let done = self.call(command);
                std::assert_matches!(done, Completion::Get(Ok(_)) | Completion::Write(Ok(_)));
                longest_ms = longest_ms.max(self.now_ms() - start_ms);
            }
            self.sleep(20);
        }
        longest_ms
    }

    fn entries(&self) -> u64 {
        self.serving_shards().iter().map(|&shard| self.cluster.checker.last_applied(shard)).sum()
    }
}

#[test]
fn commit_on_n_shards_takes_one_request_and_two_entries_per_shard() {
    let script = Script::new(roomy(4, 8));
    let keys = Vec::from_iter(key_per_shard(&script.cluster.map(), "cost").into_values());
    // The first transaction finds the leaders.
    script.commit(increments(&keys)).expect("the transaction must commit");
    script.drain();
    let costs =
        || [script.network.requests.borrow().len() as u64, script.entries(), script.counter("transaction_messages")];
    for n in [2, 3, 8] {
        let before = costs();
        script.commit(increments(&keys[..n as usize])).expect("the transaction must commit");
        script.drain();
        // The last entry is the `Forget`.
        assert_eq!(costs(), [before[0] + 1, before[1] + 2 * n + 1, before[2] + 4 * (n - 1)], "{n} shards");
    }
    script.finish();
}

/// Slow disks make the virtual time count the commits. In a shared WAL, a part could also wait for the other's batch.
#[test]
fn commit_takes_as_long_as_two_puts() {
    let script = Script::new(Setup { limits: roomy(6, 2).limits, ..two_groups() });
    let keys = [&script.a, &script.b];
    script.commit(increments(keys)).expect("the transaction must commit");
    script.drain();
    script.cluster.nodes.iter().for_each(|node| node.latency.set_slow((10 * MS, 10 * MS)));
    let start_ms = script.now_ms();
    script.write(keys[0], "0", None);
    let put_ms = script.now_ms() - start_ms;
    script.sleep(500);
    let start_ms = script.now_ms();
    script.commit(increments(keys)).expect("the transaction must commit");
    let commit_ms = script.now_ms() - start_ms;
    println!("a put takes {put_ms} ms, and a transaction {commit_ms} ms");
    assert_eq!((commit_ms + put_ms / 2) / put_ms, 2);
    script.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn concurrent_transfers_share_their_entries() {
    let script = Script::new(roomy(3, 16));
    let rng = SimRng::new(1, Stream::Client, 0);
    let before = script.entries();
    let commits = script.wait_for(script.start_load(256, 100, move |_| random_transfer(&rng, 100_000)));
    script.drain();
    let entries = script.entries() - before;
    println!("{entries} entries for {commits} transfers");
    assert!(entries <= commits);
    script.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn contended_keys_need_two_attempts_and_starve_no_plain_call() {
    let script = Script::new(Setup { limits: roomy(6, 2).limits, ..two_groups() });
    // The client finds both leaders.
    [&script.a, &script.b].into_iter().for_each(|key| script.write(key, "0", None));
    let start = |callers| {
        let orders = [increments([&script.a, &script.b]), increments([&script.b, &script.a])];
        script.start_load(callers, 1_000, move |caller| orders[caller as usize % 2].clone())
    };
    let alone = script.wait_for(start(1));
    let start_ms = script.now_ms();
    let retries = script.caller.client.stats().retries;
    let commits = script.wait_for(start(64));
    let rate = commits * 1_000 / (script.now_ms() - start_ms);
    let conflicts = script.counter("transaction_conflicts");
    let retries = script.caller.client.stats().retries - retries;
    let longest_ms = script.call_plainly(&[&script.a, &script.b], &start(64));
    println!("{alone}/s alone, {rate}/s by 64, {conflicts} conflicts in {commits}, plain calls up to {longest_ms} ms");
    assert_eq!((retries, script.counter("transactions_abandoned")), (0, 0));
    assert!((1..=commits).contains(&conflicts) && 100 * rate >= 40 * alone);
    assert_eq!(script.counter("keys_refused_as_locked"), 0);
    script.finish();
}

/// Each transaction conflicts with about 15 others, and waits for most of its shards in turn.
#[test]
#[ignore = "run by .ci/slow"]
fn contention_on_many_shards_fails_no_transaction() {
    let script = Script::new(roomy(3, 16));
    script.cluster.nodes.iter().for_each(|node| node.latency.set_slow((5 * MS, 5 * MS)));
    let rate = |callers| {
        let rng = SimRng::new(1, Stream::Client, 0);
        let start_ms = script.now_ms();
        let key = move |tenth: u64| format!("m{}", 100 * tenth + rng.below(100));
        let next = move |_| increments((0..10).map(&key));
        script.wait_for(script.start_load(callers, 2_000, next)) * 1_000 / (script.now_ms() - start_ms)
    };
    let alone = rate(1);
    let contended = rate(160);
    let [conflicts, abandoned] = ["transaction_conflicts", "transactions_abandoned"].map(|name| script.counter(name));
    println!("{alone}/s alone, {contended}/s by 160, {conflicts} conflicts, {abandoned} abandoned");
    assert!(conflicts >= 160 && 50 * abandoned <= conflicts && contended >= 4 * alone);
    script.finish();
}

/// The round trips to the shards add up to more than the time for one request.
#[test]
#[ignore = "run by .ci/slow"]
fn conflicting_transactions_commit_over_distant_links() {
    let script = Script::new(roomy(3, 8));
    let keys = Vec::from_iter(key_per_shard(&script.cluster.map(), "far").into_values());
    script.commit(increments(&keys)).expect("the transaction must commit");
    script.cluster.net.set_default_quality(LinkQuality { delay_ns: (100 * MS, 100 * MS), ..LinkQuality::LAN });
    let orders = [increments(&keys), increments(keys.iter().rev())];
    let commits = script.wait_for(script.start_load(2, 10_000, move |caller| orders[caller as usize].clone()));
    assert!(commits >= 4 && script.counter("transaction_conflicts") > 0, "{commits} commits");
    script.finish();
}

/// All transactions queue in a shard that does not coordinate them, for longer than a plain write may wait.
#[test]
#[ignore = "run by .ci/slow"]
fn put_does_not_starve_behind_a_long_queue_of_transactions() {
    let script = Script::new(Setup { limits: roomy(6, 2).limits, ..two_groups() });
    script.cluster.nodes.iter().for_each(|node| node.latency.set_slow((2 * MS, 2 * MS)));
    let own = increments([&script.b, &script.a]);
    let longest_ms = script.call_plainly(&[&script.a], &script.start_load(64, 4_000, move |_| own.clone()));
    assert_eq!(script.counter("keys_refused_as_locked"), 0, "a call took {longest_ms} ms of virtual time");
    script.finish();
}

fn commit_10_000_keys_with_a_hot_one(nodes: usize, shards: usize) {
    let script = Script::new(roomy(nodes, shards));
    let elections = script.cluster.checker.elections();
    let keys = Vec::from_iter((0..10_000).map(|n| format!("w{n}")));
    let small = increments([&keys[5_000], &script.a]);
    let start_ms = script.now_ms();
    let load = script.start_load(4, 500, move |_| small.clone());
    script.sleep(50);
    let task = script.start_commit(transaction(keys.iter().map(|key| step(key, Action::Put("1".into())))));
    script.call_plainly(&[&keys[5_000]], &task);
    println!("{shards} shards: committed within {} ms", script.now_ms() - start_ms - 50);
    assert!(script.wait_for(task).is_ok() && load.borrow().is_none(), "it must commit while the key is hot");
    script.wait_for(load);
    assert_eq!(script.cluster.checker.elections(), elections);
    script.finish();
}

#[test]
fn large_transaction_with_a_hot_key_commits_on_1_shard() {
    commit_10_000_keys_with_a_hot_one(3, 1);
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn large_transaction_with_a_hot_key_commits_on_256_shards() {
    commit_10_000_keys_with_a_hot_one(8, 256);
}

#[test]
fn read_only_keys_take_two_requests_per_shard_and_no_entry() {
    let script = Script::new(two_groups());
    script.write(&script.a, "present", None);
    // The client finds the other leader.
    script.call(get(&script.b));
    let entries = script.entries();
    let requests = script.network.requests.borrow().len();
    let keys = [(HOME, &script.a), (OTHER, &script.b)];
    let read = script.call(Command::GetMany { keyspace: KEYSPACE, keys: keys.iter().map(|it| it.1).collect() });
    let Completion::GetMany(results) = read else { panic!("{read:?}") };
    for (at, (shard, key)) in keys.into_iter().enumerate() {
        let absent = Observation::AbsentAt(results.source(at).unwrap().index);
        let observation = results.get(at).unwrap().unwrap().map_or(absent, |it| Observation::Version(it.version()));
        let payload = encode_request(&[(key.clone().into(), observation)]);
        let reply =
            script.call(Command::Query(Query { shard, keyspace: KEYSPACE, kind: QueryKind::Validate, payload }));
        assert!(matches!(reply, Completion::Query(Ok(it)) if it.payload == UNCHANGED));
    }
    assert_eq!((script.entries(), script.network.requests.borrow().len()), (entries, requests + 4));
    script.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn snapshots_under_transfers_have_the_exact_total() {
    let script = Script::new(roomy(4, 4));
    let rng = SimRng::new(1, Stream::Client, 0);
    let load = script.start_load(8, 2_000, move |_| random_transfer(&rng, 40));
    for (round, level) in [PinLevel::Snapshot, PinLevel::Shard].repeat(4).into_iter().enumerate() {
        script.sleep(100);
        let reader = SnapshotReader::new(script.caller.clone(), SimRng::new(2, Stream::Client, round as u64));
        let rows = script.run(async move {
            let handle = reader.take(level, async |_| ()).await.expect("the cluster must take the pins");
            reader.scan(&handle, ScanSpec::new(KeyRange::prefix("bank"))).await.expect("the pins must serve")
        });
        let total: i64 = rows.iter().map(|row| String::from_utf8_lossy(&row.value).parse::<i64>().unwrap()).sum();
        assert!(!rows.is_empty() && (total == 0 || level == PinLevel::Shard), "the total is {total}");
    }
    assert!(load.borrow().is_none() && script.counter("transaction_lock_waits") > 0, "the pins must meet locks");
    script.wait_for(load);
    script.finish();
}

#[test]
fn range_on_all_shards_counts_once_for_each_toward_the_size_limit() {
    let harness = roomy(3, 16).start();
    let commit_ranges = |count: u8| {
        let range = |first| KeyRange::prefix(vec![first; 30_000]);
        let condition = |first| RangeCondition { keyspace: KEYSPACE, range: range(first), rows: RowDigest::default() };
        let transaction = Transaction { commands: Vec::new(), ranges: (0..count).map(condition).collect() };
        let client = harness.caller.client.clone();
        harness.run(async move { commit(&client, transaction, CALL_MS).await })
    };
    assert!(commit_ranges(1).is_ok());
    let result = commit_ranges(20);
    assert!(matches!(&result, Err(Error::Rejected(it)) if it.cause == Cause::Replied(Status::TooLarge)), "{result:?}");
}
