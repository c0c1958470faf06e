//! Tests that deleted, overwritten and expired data costs neither space nor scan time for long.

use ringkv_db::{Db, Tree};
use ringkv_testbed::files_under;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
/// The most that an idle journal keeps.
const JOURNAL_BYTES: u64 = MIB / 2;
const DAY: Duration = Duration::from_secs(86_400);

/// Opens a database whose tables are not compressed, so that their size follows from the values.
fn open(dir: &Path, memtable_bytes: usize) -> (Db, Tree) {
    let builder = Db::builder().memtable_bytes(memtable_bytes).compression(ringkv_db::Compression::None);
    let db = builder.open(dir).unwrap();
    let tree = db.tree("t").unwrap();
    (db, tree)
}

fn key(number: u64) -> [u8; 8] {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

/// Returns the total size of the files in `dir` and its subdirectories.
fn dir_bytes(dir: &Path) -> u64 {
    files_under(dir).values().map(|file| file.len()).sum()
}

#[track_caller]
fn wait_until(db: &Db, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < Duration::from_secs(300), "{:?}", db.stats());
        sleep(Duration::from_millis(20));
    }
}

/// The databases are idle at the same time, because each needs 20 s to notice.
#[test]
#[ignore = "run by .ci/slow"]
fn idle_database_returns_its_space() {
    let prepare = |case: usize| {
        let dir = tempfile::tempdir().unwrap();
        let (db, tree) = open(dir.path(), 16 << 20);
        for number in 0..1_200 {
            let ttl = if case == 2 && number % 4 == 0 { Duration::from_secs(5) } else { DAY };
            tree.put_with_ttl(&key(number), &[7; 10_000], ttl).unwrap();
        }
        db.compact().unwrap();
        let snapshot = db.snapshot();
        match case {
            0 => (0..1_200).for_each(|number| tree.delete(&key(number)).unwrap()),
            1 => (0..1_200).for_each(|number| tree.put(&key(number), b"small").unwrap()),
            _ => {}
        }
        drop((snapshot, tree, db));
        (open(dir.path(), 16 << 20).0, dir)
    };
    let restarted = [0, 1, 2].map(prepare);

    let dir = tempfile::tempdir().unwrap();
    let (db, tree) = open(dir.path(), 16 << 20);
    (0..2_000).for_each(|number| tree.put(&key(number), &[7; 10_000]).unwrap());
    db.flush().unwrap();
    let snapshot = db.snapshot();
    (0..2_000).for_each(|number| tree.delete(&key(number)).unwrap());
    wait_until(&db, || db.stats().table_bytes < MIB);
    assert_eq!(snapshot.range(&tree, ..).count(), 2_000);
    drop(snapshot);
    wait_until(&db, || dir_bytes(dir.path()) < JOURNAL_BYTES + MIB);
    tree.put_synced(b"after the journal has shrunk", b"v").unwrap();
    drop((tree, db));
    assert_eq!(open(dir.path(), 16 << 20).1.range(..).count(), 1);

    for ((db, dir), bytes_max) in restarted.iter().zip([MIB, MIB, 11 * MIB]) {
        wait_until(db, || dir_bytes(dir.path()) < JOURNAL_BYTES + bytes_max);
    }
}

#[test]
fn compact_removes_expired_values_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let (db, tree) = open(dir.path(), 16 << 20);
    (0..800).for_each(|number| tree.put(&key(number), &[7; 1_000]).unwrap());
    (800..1_000).for_each(|number| tree.put_with_ttl(&key(number), &[7; 1_000], Duration::from_secs(1)).unwrap());
    db.compact().unwrap();
    wait_until(&db, || tree.get(&key(999)).unwrap().is_none());
    db.compact().unwrap();
    assert!(db.stats().table_bytes < 900_000, "{:?}", db.stats());
}

#[test]
fn scans_make_a_queue_cheap_again() {
    let dir = tempfile::tempdir().unwrap();
    let (db, tree) = open(dir.path(), 64 << 20);
    let put = |job: u64| tree.put(&job.to_be_bytes(), &[7; 100]).unwrap();
    (0..100).for_each(put);
    for job in 0..20_000_u64 {
        put(job + 100);
        tree.delete(&job.to_be_bytes()).unwrap();
    }
    let mut job = 20_000_u64;
    let mut pop = || {
        let before = db.stats().skipped_entries;
        put(job + 100);
        let (first, _) = tree.range(..).next().unwrap().unwrap();
        assert_eq!(first[..], job.to_be_bytes());
        tree.delete(&first).unwrap();
        job += 1;
        db.stats().skipped_entries - before
    };
    assert!(pop() > 19_000 || db.stats().flushes > 0);
    // The database is not idle and its memtable is far from full, so the scans cause the flush.
    wait_until(&db, || pop() < 1_000);
}
