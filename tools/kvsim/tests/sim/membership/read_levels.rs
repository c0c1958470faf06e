//! Tests of the reads that followers serve: their share, the rack, partitions, restarts, expiry and new replicas.

use crate::harness::{Harness, SHARD, Setup, TIMEOUT_MS};
use bytes::Bytes;
use kvsim::workload::client::Client;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::net::{EventSink, Machine};
use ringkv_session::{Call, Cause, ClientId, Command, Completion, Error, ReadLevel, ReadSource, SessionConfig, Value};
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin;
use std::collections::BTreeSet;
use std::time::Duration;

const BOUND: Duration = Duration::from_millis(400);
const BOUNDED: ReadLevel = ReadLevel::Bounded(BOUND);
const CALL_MS: u64 = 3_000;

/// A client on its own machine.
struct Reader<'h> {
    harness: &'h Harness,
    client: Client,
}

impl Harness {
    /// Connects a client in the rack of node `rack`, or in none.
    fn reader(&self, rack: Option<usize>) -> Reader<'_> {
        let machine = self.cluster.net.add_machine();
        let host = self.cluster.tool_host(machine, self.caller.client.host().group());
        let id = ClientId(u128::from(ringkv_shard::host::Host::random(&host)).to_le_bytes());
        let rack = rack.map_or_else(String::new, |n| format!("rack{}", n + 1));
        let client = Client::with_config(host, SessionConfig { rack, ..SessionConfig::new(self.cluster.seeds(), id) });
        let reader = Reader { harness: self, client };
        reader.call(Call::new(Command::Map));
        reader
    }
}

impl Reader<'_> {
    fn call(&self, call: Call) -> Completion {
        let client = self.client.clone();
        self.harness.run(async move { client.submit(Call { timeout_ms: Some(CALL_MS), ..call }).await })
    }

    fn put(&self, key: &'static str, value: impl Into<Bytes>, ttl_ms: Option<u64>) {
        let command = Command::Put { keyspace: KEYSPACE, key: key.into(), value: value.into() };
        assert!(matches!(self.call(Call { ttl_ms, ..Call::new(command) }), Completion::Write(Ok(_))));
    }

    fn try_get(&self, key: &'static str, level: ReadLevel) -> Result<(Option<Value>, ReadSource), Error> {
        let command = Command::GetMany { keyspace: KEYSPACE, keys: Bytes::from(key).into() };
        let Completion::GetMany(results) = self.call(Call { level: Some(level), ..Call::new(command) }) else {
            unreachable!("a read must complete with read results")
        };
        let source = results.source(0);
        Ok((results.into_iter().next().expect("one key has one result")?, source.expect("a result has a source")))
    }

    /// Returns the value as text, and the index of the node that served it.
    #[track_caller]
    fn get(&self, key: &'static str, level: ReadLevel) -> (String, usize) {
        let (value, source) = self.try_get(key, level).expect("the read must succeed");
        if let ReadLevel::Bounded(bound) = level {
            assert!(source.staleness.is_some_and(|staleness| staleness <= bound), "{source:?}");
        }
        let text = value.map_or("absent".into(), |value| String::from_utf8_lossy(&value).into());
        (text, source.store.node.0 as usize - 1)
    }

    fn machine(&self) -> Machine {
        self.client.host().machine()
    }
}

#[test]
fn replicas_share_the_reads_and_the_rack_is_preferred() {
    let harness = Setup::default().start();
    let leader = harness.leader(SHARD);
    let follower = harness.follower();
    for level in [BOUNDED, ReadLevel::Any] {
        let reader = harness.reader(None);
        let mut shares = [0; 3];
        (0..300).for_each(|_| shares[reader.get("k1", level).1] += 1);
        assert!(shares.iter().all(|share| *share >= 60), "{level}: {shares:?}");
        let reader = harness.reader(Some(follower));
        assert!((0..100).all(|_| reader.get("none", level) == ("absent".into(), follower)), "{level}");
    }
    let count = |name| harness.cluster.running_counter(name);
    assert!(count("follower_reads") >= 500 && count("read_index_requests") <= 20, "{}", count("read_index_requests"));
    let reader = harness.reader(Some(follower));
    let served_by = |bound| reader.get("k1", ReadLevel::Bounded(bound)).1;
    let bounds = [Duration::ZERO, Duration::from_micros(999), Duration::from_millis(1), Duration::MAX];
    assert_eq!(bounds.map(served_by), [leader, leader, follower, follower]);
    let requests = count("read_index_requests");
    harness.sleep(5_000);
    assert_eq!(count("read_index_requests"), requests, "a follower asks only while reads arrive");
    harness.verify();
}

