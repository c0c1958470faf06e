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
pub use scrub::ScrubCursor;
pub use snapshot::{SnapshotReceiver, TableSet};
pub use trim::TrimBudget;
pub use view::TreeView;

use crate::compaction::picker::dead_data::dead_bytes;
use crate::compaction::picker::{Backlog, Exemption, backlog};
use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{KeyFilter, NEVER_MS, Record, TreeKey};
use crate::manifest::TreeRecord;
use crate::memtable::{BorrowedValue, Memtable, Probe};
use crate::sst::reader::{GetResult, Table};
use crate::throttle::LevelSizes;
use crate::tree::blocks::block_fetch::CachedFetcher;
use crate::tree::dead_data::DeadDataState;
use crate::tree::iter::{MergeIter, SkipCounters};
use crate::util::async_mutex::AsyncMutex;
use bytes::Bytes;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::hash::key_hash;
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use version::{LOOKUP_BATCH_KEYS, SearchState, Version};

/// An iterator copies an active memtable that is smaller than this, and freezes a larger one.
const COPY_BYTES_MAX: usize = 256 << 10;

/// Number of keys that [`Tree::write_batch`] prefetches in one pass.
const WRITE_PREFETCH_KEYS: usize = 32;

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

/// The health and skip scores of a version, and the compaction that was due with them, with the space that it needs.
type DueCompaction = ((usize, u64), Option<(CompactionKind, u64)>);

/// An immutable memtable that awaits its flush.
#[derive(Clone)]
struct FrozenMemtable {
    number: u64,
    memtable: Rc<Memtable>,
}

pub(crate) struct TreeState<D: Disk> {
    shard: ShardId,
    /// The store's secret seed for memtable hash indexes.
    seed: u64,
    active: RefCell<Memtable>,
    /// Newest first.
    frozen: RefCell<Vec<FrozenMemtable>>,
    next_frozen: Cell<u64>,
    version: RefCell<Rc<Version<D>>>,
    /// Cached result of [`Tree::due_compaction`], with the version's health and skip scores at that time.
    compaction_due: Cell<Option<DueCompaction>>,
    dead_data: DeadDataState,
    /// The newest compaction exemption, while any of its `holders` exists.
    exemption: Cell<Option<Exemption>>,
    holders: Cell<usize>,
    /// Whether the tree was dropped from the engine.
    is_retired: Cell<bool>,
    /// Selects the keys that the tree owns. `None` means all keys.
    key_filter: RefCell<Option<KeyFilter>>,
    /// Selects the keys of inherited tables that belong to the tree.
    inherited_filter: RefCell<Option<KeyFilter>>,
    /// Table sizes of the current version.
    backlog: Cell<Backlog>,
    /// Current log time. Reads do not see values whose expiry is at or before it.
    log_time_ms: Cell<u64>,
    /// Whether to use the pipelined multi-get: the last batch found all its keys in the active memtable, with no frozen
    /// memtable and no key filter.
    all_hit_memtable: Cell<bool>,
    /// Whether the tables have changed, or the block cache has grown, since [`Tree::warm_cache`] last started.
    pub(crate) may_be_cold: Cell<bool>,
    /// Serializes flushes and snapshot installs, in call order.
    flush_lock: AsyncMutex,
    /// Serializes compactions.
    compaction_lock: AsyncMutex,
}

impl<D: Disk> TreeState<D> {
    pub(crate) fn empty(engine: &EngineState<D>, shard: ShardId) -> Rc<TreeState<D>> {
        TreeState::from_version(engine, shard, Version::empty())
    }

    pub(crate) async fn open(
        engine: Rc<EngineState<D>>,
        shard: ShardId,
        record: TreeRecord,
    ) -> Result<Rc<TreeState<D>>, StorageError> {
        Ok(TreeState::from_version(&engine, shard, Version::open(&engine, record).await?))
    }

    fn from_version(engine: &EngineState<D>, shard: ShardId, version: Version<D>) -> Rc<TreeState<D>> {
        let backlog = backlog(&version.table_metas(), &engine.compaction_options());
        engine.update_level_sizes(LevelSizes::default(), backlog.sizes);
        Rc::new(TreeState { backlog: Cell::new(backlog), ..TreeState::uncounted(engine, shard, Rc::new(version)) })
    }

