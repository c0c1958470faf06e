//! Tests of the documented behavior of each call in the blocking API.

use super::harness::{new_db, open, small};
use ringkv_db::{Compression, Db, Durability, Error};
use ringkv_testbed::wait_until;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

fn number(n: u32) -> [u8; 4] {
    n.to_be_bytes()
}

#[test]
fn flushed_and_unflushed_writes_survive_reopening() {
    let (dir, db, tree) = new_db();
    for n in 0..1000 {
        tree.put(&number(n), &[n as u8; 100]).unwrap();
    }
    db.flush().unwrap();
    for n in 500..1500 {
        tree.put(&number(n), b"newer").unwrap();
    }
    tree.delete(&number(3)).unwrap();
    drop((tree, db));
    for _ in 0..2 {
        let db = open(&dir.path().join("db"));
        let tree = db.tree("t").unwrap();
        let value = |n: u32| tree.get(&number(n)).unwrap().map(|value| value.to_vec());
        assert_eq!(value(2), Some(vec![2; 100]));
        assert_eq!(value(3), None);
        assert_eq!(value(700), Some(b"newer".to_vec()));
        assert_eq!(value(1499), Some(b"newer".to_vec()));
        assert_eq!(value(1500), None);
        assert_eq!(tree.range(..).count(), 1499);
        assert_eq!(db.tree_names(), ["t"]);
    }
}

#[test]
fn trees_are_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    let a = db.tree("a").unwrap();
    let b = db.tree("b").unwrap();
    a.put(b"k", b"of a").unwrap();
    assert_eq!(b.get(b"k").unwrap(), None);
    b.put(b"k", b"of b").unwrap();
    assert_eq!(a.get(b"k").unwrap().as_deref(), Some(&b"of a"[..]));
    assert_eq!((a.range(..).count(), b.range(..).count()), (1, 1));
    assert_eq!(db.tree("a").unwrap().get(b"k").unwrap().as_deref(), Some(&b"of a"[..]));
}

#[test]
fn directory_is_locked_until_the_last_handle_is_dropped() {
    let (dir, db, tree) = new_db();
    let path = dir.path().join("db");
    assert!(matches!(Db::open(&path), Err(Error::InUse { .. })));
    drop(db);
    assert!(matches!(Db::open(&path), Err(Error::InUse { .. })), "a tree handle must keep the lock");
    drop(tree);
    Db::open(&path).unwrap();
}

#[test]
fn invalid_sizes_are_rejected_and_nothing_is_written() {
    let (dir, db, tree) = new_db();
    assert!(matches!(tree.put(b"", b"v"), Err(Error::InvalidSize { what: "key", bytes: 0, .. })));
    assert!(matches!(tree.put(&[1; 65_536], b"v"), Err(Error::InvalidSize { what: "key", .. })));
    assert!(matches!(tree.put(b"k", &vec![0; (16 << 20) + 1]), Err(Error::InvalidSize { what: "value", .. })));
    let mut batch = db.batch();
    batch.put(&tree, b"good", b"v");
    batch.put(&tree, b"", b"v");
    assert!(matches!(db.write(batch, Durability::Buffered), Err(Error::InvalidSize { what: "key", .. })));
    assert_eq!(tree.range(..).count(), 0);
    assert!(matches!(Db::builder().memtable_bytes(10).open(dir.path()), Err(Error::InvalidOption { .. })));
    // The maximum key and value sizes are accepted, even though they exceed the memtable size.
    tree.put(&[1; 65_535], &vec![9; 16 << 20]).unwrap();
    db.flush().unwrap();
    assert_eq!(tree.get(&[1; 65_535]).unwrap().unwrap().len(), 16 << 20);
}

