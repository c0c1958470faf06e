//! Tests on real processes of key and value size limits, invalid frames, and SSTable corruption.

use super::memory::{incompressible, status};
use super::nodes::{Cluster, ClusterSpec};
use super::raw::{RawClient, bytes_until_close, decode_read};
use ringkv::internal::per_key;
use ringkv_testbed::{RawConn, TIMEOUT, eventually};
use ringkv_wire::frame::{self, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{FRAME_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX, VERSION};
use ringkv_wire::msg::client::{ReadResult, decode_write_reply};
use ringkv_wire::status::Status;
use ringkv_wire::value::Value;
use std::io::Write;
use std::path::{Path, PathBuf};

const STORE: StoreId = StoreId::new(1, 0);

fn one_node(store: &'static str) -> Cluster {
    Cluster::start(ClusterSpec { nodes: 1, replicas: 1, shards: 1, store, ..ClusterSpec::default() })
}

#[test]
fn key_and_value_size_limits_are_enforced() {
    let cluster = Cluster::start(ClusterSpec { store: "", ..ClusterSpec::default() });
    let mut raw_client = RawClient::new(&cluster);
    let long: Vec<u8> = (0..KEY_BYTES_MAX).map(|n| n as u8).collect();
    let large: Vec<u8> = (0..VALUE_BYTES_MAX).map(|n| (n * 7) as u8).collect();
    let pairs: [(&[u8], &[u8]); 4] = [(&[0], &[]), (&[0xff; 300], &[0; 1]), (&long, b"v"), (b"large", &large)];
    for (key, value) in pairs {
        raw_client.put(key, value, None);
    }
    for (key, value) in pairs {
        assert!(raw_client.get(key, None).as_deref() == Some(value), "a key of {} bytes", key.len());
    }
    // Build an empty key from a valid request: zero the key length and remove the key's only byte.
    let leader = raw_client.leader(b"k", None);
    let mut empty = raw_client.read_body(b"k");
    let length = empty.len() - 3;
    empty[length..length + 2].fill(0);
    empty.pop();
    assert_eq!(raw_client.rejection(leader, Kind::Read, &empty), Status::Malformed);
    // Build a value that is one byte too long by patching the length field of a valid request.
    let mut body = raw_client.write_body(b"k", b"value");
    let length = body.len() - b"value".len() - 1 - 8;
    body[length..length + 4].copy_from_slice(&(VALUE_BYTES_MAX as u32 + 1).to_le_bytes());
    assert_eq!(raw_client.rejection(leader, Kind::Write, &body), Status::Malformed);
}

#[test]
fn store_that_is_behind_drops_the_requests_whose_callers_have_left() {
    const READS: usize = 20_000;
    let cluster = one_node("");
    let mut raw_client = RawClient::new(&cluster);
    raw_client.put(b"key", b"value", None);
    let count_expired = |has_reading: bool, deadline_ms: u32| {
        let mut body = raw_client.read_body(b"key");
        body[16..20].copy_from_slice(&deadline_ms.to_le_bytes());
        let mut requests = Vec::new();
        if has_reading {
            frame::encode(Kind::Clock, 0, &[], &mut requests);
        }
        (1..=READS as u64).for_each(|id| frame::encode(Kind::Read, id, &body, &mut requests));
        let mut raw = raw_client.connect(STORE).unwrap();
        let mut stream = raw.stream.try_clone().unwrap();
        std::thread::spawn(move || stream.write_all(&requests).unwrap());
        let replies = std::iter::repeat_with(|| raw.receive().unwrap()).filter(|it| it.kind != Kind::Progress);
        let status = |message: Message| decode_write_reply(message.body).unwrap()[0].0.status;
        let refusals = replies.take(READS).filter(|message| decode_read(message.clone()).is_none());
        refusals.map(status).filter(|&status| status == Status::Expired).count()
    };
    assert!(count_expired(true, 1) > 0);
    assert_eq!([count_expired(true, 600_000), count_expired(false, 1)], [0, 0]);
}

#[test]
fn peer_from_before_release_0_3_is_refused_and_the_log_names_the_remedy() {
    let cluster = one_node("");
    let older = Hello { versions: (10, 11), ..Hello::client(Default::default(), STORE) };
    let mut conn = RawConn::open(cluster.address(1), TIMEOUT).unwrap();
    assert_eq!(conn.handshake(older).unwrap().status, HandshakeStatus::UnsupportedVersion);
    cluster.wait_for_log(1, "needs a full stop");
}

#[test]
fn invalid_frames_close_the_connection() {
    let mut cluster = one_node("");
    let mut raw_client = RawClient::new(&cluster);
    raw_client.put(b"key", b"value", None);
    let address = cluster.address(1);
    let mut newer = Hello::client(Default::default(), STORE);
    newer.versions = (VERSION + 1, VERSION + 9);
    let mut conn = RawConn::open(address, TIMEOUT).unwrap();
    let reply = conn.handshake(newer).unwrap();
    assert_eq!((reply.status, reply.versions), (HandshakeStatus::UnsupportedVersion, ringkv_wire::protocol::SUPPORTED));
    assert_eq!(bytes_until_close(conn.stream), 0);
    cluster.wait_for_log(1, &format!("the peer uses protocol version {}", VERSION + 9));
    let mut valid = Vec::new();
    frame::encode(Kind::Read, 1, &raw_client.read_body(b"key"), &mut valid);
    for (what, at, bytes) in [
        ("version", 4, &[9u8][..]),
        ("frame length", 8, &(FRAME_BYTES_MAX as u32).to_le_bytes()),
        ("message length", 12, &u32::MAX.to_le_bytes()),
        ("kind", 5, &[99]),
        ("flags", 6, &[0x80]),
    ] {
        let mut wrong = valid.clone();
        wrong[at..at + bytes.len()].copy_from_slice(bytes);
        let crc = ringkv_wire::checksum(&wrong[..28]);
        wrong[28..32].copy_from_slice(&crc.to_le_bytes());
        let mut raw = raw_client.connect(STORE).unwrap();
        raw.stream.write_all(&wrong).unwrap();
        assert_eq!(bytes_until_close(raw.stream), 0, "{what}");
    }
    let mut truncated = raw_client.connect(STORE).unwrap();
    truncated.stream.write_all(&valid[..valid.len() - 1]).unwrap();
    truncated.stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(bytes_until_close(truncated.stream), 0, "a truncated frame must get no reply");
    assert_eq!(raw_client.get(b"key", None).as_deref(), Some(&b"value"[..]));
    cluster.check_running().unwrap();
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let Ok(found) = std::fs::read_dir(dir.join("store-0000/tables")) else { return Vec::new() };
    found.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "sst")).collect()
}

