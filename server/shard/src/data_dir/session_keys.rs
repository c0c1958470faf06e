//! The keys of a shard's session table in the [internal keyspace](super::INTERNAL_KEYSPACE) (`storage/FORMAT.md` §5).

use bytes::Bytes;
use ringkv_storage::tree::FlushPoint;
use std::collections::BTreeMap;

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

/// The readable records that one flush has written to the internal keyspace. Each key has its newest value, which is
/// `None` for a tombstone.
#[derive(Debug, Default)]
pub struct FlushRecords(pub BTreeMap<Bytes, Option<Bytes>>);

impl FlushRecords {
    /// Returns whether the records include the whole second copy of the session table.
    pub fn has_second_copy(&self) -> bool {
        self.copy(SESSIONS_COPY_KEY).is_some()
    }

    /// Returns the encoded session table, if the records include the whole copy `name`.
    pub(crate) fn copy(&self, name: &str) -> Option<Vec<u8>> {
        let value = |key: &[u8]| self.0.get(key)?.as_deref();
        let count = u32::from_le_bytes(value(name.as_bytes())?.try_into().ok()?);
        let chunks: Option<Vec<_>> = (0..count).map(|chunk| value(&sessions_chunk_key(name, chunk))).collect();
        Some(chunks?.concat())
    }
}
