//! Last recovery step: makes the recovered records durable and removes everything that is not part of the journal.
//!
//! This step can be interrupted at any point. The next recovery finds the same records.

use super::scan::map_segment;
use super::{LiveSegment, Position, ScanResult, SegmentListing, Segments};
use crate::journal::frame::FrameHeader;
use crate::journal::header::HEADER_BYTES;
use crate::journal::recover::list_segments::ActiveSegment;
use crate::journal::segment::{DIR, sync_header};
use ringkv_storage::disk::OpenMode;
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::{DiskError, StorageError};

/// Size of one write when frames are rewritten.
const REWRITE_CHUNK_BYTES: usize = 1 << 20;

/// Rewrites frames not known to be durable, truncates torn tails and removes unneeded files. Returns the live segments.
pub(super) fn finalize(root: &Root, listing: &SegmentListing, scanned: &ScanResult) -> Result<Segments, StorageError> {
    let mut segments = Segments::default();
    for (at, segment) in listing.segments.iter().enumerate() {
        let bytes = match scanned.end_offsets.get(at) {
            Some(&end) if end > HEADER_BYTES => make_durable(root, segment, end, scanned.synced)?,
            // Keep an empty segment: until the next one is durable, it may have the only active header. Sync that
            // header, because its writer may have crashed before the sync.
            Some(_) => {
                sync_header(&root.open_file(&segment.path, OpenMode::Write)?)?;
                segment.bytes
            }
            // This segment follows a torn tail. Remove it before a new segment reuses its sequence numbers.
            None => {
                root.remove(&segment.path)?;
                continue;
            }
        };
        let first_seq = segment.activation.first_seq;
        segments.live.push_back(LiveSegment { path: segment.path.clone(), first_seq, bytes, open: None });
    }
    for path in listing.unfinished.iter().chain(&listing.obsolete) {
        root.remove(path)?;
    }
    root.sync_dir(DIR)?;
    Ok(segments)
}

/// Makes the frames of `segment` up to offset `end` durable, and truncates the file after them. Returns the file size.
///
/// Frames after `synced` are rewritten in place. If a sync failed in an earlier process, the page cache can hold clean
/// pages that never reached the disk, and a plain sync would wrongly succeed.
fn make_durable(root: &Root, segment: &ActiveSegment, end: usize, synced: Position) -> Result<u64, DiskError> {
    let file = root.open_file(&segment.path, OpenMode::Write)?;
    let bytes = end.next_multiple_of(4096) as u64;
    if segment.end_seq.is_none_or(|bound| bound - 1 > synced.0) {
        let mapped = map_segment(root, &segment.path)?;
        let mut at = first_unsynced_offset(&mapped, segment, end, synced);
        while at < end {
            let step = REWRITE_CHUNK_BYTES.min(end - at);
            // Copy first, or the kernel would read from the same page that it is writing.
            let copy = mapped[at..at + step].to_vec();
            file.write_at(at as u64, &copy)?;
            at += step;
        }
    }
    if file.size()? > bytes {
        file.set_size(bytes)?;
    }
    file.sync()?;
    file.size()
}

/// Returns the offset of the first frame that holds a record after `synced`.
fn first_unsynced_offset(bytes: &[u8], segment: &ActiveSegment, end: usize, synced: Position) -> usize {
    let mut at = HEADER_BYTES;
    while at < end {
        match FrameHeader::read(bytes, at, segment.salt) {
            Some(header) if header.next_seq().is_some_and(|next| next - 1 <= synced.0) => at = header.end(at),
            _ => break,
        }
    }
    at
}
