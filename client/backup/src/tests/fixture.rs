//! Freezes the formats. The files in `client/backup/tests` must never change.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringkv::eventual::Resolve;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ring::hash::Routing;
use serde_json::Value;

use super::harness::{Data, Store, back_up, id, jobs, prune, read, settings};
use crate::layer::record::{Record, pack};
use crate::location;
use crate::manifest::{Gap, Manifest, Settings};
use crate::prune::delete;
use crate::repository::{Key, Repository};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-format");

/// Returns the cluster at the two backups of each fixture.
fn states() -> [Data; 2] {
    let strong = |key: &'static str, value: &'static str, version, expiry_ms| Record {
        key: key.into(),
        value: Some(value.into()),
        version,
        expiry_ms,
    };
    let mut first = Data::with_keys(0);
    first.keyspaces[0].0.routing = Routing::Prefix(b'/');
    first.keyspaces[0].0.watch_ms = Some(60_000);
    // The expiries are in 2026 and in 2100.
    for (key, value, expiry_ms) in [
        ("changed", "old", 0),
        ("deleted", "x", 0),
        ("empty", "", 0),
        ("expired", "x", 1_767_225_700_000),
        ("session", "ada", 4_102_444_800_000),
    ] {
        first.insert(0, strong(key, value, 2048, expiry_ms));
    }
    let sum = |sum: i128| vec![Bytes::copy_from_slice(&sum.to_le_bytes())];
    let texts = |texts: &[&'static str]| texts.iter().copied().map(Bytes::from).collect();
    let keys = [
        (Resolve::Siblings, vec![("alice", texts(&["eggs", "milk"]))]),
        (Resolve::Lww, vec![("page", texts(&["new"]))]),
        (Resolve::Set, vec![("post", texts(&["", "rust"]))]),
        (Resolve::Counter, vec![("huge", sum(1 << 64)), ("likes", sum(-7))]),
    ];
    for (at, (resolve, keys)) in (1..).zip(keys) {
        let eventual = Some(EventualSetting { resolve, read_quorum: None, write_quorum: Some(2) });
        let settings = Settings { routing: Routing::Whole, eventual, ..settings(at + 1, &resolve.to_string()) };
        first.keyspaces.push((settings, BTreeMap::new()));
        for (key, values) in keys {
            let key = [&[0, 0, 0, 9], key.as_bytes()].concat().into();
            first.insert(at as usize, Record { key, value: Some(pack(&values)), version: 0, expiry_ms: 0 });
        }
    }
    first.keyspaces.push((Settings { replicas: 5, ..settings(9, "unused") }, BTreeMap::new()));
    let mut second = first.clone();
    second.insert(0, strong("changed", "new", 4096, 0));
    second.keyspaces[0].1.remove(&b"deleted"[..]);
    first.gaps.push(Gap { shard: "s2.0".into(), reached: 2, owners: 3 });
    [first, second]
}

/// Returns a manifest as JSON, without the random names, and the sizes, which depend on the compressor's release.
async fn manifest(repository: &Repository, number: u64) -> Value {
    fn clear(value: &mut Value) {
        if value.get("segments").is_some() {
            value["name"] = Value::Null;
            value["bytes"] = Value::Null;
        }
        // Release 0.3 neither writes nor needs this field.
        value.as_object_mut().map(|fields| fields.remove("verified_ms"));
        value.as_array_mut().into_iter().flatten().for_each(clear);
        value.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()).for_each(clear);
    }
    let manifest = repository.manifest(id(number)).await.unwrap().unwrap();
    let mut manifest = serde_json::to_value(Manifest { written_bytes: 0, unit_list: None, ..manifest }).unwrap();
    clear(&mut manifest);
    manifest
}

fn open(name: &str) -> Repository {
    let mut frozen = location::open(&format!("{FIXTURES}-{name}"), false).unwrap();
    frozen.key = Key::new([7; 32]).filter(|_| ["2", "3-upgraded"].contains(&name));
    frozen
}

/// Returns a copy of a fixture that is not encrypted.
async fn copy(frozen: &Repository) -> Store {
    let copy = Store::default();
    let layers = frozen.list("data").await.unwrap().into_iter().map(|layer| format!("data/{layer}"));
    for folder in layers.chain(["backups".to_owned()]) {
        for name in frozen.file_sizes(&folder).await.unwrap().into_keys() {
            copy.repository().put(&name, frozen.get(&name).await.unwrap().unwrap().into()).await.unwrap();
        }
    }
    copy
}

#[tokio::test]
async fn format_1_is_read_and_its_location_takes_new_backups() {
    let frozen = open("1");
    let copy = copy(&frozen).await.repository();
    let [first, second] = states();
    assert_eq!(read(&frozen, id(0)).await.unwrap(), first.records());
    back_up(&copy, &first, 2, false).await.unwrap();
    prune(&copy, 2).await.unwrap();
    assert_eq!(Vec::from_iter(copy.catalog().await.unwrap().complete), [id(1), id(2)]);
    assert_eq!(read(&copy, id(1)).await.unwrap(), second.records());
    assert_eq!(read(&copy, id(2)).await.unwrap(), first.records());
}

#[tokio::test]
async fn encrypted_format_2_is_read_and_a_new_backup_builds_on_it() {
    let frozen = open("2");
    let mut states = states();
    for (number, data) in (0..).zip(&mut states) {
        data.shard_bits = 1;
        data.keyspaces.truncate(2);
        assert_eq!(read(&frozen, id(number)).await.unwrap(), data.records());
    }
    let copy = copy(&frozen).await.repository();
    let manifest = back_up(&copy, &states[1], 2, false).await.unwrap();
    assert!(manifest.layers().any(|layer| layer.checksum.is_none()));
    prune(&copy, 1).await.unwrap();
    assert_eq!(read(&copy, id(2)).await.unwrap(), states[1].records());
}

#[tokio::test]
async fn backup_of_release_0_3_outlives_its_base_of_format_2() {
    let repository = copy(&open("3-upgraded")).await.repository();
    assert!(repository.find(None).await.unwrap().1.layers().any(|layer| layer.checksum.is_none()));
    delete(&repository, id(1), false, &jobs()).await.unwrap();
    assert_eq!(read(&repository, id(2)).await.unwrap().len(), 5);
}

#[tokio::test]
async fn format_3_is_read_and_written_unchanged() {
    let frozen = open("3");
    let mut fresh = Store::default().repository();
    fresh.segment_bytes = frozen.segment_bytes;
    let mut data = Data::with_keys(12).watched();
    for number in 0..2 {
        assert_eq!(read(&frozen, id(number)).await.unwrap(), data.records());
        back_up(&fresh, &data, number, false).await.unwrap();
        assert_eq!(manifest(&fresh, number).await, manifest(&frozen, number).await);
        // The second backup is read from the change log, after a split.
        data.shard_bits = 1;
        data.put(1);
        data.delete(2);
    }
    fresh.put(&id(2).manifest_file(), br#"{"format":4}"#.to_vec()).await.unwrap();
    assert!(fresh.find(None).await.unwrap_err().to_string().contains("use a newer kvctl"));
}
