//! WAL recovery: keeps the valid batches, discards a torn tail, and fails on corruption (FORMAT.md §1.5).
//!
//! The read-only phase is in `analyze`. This module is the write phase. It never modifies an old segment. Instead it
//! starts a new segment whose header holds a recovery point, the recovered state, and copies of the entries after that
//! point.

mod analyze;
pub mod inspect;
mod list_segments;
mod scan;
mod segment_reader;

use super::index::{BatchPosition, LogMetadata};
use super::record::{DiskRecord, RecoveryPoint};
use super::segment::batch::{BatchStream, FLAG_FIRST, FLAG_HEADER};
use super::segment::sector::Seed;
use super::segment::{self, HeaderEnd, Segment, SegmentFile};
use super::writer::State;
use super::{Recovered, RecoveredShard, RecoveryReport, WalOptions, reclaim};
use crate::disk::{Disk, DiskBuf};
use crate::error::StorageError;
use analyze::{Analysis, ScannedSegment, analyze};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::ShardId;
use scan::Scanner;
use segment_reader::SegmentDir;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Batch numbers skipped by a recovery. The gap exceeds the number of batches that can be in flight without leaving a
/// trace.
const BATCH_NUMBER_GAP: u64 = 16;

/// Recovers the WAL in `dir`, or creates an empty one.
pub(super) async fn recover<D: Disk>(
    disk: &D,
    dir: &str,
    options: WalOptions,
    flushed: &dyn Fn(ShardId) -> u64,
) -> Result<(State<D>, Recovered), StorageError> {
    prepare_dir(disk, dir).await?;
    let seed = Seed::new(&options.store_identity);
    let source = SegmentDir { disk, dir, seed };
    let files = segment::list(disk, dir).await?;
    let analysis = analyze(&source, &files, flushed, &mut |_| {}).await?;
    if !options.accepts_lost_end {
        analysis.end.check(dir, options.durable_batch)?;
    }
    let stream = BatchStream { next_number: analysis.max_batch + BATCH_NUMBER_GAP, chain: 0, seed };
    start_new_segment(disk, dir, options, &files, analysis, stream).await
}

/// Creates the directory and syncs its ancestors.
async fn prepare_dir<D: Disk>(disk: &D, dir: &str) -> Result<(), StorageError> {
    disk.create_dir(dir).await?;
    let parents = dir.match_indices('/').map(|(at, _)| &dir[..at]);
    for parent in std::iter::once("").chain(parents) {
        disk.sync_dir(parent).await?;
    }
    Ok(())
}

/// Chooses the last batch to keep in the old segments.
///
/// This is normally the last batch that a later header marks as synced. If the newest segment is at most 25% full, it
/// is the last batch before that segment, so that repeated restarts do not accumulate segments.
fn choose_recovery_point<F>(scanner: &Scanner, scanned: &[ScannedSegment<F>], segment_bytes: u64) -> RecoveryPoint {
    let durable =
        scanner.accepted.iter().rev().find(|point| point.batch <= scanner.synced).copied().unwrap_or_default();
    match scanned.last() {
        Some(last) if last.end <= segment_bytes / 4 && last.previous_batch.batch < durable.batch => last.previous_batch,
        _ => durable,
    }
}

/// Splits the entries at the recovery point. Returns each shard's last index that stays in place, and the entries to
/// rewrite.
fn split_entries(scanner: &Scanner, point: RecoveryPoint) -> (BTreeMap<ShardId, u64>, Vec<Entry>) {
    let mut kept = BTreeMap::new();
    let mut to_rewrite = Vec::new();
    for (shard, log) in &scanner.metadata.shards {
        let entries = scanner.entries.get(shard).map_or(&[][..], |entries| entries);
        let kept_count = entries.partition_point(|(_, end_batch)| *end_batch <= point.batch);
        kept.insert(*shard, log.last_index() - (entries.len() - kept_count) as u64);
        to_rewrite.extend(entries[kept_count..].iter().map(|(entry, _)| entry.clone()));
    }
    (kept, to_rewrite)
}

/// Writes and syncs a new segment that continues from the recovery point, then removes the obsolete segments.
async fn start_new_segment<D: Disk>(
    disk: &D,
    dir: &str,
    options: WalOptions,
    files: &[u64],
    analysis: Analysis<D::File>,
    mut stream: BatchStream,
) -> Result<(State<D>, Recovered), StorageError> {
    let Analysis { mut scanner, scanned, mut report, max_batch: last_batch, .. } = analysis;
    let newest = scanned.last().map_or(0, |scanned| scanned.handle.sequence);
    let point = choose_recovery_point(&scanner, &scanned, options.segment_bytes);
    stream.chain = point.chain;
    let (kept, to_rewrite) = split_entries(&scanner, point);
    let mut segments: BTreeMap<u64, Segment<D::File>> = scanned
        .into_iter()
        .filter(|w| (scanner.oldest..=point.segment).contains(&w.handle.sequence))
        .map(|ScannedSegment { handle, end, .. }| (handle.sequence, Segment { handle: Rc::new(handle), end }))
        .collect();
    let sequence = newest + 1;
    let oldest = segments.keys().next().copied().unwrap_or(sequence);
    let new_segment = RecoverySegment {
        sequence,
        batch_bytes: segment::batch_bytes(options.segment_bytes),
        oldest,
        recovery_point: (newest > 0).then_some(point),
        removed_shards: scanner
            .removed_shards
            .iter()
            .filter(|(_, number)| *number > point.batch)
            .map(|(shard, _)| *shard)
            .collect(),
        kept_indexes: &kept,
        to_rewrite: &to_rewrite,
    };
    let bufs = new_segment.encode_header(&mut scanner.metadata, &mut stream);
    // Newer files hold no live data, and the new segment replaces them.
    report.removed += files.iter().filter(|file| **file > newest).count() as u64;
    let end: u64 = bufs.iter().map(|buf| buf.len() as u64).sum();
    let bytes = options.segment_bytes.max((end * 2).next_multiple_of(4096));
    let handle = reclaim::create_segment(disk, dir, stream.seed, sequence, bytes).await?;
    write_all(disk, &handle, bufs).await?;
    // The new header is durable, so the old segments that it does not need can be removed.
    let live: Vec<u64> = segments.keys().copied().collect();
    segments.insert(sequence, Segment { handle: Rc::new(handle), end });
    let removed = files.iter().copied().filter(|file| *file <= newest && !live.contains(file));
    report.removed += remove_segments(disk, dir, removed).await?;
    report.rewritten = to_rewrite.len() as u64;
    let recovered = build_recovered(&scanner.metadata, scanner.entries, report);
    let state = State::new(disk.clone(), options, scanner.metadata, segments, oldest, stream);
    Ok((state, Recovered { last_batch, ..recovered }))
}

