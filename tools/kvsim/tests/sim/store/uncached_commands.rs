//! Tests that replicas load the keys of commands concurrently, and keep their Raft group alive while they wait.

use crate::harness::{CALL_MS, Harness, MS, SHARD, Setup};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use kvsim::world::cluster::KEYSPACE;
use ringkv_session::{Call, Command as SessionCommand, Completion, ReadLevel};
use ringkv_shard::config::StoreLimits;
use ringkv_wire::command::{Action, Check, Command, Condition, Step, TtlChange};
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::transaction::validation::{Observation, encode_request};

const KEYS: usize = 1_024;

fn call_all(harness: &Harness, commands: Vec<SessionCommand>) -> Vec<Completion> {
    let client = harness.caller.client.clone();
    harness.run(async move { join_all(commands.into_iter().map(|command| client.call(command, CALL_MS, None))).await })
}

/// Puts a value that fills a block under each key, and returns the versions.
fn put_blocks(harness: &Harness, keys: &[Bytes]) -> Vec<u64> {
    let put = |key: &Bytes| SessionCommand::Put { keyspace: KEYSPACE, key: key.clone(), value: vec![7; 3_000].into() };
    let version = |completion| match completion {
        Completion::Write(Ok(ack)) => ack.version,
        other => panic!("{other:?}"),
    };
    keys.chunks(64).flat_map(|keys| call_all(harness, keys.iter().map(put).collect())).map(version).collect()
}

fn compare_and_set((key, version): (Bytes, u64)) -> SessionCommand {
    let conditions = vec![Condition { key: key.clone(), check: Check::Version(version) }];
    let steps = vec![Step { key, action: Action::Put("new".into()), ttl: TtlChange::Clear }];
    SessionCommand::Atomic { keyspace: KEYSPACE, command: Command { conditions, steps } }
}

#[test]
fn read_or_validation_reads_only_its_misses_and_each_once() {
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 64 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let mut keys: Vec<Bytes> = (0..400).map(|n| Bytes::from(format!("key{n}"))).collect();
    let mut versions = put_blocks(&harness, &keys);
    harness.sleep(2_000);
    // The first 20 keys return to the memtable.
    versions.splice(..20, put_blocks(&harness, &keys[..20]));
    keys.swap(10, 100);
    versions.swap(10, 100);
    let get = |key: &Bytes| SessionCommand::Get { keyspace: KEYSPACE, key: key.clone() };
    let version = |completion| match completion {
        Completion::Get(Ok(read)) => read.map(|value| value.version),
        other => panic!("{other:?}"),
    };
    let read = call_all(&harness, keys[..20].iter().map(get).collect()).into_iter().filter_map(version);
    assert_eq!(read.collect::<Vec<_>>(), versions[..20]);
    assert_eq!(["reads", "reads_from_disk"].map(|name| harness.cluster.running_counter(name)), [20, 1]);

    let payload = encode_request(&vec![(keys[200].clone(), Observation::Version(versions[200])); 1_000]);
    let query = Query { shard: SHARD, keyspace: KEYSPACE, kind: QueryKind::Validate, payload };
    call_all(&harness, vec![SessionCommand::Query(query)]);
    assert_eq!(["validations", "reads_from_disk"].map(|name| harness.cluster.running_counter(name)), [1, 2]);
}

