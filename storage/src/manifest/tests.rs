//! Tests of manifest edits, rewrites and recovery.

use super::*;
use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
use crate::sst::TableId;
use crate::sst::reader::TableRef;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;

fn record(index: u64, tables: usize) -> TreeRecord {
    let table = |n: usize| {
        let file = TableRef { id: TableId([n as u8; 16]), number: n as u64, bytes: 4096 * (n as u64 + 1) };
        let key = |n: usize| (KeyspaceId(n as u32), Bytes::from(n.to_string()));
        let (min_keyspace, smallest) = key(n);
        let (max_keyspace, largest) = key(2 * n + 1);
        let bounds = Bounds::new((min_keyspace, &smallest), (max_keyspace, &largest));
        TableEntry { file, level: (n % 7) as u8, run: n as u64 * 3, bounds }
    };
    let flush_point =
        FlushPoint { index, term: 3, log_time_ms: 99, config_index: 2, config: Bytes::from_static(b"abc") };
    TreeRecord { flush_point, tables: (0..tables).map(table).collect() }
}

fn open(disk: &FaultDisk) -> Result<Manifest<FaultDisk>, StorageError> {
    block_on(Manifest::open(disk.clone(), "", false, |n| [n as u8; 16]))
}

fn apply_edit(manifest: &Manifest<FaultDisk>, shard: u32, record: TreeRecord) -> Result<(), StorageError> {
    block_on(async { manifest.edit().await.apply(ShardId(shard), record).await })
}

fn path(manifest: &Manifest<FaultDisk>) -> String {
    manifest.0.manifest_path(manifest.number())
}

/// Writes a manifest with 4 edits, the last of which spans several pages. Returns the disk, the path and the trees.
fn four_edits() -> (FaultDisk, String, BTreeMap<ShardId, TreeRecord>) {
    let disk = FaultDisk::new(1);
    let manifest = open(&disk).expect("open the manifest");
    for (shard, tables) in [(1, 2), (2, 0), (1, 200)] {
        apply_edit(&manifest, shard, record(u64::from(shard) * 10 + tables as u64, tables)).expect("apply the edit");
    }
    (disk, path(&manifest), manifest.trees())
}

const PAGE_BYTES: usize = 4096;
const LAST_EDIT: std::ops::Range<usize> = 3 * PAGE_BYTES..5 * PAGE_BYTES;

fn recovered(bytes: &[u8]) -> Result<recover::Recovered, StorageError> {
    recover::recover(bytes, crc32c::crc32c(&[1; 16]), "m")
}

#[test]
fn applied_edits_are_read_back() {
    let (disk, _, trees) = four_edits();
    assert_eq!(trees.len(), 2);
    assert_eq!(trees[&ShardId(1)], record(210, 200));
    let manifest = open(&disk.crash_power()).unwrap();
    assert_eq!(manifest.trees(), trees);
    assert_eq!(manifest.number(), 2, "every open rewrites the manifest");
    assert_eq!(disk.paths(), ["CURRENT".to_owned(), path(&manifest)]);
}

#[test]
fn torn_last_edit_is_discarded_whichever_sectors_are_missing() {
    let (disk, path, trees) = four_edits();
    let bytes = disk.peek(&path).unwrap();
    assert_eq!(recovered(&bytes).unwrap().trees, trees);
    for missing in (1..1u32 << 16).step_by(13).chain((0..16).map(|sector| 1 << sector)) {
        let mut torn = bytes.clone();
        for sector in (0..16).filter(|sector| missing & (1 << sector) != 0) {
            torn[LAST_EDIT][sector * 512..][..512].fill(0);
        }
        let got = recovered(&torn[..LAST_EDIT.end + 512]).unwrap();
        assert_eq!(
            (got.last_edit, got.trees[&ShardId(1)].flush_point.index),
            (3, 12),
            "sectors {missing:#06x} are missing"
        );
        // A crash cannot explain a flipped bit in the remaining sectors.
        if let Some(left) = (0..16).find(|sector| missing & (1 << sector) == 0) {
            torn[LAST_EDIT][left * 512 + 77] ^= 1;
            assert!(matches!(recovered(&torn), Err(StorageError::Corruption { .. })));
        }
    }
}

