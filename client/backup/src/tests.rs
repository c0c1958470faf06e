//! Tests of the backup files, without a cluster.

mod change_log;
mod damage;
mod fixture;
mod harness;
mod safeguards;
mod space;
mod units;
mod wrong_answers;

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ringkv::Part;

use crate::layer::DATA;
use crate::layer::record::Record;
use crate::manifest::{BackupId, LAYERS_MAX};
use crate::prune::{Retention, plan};
use crate::repository::{Damaged, Repository};
use harness::{Data, Fault, Store, back_up, id, jobs, prune, read, resume};

/// Returns the states of a cluster at six backups, and a store with the first four. The third backup is full.
async fn history(is_encrypted: bool) -> (Vec<Data>, Store) {
    let mut data = Data::with_keys(24);
    let mut states = Vec::new();
    let store = Store::default();
    store.state().is_encrypted = is_encrypted;
    for number in 0..6 {
        data.put(number);
        data.delete(23 - number);
        states.push(data.clone());
    }
    for (number, data) in (0..4).zip(&states) {
        back_up(&store.repository(), data, number, number == 2).await.unwrap();
    }
    (states, store)
}

/// Checks that each listed backup has exactly the data of its state, and returns the numbers of these backups.
async fn intact_backups(store: &Store, states: &[Data]) -> Vec<u64> {
    let repository = store.fork().repository();
    let mut numbers = Vec::new();
    for listed in repository.catalog().await.unwrap().complete {
        let number = (listed.started_ms - id(0).started_ms) / 1000 % 100;
        assert_eq!(read(&repository, listed).await.unwrap(), states[number as usize].records(), "backup {number}");
        numbers.push(number);
    }
    numbers
}

/// Checks that a later prune leaves only the owner file and the files of the newest backup.
async fn check_cleanup(store: &Store, states: &[Data]) {
    let store = store.fork();
    let repository = store.repository();
    back_up(&repository, &states[5], 105, false).await.unwrap();
    prune(&repository, 1).await.unwrap();
    assert_eq!(intact_backups(&store, states).await.len(), 1);
    let (_, manifest) = repository.find(None).await.unwrap();
    let segments: u64 = manifest.layers().chain(&manifest.unit_list).map(|layer| layer.segments).sum();
    assert_eq!(store.names().len() as u64, 3 + manifest.units.len() as u64 + segments, "{:?}", store.names());
}

/// Runs `command` on copies of `store`, with each kind of fault at each of its requests.
async fn with_each_fault(store: &Store, command: impl AsyncFn(&Repository) -> bool) -> Vec<(Store, bool)> {
    let clean = store.fork();
    let mut results = Vec::new();
    assert!(command(&clean.repository()).await);
    let requests = clean.state().requests;
    assert!(requests >= 10);
    for at in 0..requests {
        for (is_applied, is_crash) in [(false, false), (false, true), (true, false), (true, true)] {
            let store = store.fork();
            store.state().fault = Some(Fault { at, is_applied, is_crash });
            let is_done = command(&store.repository()).await;
            results.push((store, is_done));
        }
    }
    results
}

#[tokio::test]
async fn second_backup_after_one_percent_changed_uploads_little() {
    let mut data = Data::with_keys(20_000);
    let store = Store::default();
    let mut random = StdRng::seed_from_u64(1);
    let repository = Repository::new(Arc::new(store.clone()));
    back_up(&repository, &data, 0, false).await.unwrap();
    let first = std::mem::take(&mut store.state().written_bytes);
    rand::seq::index::sample(&mut random, 20_000, 200).into_iter().for_each(|key| data.put(key));
    back_up(&repository, &data, 1, false).await.unwrap();
    let second = store.state().written_bytes;
    println!("the first backup wrote {first} bytes, and the second {second}");
    assert!(first > 2_000_000 && second * 100 <= first * 2, "{second} of {first} bytes");
    assert_eq!(read(&repository, id(1)).await.unwrap(), data.records());
}

