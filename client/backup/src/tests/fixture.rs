//! Freezes the formats. The files in `client/backup/tests` must never change.

use serde_json::Value;

use super::harness::{Data, Store, back_up, id, jobs, prune, read};
use crate::location;
use crate::manifest::Manifest;
use crate::prune::delete;
use crate::repository::{Key, Outdated, Repository};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup-format");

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
    location::open(&format!("{FIXTURES}-{name}"), false).unwrap()
}

/// Returns a copy of an encrypted location. Backup 1 has format 2, and release 0.3 has built backup 2 on it.
async fn upgraded() -> Store {
    let mut frozen = open("3-upgraded");
    frozen.key = Key::new([7; 32]);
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
async fn backup_of_release_0_3_outlives_its_outdated_base() {
    let repository = upgraded().await.repository();
    assert!(repository.find(None).await.unwrap().1.layers().any(|layer| layer.checksum.is_none()));
    delete(&repository, id(1), true, &jobs()).await.unwrap();
    assert_eq!(read(&repository, id(2)).await.unwrap().len(), 5);
}

#[tokio::test]
async fn outdated_backup_is_refused_and_keeps_its_data_beside_new_ones() {
    let store = upgraded().await;
    let repository = store.repository();
    let old_files =
        || Vec::from_iter(store.names().into_iter().filter(|it| (0..2).any(|old| it.contains(&id(old).to_string()))));
    let before = old_files();
    assert!(read(&repository, id(1)).await.unwrap_err().to_string().contains("restore it with release 0.3"));
    assert!(delete(&repository, id(1), false, &jobs()).await.unwrap_err().is::<Outdated>());
    delete(&repository, id(2), true, &jobs()).await.unwrap();
    let data = Data::with_keys(3);
    for number in 3..5 {
        back_up(&repository, &data, number, false).await.unwrap();
        prune(&repository, 1).await.unwrap();
    }
    assert_eq!(old_files(), before);
    delete(&repository, id(1), true, &jobs()).await.unwrap();
    assert!(before.len() > 3 && old_files().is_empty());
    assert_eq!(read(&repository, id(4)).await.unwrap(), data.records());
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
