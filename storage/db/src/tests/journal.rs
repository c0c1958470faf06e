//! Tests of the journal within a database: which writes it must hold, and for how long.

use super::stall;
use crate::background::{Job, job_result};
use crate::journal::tests::harness::{segment_files, write_segments};
use crate::journal::tests::power::{DurableFiles, recording_sync};
use crate::journal::{Segment, SyncPages};
use crate::{Db, Durability, Error, Tree};
use ringkv_storage::error::StorageError;
use ringkv_testbed::{copy_dir, files_under, wait_until};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

const VALUE: [u8; 1000] = [7; 1000];

/// Opens a database with 16 KiB journal segments, which a few writes fill. No background sync is ever due.
pub(super) fn open_with_sync(dir: &Path, sync_pages: SyncPages) -> Db {
    let mut builder = Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20).segment_bytes(16 << 10);
    builder.sync_pause = Duration::MAX;
    builder.open_with_sync(dir, sync_pages).expect("opened")
}

pub(super) fn open(dir: &Path) -> Db {
    open_with_sync(dir, Box::new(Segment::sync_pages))
}

pub(super) fn put(tree: &Tree, numbers: std::ops::Range<u32>) {
    numbers.for_each(|n| tree.put(&n.to_be_bytes(), &VALUE).expect("written"));
}

/// Copies the files that a process kill would leave now. Retries if a table or the manifest changed during the copy.
pub(super) fn kill_image(dir: &Path) -> TempDir {
    loop {
        let before = non_journal_files(dir);
        let copy = tempfile::tempdir().expect("temp dir");
        // The copy leaves out an unused segment that is renamed during preparation or recycling.
        copy_dir(dir, copy.path());
        if non_journal_files(dir) == before {
            return copy;
        }
    }
}

/// Returns all files outside the journal, with their modification times.
fn non_journal_files(dir: &Path) -> BTreeSet<(PathBuf, SystemTime)> {
    let files = files_under(dir).into_iter().filter(|(path, _)| !path.starts_with(dir.join("log")));
    files.map(|(path, metadata)| (path, metadata.modified().expect("mtime"))).collect()
}

/// Copies the files that a power loss would leave now. The journal keeps only its synced pages.
pub(super) fn power_loss_image(dir: &Path, durable: &DurableFiles) -> TempDir {
    let copy = kill_image(dir);
    std::fs::remove_dir_all(copy.path().join("log")).expect("removed");
    write_segments(copy.path(), &durable.lock().expect("no panic"));
    copy
}

pub(super) fn count(dir: &Path) -> usize {
    open(dir).tree("t").expect("open tree").range(..).inspect(|item| assert!(item.is_ok())).count()
}

type Call = fn(&Db, &Tree) -> Result<(), Error>;

fn batch(db: &Db, tree: &Tree) -> crate::Batch {
    let mut batch = db.batch();
    batch.put(tree, b"k2", b"v");
    batch
}

/// All calls that promise to make earlier writes durable.
const SYNCING_CALLS: [(&str, Call); 4] = [
    ("sync", |db, _| db.sync()),
    ("put_synced", |_, tree| tree.put_synced(b"k2", b"v")),
    ("batch", |db, tree| db.write(batch(db, tree), Durability::Synced)),
    ("empty batch", |db, _| db.write(db.batch(), Durability::Synced)),
];

#[test]
fn writes_before_a_syncing_call_survive_power_loss() {
    for (name, call) in SYNCING_CALLS {
        let dir = tempfile::tempdir().expect("temp dir");
        let durable = DurableFiles::default();
        let db = open_with_sync(dir.path(), recording_sync(dir.path(), &durable));
        let tree = db.tree("t").expect("open tree");
        // These writes span several segments.
        put(&tree, 0..50);
        let lost = power_loss_image(dir.path(), &durable);
        call(&db, &tree).expect("synced");
        let kept = power_loss_image(dir.path(), &durable);
        assert_eq!(count(lost.path()), 0, "{name}: nothing is synced before the call");
        assert_eq!(count(kept.path()), tree.range(..).count(), "{name}");
    }
}

