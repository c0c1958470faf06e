//! The LSM tree of one shard: an active memtable, frozen memtables that await their flush, and sorted runs of tables.
//!
//! The tree has no WAL of its own. Each write carries a version that is derived from its log index, and each flush
//! records a [`FlushPoint`]. After a restart, the owner replays the log from that point.
//!
//! The state is in three parts: [`Memtables`], [`Levels`] and [`Visibility`]. A [`Tree`] takes writes and starts jobs.
//! For all other work it lends some of its parts to a handler, such as the [`Reader`] or the [`Compactor`].

pub(crate) mod blocks;
pub(crate) mod compact;
pub(crate) mod dead_data;
mod drop_keyspace;
mod flush;
mod handle;
mod inherit;
pub(crate) mod iter;
mod parts;
mod read;
pub(crate) mod run;
mod scrub;
pub mod snapshot;
pub mod table_output;
mod trim;
pub(crate) mod version;
pub(crate) mod view;

pub use crate::key::Value;
pub use crate::key::{Direction, KeyRange, PageEnd, PageLimits};
pub use crate::manifest::FlushPoint;
pub use crate::tree::iter::TreeIter;
pub use compact::exemption::CompactionExemption;
pub use compact::{CompactionKind, FullCompaction};
pub use dead_data::live_size::LiveSize;
pub use drop_keyspace::KeyspaceSet;
pub use handle::{Compactor, Estimator, Installer, Reader, Rewriter, Scrubber, Tree, Trimmer, Warmer};
pub use inherit::SharedTables;
pub use iter::page::{InPlaceReader, NeedsTask, Page};
pub(crate) use parts::TreeState;
pub use parts::{levels::Levels, memtables::Memtables, visibility::Visibility};
pub use read::{DiskGet, Outline};
pub use scrub::ScrubCursor;
pub use snapshot::{SnapshotReceiver, TableSet};
pub use trim::TrimBudget;
pub use view::TreeView;

use crate::key::{Record, TreeKey};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;

/// A key with its precomputed hash.
#[derive(Clone, Copy, Debug, Default)]
pub struct LookupKey<'k> {
    /// Keyspace of the key.
    pub keyspace: KeyspaceId,
    /// Key bytes.
    pub key: &'k [u8],
    /// [`key_hash`] of the keyspace and the key.
    pub hash: u64,
}

impl<'k> LookupKey<'k> {
    /// Creates a lookup key and computes its hash.
    pub fn new(keyspace: KeyspaceId, key: &'k [u8]) -> LookupKey<'k> {
        LookupKey { keyspace, key, hash: key_hash(keyspace, key) }
    }

    /// Returns the keyspace and the key.
    pub fn tree_key(&self) -> TreeKey<'k> {
        (self.keyspace, self.key)
    }
}

/// One put or delete of [`Tree::write_batch`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Write<'w> {
    /// The key.
    pub key: LookupKey<'w>,
    /// The value, or `None` to delete the key.
    pub value: Option<&'w [u8]>,
    /// Version of the write.
    pub version: u64,
    /// Log time in milliseconds at which the value expires, or [`NEVER_MS`](crate::key::NEVER_MS).
    pub expiry_ms: u64,
}

/// Result of a lookup that uses only memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'t> {
    /// The key has a value.
    Found {
        /// Version of the write.
        version: u64,
        /// The value, borrowed from a memtable or the block cache.
        value: &'t [u8],
        /// For a value of at least 16 KiB, the buffer that contains it. The caller may share it instead of copying.
        buffer: Option<&'t Bytes>,
        /// Log time in milliseconds at which the value expires, or [`NEVER_MS`](crate::key::NEVER_MS).
        expiry_ms: u64,
    },
    /// The key is absent, deleted or expired.
    Absent,
    /// The lookup needs a disk read. See [`Reader::multi_get`].
    NeedsIo,
}

impl<'t> Lookup<'t> {
    /// Converts a record into a result, and treats a value that has expired at `log_time_ms` as absent.
    #[inline]
    pub(crate) fn of(record: Record<'t>, log_time_ms: u64, buffer: impl FnOnce() -> Option<&'t Bytes>) -> Lookup<'t> {
        let Record { version, value, expiry_ms } = record.as_of(log_time_ms);
        let Some(value) = value else { return Lookup::Absent };
        let buffer = if value.len() >= crate::memtable::LARGE_VALUE_BYTES { buffer() } else { None };
        Lookup::Found { version, value, buffer, expiry_ms }
    }
}
