//! Tests that the WAL detects corruption and distinguishes it from a torn tail.

use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
use crate::disk::{Disk, DiskBuf, OpenMode};
use crate::error::StorageError;
use crate::wal::segment::sector::{SECTOR_BYTES, SectorState, Seed, classify, seal};
use crate::wal::segment::{file_name, parse_sequence};
use crate::wal::testing::{entry, entry_record, indexes, open, options, segments, vote_record, with_shards};
use crate::wal::{Record, Wal, WalOptions};
use ringkv_wire::ids::ShardId;

/// Writes 10 entries in 10 batches and closes the WAL. Returns the disk and the segment's path.
fn wal_with_ten_entries(seed: u64) -> (FaultDisk, String) {
    let disk = FaultDisk::new(seed);
    let wal = with_shards(&disk, 1);
    for index in 1..=10 {
        block_on(wal.append(vec![entry_record(1, index, 1, 3000)])).unwrap();
    }
    let file = segments(&disk).pop().unwrap();
    (disk, file)
}

/// Returns `(number, offset, size)` of each batch in a segment file.
fn batches(disk: &FaultDisk, file: &str) -> Vec<(u64, u64, u64)> {
    let bytes = disk.peek(file).unwrap();
    let mut out: Vec<(u64, u64, u64)> = Vec::new();
    let without_marker = &bytes[..bytes.len() - 4096];
    for (index, sector) in without_marker.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
        let SectorState::Valid { number, .. } = classify(sector, index as u32, Seed::new(&[7; 16])) else { continue };
        match out.last_mut() {
            Some((last, _, bytes)) if *last == number => *bytes += SECTOR_BYTES as u64,
            _ => out.push((number, (index * SECTOR_BYTES) as u64, SECTOR_BYTES as u64)),
        }
    }
    out
}

fn corruption_location(disk: &FaultDisk) -> (String, u64) {
    match open(disk) {
        Err(StorageError::Corruption { path, offset, .. }) => (path, offset),
        Err(other) => panic!("{other}"),
        Ok((_, recovered)) => panic!("expected corruption, but the WAL opened with {:?}", indexes(&recovered, 1)),
    }
}

#[test]
fn bit_flip_in_any_synced_batch_is_corruption_not_a_torn_tail() {
    let (disk, file) = wal_with_ten_entries(1);
    let disk = disk.crash_power();
    let all = batches(&disk, &file);
    assert!(all.len() >= 10, "{all:?}");
    for (_, first, bytes) in all {
        for offset in (first..first + bytes).step_by(397) {
            let copy = disk.fork(offset);
            assert!(copy.flip_bit(&file, offset, (offset % 8) as u8));
            let sector = offset / SECTOR_BYTES as u64 * SECTOR_BYTES as u64;
            assert_eq!(corruption_location(&copy), (file.clone(), sector));
        }
    }
}

#[test]
fn torn_tail_is_truncated_whichever_sector_is_missing() {
    let (disk, file) = wal_with_ten_entries(2);
    let disk = disk.crash_power();
    let (number, first, bytes) = *batches(&disk, &file).last().unwrap();
    for torn in 0..bytes / SECTOR_BYTES as u64 {
        // Restore the sector's contents from before the write.
        let copy = disk.fork(torn);
        assert!(copy.poke(&file, first + torn * SECTOR_BYTES as u64, &[0; SECTOR_BYTES]));
        let (_, recovered) = open(&copy).unwrap();
        assert_eq!(indexes(&recovered, 1), (1..=9).map(|i| (i, 1)).collect::<Vec<_>>(), "batch {number} is torn");
        assert!(recovered.report.truncated_at.is_some() == (bytes > SECTOR_BYTES as u64));
    }
}

#[test]
fn missing_batch_is_corruption_if_a_later_batch_marks_it_synced() {
    let (disk, file) = wal_with_ten_entries(3);
    let disk = disk.crash_power();
    let all = batches(&disk, &file);
    let zeros = vec![0; 64 << 10];
    for (number, first, bytes) in &all[..all.len() - 5] {
        let copy = disk.fork(*number);
        assert!(copy.poke(&file, *first, &zeros[..*bytes as usize]));
        let (path, _) = corruption_location(&copy);
        assert_eq!(path, file, "batch {number}");
    }
}

#[test]
fn lost_and_misdirected_writes_are_detected() {
    for (fault, seed) in [(Fault::LostWrite, 4), (Fault::MisdirectedWrite, 5), (Fault::MisdirectedWrite, 6)] {
        let disk = FaultDisk::new(seed);
        let wal = with_shards(&disk, 1);
        disk.inject(Injection { path: "segment".into(), skip: 2, fault });
        for index in 1..=10 {
            block_on(wal.append(vec![entry_record(1, index, 1, 3000)])).unwrap();
        }
        assert_eq!(disk.pending_injections(), 0);
        corruption_location(&disk.crash_power());
    }
}

