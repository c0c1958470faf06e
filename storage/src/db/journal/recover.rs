//! Opening: what the last process left, judged, made durable, and a fresh segment behind it (FORMAT.md §6.3).

mod finalize;
mod list_segments;
mod scan;

use super::header::Activation;
use super::segment::{DIR, Segment, SegmentWriter, SyncPages};
use super::state::{JournalState, LiveSegment, Segments};
use super::writer::JournalWriter;
use super::{JournalOptions, Op, Position, SEGMENT_BYTES_MIN};
use crate::disk::files::Root;
use crate::error::StorageError;
use finalize::finalize;
use list_segments::{SegmentListing, list_segments};
use scan::{ScanResult, scan};
use std::sync::Arc;

/// Hears of each record behind the flushed ones, in order: its sequence number, then what was written.
pub(crate) type ReplayFn<'a> = dyn FnMut(u64, Op<'_>) -> Result<(), StorageError> + 'a;

/// Opens the log in the directory `log` below `root`; whoever calls holds the lock of the database. `flushed_seq` is the
/// last record that tables hold, 0 for none: `apply` hears of those behind it. Answers the writer, what it shares, and the
/// last record that is known, in the log or in tables. All that was found is durable then. `sync_pages` makes the syncs of the open log.
///
/// # Errors
/// [`StorageError::Damaged`] when what was synced is not there, [`StorageError::Newer`], the disk's errors, and those of
/// `apply`. Nothing was changed on the disk then, unless the disk itself failed; opening again finds the same.
pub(crate) fn open(
    root: &Root,
    flushed_seq: u64,
    options: JournalOptions,
    apply: &mut ReplayFn<'_>,
    sync_pages: SyncPages,
) -> Result<(JournalWriter, Arc<JournalState>, u64), StorageError> {
    let whole_blocks = options.segment_bytes.is_multiple_of(4096);
    assert!(whole_blocks && options.segment_bytes >= SEGMENT_BYTES_MIN, "segments of {}", options.segment_bytes);
    // The mappings are of the page cache, so all else goes through it too.
    let root = root.clone().buffered();
    root.create_dir(DIR)?;
    root.sync_dir("")?;
    let listing = list_segments(&root, flushed_seq)?;
    let scanned = scan(&root, &listing, flushed_seq, apply)?;
    let last_seq = scanned.last_seq.max(flushed_seq);
    let segments = finalize(&root, &listing, &scanned)?;
    start_journal(root, options, sync_pages, last_seq, listing.next_number, segments)
}

/// Makes the log of a database below `root` that has none yet, but tables with records up to `last_seq`; durable with its name.
pub(crate) fn create(root: &Root, last_seq: u64, options: JournalOptions) -> Result<(), StorageError> {
    let root = root.clone().buffered();
    root.create_dir(DIR)?;
    // Nobody writes it before it is opened, which begins another segment.
    let options = JournalOptions { segment_bytes: SEGMENT_BYTES_MIN, ..options };
    start_journal(root.clone(), options, Box::new(Segment::sync_pages), last_seq, 1, Segments::default())?;
    root.sync_dir(DIR)?;
    Ok(root.sync_dir("")?)
}

/// Puts a fresh segment behind all others. Its head says where they end.
fn start_journal(
    root: Root,
    options: JournalOptions,
    sync_pages: SyncPages,
    last_seq: u64,
    next_number: u64,
    segments: Segments,
) -> Result<(JournalWriter, Arc<JournalState>, u64), StorageError> {
    let state = Arc::new(JournalState::new(root, options, sync_pages, last_seq, next_number, segments));
    let segment = match state.take_segment(SEGMENT_BYTES_MIN as usize) {
        // What is there can be read all the same, and a little be written: deletes, for example.
        Err(StorageError::DiskFull) => state.create_min_segment()?,
        result => result?,
    };
    segment.populate()?;
    let tail = SegmentWriter::activate(segment, Activation { first_seq: last_seq + 1, synced: last_seq })?;
    state.push_live(&tail.segment, last_seq + 1);
    state.sync_all()?;
    let writer = JournalWriter::new(Arc::clone(&state), tail, last_seq + 1);
    Ok((writer, state, last_seq))
}
