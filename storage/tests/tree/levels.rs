//! Helpers that build small multi-level trees and inspect their manifests and tables.

mod large_values;

use crate::harness::{self, DIR, Replica, SHARD, table_files};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::manifest::{TreeRecord, read_trees};
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::sst::footer::{FOOTER_BYTES, Footer};
use ringkv_storage::sst::properties::Properties;
use std::collections::BTreeMap;

/// Number of keys in [`base`].
pub const KEYS: u8 = 128;

/// Returns options under which every flush triggers a compaction and tables have the minimum size. Each flush then goes
/// to the stacks.
pub fn options(seed: u64) -> EngineOptions {
    let compression = Compression::None;
    let bottommost_compression = Compression::None;
    EngineOptions { runs_max: 1, table_bytes: 4096, compression, bottommost_compression, ..harness::options(seed) }
}

/// Returns key `n`. The keys are sparse, so that other keys fit between tables.
pub fn key(n: u8) -> [u8; 3] {
    [b'k', n, 0]
}

/// Returns a replica with all its keys in the last level.
pub fn base() -> Replica {
    let mut replica = Replica::with_options(FaultDisk::new(1), options(0));
    // Write the keys twice. The first table overlaps nothing, so compaction may move it without splitting it.
    for bytes in [100, 2000] {
        for n in 0..KEYS {
            replica.write(1, &key(n), Some(&vec![n; bytes]));
        }
        replica.flush_and_compact_fully();
    }
    replica
}

#[test]
fn new_keys_move_to_the_last_level_unless_it_has_another_compression() {
    assert_eq!(flush_new_keys(Compression::Lz4), 0);
    assert!(flush_new_keys(Compression::None) > 0, "the rewrite needs disk space");
}

/// Flushes with `compression` above a last level with LZ4. Returns the space that the compaction needs.
fn flush_new_keys(compression: Compression) -> u64 {
    let options = EngineOptions { compression, bottommost_compression: Compression::Lz4, ..harness::options(0) };
    let mut replica = Replica::with_options(FaultDisk::new(1), options);
    for n in 0..KEYS {
        replica.write(1, &key(n), Some(&[n; 2000]));
    }
    replica.flush().expect("flush failed");
    let step_bytes = replica.tree.compactor().full_step_bytes();
    replica.flush_and_compact_fully();
    assert!(levels(&replica.disk).values().all(|level| *level == 6));
    let bytes: usize =
        table_files(&replica.disk).iter().filter_map(|path| replica.disk.peek(path)).map(|file| file.len()).sum();
    assert!(bytes < usize::from(KEYS) * 2000 / 4, "{bytes} bytes");
    step_bytes
}

#[test]
fn due_compaction_tells_level_0_from_deeper_levels() {
    use ringkv_storage::tree::CompactionKind::{Deep, Level0};
    let mut replica = base();
    let mut kinds = Vec::new();
    (0..KEYS).step_by(4).for_each(|n| replica.write(1, &key(n), Some(&[n; 2000])));
    replica.flush().expect("flush failed");
    for n in 0..KEYS {
        replica.write(1, &key(n), Some(&[n; 2000]));
        replica.flush().expect("flush failed");
        while let Some(kind) = replica.tree.compactor().due_compaction() {
            let level0 = || levels(&replica.disk).into_iter().filter(|table| table.1 == 0).collect::<Vec<_>>();
            let before = level0();
            let files = table_files(&replica.disk);
            block_on(replica.tree.compact()).expect("compaction failed");
            assert_eq!(kind == Level0, level0() != before || table_files(&replica.disk) == files);
            kinds.push(kind);
        }
    }
    assert!(kinds.contains(&Level0) && kinds.contains(&Deep));
}

/// Reads the tree's record from the manifest.
pub fn tree_record(disk: &FaultDisk) -> TreeRecord {
    let trees = block_on(read_trees(disk, DIR, true)).expect("cannot read the manifest");
    trees.get(&SHARD).cloned().unwrap_or_default()
}

/// Returns the level of each table, by file number.
pub fn levels(disk: &FaultDisk) -> BTreeMap<u64, u8> {
    tree_record(disk).tables.into_iter().map(|table| (table.file.number, table.level)).collect()
}

/// Decodes the footer of a table file.
pub fn footer_of(bytes: &[u8]) -> Footer {
    Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..], bytes.len() as u64, "").expect("invalid footer")
}

/// Reads the footer of the table at `path`.
pub fn read_footer(disk: &FaultDisk, path: &str) -> Footer {
    footer_of(&disk.peek(path).expect("must exist"))
}

fn properties_of(disk: &FaultDisk, path: &str) -> Properties {
    let bytes = disk.peek(path).expect("must exist");
    let range = footer_of(&bytes).properties.range;
    Properties::decode(&bytes[range.start as usize..range.end as usize]).expect("properties")
}

/// Counts the tombstones in all table files.
pub fn tombstones(disk: &FaultDisk) -> u64 {
    table_files(disk).iter().map(|path| properties_of(disk, path).tombstones).sum()
}

/// Asserts that the directory holds only `CURRENT`, one manifest, and the tables that the manifest lists.
pub fn assert_no_orphans(disk: &FaultDisk) {
    let trees = block_on(read_trees(disk, DIR, true)).expect("cannot read the manifest");
    let tables = trees.values().flat_map(|tree| &tree.tables);
    let mut listed: Vec<String> = tables.map(|table| format!("{DIR}/tables/{:016x}.sst", table.file.number)).collect();
    listed.sort();
    assert_eq!(table_files(disk), listed, "tables");
    let others: Vec<String> = disk.paths().into_iter().filter(|path| !path.contains("/tables/")).collect();
    let manifests = others.iter().filter(|path| path.contains("/MANIFEST-")).count();
    assert_eq!((manifests, others.len()), (1, 2), "expected one manifest and CURRENT: {others:?}");
}
