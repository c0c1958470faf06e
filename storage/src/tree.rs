//! The LSM tree of one shard: an active memtable, frozen memtables that await their flush, and sorted runs of tables.
//!
//! The tree has no WAL of its own. Each write carries a version that is derived from its log index, and each flush
//! records a [`FlushPoint`]. After a restart, the owner replays the log from that point.
//!
//! # Point lookups
//!
//! [`Tree::get`] is the reference implementation of a point lookup, so read it first. It checks the active memtable,
//! the frozen memtables and the runs, newest first, and stops at the first record of the key.
//!
//! The other forms are fast paths behind [`Tree::multi_get_cached`]. They use only memory, and either give the same
//! result as `get` or return [`Lookup::NeedsIo`], after which the caller uses `get`:
//!
//! - `multi_get_batched` runs each lookup step for up to 32 keys at a time, so that CPU cache misses overlap. A single
//!   key uses a batch size of 1.
//! - `multi_get_pipelined` is used while all keys are found in the active memtable.

pub(crate) mod blocks;
pub(crate) mod compact;
pub(crate) mod dead_data;
mod drop_keyspace;
mod flush;
mod inherit;
pub(crate) mod iter;
mod multi_get;
mod parts;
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
pub use inherit::SharedTables;
pub use iter::page::{InPlaceReader, NeedsTask, Page};
pub(crate) use parts::TreeState;
pub use parts::{levels::Levels, memtables::Memtables, visibility::Visibility};
pub use scrub::ScrubCursor;
pub use snapshot::{SnapshotReceiver, TableSet};
pub use trim::TrimBudget;
pub use view::TreeView;

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{NEVER_MS, Record, TreeKey};
use crate::memtable::Probe;
use crate::sst::reader::GetResult;
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::iter::{MergeIter, SkipCounters};
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use std::rc::Rc;
use version::{LOOKUP_BATCH_KEYS, SearchState, Version};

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
    /// Log time in milliseconds at which the value expires, or [`NEVER_MS`].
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
        /// Log time in milliseconds at which the value expires, or [`NEVER_MS`].
        expiry_ms: u64,
    },
    /// The key is absent, deleted or expired.
    Absent,
    /// The lookup needs a disk read. Call [`Tree::get`].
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

/// Handle to the LSM tree of one shard. Clones share one tree.
pub struct Tree<D: Disk> {
    engine: Rc<EngineState<D>>,
    state: Rc<TreeState<D>>,
}

impl<D: Disk> Clone for Tree<D> {
    fn clone(&self) -> Tree<D> {
        Tree { engine: self.engine.clone(), state: self.state.clone() }
    }
}

impl<D: Disk> Tree<D> {
    pub(crate) fn new(engine: Rc<EngineState<D>>, state: Rc<TreeState<D>>) -> Tree<D> {
        Tree { engine, state }
    }

    /// Returns the unflushed writes.
    pub fn memtables(&self) -> &Memtables {
        &self.state.memtables
    }

    /// Returns the durable tables.
    pub fn levels(&self) -> &Levels<D> {
        &self.state.levels
    }

    /// Returns the key filters and the log time.
    pub fn visibility(&self) -> &Visibility {
        &self.state.visibility
    }

    /// Writes a value. `version` must belong to an [index](crate::engine::EngineOptions::version_bits) above the
    /// flushed one, and be at least the version of every earlier write.
    ///
    /// # Panics
    /// If the version's index is at or below that of [`Levels::flushed`], because the write would shadow newer data.
    pub fn put(&self, version: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes) {
        self.write(version, (keyspace, key), Some(value), NEVER_MS);
    }

    /// Like [`Tree::put`], for a value that expires when the log time reaches `expiry_ms`.
    ///
    /// From then on reads do not see the value, and a later compaction drops it. [`NEVER_MS`] means no expiry.
    pub fn put_with_expiry(&self, version: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes, expiry_ms: u64) {
        self.write(version, (keyspace, key), Some(value), expiry_ms);
    }

    /// Deletes a key. The rules of [`Tree::put`] apply.
    pub fn delete(&self, version: u64, keyspace: KeyspaceId, key: &[u8]) {
        self.write(version, (keyspace, key), None, NEVER_MS);
    }