#[test]
#[ignore = "run by .ci/slow"]
fn node_serves_more_tables_than_it_has_descriptors() {
    const OPEN_FILES: u32 = 64;
    let store = "memtable_mib = 1\nsegment_mib = 4";
    let mut cluster = Cluster::plan(ClusterSpec { nodes: 1, replicas: 1, shards: 64, store, ..ClusterSpec::default() });
    cluster.limit_open_files(OPEN_FILES);
    cluster.boot(1);
    cluster.init();
    let client = cluster.client();
    let mut count = 0;
    let value = |n: usize| format!("{n:08}").repeat(500).into_bytes();
    while tables(&cluster.data_dir(1)).len() <= OPEN_FILES as usize {
        let results = per_key(client.put_many((count..count + 50).map(|n| (format!("k{n}"), value(n)))).wait());
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        count += 50;
    }
    for io_backend in ["epoll", "auto"] {
        cluster.kill(1);
        cluster.boot_with(1, &["--io-backend", io_backend]);
        let client = cluster.client();
        for n in (0..count).step_by(3) {
            assert!(client.get(format!("k{n}")).wait().unwrap().as_deref() == Some(&value(n)[..]), "k{n}");
        }
        client.put("after", "restart").wait().unwrap();
    }
}

#[test]
fn corrupt_table_returns_errors_never_wrong_data() {
    let mut cluster = one_node("memtable_mib = 1");
    let value = |n: usize| incompressible(n, 2_000);
    let client = cluster.client();
    let count = 2_000;
    let damaged = 54;
    for first in (0..count).step_by(100) {
        let results = per_key(client.put_many((first..first + 100).map(|n| (format!("k{n}"), value(n)))).wait());
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
    // The first flush covers the first batch.
    eventually(|| if status(&cluster, 1).engine["table_bytes"] > 500_000 { Ok(()) } else { Err("no flush") });
    // A stopped node runs no compaction, and has no cached copy of the block after its restart.
    cluster.kill(1);
    for path in tables(&cluster.data_dir(1)) {
        let mut bytes = std::fs::read(&path).unwrap();
        let pattern = value(damaged);
        if let Some(at) = bytes.windows(32).position(|window| window == &pattern[..32]) {
            bytes[at] ^= 0x10;
            std::fs::write(&path, bytes).unwrap();
        }
    }
    cluster.boot(1);
    let mut raw_client = eventually(|| cluster.status(1).map(|_| RawClient::new(&cluster)).ok_or("no status"));
    raw_client.put(b"open", b"again", None);
    let mut unreadable = 0;
    let mut correct = 0;
    for n in (0..count).rev().step_by(5) {
        let body = raw_client.read_body(format!("k{n}").as_bytes());
        let message = raw_client.request_to(STORE, Kind::Read, &body).unwrap();
        match &decode_read(message).expect("the read was rejected").1[0] {
            ReadResult::Unreadable => unreadable += 1,
            ReadResult::Found(Value { value: found, .. }) => {
                assert!(found[..] == value(n)[..], "k{n}: wrong data");
                correct += 1;
            }
            other => panic!("k{n}: {other:?}"),
        }
    }
    assert!(unreadable > 0 && correct > 0, "{unreadable} unreadable, {correct} correct");
    cluster.check_running().unwrap();
    cluster.wait_for_log(1, "corrupt at offset");
    raw_client.put(b"still", b"here", None);
    assert_eq!(raw_client.get(b"still", None).as_deref(), Some(&b"here"[..]));
}