#[tokio::test]
async fn chains_stay_short_and_every_backup_keeps_its_data() {
    let mut data = Data::with_keys(100);
    let store = Store::default();
    let mut random = StdRng::seed_from_u64(2);
    let repository = store.repository();
    let mut states = Vec::new();
    let mut lengths = Vec::new();
    for number in 0..40 {
        data.put(random.random_range(0..120));
        data.put(random.random_range(0..120));
        data.delete(random.random_range(0..120));
        lengths.push(back_up(&repository, &data, number, false).await.unwrap().layers().count());
        states.push(data.clone());
        prune(&repository, 3).await.unwrap();
        assert_eq!(intact_backups(&store, &states).await, Vec::from_iter(number.saturating_sub(2)..=number));
    }
    assert_eq!(lengths[..LAYERS_MAX + 1], [1, 2, 3, 4, 5, 6, 7, 8, 2]);
    assert!(lengths[1..].contains(&1) && lengths.iter().all(|&length| length <= LAYERS_MAX), "{lengths:?}");
    check_cleanup(&store, &states).await;
}

#[tokio::test]
async fn expiry_that_was_measured_again_is_no_change() {
    let mut data = Data::with_keys(10);
    let repository = Store::default().repository();
    let session = Record { key: "session".into(), value: Some("a".into()), version: 70, expiry_ms: 5000 };
    data.insert(0, session.clone());
    back_up(&repository, &data, 0, false).await.unwrap();
    data.insert(0, Record { expiry_ms: 5003, ..session.clone() });
    assert_eq!(back_up(&repository, &data, 1, false).await.unwrap().written_bytes, 0);
    assert_eq!(read(&repository, id(1)).await.unwrap().last(), Some(&session));
    data.insert(0, Record { version: 71, expiry_ms: 9000, ..session });
    back_up(&repository, &data, 2, false).await.unwrap();
    assert_eq!(read(&repository, id(2)).await.unwrap(), data.records());
    // An earlier backup's wrong expiry must not be carried on.
    data.keyspaces[0].1.values_mut().for_each(|record| record.expiry_ms *= 1000);
    back_up(&repository, &data, 3, false).await.unwrap();
    assert_eq!(read(&repository, id(3)).await.unwrap(), data.records());
}

#[tokio::test]
async fn any_damage_to_any_file_is_detected_and_the_next_backup_is_intact() {
    damage_each_file(history(false).await).await;
    damage_each_file(history(true).await).await;
}

async fn damage_each_file((states, store): (Vec<Data>, Store)) {
    prune(&store.repository(), 1).await.unwrap();
    // A restore reads neither the owner file, nor the permit, nor the files from which the manifest was assembled.
    let is_read = |name: &String| !["owner", "permit", "_units"].iter().any(|word| name.contains(word));
    let names = Vec::from_iter(store.names().into_iter().filter(is_read));
    assert!(names.len() >= 5, "{names:?}");
    for (at, name) in names.iter().enumerate() {
        let content = |name: &str| store.state().files[name].to_vec();
        let good = content(name);
        let other = content(&names[(at + 1) % names.len()]);
        let flip = |at: usize| good.iter().enumerate().map(|(i, byte)| byte ^ u8::from(i == at)).collect::<Vec<u8>>();
        let half = good.len() / 2;
        let last = good.len() - 1;
        let variants =
            [flip(0), flip(half), flip(last - 1), good[..half].to_vec(), good[..last].to_vec(), vec![], other];
        for bad in variants.into_iter().map(Some).chain(name.starts_with(DATA).then_some(None)) {
            let store = store.fork();
            match bad {
                Some(bad) => drop(store.state().files.insert(name.clone(), bad.into())),
                None => drop(store.state().files.remove(name)),
            }
            let error = read(&store.repository(), id(3)).await.unwrap_err();
            assert!(error.is::<Damaged>() && error.to_string().contains(name), "{name}: {error}");
            back_up(&store.repository(), &states[4], 4, false).await.unwrap();
            assert_eq!(read(&store.repository(), id(4)).await.unwrap(), states[4].records());
        }
    }
}

#[tokio::test]
async fn manifest_that_lacks_a_range_a_layer_or_a_segment_is_detected() {
    let repository = history(false).await.1.repository();
    let (newest, mut good) = repository.find(None).await.unwrap();
    good.unit_list = None;
    let [mut without_delta, mut shorter, mut narrower, mut doubled] = [(); 4].map(|()| good.clone());
    narrower.units[0].range.1 -= 1;
    doubled.units.extend(good.units);
    without_delta.units[0].slices[0].layers.pop();
    shorter.units[0].slices[0].layers[0].segments -= 1;
    for bad in [without_delta, shorter, narrower, doubled] {
        repository.put_json(&newest.manifest_file(), &bad).await.unwrap();
        assert!(read(&repository, newest).await.unwrap_err().is::<Damaged>());
    }
}

