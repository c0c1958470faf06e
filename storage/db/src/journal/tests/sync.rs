//! Tests of group commit and segment preparation.

use super::harness::{SEGMENT_BYTES, TestJournal, image_of, numbered_put, options, recover, segment_files};
use super::power::{DurableFiles, recording_sync};
use crate::journal::segment::Segment;
use crate::journal::{Position, open};
use ringkv_storage::disk::OpenMode;
use ringkv_storage::disk::files::Root;
use ringkv_testbed::skip;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

#[test]
fn waiters_share_one_sync() {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let (started, is_started) = mpsc::channel();
    let (resume, resume_rx) = mpsc::channel();
    let resume_rx = Mutex::new(resume_rx);
    let slow = Box::new(move |segment: &Segment, range| {
        // Call 0 is the open's sync. Call 1 stalls.
        if counted.fetch_add(1, Ordering::SeqCst) == 1 {
            started.send(()).expect("sent");
            resume_rx.lock().expect("no panic").recv().expect("resumed");
        }
        segment.sync_pages(range)
    });
    let (_dir, mut journal) = TestJournal::create_with_sync(slow);
    let first = journal.put(10);
    let state = Arc::clone(&journal.state);
    thread::scope(|scope| {
        let syncing = scope.spawn(|| state.sync_to(first));
        is_started.recv().expect("started");
        let later: Vec<Position> = (0..4).map(|_| journal.put(10)).collect();
        assert_eq!(state.synced_seq(), 0, "records are not durable before the sync finishes");
        // A position that is already durable must not wait for the running sync.
        let (result_tx, result_rx) = mpsc::channel();
        let durable = &state;
        scope.spawn(move || result_tx.send(durable.sync_to(Position(0)).is_ok()));
        let immediate = result_rx.recv_timeout(Duration::from_secs(20));
        let state = &state;
        let waiting: Vec<_> = later.into_iter().map(|at| scope.spawn(move || state.sync_to(at))).collect();
        resume.send(()).expect("sent");
        assert_eq!(immediate, Ok(true));
        syncing.join().expect("no panic").expect("synced");
        for waiting in waiting {
            waiting.join().expect("no panic").expect("synced");
        }
    });
    assert_eq!(state.synced_seq(), 5);
    assert_eq!(calls.load(Ordering::SeqCst), 3);
}

#[test]
fn syncs_acknowledged_to_two_threads_are_durable() {
    let dir = tempfile::tempdir().expect("temp dir");
    let durable = DurableFiles::default();
    let (journal, _) =
        TestJournal::open_with_sync(dir.path(), 0, recording_sync(dir.path(), &durable)).expect("opened");
    let state = Arc::clone(&journal.state);
    let journal = Mutex::new(journal);
    let acknowledged = thread::scope(|scope| {
        let write_loop = || {
            for _ in 0..150 {
                let position = journal.lock().expect("no panic").put(300);
                state.sync_to(position).expect("synced");
                assert!(state.synced_seq() >= position.0);
            }
        };
        let threads = [scope.spawn(write_loop), scope.spawn(write_loop)];
        scope.spawn(|| (0..200).for_each(|_| state.prepare().expect("prepared")));
        threads.into_iter().for_each(|thread| thread.join().expect("no panic"));
        300
    });
    // This unsynced record is lost.
    journal.lock().expect("no panic").put(300);
    let image = image_of(&durable.lock().expect("no panic"));
    assert!(segment_files(image.path()).len() >= 6);
    let (records, last) = recover(image.path(), 0).expect("opened");
    assert_eq!(last, acknowledged);
    assert!(records.iter().all(|(seq, op)| *op == numbered_put(*seq, 300)));
}

#[test]
fn segment_is_prewritten_only_when_syncs_are_frequent() {
    let dir = tempfile::tempdir().expect("temp dir");
    let root = Root::open(dir.path()).expect("temp dir");
    let furthest = Arc::new(AtomicUsize::new(0));
    let reached = furthest.clone();
    let sync_pages = move |segment: &Segment, range: Range<usize>| {
        reached.fetch_max(range.end, Ordering::Relaxed);
        segment.sync_pages(range)
    };
    let opened = open(&root, 0, options(1 << 20), &mut |_, _| Ok(()), Box::new(sync_pages));
    let (writer, state, _) = opened.expect("opened");
    let mut journal = TestJournal { writer, state, next_seq: 1 };
    journal.state.prepare().expect("prepare one segment");
    assert_eq!(journal.state.prepared_counts(), (1, 0));
    // The first 58 records fill the 3 segments that are smaller than the standard size.
    journal.put_many(58 + 40, 10_000);
    journal.state.prepare().expect("prepare more segments");
    assert_eq!(journal.state.prepared_counts(), (4, 0), "heavy use adds prepared segments");
    assert!(furthest.load(Ordering::Relaxed) <= 512, "no prewrite without syncs");
    for _ in 0..10 {
        let last = journal.put(1000);
        journal.state.sync_to(last).expect("synced");
    }
    assert!(furthest.load(Ordering::Relaxed) < 500_000);
    journal.state.prepare().expect("written");
    assert_eq!(furthest.load(Ordering::Relaxed), 1 << 20, "prewritten to the end of the segment");
    assert_eq!(journal.state.prepared_counts(), (4, 0));
    // The prewritten segment keeps its records and accepts new ones.
    let all: Vec<Position> = (0..80).map(|_| journal.put(10_000)).collect();
    journal.state.sync_to(all[79]).expect("synced");
    assert_eq!(recover(dir.path(), 0).expect("no error").0.len(), 58 + 130);
}

