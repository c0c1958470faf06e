//! How damage is found, recorded and healed, and slices that no source had.

use ringkv::Part;

use super::harness::{Data, Store, back_up, begin, id, jobs, prune, read, resume};
use crate::manifest::Quality::{self, Damaged, Good, Partial};
use crate::manifest::{Level, Reading};
use crate::prune::{Retention, delete, plan};

const DAY_S: u64 = 86_400;

/// Flips a bit in the full layer of the first shard of backup `number`. A second call undoes that.
async fn flip(store: &Store, number: u64) {
    let manifest = store.repository().manifest(id(number)).await.unwrap().unwrap();
    let name = format!("data/{}/00000001", manifest.layers().next().unwrap().name);
    let mut segment = store.state().files[&name].to_vec();
    segment[20] ^= 1;
    store.state().files.insert(name, segment.into());
}

/// Returns a watched cluster of two shards, and its backups 0 and 1. They share damage that nothing has found.
async fn unnoticed_damage() -> (Data, Store) {
    let mut data = Data::with_keys(100).watched();
    data.shard_bits = 1;
    let store = Store::default();
    for number in 0..2 {
        data.put(1);
        back_up(&store.repository(), &data, number, false).await.unwrap();
    }
    flip(&store, 0).await;
    (data, store)
}

async fn qualities(store: &Store) -> Vec<Quality> {
    let repository = store.repository();
    let catalog = repository.catalog().await.unwrap();
    let mut all = Vec::new();
    for id in catalog.complete {
        all.push(repository.manifest(id).await.unwrap().unwrap().quality(&catalog.damaged));
    }
    all
}

#[tokio::test]
async fn next_backup_stores_only_the_damaged_slice_again_whoever_has_found_it() {
    for finder in ["verify", "prune", "delete", "create --verify", "create on the next day"] {
        let (mut data, store) = unnoticed_damage().await;
        let repository = store.repository();
        let mut next = 2;
        match finder {
            "verify" => assert!(read(&repository, id(0)).await.is_err()),
            "prune" => assert!(prune(&repository, 7).await.is_err()),
            "delete" => assert!(delete(&repository, id(0), false, &jobs()).await.is_err()),
            "create --verify" => data.verifies = true,
            _ => next = DAY_S,
        }
        let healed = back_up(&repository, &data, next, false).await.unwrap();
        assert_eq!(Vec::from_iter(healed.slices().map(|it| it.reading)), [Reading::First, Reading::Log], "{finder}");
        prune(&repository, 2).await.unwrap();
        assert_eq!(qualities(&store).await, [Damaged, Damaged, Good], "{finder}");
        prune(&repository, 1).await.unwrap();
        assert!(repository.catalog().await.unwrap().damaged.is_empty());
        assert_eq!(read(&repository, id(next)).await.unwrap(), data.records());
    }
}

#[tokio::test]
async fn finder_that_cannot_write_names_the_remedy() {
    let (_, store) = unnoticed_damage().await;
    store.state().capacity_bytes = Some(0);
    assert!(read(&store.repository(), id(1)).await.unwrap_err().to_string().contains("--verify"));
}

#[tokio::test]
async fn file_that_was_put_back_counts_again_after_a_verification() {
    let (_, store) = unnoticed_damage().await;
    read(&store.repository(), id(1)).await.unwrap_err();
    flip(&store, 0).await;
    assert_eq!(qualities(&store).await, [Damaged; 2]);
    read(&store.repository(), id(1)).await.unwrap();
    assert_eq!(qualities(&store).await, [Good; 2]);
}

#[tokio::test]
async fn damage_that_is_found_during_a_backup_is_not_published() {
    let (data, store) = unnoticed_damage().await;
    let repository = store.repository();
    begin(&repository, &data, 2, false).await.unwrap();
    resume(&repository, &data, 2, "1/2".parse().unwrap()).await.unwrap();
    read(&repository, id(1)).await.unwrap_err();
    resume(&repository, &data, 2, "2/2".parse().unwrap()).await.unwrap_err();
    assert_eq!(resume(&repository, &data, 2, Part::WHOLE).await.unwrap().units, 1);
    assert_eq!(read(&repository, id(2)).await.unwrap(), data.records());
}

#[tokio::test]
async fn daily_prunes_find_damage_of_older_backups_within_a_week_and_report_it_once() {
    let (data, store) = unnoticed_damage().await;
    let repository = store.repository();
    let mut reports = 0;
    for day in 1..=14 {
        back_up(&repository, &data, day * DAY_S, day == 1).await.unwrap();
        let plan = plan(&repository, Retention { newest: 30, within_ms: 0 }, &jobs()).await.unwrap();
        reports += u32::from(plan.has_found_damage);
        assert!(day < 7 || reports == 1, "{reports} reports on day {day}");
    }
    assert_eq!(qualities(&store).await[..3], [Damaged, Damaged, Good]);
}

#[tokio::test]
async fn last_intact_backup_is_not_deleted_for_unread_ones() {
    let (data, store) = unnoticed_damage().await;
    let repository = store.repository();
    back_up(&repository, &data, 2, true).await.unwrap();
    assert!(delete(&repository, id(2), false, &jobs()).await.unwrap_err().to_string().contains("--force"));
    delete(&repository, id(1), false, &jobs()).await.unwrap();
}

#[tokio::test]
async fn shard_without_a_replica_and_without_intact_layers_is_missing_until_it_returns() {
    for is_full in [false, true] {
        let (mut data, store) = unnoticed_damage().await;
        let repository = store.repository();
        data.unavailable = vec![Level::Snapshot, Level::Shard, Level::Stale];
        for number in 2..4 {
            let manifest = back_up(&repository, &data, number, is_full).await.unwrap();
            assert_eq!(Vec::from_iter(manifest.slices().map(|slice| slice.is_missing)), [true, false]);
        }
        data.unavailable.clear();
        back_up(&repository, &data, 4, false).await.unwrap();
        assert_eq!(qualities(&store).await[2..], [Partial, Partial, Good]);
        assert_eq!(read(&repository, id(4)).await.unwrap(), data.records());
    }
}
