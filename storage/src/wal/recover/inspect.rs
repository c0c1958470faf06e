//! Read-only inspection of a WAL: reports the state that recovery would return and every record that it would accept.

pub use super::analyze::EndEvidence;
pub use crate::wal::index::BatchPosition;
pub use crate::wal::record::{DiskRecord, RecoveryPoint};

use super::analyze::analyze;
use super::segment_reader::SegmentDir;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::wal::Recovered;
use crate::wal::segment::sector::Seed;

/// A record and its location.
#[derive(Clone, Copy, Debug)]
pub struct LocatedRecord<'r> {
    /// The batch in which the record starts.
    pub start: BatchPosition,
    /// Number of the batch in which the record ends. It differs from the start only for a fragmented entry.
    pub end_batch: u64,
    /// The decoded record.
    pub record: &'r DiskRecord,
}

/// A segment that is part of the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveSegment {
    /// The segment's sequence number.
    pub sequence: u64,
    /// Byte offset of the end of the last accepted batch.
    pub end: u64,
    /// File size in bytes.
    pub bytes: u64,
}

/// The contents of an intact WAL.
#[derive(Debug)]
pub struct Inspection {
    /// The state that recovery would return. The report's `rewritten` and `removed` counts are 0.
    pub recovered: Recovered,
    /// The live segments, oldest first.
    pub segments: Vec<LiveSegment>,
    /// Sequence numbers of the uninitialized, superseded and retired segment files. Recovery removes these files.
    pub unused_segments: Vec<u64>,
    /// Number of the last accepted batch, or 0 if there is none.
    pub last_batch: u64,
    /// The highest batch number that a batch header marks as synced. Recovery rewrites the contents of later batches.
    pub synced_batch: u64,
    /// Tells whether later batches are lost, which recovery would report as corruption.
    pub end: EndEvidence,
}

/// Scans the WAL in `dir` like recovery (FORMAT.md §1.5, steps 1 to 4), without changing any file.
///
/// Calls `on_record` for each record in order, including the records that precede a corruption. No process may have the
/// WAL open.
///
/// # Errors
/// The same as [`crate::wal::Wal::open`], except those of [`EndEvidence::check`].
pub async fn inspect<D: Disk>(
    disk: &D,
    dir: &str,
    store_identity: [u8; 16],
    mut on_record: impl FnMut(LocatedRecord<'_>),
) -> Result<Inspection, StorageError> {
    let source = SegmentDir { disk, dir, seed: Seed::new(&store_identity) };
    let files = crate::wal::segment::list(disk, dir).await?;
    let analysis = analyze(&source, &files, &|_| 0, &mut on_record).await?;
    let live = analysis.scanned.iter().map(|scanned| LiveSegment {
        sequence: scanned.handle.sequence,
        end: scanned.end,
        bytes: scanned.handle.bytes,
    });
    let segments: Vec<LiveSegment> = live.collect();
    let is_live = |file: &u64| segments.iter().any(|live| live.sequence == *file);
    let unused_segments = files.iter().copied().filter(|file| !is_live(file)).collect();
    let last_batch = analysis.scanner.last_batch();
    let synced_batch = analysis.scanner.synced;
    let recovered = super::build_recovered(&analysis.scanner.metadata, analysis.scanner.entries, analysis.report);
    Ok(Inspection { recovered, segments, unused_segments, last_batch, synced_batch, end: analysis.end })
}

/// Returns the file name of a segment within the WAL directory.
pub use crate::wal::segment::file_name as segment_name;
