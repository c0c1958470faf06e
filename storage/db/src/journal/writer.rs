//! The journal's single writer, which appends frames and rotates segments.

use super::frame::{self, BATCH_BYTES_MAX, batch_bytes};
use super::header::{Activation, HEADER_BYTES};
use super::segment::SegmentWriter;
use super::state::JournalState;
use super::{Op, Position, is_deletion};
use ringkv_storage::error::StorageError;
use std::sync::Arc;

/// Largest frame that is written with `pwrite`. For a larger frame the saving is small compared with the sync, and the
/// encoding buffer would keep too much memory.
const PWRITE_BYTES_MAX: usize = 256 << 10;

/// Appends to the journal. Each open journal has exactly one writer.
pub(crate) struct JournalWriter {
    state: Arc<JournalState>,
    /// `None` if the disk had no space for a segment on open, and after [`JournalWriter::close`].
    tail: Option<SegmentWriter>,
    next_seq: u64,
    /// The highest sync watermark that is stored in the journal itself.
    recorded_synced_seq: u64,
    /// Encoding buffer for frames that are written with `pwrite`.
    frame: Vec<u8>,
}

impl JournalWriter {
    /// Creates a writer that continues with record `next_seq` in `tail`, which must be live in `state`.
    pub(super) fn new(state: Arc<JournalState>, tail: Option<SegmentWriter>, next_seq: u64) -> JournalWriter {
        JournalWriter { state, tail, next_seq, recorded_synced_seq: next_seq - 1, frame: Vec::new() }
    }

    /// Appends `ops` as one atomic frame, with consecutive sequence numbers from `first_seq`.
    ///
    /// On return the records survive a process crash. They survive a power loss after [`JournalState::sync_to`] with
    /// the returned position. With no `ops`, the frame only records the sync watermark for recovery.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] after a failed sync, or if writing this frame failed and left its state unknown.
    /// [`StorageError::DiskFull`] if no segment could be created. In that case nothing was written, and the caller may
    /// retry with the same `first_seq`.
    ///
    /// # Panics
    /// If `first_seq` does not follow the last record, or if an operation or the batch exceeds its size limit.
    pub fn append(&mut self, first_seq: u64, ops: &[Op<'_>]) -> Result<Position, StorageError> {
        assert_eq!(first_seq, self.next_seq, "journal sequence numbers must be consecutive");
        let bytes = batch_bytes(ops);
        assert!(bytes <= BATCH_BYTES_MAX, "batch exceeds the size limit");
        let bytes = bytes as usize;
        self.state.check_poison()?;
        let tail = match &mut self.tail {
            Some(tail) if tail.remaining() >= bytes => tail,
            full => full.insert(next_segment(&self.state, first_seq, bytes, is_deletion(ops))?),
        };
        let at = tail.offset;
        let salt = tail.segment.salt;
        let synced = self.state.synced_seq();
        if synced + 1 == first_seq && bytes <= PWRITE_BYTES_MAX {
            // All earlier records are durable, so this one will probably be synced soon. `pwrite` makes that cheaper.
            self.frame.resize(bytes, 0);
            frame::encode(&mut self.frame, at, salt, first_seq, synced, ops);
            tail.write(&self.frame).map_err(|cause| self.state.poison(cause))?;
        } else {
            frame::encode(tail.slice(at..at + bytes), at, salt, first_seq, synced, ops);
        }
        tail.advance(bytes);
        self.recorded_synced_seq = synced;
        self.next_seq = first_seq + ops.len() as u64;
        let last = self.next_seq - 1;
        self.state.publish(last);
        Ok(Position(last))
    }

    /// Closes the journal and removes its unused segments.
    ///
    /// First records the current sync watermark, if no frame holds it yet. Recovery can then detect the loss of synced
    /// records as corruption instead of treating it as a torn tail.
    pub fn close(&mut self) {
        if self.recorded_synced_seq < self.state.synced_seq() {
            // A failure is harmless: the records are durable without this frame.
            let _ = self.append(self.next_seq, &[]);
        }
        // Any later append must rotate instead of storing to the truncated file.
        self.tail = None;
        self.state.trim_on_close();
    }

    /// Switches to a new segment, so that the current one can be released although it is not full.
    ///
    /// # Errors
    /// As [`JournalWriter::append`].
    pub fn start_segment(&mut self) -> Result<(), StorageError> {
        self.state.check_poison()?;
        self.tail = Some(next_segment(&self.state, self.next_seq, 0, false)?);
        Ok(())
    }

    /// Returns whether `ops` fit in the current segment, so that appending them needs no rotation.
    pub fn has_capacity(&self, ops: &[Op<'_>]) -> bool {
        self.tail.as_ref().is_some_and(|tail| tail.remaining() as u64 >= batch_bytes(ops))
    }
}

/// Starts a segment at record `first_seq` that has space for a frame of `bytes`. See [`JournalState::take_segment`].
#[cold]
fn next_segment(
    state: &JournalState,
    first_seq: u64,
    bytes: usize,
    may_shrink: bool,
) -> Result<SegmentWriter, StorageError> {
    let segment = state.take_segment(HEADER_BYTES + bytes, may_shrink)?;
    let activation = Activation { first_seq, synced: state.synced_seq() };
    let tail = SegmentWriter::activate(segment, activation).map_err(|cause| state.poison(cause))?;
    state.push_live(&tail.segment, first_seq);
    Ok(tail)
}
