//! Backups of a watched keyspace.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::harness::{Data, Store, back_up, id, prune, read};
use crate::create::COMPARISON_PERIOD_MS;
use crate::manifest::{LAYERS_MAX, Manifest, Reading};
use crate::repository::Damaged;

fn readings(manifest: &Manifest) -> Vec<Reading> {
    manifest.slices().map(|slice| slice.reading).collect()
}

/// Returns a watched cluster with two shards, and a location with its first backup.
async fn first_backup(keys: usize) -> (Data, Store) {
    let mut data = Data::with_keys(keys).watched();
    data.shard_bits = 1;
    let store = Store::default();
    let first = back_up(&store.repository(), &data, 0, false).await.unwrap();
    assert_eq!(readings(&first), [Reading::First; 2]);
    (data, store)
}

#[tokio::test]
async fn forty_backups_with_one_percent_changed_read_and_write_little() {
    const KEYS: usize = 5_000;
    let mut data = Data::with_keys(KEYS).watched();
    let store = Store::default();
    let mut repository = store.repository();
    repository.segment_bytes = 1 << 20;
    let full_bytes = back_up(&repository, &data, 0, false).await.unwrap().bytes() as usize;
    store.state().written_bytes = 0;
    let mut random = StdRng::seed_from_u64(1);
    let mut reads = Vec::new();
    for number in 1..=40 {
        (0..KEYS / 100).for_each(|_| data.put(random.random_range(0..KEYS)));
        store.state().read_bytes = 0;
        let manifest = back_up(&repository, &data, number, false).await.unwrap();
        assert_eq!(readings(&manifest), [Reading::Log]);
        assert!(manifest.layers().count() <= LAYERS_MAX && manifest.keys() >= KEYS as u64);
        reads.push(store.state().read_bytes + full_bytes / 100);
    }
    let written = store.state().written_bytes as f64 / (0.4 * full_bytes as f64);
    let mean_read = reads.iter().sum::<usize>() as f64 / 40.0 / full_bytes as f64;
    println!("wrote {written:.2} times the changes, and read {:.2}% on average", 100.0 * mean_read);
    assert!(written <= 6.0 && reads[0] * 100 <= full_bytes * 3, "{written} {reads:?} of {full_bytes}");
    assert_eq!(read(&repository, id(40)).await.unwrap(), data.records());
}

#[tokio::test]
async fn every_backup_of_a_random_history_with_splits_has_the_keys_of_the_cluster() {
    let (mut data, store) = first_backup(400).await;
    let mut repository = store.repository();
    // Some logs then need several layers.
    repository.segment_bytes = 300;
    let mut random = StdRng::seed_from_u64(2);
    let mut seen = Vec::new();
    for number in 1..60 {
        for _ in 0..if number % 20 == 0 { 300 } else { random.random_range(0..12) } {
            let key = random.random_range(0..450);
            if random.random_ratio(1, 3) { data.delete(key) } else { data.put(key) }
        }
        data.shard_bits += u8::from(number % 23 == 5);
        data.compares = number % 9 == 0;
        seen.extend(readings(&back_up(&repository, &data, number, false).await.unwrap()));
        if number % 4 == 0 {
            prune(&repository, 1).await.unwrap();
        }
        assert_eq!(read(&repository, id(number)).await.unwrap(), data.records(), "backup {number}");
    }
    seen.sort();
    seen.dedup();
    assert_eq!(seen, [Reading::Log, Reading::Rewritten, Reading::Compared]);
}

#[tokio::test]
async fn children_of_a_split_build_on_the_layers_of_their_parent_until_a_comparison() {
    let (mut data, store) = first_backup(200).await;
    let repository = store.repository();
    let parent_bytes = repository.find(None).await.unwrap().1.bytes();
    data.shard_bits = 2;
    data.delete(7);
    let children = back_up(&repository, &data, 1, false).await.unwrap();
    assert_eq!(readings(&children), [Reading::Log; 4]);
    assert_eq!(children.bytes(), parent_bytes + children.written_bytes);
    assert!(children.written_bytes < 200);
    prune(&repository, 1).await.unwrap();
    assert_eq!(read(&repository, id(1)).await.unwrap(), data.records());
    data.compares = true;
    let compared = back_up(&repository, &data, 2, false).await.unwrap();
    assert!(compared.slices().all(|slice| slice.filter.is_none() && slice.layers.len() == 1));
    assert_eq!((compared.keys(), read(&repository, id(2)).await.unwrap()), (199, data.records()));
}

#[tokio::test]
async fn gap_in_the_log_and_a_missing_segment_cost_one_full_read() {
    let (mut data, store) = first_backup(100).await;
    let repository = store.repository();
    data.delete(1);
    data.log_start = data.log.len();
    assert_eq!(readings(&back_up(&repository, &data, 1, false).await.unwrap()), [Reading::Gap; 2]);
    assert_eq!(read(&repository, id(1)).await.unwrap(), data.records());

    let layer = repository.find(None).await.unwrap().1.units[0].slices[0].layers[0].name.clone();
    repository.delete(&format!("data/{layer}/00000001")).await.unwrap();
    assert!(read(&repository, id(1)).await.unwrap_err().is::<Damaged>());
    assert_eq!(readings(&back_up(&repository, &data, 2, false).await.unwrap()), [Reading::First, Reading::Log]);
    assert_eq!(read(&repository, id(2)).await.unwrap(), data.records());
    assert_eq!(readings(&back_up(&repository, &data, 3, false).await.unwrap()), [Reading::Log; 2]);
}

/// The canary is a log that lacks one delete.
#[tokio::test]
async fn units_are_compared_in_rotation_and_a_dropped_delete_is_caught() {
    let (mut data, store) = first_backup(100).await;
    let repository = store.repository();
    data.delete(1);
    data.log.pop();
    let mut seen = Vec::new();
    for day in 1..=COMPARISON_PERIOD_MS / 86_400_000 {
        let manifest = back_up(&repository, &data, day * 86_400, false).await.unwrap();
        seen.extend(readings(&manifest).into_iter().filter(|&reading| reading != Reading::Log).map(|it| (it, day)));
        let is_corrected = seen.iter().any(|(reading, _)| *reading == Reading::Corrected);
        assert_eq!(read(&repository, id(day * 86_400)).await.unwrap() == data.records(), is_corrected);
    }
    seen.sort();
    assert!(matches!(seen[..], [(Reading::Compared, one), (Reading::Corrected, other)] if one.abs_diff(other) == 15));
}
