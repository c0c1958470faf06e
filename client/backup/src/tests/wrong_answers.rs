//! A wrong answer of the location deletes nothing, overwrites nothing, and condemns no backup.

use std::ops::Range;

use super::harness::{Answer, Data, Store, WrongAnswers, back_up, begin, id, jobs, prune, read, resume};
use crate::prune::delete;
use crate::repository::Repository;

const ALWAYS: Range<usize> = 0..usize::MAX;

/// Returns a watched cluster with 3 backups, of which the second is full.
async fn three_backups() -> (Data, Store) {
    let mut data = Data::with_keys(7).watched();
    let store = Store::default();
    for number in 0..3 {
        data.put(1);
        back_up(&store.repository(), &data, number, number == 1).await.unwrap();
    }
    (data, store)
}

fn answering(store: &Store, name: &str, answer: Answer, numbers: Range<usize>) -> Store {
    let store = store.fork();
    store.state().wrong_answers = Some(WrongAnswers { name: name.to_owned(), answer, numbers, requests: 0 });
    store
}

/// Runs `command` with each wrong answer about each file. It may change no file, and fail only if they go on.
async fn check_files_stay(store: &Store, command: impl AsyncFn(&Repository) -> anyhow::Result<()>) {
    let before = store.state().files.clone();
    for name in before.keys().filter(|name| !name.contains("_units")) {
        for answer in [Answer::NotFound, Answer::ErrorPage, Answer::Unlisted, Answer::ShortListing] {
            for numbers in [0..1, 1..2, 2..3, ALWAYS] {
                let case = format!("{answer:?} for {name} in the requests {numbers:?}");
                let store = answering(store, name, answer, numbers.clone());
                let result = command(&store.repository()).await;
                assert!(result.is_ok() || numbers == ALWAYS, "{case}: {result:?}");
                let after = store.state().files.clone();
                assert!(before.iter().all(|(name, file)| after.get(name) == Some(file)), "{case}");
                assert!(after.keys().all(|name| !name.ends_with(".damaged")), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn prune_deletes_only_on_proof() {
    let (_, store) = three_backups().await;
    check_files_stay(&store, async |repository| prune(repository, 7).await.map(drop)).await;
}

#[tokio::test]
async fn backup_records_damage_only_on_proof() {
    let (data, store) = three_backups().await;
    check_files_stay(&store, async |repository| back_up(repository, &data, 3, false).await.map(drop)).await;
}

#[tokio::test]
async fn running_backup_keeps_its_base_and_its_permit() {
    let (data, store) = three_backups().await;
    begin(&store.repository(), &data, 3, false).await.unwrap();
    for (name, numbers) in [(id(3).pending_file(), 0..1), (id(3).permit_file(), 1..2)] {
        let repository = answering(&store, &name, Answer::NotFound, numbers).repository();
        delete(&repository, id(2), true, &jobs()).await.unwrap();
        let manifest = resume(&repository, &data, 3, ringkv::Part::WHOLE).await.unwrap().manifest.unwrap();
        assert_eq!(manifest.written_bytes, 0, "{name}");
        assert_eq!(read(&repository, id(3)).await.unwrap(), data.records(), "{name}");
    }
}

#[tokio::test]
async fn only_backup_is_not_deleted_as_an_unreadable_one() {
    let store = three_backups().await.1;
    prune(&store.repository(), 1).await.unwrap();
    for answer in [Answer::NotFound, Answer::ErrorPage] {
        let wrong = answering(&store, &id(2).manifest_file(), answer, ALWAYS);
        delete(&wrong.repository(), id(2), false, &jobs()).await.unwrap_err();
        assert_eq!(wrong.names(), store.names());
    }
}
