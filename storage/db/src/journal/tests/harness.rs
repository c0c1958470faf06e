//! Test helpers that open, write and recover a journal in a temporary directory.

use crate::journal::segment::{Segment, SyncPages};
use crate::journal::{JournalOptions, JournalState, JournalWriter, Op, Position, open};
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::StorageError;
use ringkv_storage::key::NEVER_MS;
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

/// An [`Op`] that owns its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedOp {
    pub keyspace: u32,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
    pub expiry_ms: u64,
}

impl OwnedOp {
    pub fn put(key: &[u8], value: &[u8]) -> OwnedOp {
        OwnedOp { keyspace: 1, key: key.to_vec(), value: Some(value.to_vec()), expiry_ms: NEVER_MS }
    }

    pub fn from_op(op: &Op<'_>) -> OwnedOp {
        let keyspace = op.keyspace.0;
        let expiry_ms = op.expiry_ms;
        OwnedOp { keyspace, key: op.key.to_vec(), value: op.value.map(<[u8]>::to_vec), expiry_ms }
    }

    pub fn op(&self) -> Op<'_> {
        let keyspace = KeyspaceId(self.keyspace);
        let expiry_ms = self.expiry_ms;
        Op { keyspace, key: &self.key, value: self.value.as_deref(), expiry_ms }
    }
}

/// The result of a recovery: the unflushed records and the last sequence number.
pub type Recovered = Result<(Vec<(u64, OwnedOp)>, u64), StorageError>;

thread_local! {
    static OPEN_COUNT: Cell<u64> = const { Cell::new(1) };
}

pub const SEGMENT_BYTES: u64 = 16 << 10;

pub fn options(segment_bytes: u64) -> JournalOptions {
    let seed = OPEN_COUNT.with(|openings| openings.replace(openings.get() + 1));
    JournalOptions { segment_bytes, prepared_segments: 1, seed }
}

/// An open journal.
pub struct TestJournal {
    pub writer: JournalWriter,
    pub state: Arc<JournalState>,
    pub next_seq: u64,
}

impl TestJournal {
    /// Creates a journal in a new temporary directory.
    pub fn create() -> (TempDir, TestJournal) {
        TestJournal::create_with_sync(Box::new(Segment::sync_pages))
    }

    pub fn create_with_sync(sync_pages: SyncPages) -> (TempDir, TestJournal) {
        let dir = tempfile::tempdir().expect("temp dir");
        let (journal, _) = TestJournal::open_with_sync(dir.path(), 0, sync_pages).expect("opened");
        (dir, journal)
    }

    pub fn open(dir: &Path, flushed_seq: u64) -> Result<(TestJournal, Vec<(u64, OwnedOp)>), StorageError> {
        TestJournal::open_with_sync(dir, flushed_seq, Box::new(Segment::sync_pages))
    }

    pub fn open_with_sync(
        dir: &Path,
        flushed_seq: u64,
        sync_pages: SyncPages,
    ) -> Result<(TestJournal, Vec<(u64, OwnedOp)>), StorageError> {
        let root = Root::open(dir).expect("temp dir");
        let mut records = Vec::new();
        let mut apply = |seq, op: Op<'_>| {
            records.push((seq, OwnedOp::from_op(&op)));
            Ok(())
        };
        let (writer, state, last) = open(&root, flushed_seq, options(SEGMENT_BYTES), &mut apply, sync_pages)?;
        Ok((TestJournal { writer, state, next_seq: last + 1 }, records))
    }

    pub fn append(&mut self, ops: &[OwnedOp]) -> Position {
        let ops: Vec<Op<'_>> = ops.iter().map(OwnedOp::op).collect();
        let position = self.writer.append(self.next_seq, &ops).expect("appended");
        self.next_seq += ops.len() as u64;
        assert_eq!(position, Position(self.next_seq - 1));
        position
    }

    /// Appends a [`numbered_put`] with a value of `bytes`.
    pub fn put(&mut self, bytes: usize) -> Position {
        let op = numbered_put(self.next_seq, bytes);
        self.append(&[op])
    }

    /// Calls [`TestJournal::put`] `count` times, and returns the last position.
    pub fn put_many(&mut self, count: u64, bytes: usize) -> Position {
        (0..count).fold(Position(self.next_seq - 1), |_, _| self.put(bytes))
    }
}

/// Returns a put whose key and value are derived from `seq`.
pub fn numbered_put(seq: u64, bytes: usize) -> OwnedOp {
    OwnedOp::put(&seq.to_be_bytes(), &vec![seq as u8 | 1; bytes])
}

/// Opens the journal, collects its records and drops it.
pub fn recover(dir: &Path, flushed_seq: u64) -> Recovered {
    TestJournal::open(dir, flushed_seq).map(|(journal, records)| (records, journal.next_seq - 1))
}

/// Returns the paths of the segment files, sorted.
pub fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(dir.join("log")).expect("listed").map(|entry| entry.expect("dir entry").path()).collect();
    files.sort_unstable();
    files
}

/// The contents of each segment file, by name.
pub type Segments = BTreeMap<String, Vec<u8>>;

pub fn file_name(path: &Path) -> String {
    path.file_name().expect("file name").to_string_lossy().into_owned()
}

pub fn read_segments(dir: &Path) -> Segments {
    segment_files(dir).iter().map(|file| (file_name(file), std::fs::read(file).expect("read"))).collect()
}

/// Creates the journal's folder in `dir`, with `segments` in it.
pub fn write_segments(dir: &Path, segments: &Segments) {
    std::fs::create_dir(dir.join("log")).expect("created");
    for (name, bytes) in segments {
        std::fs::write(dir.join("log").join(name), bytes).expect("written");
    }
}

/// Returns a new temporary directory whose journal consists of `segments`.
pub fn image_of(segments: &Segments) -> TempDir {
    let dir = tempfile::tempdir().expect("temp dir");
    write_segments(dir.path(), segments);
    dir
}

/// Copies the journal in `dir` to a new temporary directory.
pub fn copy_journal(dir: &Path) -> TempDir {
    image_of(&read_segments(dir))
}
