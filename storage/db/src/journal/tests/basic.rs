//! Tests of appending, reopening, segment rotation and release, and failure handling.

use super::harness::{OwnedOp, SEGMENT_BYTES, TestJournal, copy_journal, numbered_put, recover, segment_files};
use crate::journal::Position;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::NEVER_MS;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

fn seqs(found: &[(u64, OwnedOp)]) -> Vec<u64> {
    found.iter().map(|(seq, _)| *seq).collect()
}

#[test]
fn records_are_replayed_with_their_sequence_numbers() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (mut journal, before) = TestJournal::open(dir.path(), 0).expect("opened");
    assert_eq!(before, []);
    let batch = [
        OwnedOp::put(b"a", b"one"),
        OwnedOp { keyspace: 7, key: b"b".to_vec(), value: Some(Vec::new()), expiry_ms: 99 },
        OwnedOp { keyspace: 9, key: Vec::new(), value: None, expiry_ms: NEVER_MS },
    ];
    journal.append(&batch);
    journal.append(&[]);
    journal.put(10);
    drop(journal);
    let expected: Vec<(u64, OwnedOp)> = (1..).zip(batch).chain([(4, numbered_put(4, 10))]).collect();
    assert_eq!(recover(dir.path(), 0).expect("opened"), (expected.clone(), 4));
    assert_eq!(recover(dir.path(), 2).expect("opened"), (expected[2..].to_vec(), 4));
    assert_eq!(recover(dir.path(), 9).expect("opened"), (Vec::new(), 9));
}

#[test]
fn segments_rotate_and_are_released() {
    let (dir, mut journal) = TestJournal::create();
    for seq in 1..=100 {
        let before = journal.state.bytes();
        let fits = journal.writer.has_capacity(&[numbered_put(seq, 1000).op()]);
        journal.put(1000);
        assert_eq!(journal.state.bytes() == before, fits, "the writer rotates exactly when the segment is full");
        if seq % 30 == 0 {
            journal.state.prepare().expect("prepared");
        }
    }
    assert!(journal.state.bytes() >= 6 * SEGMENT_BYTES);
    drop(journal);
    let (mut journal, records) = TestJournal::open(dir.path(), 0).expect("opened");
    assert_eq!(seqs(&records), (1..=100).collect::<Vec<_>>());
    journal.put(1000);
    journal.state.release(100).expect("released");
    assert_eq!(journal.state.bytes(), SEGMENT_BYTES);
    drop(journal);
    assert_eq!(seqs(&recover(dir.path(), 100).expect("opened").0), [101]);
    let missing = recover(dir.path(), 0);
    std::assert_matches!(missing, Err(StorageError::Corruption { .. }));
}

#[test]
fn reopening_without_writes_adds_no_segments() {
    let dir = tempfile::tempdir().expect("temp dir");
    for seq in 1..20 {
        let (mut journal, _) = TestJournal::open(dir.path(), 0).expect("opened");
        journal.put(10);
        drop(journal);
        assert_eq!(recover(dir.path(), 0).expect("opened").1, seq);
        assert_eq!(recover(dir.path(), 0).expect("opened").1, seq);
    }
    let bytes: u64 = segment_files(dir.path()).iter().map(|file| file.metadata().expect("metadata").len()).sum();
    assert_eq!(bytes, 19 * 4096 + 2 * SEGMENT_BYTES);
}

#[test]
fn full_segments_hold_no_descriptor() {
    let (dir, mut journal) = TestJournal::create();
    let last = journal.put_many(100, 1000);
    let descriptors = std::fs::read_dir("/proc/self/fd").expect("listed");
    let paths = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    let root = dir.path().canonicalize().expect("resolved");
    assert_eq!(paths.filter(|path| path.starts_with(&root) && !path.is_dir()).count(), 1);
    journal.state.sync_to(last).expect("synced");
}

