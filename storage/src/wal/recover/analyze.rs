//! The read-only phase of WAL recovery: scans the live segments and checks for corruption (FORMAT.md §1.5, steps 1 to
//! 4).

use super::inspect::LocatedRecord;
use super::list_segments::{self, SegmentHeader};
use super::scan::{self, Scanner, WalEnd};
use super::segment_reader::{SegmentDir, SegmentReader};
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::wal::RecoveryReport;
use crate::wal::record::RecoveryPoint;
use crate::wal::segment::{self, SegmentFile};
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// A live segment after its scan.
pub(super) struct ScannedSegment<F> {
    pub(super) handle: SegmentFile<F>,
    /// Byte offset of the end of the last accepted batch.
    pub(super) end: u64,
    /// The last batch accepted before this segment.
    pub(super) previous_batch: RecoveryPoint,
    header_bytes: u64,
}

impl<F> ScannedSegment<F> {
    /// Returns whether a store could have preallocated the file's size. Release 0.3 leaves no other sign of a cut.
    fn has_possible_size(&self) -> bool {
        let bytes = self.handle.bytes;
        let is_configurable = bytes >= 4 << 20 && bytes.is_multiple_of(1 << 20);
        // A recovery enlarges the segment for a header that would fill more than half of it.
        let is_enlarged = bytes > 4 << 20 && bytes == 2 * self.header_bytes;
        is_configurable || is_enlarged
    }
}

/// The evidence of whether a WAL, whose batches are intact, has lost later ones.
#[derive(Clone, Copy, Debug)]
pub struct EndEvidence {
    /// Number of the last accepted batch, or 0.
    last_batch: u64,
    /// The segment of that batch, and the byte offset of the batch's end.
    last_segment: u64,
    end_offset: u64,
    /// A segment that may have held later batches, and is missing or has lost its end.
    incomplete_segment: Option<u64>,
}

impl EndEvidence {
    /// Checks the end of the WAL in `dir`. `durable_batch` is an earlier result of [`crate::wal::Wal::durable_batch`].
    ///
    /// # Errors
    /// [`StorageError::Corruption`] if acknowledged batches may be missing. No crash can cause that.
    pub fn check(self, dir: &str, durable_batch: u64) -> Result<(), StorageError> {
        if let Some(sequence) = self.incomplete_segment {
            let path = segment::path(dir, sequence);
            let offset = if sequence == self.last_segment { self.end_offset } else { 0 };
            return Err(corruption(
                &path,
                offset,
                "a whole segment",
                "a file that is missing, cut short or zeroed at its end",
            ));
        }
        if self.last_batch < durable_batch {
            let expected = format!("batch {durable_batch}, which the store has recorded as durable");
            return Err(corruption(dir, 0, expected, format!("a WAL that ends at batch {}", self.last_batch)));
        }
        Ok(())
    }
}

/// The result of analyzing a WAL.
pub(super) struct Analysis<F> {
    pub(super) scanner: Scanner,
    /// The live segments, oldest first.
    pub(super) scanned: Vec<ScannedSegment<F>>,
    /// The highest batch number in any valid sector.
    pub(super) max_batch: u64,
    pub(super) end: EndEvidence,
    /// The report so far. Its `rewritten` and `removed` counts are still 0.
    pub(super) report: RecoveryReport,
}

