//! Tests of upgrades: a data directory of release 0.1, the refusal of a node that is too old, and the formats of the
//! secrets.

use super::harness::{Node, NodeEnv};
use kvnode::data_dir::{read_identity, saved_map};
use ringkv::KeyRange;
use ringkv::blocking::Client;
use ringkv::internal::ClientExt;
use ringkv_testbed::{contents_under, wait_until};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::ring::topology::ClusterMap;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

/// The data directory of an unsecured node of release 0.1 that was killed. Never change it.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/release-0.1.tar.gz");
/// The fixture has the keys of [`write_keys`] under each prefix: the first in SSTables, and the second only in the WAL.
const PREFIXES: [&str; 2] = ["flushed", "logged"];

/// Returns an environment whose data directory is the fixture.
fn release_0_1() -> NodeEnv {
    let env = NodeEnv::new(1);
    std::fs::create_dir_all(env.data_dir()).unwrap();
    assert!(Command::new("tar").args(["-xzof", FIXTURE, "-C"]).arg(env.data_dir()).status().unwrap().success());
    env
}

/// Writes every kind of record under `prefix`.
fn write_keys(client: &Client, prefix: &str) {
    let key = |name| format!("{prefix}/{name}");
    client.put(key("plain"), "value").wait().unwrap();
    client.put(key("ttl"), "value").ttl(Duration::from_secs(3_000_000_000)).wait().unwrap();
    client.put(key("deleted"), "value").wait().and_then(|_| client.delete(key("deleted")).wait()).unwrap();
    client.increment(key("number"), 42).wait().unwrap();
    client.siblings("siblings").wait().unwrap().put(key("key"), "value", &Default::default()).wait().unwrap();
    client.lww("lww").wait().unwrap().put(key("key"), "value").wait().unwrap();
    client.set("set").wait().unwrap().add(key("key"), "value").wait().unwrap();
    client.counter("counter").wait().unwrap().add(key("key"), 42).wait().unwrap();
}

fn check_keys(client: &Client, prefix: &str) {
    let key = |name| format!("{prefix}/{name}");
    let rows = client.scan(KeyRange::prefix(key(""))).map(Result::unwrap).map(|row| row.key);
    assert_eq!(rows.collect::<Vec<_>>(), ["number", "plain", "ttl"].map(key));
    let [plain, ttl, number] = ["plain", "ttl", "number"].map(|name| client.get(key(name)).wait().unwrap().unwrap());
    assert_eq!(
        (&plain.value[..], plain.ttl, ttl.ttl.is_some(), &number.value[..]),
        (&b"value"[..], None, true, &b"42"[..])
    );
    assert_eq!(client.siblings("siblings").wait().unwrap().get(key("key")).wait().unwrap().values, ["value"]);
    assert_eq!(client.lww("lww").wait().unwrap().get(key("key")).wait().unwrap().unwrap(), "value");
    assert_eq!(client.set("set").wait().unwrap().members(key("key")).wait().unwrap().values, ["value"]);
    assert_eq!(client.counter("counter").wait().unwrap().get(key("key")).wait(), Ok(42));
}

#[test]
fn data_directory_of_release_0_1_is_served() {
    // A node that has lost its own map starts from that of a store.
    for has_map in [true, false] {
        let env = release_0_1();
        if !has_map {
            std::fs::remove_file(env.data_dir().join("map")).unwrap();
        }
        let node = Node::start(&env, &[]);
        let client = env.client();
        let is_upgraded = |map: &ClusterMap| map.nodes[0].address == env.address().into() && map.version == VERSION;
        wait_until("the map is upgraded", || is_upgraded(&client.refresh_map().wait().unwrap()));
        PREFIXES.into_iter().for_each(|prefix| check_keys(&client, prefix));
        let mut watch = client.watch(KeyRange::prefix("new/plain")).wait().unwrap();
        write_keys(&client, "new");
        check_keys(&client, "new");
        assert_eq!(watch.next().unwrap().unwrap().key, "new/plain");
        let log = node.terminate();
        assert!(!log.contains("ERROR"), "{log}");
    }
}

