//! Tests of upgrades: a data directory of release 0.1, and the refusal of a node that is too old.

use super::harness::{Node, NodeEnv};
use kvnode::data_dir::{read_identity, saved_map, write_identity};
use ringkv::KeyRange;
use ringkv::blocking::Client;
use ringkv::eventual::Resolve;
use ringkv::internal::ClientExt;
use ringkv_testbed::{TIMEOUT, block_on, wait_until};
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::ring::topology::ClusterMap;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The data directory of a node of release 0.1 that was killed. Never change it; a later release adds its own.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/release-0.1.tar.gz");
/// The writes before the first prefix are in SSTables, and those of the second one only in the WAL.
const PREFIXES: [&str; 2] = ["flushed", "logged"];

fn tar(option: &str, dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    let mut tar = Command::new("tar");
    tar.args([option, FIXTURE, "--owner=0", "--group=0", "--numeric-owner", "--no-same-owner", "-C"]).arg(dir).arg(".");
    assert!(tar.status().unwrap().success());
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

/// Creates the fixture with this build.
fn record() {
    let env = NodeEnv::new(1);
    let config = env.data_dir().with_extension("toml");
    std::fs::write(&config, "[store]\nsegment_mib = 4\n").unwrap();
    let node = Node::start(&env, &["--config", config.to_str().unwrap()]);
    let client = env.client();
    client.set_watch_retention("default", Some(Duration::from_secs(365 * 86_400))).wait().unwrap();
    for resolve in [Resolve::Siblings, Resolve::Lww, Resolve::Set, Resolve::Counter] {
        client.create_keyspace(&resolve.to_string()).eventual(resolve).wait().unwrap();
    }
    write_keys(&client, PREFIXES[0]);
    let dialer = ringkv_net::Dialer::new(TIMEOUT);
    let to = env.address().into();
    let store = StoreId::new(1, 0);
    let compact = || block_on(ringkv_net::admin::compact_store(&dialer, &to, Default::default(), store, 1));
    wait_until("the store has compacted its replicas", || compact().unwrap().done);
    write_keys(&client, PREFIXES[1]);
    drop(node);
    std::fs::create_dir_all(Path::new(FIXTURE).parent().unwrap()).unwrap();
    tar("-czf", &env.data_dir());
}

/// Returns an environment whose data directory is the fixture. A missing fixture is recorded, which fails the test.
fn release_0_1() -> NodeEnv {
    let env = NodeEnv::new(1);
    if !Path::new(FIXTURE).exists() {
        record();
        panic!("{FIXTURE} was missing, and has been recorded");
    }
    tar("-xzf", &env.data_dir());
    env
}

#[test]
fn data_directory_of_release_0_1_is_served_and_its_files_are_written_alike() {
    let env = release_0_1();
    let copy = tempfile::tempdir().unwrap();
    let identity = read_identity(&env.data_dir()).unwrap().unwrap();
    write_identity(copy.path(), &identity).unwrap();
    let map = saved_map::load(&env.data_dir(), &identity).unwrap();
    saved_map::write(copy.path(), &ClusterMap { version: 9, ..map }).unwrap();
    for name in ["identity", "map"] {
        assert_eq!(std::fs::read(copy.path().join(name)).unwrap(), std::fs::read(env.data_dir().join(name)).unwrap());
    }

    let node = Node::start(&env, &[]);
    let client = env.client();
    let has_new_address = |map: &ClusterMap| map.nodes[0].address == env.address().into();
    wait_until("the map has the node's new address", || has_new_address(&client.refresh_map().wait().unwrap()));
    PREFIXES.into_iter().for_each(|prefix| check_keys(&client, prefix));
    let mut watch = client.watch(KeyRange::prefix("new/plain")).wait().unwrap();
    write_keys(&client, "new");
    check_keys(&client, "new");
    assert_eq!(watch.next().unwrap().unwrap().key, "new/plain");
    let log = node.terminate();
    assert!(!log.contains("ERROR"), "{log}");
}

#[test]
fn directory_of_release_0_1_is_not_upgraded_while_a_peer_runs_that_release() {
    let env = release_0_1();
    let peer = TcpListener::bind("127.0.0.1:0").unwrap();
    let maps =
        || ["map", "store-0000.map.0", "store-0000.map.1"].map(|it| std::fs::read(env.data_dir().join(it)).unwrap());
    let before = maps();
    let seed = peer.local_addr().unwrap().to_string();
    let node = Node::spawn(&env, &["--seeds", &seed]);
    let (mut socket, _) = peer.accept().unwrap();
    let hello = Hello { versions: (8, 9), ..Hello::client(Default::default(), StoreId::new(0, 0)) };
    socket.write_all(&hello.encode()).unwrap();
    node.assert_exits(3, "needs a full stop");
    assert_eq!(maps(), before);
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
    let expected = "uses protocol version 13, but the node supports only versions 10 to 10; upgrade the node";
    assert!(code == 3 && log.contains(expected), "{code}: {log}");
    Node::spawn(&env, &["--max-protocol-version", "99"]).assert_exits(2, "must be 10 to 13");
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
    assert!(code == 3 && log.contains("uses protocol version 14") && !log.contains("corrupt"), "{code}: {log}");
    assert_eq!(std::fs::read(env.data_dir().join("map")).unwrap(), before);
}

#[test]
fn trust_state_of_release_0_2_is_read_and_written_alike() {
    let current = format!(r#"{{"gossip_key":[{}],"authority":null}}"#, ["1"; 32].join(","));
    let former = r#"[{"certificate":"f","cross_certificate":"x","replaced_revision":2}]"#;
    let known = format!(r#""known":["{}"],"known_revision":1"#, "ab".repeat(32));
    let added = format!(r#"{known},"first":["c"],"exposure":{{"revision":3,"chain":"e","at_s":4}}"#);
    let text = format!(r#"{{"current":{current},"previous":null,"former":{former},{added}}}"#);
    assert_eq!(ringkv_pki::Trust::decode(text.as_bytes()).unwrap().encode(), text.into_bytes());
}

#[test]
fn secrets_of_release_0_1_are_read_and_written_alike() {
    let generation =
        |key: &str, authority| format!(r#"{{"gossip_key":[{}],"authority":{authority}}}"#, [key; 32].join(","));
    let current = generation("1", r#"{"certificate":"c","key":"k"}"#);
    let previous = generation("2", "null");
    let former = r#"[{"certificate":"f","cross_certificate":"x"}]"#;
    let text = format!(r#"{{"current":{current},"previous":{previous},"former":{former}}}"#);
    let trust = ringkv_pki::Trust::decode(text.as_bytes()).unwrap();
    assert_eq!((trust.gossip_keys(), trust.encode()), (vec![[1; 32], [2; 32]], text.into_bytes()));

    let text = "ringkv1.AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE.AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI";
    let credential: ringkv::Credential = text.parse().unwrap();
    assert_eq!((credential.pins(), credential.token(), credential.expose()), (&[[1; 32]][..], [2; 32], text.into()));
}