    /// Returns a state whose tables the engine's accounts do not include.
    fn uncounted(engine: &EngineState<D>, shard: ShardId, version: Rc<Version<D>>) -> TreeState<D> {
        let seed = engine.options.seed;
        TreeState {
            shard,
            seed,
            active: Memtable::new(seed).into(),
            frozen: RefCell::default(),
            next_frozen: Cell::new(1),
            log_time_ms: Cell::new(version.flush_point.as_ref().map_or(0, |at| at.log_time_ms)),
            all_hit_memtable: Cell::default(),
            may_be_cold: Cell::new(true),
            version: RefCell::new(version),
            compaction_due: Cell::default(),
            dead_data: DeadDataState::default(),
            exemption: Cell::default(),
            holders: Cell::default(),
            is_retired: Cell::default(),
            key_filter: RefCell::default(),
            inherited_filter: RefCell::default(),
            backlog: Cell::default(),
            flush_lock: AsyncMutex::default(),
            compaction_lock: AsyncMutex::default(),
        }
    }

    pub(crate) fn version(&self) -> Rc<Version<D>> {
        self.version.borrow().clone()
    }

    /// Replaces the handles of `tables` in the current version after a repin. Tables that have left the tree are
    /// ignored.
    pub(crate) fn replace_tables(&self, tables: &[Arc<Table<D>>]) {
        let version = self.version().with_tables(tables);
        self.version.replace(Rc::new(version));
    }

    /// Takes the tree out of the engine's accounts, and marks its tables obsolete. Old handles can still read it.
    pub(crate) fn retire(&self, engine: &EngineState<D>) {
        self.is_retired.set(true);
        self.frozen.borrow().iter().for_each(|frozen| engine.kept_memtables.add_if_shared(&frozen.memtable));
        let frozen: usize = self.frozen.borrow().iter().map(|frozen| frozen.memtable.bytes()).sum();
        engine.count_memtable(-((self.active.borrow().bytes() + frozen) as isize));
        engine.update_level_sizes(self.backlog.take().sizes, LevelSizes::default());
        self.version().mark_obsolete(engine, |_| true);
    }

    /// Freezes the active memtable unless it is empty. Returns the number of the most recently frozen memtable, even if
    /// that one is already flushed.
    fn freeze(&self) -> u64 {
        let mut active = self.active.borrow_mut();
        if !active.is_empty() {
            let number = self.next_frozen.get();
            self.next_frozen.set(number + 1);
            // The next memtable will probably receive a similar number of keys.
            let next = Memtable::with_capacity(self.seed, active.entries());
            let memtable = Rc::new(std::mem::replace(&mut *active, next));
            self.frozen.borrow_mut().insert(0, FrozenMemtable { number, memtable });
        }
        self.next_frozen.get() - 1
    }

    /// Returns the frozen memtables numbered up to `number`, newest first.
    fn frozen_up_to(&self, number: u64) -> Vec<Rc<Memtable>> {
        let frozen = self.frozen.borrow();
        frozen.iter().filter(|frozen| frozen.number <= number).map(|frozen| frozen.memtable.clone()).collect()
    }

    /// Returns the filter for iterating over the current version, or `None` if the tree owns all its keys.
    pub(crate) fn key_filter(&self) -> Option<KeyFilter> {
        let inherited = self.inherited_filter.borrow().clone();
        let inherited = inherited.filter(|_| self.version.borrow().live_tables().any(|live| self.is_inherited(live)));
        match (self.key_filter.borrow().clone(), inherited) {
            (Some(first), Some(second)) => Some(Arc::new(move |key| first(key) && second(key))),
            (first, second) => first.or(second),
        }
    }

    fn owns(&self, key: TreeKey<'_>) -> bool {
        self.key_filter.borrow().as_ref().is_none_or(|key_filter| key_filter(key))
    }

    pub(crate) fn log_time_ms(&self) -> u64 {
        self.log_time_ms.get()
    }

    /// Looks up a key in the memtables. Returns `None` if they have no record of it, and `Some(None)` if it is deleted
    /// or expired.
    fn get_from_memtables(&self, key: LookupKey<'_>) -> Option<Option<Value>> {
        let active = self.active.borrow();
        let frozen = self.frozen.borrow();
        let slot = active.get(key.tree_key(), key.hash).or_else(|| get_from_frozen(&frozen, key))?;
        Some(slot.as_of(self.log_time_ms()).to_value())
    }
}

