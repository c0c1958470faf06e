//! Second recovery step: replays frames up to the end of the journal, and tells a torn tail from corruption.
//!
//! This step modifies nothing.

#![expect(unsafe_code, reason = "recovery maps the segment files")]

use super::list_segments::{ActiveSegment, SegmentListing};
use super::{Position, ReplayFn};
use crate::journal::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, decode_op};
use crate::journal::header::HEADER_BYTES;
use memmap2::{Advice, Mmap, MmapOptions};
use ringkv_storage::disk::OpenMode;
use ringkv_storage::disk::files::{OpenFile, Root};
use ringkv_storage::error::{DiskError, StorageError, corruption};
use std::io;

/// The extent of the valid journal.
pub(super) struct ScanResult {
    /// End offset of the valid frames in each listed segment. Segments without an entry follow a torn tail.
    pub end_offsets: Vec<usize>,
    /// Sequence number of the last valid record.
    pub last_seq: u64,
    /// All records up to this position are known to be durable.
    pub synced: Position,
}

/// Maps `path` and reads all its pages, so that a device error is returned here instead of raising SIGBUS later.
pub(super) fn map_segment(root: &Root, path: &str) -> Result<Mmap, DiskError> {
    let file = root.open_file(path, OpenMode::Read)?;
    // SAFETY: only this recovery, which holds the database lock, writes or truncates journal files. It truncates a
    // file only after the accepted frames, when those bytes are no longer accessed. All pages are populated below,
    // where a device error is returned. If an outside process truncates the file, this process dies of SIGBUS, and
    // the next open recovers.
    let map = unsafe { MmapOptions::new().map(&file.file) }.map_err(|e| file.error("map", e))?;
    match map.advise(Advice::PopulateRead) {
        // Linux before 5.14 does not support this advice.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
        // `madvise` reports only that some page is unreadable, so read the file to find the cause and offset.
        Err(e) => return Err(find_read_error(&file)?.unwrap_or_else(|| file.error("read", e))),
        Ok(()) => {}
    }
    Ok(map)
}

/// Accepts consecutive valid frames and passes the records after `flushed_seq` to `apply`.
///
/// At the first invalid frame, the rest of the journal is searched for evidence that the missing record was durable.
/// With such evidence the gap is corruption; without it, a torn tail.
pub(super) fn scan(
    root: &Root,
    listing: &SegmentListing,
    flushed_seq: u64,
    apply: &mut ReplayFn<'_>,
) -> Result<ScanResult, StorageError> {
    let first_seq = listing.segments.first().map_or(1, |segment| segment.activation.first_seq);
    let mut scanner = Scanner { next_seq: first_seq, synced: 0, flushed_seq, apply };
    let mut end_offsets = Vec::new();
    for (at, segment) in listing.segments.iter().enumerate() {
        scanner.synced = scanner.synced.max(segment.activation.synced);
        let mapped = map_segment(root, &segment.path)?;
        let end = scanner.scan_segment(segment, &mapped)?;
        end_offsets.push(end);
        if segment.end_seq != Some(scanner.next_seq) {
            let later_segments = listing.segments.get(at + 1..).unwrap_or_default();
            check_torn_tail(root, &scanner, segment, &mapped, end, later_segments)?;
            break;
        }
    }
    Ok(ScanResult { end_offsets, last_seq: scanner.next_seq - 1, synced: Position(scanner.synced) })
}

/// Reads `file` in chunks and returns the first read error, if any.
fn find_read_error(file: &OpenFile) -> Result<Option<DiskError>, DiskError> {
    let bytes = file.size()?;
    let mut chunk = vec![0; 64 << 10];
    let read = |at: u64| file.read_at(at, &mut chunk).err();
    Ok((0..bytes).step_by(64 << 10).find_map(read))
}

struct Scanner<'w, 'a> {
    /// Sequence number of the next expected record.
    next_seq: u64,
    /// The highest sync watermark seen.
    synced: u64,
    flushed_seq: u64,
    apply: &'w mut ReplayFn<'a>,
}

impl Scanner<'_, '_> {
    /// Replays the frames of one segment and returns the offset at which they end.
    fn scan_segment(&mut self, segment: &ActiveSegment, bytes: &[u8]) -> Result<usize, StorageError> {
        let mut at = HEADER_BYTES;
        while segment.end_seq != Some(self.next_seq) {
            let Some(header) = FrameHeader::read(bytes, at, segment.salt) else { break };
            let Some(body) = header.body(bytes, at, segment.salt) else { break };
            self.replay_frame(segment, at, &header, body)?;
            at = header.end(at);
        }
        Ok(at.min(bytes.len()))
    }

