//! Tests of concurrent use from multiple threads.

use super::harness::{new_db, open};
use ringkv_db::{Db, Durability};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Readers see each batch atomically, and their reads are monotonic.
#[test]
#[ignore = "run by .ci/slow"]
fn readers_see_whole_batches_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(dir.path());
    let a = db.tree("a").unwrap();
    let b = db.tree("b").unwrap();
    let done = AtomicBool::new(false);
    let number = |value: Option<bytes::Bytes>| value.map_or(0, |v| u64::from_le_bytes(v[..8].try_into().unwrap()));
    thread::scope(|scope| {
        let readers: Vec<_> = (0..3)
            .map(|reader| {
                let db = &db;
                let a = &a;
                let b = &b;
                let done = &done;
                scope.spawn(move || {
                    let mut last = 0;
                    let mut reads = 0u64;
                    while !done.load(Ordering::Relaxed) || reads == 0 {
                        reads += 1;
                        let (x, y) = match reader {
                            0 => {
                                let snapshot = db.snapshot();
                                let y = number(snapshot.get(b, b"k").unwrap());
                                let x = number(snapshot.get(a, b"k").unwrap());
                                assert_eq!(x, y, "the snapshot holds a partial batch");
                                (x, y)
                            }
                            // The second read may see a newer batch than the first, but never an older one.
                            1 => (number(a.get(b"k").unwrap()), number(b.get(b"k").unwrap())),
                            _ => {
                                let all: Vec<_> = a.range(..).map(|item| item.unwrap()).collect();
                                let x = number(all.last().map(|(_, value)| value.clone()));
                                (x, x)
                            }
                        };
                        assert!(x <= y && last <= x, "non-monotonic reads: {last}, then {x} and {y}");
                        last = y;
                    }
                    reads
                })
            })
            .collect();
        for n in 1..=20_000u64 {
            let mut batch = db.batch();
            let value = [n.to_le_bytes().as_slice(), &[0; 300]].concat();
            batch.put(&a, b"k", &value);
            // The extra puts widen the window in which a reader could see a partial batch.
            (0..20u8).for_each(|n| batch.put(&b, &[n], b""));
            batch.put(&b, b"k", &value);
            db.write(batch, Durability::Buffered).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        for reader in readers {
            assert!(reader.join().unwrap() > 0);
        }
    });
    assert!(db.stats().flushes > 0, "memtables were too large for this test: {:?}", db.stats());
}

/// No put and no counter increment of concurrent writers is lost.
#[test]
fn writers_do_not_lose_each_others_writes() {
    let (dir, db, tree) = new_db();
    thread::scope(|scope| {
        for writer in 0..4u32 {
            let db = &db;
            let tree = &tree;
            scope.spawn(move || {
                for n in 0..3000u32 {
                    let key = (writer * 10_000 + n).to_be_bytes();
                    match n % 100 {
                        0 => tree.put_synced(&key, &[1; 200]).unwrap(),
                        1 => db.sync().unwrap(),
                        _ => tree.put(&key, &[1; 200]).unwrap(),
                    }
                    tree.increment(b"count", 1).unwrap();
                }
            });
        }
    });
    for _ in 0..2 {
        assert_eq!(tree.get(b"count").unwrap().as_deref(), Some(&12_000i64.to_le_bytes()[..]));
        assert_eq!(tree.range(..).count(), 4 * (3000 - 30) + 1);
        db.compact().unwrap();
    }
    drop((tree, db));
    let tree = open(&dir.path().join("db")).tree("t").unwrap();
    assert_eq!(tree.range(..).count(), 4 * (3000 - 30) + 1);
    assert_eq!(tree.get(b"count").unwrap().as_deref(), Some(&12_000i64.to_le_bytes()[..]));
}

/// Between `fork` and `exec`, a child spawned by another thread shares all open files, including the lock file.
#[test]
fn reopening_succeeds_while_child_processes_are_spawned() {
    let dir = tempfile::tempdir().unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                std::process::Command::new("true").status().unwrap();
            }
        });
        let opened: Vec<bool> = (0..30).map(|_| Db::open(dir.path()).is_ok()).collect();
        done.store(true, Ordering::Relaxed);
        assert!(opened.iter().all(|opened| *opened), "{opened:?}");
    });
}