/// Returns the newest record of `key` in the frozen memtables.
fn get_from_frozen<'f>(frozen: &'f [FrozenMemtable], key: LookupKey<'_>) -> Option<Record<'f>> {
    frozen.iter().find_map(|frozen| frozen.memtable.get(key.tree_key(), key.hash))
}

/// Returns the newest value of `key` in the memtables, if it has a buffer of its own.
#[cold]
fn find_large_value<'m>(active: &'m Memtable, frozen: &'m [FrozenMemtable], key: &LookupKey<'_>) -> Option<&'m Bytes> {
    let mut memtables = [active].into_iter().chain(frozen.iter().map(|frozen| &*frozen.memtable));
    memtables.find_map(|memtable| memtable.large_value(key.tree_key(), key.hash))?
}

impl<D: Disk> Tree<D> {
    pub(crate) fn new(engine: Rc<EngineState<D>>, state: Rc<TreeState<D>>) -> Tree<D> {
        Tree { engine, state }
    }

    /// Writes a value. `version` must belong to an [index](crate::engine::EngineOptions::version_bits) above the
    /// flushed one, and be at least the version of every earlier write.
    ///
    /// # Panics
    /// If the version's index is at or below that of [`Tree::flushed`], because the write would shadow newer data.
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

    /// Advances the log time, in milliseconds, against which reads check expiry. A lower value is ignored.
    ///
    /// Flushes and compactions use the log time of the latest flush point instead. The tables therefore hold the state
    /// at that flush point, no matter when they are compacted.
    #[inline]
    pub fn set_log_time(&self, log_time_ms: u64) {
        self.state.log_time_ms.set(self.state.log_time_ms().max(log_time_ms));
    }

    /// Restricts the tree to the keys for which `key_filter` returns true, for example after a keyspace was dropped.
    ///
    /// Other keys become invisible to reads at once and are dropped by flushes and compactions, so a later call must
    /// never widen the set. `key_filter` is also called for the internal keyspace 0.
    pub fn restrict_keys(&self, key_filter: impl Fn(KeyspaceId, &[u8]) -> bool + Send + Sync + 'static) {
        self.state.all_hit_memtable.set(false);
        self.state.key_filter.replace(Some(Arc::new(move |(keyspace, key)| key_filter(keyspace, key))));
    }