    /// Validates and replays one frame. Its checksums match, so any inconsistency is corruption, not a torn write.
    fn replay_frame(
        &mut self,
        segment: &ActiveSegment,
        at: usize,
        header: &FrameHeader,
        body: &[u8],
    ) -> Result<(), StorageError> {
        let path = &segment.path;
        if header.first_seq != self.next_seq {
            return Err(corruption(
                path,
                at as u64,
                format!("record {}", self.next_seq),
                format!("record {}", header.first_seq),
            ));
        }
        if header.synced >= header.first_seq {
            let expected = format!("a sync watermark below record {}", header.first_seq);
            return Err(corruption(path, at as u64, expected, format!("watermark {}", header.synced)));
        }
        let limit = segment.end_seq.unwrap_or(u64::MAX / 2);
        let Some(next_seq) = header.next_seq().filter(|next| *next <= limit) else {
            let got = format!("{} records from {}", header.ops, header.first_seq);
            return Err(corruption(path, at as u64, format!("records before {limit}"), got));
        };
        self.replay_ops(segment, at, header, body)?;
        self.next_seq = next_seq;
        self.synced = self.synced.max(header.synced);
        Ok(())
    }

    fn replay_ops(
        &mut self,
        segment: &ActiveSegment,
        at: usize,
        header: &FrameHeader,
        body: &[u8],
    ) -> Result<(), StorageError> {
        let mut rest = body;
        for (seq, op) in (header.first_seq..).zip(0..header.ops) {
            let Some(decoded) = decode_op(&mut rest) else {
                let offset = at + FRAME_HEADER_BYTES + (body.len() - rest.len());
                return Err(corruption(
                    &segment.path,
                    offset as u64,
                    format!("operation {op} of {}", header.ops),
                    "invalid bytes",
                ));
            };
            if seq > self.flushed_seq {
                (self.apply)(seq, decoded)?;
            }
        }
        if !rest.is_empty() {
            let got = format!("{} trailing bytes", rest.len());
            return Err(corruption(&segment.path, at as u64, format!("{} operations", header.ops), got));
        }
        Ok(())
    }
}

/// Checks that the journal may end at offset `end` of `segment`.
///
/// Returns a corruption error if a later frame or segment header shows that the next record was durable.
fn check_torn_tail(
    root: &Root,
    scanner: &Scanner<'_, '_>,
    segment: &ActiveSegment,
    mapped: &[u8],
    end: usize,
    later_segments: &[ActiveSegment],
) -> Result<(), StorageError> {
    let mut proof = max_synced_seq(mapped, end, segment).map(|synced_seq| (synced_seq, &segment.path));
    for later in later_segments {
        let frames = max_synced_seq(&map_segment(root, &later.path)?, HEADER_BYTES, later);
        let synced_seq = frames.unwrap_or_default().max(later.activation.synced);
        proof = proof.max(Some((synced_seq, &later.path)));
    }
    match proof {
        Some((synced_seq, path)) if synced_seq >= scanner.next_seq => {
            let expected =
                format!("record {} ({path} shows that records up to {synced_seq} were synced)", scanner.next_seq);
            Err(corruption(&segment.path, end as u64, expected, "no valid frame"))
        }
        _ => Ok(()),
    }
}

/// Returns the highest sync watermark of any frame header at or after `from`.
///
/// The frame chain is broken here, so every aligned offset is tried.
fn max_synced_seq(bytes: &[u8], from: usize, segment: &ActiveSegment) -> Option<u64> {
    let first_seq = segment.activation.first_seq;
    let frames = (from..bytes.len()).step_by(FRAME_ALIGN).filter_map(|at| FrameHeader::read(bytes, at, segment.salt));
    // Guard against an accidental CRC match: the sequence numbers must also be possible for this segment.
    let is_plausible = |header: &FrameHeader| {
        header.synced < header.first_seq
            && header.first_seq >= first_seq
            && header.first_seq - first_seq <= bytes.len() as u64
    };
    frames.filter(is_plausible).map(|header| header.synced).max()
}
