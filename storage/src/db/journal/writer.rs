//! The one who appends.

use super::frame::{self, BATCH_BYTES_MAX, batch_bytes};
use super::header::{Activation, HEADER_BYTES};
use super::segment::SegmentWriter;
use super::state::JournalState;
use super::{Op, Position};
use crate::error::StorageError;
use std::sync::Arc;

/// Longer frames are copied into the mapping: a sync of them takes longer than what it does there, and nobody keeps memory for them.
const PWRITE_BYTES_MAX: usize = 256 << 10;

/// Appends to the log. There is one for each open log.
pub(crate) struct JournalWriter {
    state: Arc<JournalState>,
    tail: SegmentWriter,
    next_seq: u64,
    /// Up to here the log itself says that it is durable.
    recorded_synced_seq: u64,
    /// A frame that is written by a system call is made here.
    frame: Vec<u8>,
}

impl JournalWriter {
    /// Goes on in `tail`, which is in `shared`'s list, with record `next_seq`.
    pub(super) fn new(state: Arc<JournalState>, tail: SegmentWriter, next_seq: u64) -> JournalWriter {
        JournalWriter { state, tail, next_seq, recorded_synced_seq: next_seq - 1, frame: Vec::new() }
    }

    /// Appends `ops` as records `first_seq`, `first_seq` + 1, ..: recovery finds all of them or none. When it returns they
    /// survive the death of the process; the machine's after [`Shared::sync_to`] of the position answered. Without ops it
    /// writes a mark: proof, for a recovery, of how far the log is durable.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`] after a failed sync, or when the system refused to take this frame: nobody knows how much of it is there.
    /// [`StorageError::DiskFull`] when no segment could be made: nothing was written, and the same number may be tried again.
    ///
    /// # Panics
    /// When `first_seq` does not follow the last record, or an op or [`batch_bytes`] is beyond its limit.
    pub fn append(&mut self, first_seq: u64, ops: &[Op<'_>]) -> Result<Position, StorageError> {
        assert_eq!(first_seq, self.next_seq, "a record out of order");
        let bytes = batch_bytes(ops);
        assert!(bytes <= BATCH_BYTES_MAX, "a batch too large");
        let bytes = bytes as usize;
        self.state.check_poison()?;
        if self.tail.remaining() < bytes {
            self.rotate(bytes)?;
        }
        let (at, salt, synced) = (self.tail.offset, self.tail.segment.salt, self.state.synced_seq());
        if synced + 1 == first_seq && bytes <= PWRITE_BYTES_MAX {
            // All before is durable: whoever writes here waits for each sync, or few writes come between two.
            self.frame.resize(bytes, 0);
            frame::encode(&mut self.frame, at, salt, first_seq, synced, ops);
            self.tail.write(&self.frame).map_err(|cause| self.state.poison(cause))?;
        } else {
            frame::encode(self.tail.slice(at..at + bytes), at, salt, first_seq, synced, ops);
        }
        self.tail.advance(bytes);
        self.recorded_synced_seq = synced;
        self.next_seq = first_seq + ops.len() as u64;
        let last = self.next_seq - 1;
        self.state.publish(last);
        Ok(Position(last))
    }

    /// The last that is asked of it. Says how far the log is durable, if nothing in it does yet: what is missing of that is damage, and not
    /// where it ends. Leaves no segments that hold nothing.
    pub fn close(&mut self) {
        if self.recorded_synced_seq < self.state.synced_seq() {
            // It was durable before, and is without this.
            let _ = self.append(self.next_seq, &[]);
        }
        // Whoever writes all the same does so in another segment.
        self.tail.offset = self.tail.segment.bytes();
        self.state.trim_on_close();
    }

    /// Whether the segment that is written has room for these, so that an append waits for nothing.
    pub fn has_capacity(&self, ops: &[Op<'_>]) -> bool {
        self.tail.remaining() as u64 >= batch_bytes(ops)
    }

    /// Goes over to the next segment, with room for a frame of `bytes`.
    #[cold]
    fn rotate(&mut self, bytes: usize) -> Result<(), StorageError> {
        let segment = self.state.take_segment(HEADER_BYTES + bytes)?;
        let activation = Activation { first_seq: self.next_seq, synced: self.state.synced_seq() };
        self.tail = SegmentWriter::activate(segment, activation).map_err(|cause| self.state.poison(cause))?;
        self.state.push_live(&self.tail.segment, activation.first_seq);
        Ok(())
    }
}
