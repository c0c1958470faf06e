//! Fault tests on real processes: SIGKILL, SIGSTOP, restarts and malformed input.

use super::nodes::{Cluster, ClusterSpec};
use super::raw::{RawClient, bytes_until_close, connect, decode_read};
use ringkv_testbed::Signal;
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::HELLO_BYTES;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::client::{ReadResult, decode_read_reply};
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

/// Returns the number of rounds of the pause tests, 1 by default: `RINGKV_ROUNDS=50 cargo test -p kvnode --test
/// node paused`.
fn rounds() -> u32 {
    std::env::var("RINGKV_ROUNDS").ok().and_then(|r| r.parse().ok()).unwrap_or(1)
}

/// Returns how long the leader is paused in each round: `RINGKV_PAUSE_S` seconds, 2 by default.
fn pause() -> Duration {
    let seconds = std::env::var("RINGKV_PAUSE_S").ok().and_then(|s| s.parse().ok()).unwrap_or(2);
    Duration::from_secs(seconds)
}

fn check_no_stale_read_after_pause(io_backend: &'static str) {
    let cluster = Cluster::start(ClusterSpec { io_backend, ..ClusterSpec::default() });
    let mut raw_client = RawClient::new(&cluster);
    for round in 0..rounds() {
        let key = format!("key-{round}");
        let key = key.as_bytes();
        raw_client.put(key, b"old", None);
        let leader = raw_client.leader(key, None);
        let mut waiting = raw_client.connect(leader).unwrap();
        cluster.node(leader.node.0).signal(Signal::STOP);
        let body = raw_client.read_body(key);
        let without = Some(leader.node.0);
        let start = std::time::Instant::now();
        raw_client.put(key, b"new", without);
        // This read starts after "new" was acknowledged, and waits in the paused leader's socket until it resumes.
        waiting.send(Kind::Read, 1, &body).unwrap();
        std::thread::sleep(pause().saturating_sub(start.elapsed()));
        cluster.node(leader.node.0).signal(Signal::CONT);
        // A rejection or a closed connection is also correct: only a served read can be stale.
        if let Some((_, results)) = waiting.receive().ok().and_then(decode_read) {
            let ReadResult::Found(Value { value, .. }) = &results[0] else { panic!("round {round}: {results:?}") };
            assert_eq!(&value[..], b"new", "round {round}: a stale read from {leader}");
        }
        assert_eq!(raw_client.get(key, None).as_deref(), Some(&b"new"[..]));
    }
    eprintln!("{io_backend}: {} rounds, no stale read", rounds());
}

#[test]
fn paused_leader_serves_no_stale_read_on_epoll() {
    check_no_stale_read_after_pause("epoll");
}

#[test]
fn paused_leader_serves_no_stale_read_on_auto_backend() {
    check_no_stale_read_after_pause("auto");
}