#[test]
fn failed_removal_of_a_released_segment_is_retried() {
    let dir = tempfile::tempdir().expect("temp dir");
    TestJournal::open(dir.path(), 0).expect("opened").0.put(10);
    let (journal, _) = TestJournal::open(dir.path(), 0).expect("opened");
    // A directory in the segment's place fails the removal.
    let released = segment_files(dir.path()).remove(0);
    std::fs::remove_file(&released).and_then(|()| std::fs::create_dir(&released)).expect("replaced");
    assert!(journal.state.release(1).is_err());
    std::fs::remove_dir(&released).and_then(|()| std::fs::write(&released, b"")).expect("restored");
    journal.state.prepare().expect("prepared");
    assert!(!released.exists());
}

#[test]
fn removed_empty_segments_return_only_after_the_next_rotation() {
    let (dir, mut journal) = TestJournal::create();
    journal.state.prepare().expect("prepared");
    journal.state.remove_unused();
    journal.state.prepare().expect("prepared");
    assert_eq!(segment_files(dir.path()).len(), 1);
    journal.put_many(20, 1000);
    journal.state.prepare().expect("prepared");
    assert!(journal.state.prepared_counts().0 > 0);
}

#[test]
fn oversized_batch_gets_its_own_segment() {
    let (dir, mut journal) = TestJournal::create();
    journal.state.prepare().expect("prepared");
    journal.put(10);
    let large: Vec<OwnedOp> = (2..12).map(|seq| numbered_put(seq, 10_000)).collect();
    let position = journal.append(&large);
    journal.put(10);
    journal.state.sync_to(position).expect("synced");
    drop(copy_journal(dir.path()));
    journal.state.release(11).expect("released");
    drop(journal);
    let (records, last) = recover(dir.path(), 11).expect("opened");
    assert_eq!((seqs(&records), last), (vec![12], 12));
}

#[test]
fn failed_sync_poisons_the_journal() {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let fails = Box::new(move |segment: &crate::journal::segment::Segment, range| {
        match counted.fetch_add(1, Ordering::Relaxed) {
            2 => Err(io::Error::from_raw_os_error(5)),
            _ => segment.sync_pages(range),
        }
    });
    let (dir, mut journal) = TestJournal::create_with_sync(fails);
    let first = journal.put(10);
    journal.state.sync_to(first).expect("synced");
    journal.state.sync_to(first).expect("already durable");
    assert_eq!(calls.load(Ordering::Relaxed), 2);
    let second = journal.put(10);
    assert!(!journal.state.is_poisoned());
    for position in [second, second, first, Position(0)] {
        assert!(matches!(journal.state.sync_to(position), Err(StorageError::Poisoned { .. })));
    }
    assert!(journal.state.is_poisoned());
    // A thread that checked before the failure and takes the sync lock next must not retry the sync.
    assert!(matches!(journal.state.sync_appended(), Err(StorageError::Poisoned { .. })));
    assert!(matches!(journal.writer.append(3, &[]), Err(StorageError::Poisoned { .. })));
    assert!(matches!(journal.state.release(0), Ok(())));
    assert_eq!(calls.load(Ordering::Relaxed), 3);
    drop(journal);
    assert_eq!(recover(dir.path(), 0).expect("opened").1, 2);
}

/// Releasing syncs neither the released frames nor the frames written after them.
#[test]
fn releasing_segments_syncs_only_one_header() {
    let synced = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&synced);
    let counts = Box::new(move |segment: &crate::journal::segment::Segment, range: std::ops::Range<usize>| {
        counted.fetch_add(range.len(), Ordering::Relaxed);
        segment.sync_pages(range)
    });
    let (_dir, mut journal) = TestJournal::create_with_sync(counts);
    let opened = synced.load(Ordering::Relaxed);
    journal.put_many(60, 1000);
    journal.state.release(40).expect("released");
    assert!(journal.state.bytes() < 3 * SEGMENT_BYTES, "some segments were released");
    assert_eq!(synced.load(Ordering::Relaxed) - opened, 512);
    journal.state.sync_to(Position(60)).expect("synced");
    let later = synced.load(Ordering::Relaxed) - opened - 512;
    assert!((20_000..40_000).contains(&later), "synced {later} bytes; expected only the remaining segments");
}