#[test]
fn missing_edit_before_a_valid_one_is_corruption() {
    let (disk, path, _) = four_edits();
    let bytes = disk.peek(&path).unwrap();
    for page in 0..3 {
        for sectors in [0..8, 0..1, 3..4, 7..8] {
            let mut lost = bytes.clone();
            lost[page * PAGE_BYTES..][sectors.start * 512..sectors.end * 512].fill(0);
            let got = recovered(&lost);
            assert!(matches!(got, Err(StorageError::Corruption { .. })), "sectors {sectors:?} of page {page}: {got:?}");
        }
        let mut swapped = bytes.clone();
        let (first, second) = swapped.split_at_mut((page + 1) * PAGE_BYTES);
        first[page * PAGE_BYTES..].swap_with_slice(&mut second[..PAGE_BYTES]);
        assert!(recovered(&swapped).is_err(), "swapped pages must be detected");
    }
    assert!(recovered(&[]).is_err() && recovered(&[0; 8192]).is_err(), "edit 1 is required");
    assert!(recovered(&bytes[..4000]).is_err());
}

#[test]
fn other_edit_versions_are_rejected() {
    let of_version = |version| {
        let mut payload = Vec::new();
        payload.extend_from_slice(b"RKME");
        payload.extend_from_slice(&[version, 0, 0, 0]);
        payload.resize(100, 7);
        let mut bytes = vec![0; PAGE_BYTES];
        crate::manifest::sector::pack(crc32c::crc32c(&[1; 16]), 1, 0, &payload, &mut bytes);
        recovered(&bytes)
    };
    assert!(matches!(of_version(1), Err(StorageError::ObsoleteVersion { got: 1, known: 2, .. })));
    assert!(matches!(of_version(3), Err(StorageError::UnsupportedVersion { got: 3, known: 2, .. })));
}

#[test]
fn malformed_edit_with_valid_checksums_does_not_panic() {
    for word in [0u32, 1, 7, 8, 16, 0x7fff_ffff, u32::MAX] {
        for at in (8..80).step_by(4) {
            let mut payload = vec![0; 400];
            payload[..4].copy_from_slice(b"RKME");
            payload[4] = 2;
            payload[8] = 1;
            payload[16] = 8;
            payload[20] = 80;
            payload[24] = 1;
            payload[at..at + 4].copy_from_slice(&word.to_le_bytes());
            let mut bytes = vec![0; PAGE_BYTES];
            crate::manifest::sector::pack(crc32c::crc32c(&[1; 16]), 1, 0, &payload, &mut bytes);
            if let Err(error) = recovered(&bytes) {
                assert!(matches!(error, StorageError::Corruption { .. }), "{error}");
            }
        }
    }
}

#[test]
fn failed_edit_changes_nothing_and_the_next_uses_a_new_file() {
    for fault in [Fault::FailedSync, Fault::TornWrite, Fault::ShortWrite, Fault::Eio] {
        let (disk, _, trees) = four_edits();
        let manifest = open(&disk).unwrap();
        apply_edit(&manifest, 3, record(1, 0)).unwrap();
        let before = path(&manifest);
        disk.inject(Injection { path: "MANIFEST".into(), skip: 0, fault });
        apply_edit(&manifest, 3, record(2, 0)).unwrap_err();
        assert_eq!(manifest.trees()[&ShardId(3)].flush_point.index, 1);
        assert!(!manifest.is_consistent(), "{fault:?}: removing files must be blocked");
        apply_edit(&manifest, 4, record(5, 1)).unwrap();
        assert!(manifest.is_consistent() && path(&manifest) != before);
        assert_eq!(disk.paths(), ["CURRENT".to_owned(), path(&manifest)]);
        let after = open(&disk.crash_power()).unwrap().trees();
        assert_eq!(
            (after[&ShardId(3)].flush_point.index, after[&ShardId(4)].flush_point.index, after.len()),
            (1, 5, trees.len() + 2)
        );
    }
}

#[test]
fn full_disk_does_not_force_a_new_manifest_file() {
    let disk = FaultDisk::new(1);
    let manifest = open(&disk).unwrap();
    let file = path(&manifest);
    disk.set_capacity(Some(disk.used()));
    let applied = (1..100).take_while(|n| apply_edit(&manifest, 1, record(*n, 0)).is_ok()).count() as u64;
    assert!((8..99).contains(&applied), "preallocated space must be used: {applied} edits");
    assert!(manifest.is_consistent());
    disk.set_capacity(None);
    apply_edit(&manifest, 1, record(500, 0)).unwrap();
    assert_eq!(path(&manifest), file);
    assert_eq!(open(&disk).unwrap().trees()[&ShardId(1)].flush_point.index, 500);
}