#[test]
fn prepared_segments_are_zeroed_and_keep_their_size() {
    let dir = tempfile::tempdir().expect("temp dir");
    let root = Root::open(dir.path()).expect("temp dir");
    // The size is not a multiple of the 16 KiB zeroing step.
    let bytes = 100 << 10;
    let opened = open(&root, 0, options(bytes), &mut |_, _| Ok(()), Box::new(Segment::sync_pages));
    let (writer, state, _) = opened.expect("opened");
    let mut journal = TestJournal { writer, state, next_seq: 1 };
    let assert_zeroed = |journal: &TestJournal| {
        journal.state.prepare().expect("prepared");
        let ready = segment_files(dir.path()).split_off(1);
        assert_eq!(ready.len(), journal.state.prepared_counts().0);
        for file in ready {
            let contents = std::fs::read(file).expect("read");
            assert!(contents.len() as u64 == bytes && contents[512..].iter().all(|byte| *byte == 0));
        }
    };
    assert_zeroed(&journal);
    for syncs in [false, true] {
        for _ in 0..250 {
            let last = journal.put(1000);
            if syncs {
                journal.state.sync_to(last).expect("synced");
            }
        }
        journal.state.release(journal.next_seq - 1).expect("released");
        assert_zeroed(&journal);
    }
    assert!(journal.state.prepared_counts().1 > 0, "no segment was recycled");
}

fn supports_zero_range(dir: &Path) -> bool {
    let root = Root::open(dir).expect("temp dir").buffered();
    let file = root.open_file("probe", OpenMode::Create).expect("created");
    file.write_at(0, &[1; 8192]).expect("written");
    file.zero_range(4096, 4096).expect("zero range")
}

/// Without the discard, a system-wide `sync` would write the obsolete frames to disk.
#[test]
fn released_unsynced_frames_are_discarded() {
    let (dir, mut journal) = TestJournal::create();
    let with_frames = || {
        let holds = |file: &PathBuf| std::fs::read(file).expect("read")[512..].iter().any(|byte| *byte != 0);
        segment_files(dir.path()).iter().filter(|file| holds(file)).count()
    };
    journal.put_many(60, 1000);
    assert!(with_frames() > 3);
    let kept = segment_files(dir.path());
    journal.state.release(60).expect("released");
    assert_eq!(segment_files(dir.path()), kept, "files are kept for recycling");
    if !supports_zero_range(dir.path()) {
        return skip("the file system cannot zero a range");
    }
    assert_eq!(
        with_frames(),
        2,
        "only the writer's segment and the first, where the open's sync counts as frequent, keep frames"
    );
    for _ in 0..60 {
        let last = journal.put(1000);
        journal.state.sync_to(last).expect("synced");
    }
    journal.state.release(120).expect("released");
    assert!(with_frames() > 1, "synced frames are kept, because written blocks sync faster");
}

/// Returns the resident size of this process's mapping of `file`, in KiB.
fn mapped_kib(file: &Path) -> u64 {
    let maps = std::fs::read_to_string("/proc/self/smaps").expect("read");
    let mut of_file = maps.lines().skip_while(|line| !line.ends_with(&*file.to_string_lossy()));
    let resident = of_file.find_map(|line| line.strip_prefix("Rss:")).expect("mapped");
    resident.trim().trim_end_matches(" kB").parse().expect("number")
}

#[test]
fn pages_are_prefaulted_ahead_of_the_writer_and_unmapped_behind() {
    let (dir, mut journal) = TestJournal::create();
    let segment_kib = SEGMENT_BYTES >> 10;
    for round in 0..10 {
        while journal.writer.has_capacity(&[numbered_put(journal.next_seq, 1000).op()]) {
            journal.put(1000);
        }
        journal.put(1000);
        journal.state.prepare().expect("prepared");
        let mapped = || segment_files(dir.path()).iter().map(|file| mapped_kib(file)).collect::<Vec<_>>();
        let (ready, _) = journal.state.prepared_counts();
        let before = mapped();
        assert!(round < 2 || before[before.len() - 1] == 0, "prefaulted despite rare syncs: {before:?}");
        journal.state.prefault().expect("prefaulted");
        let mapped = mapped();
        let (full, rest) = mapped.split_at(mapped.len() - ready - 1);
        assert!(full.len() == round + 1 && full.iter().all(|kib| *kib == 0), "{mapped:?}");
        assert_eq!(rest[..2], [segment_kib, segment_kib], "current and next segment: {mapped:?}");
    }
    let all = journal.next_seq - 1;
    drop(journal);
    let (records, last) = recover(dir.path(), 0).expect("no error");
    assert!(last == all && records.iter().all(|(seq, op)| *op == numbered_put(*seq, 1000)));
}