#[test]
fn acknowledged_writes_survive_rolling_and_full_sigkill() {
    let mut cluster = Cluster::start(ClusterSpec::default());
    let mut raw_client = RawClient::new(&cluster);
    let put = |raw_client: &mut RawClient, from: u32, without| {
        for n in from..from + 50 {
            raw_client.put(format!("k{n}").as_bytes(), format!("v{n}").as_bytes(), without);
        }
    };
    put(&mut raw_client, 0, None);
    for node in 1..=3 {
        cluster.kill(node);
        put(&mut raw_client, node * 50, Some(node));
        cluster.boot(node);
    }
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.boot(node));
    let mut raw_client = RawClient::new(&cluster);
    for n in 0..200 {
        let value = raw_client.get(format!("k{n}").as_bytes(), None);
        assert_eq!(value.as_deref(), Some(format!("v{n}").as_bytes()), "k{n}");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn data_survives_sigterm_and_core_count_changes() {
    let mut cluster = Cluster::start(ClusterSpec { stores: 2, shards: 8, ..ClusterSpec::default() });
    let mut raw_client = RawClient::new(&cluster);
    for (round, cores) in ["2", "1", "4"].into_iter().enumerate() {
        let key = |n: usize| format!("r{round}-{n}");
        for n in 0..20 {
            raw_client.put(key(n).as_bytes(), b"v", None);
        }
        (1..=3).for_each(|node| assert_eq!(cluster.stop(node), Some(0)));
        (1..=3).for_each(|node| cluster.boot_with(node, &["--cores", cores]));
        raw_client = RawClient::new(&cluster);
        (0..20).for_each(|n| assert!(raw_client.get(key(n).as_bytes(), None).is_some(), "{}", key(n)));
    }
}

#[test]
fn garbage_input_closes_only_its_own_connection() {
    let mut cluster = Cluster::start(ClusterSpec { nodes: 1, replicas: 1, ..ClusterSpec::default() });
    let mut raw_client = RawClient::new(&cluster);
    raw_client.put(b"key", b"value", None);
    let store = StoreId::new(1, 0);
    let address = cluster.address(1);
    let mut garbage = TcpStream::connect(address).unwrap();
    garbage.write_all(&[0x5a; HELLO_BYTES]).unwrap();
    assert!(bytes_until_close(garbage) <= HELLO_BYTES);
    let silent = TcpStream::connect(address).unwrap();
    assert_eq!(bytes_until_close(silent), 0, "a connection without a hello must be closed");
    let mut wrong = raw_client.connect(store).unwrap();
    wrong.stream.write_all(&[0xff; 64]).unwrap();
    assert_eq!(bytes_until_close(wrong.stream), 0);
    let mut flipped = raw_client.connect(store).unwrap();
    let mut bytes = Vec::new();
    ringkv_wire::frame::encode(Kind::Read, 1, &raw_client.read_body(b"key"), &mut bytes);
    *bytes.last_mut().unwrap() ^= 1;
    flipped.stream.write_all(&bytes).unwrap();
    assert_eq!(bytes_until_close(flipped.stream), 0, "a bad checksum must close the connection");
    assert!(connect(address, StoreId::new(1, 7), Default::default()).is_err(), "unknown store accepted");
    assert!(connect(address, StoreId::new(2, 0), Default::default()).is_err(), "unknown node accepted");
    malformed_requests(&mut raw_client, store);
    assert_eq!(raw_client.get(b"key", None).as_deref(), Some(&b"value"[..]));
    cluster.check_running().unwrap();
}

/// Checks that each well-framed but invalid request is rejected with the matching status.
fn malformed_requests(raw_client: &mut RawClient, store: StoreId) {
    let write = raw_client.write_body(b"key", b"never");
    for cut in [0, 10, 31, 40, write.len() - 1] {
        assert_eq!(raw_client.rejection(store, Kind::Write, &write[..cut]), Status::Malformed, "truncated to {cut}");
    }
    let read = raw_client.read_body(b"key");
    assert_eq!(raw_client.rejection(store, Kind::Read, &read[..read.len() - 1]), Status::Malformed);
    let mut generation = write.clone();
    generation[4] ^= 1;
    assert_eq!(raw_client.rejection(store, Kind::Write, &generation), Status::Moved);
    let mut shard = write.clone();
    shard[0] ^= 0x40;
    assert_eq!(raw_client.rejection(store, Kind::Write, &shard), Status::Moved);
    let mut keyspace = read.clone();
    keyspace[32] = 9;
    // In a read with several parts, only the invalid part is rejected.
    let mut two = keyspace;
    two.extend_from_slice(&read);
    let reply = decode_read_reply(raw_client.request_to(store, Kind::Read, &two).unwrap().body).unwrap();
    assert_eq!(reply.iter().map(|part| part.0.status).collect::<Vec<_>>(), [Status::UnknownKeyspace, Status::Ok]);
    let mut late = write;
    late[16..20].fill(0);
    assert_eq!(raw_client.rejection(store, Kind::Write, &late), Status::Expired);
}