    /// Applies the writes of the log entry at `index` in order, and prefetches memory for several keys at a time.
    ///
    /// A value of at least 64 KiB that is a slice of `buffer` keeps a reference to it. All other values are copied.
    ///
    /// # Panics
    /// As for [`Tree::put`], or if the `writes` iterator uses the tree.
    pub fn write_batch<'w>(&self, index: u64, buffer: &Bytes, writes: impl Iterator<Item = Write<'w>>) {
        let mut active = self.memtable_for_write(index);
        let mut writes = writes;
        let mut batch = [Write::default(); WRITE_PREFETCH_KEYS];
        let mut bytes = 0;
        let mut grown = 0;
        let mut count = WRITE_PREFETCH_KEYS;
        while count == WRITE_PREFETCH_KEYS {
            // Run each step for the whole batch, because the CPU overlaps only prefetches that are issued back to back.
            count = 0;
            for (slot, write) in batch.iter_mut().zip(&mut writes) {
                *slot = write;
                count += 1;
            }
            batch[..count].iter().for_each(|write| active.prefetch_slot(write.key.hash));
            for write in &batch[..count] {
                active.probe(write.key.hash);
            }
            for &Write { key, value, version, expiry_ms } in &batch[..count] {
                bytes += key.key.len() + value.map_or(0, <[u8]>::len);
                let value = value.map(|bytes| BorrowedValue { bytes, buffer });
                grown += active.write_borrowed(version, key.tree_key(), key.hash, value, expiry_ms);
            }
        }
        self.count_written(bytes, grown);
    }

    fn write(&self, version: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) {
        let bytes = key.1.len() + value.as_ref().map_or(0, Bytes::len);
        let grown = self.memtable_for_write(self.index_of(version)).write_with_expiry(version, key, value, expiry_ms);
        self.count_written(bytes, grown);
    }

    /// Returns the log index that `version` belongs to.
    fn index_of(&self, version: u64) -> u64 {
        version >> self.engine.options.version_bits
    }

    /// Returns the active memtable, after checking that `index` is above the flushed index.
    fn memtable_for_write(&self, index: u64) -> RefMut<'_, Memtable> {
        let flushed = self.state.version.borrow().flush_point.as_ref().map_or(0, |at| at.index);
        assert!(index > flushed, "replay must start after the flushed index {flushed}, not at {index}");
        self.state.active.borrow_mut()
    }

    fn count_written(&self, bytes: usize, grown_bytes: isize) {
        self.engine.new_write_bytes.set(self.engine.new_write_bytes.get() + bytes as u64);
        self.engine.count_memtable(grown_bytes);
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
        // Initializing the arrays for a full batch would dominate the cost of a single lookup.
        match max_keys {
            Some(1) => self.multi_get_batched::<1>(keys, on_result),
            _ if self.state.all_hit_memtable.get() => self.multi_get_pipelined(keys, on_result),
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
        let active = self.state.active.borrow();
        let frozen = self.state.frozen.borrow();
        let version = self.state.version();
        let log_time_ms = self.state.log_time_ms();
        let key_filter = self.state.key_filter.borrow();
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
                    active.get_probed(key.tree_key(), probe).or_else(|| get_from_frozen(&frozen, *key))
                {
                    *slot = Some(record);
                }
                // A key that the tree does not own reads as a tombstone.
                if key_filter.as_ref().is_some_and(|key_filter| !key_filter(key.tree_key())) {
                    *slot = Some(Record::new(0, None));
                }
                missing += usize::from(slot.is_none());
            }
            self.state.all_hit_memtable.set(missing == 0 && frozen.is_empty() && key_filter.is_none());
            let in_memory = |record, key| Lookup::of(record, log_time_ms, || find_large_value(&active, &frozen, key));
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
        let memory =
            if self.state.owns(lookup_key.tree_key()) { self.state.get_from_memtables(lookup_key) } else { Some(None) };
        let engine = self.engine.clone();
        let hash = lookup_key.hash;
        let log_time_ms = self.state.log_time_ms();
        // Copy the key and retain the version only if the memtables do not resolve the lookup.
        let disk = memory.is_none().then(|| (self.state.version(), Bytes::copy_from_slice(key)));
        async move {
            let Some((version, key)) = disk else { return Ok(memory.flatten()) };
            let cache = CachedFetcher { cache: &engine.cache, fetcher: &engine.reads_in_flight };
            match version.get(&cache, LookupKey { keyspace, key: &key, hash }).await? {
                GetResult::Value(value) => Ok(Some(value).filter(|value| value.expiry_ms > log_time_ms)),
                GetResult::Deleted | GetResult::NotFound => Ok(None),
            }
        }
    }

    /// Returns the memory used by this tree's active and frozen memtables, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        let frozen: usize = self.state.frozen.borrow().iter().map(|frozen| frozen.memtable.bytes()).sum();
        self.state.active.borrow().bytes() + frozen
    }

    /// Returns the number of frozen memtables. A lookup that misses the active memtable probes each of them.
    pub fn frozen_count(&self) -> usize {
        self.state.frozen.borrow().len()
    }

    /// Returns the flush point of the durable tables, or `None` before the first flush or snapshot install.
    pub fn flushed(&self) -> Option<FlushPoint> {
        self.state.version.borrow().flush_point.clone()
    }

    /// Returns the index of [`Tree::flushed`], or 0 if there is none.
    pub fn flushed_index(&self) -> u64 {
        self.state.version.borrow().flush_point.as_ref().map_or(0, |at| at.index)
    }

    /// Whether a compaction is due.
    pub fn needs_compaction(&self) -> bool {
        self.due_compaction().is_some()
    }

    /// Returns the kind of the compaction that [`Tree::compact`] would run now. The result is cached until an input of
    /// the picker changes.
    pub fn due_compaction(&self) -> Option<CompactionKind> {
        self.due_step().map(|(kind, _)| kind)
    }

    /// Returns the free bytes that the due compaction may need before it frees any.
    pub fn due_compaction_bytes(&self) -> u64 {
        self.due_step().map_or(0, |(_, bytes)| bytes)
    }

    fn due_step(&self) -> Option<(CompactionKind, u64)> {
        let version = self.state.version();
        let scores = (version.health_score(), version.skip_score());
        match self.state.compaction_due.get() {
            Some((cached, due)) if cached == scores => due,
            _ => {
                let due = version.pick_compaction(&self.compaction_options());
                let due = due.map(|it| (CompactionKind::of(&it, &version), it.output_bytes_max()));
                self.state.compaction_due.set(Some((scores, due)));
                due
            }
        }
    }

    /// Returns the current set of durable tables.
    pub fn current_version(&self) -> Rc<Version<D>> {
        self.state.version()
    }

    /// Returns the number of durable tables.
    pub fn table_count(&self) -> usize {
        self.state.version.borrow().live_tables().count()
    }

    /// Returns the total size of the durable tables, in bytes.
    pub fn table_bytes(&self) -> u64 {
        self.state.backlog.get().sizes.total
    }

    /// Returns the number of sorted runs, which is the most tables that a point lookup may search.
    pub fn run_count(&self) -> usize {
        self.state.version.borrow().runs.len()
    }

    /// Returns the most level-0 runs that one due compaction would merge, or 0 if none is due.
    pub fn due_runs(&self) -> usize {
        self.state.backlog.get().runs
    }

    /// Returns the first known corruption in the tree's tables.
    ///
    /// Opening, reads, compactions, scrubbing and snapshot transfer can all detect corruption. Installing a snapshot
    /// clears it.
    pub fn corruption(&self) -> Option<StorageError> {
        self.state.version.borrow().corruption()
    }

    /// Returns an iterator over the tree as of this call. Later writes, flushes and compactions do not affect it.
    pub fn iter(&self) -> TreeIter<D> {
        self.range(KeyRange::all(), Direction::Forward)
    }

    /// Returns an iterator over `range` in `direction`. See [`Tree::iter`].
    ///
    /// The call freezes a large active memtable, so frequent scans should use [`Tree::page`].
    pub fn range(&self, range: KeyRange, direction: Direction) -> TreeIter<D> {
        let small = self.state.active.borrow().bytes() < COPY_BYTES_MAX;
        let copied = small.then(|| Rc::new(self.state.active.borrow().clone()));
        if !small {
            self.state.freeze();
        }
        let memtables: Vec<_> = copied.into_iter().chain(self.state.frozen_up_to(u64::MAX)).collect();
        let version = self.state.version();
        let open_error = version.open_error_in(&range);
        let merge = MergeIter::new(&memtables, &version.runs, range, direction);
        let counters = self.skip_counters(&version);
        TreeIter::new(merge, open_error, self.state.key_filter(), self.state.log_time_ms(), counters)
    }

    fn skip_counters(&self, version: &Version<D>) -> SkipCounters {
        SkipCounters {
            entries: self.engine.skipped_entries.clone(),
            memtable_cost: self.state.dead_data.memtable_skip_cost.clone(),
            flushed_time_ms: version.log_time_ms(),
        }
    }

    /// Makes `version` current, and updates the log time and the throttle's inputs.
    fn install_version(&self, version: Version<D>) {
        self.set_log_time(version.log_time_ms());
        self.state.may_be_cold.set(true);
        self.state.version.replace(Rc::new(version));
        self.update_compaction_inputs();
    }

    /// Updates the throttle's inputs after a change of the tables, their dead data or the exemption.
    fn update_compaction_inputs(&self) {
        let version = self.state.version();
        let options = version.with_log_time(&self.compaction_options());
        let metas = version.table_metas();
        self.state.dead_data.dead_bytes.set(dead_bytes(&metas, &options));
        self.state.compaction_due.set(None);
        let now = backlog(&metas, &options);
        self.engine.update_level_sizes(self.state.backlog.replace(now).sizes, now.sizes);
    }

    /// Returns the shard that this tree belongs to.
    pub fn shard(&self) -> ShardId {
        self.state.shard
    }
}

/// The names of the parts into which the state is being split, so that the callers can move first.
impl<D: Disk> Tree<D> {
    /// Returns the unflushed writes.
    pub fn memtables(&self) -> &Self {
        self
    }

    /// Returns the durable tables.
    pub fn levels(&self) -> &Self {
        self
    }

    /// Returns the key filters and the log time.
    pub fn visibility(&self) -> &Self {
        self
    }

    /// Returns [`Tree::memtable_bytes`].
    pub fn bytes(&self) -> usize {
        self.memtable_bytes()
    }

    /// Returns [`Tree::current_version`].
    pub fn version(&self) -> Rc<Version<D>> {
        self.current_version()
    }
}
