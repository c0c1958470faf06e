//! Tests with corrupted journal files. Recovery must report corruption or return a prefix with all synced records.

use super::harness::{
    OwnedOp, Recovered, SEGMENT_BYTES, TestJournal, copy_journal, file_name, image_of, numbered_put, read_segments,
    recover, segment_files,
};
use crate::journal::Position;
use crate::journal::header::HEADER_BYTES;
use ringkv_storage::error::StorageError;
use std::path::Path;
use tempfile::TempDir;

const VALUE_BYTES: usize = 300;

/// Writes a journal with records up to `last`. Those up to `synced` are durable, and an empty frame records that.
fn write_journal(synced: u64, last: u64) -> TempDir {
    let (dir, mut journal) = TestJournal::create();
    journal.put_many(synced, VALUE_BYTES);
    journal.state.sync_to(Position(synced)).expect("synced");
    journal.append(&[]);
    journal.put_many(last - synced, VALUE_BYTES);
    dir
}

fn expected(last: u64) -> Vec<(u64, OwnedOp)> {
    (1..=last).map(|seq| (seq, numbered_put(seq, VALUE_BYTES))).collect()
}

/// Copies `dir`, applies `change` to the copy of the file `path`, and recovers the copy.
fn recover_modified(dir: &Path, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Recovered {
    let mut segments = read_segments(dir);
    change(segments.get_mut(&file_name(path)).expect("segment file"));
    recover(image_of(&segments).path(), 0)
}

fn is_corruption(result: &Recovered) -> bool {
    matches!(result, Err(StorageError::Corruption { .. }))
}

/// Returns whether `result` is a corruption error, or a prefix that includes all records up to `synced`.
fn is_prefix_or_corruption(result: &Recovered, synced: u64) -> bool {
    match result {
        Ok((records, last)) => *last >= synced && *records == expected(*last),
        Err(_) => is_corruption(result),
    }
}

#[test]
#[ignore = "run by .ci/slow"]
fn bit_flip_is_detected_or_loses_only_unsynced_records() {
    let dir = write_journal(100, 110);
    let files = segment_files(dir.path());
    assert!(files.len() >= 3);
    let mut corruptions = 0;
    for file in &files {
        let bytes = std::fs::metadata(file).expect("metadata").len() as usize;
        for at in (0..HEADER_BYTES).chain((HEADER_BYTES..bytes).step_by(37)) {
            let result = recover_modified(dir.path(), file, |bytes| bytes[at] ^= 1 << (at % 8));
            assert!(is_prefix_or_corruption(&result, 100), "{file:?} at {at}: {result:?}");
            corruptions += u64::from(is_corruption(&result));
            // Any flip in the 64 used bytes of the segment header must be detected.
            assert!(at >= 64 || is_corruption(&result), "{file:?} at {at}");
        }
    }
    assert!(corruptions > 800, "{corruptions}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn truncation_loses_only_the_truncated_frames() {
    let dir = write_journal(20, 23);
    let file = &segment_files(dir.path())[0];
    let frame = 32 + 12 + 8 + VALUE_BYTES;
    let from = HEADER_BYTES + 20 * frame + 32;
    for at in from..=from + 3 * frame {
        let last = 20 + (at - from) as u64 / frame as u64;
        let truncated = recover_modified(dir.path(), file, |bytes| bytes.truncate(at));
        assert_eq!(truncated.expect("opened"), (expected(last), last), "truncated at {at}");
        let zeroed = recover_modified(dir.path(), file, |bytes| bytes[at..].fill(0));
        assert!(is_prefix_or_corruption(&zeroed, last), "{at}: {zeroed:?}");
        // One more frame can survive if its last bytes were zero anyway.
        assert!(zeroed.expect("opened").1 <= last + 1);
    }
}

#[test]
fn hole_is_corruption_if_synced_and_a_torn_tail_otherwise() {
    let dir = write_journal(100, 110);
    let files = segment_files(dir.path());
    for (at, file) in files.iter().enumerate() {
        let bytes = std::fs::metadata(file).expect("metadata").len() as usize;
        for page in (4096..bytes).step_by(4096) {
            let result = recover_modified(dir.path(), file, |bytes| bytes[page..page + 4096].fill(0));
            assert!(is_prefix_or_corruption(&result, 100), "{file:?} at {page}");
            assert!(at + 1 == files.len() || is_corruption(&result), "{file:?} at {page}");
        }
    }
}

#[test]
fn missing_synced_segment_is_corruption() {
    let dir = write_journal(100, 110);
    let files = segment_files(dir.path());
    for file in &files[..files.len() - 1] {
        let copy = copy_journal(dir.path());
        std::fs::remove_file(copy.path().join("log").join(file.file_name().expect("file name"))).expect("removed");
        let result = recover(copy.path(), 0);
        assert!(is_corruption(&result), "{file:?}: {result:?}");
    }
    let empty = tempfile::tempdir().expect("temp dir");
    assert!(is_corruption(&recover(empty.path(), 5)), "flushed records imply that a journal existed");
    assert_eq!(recover(dir.path(), 0).expect("opened").1, 110);
}

#[test]
fn renamed_segment_is_corruption() {
    // Renaming the second segment changes the order. Renaming the last one keeps the order but not the number.
    for back in [false, true] {
        let dir = write_journal(100, 110);
        let mut files = segment_files(dir.path());
        let moved = if back { files.pop().expect("segment file") } else { files.remove(1) };
        std::fs::rename(moved, dir.path().join("log/00000000000000ff.wal")).expect("renamed");
        assert!(is_corruption(&recover(dir.path(), 0)));
    }
}

#[test]
fn older_version_is_read_and_newer_is_rejected() {
    let dir = write_journal(3, 3);
    let of_version = |version| {
        recover_modified(dir.path(), &segment_files(dir.path())[0], |bytes| {
            bytes[4] = version;
            let crc = crc32c::crc32c(&bytes[..60]);
            bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        })
    };
    assert_eq!(of_version(1).expect("opened"), (expected(3), 3));
    let newer = of_version(3);
    std::assert_matches!(newer, Err(StorageError::UnsupportedVersion { got: 3, known: 2, .. }));
}

#[test]
fn recovery_modifies_nothing_on_corruption() {
    let dir = write_journal(100, 110);
    let file = segment_files(dir.path())[1].clone();
    let mut bytes = std::fs::read(&file).expect("read");
    bytes[5000] ^= 1;
    std::fs::write(&file, bytes).expect("written");
    let before = read_segments(dir.path());
    assert!(is_corruption(&recover(dir.path(), 0)));
    assert_eq!(read_segments(dir.path()), before);
}

#[test]
fn frame_at_the_wrong_offset_is_rejected() {
    let dir = write_journal(10, 10);
    let frame = 32 + 12 + 8 + VALUE_BYTES;
    let file = &segment_files(dir.path())[0];
    // Move the final empty frame to the last record's offset. If accepted there, its watermark would imply corruption.
    let moved = recover_modified(dir.path(), file, |bytes| {
        let marker = HEADER_BYTES + 10 * frame;
        bytes.copy_within(marker..marker + 32, marker - frame);
        bytes[marker..marker + 32].fill(0);
    });
    assert_eq!(moved.expect("opened").1, 9);
    assert!(SEGMENT_BYTES as usize > HEADER_BYTES + 11 * frame);
}

/// No frame has a watermark for these records. Only the next segment's header shows that they were durable.
#[test]
fn hole_in_records_synced_by_recovery_is_corruption() {
    let (dir, mut journal) = TestJournal::create();
    journal.put_many(10, VALUE_BYTES);
    drop(journal);
    assert_eq!(recover(dir.path(), 0).expect("opened").1, 10);
    for record in 0..10 {
        let at = HEADER_BYTES + record * (32 + 12 + 8 + VALUE_BYTES) + 100;
        let result = recover_modified(dir.path(), &segment_files(dir.path())[0], |bytes| bytes[at] ^= 1);
        assert!(is_corruption(&result), "record {record}: {result:?}");
    }
}
