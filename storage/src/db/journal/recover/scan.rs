//! Reading the frames, up to the end of the log or to damage. Changes nothing.

use super::list_segments::{ActiveSegment, SegmentListing, corruption};
use super::{Position, ReplayFn};
use crate::db::journal::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES, FrameHeader, decode_op};
use crate::db::journal::header::HEADER_BYTES;
use crate::disk::OpenMode;
use crate::disk::files::{OpenFile, Root};
use crate::error::{DiskError, StorageError};
use memmap2::{Advice, Mmap, MmapOptions};
use std::io;

/// What of a member is part of the log.
pub(super) struct ScanResult {
    /// Where the frames end, per member that holds a part of the log; the members behind those are void.
    pub end_offsets: Vec<usize>,
    /// The last record.
    pub last_seq: u64,
    /// Every record up to this one is proved durable.
    pub synced: Position,
}

/// A segment's file in memory, read only.
pub(super) struct MappedSegment {
    map: Mmap,
}

impl MappedSegment {
    /// Reads all of `path`: an error of the device is an error here.
    pub fn load(root: &Root, path: &str) -> Result<MappedSegment, DiskError> {
        let file = root.open_file(path, OpenMode::Read)?;
        // SAFETY: nobody but this opening, which holds the database's lock, writes or cuts a file of the log, and this one
        // is cut only behind the frames that were taken, when nobody looks there any more. All pages are brought in below,
        // where an error of the device is answered. An outsider who cuts the file ends the process by SIGBUS; the next
        // opening finds what was done.
        let map = unsafe { MmapOptions::new().map(&file.file) }.map_err(|e| file.error("map", e))?;
        match map.advise(Advice::PopulateRead) {
            // Before Linux 5.14.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {}
            // It says only that some page is not to be had.
            Err(e) => return Err(find_read_error(&file)?.unwrap_or_else(|| file.error("read", e))),
            Ok(()) => {}
        }
        Ok(MappedSegment { map })
    }

    pub fn bytes(&self) -> &[u8] {
        &self.map
    }
}

/// Takes every whole frame in unbroken order and tells `apply` of the records behind `flushed_seq`. Where that ends before
/// the log does, looks at all that stands behind for proof that it may not end there.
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
        let mapped = MappedSegment::load(root, &segment.path)?;
        let end = scanner.scan_segment(segment, mapped.bytes())?;
        end_offsets.push(end);
        if segment.end_seq != Some(scanner.next_seq) {
            let later_segments = listing.segments.get(at + 1..).unwrap_or_default();
            check_torn_tail(root, &scanner, segment, &mapped, end, later_segments)?;
            break;
        }
    }
    Ok(ScanResult { end_offsets, last_seq: scanner.next_seq - 1, synced: Position(scanner.synced) })
}

/// Why a file cannot be read, and where.
fn find_read_error(file: &OpenFile) -> Result<Option<DiskError>, DiskError> {
    let (bytes, mut chunk) = (file.size()?, vec![0; 64 << 10]);
    let read = |at: u64| file.read_at(at, &mut chunk).err();
    Ok((0..bytes).step_by(64 << 10).find_map(read))
}

struct Scanner<'w, 'a> {
    /// The record that comes next.
    next_seq: u64,
    /// The highest mark seen.
    synced: u64,
    flushed_seq: u64,
    apply: &'w mut ReplayFn<'a>,
}

impl Scanner<'_, '_> {
    /// Takes the frames of one segment; answers where they end.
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

    /// Takes one frame. Its checks hold, so it is what was written here; what does not fit is no power cut's work.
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
                at,
                format!("record {}", self.next_seq),
                format!("record {}", header.first_seq),
            ));
        }
        if header.synced >= header.first_seq {
            let expected = format!("a mark before record {}", header.first_seq);
            return Err(corruption(path, at, expected, format!("synced up to {}", header.synced)));
        }
        let limit = segment.end_seq.unwrap_or(u64::MAX / 2);
        let Some(next_seq) = header.next_seq().filter(|next| *next <= limit) else {
            let got = format!("{} records from {}", header.ops, header.first_seq);
            return Err(corruption(path, at, format!("records before {limit}"), got));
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
                return Err(corruption(&segment.path, offset, format!("op {op} of {}", header.ops), "none".to_owned()));
            };
            if seq > self.flushed_seq {
                (self.apply)(seq, decoded)?;
            }
        }
        if !rest.is_empty() {
            let got = format!("{} bytes more", rest.len());
            return Err(corruption(&segment.path, at, format!("{} ops", header.ops), got));
        }
        Ok(())
    }
}

/// Whether the log may end at `end` of `member`: not when anything behind proves that the next record was durable.
fn check_torn_tail(
    root: &Root,
    scanner: &Scanner<'_, '_>,
    segment: &ActiveSegment,
    mapped: &MappedSegment,
    end: usize,
    later_segments: &[ActiveSegment],
) -> Result<(), StorageError> {
    let mut proof = max_synced_seq(mapped.bytes(), end, segment).map(|synced_seq| (synced_seq, &segment.path));
    for later in later_segments {
        let frames = max_synced_seq(MappedSegment::load(root, &later.path)?.bytes(), HEADER_BYTES, later);
        let synced_seq = frames.unwrap_or_default().max(later.activation.synced);
        proof = proof.max(Some((synced_seq, &later.path)));
    }
    match proof {
        Some((synced_seq, path)) if synced_seq >= scanner.next_seq => {
            let expected = format!("record {}: {path} says that all up to {synced_seq} were durable", scanner.next_seq);
            Err(corruption(&segment.path, end, expected, "no whole frame".to_owned()))
        }
        _ => Ok(()),
    }
}

/// The highest mark of any frame of `member` at or behind `from`, wherever one stands: the chain is broken here.
fn max_synced_seq(bytes: &[u8], from: usize, segment: &ActiveSegment) -> Option<u64> {
    let first_seq = segment.activation.first_seq;
    let frames = (from..bytes.len()).step_by(FRAME_ALIGN).filter_map(|at| FrameHeader::read(bytes, at, segment.salt));
    // A check that holds by chance does not also carry numbers of this segment.
    let is_plausible = |header: &FrameHeader| {
        header.synced < header.first_seq
            && header.first_seq >= first_seq
            && header.first_seq - first_seq <= bytes.len() as u64
    };
    frames.filter(is_plausible).map(|header| header.synced).max()
}
