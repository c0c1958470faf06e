//! The keys of a shard's session table in the [internal keyspace](super::INTERNAL_KEYSPACE) (`storage/FORMAT.md` §5).

use bytes::Bytes;
use ringkv_storage::tree::FlushPoint;

/// The key of the session table's chunk count. The chunks are stored under `sessions/` followed by their number.
pub(crate) const SESSIONS_KEY: &str = "sessions";
/// The same for the second copy, which only a sole replica writes. It sorts before the first.
pub(crate) const SESSIONS_COPY_KEY: &str = "again";

/// Returns the key of one chunk of the copy `name`.
pub(crate) fn sessions_chunk_key(name: &str, chunk: u32) -> Bytes {
    Bytes::from(format!("{name}/{chunk:08}"))
}

/// Returns whether a replica has discarded its tree, which has the flush point `at` and this many `tables`.
///
/// Each flush writes the session table. Only a shard's first snapshot has no tables either, and its log time is 0.
pub(crate) fn is_discarded(at: &FlushPoint, tables: usize) -> bool {
    tables == 0 && at.log_time_ms > 0
}

/// Finds out whether the readable records of one flush include the whole second copy of the session table.
#[derive(Debug, Default)]
pub struct SecondCopy {
    chunks_written: Option<u32>,
    chunks_found: u32,
}

impl SecondCopy {
    /// Counts one record of the internal keyspace. `value` is `None` for a tombstone.
    pub fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        match key.strip_prefix(SESSIONS_COPY_KEY.as_bytes()) {
            Some([]) => self.chunks_written = value.and_then(|value| value.try_into().ok()).map(u32::from_le_bytes),
            Some([b'/', ..]) => self.chunks_found = self.chunks_found.saturating_add(1),
            _ => {}
        }
    }

    /// Returns whether the chunk count and that many chunks were added.
    pub fn is_complete(&self) -> bool {
        self.chunks_written.is_some_and(|written| self.chunks_found >= written)
    }
}
