//! Tests that the same history produces byte-identical files on every `Disk` implementation.

use super::block_on;
use crate::harness::{DIR, flush_point, options, session_records};
use bytes::Bytes;
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::disk::files::Root;
use ringkv_storage::disk::posix::PosixDisk;
use ringkv_storage::disk::uring::UringDisk;
use ringkv_storage::disk::uring::driver::{Uring, UringOptions};
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::manifest::read_trees;
use ringkv_testbed::{or_skip, skip};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

type Files = BTreeMap<String, Vec<u8>>;

const SHARDS: u32 = 3;
const ROUNDS: u64 = 36;
/// Number of writes per round and tree.
const WRITES: u64 = 40;

fn engine_options(boot: u64) -> EngineOptions {
    EngineOptions { runs_max: 2, table_bytes: 4096, ..options(77 + boot) }
}

/// Returns write `n` of a tree. The writes include overwrites, deletes, and both compressible and random values.
fn write(shard: u32, n: u64) -> (KeyspaceId, [u8; 8], Option<Bytes>) {
    let mixed = n.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17 + shard);
    let key = (mixed % (400 + u64::from(shard) * 50)).to_be_bytes();
    let bytes = (mixed >> 20) as usize % if n.is_multiple_of(97) { 20_000 } else { 500 };
    let value = (0..bytes).map(|at| if n.is_multiple_of(2) { n as u8 } else { (mixed >> (at % 57)) as u8 ^ at as u8 });
    (KeyspaceId(1 + (mixed >> 60) as u32 % 2), key, (!n.is_multiple_of(7)).then(|| value.collect()))
}

/// Writes to several trees with flushes and multi-level compactions, and reopens the engine halfway.
async fn write_history<D: Disk>(disk: &D) {
    for boot in 0..2 {
        let engine = Engine::open(disk.clone(), DIR, engine_options(boot)).await.expect("open failed");
        for round in boot * ROUNDS / 2..(boot + 1) * ROUNDS / 2 {
            for shard in 0..SHARDS {
                let tree = engine.tree(ShardId(shard));
                let first = round * WRITES + 1;
                for n in first..first + WRITES {
                    match write(shard, n) {
                        (keyspace, key, Some(value)) => tree.put(n, keyspace, &key, value),
                        (keyspace, key, None) => tree.delete(n, keyspace, &key),
                    }
                }
                tree.flush(flush_point(first + WRITES - 1), session_records(first + WRITES - 1))
                    .await
                    .expect("flush failed");
                while tree.compactor().needs_compaction() {
                    tree.compact().await.expect("compaction failed");
                }
            }
        }
        if boot == 1 {
            engine.tree(ShardId(0)).compact_fully().await.expect("compaction failed");
        }
    }
}

async fn read_all<D: Disk>(disk: &D) -> Files {
    let mut files = Files::new();
    for dir in [DIR.to_owned(), format!("{DIR}/tables")] {
        for name in disk.list(&dir).await.expect("list failed").into_iter().filter(|name| name != "tables") {
            let path = format!("{dir}/{name}");
            let file = disk.open(&path, OpenMode::Read).await.expect("open failed");
            let size = disk.size(&file).await.expect("cannot get the file size") as usize;
            let (read, buf) = disk.read_at(&file, 0, DiskBuf::zeroed(size)).await;
            assert_eq!(read.expect("read failed"), size, "{path}");
            files.insert(path, buf.to_vec());
        }
    }
    files
}

async fn produce_files<D: Disk>(disk: D) -> Files {
    write_history(&disk).await;
    read_all(&disk).await
}

fn assert_same(expected: &Files, got: &Files, context: &str) {
    assert_eq!(got.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>(), "{context}");
    for (path, bytes) in expected {
        let differs = got[path].iter().zip(bytes).position(|(a, b)| a != b);
        assert!(differs.is_none() && got[path].len() == bytes.len(), "{context}: {path} differs at {differs:?}");
    }
}

/// Returns the files produced on the fault disk, as the reference for all other disks.
fn expected() -> Files {
    let disk = FaultDisk::new(1);
    let files = block_on(produce_files(disk.clone()));
    let trees = block_on(read_trees(&disk, DIR, true)).expect("cannot read the manifest");
    let levels: BTreeSet<u8> = trees.values().flat_map(|tree| &tree.tables).map(|table| table.level).collect();
    assert!(trees.len() as u32 == SHARDS && levels.len() > 1, "expected several trees and levels: {levels:?}");
    let tables = files.keys().filter(|path| path.ends_with(".sst")).count();
    assert!(
        tables > 20 && files.len() == tables + 2,
        "expected tables ({tables}), one manifest and CURRENT: {:?}",
        files.keys()
    );
    files
}

#[test]
#[ignore = "run by .ci/slow"]
fn files_are_identical_for_any_io_order() {
    let expected = expected();
    for seed in [2, 3] {
        let disk = FaultDisk::new(seed);
        disk.set_yields(seed as u32);
        assert_same(&expected, &block_on(produce_files(disk.clone())), "with reordered I/O");
        // All files must be durable. Removed files may reappear until the next open, so ignore them.
        let mut left = block_on(read_all(&disk.crash_power()));
        left.retain(|path, _| expected.contains_key(path));
        assert_same(&expected, &left, "after a power loss");
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn files_are_identical_on_the_posix_and_uring_disks() {
    let expected = expected();
    let dir = tempfile::tempdir().expect("cannot create a temporary directory");
    let disk = PosixDisk::open(dir.path()).expect("open failed");
    assert_same(&expected, &block_on(produce_files(disk)), "POSIX disk");
    let Some(uring) = or_skip("io_uring", Uring::new(UringOptions { submissions: 16, completions: 64 })) else {
        return;
    };
    let dir = tempfile::tempdir().expect("cannot create a temporary directory");
    let disk = UringDisk::with_root(Root::open(dir.path()).expect("open failed"), uring.clone());
    if !disk.direct() {
        return skip("the io_uring disk needs O_DIRECT");
    }
    assert_same(&expected, &uring.block_on(produce_files(disk)).expect("io_uring failed"), "io_uring disk");
    uring.shutdown().expect("io_uring shutdown failed");
}
