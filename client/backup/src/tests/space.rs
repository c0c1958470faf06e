//! Full locations, unfinished backups, and the size of a manifest.

use std::time::Duration;

use ringkv::Part;
use ringkv_wire::ids::ShardId;

use super::harness::{Data, Fault, Store, back_up, begin, id, jobs, prune, read, resume, settings};
use super::history;
use crate::manifest::{Content, Gap, LAYERS_MAX, Layer, Level, LogCursor, Slice, Unit, UnitList};
use crate::prune::{self, Retention};
use crate::repository::{Full, Repository};

/// Returns a cluster, the same with a large temporary keyspace, and a location with a backup of the former.
async fn with_temporary_keyspace() -> (Data, Data, Store) {
    let mut data = Data::with_keys(100);
    data.shard_bits = 2;
    let store = Store::default();
    back_up(&store.repository(), &data, 0, false).await.unwrap();
    let mut larger = data.clone();
    larger.keyspaces.push((settings(2, "temporary"), Data::with_keys(1_000).keyspaces.remove(0).1));
    data.put(1);
    (data, larger, store)
}

#[tokio::test]
async fn backup_that_fills_its_location_frees_it_again() {
    let (data, larger, store) = with_temporary_keyspace().await;
    let used_bytes = store.used_bytes();
    store.state().capacity_bytes = Some(3 * used_bytes);
    assert!(back_up(&store.repository(), &larger, 1, false).await.unwrap_err().is::<Full>());
    assert_eq!(store.used_bytes(), used_bytes);
    back_up(&store.repository(), &data, 2, true).await.unwrap();
}

/// Leaves the files of a backup of `data` whose process was killed.
async fn kill_backup(store: &Store, data: &Data, number: u64) {
    let at = store.state().requests + 80;
    store.state().fault = Some(Fault { at, is_applied: true, is_crash: true });
    back_up(&store.repository(), data, number, false).await.unwrap_err();
    // The uploads of the killed process end.
    tokio::task::yield_now().await;
    store.state().fault = None;
}

#[tokio::test]
async fn prune_frees_a_killed_backup_once_the_location_is_full_or_a_newer_one_is_complete() {
    let (data, larger, store) = with_temporary_keyspace().await;
    let used_bytes = store.used_bytes();
    kill_backup(&store, &larger, 1).await;
    assert!(store.used_bytes() > 3 * used_bytes);
    assert_eq!(prune(&store.repository(), 1).await.unwrap(), 0, "the backup can still be resumed");

    let full = store.fork();
    full.state().capacity_bytes = Some(store.used_bytes());
    prune(&full.repository(), 1).await.unwrap();
    assert_eq!(full.used_bytes(), used_bytes);

    back_up(&store.repository(), &data, 2, true).await.unwrap();
    prune(&store.repository(), 1).await.unwrap();
    assert!(store.names().iter().all(|name| name.contains(&id(2).to_string()) || name.ends_with("owner")));
}

#[tokio::test]
async fn prune_frees_what_a_complete_backup_has_written_in_vain() {
    let (_, mut larger, store) = with_temporary_keyspace().await;
    let used_bytes = store.used_bytes();
    kill_backup(&store, &larger, 1).await;
    larger.keyspaces.pop();
    resume(&store.repository(), &larger, 1, Part::WHOLE).await.unwrap();
    prune(&store.repository(), 2).await.unwrap();
    assert!(store.used_bytes() < used_bytes * 3 / 2, "{:?}", store.names());
    assert_eq!(read(&store.repository(), id(1)).await.unwrap(), larger.records());
}

#[tokio::test]
async fn prune_spares_an_older_backup_that_is_still_running() {
    let (data, mut slow, store) = with_temporary_keyspace().await;
    let mut repository = store.repository();
    repository.idle_after = Duration::from_millis(50);
    begin(&repository, &slow, 1, false).await.unwrap();
    back_up(&repository, &data, 2, false).await.unwrap();
    let gate = slow.gate.insert(tokio::sync::Semaphore::new(0).into()).clone();
    let prune = async {
        let plan = prune::plan(&repository, Retention { newest: 1, within_ms: 0 }, &jobs()).await.unwrap();
        let pruned = prune::prune(&repository, &plan).await.unwrap();
        gate.close();
        pruned.abandoned
    };
    let (written, abandoned) = tokio::join!(biased; resume(&repository, &slow, 1, Part::WHOLE), prune);
    assert!(written.unwrap().manifest.is_some() && abandoned.is_empty());
    assert_eq!(read(&repository, id(1)).await.unwrap(), slow.records());
}