#[test]
fn calls_that_return_no_value_read_no_large_one() {
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 64 << 10, ..Setup::static_map().limits };
    let harness = Setup { limits: StoreLimits { table_bytes: 8 << 20, ..limits }, ..Setup::static_map() }.start();
    let key = |n: usize| Bytes::from(format!("large{n:02}"));
    let get = |n| Call::new(SessionCommand::Get { keyspace: KEYSPACE, key: key(n) });
    let submit = |call| {
        let client = harness.caller.client.clone();
        harness.run(async move { client.submit(call).await })
    };
    let put = |n| {
        let put = SessionCommand::Put { keyspace: KEYSPACE, key: key(n), value: vec![7; 100_000].into() };
        let Completion::Write(Ok(ack)) = submit(Call { ttl_ms: Some(3_600_000), ..Call::new(put) }) else { panic!() };
        ack.version
    };
    let versions = Vec::from_iter((0..20).map(put));
    harness.sleep(60_000);
    let reads = || harness.cluster.nodes.iter().map(|node| node.latency.reads()).sum::<u64>();
    let before = reads();
    for n in [0, 1, 19] {
        let Completion::Get(Ok(Some(found))) = submit(Call { omits_values: true, ..get(n) }) else { panic!() };
        assert!(found.version == versions[n] && found.ttl.is_some() && found.value.is_empty());
    }
    let payload = encode_request(&[(key(2), Observation::Version(versions[2]))]);
    let query = Query { shard: SHARD, keyspace: KEYSPACE, kind: QueryKind::Validate, payload };
    assert!(matches!(submit(Call::new(SessionCommand::Query(query))), Completion::Query(Ok(_))));
    assert!(matches!(submit(Call::new(compare_and_set((key(3), versions[3])))), Completion::Atomic(Ok(_))));
    assert!(matches!(submit(Call::new(compare_and_set((key(4), versions[3])))), Completion::Atomic(Err(_))));
    assert_eq!(reads(), before);
    assert!(matches!(submit(get(5)), Completion::Get(Ok(Some(found))) if found.value.len() == 100_000));
    assert_eq!(reads(), before + 1);
}

#[test]
fn sole_replica_reads_the_key_of_a_command_once() {
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 256 << 10, ..Setup::static_map().limits };
    let harness = Setup { nodes: 1, limits: StoreLimits { table_bytes: 8 << 20, ..limits }, ..Setup::static_map() };
    let harness = harness.start();
    let keys: Vec<Bytes> = (0..KEYS).map(|n| Bytes::from(format!("key{n}"))).collect();
    let versions = put_blocks(&harness, &keys);
    harness.sleep(60_000);
    let fill_cache = |key: &Bytes| SessionCommand::Get { keyspace: KEYSPACE, key: key.clone() };
    call_all(&harness, keys[100..300].iter().map(fill_cache).collect());
    let before = harness.cluster.nodes[0].latency.reads();
    for swap in keys.into_iter().zip(versions).skip(400).take(20).map(compare_and_set) {
        assert!(matches!(call_all(&harness, vec![swap])[0], Completion::Atomic(Ok(_))));
    }
    let reads = harness.cluster.nodes[0].latency.reads() - before;
    assert!((15..=22).contains(&reads), "{reads} reads");
}

#[test]
fn cached_get_does_not_wait_for_the_cache_misses_of_its_client() {
    // The simulator delays some wake-ups by 30 ms, so the disk must be much slower.
    const DISK_MS: u64 = 200;
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 256 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let keys: Vec<Bytes> = (0..KEYS).map(|n| Bytes::from(format!("key{n}"))).collect();
    put_blocks(&harness, &keys);
    harness.sleep(2_000);
    let cached = Bytes::from("cached");
    put_blocks(&harness, std::slice::from_ref(&cached));
    harness.cluster.nodes.iter().for_each(|node| node.latency.set_slow_reads(100, DISK_MS * MS));

    let client = harness.caller.client.clone();
    let exec = harness.cluster.exec.clone();
    let waits_ms = harness.run(async move {
        let timed_get = async |key: &Bytes| {
            let start_ns = exec.now_ns();
            let completion = client.call(SessionCommand::Get { keyspace: KEYSPACE, key: key.clone() }, CALL_MS, None);
            assert!(matches!(completion.await, Completion::Get(Ok(Some(_)))));
            (exec.now_ns() - start_ns) / MS
        };
        let miss_in_turn = async |(caller, keys): (usize, &[Bytes])| {
            exec.sleep(caller as u64 * MS).await;
            for key in keys {
                timed_get(key).await;
            }
        };
        let hit_in_turn = async {
            // The first slow reply tells the client of the disk.
            exec.sleep(3 * DISK_MS * MS).await;
            let mut waits_ms = Vec::new();
            for _ in 0..50 {
                waits_ms.push(timed_get(&cached).await);
                exec.sleep(7 * MS).await;
            }
            waits_ms
        };
        join(join_all(keys.chunks(16).enumerate().map(miss_in_turn)), hit_in_turn).await.1
    });
    assert!(harness.cluster.running_counter("reads_from_disk") > KEYS as u64 / 2);
    assert!(waits_ms.iter().all(|&ms| ms < DISK_MS / 2), "{waits_ms:?}");
}