#[test]
fn misdirected_last_write_is_detected() {
    let mut detected = 0;
    for seed in 0..10 {
        let disk = FaultDisk::new(seed);
        let wal = with_shards(&disk, 1);
        disk.inject(Injection { path: "segment".into(), skip: 0, fault: Fault::MisdirectedWrite });
        block_on(wal.append(vec![entry_record(1, 1, 1, 100)])).unwrap();
        detected += u64::from(open(&disk.crash_power()).is_err());
    }
    assert_eq!(detected, 10);
}

#[test]
fn runtime_reads_verify_checksums() {
    for fault in [Fault::BitFlip, Fault::MisdirectedRead, Fault::Eio] {
        let (disk, _) = wal_with_ten_entries(7);
        let (wal, _) = open(&disk).unwrap();
        for index in 11..=30 {
            block_on(wal.append(vec![entry_record(1, index, 1, 3000)])).unwrap();
        }
        disk.inject(Injection { path: "segment".into(), skip: 0, fault });
        let result = block_on(wal.read_entries(ShardId(1), 1, 1 << 20));
        match (fault, result) {
            (Fault::Eio, Err(StorageError::Disk(_)))
            | (Fault::MisdirectedRead, Err(StorageError::Corruption { .. })) => {
                let read = block_on(wal.read_entries(ShardId(1), 1, 1 << 20)).unwrap();
                assert_eq!(read.len(), 30);
            }
            (Fault::BitFlip, Err(StorageError::Corruption { .. })) => assert!(wal.poison_error().is_none()),
            // The flipped bit was in readahead data outside the requested batches.
            (Fault::BitFlip, Ok(read)) => assert!(read.iter().zip(1..).all(|(e, i)| *e == entry(1, i, 1, 3000))),
            (fault, other) => panic!("{fault:?}: {other:?}"),
        }
    }
}

#[test]
fn missing_segment_is_corruption_unless_it_was_recycled() {
    let disk = FaultDisk::new(8);
    let wal = with_shards(&disk, 1);
    for index in 1..=60 {
        block_on(wal.append(vec![entry_record(1, index, 1, 8000)])).unwrap();
        block_on(wal.maintain()).unwrap();
    }
    assert!(wal.stats().segments >= 4);
    let live = wal.stats().segments as usize;
    drop(wal);
    let files = segments(&disk);
    for file in &files[..live - 1] {
        let copy = disk.fork(1);
        block_on(crate::disk::Disk::remove(&copy, file)).unwrap();
        assert!(matches!(open(&copy), Err(StorageError::Corruption { .. })), "missing {file} was not detected");
    }
    let (wal, _) = open(&disk.fork(2)).unwrap();
    wal.set_flushed_index(ShardId(1), 60);
    block_on(wal.maintain()).unwrap();
    assert!(wal.stats().segments < live as u64);
}

#[test]
fn distant_corruption_in_an_unused_segment_is_ignored() {
    const FAR: u64 = 5 << 20;
    let (disk, file) = wal_with_ten_entries(12);
    let disk = disk.crash_power();
    let last = batches(&disk, &file).last().unwrap().0;
    let spare = format!("store-0000/log/{}", file_name(parse_sequence(file.rsplit('/').next().unwrap()).unwrap() + 1));
    let written = block_on(disk.open(&spare, OpenMode::Create)).unwrap();
    block_on(disk.write_at(&written, 0, DiskBuf::zeroed(FAR as usize + SECTOR_BYTES))).0.unwrap();
    block_on(disk.sync(&written)).unwrap();
    block_on(disk.sync_dir("store-0000/log")).unwrap();

    let put = |disk: &FaultDisk, offset: u64, number: u64| {
        let mut sector = [9; SECTOR_BYTES];
        seal(&mut sector, number, (offset / SECTOR_BYTES as u64) as u32, false, Seed::new(&[7; 16]));
        assert!(disk.poke(&spare, offset, &sector));
    };
    // A corrupt sector far into the stale data of a recycled segment is ignored.
    let far = disk.fork(1);
    put(&far, FAR, last - 1);
    assert!(far.flip_bit(&spare, FAR + 100, 1));
    assert_eq!(indexes(&open(&far.fork(1)).unwrap().1, 1).len(), 10);
    // If the segment holds a later batch, the corrupt sector may have been live data.
    put(&far, 4096, last + 1);
    assert_eq!(corruption_location(&far), (spare.clone(), FAR));
    // A corrupt sector near the start may belong to the segment's first batches.
    let near = disk.fork(2);
    put(&near, 4096, last - 1);
    assert!(near.flip_bit(&spare, 4196, 1));
    assert_eq!(corruption_location(&near), (spare.clone(), 4096));
}

