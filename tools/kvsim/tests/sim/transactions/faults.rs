//! Transactions beside lost leaders and quorums, dropped keyspaces, full disks, corruption and watches.

use super::{HOME, OTHER, Script, commit, increments, step, transaction, two_groups};
use crate::harness::{CALL_MS, KEYS, MS, Setup};
use crate::membership::watch;
use futures_util::future::join_all;
use kvsim::faults::lasting::LastingFault;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::{EventSink, LinkQuality};
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::ReadLevel;
use ringkv_session::{Action, Cause, Check, Command, Completion, Condition, Error, Outcome, Status, Step, TtlChange};
use ringkv_shard::config::StoreLimits;
use ringkv_shard::handle::ShardView;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::Command as AdminCommand;
use ringkv_wire::ring::hash::Routing;
use std::sync::Mutex;

fn is_refused(error: &Error, status: Status) -> bool {
    error.failure().is_some_and(|it| it.cause == Cause::Replied(status) || it.refusal == Some(status))
}

/// Kills the leader and a follower of `shard`, and returns their machines.
fn kill_quorum(script: &Script, shard: ShardId) -> [usize; 2] {
    let leader = script.leader(shard);
    let follower = (0..6).find(|&n| n != leader && script.shard_view(n, shard).is_some()).expect("a follower runs");
    [leader, follower].into_iter().for_each(|n| script.cluster.kill(n, true));
    [leader, follower]
}