#[test]
fn buffered_writes_survive_power_loss_after_a_close() {
    let dir = tempfile::tempdir().expect("temp dir");
    let durable = DurableFiles::default();
    let db = open_with_sync(dir.path(), recording_sync(dir.path(), &durable));
    put(&db.tree("t").expect("open tree"), 0..100);
    drop(db);
    assert_eq!(count(power_loss_image(dir.path(), &durable).path()), 100);
}

/// The second round runs without the thread that flushes, whose failure must not end the syncs.
#[test]
fn buffered_writes_of_an_idle_program_become_durable() {
    let dir = tempfile::tempdir().expect("temp dir");
    let durable = DurableFiles::default();
    let db = Db::builder().open_with_sync(dir.path(), recording_sync(dir.path(), &durable)).expect("opened");
    let tree = db.tree("t").expect("open tree");
    for end in [50, 100] {
        put(&tree, end - 50..end);
        let is_durable = || count(power_loss_image(dir.path(), &durable).path()) == end as usize;
        wait_until("the writes survive a power loss", is_durable);
        db.core().job_sender.send(Job::Stop);
    }
}

/// Only one sync fails, as in the kernel, which reports a lost write once.
#[test]
fn failed_background_sync_fails_all_later_writes_and_syncs() {
    let dir = tempfile::tempdir().expect("temp dir");
    let will_fail = Arc::new(AtomicBool::new(false));
    let trigger = will_fail.clone();
    let sync = move |segment: &Segment, range| match will_fail.swap(false, Ordering::SeqCst) {
        true => Err(std::io::Error::from_raw_os_error(libc::EIO)),
        false => segment.sync_pages(range),
    };
    let db = Db::builder().open_with_sync(dir.path(), Box::new(sync)).expect("opened");
    let tree = db.tree("t").expect("open tree");
    db.sync().expect("synced");
    trigger.store(true, Ordering::SeqCst);
    tree.put(b"k", b"v").expect("written");
    wait_until("the background sync has run", || !trigger.load(Ordering::SeqCst));
    for result in [db.sync(), tree.put(b"k", b"v")] {
        std::assert_matches!(result, Err(Error::Storage(StorageError::Poisoned { .. })));
    }
}

/// The write must stay invisible even after a later write reuses its sequence number.
#[test]
fn write_rejected_by_the_journal_is_never_visible() {
    let dir = tempfile::tempdir().expect("temp dir");
    let journal = dir.path().join("log");
    let moved = dir.path().join("away");
    let db = open(dir.path());
    let tree = db.tree("t").expect("open tree");
    std::fs::rename(&journal, &moved).expect("renamed");
    let rejected = (0u32..).find(|n| tree.put(&n.to_be_bytes(), &VALUE).is_err()).expect("a rotation eventually fails");
    let assert_invisible = |more: usize| {
        let snapshot = db.snapshot();
        assert_eq!(tree.get(&rejected.to_be_bytes()).expect("read"), None);
        assert_eq!(snapshot.get(&tree, b"a").expect("read"), None);
        assert_eq!(snapshot.range(&tree, ..).count(), rejected as usize + more);
    };
    assert_invisible(0);
    let mut batch = db.batch();
    [b"a", b"b"].into_iter().for_each(|key| batch.put(&tree, key, &[7; 20_000]));
    db.write(batch, Durability::Buffered).expect_err("no segment can be created");
    assert_invisible(0);
    std::fs::rename(&moved, &journal).expect("renamed");
    // The periodic check of the files may have run while the directory was away. It then stops the journal for good.
    let is_stopped = |result: Result<(), crate::Error>| match result {
        Err(crate::Error::Storage(StorageError::Poisoned { .. })) => true,
        other => other.map(|()| false).expect("the journal works again"),
    };
    for n in 0..3u32 {
        if is_stopped(tree.put(&(1 << 20 | n).to_be_bytes(), &VALUE).map(drop)) {
            return assert_invisible(n as usize);
        }
    }
    assert_invisible(3);
    is_stopped(db.flush().map(drop));
    assert_invisible(3);
    assert_eq!(count(kill_image(dir.path()).path()), rejected as usize + 3);
}