#[test]
fn poisoned_journal_releases_no_segments() {
    let fails = Box::new(|segment: &crate::journal::segment::Segment, range: std::ops::Range<usize>| {
        // Header syncs succeed even after the failure, like on a kernel that reports a write error only once.
        if range.end > 8000 { Err(io::Error::from_raw_os_error(5)) } else { segment.sync_pages(range) }
    });
    let (dir, mut journal) = TestJournal::create_with_sync(fails);
    let last = journal.put_many(60, 1000);
    assert!(journal.state.sync_to(last).is_err());
    let before = segment_files(dir.path());
    assert!(matches!(journal.state.release(40), Err(StorageError::Poisoned { .. })));
    assert_eq!(segment_files(dir.path()), before);
}

#[test]
fn unusable_spare_is_removed_and_the_retry_creates_a_segment() {
    let (dir, mut journal) = TestJournal::create();
    journal.put_many(40, 1000);
    journal.state.prepare().expect("prepared");
    journal.state.release(40).expect("released");
    // Use up the prepared segments so that a spare is recycled next. A directory at its new name fails the rename.
    while journal.state.bytes() < 2 * SEGMENT_BYTES {
        journal.put(1000);
    }
    let newest = segment_files(dir.path()).pop().expect("segment file");
    let number =
        u64::from_str_radix(&newest.file_name().expect("file name").to_string_lossy()[..16], 16).expect("number");
    let obstacle = dir.path().join(format!("log/{:016x}.wal", number + 1));
    std::fs::create_dir(&obstacle).expect("created");
    let before = segment_files(dir.path()).len();
    assert!(journal.state.prepare().is_err());
    assert_eq!(segment_files(dir.path()).len(), before - 1, "the unusable spare must be removed");
    journal.state.prepare().expect("the retry creates a new segment");
    std::fs::remove_dir(&obstacle).expect("removed");
    journal.put_many(40, 1000);
    let last = journal.next_seq - 1;
    drop(journal);
    assert_eq!(recover(dir.path(), 40).expect("opened").1, last);
}

#[test]
fn recycled_segments_are_zeroed_and_unused_ones_removed_on_close() {
    let (dir, mut journal) = TestJournal::create();
    journal.put_many(40, 1000);
    let before = segment_files(dir.path()).len();
    journal.state.release(40).expect("released");
    assert!(segment_files(dir.path()).len() + 1 >= before, "released files are kept as spares");
    journal.state.prepare().expect("prepared");
    let ready = segment_files(dir.path()).split_off(1);
    assert_eq!(ready.len(), journal.state.prepared_counts().0);
    for file in ready {
        assert!(std::fs::read(file).expect("read")[512..].iter().all(|byte| *byte == 0));
    }
    journal.writer.close();
    assert_eq!(segment_files(dir.path()).len(), 1, "only the segment with records remains");
    assert_eq!(recover(dir.path(), 40).expect("opened").1, 40);
}

/// After a failed sync, the page cache can hold data that is not on disk. Only rewriting it makes it durable.
#[test]
fn recovery_rewrites_only_frames_not_known_to_be_durable() {
    let (dir, mut journal) = TestJournal::create();
    journal.put_many(10, 1000);
    drop(journal);
    let unsynced = copy_journal(dir.path());
    let file = segment_files(unsynced.path())[0].clone();
    // Truncate the file as recovery would, because a truncation would also change the modification time.
    let open = std::fs::OpenOptions::new().write(true).open(&file).expect("opened");
    open.set_len(12 << 10).expect("truncated");
    let long_ago = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
    let written = || {
        let before = file.metadata().and_then(|data| data.modified()).expect("mtime") != long_ago;
        open.set_modified(long_ago).expect("set");
        before
    };
    written();
    assert_eq!(recover(unsynced.path(), 0).expect("opened").1, 10);
    assert!(written(), "unsynced frames are rewritten in place");
    assert_eq!(recover(unsynced.path(), 0).expect("opened").1, 10);
    assert!(!written(), "the next segment's header shows that the frames are durable");
}
