//! Tests of the removal of a tree and of a store's directory.

use crate::harness::{DIR, Replica, SHARD, flush_point, open, scan_all, table_files, uncompressed_flushes};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::disk::{Disk, remove_dir_all};
use ringkv_storage::engine::Engine;
use ringkv_wire::ids::{KeyspaceId, ShardId};

const OTHER: ShardId = ShardId(9);

/// Returns a replica with 3 flushes and an unflushed write. Its engine also has the tree `OTHER`, with one table.
fn loaded(seed: u64) -> Replica {
    let mut replica = Replica::with_options(FaultDisk::new(seed), uncompressed_flushes(0));
    for round in 0..3u8 {
        (0..40u8).for_each(|key| replica.write(1, &[round, key], Some(&[key; 1000])));
        replica.flush().expect("flush failed");
    }
    replica.write(1, b"unflushed", Some(b"v"));
    let other = replica.engine.tree(OTHER);
    other.put(1, KeyspaceId(1), b"k", Bytes::from_static(b"v"));
    block_on(other.flush(flush_point(1), Vec::new())).expect("flush failed");
    replica
}

fn assert_only_other_tree(engine: &Engine<FaultDisk>, disk: &FaultDisk) {
    assert_eq!(engine.shards(), [OTHER]);
    let stats = engine.stats();
    let other = engine.tree(OTHER);
    assert_eq!((stats.memtable_bytes, stats.table_bytes), (0, other.levels().table_bytes()));
    assert_eq!((scan_all(&other).expect("read failed").len(), table_files(disk).len()), (1, 1));
}

#[test]
fn old_handles_read_a_dropped_tree_until_they_are_released() {
    let replica = loaded(1);
    let tables = replica.tree.levels().tables();
    block_on(replica.engine.drop_tree(SHARD)).unwrap();
    replica.check();
    let Replica { disk, engine, tree, .. } = replica;
    drop(tree);
    assert_eq!(block_on(tables.read(tables.list()[0].id, 0, 4096)).unwrap().len(), 4096);
    assert!(!engine.has_obsolete_files());
    drop(tables);
    assert!(engine.has_obsolete_files());
    block_on(engine.purge_obsolete_files());
    assert_only_other_tree(&engine, &disk);

    let new = engine.tree(SHARD);
    assert_eq!((new.levels().flushed(), new.levels().table_bytes()), (None, 0));
    new.put(1, KeyspaceId(1), b"new", Bytes::from_static(b"v"));
    block_on(new.flush(flush_point(1), Vec::new())).unwrap();
    let reopened = open(&disk.crash_power(), 2).unwrap();
    assert_eq!(scan_all(&reopened.tree(SHARD)).unwrap().len(), 1);
}

#[test]
fn absent_and_unflushed_trees_are_dropped_without_a_write() {
    let disk = FaultDisk::new(1);
    let engine = open(&disk, 1).unwrap();
    engine.tree(SHARD).put(1, KeyspaceId(1), b"k", Bytes::from_static(b"v"));
    disk.crash_after_writes(0);
    [SHARD, OTHER].into_iter().for_each(|shard| block_on(engine.drop_tree(shard)).unwrap());
    assert_eq!((engine.shards().len(), engine.memtable_bytes()), (0, 0));
}

#[test]
fn a_crash_at_any_step_leaves_the_whole_tree_or_none() {
    for seed in 0..8 {
        for writes in 0.. {
            let Replica { disk, engine, tree, .. } = loaded(seed * 100 + writes);
            let tables = tree.levels().table_count();
            drop(tree);
            disk.crash_after_writes(writes);
            let dropped = block_on(engine.drop_tree(SHARD)).is_ok();
            let finished = !disk.is_down();
            let disk = if seed == 0 { disk.crash_process() } else { disk.crash_power() };
            let engine = open(&disk, 1).unwrap();
            if engine.shards().contains(&SHARD) {
                let tree = engine.tree(SHARD);
                assert!(!dropped && tree.levels().corruption().is_none() && tree.levels().table_count() == tables);
            }
            block_on(engine.drop_tree(SHARD)).unwrap();
            assert_only_other_tree(&engine, &disk);
            if finished {
                break;
            }
        }
    }
}

#[test]
fn a_drop_supersedes_failed_edits() {
    for writes in 0..12 {
        // The first flush of the tree fails, and its edit may be on disk. The first drop fails too.
        let mut replica = Replica::new(FaultDisk::new(writes));
        replica.write(1, b"k", Some(b"v"));
        replica.disk.fail_after(writes);
        let _ = replica.flush();
        let _ = block_on(replica.engine.drop_tree(SHARD));
        replica.disk.heal();
        block_on(replica.engine.drop_tree(SHARD)).unwrap();
        assert_eq!(open(&replica.disk.crash_process(), 1).unwrap().shards(), []);
    }
}

#[test]
fn a_tree_is_dropped_on_a_full_disk_despite_crashes() {
    for writes in 0.. {
        let mut replica = loaded(writes);
        for round in 0..20 {
            replica.write(1, &[round], Some(b"v"));
            replica.flush().unwrap();
        }
        // An engine that opens on a full disk needs a new manifest file for its first edit.
        let disk = replica.disk.crash_power();
        disk.set_capacity(Some(disk.used()));
        let engine = open(&disk, 1).unwrap();
        disk.crash_after_writes(writes);
        let dropped = block_on(engine.drop_tree(SHARD)).is_ok();
        let finished = !disk.is_down();
        assert!(dropped || !finished);
        let disk = disk.crash_power();
        let engine = open(&disk, 2).unwrap();
        assert!(!dropped || engine.shards() == [OTHER]);
        block_on(engine.drop_tree(SHARD)).unwrap();
        assert_only_other_tree(&engine, &disk);
        if finished {
            break;
        }
    }
}

#[test]
fn a_directory_is_removed_despite_a_crash_at_any_step() {
    for writes in 0.. {
        let disk = loaded(writes).disk;
        block_on(disk.create_dir("store-0000/log")).unwrap();
        block_on(disk.create_dir("store-00001")).unwrap();
        block_on(disk.sync_dir("")).unwrap();
        disk.crash_after_writes(writes);
        let removed = block_on(remove_dir_all(&disk, DIR)).is_ok();
        let mut disk = disk.crash_power();
        if !removed {
            block_on(remove_dir_all(&disk, DIR)).unwrap();
            disk = disk.crash_power();
        }
        assert_eq!((block_on(disk.list("")).unwrap(), disk.paths()), (vec!["store-00001".to_owned()], vec![]));
        if removed {
            assert!(writes > 8 && block_on(remove_dir_all(&disk, "")).is_err());
            break;
        }
    }
}
