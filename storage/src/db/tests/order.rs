//! Who sees what, and which of two writes counts.

use super::stall;
use crate::db::background::sleep;
use crate::db::journal::Op;
use crate::db::super_version::SuperVersion;
use crate::db::tree::NewValue;
use crate::db::{Db, Durability, Replay};
use crate::key::{NEVER_MS, Value};
use crate::memtable::concurrent::{ConcurrentMemtable, MemtableMemory};
use crate::tree::LookupKey;
use ringkv_wire::ids::KeyspaceId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

fn open(dir: &TempDir) -> Db {
    Db::builder().memtable_bytes(1 << 20).cache_bytes(1 << 20).open(dir.path()).expect("opened")
}

/// Where a write is when another one looks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteStage {
    InMemtable,
    BeingFlushed,
    Flushed,
}

/// Somebody else writes the key between the look at it and the write.
#[test]
fn update_retries_after_a_concurrent_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let tree = db.tree("t").expect("a tree");
    for stage in [WriteStage::InMemtable, WriteStage::BeingFlushed, WriteStage::Flushed] {
        let _resume = (stage == WriteStage::BeingFlushed).then(|| stall(&db));
        let mut attempts = 0;
        let change = |found: Option<&Value>| {
            attempts += 1;
            if attempts == 1 {
                tree.put(b"k", b"somebody's")?;
                match stage {
                    WriteStage::InMemtable => {}
                    WriteStage::BeingFlushed => db.rotate_memtable()?,
                    WriteStage::Flushed => db.flush()?,
                }
            } else {
                assert_eq!(found.map(|found| &found.value[..]), Some(&b"somebody's"[..]));
            }
            Ok(Some(NewValue { value: Some(bytes::Bytes::from_static(b"mine")), expiry_ms: NEVER_MS }))
        };
        tree.update(b"k", change).expect("written");
        assert_eq!(attempts, 2, "{stage:?}");
        assert_eq!(tree.get(b"k").expect("read").as_deref(), Some(&b"mine"[..]));
        let frozen = db.core().super_version.load().frozen.len();
        assert_eq!(frozen > 0, stage == WriteStage::BeingFlushed, "{stage:?}: {frozen} memtables are being flushed");
    }
}

/// What was visible when a moment began is in it, while memtables change all the time: else a compare-and-set would be made of what was
/// there before.
#[test]
fn read_view_contains_every_visible_write() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let (tree, core) = (db.tree("t").expect("a tree"), db.core());
    tree.put(b"k", b"v").expect("written");
    let key = LookupKey::new(tree.keyspace(), b"k");
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..20_000 {
                {
                    let mut writer = core.writer();
                    let (memtable, memtable_writer) = ConcurrentMemtable::new(MemtableMemory::new(4096), 1);
                    writer.memtable_writer = memtable_writer;
                    core.super_version.rcu(|view| SuperVersion {
                        active: memtable.clone(),
                        frozen: vec![view.active.clone()],
                        ..(**view).clone()
                    });
                }
                tree.put(b"k", b"v").expect("written");
            }
            done.store(true, Ordering::Release);
        });
        while !done.load(Ordering::Acquire) {
            let (view, version) = core.read_view();
            let newest = view.get(&core.cache, key, u64::MAX).expect("read").expect("written").version;
            assert!(newest >= version, "a moment at {version} knows {newest} writes");
        }
    });
}

/// A reader looks at what is visible, sleeps while a batch is written and flushed, and finds the memtable still beside the tables that
/// were made of it, as it is when a merge ends before the flush.
#[test]
fn read_view_sees_batches_atomically() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let (tree, core) = (db.tree("t").expect("a tree"), db.core());
    tree.put(b"x", b"old").expect("written");
    let visible_before = core.visible_seq.load(Ordering::Acquire);
    let mut batch = db.batch();
    [b"x", b"y"].into_iter().for_each(|key| batch.put(&tree, key, b"new"));
    db.write(batch, Durability::Buffered).expect("written");
    let memtable = core.super_version.load().active.clone();
    db.flush().expect("flushed");
    core.super_version.rcu(|view| SuperVersion { frozen: vec![memtable.clone()], ..(**view).clone() });
    core.visible_seq.store(visible_before, Ordering::Release);
    let found = tree.get_many(&[b"x", b"y"]).expect("read");
    assert_eq!(found[0], found[1]);
}

/// Of several memtables read from the log, the last one has the last word, also of an earlier moment.
#[test]
fn newest_replayed_write_wins() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = open(&dir);
    let core = db.core();
    let (mut replay, tables) = (Replay::new(&core.options), core.super_version.load().tables.clone());
    let keyspace = KeyspaceId(16);
    let value = |seq: u64| vec![seq as u8; 1000];
    let last = (1..).find(|&seq| {
        let op = Op { keyspace, key: b"k", value: Some(&value(seq)), expiry_ms: NEVER_MS };
        replay.apply(seq, &op).expect("applied");
        replay.frozen.len() == 3 && replay.writer.memtable().entries() > 0
    });
    let (view, last) = (replay.super_version(tables), last.expect("memtables are full some time"));
    for seq in 1..=last {
        let found = view.get(&core.cache, LookupKey::new(keyspace, b"k"), seq).expect("read").expect("written");
        assert!(found.version == seq && found.value[..] == value(seq), "at {seq} of {last}: {}", found.version);
    }
}

/// What an opening makes several memtables of, it flushes in their order. Each key's writes are in two of them or more.
#[test]
fn newest_replayed_write_wins_after_flush() {
    let dir = tempfile::tempdir().expect("a directory");
    let value = |n: u32| [n.to_le_bytes().as_slice(), &[7; 1000]].concat();
    let tree = Db::open(dir.path()).expect("opened").tree("t").expect("a tree");
    (0..2400).for_each(|n| tree.put(&[(n / 600) as u8], &value(n)).expect("written"));
    drop(tree);
    let db = open(&dir);
    let tree = db.tree("t").expect("a tree");
    for compacts in [false, true] {
        if compacts { db.compact() } else { db.flush() }.expect("flushed");
        for key in 0..4u32 {
            let found = tree.get(&[key as u8]).expect("read");
            assert!(found.as_deref() == Some(&value(key * 600 + 599)[..]), "key {key}, compacted: {compacts}");
        }
    }
    assert!(db.stats().flushes > 5, "{} flushes", db.stats().flushes);
}

/// Others may have seen that it is gone, and gone on.
#[test]
fn lease_that_expires_during_renewal_stays_expired() {
    let dir = tempfile::tempdir().expect("a directory");
    let db = Db::open(dir.path()).expect("opened");
    let tree = db.tree("t").expect("a tree");
    tree.put_with_ttl(b"lease", b"mine", Duration::from_millis(300)).expect("written");
    let writer_lock = db.core().writer();
    thread::scope(|scope| {
        let renewal =
            scope.spawn(|| tree.compare_and_set_with_ttl(b"lease", Some(b"mine"), b"mine", Duration::from_secs(60)));
        while tree.get(b"lease").expect("read").is_some() {
            sleep(Duration::from_millis(10));
        }
        drop(writer_lock);
        assert!(!renewal.join().expect("no panic").expect("answered"));
    });
    assert_eq!(tree.get(b"lease").expect("read"), None);
}
