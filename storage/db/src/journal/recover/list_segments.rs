//! First recovery step: lists the segment files and classifies them by their headers. It modifies nothing.

use crate::journal::header::{Activation, HEADER_BYTES, SegmentHeader};
use crate::journal::segment::{DIR, parse_file_name, path, temp_path};
use ringkv_storage::disk::OpenMode;
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::{StorageError, corruption};

/// An activated segment that may hold unflushed records.
pub(super) struct ActiveSegment {
    pub path: String,
    /// File size.
    pub bytes: u64,
    pub salt: u32,
    pub activation: Activation,
    /// First sequence number of the next segment, or `None` for the last segment.
    pub end_seq: Option<u64>,
}

/// The classified files of the journal directory.
pub(super) struct SegmentListing {
    /// Segments that may hold unflushed records, oldest first.
    pub segments: Vec<ActiveSegment>,
    /// Segments that are unused or hold only flushed records.
    pub obsolete: Vec<String>,
    /// Temporary files of segments whose creation was interrupted.
    pub unfinished: Vec<String>,
    /// A segment number above that of every file.
    pub next_number: u64,
}

struct SegmentFile {
    path: String,
    bytes: u64,
    header: SegmentHeader,
}

/// Reads and validates all segment headers.
pub(super) fn list_segments(root: &Root, flushed_seq: u64) -> Result<SegmentListing, StorageError> {
    let mut numbers: Vec<(u64, bool)> = root.list(DIR)?.iter().filter_map(|name| parse_file_name(name)).collect();
    numbers.sort_unstable();
    let newest = numbers.last().map_or(0, |(number, _)| *number);
    let Some(next_number) = newest.checked_add(1).filter(|next| *next < u64::MAX / 2) else {
        return Err(corruption(&path(newest), 0, "a segment number below 2^63 - 2", newest));
    };
    let mut files = Vec::new();
    let mut unfinished = Vec::new();
    for (number, finished) in numbers {
        if finished {
            files.push(read_header(root, number)?);
        } else {
            unfinished.push(temp_path(number));
        }
    }
    let (segments, obsolete) = chain_segments(files, flushed_seq)?;
    check_start(&segments, &obsolete, flushed_seq)?;
    let obsolete = obsolete.into_iter().map(|files| files.path).collect();
    Ok(SegmentListing { segments, obsolete, unfinished, next_number })
}

fn read_header(root: &Root, number: u64) -> Result<SegmentFile, StorageError> {
    let path = path(number);
    let file = root.open_file(&path, OpenMode::Read)?;
    let mut sector = [0; HEADER_BYTES];
    let got = file.read_at(0, &mut sector)?;
    let header = SegmentHeader::decode(sector.get(..got).unwrap_or_default(), &path, number)?;
    Ok(SegmentFile { bytes: file.size()?, path, header })
}

/// Chains the active segments in number order. Returns those that may hold unflushed records, and all others.
fn chain_segments(
    found: Vec<SegmentFile>,
    flushed_seq: u64,
) -> Result<(Vec<ActiveSegment>, Vec<SegmentFile>), StorageError> {
    let mut segments = Vec::new();
    let mut obsolete = Vec::new();
    let mut end_seq = None;
    for found in found.into_iter().rev() {
        let Some(activation) = found.header.activation else {
            obsolete.push(found);
            continue;
        };
        if end_seq.is_some_and(|end_seq| activation.first_seq > end_seq) {
            let expected =
                format!("a first record of at most {}, where the next segment starts", end_seq.unwrap_or_default());
            return Err(corruption(&found.path, 24, expected, activation.first_seq));
        }
        // A segment is not needed if it is empty, or if all records before the next segment are flushed.
        let needed = end_seq.is_none_or(|end_seq| activation.first_seq < end_seq && end_seq - 1 > flushed_seq);
        if needed {
            segments.push(ActiveSegment {
                path: found.path,
                bytes: found.bytes,
                salt: found.header.salt,
                activation,
                end_seq,
            });
        } else {
            obsolete.push(found);
        }
        end_seq = Some(activation.first_seq);
    }
    segments.reverse();
    Ok((segments, obsolete))
}

/// Checks that there is no gap between the tables and the start of the journal.
///
/// If any record was flushed, an active segment must exist. The newest segment is never released, and its header is
/// synced before an older segment is released.
fn check_start(segments: &[ActiveSegment], obsolete: &[SegmentFile], flushed_seq: u64) -> Result<(), StorageError> {
    match segments.first() {
        Some(first) if first.activation.first_seq - 1 > flushed_seq => {
            let expected = format!("a first record of at most {}, the first unflushed one", flushed_seq + 1);
            Err(corruption(&first.path, 24, expected, first.activation.first_seq))
        }
        None if flushed_seq > 0 => {
            let expected = format!("an active segment, because records up to {flushed_seq} were flushed");
            Err(corruption(DIR, 0, expected, format!("{} files, none active", obsolete.len())))
        }
        _ => Ok(()),
    }
}