#[test]
fn old_directory_stays_unchanged_while_a_peer_runs_an_old_release() {
    let env = release_0_1();
    // The node writes its PID to the lock file.
    let contents = || contents_under(&env.data_dir()).into_iter().filter(|(path, _)| !path.ends_with("LOCK"));
    let before = Vec::from_iter(contents());
    // The releases 0.1, 0.2 and 0.3. The last one accepts the hello, but has not raised the cluster's version.
    for versions in [(8, 9), (10, 11), (10, 12)] {
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        let seed = peer.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut socket, _) = peer.accept().unwrap();
            socket.read_exact(&mut [0; HELLO_BYTES]).unwrap();
            let hello = Hello::client(Default::default(), StoreId::new(0, 0));
            socket.write_all(&Hello { versions, status: HandshakeStatus::Accepted, ..hello }.encode()).unwrap();
        });
        // Another port has a log of its own.
        let node = Node::spawn(&env.with_other_port(), &["--seeds", &seed, "--stores", "2"]);
        node.assert_exits(3, &format!("the node at {seed} still runs"));
        assert!(contents().eq(before.clone()), "the directory has changed beside {versions:?}");
    }
}

#[test]
fn limit_holds_the_version_back_and_cannot_lower_it_again() {
    let env = NodeEnv::new(1);
    let old = VERSION_MIN.to_string();
    let limited = ["--max-protocol-version", &old];
    let node = Node::start(&env, &limited);
    assert_eq!(env.client().map().wait().unwrap().version, VERSION_MIN);
    node.terminate();

    let node = Node::start(&env, &[]);
    let client = env.client();
    wait_until("the version has risen", || client.refresh_map().wait().unwrap().version == VERSION);
    client.put("key", "value").wait().unwrap();
    node.terminate();

    let (code, log) = Node::spawn(&env, &[&limited[..], &["--stores", "2"]].concat()).wait();
    assert_eq!(read_identity(&env.data_dir()).unwrap().unwrap().stores, 1, "a refused start added a store");
    let expected = "uses protocol version 14, but the node supports only versions 12 to 12; upgrade the node";
    assert!(code == 3 && log.contains(expected), "{code}: {log}");
    Node::spawn(&env, &["--max-protocol-version", "99"]).assert_exits(2, "must be 12 to 14");
    let _node = Node::start(&env, &[]);
    assert!(env.client().get("key").wait().unwrap().is_some());
}

#[test]
fn directory_of_a_later_release_is_refused_and_not_taken_for_corrupt() {
    let env = NodeEnv::new(1);
    Node::start(&env, &[]).terminate();
    let map = saved_map::load(&env.data_dir(), &read_identity(&env.data_dir()).unwrap().unwrap()).unwrap();
    saved_map::write(&env.data_dir(), &ClusterMap { version: VERSION + 1, ..map }).unwrap();
    let before = std::fs::read(env.data_dir().join("map")).unwrap();
    let (code, log) = Node::spawn(&env, &[]).wait();
    let expected = format!("uses protocol version {}", VERSION + 1);
    assert!(code == 3 && log.contains(&expected) && !log.contains("corrupt"), "{code}: {log}");
    assert_eq!(std::fs::read(env.data_dir().join("map")).unwrap(), before);
}

#[test]
fn trust_state_of_each_release_is_read_and_written_alike() {
    let generation =
        |key: &str, authority| format!(r#"{{"gossip_key":[{}],"authority":{authority}}}"#, [key; 32].join(","));
    let former = r#"{"certificate":"f","cross_certificate":"x","replaced_revision":2}"#;
    let oldest = r#"{"certificate":"g","cross_certificate":"y"}"#;
    let known = format!(r#""known":["{}"],"known_revision":1"#, "ab".repeat(32));
    let exposure = r#""exposure":{"revision":3,"chain":"e","at_s":4}"#;
    let with_own_ca = generation("1", r#"{"certificate":"c","key":"k"}"#);
    for text in [
        format!(r#"{{"current":{with_own_ca},"previous":{},"former":[{oldest}]}}"#, generation("2", "null")),
        format!(r#"{{"current":{with_own_ca},"former":[{former},{oldest}]}}"#),
        format!(r#"{{"current":{},"former":[],{known},"first":["c"],{exposure}}}"#, generation("1", "null")),
    ] {
        let trust = ringkv_pki::Trust::decode(text.as_bytes()).unwrap();
        assert_eq!(trust.gossip_key(), [1; 32]);
        assert_eq!(String::from_utf8(trust.encode()).unwrap(), text);
    }
}

#[test]
fn credential_of_release_0_3_is_read_and_written_alike() {
    let text = "ringkv1.AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE.AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI";
    let credential: ringkv::Credential = text.parse().unwrap();
    assert_eq!((credential.pins(), credential.token(), credential.expose()), (&[[1; 32]][..], [2; 32], text.into()));
}
