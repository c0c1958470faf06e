//! One shard's tree: a memtable, memtables being flushed, tables.

pub(crate) mod block_fetch;
mod cache_warmup;
pub(crate) mod compact;
mod drop_keyspace;
mod flush;
pub(crate) mod iter;
mod multi_get;
pub(crate) mod run;
mod scrub;
pub(crate) mod single_flight;
pub mod snapshot;
pub mod table_output;
pub(crate) mod version;

pub use crate::key::Value;
pub use crate::key::{Direction, KeyRange};
pub use crate::manifest::FlushPoint;
pub use crate::tree::iter::TreeIter;
pub use scrub::ScrubCursor;
pub use snapshot::{SnapshotReceiver, TableSet};

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::error::StorageError;
use crate::key::{KeyFilter, NEVER_MS, Record, TreeKey};
use crate::manifest::TreeRecord;
use crate::memtable::{BorrowedValue, Memtable, Probe};
use crate::sst::reader::{GetResult, Table};
use crate::throttle::LevelSizes;
use crate::tree::block_fetch::CachedFetcher;
use crate::tree::iter::MergeIter;
use crate::util::async_mutex::AsyncMutex;
use crate::util::pages::PagePool;
use bytes::Bytes;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::hash::key_hash;
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use version::{LOOKUP_BATCH_KEYS, SearchState, Version};

/// A memtable smaller than this is copied for an iterator; a larger one is frozen.
const COPY_BYTES_MAX: usize = 256 << 10;

/// Keys whose memory [`Tree::write_all`] asks for in one pass.
const WRITE_PREFETCH_KEYS: usize = 32;

/// A key that is looked for.
#[derive(Clone, Copy, Debug, Default)]
pub struct LookupKey<'k> {
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: &'k [u8],
    /// [`key_hash`] of the two.
    pub hash: u64,
}

impl<'k> LookupKey<'k> {
    /// A key and its hash.
    pub fn new(keyspace: KeyspaceId, key: &'k [u8]) -> LookupKey<'k> {
        LookupKey { keyspace, key, hash: key_hash(keyspace, key) }
    }

    pub(crate) fn tree_key(&self) -> TreeKey<'k> {
        (self.keyspace, self.key)
    }
}

/// What memory says of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup<'t> {
    /// The newest version.
    Found {
        /// Log index of the write.
        version: u64,
        /// The value, where it stands.
        value: &'t [u8],
    },
    /// There is none, or it was deleted.
    Absent,
    /// A block must be read: ask [`Tree::get`].
    NeedsIo,
}

impl<'t> Lookup<'t> {
    /// What a record says at a log time.
    #[inline]
    pub(crate) fn of(record: Record<'t>, log_time_ms: u64) -> Lookup<'t> {
        let Record { version, value, .. } = record.as_of(log_time_ms);
        value.map_or(Lookup::Absent, |value| Lookup::Found { version, value })
    }
}

/// One shard's tree. Clones are the same one.
pub struct Tree<D: Disk> {
    engine: Rc<EngineState<D>>,
    state: Rc<TreeState<D>>,
}

impl<D: Disk> Clone for Tree<D> {
    fn clone(&self) -> Tree<D> {
        Tree { engine: self.engine.clone(), state: self.state.clone() }
    }
}

/// A memtable that takes no more writes.
struct FrozenMemtable {
    number: u64,
    memtable: Rc<Memtable>,
}

pub(crate) struct TreeState<D: Disk> {
    shard: ShardId,
    /// The store's, for memtables.
    seed: u64,
    pool: Rc<PagePool>,
    active: RefCell<Memtable>,
    /// Newest first.
    frozen: RefCell<Vec<FrozenMemtable>>,
    next_frozen: Cell<u64>,
    version: RefCell<Rc<Version<D>>>,
    /// Whether a merge of these tables is wanted, and how many could be read when that was asked.
    compaction_due: Cell<Option<(usize, bool)>>,
    /// Which keys are its own, when not all are.
    key_filter: RefCell<Option<KeyFilter>>,
    /// What its tables weigh.
    level_sizes: Cell<LevelSizes>,
    /// What has an expiry up to then is gone.
    log_time_ms: Cell<u64>,
    /// Whether the memtable had all keys of the last pass over some, and each key of it is the tree's.
    all_hit_memtable: Cell<bool>,
    /// Keys that were looked for since the last flush, about.
    lookups_since_flush: Cell<usize>,
    /// Flushes and installs go one at a time, in the order they were called.
    flush_lock: AsyncMutex,
    /// Merges go one at a time.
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
        let (seed, pool) = (engine.options.seed, engine.pool.clone());
        let sizes = version.level_sizes(&engine.compaction_options());
        engine.update_level_sizes(LevelSizes::default(), sizes);
        Rc::new(TreeState {
            shard,
            seed,
            active: Memtable::new(shard.0, seed, &pool).into(),
            pool,
            frozen: RefCell::default(),
            next_frozen: Cell::new(1),
            log_time_ms: Cell::new(version.flush_point.as_ref().map_or(0, |at| at.log_time_ms)),
            all_hit_memtable: Cell::default(),
            lookups_since_flush: Cell::default(),
            version: RefCell::new(Rc::new(version)),
            compaction_due: Cell::default(),
            key_filter: RefCell::default(),
            level_sizes: Cell::new(sizes),
            flush_lock: AsyncMutex::default(),
            compaction_lock: AsyncMutex::default(),
        })
    }

