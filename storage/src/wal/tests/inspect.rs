//! Tests of read-only WAL inspection.

use crate::disk::fault::{FaultDisk, block_on};
use crate::error::StorageError;
use crate::wal::inspect::{DiskRecord, Inspection, inspect};
use crate::wal::testing::{entry_record, indexes, open, segments, vote_record, with_shards};
use ringkv_wire::ids::ShardId;

const WAL_DIR: &str = "store-0000/log";

/// `(shard, index, start batch, end batch)` of each visited entry.
type VisitedEntries = Vec<(u32, u64, u64, u64)>;

/// Returns the path and contents of every file.
fn file_contents(disk: &FaultDisk) -> Vec<(String, Option<Vec<u8>>)> {
    disk.paths().into_iter().map(|path| (path.clone(), disk.peek(&path))).collect()
}

/// Inspects the WAL and asserts that no file changed.
fn run_inspect(disk: &FaultDisk) -> (Result<Inspection, StorageError>, VisitedEntries) {
    let before = file_contents(disk);
    let mut entries = VisitedEntries::new();
    let inspection = block_on(inspect(disk, WAL_DIR, [7; 16], |located| {
        if let DiskRecord::Entry(entry) = located.record {
            entries.push((entry.shard.0, entry.index, located.start.number, located.end_batch));
        }
    }));
    assert!(file_contents(disk) == before, "inspection must not modify files");
    (inspection, entries)
}

/// Builds a multi-segment WAL with a truncation, a reopen, a fragmented entry and an unsynced entry.
fn disk_with_varied_history() -> FaultDisk {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 2);
    for index in 1..=60 {
        block_on(wal.append(vec![entry_record(1, index, 1, 3000), entry_record(2, index, 1, 3000)])).unwrap();
        block_on(wal.maintain()).unwrap();
    }
    block_on(wal.append(vec![vote_record(2, 5), entry_record(2, 40, 5, 20_000)])).unwrap();
    drop(wal);
    let disk = disk.crash_power();
    let (wal, _) = open(&disk).unwrap();
    block_on(wal.append(vec![entry_record(1, 61, 2, 10)])).unwrap();
    disk.crash_after_writes(1);
    let _cut_off = block_on(wal.append(vec![entry_record(1, 62, 2, 40_000)]));
    disk.crash_power()
}

#[test]
fn inspection_matches_recovery() {
    let disk = disk_with_varied_history();
    let (inspection, entries) = run_inspect(&disk);
    let inspection = inspection.unwrap();
    let (_, opened) = open(&disk.fork(1)).unwrap();
    assert_eq!(inspection.recovered.shards, opened.shards);
    assert_eq!(inspection.recovered.report.batches, opened.report.batches);
    assert_eq!((inspection.recovered.report.rewritten, inspection.recovered.report.removed), (0, 0));
    assert!(inspection.segments.len() > 2 && inspection.synced_batch <= inspection.last_batch, "{inspection:?}");
    assert_eq!(indexes(&inspection.recovered, 2).last(), Some(&(40, 5)));
    // Truncated and rewritten entries are visited too, and a fragmented entry ends in a later batch.
    let of = |shard, index| entries.iter().filter(|visited| (visited.0, visited.1) == (shard, index)).count();
    assert!(of(2, 40) >= 2 && of(2, 60) >= 1, "{entries:?}");
    assert!(entries.iter().any(|(.., start_batch, end_batch)| start_batch < end_batch), "{entries:?}");
}

#[test]
fn inspection_reports_corruption_and_the_records_before_it() {
    let disk = disk_with_varied_history();
    let file = segments(&disk).swap_remove(1);
    let (_, intact) = run_inspect(&disk);
    assert!(disk.flip_bit(&file, 30_000, 3));
    let (inspection, visited) = run_inspect(&disk);
    let inspection = inspection.map(|_| ()).unwrap_err();
    let opened = open(&disk.fork(1)).map(|_| ()).unwrap_err();
    assert_eq!(inspection.to_string(), opened.to_string());
    assert!(matches!(inspection, StorageError::Corruption { .. }), "{inspection}");
    assert!(!visited.is_empty() && visited.len() < intact.len() && intact.starts_with(&visited));
}

#[test]
fn torn_tail_is_reported_but_not_truncated() {
    let disk = FaultDisk::new(2);
    let wal = with_shards(&disk, 1);
    block_on(wal.append(vec![entry_record(1, 1, 1, 3000)])).unwrap();
    disk.crash_after_writes(1);
    assert!(block_on(wal.append(vec![entry_record(1, 2, 1, 30_000)])).is_err());
    let torn = (0..50).map(|seed| disk.fork(seed).crash_power()).find_map(|disk| {
        let inspection = run_inspect(&disk).0.unwrap();
        inspection.recovered.report.truncated_at.map(|cut| (disk, cut, inspection))
    });
    let (disk, (segment, sector), inspection) = torn.expect("at least 1 of 50 power failures should tear the write");
    assert_eq!(inspection.recovered.shards[0].state.shard, ShardId(1));
    assert_eq!(indexes(&inspection.recovered, 1), [(1, 1)]);
    assert_eq!(segment, inspection.segments.last().unwrap().sequence);
    assert!(sector * 512 >= inspection.segments.last().unwrap().end);
    assert_eq!(open(&disk).unwrap().1.report.truncated_at, Some((segment, sector)));
}

#[test]
fn inspecting_a_missing_wal_is_a_disk_error() {
    let (inspection, _) = run_inspect(&FaultDisk::new(3));
    std::assert_matches!(inspection, Err(StorageError::Disk(_)));
}
