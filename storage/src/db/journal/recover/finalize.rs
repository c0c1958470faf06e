//! Making what was found durable, and clearing away what is not part of the log. May end anywhere and begin again: the
//! same records are found.

use super::scan::MappedSegment;
use super::{LiveSegment, Position, ScanResult, SegmentListing, Segments};
use crate::db::journal::frame::FrameHeader;
use crate::db::journal::header::HEADER_BYTES;
use crate::db::journal::recover::list_segments::ActiveSegment;
use crate::db::journal::segment::{DIR, sync_header};
use crate::disk::OpenMode;
use crate::disk::files::Root;
use crate::error::{DiskError, StorageError};

/// Bytes written again at once.
const REWRITE_CHUNK_BYTES: usize = 1 << 20;

/// Writes again what nothing proves to be durable, cuts off what is void, removes files; answers what stays.
pub(super) fn finalize(root: &Root, listing: &SegmentListing, scanned: &ScanResult) -> Result<Segments, StorageError> {
    let mut segments = Segments::default();
    for (at, segment) in listing.segments.iter().enumerate() {
        match scanned.end_offsets.get(at) {
            Some(&end) if end > HEADER_BYTES => {
                let bytes = make_durable(root, segment, end, scanned.synced)?;
                let (path, first_seq) = (segment.path.clone(), segment.activation.first_seq);
                segments.live.push_back(LiveSegment { path, first_seq, bytes, open: None });
            }
            // Nothing in it, but until the next one is durable it may be the only one whose head says that there is a log. Who wrote that
            // may have died before it was synced.
            Some(_) => {
                sync_header(&root.open_file(&segment.path, OpenMode::Write)?)?;
                let (path, first_seq, bytes) = (segment.path.clone(), segment.activation.first_seq, segment.bytes);
                segments.live.push_back(LiveSegment { path, first_seq, bytes, open: None });
            }
            // Void. It must be gone before a segment is begun that claims its numbers.
            None => root.remove(&segment.path)?,
        }
    }
    for path in listing.unfinished.iter().chain(&listing.obsolete) {
        root.remove(path)?;
    }
    root.sync_dir(DIR)?;
    Ok(segments)
}

/// Makes the frames of `member` up to `end` durable and cuts the file behind them; answers its length.
///
/// What nothing proves to be durable is written again, the same bytes to the same place: after a failed sync of a process
/// before, the page cache shows what the disk may not hold, and a sync alone would say that all is well.
fn make_durable(root: &Root, segment: &ActiveSegment, end: usize, synced: Position) -> Result<u64, DiskError> {
    let file = root.open_file(&segment.path, OpenMode::Write)?;
    let bytes = end.next_multiple_of(4096) as u64;
    if segment.end_seq.is_none_or(|bound| bound - 1 > synced.0) {
        let mapped = MappedSegment::load(root, &segment.path)?;
        let mut at = first_unsynced_offset(mapped.bytes(), segment, end, synced);
        while at < end {
            let step = REWRITE_CHUNK_BYTES.min(end - at);
            // Copied first: the system would read the page that it writes.
            let copy = mapped.bytes()[at..at + step].to_vec();
            file.write_at(at as u64, &copy)?;
            at += step;
        }
    }
    if file.size()? > bytes {
        file.file.set_len(bytes).map_err(|e| file.error("cut", e))?;
    }
    file.sync()?;
    file.size()
}

/// Where the first frame begins that ends behind the record `synced`.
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