#[test]
fn wal_of_another_store_or_version_is_rejected() {
    let (disk, file) = wal_with_ten_entries(9);
    let disk = disk.crash_power();
    let other = WalOptions { store_identity: [8; 16], ..options() };
    let error = block_on(Wal::open(disk.clone(), "store-0000/log", other)).map(|_| ()).unwrap_err();
    assert!(matches!(&error, StorageError::Corruption { got, .. } if got.contains("another store")), "{error}");

    let mut sector: [u8; SECTOR_BYTES] = disk.peek(&file).unwrap()[..SECTOR_BYTES].try_into().unwrap();
    let number = crate::wal::segment::sector::batch_number(&sector);
    let mut open_as = |version: u8| {
        sector[4] = version;
        crate::wal::segment::sector::seal(&mut sector, number, 0, true, Seed::new(&[7; 16]));
        assert!(disk.poke(&file, 0, &sector));
        open(&disk).map(|_| ()).unwrap_err()
    };
    let older = open_as(2);
    let newer = open_as(4);
    assert!(matches!(older, StorageError::ObsoleteVersion { got: 2, known: 3, .. }), "{older}");
    assert!(matches!(newer, StorageError::UnsupportedVersion { got: 4, known: 3, .. }), "{newer}");
}

#[test]
fn failed_open_modifies_no_file() {
    let (disk, file) = wal_with_ten_entries(10);
    let disk = disk.crash_power();
    disk.flip_bit(&file, 600, 1);
    let before: Vec<_> = segments(&disk).into_iter().map(|f| disk.peek(&f)).collect();
    corruption_location(&disk);
    let after: Vec<_> = segments(&disk).into_iter().map(|f| disk.peek(&f)).collect();
    assert!(before == after);
}

#[test]
fn client_bytes_are_never_mistaken_for_a_batch_header() {
    // Tear the write of an entry whose body is filled with fake batch headers.
    let disk = FaultDisk::new(11);
    let wal = with_shards(&disk, 1);
    let mut fake = entry(1, 1, 1, 12_000);
    let mut body = fake.body.to_vec();
    for chunk in body.chunks_mut(16) {
        chunk.copy_from_slice(&b"RKLB\x01\0\0\0\xff\xff\0\0\0\0\0\0"[..chunk.len()]);
    }
    fake.body = body.into();
    fake.body_crc = crc32c::crc32c(&fake.body);
    block_on(wal.append(vec![vote_record(1, 1)])).unwrap();
    disk.crash_after_writes(1);
    assert!(block_on(wal.append(vec![Record::Entry(fake)])).is_err());
    let (_, recovered) = open(&disk.crash_power()).unwrap();
    assert!(indexes(&recovered, 1).len() <= 1);
}

/// Returns a copy of `disk` on which `file` has another `content`, or is missing.
fn with_content(disk: &FaultDisk, file: &str, content: Option<&[u8]>) -> FaultDisk {
    let copy = disk.fork(1);
    block_on(copy.remove(file)).unwrap();
    if let Some(content) = content {
        block_on(copy.open(file, OpenMode::Create)).unwrap();
        copy.poke(file, 0, content);
    }
    copy
}

#[test]
fn newest_segment_that_is_missing_cut_short_or_zeroed_at_any_offset_is_corruption() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    for index in 1..=40 {
        block_on(wal.maintain()).unwrap();
        block_on(wal.append(vec![entry_record(1, index, 1, 3000)])).unwrap();
    }
    assert_eq!(wal.stats().segments, 2);
    let file = &segments(&disk)[1];
    let intact = disk.peek(file).unwrap();
    assert_eq!(&corruption_location(&with_content(&disk, file, None)).0, file);
    for kept_bytes in (0..intact.len() - 4096).step_by(1280) {
        let mut content = intact[..kept_bytes].to_vec();
        assert_eq!(&corruption_location(&with_content(&disk, file, Some(&content))).0, file);
        content.resize(intact.len(), 0);
        assert_eq!(&corruption_location(&with_content(&disk, file, Some(&content))).0, file);
    }
}

#[test]
fn wal_that_ends_before_a_durable_batch_opens_only_on_request() {
    let disk = FaultDisk::new(1);
    let wal = with_shards(&disk, 1);
    let older = disk.fork(1);
    block_on(wal.append(vec![vote_record(1, 2)])).unwrap();
    let opens = |disk: &FaultDisk, accepts_lost_end| {
        let options = WalOptions { durable_batch: wal.durable_batch(), accepts_lost_end, ..options() };
        block_on(Wal::open(disk.fork(2), "store-0000/log", options)).is_ok()
    };
    assert_eq!([opens(&disk, false), opens(&older, false), opens(&older, true)], [true, false, true]);
}
