//! The super version: an immutable set of memtables and tables that any thread can read, as in RocksDB.

use crate::blocking_disk::{BlockingDisk, block_on};
use crate::catalog::FIRST_TREE_KEYSPACE;
use crate::error::Error;
use crate::journal::Op;
use crate::sharded_cache::ShardedCache;
use ringkv_storage::internals::{BlockSource, ConcurrentMemtable, LookupStep, MergeIter, ResumePoint, Version};
use ringkv_storage::key::{Direction, KeyRange, Value, decode_key};
use ringkv_storage::tree::LookupKey;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The set of tables, opened for blocking reads.
pub(crate) type ReaderTables = Version<BlockingDisk>;

/// A merging iterator over a super version, usable on any thread.
pub(crate) type DbIter = MergeIter<BlockingDisk, !>;

/// The result of a lookup that uses only memory.
pub(crate) enum CachedLookup {
    /// The lookup is complete.
    Resolved(Option<Value>),
    /// A block must be read from disk.
    NeedsIo(ResumePoint),
}

/// The memtables and tables at one point in time. It is replaced atomically, and a holder keeps its contents alive.
#[derive(Clone)]
pub(crate) struct SuperVersion {
    /// The memtable that receives writes.
    pub active: Arc<ConcurrentMemtable>,
    /// Memtables that await their flush, newest first.
    pub frozen: Vec<Arc<ConcurrentMemtable>>,
    /// The flushed data.
    pub tables: Arc<ReaderTables>,
    /// Keyspaces of removed trees, or `None` if there are none.
    pub dropped: Option<Arc<DroppedKeyspaces>>,
}

/// Keyspaces of removed trees.
pub(crate) type DroppedKeyspaces = BTreeSet<KeyspaceId>;

impl SuperVersion {
    /// Fails with [`Error::TreeRemoved`] if `tree` was removed.
    #[inline]
    fn check_not_dropped(&self, tree: KeyspaceId) -> Result<(), Error> {
        match &self.dropped {
            Some(dropped) if dropped.contains(&tree) => Err(Error::TreeRemoved),
            _ => Ok(()),
        }
    }

    pub fn memtables(&self) -> impl Iterator<Item = &Arc<ConcurrentMemtable>> {
        std::iter::once(&self.active).chain(&self.frozen)
    }

    /// Returns the newest value of `key` at or before `version`, even if it has expired.
    #[inline]
    pub fn get(&self, cache: &ShardedCache, key: LookupKey<'_>, version: u64) -> Result<Option<Value>, Error> {
        match self.get_cached(cache, key, version)? {
            CachedLookup::Resolved(value) => Ok(value),
            CachedLookup::NeedsIo(unread) => self.read_from_disk(cache, key, unread),
        }
    }

    /// Like [`SuperVersion::get`], but stops at the first block that is not cached.
    #[inline]
    pub fn get_cached(&self, cache: &ShardedCache, key: LookupKey<'_>, version: u64) -> Result<CachedLookup, Error> {
        self.check_not_dropped(key.keyspace)?;
        let mut memtables = self.memtables();
        if let Some(record) = memtables.find_map(|memtable| memtable.get(key.tree_key(), key.hash, version)) {
            return Ok(CachedLookup::Resolved(record.to_value()));
        }
        Ok(match self.tables.get_cached(0, cache, key)? {
            LookupStep::Done(found) => CachedLookup::Resolved(found.value()),
            LookupStep::NeedsIo(unread) => CachedLookup::NeedsIo(unread),
        })
    }

    /// Resumes a lookup of `key` at `unread`, and reads blocks from disk as needed.
    pub fn read_from_disk(
        &self,
        cache: &impl BlockSource,
        key: LookupKey<'_>,
        unread: ResumePoint,
    ) -> Result<Option<Value>, Error> {
        self.tables.mark_read();
        Ok(block_on(self.tables.resume_get(unread, cache, key))?.value())
    }

    /// Returns true if no key in `ops` was written after the sequence number `since`.
    ///
    /// Only memtables are checked, so the result is conservatively false if a later write has already been flushed.
    pub fn is_unchanged(&self, ops: &[Op<'_>], since: u64) -> bool {
        self.tables.flushed_index() <= since
            && ops
                .iter()
                .all(|op| self.newest_version(LookupKey::new(op.keyspace, op.key)).is_none_or(|newest| newest <= since))
    }

    /// Returns the sequence number of the newest write to `key` in any memtable.
    fn newest_version(&self, key: LookupKey<'_>) -> Option<u64> {
        self.memtables().find_map(|memtable| memtable.newest_version(key.tree_key(), key.hash))
    }

    /// Returns an iterator over `key_range` as of `version`. Fails if a table in the range could not be opened.
    pub fn iter(
        &self,
        cache: &Arc<ShardedCache>,
        key_range: &Arc<KeyRange>,
        direction: Direction,
        version: u64,
    ) -> Result<DbIter, Error> {
        decode_key(&key_range.start).map_or(Ok(()), |start| self.check_not_dropped(start.0))?;
        if let Some(error) = self.tables.open_error_in(key_range) {
            return Err(error.into());
        }
        // Every open scans the catalog. That must not count as a read for bulk-load detection.
        if decode_key(&key_range.start).is_none_or(|start| start.0.0 >= FIRST_TREE_KEYSPACE) {
            self.tables.mark_read();
        }
        Ok(MergeIter::concurrent(self.memtables(), version, &self.tables, cache, key_range, direction))
    }
}
