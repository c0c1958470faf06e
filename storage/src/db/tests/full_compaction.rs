//! Merging all there is, and what comes in between.

use crate::db::background::sleep;
use crate::db::{Db, Durability};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

/// Little memory: each of the memtables is soon full.
fn open(dir: &tempfile::TempDir) -> Db {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20).open(dir.path()).expect("opened")
}

/// Keys all over the tree: what is flushed meanwhile lies above all of it.
#[test]
fn full_compaction_finishes_under_concurrent_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let tree = db.tree("t").expect("a tree");
    let put = |number: u32| tree.put(&number.wrapping_mul(0x9e37_79b1).to_be_bytes(), &[7; 500]).expect("written");
    (0..8_000).for_each(put);
    let (stop, (done, is_done)) = (AtomicBool::new(false), channel());
    thread::scope(|scope| {
        scope.spawn(|| (8_000..).take_while(|_| !stop.load(Ordering::Relaxed)).for_each(put));
        scope.spawn(|| drop(done.send((db.compact(), db.wait_for_compaction()))));
        let finished = is_done.recv_timeout(Duration::from_secs(120));
        stop.store(true, Ordering::Relaxed);
        let (compacted, waited) = finished.expect("it comes to an end though nobody stops writing");
        compacted.and(waited).expect("merged");
    });
    db.compact().expect("merged");
    assert_eq!(db.stats().runs_max, 1, "nobody writes: all is merged");
}

/// A memtable made for a large batch of small records has room for many more, and is yet as full as any.
#[test]
fn oversized_memtable_is_rotated_by_the_next_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let tree = db.tree("t").expect("a tree");
    let mut batch = db.batch();
    (0..40_000_u32).for_each(|key| batch.put(&tree, &key.to_be_bytes(), b""));
    db.write(batch, Durability::Buffered).expect("written");
    tree.put(b"one more", b"").expect("written");
    let active = db.core().super_version.load().active.bytes();
    assert!(active < 1000, "{active} bytes are written on to");
}

/// Merges wait while it goes on, from the opening on: what it piled up is not left to whoever reads next.
#[test]
fn deferred_compaction_runs_after_a_bulk_load() {
    let load = |_| {
        let dir = tempfile::tempdir().expect("a directory");
        let db = open(&dir);
        let tree = db.tree("t").expect("a tree");
        let put = |number: u32| tree.put(&number.wrapping_mul(0x9e37_79b1).to_be_bytes(), &[7; 500]).expect("written");
        (0..30_000).for_each(put);
        let runs = db.stats().runs_max;
        (runs > 30).then_some((dir, db))
    };
    // A machine that stands still for a second looks as the end of a load.
    let (_dir, db) = (0..5).find_map(load).expect("merged as it went on");
    // In less than 20 s: well before what is left alone is merged wholly.
    let finished = (0..2_000).any(|_| {
        sleep(Duration::from_millis(10));
        db.stats().runs_max <= 8
    });
    assert!(finished, "{:?}", db.stats());
}