#[test]
fn ranges_and_prefixes_iterate_in_both_directions() {
    let (_dir, db, tree) = new_db();
    for key in ["a", "ab", "abc", "b", "ba", "c"] {
        tree.put(key.as_bytes(), key.to_uppercase().as_bytes()).unwrap();
        if key == "abc" {
            db.flush().unwrap();
        }
    }
    let keys = |range: ringkv_db::Range| {
        range.map(|item| String::from_utf8(item.unwrap().0.to_vec()).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(keys(tree.range(..)), ["a", "ab", "abc", "b", "ba", "c"]);
    assert_eq!(keys(tree.range(..).reverse()), ["c", "ba", "b", "abc", "ab", "a"]);
    assert_eq!(keys(tree.range(&b"ab"[..]..&b"ba"[..])), ["ab", "abc", "b"]);
    assert_eq!(keys(tree.range(..=&b"abc"[..]).reverse()), ["abc", "ab", "a"]);
    assert_eq!(keys(tree.prefix(b"ab")), ["ab", "abc"]);
    assert_eq!(keys(tree.prefix(b"b").reverse()), ["ba", "b"]);
    assert_eq!(keys(tree.prefix(b"d")), Vec::<String>::new());
}

#[test]
fn snapshot_is_stable_across_overwrites_flushes_and_compactions() {
    let (_dir, db, tree) = new_db();
    for n in 0..2000 {
        tree.put(&number(n), b"old").unwrap();
    }
    let snapshot = db.snapshot();
    for round in 0..3 {
        for n in 0..2000 {
            if n % 3 == 0 { tree.delete(&number(n)).unwrap() } else { tree.put(&number(n), &[round; 500]).unwrap() }
        }
        tree.put(b"new", b"new").unwrap();
        if round > 0 {
            db.compact().unwrap();
        }
        assert_eq!(snapshot.get(&tree, b"new").unwrap(), None);
        for n in [0, 1, 999, 1998, 1999] {
            assert_eq!(snapshot.get(&tree, &number(n)).unwrap().as_deref(), Some(&b"old"[..]), "{n} in round {round}");
        }
        let all: Vec<_> = snapshot.range(&tree, ..).map(Result::unwrap).collect();
        assert_eq!(all.len(), 2000);
        assert!(all.iter().all(|(_, value)| value == "old"));
    }
    assert_eq!(tree.range(..).count(), 2000 - 667 + 1);
}

#[test]
fn expired_values_are_not_returned() {
    let (_dir, db, tree) = new_db();
    tree.put_with_ttl(b"gone", b"v", Duration::ZERO).unwrap();
    tree.put_with_ttl(b"stays", b"v", Duration::from_secs(3600)).unwrap();
    let check = || {
        assert_eq!(tree.get(b"gone").unwrap(), None);
        assert_eq!(tree.get(b"stays").unwrap().as_deref(), Some(&b"v"[..]));
        assert_eq!(tree.range(..).count(), 1);
        assert_eq!(db.snapshot().get(&tree, b"gone").unwrap(), None);
        assert_eq!(tree.get_many(&[b"gone".as_slice(), b"stays"]).unwrap()[0], None);
    };
    check();
    db.compact().unwrap();
    check();
    assert!(tree.compare_and_set(b"gone", None, Some(b"again")).unwrap());
    assert_eq!(tree.get(b"gone").unwrap().as_deref(), Some(&b"again"[..]));
}

#[test]
fn flushed_values_expire() {
    let (_dir, db, tree) = new_db();
    tree.put_with_ttl(b"going", b"v", Duration::from_millis(700)).unwrap();
    tree.put(b"stays", b"v").unwrap();
    // Flush well before the expiry, so that the value reaches a table.
    db.flush().unwrap();
    wait_until("the value expires", || tree.get(b"going").unwrap().is_none());
    let keys = |range: ringkv_db::Range| range.map(|entry| entry.unwrap().0.to_vec()).collect::<Vec<_>>();
    assert_eq!(keys(tree.range(..)), [b"stays"]);
    assert_eq!(keys(tree.range(..).reverse()), [b"stays"]);
    assert!(keys(tree.prefix(b"go")).is_empty());
}

#[test]
fn compare_and_set_and_counters() {
    let (_dir, db, tree) = new_db();
    assert!(!tree.compare_and_set(b"k", Some(b"x"), Some(b"y")).unwrap());
    assert!(tree.compare_and_set(b"k", None, Some(b"1")).unwrap());
    assert!(!tree.compare_and_set(b"k", None, Some(b"2")).unwrap());
    db.flush().unwrap();
    assert!(tree.compare_and_set(b"k", Some(b"1"), Some(b"2")).unwrap());
    assert!(tree.compare_and_set(b"k", Some(b"2"), None).unwrap());
    assert_eq!(tree.get(b"k").unwrap(), None);
    assert_eq!(tree.increment(b"n", 5).unwrap(), 5);
    db.flush().unwrap();
    assert_eq!(tree.increment(b"n", -7).unwrap(), -2);
    assert_eq!(tree.get(b"n").unwrap().as_deref(), Some(&(-2i64).to_le_bytes()[..]));
    tree.put(b"n", &i64::MAX.to_le_bytes()).unwrap();
    assert!(matches!(tree.increment(b"n", 1), Err(Error::NotACounter { .. })));
    tree.put(b"n", b"text").unwrap();
    assert!(matches!(tree.increment(b"n", 1), Err(Error::NotACounter { .. })));
}

#[test]
fn leases_and_counters_expire() {
    let (_dir, _db, tree) = new_db();
    let hour = Duration::from_secs(3600);
    let short = Duration::from_secs(2);
    assert!(tree.compare_and_set_with_ttl(b"lease", None, b"mine", short).unwrap());
    assert!(!tree.compare_and_set_with_ttl(b"other", Some(b"x"), b"y", hour).unwrap());
    assert!(tree.compare_and_set_with_ttl(b"other", None, b"mine", hour).unwrap());
    tree.put_with_ttl(b"hits", &0i64.to_le_bytes(), short).unwrap();
    tree.increment(b"hits", 1).unwrap();
    std::thread::sleep(short + Duration::from_millis(100));
    assert_eq!(tree.get(b"lease").unwrap(), None);
    assert!(!tree.compare_and_set_with_ttl(b"other", None, b"theirs", hour).unwrap());
    assert_eq!(tree.increment(b"hits", 1).unwrap(), 1, "an expired counter must restart from 0");
}

#[test]
fn checkpoint_is_an_independent_point_in_time_copy() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    let tree = db.tree("t").unwrap();
    let other = db.tree("other").unwrap();
    for n in 0..3000 {
        tree.put(&number(n), &[1; 200]).unwrap();
    }
    other.put(b"k", b"v").unwrap();
    let copy = dir.path().join("copy");
    db.checkpoint(copy.join("")).expect("a trailing slash must be accepted");
    assert!(db.checkpoint(&copy).is_err(), "an existing target must be rejected");
    let tables: Vec<_> = std::fs::read_dir(copy.join("tables")).unwrap().map(|table| table.unwrap()).collect();
    assert!(!tables.is_empty() && tables.iter().all(|table| table.metadata().unwrap().nlink() == 2), "not hard-linked");
    for n in 0..3000 {
        tree.put(&number(n), &[2; 200]).unwrap();
    }
    db.compact().unwrap();
    for _ in 0..2 {
        let copy = Db::open(&copy).unwrap();
        assert_eq!(copy.tree_names(), ["other", "t"]);
        let tree = copy.tree("t").unwrap();
        assert_eq!(tree.range(..).filter(|item| item.as_ref().unwrap().1[..] == [1; 200]).count(), 3000);
        assert_eq!(copy.tree("other").unwrap().get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
        tree.put(b"own", b"v").unwrap();
    }
    assert_eq!(tree.get(b"own").unwrap(), None);
    assert_eq!(tree.get(&number(5)).unwrap().as_deref(), Some(&[2; 200][..]));
}

/// Tombstones must trigger a compaction, even though they are much smaller than the values that they delete.
#[test]
fn deletes_reclaim_space() {
    let dir = tempfile::tempdir().unwrap();
    let db = small().compression(Compression::None).bottommost_compression(Compression::None).open(dir.path()).unwrap();
    let tree = db.tree("t").unwrap();
    (0..3000).for_each(|n| tree.put(&number(n), &[1; 1000]).unwrap());
    db.compact().unwrap();
    let before = db.stats().table_bytes;
    (0..2000).for_each(|n| tree.delete(&number(n)).unwrap());
    db.wait_for_compaction().unwrap();
    let left = db.stats().table_bytes;
    assert!(before > 3_000_000 && left < before * 4 / 10, "{left} of {before} bytes remain");
    assert_eq!(tree.range(..).count(), 1000);
}

#[test]
fn all_operations_work_on_an_empty_database() {
    let dir = tempfile::tempdir().unwrap();
    let db = open(&dir.path().join("db"));
    db.flush().unwrap();
    db.wait_for_compaction().unwrap();
    db.compact().unwrap();
    db.sync().unwrap();
    db.write(db.batch(), Durability::Synced).unwrap();
    db.checkpoint(dir.path().join("copy")).unwrap();
    assert_eq!(Db::open(dir.path().join("copy")).unwrap().tree_names(), Vec::<String>::new());
}

/// Writes and fully compacts each key range in `first`, then writes `last` and waits for compaction.
///
/// Returns the total table size and the bytes that compaction wrote after `first`. `last` is too small to trigger a
/// compaction while writes continue.
fn table_and_compacted_bytes(first: &[std::ops::Range<u32>], last: std::ops::Range<u32>) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let builder = Db::builder().memtable_bytes(8 << 20).compression(Compression::None);
    let db = builder.open(dir.path()).unwrap();
    let tree = db.tree("t").unwrap();
    let put = |numbers: std::ops::Range<u32>| {
        for n in numbers {
            tree.put(&number(n.wrapping_mul(2_654_435_761)), &[n as u8; 100]).unwrap();
        }
    };
    for numbers in first {
        put(numbers.clone());
        db.compact().unwrap();
    }
    let before = db.stats().compacted_bytes;
    put(last);
    db.wait_for_compaction().unwrap();
    let stats = db.stats();
    (stats.table_bytes, stats.compacted_bytes - before)
}

#[test]
#[ignore = "run by .ci/slow"]
fn wait_for_compaction_compacts_fully_unless_little_changed() {
    const KEYS: u32 = 40_000;
    const MORE: u32 = KEYS / 4;
    const LITTLE: u32 = KEYS / 25;
    let all = 0..KEYS;
    let (once, _) = table_and_compacted_bytes(&[], all.clone());
    let (again, _) = table_and_compacted_bytes(&[all.clone(), all.clone()], 0..MORE);
    assert!(again * 100 <= once * 107, "tables have {again} bytes, but {once} without overwrites");
    let (more, compacted) = table_and_compacted_bytes(std::slice::from_ref(&all), KEYS..KEYS + MORE);
    assert!(compacted * 100 >= more * 95, "only {compacted} of {more} bytes were compacted with 20% new data");
    for little in [0..LITTLE, KEYS..KEYS + LITTLE] {
        let (bytes, compacted) = table_and_compacted_bytes(std::slice::from_ref(&all), little);
        assert_eq!(compacted, 0, "4% new data in {bytes} bytes must not trigger a compaction");
    }
}
