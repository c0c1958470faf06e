//! A log read by one who changes nothing of it: what a recovery would find, and every record that it would take.

pub use crate::wal::index::BatchPosition;
pub use crate::wal::record::{DiskRecord, RecoveryPoint};

use super::analyze::analyze;
use super::segment_reader::SegmentDir;
use crate::disk::{Disk, OpenMode};
use crate::error::StorageError;
use crate::wal::Recovered;
use crate::wal::segment::sector::Seed;

/// A record and where it stands.
#[derive(Clone, Copy, Debug)]
pub struct LocatedRecord<'r> {
    /// The batch in which it begins.
    pub start: BatchPosition,
    /// The number of the batch in which it ends: a later one for an entry that was cut into fragments.
    pub end_batch: u64,
    /// The record.
    pub record: &'r DiskRecord,
}

/// A segment of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveSegment {
    /// Its sequence.
    pub sequence: u64,
    /// Where its batches end.
    pub end: u64,
    /// Length of its file.
    pub bytes: u64,
}

/// What a sound log holds.
#[derive(Debug)]
pub struct Inspection {
    /// What a recovery would give. Its report says what was read; nothing was written again or removed.
    pub recovered: Recovered,
    /// The segments that make the log, oldest first.
    pub segments: Vec<LiveSegment>,
    /// Segment files that are no part of it: unborn, void or no longer needed. A recovery removes them.
    pub unused_segments: Vec<u64>,
    /// Number of the last batch; 0 when there is none.
    pub last_batch: u64,
    /// The highest batch that the log itself calls durable. A recovery writes what stands behind it again.
    pub synced_batch: u64,
}

/// Walks the log in `dir` as a recovery does (FORMAT.md §1.5, steps 1 to 4) without writing, making or removing
/// anything. `heard` hears of every record in order, also of those in front of damage. No process may have the log
/// open.
///
/// # Errors
/// As [`crate::wal::Log::open`].
pub async fn inspect<D: Disk>(
    disk: &D,
    dir: &str,
    store_identity: [u8; 16],
    mut on_record: impl FnMut(LocatedRecord<'_>),
) -> Result<Inspection, StorageError> {
    let source = SegmentDir { disk, dir, seed: Seed::new(&store_identity), mode: OpenMode::Read };
    let files = source.list().await?;
    let analysis = analyze(&source, &files, &mut on_record).await?;
    let live = analysis.scanned.iter().map(|scanned| LiveSegment {
        sequence: scanned.handle.sequence,
        end: scanned.end,
        bytes: scanned.handle.bytes,
    });
    let segments: Vec<LiveSegment> = live.collect();
    let is_live = |file: &u64| segments.iter().any(|live| live.sequence == *file);
    let unused_segments = files.iter().copied().filter(|file| !is_live(file)).collect();
    let (last_batch, synced_batch) = (analysis.scanner.last_batch(), analysis.scanner.synced);
    let recovered = super::build_recovered(&analysis.scanner.metadata, analysis.scanner.entries, analysis.report);
    Ok(Inspection { recovered, segments, unused_segments, last_batch, synced_batch })
}

/// Name of a segment's file in the log's directory.
pub fn segment_name(sequence: u64) -> String {
    crate::wal::segment::file_name(sequence)
}
