//! The checks that come before a write or a deletion: keys, owners, intact backups, and the order of backups.

use super::harness::{Store, back_up, id, prune, read};
use super::history;
use crate::reporter::Silent;
use crate::repository::Key;

#[tokio::test]
async fn wrong_or_missing_key_changes_nothing() {
    let other = || Key::new([8; 32]);
    for (is_encrypted, key, problem) in
        [(true, other(), "another key"), (true, None, "--key-file"), (false, other(), "not encrypted")]
    {
        let (states, store) = history(is_encrypted).await;
        let mut repository = store.repository();
        let before = store.state().files.clone();
        assert_eq!(before.values().any(|file| file.windows(7).any(|text| text == b"default")), !is_encrypted);
        repository.key = key;
        let created = back_up(&repository, &states[4], 4, true).await;
        for error in [created.err(), prune(&repository, 1).await.err(), read(&repository, id(3)).await.err()] {
            assert!(error.as_ref().unwrap().to_string().contains(problem), "{error:?}");
        }
        assert_eq!(store.state().files, before);
    }
}

#[tokio::test]
async fn location_keeps_its_owner_without_the_owner_file() {
    let (states, store) = history(false).await;
    let repository = store.repository();
    repository.set_owner("other").await.unwrap();
    assert!(back_up(&repository, &states[4], 4, false).await.unwrap_err().to_string().contains("backup adopt"));
    store.state().files.insert("backups/owner".into(), "x".into());
    assert!(repository.claim("other", &Silent).await.is_err());
    repository.claim(&"c1".repeat(16), &Silent).await.unwrap();
    assert!(repository.get("backups/owner").await.is_ok());
    store.state().files.remove("backups/owner");
    assert!(repository.claim("other", &Silent).await.is_err());
    back_up(&repository, &states[4], 4, false).await.unwrap();
}

#[tokio::test]
async fn prune_leaves_an_intact_backup_or_deletes_nothing() {
    let (states, store) = history(false).await;
    let lose_layers =
        |number| store.state().files.retain(|name, _| !name.starts_with(&format!("data/{}_1_", id(number))));
    // The two newest backups share this full layer.
    lose_layers(2);
    let repository = store.repository();
    prune(&repository, 1).await.unwrap();
    assert_eq!(Vec::from_iter(repository.catalog().await.unwrap().complete), [1, 2, 3].map(id));
    assert_eq!(read(&repository, id(1)).await.unwrap(), states[1].records());
    lose_layers(1);
    let before = store.names();
    assert!(prune(&repository, 1).await.unwrap_err().to_string().contains("no backup of the location is intact"));
    assert!(before.iter().all(|name| store.names().contains(name)));
}

#[tokio::test]
async fn backup_after_one_from_the_future_is_the_newest() {
    let repository = history(false).await.1.repository();
    assert!(repository.next_id(0).await.unwrap() > id(3));
    assert_eq!(repository.next_id(id(9).started_ms).await.unwrap().started_ms, id(9).started_ms);
}

#[tokio::test]
async fn forged_file_changes_no_id_and_stops_a_prune_before_any_deletion() {
    for name in [id(99).pending_file(), id(99).manifest_file()] {
        let store = history(true).await.1;
        store.state().files.insert(name, "".into());
        let repository = store.repository();
        let before = store.names();
        assert_eq!(repository.next_id(0).await.unwrap().started_ms, id(3).started_ms + 1);
        assert!(prune(&repository, 1).await.unwrap_err().to_string().contains("nothing was pruned"));
        assert_eq!(store.names(), before);
    }
}

#[tokio::test]
async fn mistyped_location_is_an_error() {
    assert!(crate::location::open("s3:/bucket", false).is_err_and(|error| error.to_string().contains("S3 URL")));
    assert!(prune(&Store::default().repository(), 1).await.is_err());
}