#[test]
fn manifest_is_rewritten_and_stays_small() {
    let disk = FaultDisk::new(1);
    let manifest = open(&disk).unwrap();
    for index in 1..=600 {
        apply_edit(&manifest, (index % 7) as u32, record(index, 3)).unwrap();
        assert!(manifest.bytes() <= (1 << 20) + (128 << 10));
    }
    assert_eq!(manifest.number(), 3, "600 edits cause 2 rewrites");
    assert_eq!(open(&disk.crash_power()).unwrap().trees(), manifest.trees());
}

#[test]
fn cancelled_switch_blocks_further_edits() {
    use std::task::{Context, Waker};
    let mut stopped = 0;
    let mut continued = 0;
    for polls in 1..60 {
        let (disk, _, _) = four_edits();
        disk.set_yields(1);
        let manifest = open(&disk).unwrap();
        disk.inject(Injection { path: "MANIFEST".into(), skip: 0, fault: Fault::Eio });
        apply_edit(&manifest, 3, record(1, 0)).unwrap_err();
        let mut edit = Box::pin(async { manifest.edit().await.apply(ShardId(3), record(2, 0)).await });
        for _ in 0..polls {
            if edit.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                return assert!(stopped >= 2 && continued >= 2, "{stopped} stopped, {continued} continued");
            }
        }
        drop(edit);
        match apply_edit(&manifest, 3, record(4, 0)) {
            Ok(()) => continued += 1,
            Err(StorageError::Interrupted { .. }) => stopped += 1,
            Err(error) => panic!("{error}"),
        }
        let index =
            open(&disk.crash_power()).unwrap().trees().get(&ShardId(3)).map_or(0, |record| record.flush_point.index);
        assert!([0, 2, 4].contains(&index));
    }
    panic!("the edit never completed");
}

/// Files left by a failed rewrite must not remain until the engine is reopened.
#[test]
fn leftover_files_are_removed_by_the_next_rewrite() {
    let mut leftovers = 0;
    for changes in 0..16 {
        let (disk, _, _) = four_edits();
        let manifest = open(&disk).unwrap();
        // The edit after a failed one rewrites the manifest. The first rewrite runs on a failing disk, and the second
        // succeeds.
        let fail = || {
            disk.inject(Injection { path: "MANIFEST".into(), skip: 0, fault: Fault::FailedSync });
            apply_edit(&manifest, 3, record(1, 0)).unwrap_err();
        };
        fail();
        disk.fail_after(changes);
        let _ = apply_edit(&manifest, 3, record(2, 0));
        disk.heal();
        leftovers += usize::from(disk.paths().len() > 2);
        if manifest.is_consistent() {
            fail();
        }
        apply_edit(&manifest, 3, record(3, 0)).unwrap();
        assert_eq!(disk.paths(), ["CURRENT".to_owned(), path(&manifest)], "disk failed after {changes} mutations");
    }
    assert!(leftovers > 5, "only {leftovers} runs left files behind");
}

/// The `manifest` fuzz target found that a huge file number made the next number overflow.
#[test]
fn out_of_range_levels_runs_and_files_are_corruption() {
    let read = |change: &dyn Fn(&mut TableEntry)| {
        let mut record = record(10, 3);
        change(&mut record.tables[1]);
        let buf = record::encode_edit(crc32c::crc32c(&[1; 16]), 1, 0, [(ShardId(1), Some(&record))].into_iter());
        recovered(&buf).map(|recovered| recovered.trees.len())
    };
    assert_eq!(read(&|_| ()).expect("the unmodified record is valid"), 1);
    assert!(matches!(read(&|table| table.level = 7), Err(StorageError::Corruption { .. })));
    assert!(matches!(read(&|table| table.run = u64::MAX), Err(StorageError::Corruption { .. })));
    assert!(matches!(read(&|table| table.file.number = u64::MAX), Err(StorageError::Corruption { .. })));
    assert!(matches!(read(&|table| table.file.bytes = 1 << 60), Err(StorageError::Corruption { .. })));
}
