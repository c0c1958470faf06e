//! Tests of full compaction, oversized memtables and deferred compaction.

use super::new_db;
use crate::Durability;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::thread::sleep;
use std::time::Duration;

/// The keys are spread over the whole key space, so every concurrent flush overlaps all existing tables.
#[test]
fn full_compaction_finishes_under_concurrent_writes() {
    let (_dir, db, tree) = new_db();
    let put = |number: u32| tree.put(&number.wrapping_mul(0x9e37_79b1).to_be_bytes(), &[7; 500]).expect("written");
    (0..8_000).for_each(put);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        // The writer overwrites the same keys, so a slow disk does not make the compactions larger. It gives up after
        // far more flushes than the calls need.
        let writer = scope.spawn(|| {
            let may_write = |_: &u32| !stop.load(Ordering::Relaxed) && db.stats().flushes < 3_000;
            (0..8_000).cycle().take_while(may_write).for_each(put);
            stop.load(Ordering::Relaxed)
        });
        let compacted = db.compact().and_then(|()| db.wait_for_compaction());
        stop.store(true, Ordering::Relaxed);
        compacted.expect("compacted");
        assert!(writer.join().expect("no panic"), "compaction finished only after the writes had stopped");
    });
    db.compact().expect("compacted");
    assert_eq!(db.stats().runs_max, 1, "without concurrent writes, one run remains");
}

/// A memtable sized for a large batch of small records has spare capacity, but must still count as full.
#[test]
fn oversized_memtable_is_rotated_by_the_next_write() {
    let (_dir, db, tree) = new_db();
    let mut batch = db.batch();
    (0..40_000_u32).for_each(|key| batch.put(&tree, &key.to_be_bytes(), b""));
    db.write(batch, Durability::Buffered).expect("written");
    tree.put(b"one more", b"").expect("written");
    let active = db.core().super_version.load().active.bytes();
    assert!(active < 1000, "the active memtable holds {active} bytes");
}

/// Compaction is deferred during a load that starts right after the open, and catches up by itself afterwards.
#[test]
fn deferred_compaction_runs_after_a_bulk_load() {
    let load = |_| {
        let (dir, db, tree) = new_db();
        let put = |number: u32| tree.put(&number.wrapping_mul(0x9e37_79b1).to_be_bytes(), &[7; 500]).expect("written");
        (0..30_000).for_each(put);
        let runs = db.stats().runs_max;
        (runs > 30).then_some((dir, db))
    };
    // A machine stall of 1 s looks like the end of the load, so allow several attempts.
    let (_dir, db) = (0..5).find_map(load).expect("compaction is deferred during the load");
    // Wait at most 20 s, which is well before the idle full compaction would start.
    let finished = (0..2_000).any(|_| {
        sleep(Duration::from_millis(10));
        db.stats().runs_max <= 8
    });
    assert!(finished, "{:?}", db.stats());
}
