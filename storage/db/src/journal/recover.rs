//! Journal recovery (`storage/FORMAT.md` §6.3).
//!
//! Recovery lists the segments, validates and replays their frames, makes the recovered records durable, and starts a
//! new segment after them.

mod finalize;
mod list_segments;
mod scan;

use super::header::Activation;
use super::segment::{DIR, Segment, SegmentWriter, SyncPages};
use super::state::{JournalState, LiveSegment, Segments};
use super::writer::JournalWriter;
use super::{JournalOptions, Op, Position, SEGMENT_BYTES_MIN};
use finalize::finalize;
use list_segments::{SegmentListing, list_segments};
use ringkv_storage::disk::files::Root;
use ringkv_storage::error::StorageError;
use scan::{ScanResult, scan};
use std::sync::Arc;

/// Callback that receives each unflushed record in order, with its sequence number.
pub(crate) type ReplayFn<'a> = dyn FnMut(u64, Op<'_>) -> Result<(), StorageError> + 'a;

/// Recovers and opens the journal in the directory `log` under `root`. The caller must hold the database lock.
///
/// `flushed_seq` is the last record that tables hold, or 0 for none. `apply` receives all later records. `sync_pages`
/// performs the syncs of the open journal.
///
/// Returns the writer, the shared state, and the last sequence number in the journal or the tables. All recovered
/// records are durable on return.
///
/// # Errors
/// [`StorageError::Corruption`] if synced records are missing or invalid, [`StorageError::UnsupportedVersion`], an I/O
/// error, or an error from `apply`. Except after an I/O error, no file was changed. Another open finds the same
/// records.
pub(crate) fn open(
    root: &Root,
    flushed_seq: u64,
    options: JournalOptions,
    apply: &mut ReplayFn<'_>,
    sync_pages: SyncPages,
) -> Result<(JournalWriter, Arc<JournalState>, u64), StorageError> {
    let whole_blocks = options.segment_bytes.is_multiple_of(4096);
    assert!(
        whole_blocks && options.segment_bytes >= SEGMENT_BYTES_MIN,
        "invalid segment size {}",
        options.segment_bytes
    );
    // The mappings use the page cache, so all other journal I/O must be buffered too.
    let root = root.clone().buffered();
    root.create_dir(DIR)?;
    root.sync_dir("")?;
    let listing = list_segments(&root, flushed_seq)?;
    let scanned = scan(&root, &listing, flushed_seq, apply)?;
    let last_seq = scanned.last_seq.max(flushed_seq);
    let segments = finalize(&root, &listing, &scanned)?;
    start_journal(JournalState::new(root, options, sync_pages, last_seq, listing.next_number, segments))
}

/// Creates an empty, durable journal under `root`, for a new database whose tables hold records up to `last_seq`.
pub(crate) fn create(root: &Root, last_seq: u64, options: JournalOptions) -> Result<(), StorageError> {
    let root = root.clone().buffered();
    root.create_dir(DIR)?;
    // The minimum size is enough: this segment is never written, because every open starts a new one.
    let options = JournalOptions { segment_bytes: SEGMENT_BYTES_MIN, ..options };
    let state =
        JournalState::new(root.clone(), options, Box::new(Segment::sync_pages), last_seq, 1, Segments::default());
    let (_, state, _) = start_journal(state)?;
    if state.bytes() == 0 {
        return Err(StorageError::DiskFull);
    }
    root.sync_dir(DIR)?;
    Ok(root.sync_dir("")?)
}

/// Activates and syncs a new segment after the recovered ones. Its header records where they end.
fn start_journal(state: JournalState) -> Result<(JournalWriter, Arc<JournalState>, u64), StorageError> {
    let state = Arc::new(state);
    let last_seq = state.synced_seq();
    let segment = match state.take_segment(SEGMENT_BYTES_MIN as usize, true) {
        // Open even on a full disk, so that data can be read. The first append that finds space starts the segment.
        Err(StorageError::DiskFull) => {
            return Ok((JournalWriter::new(Arc::clone(&state), None, last_seq + 1), state, last_seq));
        }
        result => result?,
    };
    segment.populate()?;
    let tail = SegmentWriter::activate(segment, Activation { first_seq: last_seq + 1, synced: last_seq })?;
    state.push_live(&tail.segment, last_seq + 1);
    state.sync_all()?;
    let writer = JournalWriter::new(Arc::clone(&state), Some(tail), last_seq + 1);
    Ok((writer, state, last_seq))
}
