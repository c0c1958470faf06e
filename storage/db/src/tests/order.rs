//! Tests of write ordering and read visibility.

use super::{new_db, open, stall};
use crate::journal::Op;
use crate::super_version::SuperVersion;
use crate::tree::NewValue;
use crate::{Db, Durability, Replay};
use ringkv_storage::internals::{ConcurrentMemtable, MemtableMemory};
use ringkv_storage::key::{NEVER_MS, Value};
use ringkv_storage::tree::LookupKey;
use ringkv_testbed::wait_until;
use ringkv_wire::ids::KeyspaceId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The location of the conflicting write when the precondition is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteStage {
    InMemtable,
    BeingFlushed,
    Flushed,
}

/// Another write changes the key between the update's read and its write.
#[test]
fn update_retries_after_a_concurrent_write() {
    let (_dir, db, tree) = new_db();
    for stage in [WriteStage::InMemtable, WriteStage::BeingFlushed, WriteStage::Flushed] {
        let _resume = (stage == WriteStage::BeingFlushed).then(|| stall(&db));
        let mut attempts = 0;
        let change = |found: Option<&Value>| {
            attempts += 1;
            if attempts == 1 {
                tree.put(b"k", b"concurrent")?;
                match stage {
                    WriteStage::InMemtable => {}
                    WriteStage::BeingFlushed => db.rotate_memtable()?,
                    WriteStage::Flushed => db.flush()?,
                }
            } else {
                assert_eq!(found.map(|found| &found.value[..]), Some(&b"concurrent"[..]));
            }
            Ok(Some(NewValue { value: Some(bytes::Bytes::from_static(b"mine")), expiry_ms: NEVER_MS }))
        };
        tree.update(b"k", change).expect("written");
        assert_eq!(attempts, 2, "{stage:?}");
        assert_eq!(tree.get(b"k").expect("read").as_deref(), Some(&b"mine"[..]));
        let frozen = db.core().super_version.load().frozen.len();
        assert_eq!(frozen > 0, stage == WriteStage::BeingFlushed, "{stage:?}: {frozen} frozen memtables");
    }
}

/// A read view must hold every write up to its sequence number, even while memtables rotate constantly. Otherwise a
/// compare-and-set could act on a stale value.
#[test]
fn read_view_contains_every_visible_write() {
    let (_dir, db, tree) = new_db();
    let core = db.core();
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
            assert!(newest >= version, "the view at {version} only has writes up to {newest}");
        }
    });
}

/// Simulates a reader that loads the visible sequence number and is then suspended while a batch is written and
/// flushed. It finds the memtable still listed next to its own tables, as happens when a compaction publishes before
/// the flush does.
#[test]
fn read_view_sees_batches_atomically() {
    let (_dir, db, tree) = new_db();
    let core = db.core();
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

/// With several replayed memtables, a read at any sequence number returns the newest write up to that number.
#[test]
fn newest_replayed_write_wins() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = open(&dir);
    let core = db.core();
    let mut replay = Replay::new(&core.options);
    let tables = core.super_version.load().tables.clone();
    let keyspace = KeyspaceId(16);
    let value = |seq: u64| vec![seq as u8; 1000];
    let last = (1..).find(|&seq| {
        let op = Op { keyspace, key: b"k", value: Some(&value(seq)), expiry_ms: NEVER_MS };
        replay.apply(seq, &op).expect("applied");
        replay.frozen.len() == 3 && replay.writer.memtable().entries() > 0
    });
    let view = replay.super_version(tables);
    let last = last.expect("the memtables eventually fill");
    for seq in 1..=last {
        let found = view.get(&core.cache, LookupKey::new(keyspace, b"k"), seq).expect("read").expect("written");
        assert!(found.version == seq && found.value[..] == value(seq), "at {seq} of {last}: {}", found.version);
    }
}

/// Replayed memtables must be flushed in order. Each key's writes span at least 2 of them.
#[test]
fn newest_replayed_write_wins_after_flush() {
    let dir = tempfile::tempdir().expect("temp dir");
    let value = |n: u32| [n.to_le_bytes().as_slice(), &[7; 1000]].concat();
    let tree = Db::open(dir.path()).expect("opened").tree("t").expect("open tree");
    (0..2400).for_each(|n| tree.put(&[(n / 600) as u8], &value(n)).expect("written"));
    drop(tree);
    let db = open(&dir);
    let tree = db.tree("t").expect("open tree");
    for compacts in [false, true] {
        if compacts { db.compact() } else { db.flush() }.expect("flushed");
        for key in 0..4u32 {
            let found = tree.get(&[key as u8]).expect("read");
            assert!(found.as_deref() == Some(&value(key * 600 + 599)[..]), "key {key}, compacted: {compacts}");
        }
    }
    assert!(db.stats().flushes > 5, "{} flushes", db.stats().flushes);
}

/// Other readers may already have seen the lease as expired and acted on that.
#[test]
fn lease_that_expires_during_renewal_stays_expired() {
    let dir = tempfile::tempdir().expect("temp dir");
    let db = Db::open(dir.path()).expect("opened");
    let tree = db.tree("t").expect("open tree");
    tree.put_with_ttl(b"lease", b"mine", Duration::from_millis(300)).expect("written");
    let writer_lock = db.core().writer();
    thread::scope(|scope| {
        let renewal =
            scope.spawn(|| tree.compare_and_set_with_ttl(b"lease", Some(b"mine"), b"mine", Duration::from_secs(60)));
        wait_until("the lease expires", || tree.get(b"lease").expect("read").is_none());
        drop(writer_lock);
        assert!(!renewal.join().expect("no panic").expect("no error"));
    });
    assert_eq!(tree.get(b"lease").expect("read"), None);
}