#[test]
fn large_values_are_sent_without_a_copy_from_memtables_the_cache_and_the_disk() {
    const LENGTHS: [usize; 6] = [16 << 10, 3, 100_000, (16 << 10) - 1, 300_000, 20_000];
    let value = |at: usize| Bytes::from_iter((0..LENGTHS[at]).map(|n| (n % 251 + at) as u8));
    let key = |at: usize| Bytes::from(format!("large{at}"));
    for (cache_bytes, has_misses) in [(64 << 20, false), (64 << 10, true)] {
        let limits = StoreLimits { memtable_bytes: 1 << 20, cache_bytes, ..StoreLimits::default() };
        let harness = Setup { limits, ..Setup::static_map() }.start();
        let put = |at: usize| {
            let ttl = if at < 3 { TtlChange::Set(3_600_000) } else { TtlChange::Clear };
            let steps = vec![Step { key: key(at), action: Action::Put(value(at)), ttl }];
            let command = Command { conditions: Vec::new(), steps };
            call_all(&harness, vec![SessionCommand::Atomic { keyspace: KEYSPACE, command }]);
        };
        let read_all = || {
            let before = harness.cluster.running_counter("reply_bytes_shared");
            let gets = (0..6).map(|at| SessionCommand::Get { keyspace: KEYSPACE, key: key(at) }).collect();
            for (at, completion) in call_all(&harness, gets).into_iter().enumerate() {
                let Completion::Get(Ok(Some(found))) = completion else { panic!("{completion:?}") };
                assert!(found.value == value(at) && found.ttl.is_some() == (at < 3), "key {at}");
            }
            harness.cluster.running_counter("reply_bytes_shared") - before
        };
        (0..6).for_each(put);
        assert_eq!(read_all(), 436_384);
        put_blocks(&harness, &Vec::from_iter((6..400).map(key)));
        harness.sleep(2_000);
        assert!(harness.cluster.running_counter("flushes") >= 3);
        [0, 4].into_iter().for_each(put);
        assert_eq!(read_all(), if has_misses { 100_000 } else { 436_384 });
        assert_eq!(harness.cluster.running_counter("reads_from_disk") > 0, has_misses);
    }
}

#[test]
fn uncached_compare_and_sets_finish_in_200_ms_without_an_election() {
    // The cache has room for the tables' indexes, and for fewer than 64 of the 1,024 blocks.
    let limits = StoreLimits {
        memtable_bytes: 512 << 10,
        cache_bytes: 256 << 10,
        scrub_bytes_per_s: 0,
        ..StoreLimits::default()
    };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let cluster = &harness.cluster;
    let names = |name, count| (0..count).map(move |n| Bytes::from(format!("{name}{n}")));
    let keys: Vec<Bytes> = names("cold", KEYS).collect();
    let versions = put_blocks(&harness, &keys);
    // These writes push the keys out of the memtables.
    put_blocks(&harness, &names("filler", 400).collect::<Vec<_>>());
    harness.sleep(2_000);
    cluster.nodes.iter().for_each(|node| node.latency.set_slow_reads(100, MS));

    let reads = || cluster.nodes.iter().map(|node| node.latency.reads()).collect::<Vec<_>>();
    let started_ns = cluster.exec.now_ns();
    let elections = cluster.checker.elections();
    let reads_before = reads();
    let completions = call_all(&harness, keys.into_iter().zip(versions).map(compare_and_set).collect());
    let took_ms = (cluster.exec.now_ns() - started_ns) / MS;
    assert!(completions.iter().all(|completion| matches!(completion, Completion::Atomic(Ok(_)))));
    assert!(took_ms <= 200, "the commands took {took_ms} ms of virtual time");

    harness.sleep(1_000);
    assert_eq!(cluster.checker.elections(), elections);
    // Without this, a cache hit would pass the test too.
    let reads: Vec<u64> = reads().iter().zip(reads_before).map(|(after, before)| after - before).collect();
    assert!(reads.iter().all(|&count| count >= KEYS as u64 - 64), "the nodes made {reads:?} disk reads");
    harness.verify();
}

