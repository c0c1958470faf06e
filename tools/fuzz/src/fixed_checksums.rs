//! Fuzz targets for SSTables and manifests that are malformed but have valid checksums.
//!
//! Checksums catch accidental corruption, but not bad data from a buggy store or peer. These targets recompute the
//! checksums after editing a file, so that the edits reach the decoders.

mod fixture;

use crate::edits::{Edit, has_edits, parse_edits};
use bytes::Bytes;
use fixture::{FIXTURE, Fixture, Layout};
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::manifest::{FlushPoint, TreeRecord, read_trees};
use ringkv_storage::sst::TableId;
use ringkv_storage::sst::footer::FOOTER_BYTES;
use ringkv_storage::tree::{Direction, KeyRange, Tree};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use std::collections::BTreeMap;

const DIR: &str = "store-0000";
const SHARD: ShardId = ShardId(3);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
const SECTOR_BYTES: usize = 512;
/// Maximum length of a key bound in the manifest. Longer bounds are truncated when written.
const BOUND_BYTES_MAX: usize = 1024;

fn options() -> EngineOptions {
    EngineOptions { cache_bytes: 1 << 20, block_bytes: 512, table_bytes: 4096, runs_max: 1, ..EngineOptions::default() }
}

fn flush_point(index: u64) -> FlushPoint {
    FlushPoint { index, term: 1, log_time_ms: 1, config_index: 0, config: Bytes::from_static(b"config") }
}

fn key(number: u64) -> Vec<u8> {
    format!("key/{number:04}").into_bytes()
}

