//! The levels of a unit, and backups that several processes write.

use rand::SeedableRng;
use rand::rngs::StdRng;
use ringkv::Part;

use super::harness::{Data, Store, back_up, begin, id, prune, read, resume, settings};
use crate::create::Unavailable;
use crate::manifest::Level::{Shard, Snapshot, Stale};

/// Returns two keyspaces in four shards.
fn sharded() -> Data {
    let mut data = Data::with_keys(20);
    data.keyspaces.push((settings(2, "copy"), data.keyspaces[0].1.clone()));
    data.shard_bits = 2;
    data
}

#[tokio::test]
async fn unit_that_loses_its_snapshot_starts_again_at_the_best_level() {
    for (unavailable, expected) in [(vec![], (Shard, "lost")), (vec![Shard], (Stale, "no Shard"))] {
        let mut data = sharded();
        let repository = Store::default().repository();
        data.loses_snapshot = true;
        data.unavailable = unavailable;
        let manifest = back_up(&repository, &data, 0, false).await.unwrap();
        assert_eq!(manifest.level(), (expected.0, Some(&*format!("shard s1.0: {}", expected.1))));
        assert!(manifest.units[1..].iter().all(|unit| unit.level == Snapshot));
        assert_eq!(read(&repository, id(0)).await.unwrap(), data.records());
        data.requires_snapshot = true;
        assert!(back_up(&repository, &data, 1, false).await.unwrap_err().is::<Unavailable>());
    }
}

#[tokio::test]
async fn unit_without_a_replica_keeps_its_previous_layers_and_displaces_no_good_backup() {
    let mut data = sharded();
    let mut down = sharded();
    let repository = Store::default().repository();
    down.unavailable = vec![Snapshot, Shard, Stale];
    back_up(&repository, &data, 0, false).await.unwrap();

    let is_in_first_shard = |key: &usize| data.position(*key) < 1 << 30;
    let unread = (0..).find(is_in_first_shard).unwrap();
    let read_key = (0..).find(|key| !is_in_first_shard(key)).unwrap();
    [unread, read_key].into_iter().for_each(|key| down.delete(key));
    data.delete(read_key);
    assert!(back_up(&repository, &down, 1, false).await.unwrap().is_degraded());
    assert_eq!(read(&repository, id(1)).await.unwrap(), data.records());
    back_up(&repository, &down, 2, false).await.unwrap();
    prune(&repository, 1).await.unwrap();
    assert_eq!(Vec::from_iter(repository.catalog().await.unwrap().complete), [id(0), id(2)]);
}

#[tokio::test]
async fn concurrent_and_repeated_parts_complete_one_backup_after_a_split() {
    let mut data = sharded();
    let store = Store::default();
    let mut ties = 0;
    data.shard_bits = 1;
    back_up(&store.repository(), &data, 0, false).await.unwrap();
    data.shard_bits = 2;
    begin(&store.repository(), &data, 1, false).await.unwrap();
    for seed in 0..50 {
        let store = store.fork();
        store.state().pauses = Some(StdRng::seed_from_u64(seed));
        let repository = &store.repository();
        let part = async |text: &str| {
            let written = resume(repository, &data, 1, text.parse().unwrap()).await;
            drop(prune(repository, 1).await);
            usize::from(written.is_ok_and(|written| written.manifest.is_some()))
        };
        let (first, second, repeated) = tokio::join!(part("1/2"), part("2/2"), part("2/2"));
        assert_eq!(read(&store.fork().repository(), id(1)).await.unwrap(), data.records(), "seed {seed}");
        ties += usize::from(first + second + repeated > 1);
    }
    assert!(ties > 0);
}

#[tokio::test]
async fn resume_repeats_a_finished_unit_that_has_lost_a_segment() {
    let data = sharded();
    let store = Store::default();
    let repository = store.repository();
    begin(&repository, &data, 0, false).await.unwrap();
    assert_eq!(resume(&repository, &data, 0, "1/2".parse().unwrap()).await.unwrap().units, 2);
    repository.delete(store.names().iter().find(|name| name.ends_with("/00000000")).unwrap()).await.unwrap();
    assert_eq!(resume(&repository, &data, 0, Part::WHOLE).await.unwrap().units, 3);
    assert_eq!(read(&repository, id(0)).await.unwrap(), data.records());
}