/// Scans the segments `files` and validates the data after the last batch. Calls `on_record` for each accepted record,
/// in order.
pub(super) async fn analyze<D: Disk>(
    source: &SegmentDir<'_, D>,
    files: &[u64],
    flushed: &dyn Fn(ShardId) -> u64,
    on_record: &mut dyn FnMut(LocatedRecord<'_>),
) -> Result<Analysis<D::File>, StorageError> {
    let headers = list_segments::read_headers(source, files).await?;
    let chain = list_segments::live_segments(&headers);
    let mut scanner = Scanner::default();
    let mut scanned = Vec::new();
    for (at, (sequence, header)) in chain.iter().enumerate() {
        let mut reader = source.open(*sequence).await?;
        let previous_batch = scanner.accepted.last().copied().unwrap_or_default();
        let until = chain.get(at + 1).and_then(|(_, next)| next.recovery_point);
        let Some(end) = scanner.scan_segment(&mut reader, *header, until, on_record).await? else { break };
        scanner.forget_flushed(previous_batch.batch, flushed);
        let SegmentReader { file, path, size, .. } = reader;
        scanned.push(ScannedSegment {
            handle: SegmentFile { file, sequence: *sequence, path, bytes: size },
            end,
            previous_batch,
            header_bytes: header.bytes,
        });
    }
    let mut report = RecoveryReport {
        segments: scanned.len() as u64,
        batches: scanner.batches,
        entries: scanner.entries.values().map(|entries| entries.len() as u64).sum(),
        ..RecoveryReport::default()
    };
    let (max_batch, end) = check_tails(source, files, &scanner, scanned.last(), &mut report).await?;
    if let Err(missing) = check_no_missing_segments(source.dir, &headers, &scanner, scanned.first()) {
        // A lost end may have held the record that has retired the segment, and is then the real cause.
        end.check(source.dir, 0)?;
        return Err(missing);
    }
    check_oldest_exists(source.dir, &scanner, scanned.last())?;
    check_first_indexes(source.dir, &scanner)?;
    Ok(Analysis { scanner, scanned, max_batch, end, report })
}

/// Checks the data after the last accepted batch, in its segment and in all newer files. Returns the highest batch
/// number seen, and the evidence of lost batches.
async fn check_tails<D: Disk>(
    source: &SegmentDir<'_, D>,
    files: &[u64],
    scanner: &Scanner,
    last: Option<&ScannedSegment<D::File>>,
    report: &mut RecoveryReport,
) -> Result<(u64, EndEvidence), StorageError> {
    let (sequence, end) = last.map_or((0, 0), |scanned| (scanned.handle.sequence, scanned.end));
    let mut max_batch = scanner.last_batch();
    // Segments are prepared in order. If the next one has a successor, it was complete, and may have been in use.
    let next = sequence.saturating_add(1);
    let mut incomplete = vec![sequence];
    if files.last().is_some_and(|newest| *newest > next) {
        incomplete.push(next);
    }
    for &file in files.iter().filter(|file| **file >= sequence) {
        let reader = source.open(file).await?;
        let in_this_segment = file == sequence;
        let end =
            WalEnd { offset: if in_this_segment { end } else { 0 }, last_batch: scanner.last_batch(), in_this_segment };
        let tail = scan::check_tail(&reader, end).await?;
        max_batch = max_batch.max(tail.max_batch);
        report.truncated_at = report.truncated_at.or(tail.torn_sector.map(|sector| (file, sector)));
        if tail.has_end_marker {
            incomplete.retain(|other| *other != file);
        }
    }
    let incomplete_segment = if scanner.expects_end_marker {
        incomplete.first().copied()
    } else {
        last.filter(|last| !last.has_possible_size()).map(|_| sequence)
    };
    Ok((
        max_batch,
        EndEvidence { last_batch: scanner.last_batch(), last_segment: sequence, end_offset: end, incomplete_segment },
    ))
}

/// Checks that the scan covered every segment that the WAL declares as needed.
///
/// If no segment was scanned, the WAL is new: the first boot was interrupted, possibly several times. Any acknowledged
/// batch would have left valid or corrupt sectors, which `check_tails` would already have reported as corruption.
fn check_no_missing_segments<F>(
    dir: &str,
    headers: &BTreeMap<u64, Option<SegmentHeader>>,
    scanner: &Scanner,
    first: Option<&ScannedSegment<F>>,
) -> Result<(), StorageError> {
    let first = first.map(|scanned| scanned.handle.sequence);
    let Some(missing) = first.filter(|first| scanner.oldest < *first).map(|first| first - 1) else { return Ok(()) };
    let got = match headers.get(&missing) {
        None => "no file",
        Some(None) => "an incomplete segment header",
        Some(Some(_)) => "a segment header that does not continue the WAL",
    };
    Err(corruption(&segment::path(dir, missing), 0, format!("all segments from {} onward", scanner.oldest), got))
}

/// Checks that the oldest needed segment is not newer than the last one. Recovery would otherwise delete live segments.
fn check_oldest_exists<F>(dir: &str, scanner: &Scanner, last: Option<&ScannedSegment<F>>) -> Result<(), StorageError> {
    let Some(last) = last.map(|scanned| scanned.handle.sequence).filter(|last| scanner.oldest > *last) else {
        return Ok(());
    };
    let expected = format!("an oldest needed segment of at most {last}");
    Err(corruption(dir, 0, expected, scanner.oldest))
}

/// Checks that each shard's first entry directly follows its compacted index.
fn check_first_indexes(dir: &str, scanner: &Scanner) -> Result<(), StorageError> {
    for (shard, log) in &scanner.metadata.shards {
        let next = log.state.compacted_index.saturating_add(1);
        if let Some(first) = log.first_index().filter(|first| *first != next) {
            let expected = format!("entries of {shard} to start at index {next}");
            return Err(corruption(dir, 0, expected, first));
        }
    }
    Ok(())
}