/// Recomputes all checksums of a table, using the layout that it had before the edits.
fn fix_table_checksums(bytes: &mut [u8], layout: &Layout) {
    let footer = bytes.len() - FOOTER_BYTES;
    let mut id = TableId([0; 16]);
    id.0.copy_from_slice(&bytes[footer + 8..footer + 24]);
    for block in &layout.blocks {
        let crc = id.checksum(block.start as u64, &bytes[block.start..block.end - 4]);
        bytes[block.end - 4..block.end].copy_from_slice(&crc.to_le_bytes());
    }
    let original = &layout.footer;
    for (section, field) in [(&original.index, 60), (&original.filter, 84), (&original.properties, 100)] {
        let range = section.range.start as usize..section.range.end as usize;
        let crc = id.checksum(section.range.start, &bytes[range]);
        bytes[footer + field..footer + field + 4].copy_from_slice(&crc.to_le_bytes());
    }
    let crc = id.checksum(footer as u64, &bytes[footer..footer + FOOTER_BYTES - 4]);
    bytes[footer + FOOTER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
}

fn overwrite(bytes: &mut [u8], offset: usize, part: &[u8]) {
    let offset = offset % bytes.len().max(1);
    bytes[offset..].iter_mut().zip(part).for_each(|(to, from)| *to = *from);
}

/// Edits the tables in a copy of the fixture and recomputes their checksums. Returns the disk and the edited files.
fn edit_tables(fixture: &Fixture, input: &[u8]) -> (FaultDisk, BTreeMap<String, Vec<u8>>) {
    let disk = fixture.disk.fork(1);
    let mut edited = BTreeMap::new();
    let paths: Vec<&String> = fixture.tables.keys().collect();
    for Edit { file, offset, bytes, .. } in parse_edits(input) {
        let path = paths[file % paths.len()];
        let table = edited.entry(path.clone()).or_insert_with(|| disk.peek(path).expect("table exists"));
        overwrite(table, offset as usize, bytes);
    }
    for (path, bytes) in &mut edited {
        fix_table_checksums(bytes, &fixture.tables[path]);
        disk.poke(path, 0, bytes);
    }
    (disk, edited)
}

/// Scans the whole tree. Returns the records, and whether the scan finished without an error.
fn scan(tree: &Tree<FaultDisk>, direction: Direction) -> (Vec<(KeyspaceId, Bytes, Bytes)>, bool) {
    let mut iter = tree.reader().range(KeyRange::all(), direction);
    let mut all = Vec::new();
    loop {
        match block_on(iter.next()) {
            Ok(Some((keyspace, key, value))) => all.push((keyspace, key, value.value)),
            Ok(None) => return (all, true),
            Err(_) => return (all, false),
        }
    }
}

/// Opens a store and reads all its trees. Errors are allowed; panics are not.
fn read_all(disk: &FaultDisk) {
    let Ok(engine) = block_on(Engine::open(disk.clone(), DIR, options())) else { return };
    for shard in engine.shards() {
        let tree = engine.tree(shard);
        for number in (0..64).step_by(3) {
            let _ignored = block_on(tree.get(KEYSPACE, &key(number)));
        }
        let _ignored = (scan(&tree, Direction::Forward), scan(&tree, Direction::Reverse));
    }
    assert!(engine.stats().tables >= engine.stats().tables_without_filter);
}

/// Installs a table as a snapshot from a peer. If the table is accepted, forward scans, reverse scans and lookups must
/// agree, and compaction must preserve its contents. Returns whether it was accepted.
fn install(bytes: &[u8]) -> bool {
    let disk = FaultDisk::new(2);
    let engine = block_on(Engine::open(disk, DIR, options())).expect("cannot create the engine");
    let tree = engine.tree(SHARD);
    let mut id = [0; 16];
    id.copy_from_slice(&bytes[bytes.len() - FOOTER_BYTES + 8..][..16]);
    let receiver = tree.receive();
    block_on(receiver.write(id, bytes.len() as u64, 0, bytes)).expect("no disk faults are injected");
    if block_on(receiver.install(flush_point(u64::MAX), &[id])).is_err() {
        assert_eq!(tree.levels().table_count(), 0, "a rejected table was installed");
        return false;
    }
    let (all, complete) = scan(&tree, Direction::Forward);
    assert!(complete, "a verified table cannot be scanned");
    let (mut reversed, complete) = scan(&tree, Direction::Reverse);
    reversed.reverse();
    assert!(complete && reversed == all, "forward and reverse scans differ");
    for (keyspace, key, value) in &all {
        let got = block_on(tree.get(*keyspace, key)).expect("lookup failed in a verified table");
        assert_eq!(got.map(|got| got.value).as_ref(), Some(value), "scan and lookup differ");
    }
    block_on(tree.compact_fully()).expect("a verified table cannot be compacted");
    assert!(scan(&tree, Direction::Forward) == (all, true), "compaction changed the contents");
    true
}

/// Edits tables and recomputes their checksums.
///
/// The engine must not panic when it opens and reads the tables. A snapshot receiver must either reject an edited table
/// or be able to use it.
pub fn tables(input: &[u8]) -> bool {
    FIXTURE.with(|fixture| {
        let (disk, edited) = edit_tables(fixture, input);
        read_all(&disk);
        let installed = edited.values().filter(|bytes| install(bytes)).count();
        installed > 0 && has_edits(input)
    })
}

/// Edits the manifest and `CURRENT` and recomputes their checksums.
///
/// If the manifest can be read, the engine must open, rewrite the manifest with the same contents, and accept new
/// writes.
pub fn manifest(input: &[u8]) -> bool {
    FIXTURE.with(|fixture| {
        let disk = fixture.disk.fork(1);
        edit_manifest(&disk, input);
        let Ok(before) = block_on(read_trees(&disk, DIR, true)) else {
            assert!(block_on(Engine::open(disk, DIR, options())).is_err(), "opened with an unreadable manifest");
            return false;
        };
        let engine =
            block_on(Engine::open(disk.clone(), DIR, options())).expect("open failed with a readable manifest");
        let after = block_on(read_trees(&disk, DIR, true)).expect("cannot read the rewritten manifest");
        let has_truncated_bound = |record: &TreeRecord| {
            let keys = record.tables.iter().flat_map(|table| [table.bounds.smallest(), table.bounds.largest()]);
            keys.map(|(_, key)| key.len()).any(|bytes| bytes > BOUND_BYTES_MAX)
        };
        assert!(before.values().any(has_truncated_bound) || before == after, "the rewritten manifest differs");
        for (shard, record) in before {
            let tree = engine.tree(shard);
            let _ignored = (scan(&tree, Direction::Forward), scan(&tree, Direction::Reverse));
            let _ignored = (tree.compactor().needs_compaction(), engine.stats());
            if let Some(index) = record.flush_point.index.checked_add(1) {
                tree.put(index, KEYSPACE, b"more", Bytes::from_static(b"goes on"));
                block_on(tree.flush(flush_point(index), Vec::new())).expect("no disk faults are injected");
                let got = block_on(tree.get(KEYSPACE, b"more")).expect("cannot read the newest table");
                assert_eq!(got.map(|got| got.version), Some(index));
            }
        }
        !after.is_empty() && has_edits(input)
    })
}

fn edit_manifest(disk: &FaultDisk, input: &[u8]) {
    let current = format!("{DIR}/CURRENT");
    let manifest = disk.paths().into_iter().find(|path| path.contains("/MANIFEST-")).expect("manifest exists");
    let mut pointer = disk.peek(&current).expect("CURRENT exists");
    let mut bytes = disk.peek(&manifest).expect("manifest exists");
    let mut touched = Vec::new();
    for Edit { file, offset, bytes: part, .. } in parse_edits(input) {
        if file % 4 == 3 {
            overwrite(&mut pointer, offset as usize, part);
        } else {
            // Restrict edits to the first 8 pages, because the rest of the file is unused.
            let offset = offset as usize % (8 * 4096).min(bytes.len());
            overwrite(&mut bytes, offset, part);
            touched.extend(offset / SECTOR_BYTES..(offset + part.len()).div_ceil(SECTOR_BYTES));
        }
    }
    let crc = crc32c::crc32c(&pointer[..4092]);
    pointer[4092..].copy_from_slice(&crc.to_le_bytes());
    let seed = crc32c::crc32c(&pointer[16..32]);
    for sector in touched {
        let Some(sector) = bytes.get_mut(sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES) else { continue };
        let crc = crc32c::crc32c_append(seed, &sector[..SECTOR_BYTES - 4]);
        sector[SECTOR_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
    }
    disk.poke(&current, 0, &pointer);
    disk.poke(&manifest, 0, &bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixture_is_valid_and_checksum_fixing_is_a_no_op() {
        FIXTURE.with(|fixture| {
            assert!(fixture.tables.len() > 1);
            for (path, layout) in &fixture.tables {
                let bytes = fixture.disk.peek(path).expect("table exists");
                let mut fixed = bytes.clone();
                fix_table_checksums(&mut fixed, layout);
                assert!(fixed == bytes, "{path}");
                assert!(install(&bytes), "{path}");
            }
            let disk = fixture.disk.fork(1);
            edit_manifest(&disk, &[]);
            let engine = block_on(Engine::open(disk, DIR, options())).expect("fixture is valid");
            let (records, is_complete) = scan(&engine.tree(SHARD), Direction::Forward);
            assert!(is_complete && !records.is_empty());
        });
    }
}
