//! Tests of disk errors, cancellation, concurrency and extreme sizes in a running engine.

use crate::harness::{
    CachedLookup, DIR, Replica, SHARD, check_gets, flush_point, get_cached, scan_all, session_records, table_files,
};
use bytes::Bytes;
use ringkv_storage::disk::fault::testing::Tasks;
use ringkv_storage::disk::fault::{Fault, FaultDisk, Injection, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::cell::Cell;
use std::pin::pin;
use std::task::{Context, Waker};

fn replica_with_tables(tables: u8) -> Replica {
    let mut replica = Replica::new(FaultDisk::new(8));
    for round in 0..tables {
        for key in 0..50u8 {
            replica.write(1, &[key, round % 3], Some(&[round; 70]));
        }
        replica.flush().expect("flush failed");
    }
    replica
}

#[test]
fn unreadable_block_fails_compaction_without_a_retry_loop() {
    let mut replica = replica_with_tables(5);
    let oldest = table_files(&replica.disk).remove(0);
    replica.reopen(replica.disk.live_handle()).unwrap();
    assert!(replica.tree.compactor().needs_compaction());
    replica.disk.set_bad_range(&oldest, 0..512);
    let error = block_on(replica.tree.compact_fully()).unwrap_err();
    assert!(
        matches!(error, StorageError::Disk(DiskError::Io { offset: Some(0), .. })) && error.is_corruption(),
        "{error}"
    );
    assert_eq!(replica.tree.levels().table_count(), 5, "a failed compaction must change nothing");
    assert!(replica.tree.compactor().needs_compaction(), "the 4 tables above the corrupt one exceed runs_max");
    block_on(replica.tree.compact_fully()).unwrap();
    assert_eq!(replica.tree.levels().table_count(), 2);
    assert!(!replica.tree.compactor().needs_compaction());
    block_on(replica.tree.compact_fully()).unwrap();
    assert_eq!(replica.tree.levels().table_count(), 2, "a repeated compaction must do nothing");
    // Keys in intact tables stay readable.
    let got = block_on(replica.tree.get(KeyspaceId(1), &[3, 1])).unwrap().unwrap();
    assert_eq!(got.value[..], [4; 70]);
    replica.disk.heal();
    replica.reopen(replica.disk.live_handle()).unwrap();
    replica.check();
    block_on(replica.tree.compact_fully()).unwrap();
    assert_eq!(replica.tree.levels().table_count(), 1, "compaction must be retried after reopening");
    replica.check();
}

#[test]
fn corrupt_block_reports_its_offset_and_fails_only_its_keys() {
    let mut replica = replica_with_tables(1);
    let path = table_files(&replica.disk).remove(0);
    replica.disk.flip_bit(&path, 520, 3);
    replica.reopen(replica.disk.live_handle()).unwrap();
    let mut corrupt = 0;
    let mut intact = 0;
    for key in 0..50u8 {
        match block_on(replica.tree.get(KeyspaceId(1), &[key, 0])) {
            Err(StorageError::Corruption { path: file, offset, expected, got }) => {
                assert_eq!(file, path);
                assert!((8..=520).contains(&offset), "wrong offset {offset} for the block with byte 520");
                assert!(expected.starts_with("crc ") && expected != got);
                corrupt += 1;
            }
            got => {
                assert_eq!(got.unwrap().unwrap().value[..], [0; 70]);
                intact += 1;
            }
        }
    }
    assert!(corrupt > 0 && intact > 40, "{corrupt} corrupt keys, {intact} intact");
    // A corrupt table alone does not trigger a compaction. Only newer tables above it would.
    assert!(!replica.tree.compactor().needs_compaction());
}

#[test]
fn failed_flush_loses_nothing_and_the_next_flush_covers_it() {
    for writes in 0.. {
        let mut replica = replica_with_tables(1);
        replica.write(1, b"first", Some(b"1"));
        replica.disk.fail_after(writes);
        let flushed = replica.flush();
        if flushed.is_ok() {
            assert!(writes >= 4);
            break;
        }
        replica.write(1, b"first", None);
        replica.write(1, b"second", Some(b"2"));
        replica.check();
        assert_eq!(
            replica.tree.levels().flushed(),
            Some(flush_point(50)),
            "a failed flush must not advance the flush point"
        );
        replica.disk.heal();
        replica.flush().unwrap();
        assert_eq!((replica.tree.memtables().bytes(), replica.engine.memtable_bytes()), (0, 0));
        assert_eq!(replica.tree.levels().table_count(), 2);
        replica.check();
        block_on(replica.engine.purge_obsolete_files());
        assert_eq!(table_files(&replica.disk).len(), 2, "the failed flush's table must be deleted");
        replica.check_after_power_loss();
    }
}

#[test]
fn failed_manifest_sync_is_never_treated_as_durable() {
    for fault in [Fault::FailedSync, Fault::TornWrite, Fault::ShortWrite, Fault::Eio, Fault::NoSpace] {
        for path in ["MANIFEST", "CURRENT", ".sst"] {
            for skip in 0..3 {
                let mut replica = replica_with_tables(2);
                replica.disk.inject(Injection { path: path.into(), skip, fault });
                replica.write(1, b"a", Some(b"1"));
                let _ = replica.flush();
                replica.write(1, b"b", Some(b"2"));
                let _ = block_on(replica.tree.compact_fully());
                let _ = replica.flush();
                replica.check();
                replica.disk.heal();
                replica.flush().unwrap();
                replica.check_after_power_loss();
            }
        }
    }
}

#[test]
fn cancelled_flush_or_compaction_loses_nothing() {
    let mut finished = false;
    let base = replica_with_tables(4);
    for polls in (0..200).step_by(2) {
        let mut replica = base.fork(polls);
        replica.disk.set_yields(1);
        replica.write(1, b"k", Some(b"v"));
        let flush = replica.tree.flush(flush_point(replica.index()), session_records(replica.index()));
        let compaction = replica.tree.compact_fully();
        let mut jobs: Vec<std::pin::Pin<Box<dyn Future<Output = _>>>> = vec![Box::pin(flush), Box::pin(compaction)];
        for _ in 0..polls {
            jobs.retain_mut(|job| job.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        finished |= jobs.is_empty();
        drop(jobs);
        replica.check();
        // Only a cancellation during the switch of `CURRENT` stops the engine.
        replica.write(1, b"l", Some(b"w"));
        match replica.flush() {
            Ok(()) => assert_eq!(replica.tree.memtables().bytes(), 0),
            Err(error) => assert!(matches!(error, StorageError::Interrupted { .. }), "{error}"),
        }
        replica.check_after_power_loss();
        assert_eq!(table_files(&replica.disk).len(), replica.tree.levels().table_count());
    }
    assert!(finished, "no run was long enough to finish both jobs");
}

#[test]
fn engine_recovers_from_a_full_disk_once_space_is_freed() {
    let mut replica = replica_with_tables(4);
    replica.write(1, b"k", Some(&[1; 2000]));
    replica.disk.set_capacity(Some(replica.disk.used() + 2048));
    let error = replica.flush().unwrap_err();
    assert!(matches!(error, StorageError::Disk(DiskError::NoSpace { .. })), "{error}");
    assert!(block_on(replica.tree.compact_fully()).is_err());
    replica.check();
    assert!(
        replica.tree.compactor().needs_compaction(),
        "a full disk is not corruption, so compaction must be retried"
    );
    replica.disk.set_capacity(None);
    replica.flush_and_compact_fully();
    replica.check();
    assert_eq!(replica.tree.levels().table_count(), 1);
}

#[test]
fn engine_opens_on_a_full_disk() {
    let mut replica = replica_with_tables(2);
    let disk = replica.disk.crash_power();
    disk.set_capacity(Some(disk.used()));
    replica.reopen(disk.clone()).expect("the engine must open on a full disk");
    replica.check();
    replica.write(1, b"k", Some(b"v"));
    assert!(replica.flush().is_err());
    replica.check();
    disk.set_capacity(None);
    replica.flush().unwrap();
    replica.reopen(disk.crash_power()).unwrap();
    replica.check();
}

#[test]
fn compaction_flush_gets_and_iterators_run_concurrently() {
    for seed in 0..20 {
        let mut replica = replica_with_tables(4);
        replica.disk.set_yields(1 + (seed % 4) as u32);
        replica.write(1, &[200, seed as u8], Some(b"new"));
        replica.write(1, &[7, 0], None);
        let index = replica.index();
        let expected = replica.expected(200);
        let tree = replica.tree.clone();
        let log = replica.log.clone();
        let mut iter = tree.iter();
        let reads = Cell::new(0);
        let mut tasks = Tasks::new();
        tasks.spawn(async { tree.compact_fully().await.unwrap() });
        tasks.spawn(async { tree.flush(flush_point(index), session_records(index)).await.unwrap() });
        tasks.spawn(async { tree.compact_fully().await.unwrap() });
        tasks.spawn(async {
            for write in log.iter().rev().take(120) {
                let want = expected.get(&(write.keyspace, write.key.clone()));
                assert_eq!(tree.get(write.keyspace, &write.key).await.unwrap().as_ref(), want);
                reads.set(reads.get() + 1);
            }
        });
        let iterated = Cell::new(0);
        let expected = &expected;
        let iterated_ref = &iterated;
        tasks.spawn(async move {
            let mut left = expected.iter();
            while let Some((keyspace, key, value)) = iter.next().await.unwrap() {
                assert_eq!(left.next(), Some((&(keyspace, key), &value)), "the iterator must see a stable view");
                iterated_ref.set(iterated_ref.get() + 1);
            }
            assert_eq!(left.next(), None);
        });
        tasks.run();
        drop(tasks);
        assert_eq!((reads.get(), iterated.get()), (120, expected.len()));
        replica.acknowledged = index;
        replica.check();
        block_on(replica.engine.purge_obsolete_files());
        assert_eq!(table_files(&replica.disk).len(), replica.tree.levels().table_count());
        replica.check_after_power_loss();
    }
}

#[test]
fn flushes_take_effect_in_call_order() {
    let mut replica = replica_with_tables(1);
    replica.disk.set_yields(2);
    replica.write(1, b"k", Some(b"1"));
    let first = replica.tree.flush(flush_point(51), session_records(51));
    replica.write(1, b"k", Some(b"2"));
    let second = replica.tree.flush(flush_point(52), session_records(52));
    let mut first = pin!(first);
    let mut second = pin!(second);
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..50 {
        assert!(second.as_mut().poll(&mut context).is_pending(), "the second flush must wait for the first");
    }
    block_on(first.as_mut()).unwrap();
    assert_eq!(replica.tree.levels().flushed(), Some(flush_point(51)));
    block_on(second.as_mut()).unwrap();
    assert_eq!((replica.tree.levels().flushed(), replica.tree.levels().table_count()), (Some(flush_point(52)), 3));
    replica.check();
    // A flush at an older index does nothing.
    block_on(replica.tree.flush(flush_point(51), vec![])).unwrap();
    assert_eq!((replica.tree.levels().flushed(), replica.tree.levels().table_count()), (Some(flush_point(52)), 3));
}

#[test]
fn empty_flush_only_advances_the_flushed_index() {
    let replica = replica_with_tables(1);
    block_on(replica.tree.flush(flush_point(70), vec![])).unwrap();
    assert_eq!((replica.tree.levels().flushed(), replica.tree.levels().table_count()), (Some(flush_point(70)), 1));
}

/// Runs `future` to its end, and returns how often it was pending.
fn count_yields(future: impl Future) -> usize {
    let mut future = pin!(future);
    (0..).take_while(|_| future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()).count()
}

#[test]
fn long_flush_and_iteration_yield() {
    let mut replica = Replica::new(FaultDisk::new(3));
    for n in 0..3000u32 {
        replica.write(1, &n.to_be_bytes(), Some(&[1; 100]));
    }
    let polls = count_yields(replica.tree.flush(flush_point(3000), vec![]));
    // The disk never blocks, so each `Pending` is a yield. About 700 KB of work is done in slices of 64 KiB.
    assert!(polls >= 9, "{polls} yields");
    let mut iter = replica.tree.iter();
    let polls = count_yields(async { while iter.next().await.expect("read failed").is_some() {} });
    assert!(polls >= 4, "{polls} yields");
}

#[test]
fn empty_value_16_mib_value_and_longest_key_round_trip() {
    let mut replica = Replica::new(FaultDisk::new(1));
    let big: Vec<u8> = (0..16u32 << 20).map(|n| ((n * 7) >> 8) as u8).collect();
    let key = vec![0xff; 65_535];
    replica.write(1, b"empty", Some(b""));
    replica.write(1, b"big", Some(&big));
    replica.write(1, &key, Some(b"long key"));
    replica.write(2, &key, None);
    replica.flush().unwrap();
    replica.check();
    replica.reopen(replica.disk.crash_power()).unwrap();
    assert_eq!(get_cached(&replica.tree, KeyspaceId(1), b"big"), CachedLookup::NeedsIo);
    replica.check();
    replica.write(1, b"more", Some(b"x"));
    replica.flush_and_compact_fully();
    replica.check();
    assert!(replica.engine.stats().cache_bytes <= 64 << 10, "a block larger than the cache must not be cached");
}

#[test]
fn block_cache_serves_hits_and_stays_within_budget() {
    let mut replica = replica_with_tables(4);
    for _ in 0..3 {
        replica.check();
        let stats = replica.engine.stats();
        assert!(stats.cache_bytes <= 64 << 10, "{stats:?}");
    }
    let key = (KeyspaceId(1), [9u8, 0]);
    assert!(block_on(replica.tree.get(key.0, &key.1)).unwrap().is_some());
    assert!(matches!(get_cached(&replica.tree, key.0, &key.1), CachedLookup::Found(_)), "expected a cache hit");
    assert!(replica.engine.stats().cache_hits > 0);
    replica.reopen(replica.disk.live_handle()).unwrap();
    assert_eq!(get_cached(&replica.tree, key.0, &key.1), CachedLookup::NeedsIo);
    assert_eq!(get_cached(&replica.tree, key.0, b"no such key"), CachedLookup::Absent);
}

#[test]
fn open_removes_orphan_table_manifest_and_current_files() {
    let mut replica = replica_with_tables(2);
    let orphan = format!("{DIR}/tables/{:016x}.sst", 900);
    block_on(async {
        use ringkv_storage::disk::{Disk, OpenMode};
        replica.disk.open(&orphan, OpenMode::Create).await.unwrap();
        replica.disk.open(&format!("{DIR}/CURRENT-00000000000000ff"), OpenMode::Create).await.unwrap();
        replica.disk.open(&format!("{DIR}/MANIFEST-00000000000000fe"), OpenMode::Create).await.unwrap();
    });
    replica.reopen(replica.disk.live_handle()).unwrap();
    assert_eq!(table_files(&replica.disk).len(), 2);
    let others: Vec<_> = replica.disk.paths().into_iter().filter(|path| !path.ends_with(".sst")).collect();
    assert_eq!(others, [format!("{DIR}/CURRENT"), format!("{DIR}/MANIFEST-0000000000000100")]);
    replica.check();
    replica.write(1, b"k", Some(b"v"));
    replica.flush().unwrap();
    replica.check();
}

#[test]
fn manifest_size_stays_bounded_under_many_edits() {
    let disk = FaultDisk::new(4);
    let open = |seed| block_on(Engine::open(disk.clone(), "", EngineOptions { seed, ..EngineOptions::default() }));
    let engine = open(1).unwrap();
    for round in 1..=6u64 {
        for shard in 0..100 {
            let tree = engine.tree(ShardId(shard));
            tree.put(round, KeyspaceId(1), &shard.to_be_bytes(), Bytes::from(round.to_string()));
            block_on(tree.flush(flush_point(round), vec![])).unwrap();
        }
    }
    let stats = engine.stats();
    assert!(stats.manifest_bytes < 1300 << 10, "manifest has {} bytes after 600 edits", stats.manifest_bytes);
    assert_eq!((stats.trees, stats.tables, stats.flushes, stats.failures), (100, 600, 600, 0));
    assert_eq!(disk.paths().iter().filter(|path| path.starts_with("MANIFEST")).count(), 1);
    drop(engine);
    let engine = open(2).unwrap();
    assert_eq!(engine.shards().len(), 100);
    for shard in 0..100u32 {
        let got = block_on(engine.tree(ShardId(shard)).get(KeyspaceId(1), &shard.to_be_bytes())).unwrap().unwrap();
        assert_eq!((got.value, got.version), (Bytes::from_static(b"6"), 6));
    }
}

#[test]
fn trees_of_one_engine_are_isolated() {
    let mut replica = replica_with_tables(1);
    let other = replica.engine.tree(ShardId(9));
    other.put(1, KeyspaceId(1), &[3, 0], Bytes::from_static(b"other"));
    block_on(other.flush(flush_point(1), vec![])).unwrap();
    replica.check();
    assert_eq!(scan_all(&other).unwrap().len(), 1);
    check_gets(&replica.engine.tree(SHARD), &replica.expected(50), &replica.log);
    replica.reopen(replica.disk.crash_power()).unwrap();
    assert_eq!(scan_all(&replica.engine.tree(ShardId(9))).unwrap().len(), 1);
}

#[test]
#[should_panic(expected = "replay must start after the flushed index 50")]
fn write_at_a_flushed_index_panics() {
    replica_with_tables(1).tree.put(50, KeyspaceId(1), b"k", Bytes::new());
}

#[test]
fn reads_work_with_a_zero_size_cache() {
    let disk = FaultDisk::new(1);
    let options = EngineOptions { cache_bytes: 0, ..EngineOptions::default() };
    let engine = block_on(Engine::open(disk, DIR, options)).unwrap();
    let tree = engine.tree(SHARD);
    tree.put(1, KeyspaceId(1), b"k", Bytes::from_static(b"v"));
    block_on(tree.flush(flush_point(1), vec![])).unwrap();
    assert!(block_on(tree.get(KeyspaceId(1), b"k")).unwrap().is_some());
    assert_eq!((get_cached(&tree, KeyspaceId(1), b"k"), engine.stats().cache_bytes), (CachedLookup::NeedsIo, 0));
}

#[test]
fn filters_avoid_block_reads_for_absent_keys() {
    let mut replica = replica_with_tables(3);
    replica.reopen(replica.disk.live_handle()).unwrap();
    assert_eq!(replica.engine.stats().tables_without_filter, 0);
    // These absent keys lie within the key range of every table.
    let absent = (0..=u8::MAX).flat_map(|n| [[20, 100, n], [30, 100, n]]);
    let read = absent.filter(|key| get_cached(&replica.tree, KeyspaceId(1), key) == CachedLookup::NeedsIo).count();
    assert!(read < 30, "{read} of 512 absent keys would read a block in one of 3 tables");
}
