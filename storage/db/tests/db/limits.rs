//! Tests of extreme and invalid options, sizes and bounds, and of failed opens.

use super::child::ChildProcess;
use super::harness::{new_db, open};
use ringkv_db::{Db, Durability, Error};
use std::ops::Bound;

const MIB: usize = 1 << 20;

#[test]
fn out_of_range_options_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let assert_rejected = |builder: ringkv_db::Builder| {
        assert!(matches!(builder.open(dir.path()), Err(Error::InvalidOption { .. })));
    };
    for bytes in [0, MIB - 1, (64 << 30) + 1, usize::MAX] {
        assert_rejected(Db::builder().memtable_bytes(bytes));
    }
    for bytes in [0, MIB - 1, (1 << 40) + 1, usize::MAX] {
        assert_rejected(Db::builder().cache_bytes(bytes));
    }
    for bytes in [0, 511, 32_769, usize::MAX] {
        assert_rejected(Db::builder().block_bytes(bytes));
    }
}

#[test]
fn huge_memtables_are_allocated_lazily() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::builder().memtable_bytes(8 << 30).cache_bytes(1 << 40).open(dir.path()).unwrap();
    let tree = db.tree("t").unwrap();
    tree.put(b"k", b"v").unwrap();
    db.flush().unwrap();
    assert_eq!(tree.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
}

#[test]
fn reads_accept_any_keys_and_bounds() {
    let (_dir, db, tree) = new_db();
    tree.put(b"k", b"v").unwrap();
    let long = vec![0x6b; 100_000];
    for _ in 0..2 {
        for key in [&b""[..], &long, &[0xff; 65_536]] {
            assert_eq!(tree.get(key).unwrap(), None);
            assert_eq!(tree.get_many(&[key, b"k"]).unwrap(), [None, Some(bytes::Bytes::from_static(b"v"))]);
            assert_eq!(tree.range(key..key).count(), 0);
            assert_eq!(tree.range(key..).chain(tree.range(..key).reverse()).count(), 1);
            assert_eq!(tree.prefix(key).count(), usize::from(key.is_empty()));
            assert!(tree.increment(key, 1).is_err());
        }
        assert_eq!(tree.range(&b"z"[..]..&b"a"[..]).count(), 0, "an inverted range must be empty");
        assert_eq!(tree.range(&b"z"[..]..&b"a"[..]).reverse().count(), 0);
        let nothing = (Bound::Excluded(&b"k"[..]), Bound::Excluded(&b"k"[..]));
        assert_eq!(tree.range(nothing).count() + tree.range(nothing).reverse().count(), 0);
        db.compact().unwrap();
    }
}

#[test]
fn batch_above_the_journal_limit_is_rejected() {
    let (_dir, db, tree) = new_db();
    let mut batch = db.batch();
    let value = vec![7; 16 * MIB];
    for n in 0..64u8 {
        batch.put(&tree, &[n], &value);
    }
    assert!(matches!(db.write(batch, Durability::Buffered), Err(Error::InvalidSize { what: "batch", .. })));
    assert_eq!(tree.range(..).count(), 0);
    tree.put(b"k", b"v").unwrap();
}

/// An oversized write directly after a flush leaves the preceding memtable empty, both live and during replay.
#[test]
fn oversized_write_gets_its_own_memtable() {
    let dir = tempfile::tempdir().unwrap();
    let value = |n: u8| vec![n; 2 * MIB];
    {
        let db = open(&dir.path().join("db"));
        let tree = db.tree("t").unwrap();
        db.flush().unwrap();
        tree.put(&[0], &value(0)).unwrap();
        db.flush().unwrap();
        let mut batch = db.batch();
        (1..20).for_each(|n| batch.put(&tree, &[n], &value(n)));
        db.write(batch, Durability::Buffered).unwrap();
    }
    for _ in 0..3 {
        let db = open(&dir.path().join("db"));
        let tree = db.tree("t").unwrap();
        for (n, item) in (0..20).zip(tree.range(..)) {
            assert!(item.unwrap() == (vec![n].into(), value(n).into()), "{n}");
        }
        assert_eq!(tree.range(..).count(), 20);
    }
}

/// Writes larger than the whole memtable budget are subject to backpressure, like small writes.
#[test]
fn large_batches_do_not_pile_up_in_memory() {
    let (_dir, db, tree) = new_db();
    let mut peak = 0;
    for n in 0..60u8 {
        tree.put(&[n], &vec![n; 4 * MIB]).unwrap();
        peak = peak.max(db.stats().memtable_bytes);
    }
    assert!(peak < 4 * 4 * MIB, "{peak} bytes");
}

/// If replay creates more memtables than the limit allows, their memory is freed after they are flushed.
#[test]
fn replaying_a_long_journal_releases_its_memory() {
    let dir = tempfile::tempdir().unwrap();
    {
        let db = Db::builder().memtable_bytes(64 * MIB).open(dir.path().join("db")).unwrap();
        let tree = db.tree("t").unwrap();
        (0..8000u32).for_each(|n| tree.put(&n.to_be_bytes(), &[n as u8; 1000]).unwrap());
    }
    let db = open(&dir.path().join("db"));
    db.flush().unwrap();
    let stats = db.stats();
    assert!(stats.flushes > 10, "{} flushes", stats.flushes);
    assert!(stats.spare_bytes < MIB, "{} spare bytes were not freed", stats.spare_bytes);
    let tree = db.tree("t").unwrap();
    assert_eq!(tree.range(..).count(), 8000);
    assert_eq!(tree.get(&7u32.to_be_bytes()).unwrap().unwrap()[..], [7; 1000]);
}

#[test]
fn failed_open_leaves_no_files_open() {
    let dir = tempfile::tempdir().unwrap();
    let db_dir = dir.path().join("db");
    {
        let tree = open(&dir.path().join("db")).tree("t").unwrap();
        tree.put(b"k", b"v").unwrap();
    }
    // Corruption that no power loss can cause: first overwrite all journal segment headers, then `CURRENT`.
    for file in std::fs::read_dir(db_dir.join("log")).unwrap() {
        std::fs::write(file.unwrap().path(), [1; 8192]).unwrap();
    }
    ChildProcess::start("failing-opens", &db_dir, &dir.path().join("counters")).join();
    std::fs::write(db_dir.join("CURRENT"), [1; 100]).unwrap();
    ChildProcess::start("failing-opens", &db_dir, &dir.path().join("counters")).join();
}