    /// Applies the writes of the log entry at `index` in order, and prefetches memory for several keys at a time.
    ///
    /// A value of at least 64 KiB that is a slice of `buffer` keeps a reference to it. All other values are copied.
    ///
    /// # Panics
    /// As for [`Tree::put`], or if the `writes` iterator uses the tree.
    pub fn write_batch<'w>(&self, index: u64, buffer: &Bytes, writes: impl Iterator<Item = Write<'w>>) {
        self.memtables_for_write(index).write_batch(&self.engine, buffer, writes);
    }

    fn write(&self, version: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) {
        self.memtables_for_write(self.engine.index_of(version)).write(&self.engine, version, key, value, expiry_ms);
    }

    /// Returns the memtables, after checking that `index` is above the flushed index.
    fn memtables_for_write(&self, index: u64) -> &Memtables {
        let flushed = self.levels().flushed_index();
        assert!(index > flushed, "replay must start after the flushed index {flushed}, not at {index}");
        self.memtables()
    }

    /// Looks up keys in the memtables, filters and block cache, and calls `on_result` once per key, in order.
    ///
    /// This fast path of [`Tree::get`] never waits: a key that needs the disk yields [`Lookup::NeedsIo`]. The CPU cache
    /// misses of a batch overlap, so a key costs much less in a batch than alone.
    ///
    /// # Panics
    /// If `keys` or `on_result` writes to the tree.
    pub fn multi_get_cached<'k>(
        &self,
        keys: impl IntoIterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
    ) {
        let keys = keys.into_iter();
        let max_keys = keys.size_hint().1;
        let may_pipeline = || self.state.all_hit_memtable.get() && self.state.visibility.lookup_filter().is_none();
        // Initializing the arrays for a full batch would dominate the cost of a single lookup.
        match max_keys {
            Some(1) => self.multi_get_batched::<1>(keys, on_result),
            _ if may_pipeline() => self.multi_get_pipelined(keys, on_result),
            _ => self.multi_get_batched::<LOOKUP_BATCH_KEYS>(keys, on_result),
        }
    }

    /// Looks up `N` keys at a time in three passes: prefetch the index slots, probe the index, and read the records.
    /// Keys that no memtable has continue in the tables.
    fn multi_get_batched<'k, const N: usize>(
        &self,
        mut keys: impl Iterator<Item = LookupKey<'k>>,
        mut on_result: impl FnMut(Lookup<'_>),
    ) {
        let memtables = self.state.memtables.borrow();
        let active = &*memtables.active;
        let version = self.state.levels.version();
        let log_time_ms = self.state.visibility.log_time_ms();
        let key_filter = self.state.visibility.lookup_filter();
        let mut batch = [LookupKey::default(); N];
        loop {
            let mut count = 0;
            for (slot, key) in batch.iter_mut().zip(&mut keys) {
                active.prefetch_slot(key.hash);
                *slot = key;
                count += 1;
            }
            if count == 0 {
                return;
            }
            let batch = &batch[..count];
            let mut probes = [Probe::default(); N];
            batch.iter().zip(&mut probes).for_each(|(key, probe)| *probe = active.probe(key.hash));
            let mut slots = [None; N];
            let mut missing = 0;
            for ((key, probe), slot) in batch.iter().zip(probes).zip(&mut slots) {
                // Assign only on a hit. Storing `None` and reloading it at another width stalls store forwarding.
                if let Some(record) =
                    active.get_probed(key.tree_key(), probe).or_else(|| memtables.get_from_frozen(*key))
                {
                    *slot = Some(record);
                }
                // A key that the tree does not own reads as a tombstone.
                if key_filter.as_ref().is_some_and(|key_filter| !key_filter(key.tree_key())) {
                    *slot = Some(Record::new(0, None));
                }
                missing += usize::from(slot.is_none());
            }
            self.state.all_hit_memtable.set(missing == 0 && self.state.memtables.frozen_count() == 0);
            let in_memory = |record, key| Lookup::of(record, log_time_ms, || memtables.large_value(key));
            if missing == 0 || version.runs.is_empty() {
                for (slot, key) in slots.iter().zip(batch) {
                    on_result(slot.map_or(Lookup::Absent, |record| in_memory(record, key)));
                }
            } else {
                let mut found = [SearchState::Pending; N];
                for (found, _) in found.iter_mut().zip(&slots).filter(|(_, slot)| slot.is_some()) {
                    *found = SearchState::InMemtable;
                }
                let cache = self.engine.cache.reader();
                version.multi_get_cached(&cache, batch, &mut found);
                for ((slot, found), key) in slots.iter().zip(&found).zip(batch) {
                    on_result(match *slot {
                        Some(record) => in_memory(record, key),
                        None => found.lookup(log_time_ms),
                    });
                }
            }
            if count < N {
                return;
            }
        }
    }

    /// Returns the value of `key` as of this call, and reads blocks from disk as needed.
    ///
    /// The result is `None` if the key is absent, deleted or expired, or if the tree does not own it.
    ///
    /// # Errors
    /// An unreadable or corrupt block fails only the lookups that need it. A table that could not be opened fails
    /// lookups in its key range, unless a newer run or a memtable has the key.
    pub fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<Value>, StorageError>> + use<D> {
        let lookup_key = LookupKey::new(keyspace, key);
        let is_owned = self.state.visibility.lookup_filter().as_ref().is_none_or(|owns| owns(lookup_key.tree_key()));
        let memory = if is_owned { self.get_from_memtables(lookup_key) } else { Some(None) };
        let engine = self.engine.clone();
        let hash = lookup_key.hash;
        let log_time_ms = self.state.visibility.log_time_ms();
        // Copy the key and retain the version only if the memtables do not resolve the lookup.
        let disk = memory.is_none().then(|| (self.state.levels.version(), Bytes::copy_from_slice(key)));
        async move {
            let Some((version, key)) = disk else { return Ok(memory.flatten()) };
            let cache = CachedFetcher { cache: &engine.cache, fetcher: &engine.reads_in_flight };
            match version.get(&cache, LookupKey { keyspace, key: &key, hash }).await? {
                GetResult::Value(value) => Ok(Some(value).filter(|value| value.expiry_ms > log_time_ms)),
                GetResult::Deleted | GetResult::NotFound => Ok(None),
            }
        }
    }

    /// Looks up a key in the memtables. Returns `None` if they have no record of it, and `Some(None)` if it is deleted
    /// or expired.
    fn get_from_memtables(&self, key: LookupKey<'_>) -> Option<Option<Value>> {
        let memtables = self.state.memtables.borrow();
        let slot = memtables.active.get(key.tree_key(), key.hash).or_else(|| memtables.get_from_frozen(key))?;
        Some(slot.as_of(self.state.visibility.log_time_ms()).to_value())
    }

    /// Whether a compaction is due.
    pub fn needs_compaction(&self) -> bool {
        self.due_compaction().is_some()
    }

    /// Returns the kind of the compaction that [`Tree::compact`] would run now. The result is cached until an input of
    /// the picker changes.
    pub fn due_compaction(&self) -> Option<CompactionKind> {
        self.state.levels.due_step(&self.engine).map(|(kind, _)| kind)
    }

    /// Returns the free bytes that the due compaction may need before it frees any.
    pub fn due_compaction_bytes(&self) -> u64 {
        self.state.levels.due_step(&self.engine).map_or(0, |(_, bytes)| bytes)
    }

    /// Returns an iterator over the tree as of this call. Later writes, flushes and compactions do not affect it.
    pub fn iter(&self) -> TreeIter<D> {
        self.range(KeyRange::all(), Direction::Forward)
    }

    /// Returns an iterator over `range` in `direction`. See [`Tree::iter`].
    ///
    /// The call freezes a large active memtable, so frequent scans should use [`Tree::page`].
    pub fn range(&self, range: KeyRange, direction: Direction) -> TreeIter<D> {
        let memtables = self.state.memtables.copy_or_freeze();
        let version = self.state.levels.version();
        let open_error = version.open_error_in(&range);
        let merge = MergeIter::new(&memtables, &version.runs, range, direction);
        let counters = self.skip_counters(&version);
        TreeIter::new(
            merge,
            open_error,
            self.state.visibility.key_filter(&version),
            self.state.visibility.log_time_ms(),
            counters,
        )
    }

    fn skip_counters(&self, version: &Version<D>) -> SkipCounters {
        SkipCounters {
            entries: self.engine.skipped_entries.clone(),
            memtable_cost: self.state.memtables.skip_cost().clone(),
            flushed_time_ms: version.log_time_ms(),
        }
    }
}