#[tokio::test]
async fn backup_that_is_interrupted_anywhere_damages_nothing_and_resumes() {
    let (states, store) = history(false).await;
    let mut incomplete = 0;
    for is_full in [false, true] {
        // Smaller segments give a full backup more points of interruption.
        let command = async |repository: &Repository| {
            let mut repository = repository.clone();
            repository.segment_bytes = 400;
            back_up(&repository, &states[4], 4, is_full).await.is_ok()
        };
        for (store, is_done) in with_each_fault(&store, command).await {
            let intact = intact_backups(&store, &states).await;
            let store = store.fork();
            assert!(intact.starts_with(&[0, 1, 2, 3]) && (!is_done || intact.contains(&4)), "{intact:?}");
            let is_incomplete = |error: anyhow::Error| error.to_string().contains("is incomplete");
            if read(&store.repository(), id(4)).await.is_err_and(is_incomplete) {
                let resumed = store.fork().repository();
                resume(&resumed, &states[4], 4, Part::WHOLE).await.unwrap();
                assert_eq!(read(&resumed, id(4)).await.unwrap(), states[4].records());
                incomplete += 1;
            }
            check_cleanup(&store, &states).await;
        }
    }
    assert!(incomplete > 10);
}

#[tokio::test]
async fn prune_that_is_interrupted_anywhere_damages_nothing() {
    let (states, store) = history(false).await;
    for (store, is_done) in with_each_fault(&store, async |repository| prune(repository, 1).await.is_ok()).await {
        let intact = intact_backups(&store, &states).await;
        assert!(intact.ends_with(&[3]) && (!is_done || intact.len() == 1), "{intact:?}");
        check_cleanup(&store, &states).await;
    }
}

#[tokio::test]
#[ignore = "run by .ci/slow"]
async fn concurrent_backups_and_prunes_leave_only_intact_backups() {
    let (states, store) = history(false).await;
    let mut lengths = BTreeSet::new();
    let mut withdrawn = 0;
    for seed in 0..1000 {
        let store = store.fork();
        store.state().pauses = Some(StdRng::seed_from_u64(seed));
        let repository = &store.repository();
        let prune_twice = async || drop((prune(repository, 1).await, prune(repository, 1).await));
        // The full backup lets a prune delete the base of the incremental one.
        let first = back_up(repository, &states[4], 4, true);
        let second = back_up(repository, &states[5], 5, false);
        let (first, second, (), ()) = tokio::join!(first, second, prune_twice(), prune_twice());
        // A prune may give up the first backup, but only once the second is complete.
        assert!(intact_backups(&store, &states).await.contains(&5), "seed {seed}");
        lengths.insert(second.unwrap().layers().count());
        withdrawn += usize::from(first.is_err());
    }
    assert!((1..500).contains(&withdrawn) && lengths.len() == 3, "{withdrawn} {lengths:?}");
}

#[tokio::test]
async fn prune_keeps_young_backups_and_foreign_files_and_stops_at_a_damaged_manifest() {
    let store = history(false).await.1;
    let repository = store.repository();
    let kept = async |newest, within_ms| {
        plan(&repository, Retention { newest, within_ms }, &jobs()).await.map(|plan| plan.kept)
    };
    assert_eq!(kept(1, 1500).await.unwrap(), [id(2), id(3)]);
    assert_eq!(kept(3, 1500).await.unwrap(), [id(1), id(2), id(3)]);
    assert_eq!(kept(9, 0).await.unwrap().len(), 4);
    for name in ["data/photos_2026/cat", "backups/notes", &id(2).manifest_file()] {
        store.state().files.insert(name.to_string(), "x".into());
    }
    let before = store.names();
    assert!(prune(&repository, 2).await.is_err());
    assert_eq!(store.names(), before);
    assert!(prune(&repository, 1).await.unwrap() > 0);
    assert_eq!(store.names().iter().filter(|name| name.ends_with("cat") || name.ends_with("notes")).count(), 2);
}

#[test]
fn ids_round_trip() {
    assert_eq!(id(61).to_string(), "20260101T000101.000Z-abcd003d");
    assert_eq!(id(61).to_string().parse(), Ok(id(61)));
    for bad in ["", "-", "20260101T000101.000Z-abcd3d", "20261301T000101.000Z-abcd003d", "2026010ä000101.000Z-abcd003d"]
    {
        assert!(bad.parse::<BackupId>().is_err(), "{bad}");
    }
}