    pub(crate) fn version(&self) -> Rc<Version<D>> {
        self.version.borrow().clone()
    }

    /// From now on these tables are open as they are here: those of them that are still its own.
    pub(crate) fn replace_tables(&self, tables: &[Arc<Table<D>>]) {
        let version = self.version().with_tables(tables);
        self.version.replace(Rc::new(version));
    }

    /// Freezes the memtable, unless it is empty. Answers the number of the newest frozen one, ever.
    fn freeze(&self) -> u64 {
        let mut active = self.active.borrow_mut();
        if !active.is_empty() {
            let number = self.next_frozen.get();
            self.next_frozen.set(number + 1);
            // The next one will probably take as many keys.
            let next = Memtable::with_capacity(self.shard.0, self.seed, &self.pool, active.entries());
            let memtable = Rc::new(std::mem::replace(&mut *active, next));
            self.frozen.borrow_mut().insert(0, FrozenMemtable { number, memtable });
        }
        self.next_frozen.get() - 1
    }

    /// Frozen memtables up to a number, newest first.
    fn frozen_up_to(&self, number: u64) -> Vec<Rc<Memtable>> {
        let frozen = self.frozen.borrow();
        frozen.iter().filter(|frozen| frozen.number <= number).map(|frozen| frozen.memtable.clone()).collect()
    }

    /// Which keys are its own; none: all.
    pub(crate) fn key_filter(&self) -> Option<KeyFilter> {
        self.key_filter.borrow().clone()
    }

    /// Whether a key is its own.
    fn owns(&self, key: TreeKey<'_>) -> bool {
        self.key_filter.borrow().as_ref().is_none_or(|key_filter| key_filter(key))
    }

    pub(crate) fn log_time_ms(&self) -> u64 {
        self.log_time_ms.get()
    }

    /// What the memtables say: none when they do not know the key.
    fn get_from_memtables(&self, key: LookupKey<'_>) -> Option<Option<Value>> {
        let (active, frozen) = (self.active.borrow(), self.frozen.borrow());
        let slot = active.get(key.tree_key(), key.hash).or_else(|| get_from_frozen(&frozen, key))?;
        Some(slot.as_of(self.log_time_ms()).to_value())
    }
}

/// The newest write of a key in memtables that are being flushed.
fn get_from_frozen<'f>(frozen: &'f [FrozenMemtable], key: LookupKey<'_>) -> Option<Record<'f>> {
    frozen.iter().find_map(|frozen| frozen.memtable.get(key.tree_key(), key.hash))
}

impl<D: Disk> Tree<D> {
    pub(crate) fn new(engine: Rc<EngineState<D>>, state: Rc<TreeState<D>>) -> Tree<D> {
        Tree { engine, state }
    }

    /// Writes a value at log index `index`, which is above the flushed index and not below any index written before.
    ///
    /// # Panics
    /// When `index` is at or below [`Tree::flushed`]: the write would shadow what was written after it.
    pub fn put(&self, index: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes) {
        self.write(index, (keyspace, key), Some(value), NEVER_MS);
    }

    /// As [`Tree::put`], of a value that is gone when the log time reaches `expiry_ms`: no read finds it from then on, and the
    /// merge that comes by drops it. The last of its milliseconds, [`NEVER_MS`], does not come.
    pub fn put_with_expiry(&self, index: u64, keyspace: KeyspaceId, key: &[u8], value: Bytes, expiry_ms: u64) {
        self.write(index, (keyspace, key), Some(value), expiry_ms);
    }

    /// Deletes a key at log index `index`; see [`Tree::put`].
    pub fn delete(&self, index: u64, keyspace: KeyspaceId, key: &[u8]) {
        self.write(index, (keyspace, key), None, NEVER_MS);
    }

    /// The log time has come to this, ms: reads from now on go by it. Never goes back. Flushes and merges go by the log time that
    /// the last flush was told to reflect, so that tables hold what there was then, whenever they are merged.
    #[inline]
    pub fn set_log_time(&self, log_time_ms: u64) {
        self.state.log_time_ms.set(self.state.log_time_ms().max(log_time_ms));
    }