#[tokio::test]
async fn manifest_that_appears_after_its_backup_was_given_up_blocks_no_prune() {
    let (_, larger, store) = with_temporary_keyspace().await;
    let repository = store.repository();
    let records = read(&repository, id(0)).await.unwrap();
    back_up(&repository, &larger, 1, false).await.unwrap();
    let manifest = store.state().files[&id(1).manifest_file()].clone();
    prune::delete(&repository, id(1), false, &jobs()).await.unwrap();
    store.state().files.insert(id(1).manifest_file(), manifest);
    prune(&repository, 1).await.unwrap();
    assert_eq!(Vec::from_iter(repository.catalog().await.unwrap().complete), [id(0)]);
    assert_eq!(read(&repository, id(0)).await.unwrap(), records);
}

#[tokio::test]
async fn any_backup_can_be_deleted_but_the_last_good_one_only_by_force() {
    let (states, store) = history(false).await;
    let repository = store.repository();
    begin(&repository, &states[4], 4, false).await.unwrap();
    store.state().files.insert(id(1).manifest_file(), "damaged".into());
    assert!(prune::delete(&repository, id(9), true, &jobs()).await.unwrap_err().to_string().contains("has no backup"));
    for number in [1, 4, 2, 0] {
        prune::delete(&repository, id(number), false, &jobs()).await.unwrap();
    }
    assert!(resume(&repository, &states[4], 4, Part::WHOLE).await.is_err());
    assert!(prune::delete(&repository, id(3), false, &jobs()).await.unwrap_err().to_string().contains("--force"));
    assert_eq!(read(&repository, id(3)).await.unwrap(), states[3].records());
    prune::delete(&repository, id(3), true, &jobs()).await.unwrap();
    assert_eq!(store.names(), ["backups/owner"]);
}

#[tokio::test]
async fn prune_keeps_the_newest_snapshot_even_if_an_eventual_shard_lacked_an_owner() {
    let mut data = Data::with_keys(10);
    let repository = Store::default().repository();
    data.gaps.push(Gap { shard: "s2.0".into(), reached: 2, owners: 3 });
    back_up(&repository, &data, 0, false).await.unwrap();
    data.gaps.clear();
    data.unavailable = vec![Level::Snapshot];
    assert!(back_up(&repository, &data, 1, false).await.unwrap().may_be_torn());
    prune(&repository, 1).await.unwrap();
    assert_eq!(Vec::from_iter(repository.catalog().await.unwrap().complete), [id(0), id(1)]);
}

#[tokio::test]
async fn time_selects_the_newest_backup_without_a_later_write() {
    let (mut states, store) = history(false).await;
    let repository = store.repository();
    // This backup reads a shard for a minute after it has begun.
    states[4].unavailable = vec![Level::Snapshot];
    states[4].now_ms = id(64).started_ms;
    back_up(&repository, &states[4], 4, false).await.unwrap();
    for (second, expected) in [(0, 0), (2, 2), (63, 3), (64, 4)] {
        assert_eq!(repository.newest_as_of(id(second).started_ms).await.unwrap(), id(expected));
    }
    assert!(repository.newest_as_of(id(0).started_ms - 1).await.is_err());
}

/// Writes and reads the units of `shards` shards and 64 keyspaces, whose slices have `layers` layers.
async fn check_unit_list(shards: u32, layers: usize) {
    let layer = |_| {
        let name = format!("{}_64_{:016x}", id(0), rand::random::<u64>());
        Layer { name, segments: 16_000, records: 1 << 30, bytes: 1 << 36, checksum: Some(rand::random()) }
    };
    let slice = |keyspace| Slice {
        keyspace,
        layers: (0..layers).map(layer).collect(),
        content: Content { keys: 1 << 30, version_max: 1 << 60, is_bound: true, sha256: None },
        cursor: Some(LogCursor { since_epoch: 9, record: 1 << 40, last_write: Some(rand::random()) }),
        ..Slice::default()
    };
    let unit = |index| {
        let slices = (1..=64).map(slice).collect();
        Unit { shard: ShardId::new(1, index), range: (index, index), level: Level::Snapshot, cause: None, slices }
    };
    let units = Vec::from_iter((0..shards).map(unit));
    let store = Store::default();
    let repository = Repository::new(std::sync::Arc::new(store.clone()));
    let unit_list = UnitList::write(&repository, id(0), &units).await.unwrap();
    let sizes = Vec::from_iter(store.state().files.values().map(|file| file.len()));
    println!("{} files of at most {:?} bytes", sizes.len(), sizes.iter().max());
    assert!(sizes.len() > 1 && sizes.iter().all(|&bytes| bytes <= 16 << 20));
    assert!(UnitList { units: Vec::new(), unit_list }.read(&repository).await.unwrap() == units);
}

#[tokio::test]
async fn units_of_a_manifest_fill_several_files() {
    check_unit_list(64, LAYERS_MAX).await;
}

#[tokio::test]
#[ignore = "run by .ci/long backups"]
async fn no_file_of_a_manifest_of_32768_shards_and_64_keyspaces_exceeds_16_mib() {
    check_unit_list(32_768, 1).await;
}