#[test]
fn client_reads_its_own_writes_from_a_follower() {
    let harness = Setup::default().start();
    let follower = harness.follower();
    let hour = ReadLevel::Bounded(Duration::from_secs(3_600));
    let reader = harness.reader(Some(follower));
    for n in 0..50 {
        reader.put("own", n.to_string(), None);
        assert_eq!(reader.get("own", hour), (n.to_string(), follower));
    }
    // The follower's proof is within the bound, but it lacks the write.
    harness.cut(harness.cluster.nodes[follower].machine, 0..3, true);
    let redirects = reader.client.stats().redirects;
    reader.put("own", "last", None);
    assert_eq!(reader.client.stats().redirects, redirects, "reads must not change the target of writes");
    assert_eq!(reader.get("own", hour), ("last".into(), harness.leader(SHARD)));
    harness.cluster.clear();
}

#[test]
fn partitioned_replica_stops_serving_bounded_reads_and_goes_on_serving_any() {
    for is_leader in [false, true] {
        let harness = Setup::default().start();
        let n = if is_leader { harness.leader(SHARD) } else { harness.follower() };
        let writer = harness.reader(None);
        let inside = harness.reader(Some(n));
        let outside = harness.reader(Some(n));
        writer.put("key", "old", None);
        harness.sleep(100);
        assert_eq!([inside.get("key", BOUNDED), outside.get("key", BOUNDED)], [("old".into(), n), ("old".into(), n)]);
        harness.cut(harness.cluster.nodes[n].machine, 0..3, true);
        harness.cut(inside.machine(), (0..3).filter(|other| *other != n), true);
        let cut_ns = harness.cluster.exec.now_ns();
        let since_cut = || Duration::from_nanos(harness.cluster.exec.now_ns() - cut_ns);
        let mut served = 0;
        while let (started, Ok(_)) = (since_cut(), inside.try_get("key", BOUNDED)) {
            // A leader's lease outlasts the cut by up to 120 ms.
            assert!(started < BOUND + Duration::from_millis(if is_leader { 120 } else { 0 }), "{started:?}");
            served += 1;
            harness.sleep(20);
        }
        assert!(served >= 3, "the proof must outlast the cut");
        writer.put("key", "new", None);
        let (value, source) = inside.try_get("key", ReadLevel::Any).unwrap();
        assert!(*value.unwrap() == *b"old" && source.staleness > Some(since_cut()), "{source:?}");
        harness.sleep(500);
        let (value, other) = outside.get("key", BOUNDED);
        assert!(value == "new" && other != n, "a client that reaches the others must leave its rack");
        harness.cut(harness.cluster.nodes[n].machine, 0..3, false);
        harness.sleep(10_000);
        assert_eq!(outside.get("key", BOUNDED), ("new".into(), n), "the client must return to its rack");
        harness.verify();
    }
}

#[test]
fn paused_machine_takes_neither_its_lease_nor_its_proof_for_young() {
    let levels = [(true, ReadLevel::Linearizable), (true, BOUNDED), (true, ReadLevel::Any), (false, BOUNDED)];
    for ((is_leader, level), has_read) in levels.into_iter().flat_map(|case| [(case, true), (case, false)]) {
        let harness = Setup::default().start();
        let n = if is_leader { harness.leader(SHARD) } else { harness.follower() };
        let [writer, neighbour, reader] = [None, Some(n), Some(n)].map(|rack| harness.reader(rack));
        reader.put("key", "old", None);
        harness.sleep(100);
        // A connection without earlier reads has no readings of its client's clock.
        for client in [&neighbour].into_iter().chain(has_read.then_some(&reader)) {
            assert_eq!(client.get("key", level), ("old".into(), n));
        }
        harness.cluster.pause_machine(n);
        harness.cut(harness.cluster.nodes[n].machine, 0..3, true);
        harness.cut(reader.machine(), (0..3).filter(|other| *other != n), true);
        writer.put("key", "new", None);
        harness.sleep(BOUND.as_millis() as u64);
        harness.cluster.pause(n, false);

        match reader.try_get("key", level) {
            Ok((_, source)) if level == ReadLevel::Any => assert!(source.staleness.is_none_or(|age| age > BOUND)),
            result => std::assert_matches!(result, Err(Error::Deadline(_)), "{level}, {has_read}"),
        }
        harness.cluster.clear();
    }
}