    /// Of the keys only those are the tree's of which `inside` is true, from now on: its interval of positions became smaller. Others
    /// are found by no read, and merges drop them; so it must never become larger again. The owner's own keyspace 0 is asked too.
    pub fn restrict_keys(&self, key_filter: impl Fn(KeyspaceId, &[u8]) -> bool + Send + Sync + 'static) {
        self.state.all_hit_memtable.set(false);
        self.state.key_filter.replace(Some(Arc::new(move |(keyspace, key)| key_filter(keyspace, key))));
    }

    /// Puts and deletes (`None`) at one log index, in their order. The memory of several keys is fetched side by side. Values are
    /// parts of `whole`: small ones are copied, large ones keep it.
    ///
    /// # Panics
    /// As [`Tree::put`]; when a large value is no part of `whole`; when `writes` uses the tree.
    pub fn write_batch<'w>(
        &self,
        index: u64,
        buffer: &Bytes,
        writes: impl Iterator<Item = (LookupKey<'w>, Option<&'w [u8]>)>,
    ) {
        let mut active = self.memtable_for_write(index);
        let (mut writes, mut batch) = (writes, [(LookupKey::default(), None); WRITE_PREFETCH_KEYS]);
        let (mut bytes, mut grown, mut count) = (0, 0, WRITE_PREFETCH_KEYS);
        while count == WRITE_PREFETCH_KEYS {
            // Step by step for all: only addresses that are given one right behind the other are looked up side by side.
            count = 0;
            for (slot, write) in batch.iter_mut().zip(&mut writes) {
                *slot = write;
                count += 1;
            }
            batch[..count].iter().for_each(|(key, _)| active.prefetch_slot(key.hash));
            for (key, _) in &batch[..count] {
                active.probe(key.hash);
            }
            for (key, value) in &batch[..count] {
                bytes += key.key.len() + value.map_or(0, <[u8]>::len);
                let value = value.map(|bytes| BorrowedValue { bytes, buffer });
                grown += active.write_borrowed(index, key.tree_key(), key.hash, value, NEVER_MS);
            }
        }
        self.count_written(bytes, grown);
    }

    fn write(&self, index: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) {
        let bytes = key.1.len() + value.as_ref().map_or(0, Bytes::len);
        let grown = self.memtable_for_write(index).write_with_expiry(index, key, value, expiry_ms);
        self.count_written(bytes, grown);
    }

    /// The memtable that takes a write at this log index.
    fn memtable_for_write(&self, index: u64) -> RefMut<'_, Memtable> {
        let flushed = self.state.version.borrow().flush_point.as_ref().map_or(0, |at| at.index);
        assert!(index > flushed, "redo begins behind the flushed index {flushed}, not at {index}");
        self.state.active.borrow_mut()
    }

    fn count_written(&self, bytes: usize, grown_bytes: isize) {
        self.engine.new_write_bytes.set(self.engine.new_write_bytes.get() + bytes as u64);
        self.engine.count_memtable(grown_bytes);
    }

    /// Looks keys up in memtables, filters and the block cache; `each` hears of each in their order. Never waits. Keys are looked
    /// up side by side, so that their memory is fetched together: in a batch a key costs a fraction of what it costs alone.
    ///
    /// # Panics
    /// When `keys` or `each` writes to the tree.
    pub fn multi_get_cached<'k>(
        &self,
        keys: impl IntoIterator<Item = LookupKey<'k>>,
        on_result: impl FnMut(Lookup<'_>),
    ) {
        let keys = keys.into_iter();
        let max_keys = keys.size_hint().1;
        self.state.lookups_since_flush.set(self.state.lookups_since_flush.get().saturating_add(max_keys.unwrap_or(1)));
        // What is laid out for many costs a single one dearly.
        match max_keys {
            Some(1) => self.multi_get_batched::<1>(keys, on_result),
            _ if self.state.all_hit_memtable.get() => self.multi_get_pipelined(keys, on_result),
            _ => self.multi_get_batched::<LOOKUP_BATCH_KEYS>(keys, on_result),
        }
    }

    fn multi_get_batched<'k, const N: usize>(
        &self,
        mut keys: impl Iterator<Item = LookupKey<'k>>,
        mut on_result: impl FnMut(Lookup<'_>),
    ) {
        let (active, frozen, version) = (self.state.active.borrow(), self.state.frozen.borrow(), self.state.version());
        let (log_time_ms, key_filter) = (self.state.log_time_ms(), self.state.key_filter.borrow());
        let mut batch = [LookupKey::default(); N];
        loop {
            let mut count = 0;
            for (place, key) in batch.iter_mut().zip(&mut keys) {
                active.prefetch_slot(key.hash);
                *place = key;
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
                // Not assigned whole: what says that there is none would be stored, and waited for when it is read at another width.
                if let Some(record) =
                    active.get_probed(key.tree_key(), probe).or_else(|| get_from_frozen(&frozen, *key))
                {
                    *slot = Some(record);
                }
                if key_filter.as_ref().is_some_and(|key_filter| !key_filter(key.tree_key())) {
                    *slot = Some(Record::new(0, None));
                }
                missing += usize::from(slot.is_none());
            }
            self.state.all_hit_memtable.set(missing == 0 && frozen.is_empty() && key_filter.is_none());
            if missing == 0 || version.runs.is_empty() {
                slots[..count]
                    .iter()
                    .for_each(|slot| on_result(slot.map_or(Lookup::Absent, |slot| Lookup::of(slot, log_time_ms))));
            } else {
                self.multi_get_from_tables(&version, batch, &slots, &mut on_result);
            }
            if count < N {
                return;
            }
        }
    }

    fn multi_get_from_tables<const N: usize>(
        &self,
        version: &Version<D>,
        keys: &[LookupKey<'_>],
        slots: &[Option<Record<'_>>; N],
        on_result: &mut impl FnMut(Lookup<'_>),
    ) {
        let mut found = [SearchState::Pending; N];
        for (found, _) in found.iter_mut().zip(slots).filter(|(_, slot)| slot.is_some()) {
            *found = SearchState::InMemtable;
        }
        let (cache, log_time_ms) = (self.engine.cache.reader(), self.state.log_time_ms());
        version.multi_get_cached(&cache, keys, &mut found);
        for (slot, found) in slots.iter().zip(&found).take(keys.len()) {
            on_result(slot.map_or_else(|| found.lookup(log_time_ms), |slot| Lookup::of(slot, log_time_ms)));
        }
    }

    /// Looks a key up, reading blocks where needed, in the tree as it is when this is called. A block that cannot be
    /// read or fails its check is an error for the keys in it only; a table that could not be opened, for the keys that no
    /// newer table has.
    pub fn get(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
    ) -> impl Future<Output = Result<Option<Value>, StorageError>> + 'static {
        let lookup_key = LookupKey::new(keyspace, key);
        let memory =
            if self.state.owns(lookup_key.tree_key()) { self.state.get_from_memtables(lookup_key) } else { Some(None) };
        let (engine, hash, log_time_ms) = (self.engine.clone(), lookup_key.hash, self.state.log_time_ms());
        // Only a key that memory does not know is carried to the disk.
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

    /// Memory of this tree's memtables, also those being flushed.
    pub fn memtable_bytes(&self) -> usize {
        let frozen: usize = self.state.frozen.borrow().iter().map(|frozen| frozen.memtable.bytes()).sum();
        self.state.active.borrow().bytes() + frozen
    }

    /// What the durable tables reflect; none before the first flush or install.
    pub fn flushed(&self) -> Option<FlushPoint> {
        self.state.version.borrow().flush_point.clone()
    }

    /// Whether a merge of its tables is worth it.
    pub fn needs_compaction(&self) -> bool {
        let version = self.state.version();
        let health = version.health_score();
        match self.state.compaction_due.get() {
            Some((cached, due)) if cached == health => due,
            _ => {
                let due = version.pick_compaction(&self.engine.compaction_options()).is_some();
                self.state.compaction_due.set(Some((health, due)));
                due
            }
        }
    }

    /// The durable side as it is now.
    pub(crate) fn current_version(&self) -> Rc<Version<D>> {
        self.state.version()
    }

    /// Number of durable tables.
    pub fn table_count(&self) -> usize {
        self.state.version.borrow().live_tables().count()
    }

    /// Number of sorted runs of durable tables: what a read may have to look at.
    pub fn run_count(&self) -> usize {
        self.state.version.borrow().runs.len()
    }

    /// The first thing known to be wrong with its tables: found at opening, by a read, a merge, or while they were shipped. It
    /// goes when other tables are installed.
    pub fn corruption(&self) -> Option<StorageError> {
        self.state.version.borrow().corruption()
    }

    /// Walks the tree as it is now; later writes, flushes and merges do not change what the walk sees.
    pub fn iter(&self) -> TreeIter<D> {
        self.range(KeyRange::all(), Direction::Forward)
    }

    /// Walks a part of the tree, in either direction; see [`Tree::iter`].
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
        TreeIter::new(merge, open_error, self.state.key_filter(), self.state.log_time_ms())
    }

    /// From now on the tables are these.
    fn install_version(&self, version: Version<D>) {
        let (before, now) = (self.state.level_sizes.get(), version.level_sizes(&self.engine.compaction_options()));
        self.set_log_time(version.log_time_ms());
        self.state.version.replace(Rc::new(version));
        self.state.compaction_due.set(None);
        self.state.level_sizes.set(now);
        self.engine.update_level_sizes(before, now);
    }

    /// The shard it belongs to.
    pub fn shard(&self) -> ShardId {
        self.state.shard
    }
}
