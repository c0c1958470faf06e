//! Tests of upgrades: the refusal of a data directory or a node that is too old, and the formats of the secrets.

use super::harness::{Node, NodeEnv};
use kvnode::data_dir::{read_identity, saved_map};
use ringkv::internal::ClientExt;
use ringkv_shard::map_file::{DirectoryState, MapFiles, StoredMap};
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::wal::store_identity;
use ringkv_testbed::{block_on, contents_under, wait_until};
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::ring::topology::ClusterMap;
use std::path::Path;

/// Gives `version` to all copies of the map in `dir`, the directory of a stopped node with one store.
async fn set_map_version(dir: &Path, version: u16) {
    let identity = read_identity(dir).unwrap().unwrap();
    let map = ClusterMap { version, ..saved_map::load(dir, &identity).unwrap() };
    saved_map::write(dir, &map).unwrap();
    let disk = PosixDisk::open(dir).unwrap();
    let store = store_identity(StoreId::new(1, 0), identity.incarnation);
    let (mut files, _) = MapFiles::load(&disk, "store-0000", store).await.unwrap();
    files.save(&disk, &StoredMap { map: map.into(), directory: DirectoryState::InUse }).await.unwrap();
}

#[test]
fn directory_from_before_release_0_3_is_refused_and_stays_unchanged() {
    let env = NodeEnv::new(1);
    let dir = env.data_dir();
    Node::start(&env, &[]).terminate();
    block_on(set_map_version(&dir, 11));
    let assert_refused = || {
        let before = contents_under(&dir);
        // Another port has a log of its own.
        let (code, log) = Node::spawn(&env.with_other_port(), &["--stores", "2"]).wait();
        assert_eq!((code, log.lines().count()), (3, 1), "{log}");
        assert!(log.contains("version 11") && log.contains("run release 0.3") && !log.contains("corrupt"), "{log}");
        assert!(contents_under(&dir) == before, "the directory has changed");
    };
    assert_refused();
    // The store's copies still tell the version.
    std::fs::remove_file(dir.join("map")).unwrap();
    assert_refused();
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
    assert!(code == 3 && log.contains("uses protocol version 14") && !log.contains("corrupt"), "{code}: {log}");
    assert_eq!(std::fs::read(env.data_dir().join("map")).unwrap(), before);
}

#[test]
fn trust_state_of_release_0_3_is_written_alike_without_its_unused_fields() {
    let generation =
        |key: &str, authority| format!(r#"{{"gossip_key":[{}],"authority":{authority}}}"#, [key; 32].join(","));
    let former = r#"{"certificate":"f","cross_certificate":"x","replaced_revision":2}"#;
    let oldest = r#"{"certificate":"g","cross_certificate":"y"}"#;
    let known = format!(r#""known":["{}"],"known_revision":1"#, "ab".repeat(32));
    let exposure = r#""exposure":{"revision":3,"chain":"e","at_s":4}"#;
    let with_own_ca = generation("1", r#"{"certificate":"c","key":"k"}"#);
    for used in [
        format!(r#""current":{with_own_ca},"former":[{former},{oldest}]"#),
        format!(r#""current":{},"former":[],{known},{exposure}"#, generation("1", "null")),
    ] {
        let text = format!(r#"{{{used},"previous":{},"first":["c"]}}"#, generation("2", "null"));
        let trust = ringkv_pki::Trust::decode(text.as_bytes()).unwrap();
        assert_eq!(trust.gossip_key(), [1; 32]);
        assert_eq!(trust.encode(), format!("{{{used}}}").into_bytes());
    }
}

#[test]
fn credential_of_release_0_3_is_read_and_written_alike() {
    let text = "ringkv1.AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE.AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI";
    let credential: ringkv::Credential = text.parse().unwrap();
    assert_eq!((credential.pins(), credential.token(), credential.expose()), (&[[1; 32]][..], [2; 32], text.into()));
}