#[test]
fn locks_of_a_killed_coordinator_end_within_1_s_of_the_election() {
    let script = Script::new(two_groups());
    let task = script.prepare(increments([&script.a, &script.b]));
    script.sleep(50);
    // The retry of the client would lock the keys again.
    let machine = script.caller.client.host().machine();
    script.cut(machine, 0..6, true);
    script.replace_leader(HOME);
    let elected_ms = script.now_ms();
    assert_eq!(script.parts(HOME) + script.parts(OTHER), 2);
    assert!(script.run_until(1_000, || script.parts(HOME) + script.parts(OTHER) == 0));
    println!("the locks have ended {} ms after the election", script.now_ms() - elected_ms);
    script.heal();
    script.cut(machine, 0..6, false);
    script.wait_for(task).expect("the retry must commit");
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn conflicting_transactions_commit_although_all_nodes_are_slow() {
    for fault in [LastingFault::SlowDisk(1_000), LastingFault::SlowNetwork(400)] {
        let script = Script::new(two_groups());
        let exec = &script.cluster.exec;
        let client = script.caller.client.clone();
        let keys = [&script.a, &script.b];
        let end_ns = exec.now_ns() + 90_000 * MS;
        (0..6).for_each(|n| exec.spawn(exec.new_group(), fault.inject(script.cluster.clone(), n, end_ns)));
        script.sleep(15_000);
        let all = [keys, [keys[1], keys[0]], keys].map(increments);
        let start_ms = script.now_ms();
        let commits = script.run(async move { join_all(all.map(|it| commit(&client, it, 60_000))).await });
        assert!(commits.iter().all(Result::is_ok), "{fault:?}: {commits:?}");
        assert!(script.now_ms() - start_ms > 2_000, "{fault:?} must slow the commits down");
        script.assert_values(keys, "3");
        script.sleep(90_000);
        script.finish();
    }
}

#[test]
fn coordinator_without_a_quorum_blocks_only_its_locked_keys() {
    let script = Script::new(two_groups());
    let task = script.prepare(increments([&script.a, &script.b]));
    let killed = kill_quorum(&script, HOME);
    script.heal();
    let keys = [script.b.clone(), script.key(OTHER, "free")];
    // The first round waits for the lock. The second finds it stuck.
    for timeout_ms in [600, 100] {
        let client = script.caller.client.clone();
        let keys = keys.clone();
        let pairs = keys.iter().map(|key| (key.clone().into(), "0".into())).collect();
        let get = Command::GetMany { keyspace: KEYSPACE, keys: keys.iter().collect() };
        let calls = [get, Command::PutMany { keyspace: KEYSPACE, pairs }];
        let done = script.run(async move { join_all(calls.map(|call| client.call(call, timeout_ms, None))).await });
        let [Completion::GetMany(read), Completion::WriteMany(written)] = &done[..] else { panic!("{done:?}") };
        assert!(read.get(1).unwrap().is_ok() && written[1].is_ok(), "{done:?}");
        let errors = [read.get(0).unwrap().err(), written[0].as_ref().err()];
        assert!(errors.iter().all(|error| error.is_some_and(|it| is_refused(it, Status::Locked))), "{done:?}");
        script.sleep(1_000);
    }
    script.commit(increments([&keys[1], &script.key(OTHER, "also free")])).expect("unlocked keys must commit");
    killed.into_iter().for_each(|n| script.cluster.start(n));
    script.wait_for(task).expect("the retry must commit");
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

#[test]
fn stuck_lock_is_logged_once_and_so_is_its_end() {
    let (mut reader, writer) = std::io::pipe().unwrap();
    let log = std::thread::spawn(move || std::io::read_to_string(&mut reader).unwrap());
    let logging = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(Mutex::new(writer)).finish());
    let script = Script::new(two_groups());
    let task = script.prepare(increments([&script.a, &script.b]));
    let killed = kill_quorum(&script, HOME);
    script.heal();
    script.sleep(6_000);
    killed.into_iter().for_each(|n| script.cluster.start(n));
    script.wait_for(task).expect("the retry must commit");
    script.sleep(1_000);
    script.finish();
    drop(logging);
    let log = log.join().unwrap();
    let lines = [format!("in shard {OTHER} for a transaction of shard {HOME}"), format!("stuck lock in shard {OTHER}")];
    assert_eq!(lines.map(|line| log.matches(&line).count()), [1, 1], "{log}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn large_stuck_part_stops_no_other_transaction() {
    let gets = |script: &Script, prefix: &str, count: usize| {
        Vec::from_iter((0..count).map(|n| step(&script.key(OTHER, &format!("{prefix}{n}-")), Action::Get)))
    };
    // A get may return 64 KiB, but these return nothing. The value does take the memory.
    for (stuck_gets, value_bytes, free_gets) in [(100, 0, 10), (0, 3 << 20, 1)] {
        let limits = StoreLimits { buffer_bytes: 4 << 20, ..StoreLimits::default() };
        let script = Script::new(Setup { limits, ..two_groups() });
        let puts = [step(&script.a, Action::Delete), step(&script.b, Action::Put(vec![1; value_bytes].into()))];
        let task = script.prepare(transaction(puts.into_iter().chain(gets(&script, "stuck", stuck_gets))));
        let killed = kill_quorum(&script, HOME);
        script.heal();
        let free = ["free", "also free"].map(|prefix| step(&script.key(OTHER, prefix), Action::Increment(1)));
        let own = transaction(free.into_iter().chain(gets(&script, "read", free_gets)));
        script.commit(own).expect("unlocked keys must commit");
        assert_eq!(script.parts(OTHER), 1);
        killed.into_iter().for_each(|n| script.cluster.start(n));
        _ = script.wait_for(task);
        script.finish();
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn parts_of_one_transaction_do_not_refuse_each_other() {
    for nodes in [1, 3] {
        let limits = StoreLimits { buffer_bytes: 8 << 20, ..StoreLimits::default() };
        let script = Script::new(Setup { nodes, shards: 16, limits, ..Setup::default() });
        for (keys, action) in [(256, Action::Get), (64, Action::Put(vec![1; 240 << 10].into()))] {
            let steps = (0..keys).map(|n| step(&format!("wide{n}"), action.clone()));
            let result = script.commit(transaction(steps));
            assert!(result.is_ok(), "{nodes} nodes, {keys} keys: {:?}", result.err());
        }
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn values_of_an_ended_part_do_not_stay_on_disk() {
    let script = Script::new(Setup { limits: StoreLimits::default(), ..two_groups() });
    let rng = SimRng::new(1, Stream::Client, 0);
    let value = Vec::from_iter((0..5 << 17).flat_map(|_| rng.below(u64::MAX).to_le_bytes()));
    let leader = script.leader(OTHER);
    let compacted_bytes = || {
        let admin = script.admin_of(leader);
        assert_eq!(script.run(async move { admin.call(AdminCommand::Compact).await }), Ok(()));
        script.sleep(3_000);
        script.tables(leader).iter().filter_map(|path| script.disk(leader).peek(path)).map(|it| it.len()).sum::<usize>()
    };
    script
        .commit_unresolved(transaction([step(&script.a, Action::Delete), step(&script.b, Action::Put(value.into()))]));
    assert!(compacted_bytes() > 5 << 20);
    script.heal();
    assert!(script.delete(&script.b));
    assert!(compacted_bytes() < 64 << 10);
    script.finish();
}

#[test]
#[ignore = "run by .ci/slow"]
fn retries_for_a_participant_without_a_quorum_lock_no_healthy_key() {
    let script = Script::new(two_groups());
    let killed = kill_quorum(&script, OTHER);
    let client = script.caller.client.clone();
    let own = increments([&script.a, &script.b]);
    let task = script.spawn(async move { join_all((0..8).map(|_| commit(&client, own.clone(), 6_000))).await });
    let exec = script.cluster.exec.clone();
    let longest_ms = script.call_plainly(&[&script.a], &script.spawn(async move { exec.sleep(2_500 * MS).await }));
    println!("plain calls have waited for up to {longest_ms} ms");
    assert!(longest_ms < 1_000, "only the first attempt may keep the key locked until its timeout");
    let counts = || ["parts_prepared", "transaction_lock_waits"].map(|name| script.counter(name));
    let before = counts();
    script.call_plainly(&[&script.a], &task);
    assert!(before[0] > 0 && counts() == before);
    let results = script.wait_for(task);
    assert!(
        results.iter().all(|it| it.as_ref().is_err_and(|it| is_refused(it, Status::ParticipantDown))),
        "{results:?}"
    );
    assert!(results.iter().all(|it| it.as_ref().is_err_and(|it| it.outcome() == Outcome::NotApplied)), "{results:?}");
    script.sleep(2_500);
    killed.into_iter().for_each(|n| script.cluster.start(n));
    script.commit(increments([&script.a, &script.b])).expect("the transaction must commit");
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

#[test]
fn dropped_keyspace_loses_no_committed_write_of_another() {
    let script = Script::new(two_groups());
    let name = String::from("scratch");
    let routing = Routing::Whole;
    let replicas = None;
    let shards = None;
    let watch_ms = None;
    let eventual = None;
    script.admin(AdminCommand::CreateKeyspace { name: name.clone(), routing, replicas, shards, watch_ms, eventual });
    let map = script.cluster.map();
    let mut both = increments([&script.a, &script.b]);
    script.call(Command::RefreshMap { min_epoch: map.epoch });
    let scratch = increments((0..16).map(|n| n.to_string())).commands.remove(0).1;
    both.commands.push((map.keyspace(&name).expect("the keyspace must exist").id, scratch));
    script.commit_unresolved(both.clone());
    script.admin(AdminCommand::DropKeyspace { name, id: None });
    script.sleep(3_000);
    script.replace_leader(OTHER);
    assert_eq!(script.parts(OTHER), 1);
    script.heal();
    assert!(matches!(script.commit(both), Err(Error::KeyspaceDropped { .. })));
    script.assert_values([&script.a, &script.b], "1");
    script.finish();
}

#[test]
fn full_disks_complete_a_commit_and_allow_deletes_across_shards() {
    let limits = StoreLimits { segment_bytes: 4 << 20, memtable_bytes: 256 << 10, ..two_groups().limits };
    let script = Script::new(Setup { limits, ..two_groups() });
    (0..6).for_each(|n| script.disk(n).set_size(Some(100 << 20)));
    script.sleep(10_000);
    script.commit_unresolved(increments([&script.a, &script.b]));
    (0..6).for_each(|n| script.disk(n).set_size(Some(script.disk(n).used())));
    script.sleep(3_000);
    script.heal();
    script.drain();
    let client = script.caller.client.clone();
    let own = increments([&script.a, &script.b]);
    let error = script.run(async move { commit(&client, own, 1_000).await }).expect_err("the disks are full");
    assert!(is_refused(&error, Status::DiskFull), "{error:?}");
    script.assert_values([&script.a, &script.b], "1");
    script.commit(transaction([&script.a, &script.b].map(|key| step(key, Action::Delete)))).expect("deletes go on");
    script.finish();
}

fn sole_replicas_with_tables() -> Script {
    let script = Script::new(Setup { nodes: 1, shards: 2, ..Setup::static_map() });
    script.fill_tables(3);
    script.sleep(1_000);
    script
}

#[test]
fn corrupt_block_of_a_sole_replica_refuses_only_its_transactions() {
    let script = sole_replicas_with_tables();
    script.tables(0).iter().for_each(|path| script.corrupt_blocks(0, path));
    script.write(&script.a, "0", None);
    let read_and_count = |n| transaction([step(&script.a, Action::Increment(1)), step(&format!("k{n}"), Action::Get)]);
    let errors = Vec::from_iter((0..KEYS).filter_map(|n| script.commit(read_and_count(n)).err()));
    assert!(!errors.is_empty());
    assert!(
        errors.iter().all(|it| it.outcome() == Outcome::NotApplied && is_refused(it, Status::Unreadable)),
        "{errors:?}"
    );
    script.assert_values([&script.a], &(KEYS - errors.len() as u64).to_string());
    script.drain();
    script.cluster.clear();
}

/// Bug in the checker: it compared the parts of a replica that was replaying with those at its highest applied index.
#[test]
fn replay_after_a_repair_prepares_and_resolves_a_part_again() {
    // The memtables have room for the transactions, so the peer's tables end before them.
    let limits = StoreLimits { memtable_bytes: 1 << 20, table_bytes: 1 << 20, ..Setup::static_map().limits };
    let script = Script::new(Setup { shards: 2, limits, ..Setup::static_map() });
    // A `Resolve` cannot be lost within one store, so the leaders must differ.
    script.write(&script.a, "0", None);
    script.write(&script.b, "0", None);
    let shared = script.leader(HOME);
    if script.leader(OTHER) == shared {
        let node = script.cluster.nodes[shared].id();
        script.edit_raft(OTHER, move |from, _| Some(from.node) != node);
        script.reach("another replica leads", || script.leader(OTHER) != shared);
        script.heal();
    }
    // The index would answer a condition on a larger value, without the corrupt block.
    (0..2).for_each(|_| script.fill(15_000));
    script.sleep(1_000);
    let follower = (0..3).find(|&n| n != script.leader(HOME) && n != script.leader(OTHER)).expect("3 nodes run");
    let map = script.cluster.map();
    let counter = script.key(OTHER, "counter");
    let is_other = |key: &String| map.hash_range(OTHER).contains(&Routing::Whole.position(KEYSPACE, key.as_bytes()));
    let keys = Vec::from_iter((0..KEYS).map(|n| format!("k{n}")).filter(is_other));
    let read_and_count = |keys: &[String]| {
        let present = |key: &String| Condition { key: key.clone().into(), check: Check::Present };
        let mut command = increments([&counter]);
        command.commands[0].1.conditions = keys.iter().map(present).collect();
        script.commit(command).expect("a majority is intact");
    };
    // The replay must read these keys from the disk while the part is prepared.
    script.commit_unresolved(increments([&script.a, &script.b]));
    read_and_count(&keys[..keys.len() / 2]);
    script.heal();
    script.drain();

    script.tables(follower).iter().for_each(|path| script.corrupt_blocks(follower, path));
    script.cluster.nodes[follower].latency.set_slow_reads(100, 10 * MS);
    read_and_count(&keys);
    let is_replaying = |it: ShardView| !it.is_corrupt && it.state_index < it.applied && it.prepared_parts == 1;
    script.reach("the replay has prepared the part", || script.shard_view(follower, OTHER).is_some_and(is_replaying));
    script.cluster.check_stores();
    script.drain();
    script.assert_values([&script.a, &script.b], "1");
    script.cluster.clear();
}

/// A sole replica reads the keys of its own part before it locks them. Meanwhile the other part fails, and the reads of
/// some rounds end between the proposal and the application of that decision.
#[test]
fn part_that_was_still_read_at_its_decision_leaves_no_lock() {
    let script = sole_replicas_with_tables();
    let latency = &script.cluster.nodes[0].latency;
    let present = |key: String| Condition { key: key.into(), check: Check::Present };
    for n in 0..KEYS {
        latency.set_slow_reads(100, (n + 1) * MS / 15);
        let mut failing = transaction([step(&format!("k{n}"), Action::Put("never".into()))]);
        failing.commands[0].1.conditions = [format!("k{n}"), script.a.clone(), script.b.clone()].map(present).into();
        assert!(matches!(script.commit(failing), Err(Error::Aborted(_))));
        script.drain();
    }
    assert!(latency.reads() > KEYS / 2);
    script.finish();
}

/// Commits a new TTL for the watched key, and delays the `Resolve` of its shard for 2 s.
fn resolve_a_renewal_late(script: &Script, ttl_ms: u64) {
    let position = Routing::Whole.position(KEYSPACE, watch::KEY.as_bytes());
    let is_home = script.cluster.map().hash_range(HOME).contains(&position);
    let (first, shard) = if is_home { (&script.b, HOME) } else { (&script.a, OTHER) };
    let renewal = Step { ttl: TtlChange::Set(ttl_ms), ..step(watch::KEY, Action::Touch) };
    script.lose(|message| matches!(message.body, super::Body::Resolve { .. }));
    script.commit(transaction([step(first, Action::Increment(1)), renewal])).expect("the renewal must commit");
    script.sleep(2_000);
    script.write(&script.key(shard, "clock"), "advances the log time", None);
    assert_eq!(script.parts(shard), 1);
    script.heal();
}

#[test]
#[ignore = "run by .ci/slow"]
fn write_that_is_resolved_after_its_expiry_has_no_ttl_left() {
    let script = Script::new(two_groups());
    watch::set_retention(&script, Some(60_000));
    script.write(watch::KEY, "lease", None);
    let mut cursor = watch::start(&script);
    // On a fast network, the leader often answers the waiting poll in the same ms in which it has logged the `Resolve`.
    script.cluster.net.set_default_quality(LinkQuality { delay_ns: (1_000, 1_000), ..LinkQuality::LAN });
    for _ in 0..10 {
        resolve_a_renewal_late(&script, 500);
        assert_eq!(watch::next_events(&script, &mut cursor)[0].ttl, Some(std::time::Duration::ZERO));
        assert!(watch::next_events(&script, &mut cursor)[0].is_expiry);
        script.write(watch::KEY, "lease", None);
        watch::next_events(&script, &mut cursor);
    }
    script.finish();
}

#[test]
fn watcher_sees_no_expiry_of_a_key_whose_renewal_was_prepared_in_time() {
    let script = Script::new(two_groups());
    watch::set_retention(&script, Some(60_000));
    let mut cursor = watch::start(&script);
    script.write(watch::KEY, "lease", Some(500));
    resolve_a_renewal_late(&script, 60_000);
    script.sleep(2_000);
    let events = watch::next_events(&script, &mut cursor);
    assert!(events.len() == 2 && events.iter().all(|event| event.value.is_some()), "{events:?}");
    assert_eq!(script.counter("expiries_recorded"), 0);
    script.finish();
}

#[test]
fn read_that_ignores_a_lock_reports_no_staleness() {
    let script = Script::new(two_groups());
    let free = script.key(OTHER, "free");
    script.write(&script.b, "1", None);
    script.sleep(500);
    script.commit_unresolved(increments([&script.a, &script.b]));
    script.sleep(100);
    let staleness = |key: &str| {
        let command = Command::GetMany { keyspace: KEYSPACE, keys: bytes::Bytes::from(key.to_owned()).into() };
        let client = script.caller.client.clone();
        let read = script.run(async move { client.call(command, 1_000, Some(ReadLevel::Any)).await });
        let Completion::GetMany(results) = read else { panic!("{read:?}") };
        results.source(0).expect("the read must succeed").staleness
    };
    assert!((0..20).all(|_| staleness(&script.b).is_none()), "the value lacks an acknowledged write");
    assert!((0..20).any(|_| staleness(&free).is_some()));
    assert_eq!(script.parts(OTHER), 1);
    script.heal();
    script.finish();
}

#[test]
fn paused_leader_fails_no_condition_by_its_outdated_state() {
    let script = Script::new(two_groups());
    // The coordinator learns the route to the leader of the other shard.
    script.commit(increments([&script.a, &script.b])).expect("the cluster is healthy");
    script.sleep(100);
    let old = script.leader(OTHER);
    let map = script.cluster.map();
    let voters = map.shard(OTHER).expect("the shard exists").stores().map(|store| script.machine(store.node));
    let other = script.new_caller(script.cluster.net.add_machine());
    script.cluster.pause_machine(old);
    script.cut(script.cluster.nodes[old].machine, voters, true);
    let delete = Command::Delete { keyspace: KEYSPACE, key: script.b.clone().into() };
    let deleted = script.run(async move { other.client.call(delete, CALL_MS, None).await });
    std::assert_matches!(deleted, Completion::Write(Ok(_)));
    script.cluster.pause(old, false);

    let mut claim = increments([&script.a, &script.b]);
    let conditions = [(&script.a, Check::Present), (&script.b, Check::Absent)];
    claim.commands[0].1.conditions.extend(conditions.map(|(key, check)| Condition { key: key.clone().into(), check }));
    script.commit(claim).expect("the key is absent");
    script.assert_values([&script.b], "1");
    script.cluster.clear();
}