/// The contents of the segment header that recovery writes.
struct RecoverySegment<'a> {
    sequence: u64,
    batch_bytes: usize,
    oldest: u64,
    /// The last batch kept in the old segments, or `None` for a new WAL.
    recovery_point: Option<RecoveryPoint>,
    /// Shards removed after the recovery point. They may have been added again since.
    removed_shards: BTreeSet<ShardId>,
    /// For each shard, the last index that stays valid in the old segments.
    kept_indexes: &'a BTreeMap<ShardId, u64>,
    /// The entries that end after the recovery point.
    to_rewrite: &'a [Entry],
}

impl RecoverySegment<'_> {
    /// Encodes the header's batches, and updates `metadata` with the new positions of the rewritten entries.
    fn encode_header(&self, metadata: &mut LogMetadata, stream: &mut BatchStream) -> Vec<DiskBuf> {
        let kept_of = |shard: ShardId| self.kept_indexes.get(&shard).copied().unwrap_or_default();
        let mut header = segment::header_records(metadata, self.recovery_point, kept_of);
        // Removals go between the recovery point and the shard states, so that a re-added shard starts empty.
        let removed = self.removed_shards.iter().map(|shard| DiskRecord::ShardRemoved(*shard));
        let front = usize::from(self.recovery_point.is_some());
        header.splice(front..front, removed);
        let first_batch = stream.next_number;
        let closing = HeaderEnd { first_batch, oldest_segment: self.oldest };
        let (batches, positions) = segment::pack_header(header, self.to_rewrite, closing, self.batch_bytes);
        let mut bufs = Vec::new();
        let mut offset = 0;
        let mut offsets = Vec::new();
        let synced = self.recovery_point.unwrap_or_default().batch;
        for (at, builder) in batches.into_iter().enumerate() {
            let flags = if at == 0 { FLAG_HEADER | FLAG_FIRST } else { FLAG_HEADER };
            let buf = stream.seal(builder, self.sequence, offset, synced, flags);
            offsets.push(offset);
            offset += buf.len() as u64;
            bufs.push(buf);
        }
        for (shard, log) in &mut metadata.shards {
            log.truncate_from(kept_of(*shard).saturating_add(1));
        }
        for (entry, (start_batch, end_batch)) in self.to_rewrite.iter().zip(positions) {
            let number = |at: usize| first_batch + at as u64;
            let offset = offsets.get(start_batch).copied().unwrap_or_default();
            let at = BatchPosition { segment: self.sequence, offset, number: number(start_batch) };
            if let Some(log) = metadata.shards.get_mut(&entry.shard) {
                log.append(entry.index, entry.term, at, number(end_batch));
            }
        }
        bufs
    }
}

async fn write_all<D: Disk>(disk: &D, handle: &SegmentFile<D::File>, bufs: Vec<DiskBuf>) -> Result<(), StorageError> {
    let mut offset = 0;
    for buf in bufs {
        let bytes = buf.len() as u64;
        disk.write_at(&handle.file, offset, buf).await.0?;
        offset += bytes;
    }
    disk.sync(&handle.file).await?;
    Ok(())
}

async fn remove_segments<D: Disk>(disk: &D, dir: &str, files: impl Iterator<Item = u64>) -> Result<u64, StorageError> {
    let mut removed = 0;
    for file in files {
        disk.remove(&segment::path(dir, file)).await?;
        removed += 1;
    }
    if removed > 0 {
        disk.sync_dir(dir).await?;
    }
    Ok(removed)
}

/// Builds the result that `Wal::open` returns.
fn build_recovered(
    metadata: &LogMetadata,
    mut entries: BTreeMap<ShardId, Vec<scan::EntryWithBatch>>,
    report: RecoveryReport,
) -> Recovered {
    let shards = metadata.shards.iter().map(|(shard, log)| {
        let entries: Vec<_> = entries.remove(shard).unwrap_or_default().into_iter().map(|(entry, _)| entry).collect();
        let omitted = log.term_runs_up_to(log.last_index() - entries.len() as u64);
        RecoveredShard { state: log.state.clone(), omitted, entries }
    });
    Recovered { shards: shards.collect(), report, last_batch: 0 }
}