#[test]
fn deposed_leader_does_not_return_an_expired_key_to_a_read_that_waited_for_a_command() {
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 64 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let keys: Vec<Bytes> = (0..400).map(|n| Bytes::from(format!("key{n}"))).collect();
    let versions = put_blocks(&harness, &keys);
    harness.sleep(2_000);
    let leader = harness.leader(SHARD);
    let cluster = harness.cluster.clone();
    let client = harness.clients.new_caller(cluster.net.add_machine(), Some(10_000)).client;
    let swap = compare_and_set((keys[100].clone(), versions[100]));
    let (_, read) = harness.run(async move {
        let put = SessionCommand::Put { keyspace: KEYSPACE, key: "lease".into(), value: "holder".into() };
        client.submit(Call { ttl_ms: Some(100), ..Call::new(put) }).await;
        cluster.nodes[leader].latency.set_slow_reads(100, 3_000 * MS);
        let get = async {
            cluster.exec.sleep(200 * MS).await;
            client
                .call(
                    SessionCommand::Get { keyspace: KEYSPACE, key: "lease".into() },
                    CALL_MS,
                    Some(ReadLevel::ReadIndex),
                )
                .await
        };
        let isolate = async {
            cluster.exec.sleep(220 * MS).await;
            cluster.set_blocked(leader, kvsim::world::net::Transport::Tcp, true);
        };
        join(join(client.call(swap, CALL_MS, None), isolate), get).await
    });
    assert!(harness.leader(SHARD) != leader && matches!(read, Completion::Get(Ok(None))), "{read:?}");
}

#[test]
fn read_with_a_zero_bound_does_not_go_back_behind_a_follower_read() {
    let limits = StoreLimits { memtable_bytes: 512 << 10, cache_bytes: 64 << 10, ..StoreLimits::default() };
    let harness = Setup { limits, ..Setup::static_map() }.start();
    let keys: Vec<Bytes> = (0..400).map(|n| Bytes::from(format!("key{n}"))).collect();
    let versions = put_blocks(&harness, &keys);
    harness.sleep(2_000);
    let leader = harness.leader(SHARD);
    let cluster = harness.cluster.clone();
    let client = harness.clients.new_caller(cluster.net.add_machine(), Some(10_000)).client;
    let swap = compare_and_set((keys[100].clone(), versions[100]));
    let readers = [(); 8].map(|()| harness.clients.new_caller(cluster.net.add_machine(), Some(10_000)).client);
    let (_, reads) = harness.run(async move {
        // The first read of a connection does not use the lease.
        let get = || SessionCommand::Get { keyspace: KEYSPACE, key: "new".into() };
        futures_util::future::join_all(readers.iter().map(|reader| reader.call(get(), CALL_MS, None))).await;
        // The command delays the put on the leader only.
        cluster.nodes[leader].latency.set_slow_reads(100, 1_000 * MS);
        let put = async {
            cluster.exec.sleep(50 * MS).await;
            let put = SessionCommand::Put { keyspace: KEYSPACE, key: "new".into(), value: "value".into() };
            client.call(put, CALL_MS, None).await
        };
        let reads = readers.iter().map(async |reader| {
            let finds = async |bound_ms| {
                let level = ReadLevel::Bounded(std::time::Duration::from_millis(bound_ms));
                matches!(reader.call(get(), CALL_MS, Some(level)).await, Completion::Get(Ok(Some(_))))
            };
            cluster.exec.sleep(200 * MS).await;
            (finds(1).await, finds(0).await)
        });
        join(join(client.call(swap, CALL_MS, None), put), futures_util::future::join_all(reads)).await
    });
    assert!(!reads.contains(&(true, false)), "{reads:?}");
    assert!(reads.contains(&(true, true)) && reads.iter().any(|read| !read.0), "the leader must lag: {reads:?}");
}