#[test]
fn lease_serves_a_client_that_reads_a_few_times_per_second() {
    let harness = Setup::default().start();
    let reader = harness.reader(None);
    reader.get("k1", ReadLevel::Linearizable);
    let rounds = harness.cluster.running_counter("reads_by_read_index");
    for pause_ms in [0, 5, 200].repeat(20) {
        harness.sleep(pause_ms);
        reader.get("k1", ReadLevel::Linearizable);
    }
    assert_eq!(harness.cluster.running_counter("reads_by_read_index"), rounds);
    harness.cluster.clear();
}

#[test]
fn any_needs_no_quorum_and_survives_restarts() {
    let harness = Setup::default().start();
    let reader = harness.reader(Some(0));
    reader.put("unflushed", "value", None);
    harness.sleep(1_000);
    (0..3).for_each(|n| harness.cluster.kill(n, true));
    for n in [2, 1, 1] {
        harness.cluster.start(n);
        // Bounded reads that no replica can serve must not delay the others.
        for _ in 0..50 {
            let client = reader.client.clone();
            let get = Command::Get { keyspace: KEYSPACE, key: "k1".into() };
            harness.cluster.exec.spawn(client.host().group(), async move {
                assert!(matches!(client.call(get, 1_000, Some(BOUNDED)).await, Completion::Get(Err(_))));
            });
        }
        let (value, source) = reader.try_get("unflushed", ReadLevel::Any).unwrap();
        assert!(*value.unwrap() == *b"value" && source.staleness.is_none(), "{source:?}");
        assert!(matches!(reader.try_get("k1", ReadLevel::Bounded(Duration::MAX)), Err(Error::Deadline(_))));
        harness.cluster.kill(n, true);
    }
    (0..3).for_each(|n| harness.cluster.start(n));
    harness.verify();
}

#[test]
fn follower_leaves_expiry_to_the_leader() {
    let harness = Setup::default().start();
    let leader = harness.leader(SHARD);
    let follower = harness.follower();
    let reader = harness.reader(Some(follower));
    reader.put("brief", "value", Some(2_000));
    harness.sleep(1_000);
    let (value, source) = reader.try_get("brief", BOUNDED).unwrap();
    let ttl_ms = value.unwrap().ttl.unwrap().as_millis();
    assert!((800..1_200).contains(&ttl_ms) && source.store.node.0 as usize == follower + 1, "{ttl_ms} {source:?}");
    harness.sleep(1_300);
    assert_eq!(reader.get("brief", ReadLevel::Any), ("value".into(), follower));
    assert_eq!(reader.get("brief", BOUNDED), ("absent".into(), leader));
    let later: BTreeSet<_> = (0..10).map(|_| reader.get("brief", BOUNDED)).skip(5).collect();
    assert_eq!(later, [("absent".into(), follower)].into());
    harness.verify();
}

#[test]
fn joining_replica_serves_no_reads() {
    let harness = Setup::default().start();
    let spare = harness.join();
    harness.admin(admin::Command::Drain(NodeId(1)));
    let has_replica = || {
        let views = harness.cluster.views();
        views.iter().any(|view| view.id.node == spare && view.shards.iter().any(|shard| shard.shard == SHARD))
    };
    assert!(harness.run_until(TIMEOUT_MS, has_replica));
    harness.cut(harness.cluster.nodes[3].machine, 0..3, true);
    let reader = harness.reader(Some(3));
    assert_ne!(reader.get("k1", ReadLevel::Any).1, 3);
    harness.cut(reader.machine(), 0..3, true);
    let mut refusals = (0..3).filter_map(|_| reader.try_get("k1", ReadLevel::Any).unwrap_err().failure().cloned());
    assert!(refusals.any(|failure| failure.refusal.is_some() || matches!(failure.cause, Cause::Replied(_))));
    harness.cluster.clear();
}
