//! The journal: the embedded database's write-ahead log, which holds writes until they are flushed to tables.
//!
//! One [`JournalWriter`] appends to a preallocated, memory-mapped segment, so an append survives a process crash
//! without a system call. Any thread can call [`JournalState::sync_to`] to make records survive a power loss. A
//! background thread calls [`JournalState::prepare`] to keep empty segments ready, and [`JournalState::release`] after
//! a flush. The on-disk format is in `storage/FORMAT.md` §6.

mod frame;
mod header;
mod recover;
mod segment;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

pub(crate) use frame::{BATCH_BYTES_MAX, batch_bytes};
pub(crate) use recover::{create, open};
pub(crate) use segment::{Segment, SyncPages};
pub(crate) use state::JournalState;
pub(crate) use writer::JournalWriter;

use ringkv_wire::ids::KeyspaceId;

/// A put or delete of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Op<'a> {
    pub keyspace: KeyspaceId,
    /// At most [`ringkv_wire::limits::KEY_BYTES_MAX`] bytes.
    pub key: &'a [u8],
    /// At most [`ringkv_wire::limits::VALUE_BYTES_MAX`] bytes. `None` deletes the key.
    pub value: Option<&'a [u8]>,
    /// Expiry time in Unix milliseconds, or [`ringkv_storage::key::NEVER_MS`]. It is not stored for a delete.
    pub expiry_ms: u64,
}

/// Returns whether `ops` delete keys and store no value bytes. The removal of a tree is such a batch.
pub(crate) fn is_deletion(ops: &[Op<'_>]) -> bool {
    ops.iter().any(|op| op.value.is_none()) && ops.iter().all(|op| op.value.is_none_or(<[u8]>::is_empty))
}

/// The journal position just after the record with this sequence number. Records count from 1, so 0 is the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(pub u64);

/// Journal settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalOptions {
    /// Standard size of a segment file: a multiple of 4,096 and at least [`SEGMENT_BYTES_MIN`]. The first segments
    /// after an open are smaller, and a segment is grown for a batch that would not fit.
    pub segment_bytes: u64,
    /// Number of empty segments to keep ready. More are prepared under heavy writes.
    pub prepared_segments: usize,
    /// Random seed for the segment salts. It must differ for every open of the directory.
    pub seed: u64,
}

/// Minimum segment size.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 8192;
