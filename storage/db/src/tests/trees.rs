//! Tests of tree removal, with crashes and concurrent operations.

use super::journal::{count, kill_image, open, open_with_sync, power_loss_image, put};
use super::stall;
use crate::background::{Job, job_result};
use crate::journal::Segment;
use crate::journal::tests::power::{DurableFiles, recording_sync};
use crate::{Db, Error, Tree};
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::KeyspaceId;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, TryLockError};
use std::time::Duration;

/// Checks that the tree "t" and its data are gone, and that a new tree with that name is empty.
fn assert_tree_removed(dir: &Path) {
    for _ in 0..2 {
        {
            let db = open(dir);
            assert_eq!(db.tree_names(), ["other"]);
            db.wait_for_compaction().expect("compacted");
            assert!(db.stats().table_bytes < 100_000, "{:?}", db.stats());
            assert_eq!(db.tree("other").expect("open tree").range(..).count(), 10);
        }
        assert_eq!(count(dir), 0);
        assert!(open(dir).remove_tree("t").expect("removed"));
    }
}

/// The tree has data in a table, a frozen memtable and the active memtable. The test simulates a crash at each stage.
#[test]
fn tree_removal_is_atomic_across_crashes() {
    let dir = tempfile::tempdir().expect("temp dir");
    let durable = DurableFiles::default();
    let dir = dir.path();
    let db = open_with_sync(dir, recording_sync(dir, &durable));
    let tree = db.tree("t").expect("open tree");
    let other = db.tree("other").expect("open tree");
    put(&other, 0..10);
    put(&tree, 0..200);
    db.flush().expect("flushed");
    let resume = stall(&db);
    put(&tree, 200..300);
    db.rotate_memtable().expect("a memtable is free");
    put(&tree, 300..400);
    db.sync().expect("synced");
    let before = [kill_image(dir), power_loss_image(dir, &durable)];
    assert!(db.remove_tree("t").expect("removed"));
    let after = [kill_image(dir), power_loss_image(dir, &durable)];
    drop(resume);
    db.flush().expect("flushed");
    // Stall compaction, so that it cannot delete tables during the copy.
    let resume = stall(&db);
    let flushed = kill_image(dir);
    drop(resume);
    db.wait_for_compaction().expect("compacted");
    let compacted = kill_image(dir);
    drop((tree, other, db));
    before.iter().for_each(|dir| assert_eq!(count(dir.path()), 400));
    after.iter().chain([&flushed, &compacted]).for_each(|dir| assert_tree_removed(dir.path()));
    assert_tree_removed(dir);
}

/// The tree is removed after the checkpoint is requested but before it is created, from tables without the removal.
#[test]
fn checkpoint_keeps_a_concurrently_removed_tree() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = open(dir.path());
    let tree = db.tree("t").expect("open tree");
    put(&tree, 0..100);
    db.flush().expect("flushed");
    put(&tree, 100..200);
    let copy = dir.path().join("copy");
    let resume = stall(&db);
    db.rotate_memtable().expect("a memtable is free");
    let pending = db.core().job_sender.request(|reply| Job::Checkpoint(copy.clone(), reply));
    assert!(db.remove_tree("t").expect("removed"));
    drop(resume);
    job_result(pending).expect("created");
    db.wait_for_compaction().expect("compacted");
    assert_eq!((count(&copy), db.stats().table_bytes < 100_000), (200, true));
}

/// The removal may or may not be durable, so the tree stays until the database is reopened.
#[test]
fn tree_stays_readable_when_its_removal_fails_to_sync() {
    let dir = tempfile::tempdir().expect("temp dir");
    let fails = Arc::new(AtomicBool::new(false));
    let fails_clone = fails.clone();
    let sync = move |segment: &Segment, range| match fails_clone.load(Ordering::SeqCst) {
        true => Err(std::io::Error::from_raw_os_error(5)),
        false => segment.sync_pages(range),
    };
    let db = open_with_sync(dir.path(), Box::new(sync));
    let tree = db.tree("t").expect("open tree");
    put(&tree, 0..100);
    fails.store(true, Ordering::SeqCst);
    let result = db.remove_tree("t");
    std::assert_matches!(result, Err(Error::Storage(StorageError::Poisoned { .. })));
    assert_eq!(tree.range(..).inspect(|item| assert!(item.is_ok())).count(), 100);
    assert_eq!(db.tree_names(), ["t"]);
    drop((tree, db));
    // There was no power loss, so the unsynced removal is still in the page cache and is replayed.
    let db = open(dir.path());
    assert_eq!(db.tree_names(), Vec::<String>::new());
    assert_eq!(db.tree("t").expect("open tree").range(..).count(), 0);
}

#[test]
fn drop_markers_are_pruned_when_empty_except_the_highest() {
    let dir = tempfile::tempdir().expect("temp dir");
    let drop_markers = |db: &Db| -> Vec<u8> {
        Tree::new(db.clone(), KeyspaceId(2)).range(..).map(|item| item.expect("read").0[3]).collect()
    };
    let db = open(dir.path());
    ["a", "b", "c"].into_iter().for_each(|name| put(&db.tree(name).expect("open tree"), 0..10));
    let resume = stall(&db);
    ["a", "b"].into_iter().for_each(|name| assert!(db.remove_tree(name).expect("removed")));
    let image = kill_image(dir.path());
    drop(resume);
    for expected in [&[16, 17][..], &[17], &[17]] {
        let db = open(image.path());
        assert_eq!(drop_markers(&db), expected);
        db.wait_for_compaction().expect("compacted");
    }
    assert_eq!(open(image.path()).tree("a").expect("open tree").keyspace(), KeyspaceId(19));
}

/// One thread holds the writer lock, and another waits for it while creating a tree.
#[test]
fn tree_lookup_does_not_wait_for_tree_creation() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = Db::open(dir.path()).expect("opened");
    db.tree("t").expect("open tree");
    let (result_tx, result_rx) = channel();
    std::thread::scope(|scope| {
        let busy = db.core().writer();
        let creator = scope.spawn(|| db.tree("new").map(drop));
        while !matches!(db.0.catalog.next_keyspace.try_lock(), Err(TryLockError::WouldBlock)) {
            std::thread::yield_now();
        }
        let reader = db.clone();
        scope.spawn(move || {
            let found = reader.tree("t").is_ok() && reader.existing_tree("t").is_some();
            let _ = result_tx.send((found, reader.tree_names()));
        });
        let received = result_rx.recv_timeout(Duration::from_secs(20));
        drop(busy);
        assert_eq!(received, Ok((true, vec!["t".to_owned()])));
        creator.join().expect("no panic").expect("created");
    });
    assert_eq!(db.tree_names(), ["new", "t"]);
}

/// Different databases, such as a checkpoint and its original, can give the same keyspace to different trees.
#[test]
#[should_panic(expected = "own database")]
fn snapshot_rejects_trees_of_another_database() {
    let dir = tempfile::tempdir().expect("temp dir");
    let [one, other] = ["one", "other"].map(|name| Db::open(dir.path().join(name)).expect("opened"));
    let tree = one.tree("t").expect("open tree");
    drop(other.snapshot().get(&tree, b"k"));
}