#[test]
fn journal_is_kept_when_a_flush_fails() {
    let dir = tempfile::tempdir().expect("temp dir");
    let tables = dir.path().join("tables");
    let moved = dir.path().join("away");
    let db = open(dir.path());
    let tree = db.tree("t").expect("open tree");
    put(&tree, 0..100);
    std::fs::rename(&tables, &moved).expect("renamed");
    db.flush().expect_err("the tables directory is missing");
    std::fs::rename(&moved, &tables).expect("renamed");
    let image = kill_image(dir.path());
    let bytes = db.journal_bytes();
    db.flush().expect("flushed");
    assert!(db.journal_bytes() < bytes, "the flush releases journal segments");
    assert_eq!(count(image.path()), 100);
    assert_eq!(count(kill_image(dir.path()).path()), 100);
}

#[test]
fn deletions_are_accepted_while_failing_flushes_block_puts() {
    let dir = tempfile::tempdir().expect("temp dir");
    let tables = dir.path().join("tables");
    let moved = dir.path().join("away");
    let db = Db::builder().memtable_bytes(1 << 20).open(dir.path()).expect("opened");
    let [tree, _] = ["t", "other"].map(|name| db.tree(name).expect("open tree"));
    std::fs::rename(&tables, &moved).expect("renamed");
    // Empty values fill the memtables completely.
    let written = (0u32..).take_while(|n| tree.put(&n.to_be_bytes(), b"").is_ok()).count();
    (0..10u32).for_each(|n| tree.delete(&n.to_be_bytes()).expect("deleted"));
    tree.put(b"k", b"v").expect_err("the extra memtable takes only deletions");
    assert!(db.remove_tree("other").expect("removed"));
    std::fs::rename(&moved, &tables).expect("renamed");
    // The first call may still receive the error of a retry that was already running.
    db.flush().or_else(|_| db.flush()).expect("flushed");
    tree.put(b"k", b"v").expect("written");
    assert_eq!(tree.range(..).count(), written - 10 + 1);
}

/// The writes made during the flush span several segments.
#[test]
fn journal_keeps_writes_made_during_a_flush() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = open(dir.path());
    let tree = db.tree("t").expect("open tree");
    put(&tree, 0..100);
    let resume = stall(&db);
    db.rotate_memtable().expect("a memtable is free");
    put(&tree, 100..200);
    drop(resume);
    job_result(db.core().job_sender.request(Job::WaitForFlush)).expect("flushed");
    assert_eq!(count(kill_image(dir.path()).path()), 200);
}

/// A slow prewrite occupies the preallocator while the writer uses up all prepared segments. Recovery requires that the
/// segments were still used in number order.
#[test]
fn segments_are_used_in_number_order() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut written = 0;
    for _ in 0..20 {
        let slow = |segment: &Segment, range: std::ops::Range<usize>| {
            if segment.end.load(Ordering::Relaxed) <= range.start {
                sleep(Duration::from_millis(20));
            }
            segment.sync_pages(range)
        };
        let db = open_with_sync(dir.path(), Box::new(slow));
        let tree = db.tree("t").expect("open tree");
        for _ in 0..4 {
            (written..written + 8).for_each(|n| tree.put_synced(&u32::to_be_bytes(n), &VALUE).expect("written"));
            put(&tree, written + 8..written + 40);
            written += 40;
        }
    }
    assert_eq!(count(dir.path()), written as usize);
}

/// No write follows the last sync, so only the watermark written on close shows that the records were durable.
#[test]
fn bit_flip_in_synced_records_is_corruption_after_close() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = open(dir.path());
    put(&db.tree("t").expect("open tree"), 0..3);
    db.sync().expect("synced");
    drop(db);
    let flip_bit = |path: std::path::PathBuf| {
        let mut bytes = std::fs::read(&path).expect("read");
        let at = bytes.windows(VALUE.len()).position(|window| window == VALUE);
        at.map(|at| {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).expect("written");
        })
    };
    assert!(segment_files(dir.path()).into_iter().filter_map(flip_bit).count() > 0);
    let rejected = Db::open(dir.path()).map(drop);
    assert!(matches!(&rejected, Err(Error::Storage(error)) if error.is_corruption()), "{rejected:?}");
}
