//! Block cache: verified, uncompressed SSTable blocks within an adjustable memory budget.
//!
//! - **Storage.** Blocks are copied into 4 KiB *slots*, which are packed into 2 MiB *chunks* of one huge page each.
//!   This avoids a TLB miss on most lookups. A block that is too large for a slot keeps its own heap allocation.
//! - **Lookup.** A table with a pinned index has a [`BlockSlots`] array that maps block numbers to slots, so a hit
//!   needs no hash lookup.
//! - **Eviction.** A `quick_cache` map owns the entries and chooses the victims. Hits that bypass the map are queued,
//!   and each insertion replays some of them into it.
//! - **Admission.** A full cache admits a block only on its second recent miss, so blocks that are read once do not
//!   evict others.

pub(crate) mod fill;

use crate::error::StorageError;
use crate::sst::block::Block;
use crate::sst::block::view::BlockView;
use crate::util::pages::{Pages, copy_non_temporal};
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::splitmix::mix;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// A table's cache ID and a block number.
type Key = (u64, u64);

/// Bookkeeping bytes charged per block, for the map's entry and its history of evicted keys.
const BLOCK_OVERHEAD_BYTES: usize = 160;
/// Size of a slot in bytes, including its [`SlotHeader`].
const SLOT_BYTES: usize = 4096;
/// Number of slots in a chunk, the unit of allocation. A chunk is one 2 MiB huge page.
const CHUNK_SLOTS: usize = 512;
/// The first chunk moves to a huge page once this many slots are in use. Until then, only the used slots take memory.
const SPARSE_SLOTS: u32 = 128;

/// A map with this many blocks grows to its full size at once. A later rehash would block the store for about 0.1 ms
/// per 1,000 blocks.
const RESERVE_AT_BLOCKS: usize = 1024;
/// The most blocks that the map reserves room for, which is a cache of 16 GiB.
const RESERVED_BLOCKS_MAX: u64 = 4 << 20;

/// Maximum number of queued hits. Further hits are not reported to the map.
const PENDING_HITS_MAX: usize = 1024;
/// Maximum number of queued hits that one insertion reports to the map.
const HITS_PER_INSERT: usize = 32;
/// Number of slots that each insertion checks for orphans. This keeps orphans to at most about 25% of the slots.
const ORPHAN_CHECKS_PER_INSERT: usize = 4;

/// Metadata that precedes the raw block in a slot.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct SlotHeader {
    base_version: U64,
    raw_bytes: U16,
    prefix_bytes: U16,
    count: U16,
    zero: U16,
}
const HEADER_BYTES: usize = size_of::<SlotHeader>();
const _: () = assert!(HEADER_BYTES == 16);

/// The cache state of each block of one table, indexed by block number.
///
/// A state is a slot number plus 1, `NOT_CACHED`, `ON_HEAP`, or `GHOST_BIT` with a generation. Only a thread with
/// exclusive access to the cache may change or rely on a state. If the array is empty, lookups use the map instead.
#[derive(Default)]
pub struct BlockSlots(Box<[AtomicU32]>);

/// State of a block that is not cached.
const NOT_CACHED: u32 = 0;
/// State of a block that is cached outside the slots, and must be looked up in the map.
const ON_HEAP: u32 = u32::MAX;
/// Flag of a ghost state: the block is not cached, but was read from disk in the generation that the low bits hold.
const GHOST_BIT: u32 = 1 << 31;
/// Generations wrap around at this number.
const GENERATIONS: u32 = 1 << 30;

impl BlockSlots {
    /// Creates the array for a table with `blocks` blocks, none of them cached.
    pub fn new(blocks: usize) -> BlockSlots {
        BlockSlots((0..blocks).map(|_| AtomicU32::new(NOT_CACHED)).collect())
    }

    /// Returns the memory usage in bytes of an array for `blocks` blocks.
    pub(crate) fn bytes(blocks: usize) -> usize {
        blocks * size_of::<AtomicU32>()
    }

    /// Returns whether the array marks `block` as cached. Without exclusive access to the cache, this is only a hint.
    pub(crate) fn is_cached(&self, block: usize) -> bool {
        let state = self.get(block);
        state == ON_HEAP || state != NOT_CACHED && state & GHOST_BIT == 0
    }

    /// Records a miss of `block`, and returns whether it also missed in this generation or the previous one.
    ///
    /// An empty array has no history and always returns `true`.
    fn record_miss(&self, block: usize, generation: u64) -> bool {
        let now = GHOST_BIT | (generation as u32 % GENERATIONS);
        let before = self.get(block);
        self.set(block, now);
        self.0.is_empty() || before & GHOST_BIT != 0 && now.wrapping_sub(before) % GENERATIONS <= 1
    }

    #[inline]
    fn get(&self, block: usize) -> u32 {
        self.0.get(block).map_or(NOT_CACHED, |state| state.load(Relaxed))
    }

    fn set(&self, block: usize, state: u32) {
        if let Some(cell) = self.0.get(block) {
            cell.store(state, Relaxed);
        }
    }
}

/// Numbers of the free slots, shared with the entries. The mutex lets the whole cache move to another thread.
type FreeList = Arc<Mutex<Vec<u32>>>;

fn lock(free: &FreeList) -> MutexGuard<'_, Vec<u32>> {
    free.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A cached block. Dropping the entry marks the block as not cached and frees its slot.
struct CacheEntry {
    /// The table's array at the time of insertion. It is gone once the table is closed or its index is unpinned.
    block_slots: Weak<BlockSlots>,
    block: usize,
    storage: BlockStorage,
}

enum BlockStorage {
    Slot {
        number: u32,
        free: FreeList,
    },
    /// A block that is too large for a slot.
    Heap(Block),
}

impl CacheEntry {
    fn set_slot(&self, state: u32) {
        if let Some(block_slots) = self.block_slots.upgrade() {
            block_slots.set(self.block, state);
        }
    }
}

impl Drop for CacheEntry {
    fn drop(&mut self) {
        self.set_slot(NOT_CACHED);
        if let BlockStorage::Slot { number, free } = &self.storage {
            lock(free).push(*number);
        }
    }
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<Key, CacheEntry> for EntryWeighter {
    fn weight(&self, _: &Key, entry: &CacheEntry) -> u64 {
        match &entry.storage {
            BlockStorage::Slot { .. } => (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64,
            BlockStorage::Heap(block) => heap_weight(block.raw().len()),
        }
    }
}

/// Returns the bytes charged for a block outside the slots. The block may keep its page-aligned read buffer alive.
fn heap_weight(raw_bytes: usize) -> u64 {
    (raw_bytes.next_multiple_of(crate::disk::ALIGN) + crate::disk::ALIGN + BLOCK_OVERHEAD_BYTES) as u64
}

/// Builds seeded hashers, so that the cache behaves identically in every run with the same seed.
#[derive(Clone)]
struct SeededState(u64);

impl BuildHasher for SeededState {
    type Hasher = MixHasher;
    fn build_hasher(&self) -> MixHasher {
        MixHasher(self.0)
    }
}

/// A hasher that applies [`mix`] to each word.
struct MixHasher(u64);

impl Hasher for MixHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }
    fn write_u64(&mut self, word: u64) {
        self.0 = mix(self.0 ^ word);
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

/// The memory and metadata of all slots. `keys`, `tables` and `hit` are indexed by slot number.
#[derive(Default)]
struct Slots {
    chunks: Vec<Pages>,
    /// A chunk that was prefaulted in the background, used by the next [`Slots::grow`].
    spare_chunk: Option<Pages>,
    /// Whether the only chunk is still in small pages. See [`SPARSE_SLOTS`].
    is_sparse: bool,
    /// Key of the block in each slot.
    keys: Vec<Key>,
    /// Table of the block in each slot, or `None` once the orphan check has found the table closed.
    tables: Vec<Option<Weak<BlockSlots>>>,
    /// The slot that the orphan check visited last.
    orphan_cursor: usize,
    /// Whether the slot has a queued hit. This is a separate, dense array because every hit accesses it.
    hit: Vec<Cell<bool>>,
}

impl Slots {
    #[inline]
    fn bytes(&self, number: u32) -> &[u8] {
        let chunk = number as usize / CHUNK_SLOTS;
        let at = number as usize % CHUNK_SLOTS * SLOT_BYTES;
        &self.chunks[chunk].bytes()[at..at + SLOT_BYTES]
    }

    /// Adds a chunk. Returns its first slot for immediate use, and adds the other slots to `free`.
    fn grow(&mut self, free: &mut Vec<u32>) -> u32 {
        let first = self.keys.len();
        self.is_sparse = first == 0;
        let sparse = self.is_sparse.then(|| Pages::sparse(CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>()));
        self.chunks.push(sparse.or_else(|| self.spare_chunk.take()).unwrap_or_else(new_chunk));
        self.keys.resize(first + CHUNK_SLOTS, (0, 0));
        self.tables.resize(first + CHUNK_SLOTS, None);
        self.hit.resize_with(first + CHUNK_SLOTS, Cell::default);
        free.extend((first as u32 + 1..(first + CHUNK_SLOTS) as u32).rev());
        first as u32
    }

    /// Frees the last chunk after moving its blocks to free slots in other chunks.
    ///
    /// Returns the key and new slot of each moved block, or `None` if the other chunks have too few free slots.
    fn shrink(&mut self, free: &mut Vec<u32>) -> Option<Vec<(Key, u32)>> {
        let first = self.keys.len().checked_sub(CHUNK_SLOTS)? as u32;
        let (removed, mut kept): (Vec<u32>, Vec<u32>) = free.iter().partition(|number| **number >= first);
        let removed: BTreeSet<u32> = removed.into_iter().collect();
        let movers = (first..self.keys.len() as u32).filter(|number| !removed.contains(number));
        if kept.len() < CHUNK_SLOTS - removed.len() {
            return None;
        }
        let chunk = self.chunks.pop()?;
        let mut moved = Vec::new();
        for (number, to) in movers.zip(std::iter::from_fn(|| kept.pop())) {
            let from = (number - first) as usize * SLOT_BYTES;
            self.slot_mut(to).copy_from_slice(&chunk.bytes()[from..from + SLOT_BYTES]);
            let key = self.keys[number as usize];
            self.keys[to as usize] = key;
            self.tables[to as usize] = self.tables[number as usize].take();
            self.hit[to as usize].set(false);
            moved.push((key, to));
        }
        self.keys.truncate(first as usize);
        self.tables.truncate(first as usize);
        self.hit.truncate(first as usize);
        *free = kept;
        Some(moved)
    }

    fn slot_mut(&mut self, number: u32) -> &mut [u8] {
        let chunk = number as usize / CHUNK_SLOTS;
        let at = number as usize % CHUNK_SLOTS * SLOT_BYTES;
        &mut self.chunks[chunk].bytes_mut()[at..at + SLOT_BYTES]
    }

    /// Checks the next few slots, and returns the keys of *orphans*: blocks whose table is no longer open.
    ///
    /// Without this check, blocks of tables that compaction has replaced would fill the cache.
    fn orphans(&mut self) -> [Option<Key>; ORPHAN_CHECKS_PER_INSERT] {
        std::array::from_fn(|_| {
            self.orphan_cursor = (self.orphan_cursor + 1) % self.keys.len().max(1);
            let table = self.tables.get_mut(self.orphan_cursor)?;
            let removed = table.take_if(|table| table.strong_count() == 0);
            removed.map(|_| self.keys[self.orphan_cursor])
        })
    }

    /// Copies `block` into slot `number`, and records its key and table.
    fn store(&mut self, number: u32, key: Key, table: &Arc<BlockSlots>, block: &Block) {
        if self.is_sparse && number >= SPARSE_SLOTS {
            let mut chunk = new_chunk();
            let used = ..SPARSE_SLOTS as usize * SLOT_BYTES;
            chunk.bytes_mut()[used].copy_from_slice(&self.chunks[0].bytes()[used]);
            self.chunks[0] = chunk;
            self.is_sparse = false;
        }
        let (base, prefix_bytes, count) = block.layout();
        let header = SlotHeader {
            base_version: U64::new(base),
            raw_bytes: U16::new(block.raw().len() as u16),
            prefix_bytes: U16::new(prefix_bytes as u16),
            count: U16::new(count as u16),
            zero: U16::new(0),
        };
        let slot = self.slot_mut(number);
        slot[..HEADER_BYTES].copy_from_slice(header.as_bytes());
        copy_non_temporal(block.raw(), &mut slot[HEADER_BYTES..]);
        self.keys[number as usize] = key;
        self.tables[number as usize] = Some(Arc::downgrade(table));
        self.hit[number as usize].set(false);
    }
}

/// Allocates the memory of one chunk.
fn new_chunk() -> Pages {
    Pages::zeroed(CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>())
}

/// Memory for [`BlockCache::set_spare_chunk`].
pub struct SpareChunk(Pages);

/// Allocates and prefaults a chunk, so that an insertion does not wait for the kernel to find and zero a huge page.
pub fn prefaulted_chunk() -> SpareChunk {
    let chunk = new_chunk();
    chunk.populate(0..chunk.words().len());
    SpareChunk(chunk)
}

/// Returns whether `block` can be copied into a slot. A larger block is cached in its own allocation.
pub(crate) fn fits_in_slot(block: &Block) -> bool {
    HEADER_BYTES + block.raw().len() <= SLOT_BYTES
}

/// The interface through which point lookups use a block cache, either one [`BlockCache`] or a sharded one.
///
/// A `table` argument is a table's cache ID and its [`BlockSlots`].
pub trait BlockSource {
    /// Calls `visit` with block `number` of `table`. Returns `None` if the block is not cached.
    fn with_block<T>(
        &self,
        table: (u64, &BlockSlots),
        number: usize,
        visit: impl FnOnce(BlockView<'_>) -> T,
    ) -> Option<T>;
    /// Calls `visit` with the raw bytes cached under `number`, such as an index page. Returns `None` on a miss.
    fn with_raw(&self, table: (u64, &BlockSlots), number: usize, visit: &mut dyn FnMut(&[u8])) -> Option<()>;
    /// Offers a block to the cache, which may evict others or decline it. A block above 12.5% of the budget is
    /// declined.
    fn insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block);
    /// Loads an uncached block, identified by cache ID and block number, by awaiting `read`.
    ///
    /// An implementation may instead share the result of a concurrent or just completed read of the same block.
    fn fetch(
        &self,
        _block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> impl Future<Output = Result<Block, StorageError>> {
        read
    }
    /// Waits until a read of `bytes` bytes may start. The read counts as running until the result is dropped.
    fn admit_read(&self, _bytes: usize) -> impl Future<Output = impl Sized> {
        async {}
    }
}

/// The interface through which iterators use a block cache.
pub trait IterCache {
    /// Returns block `number` of `table`, if it is cached.
    fn get_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block>;
    /// Offers a block to the cache, like [`BlockSource::insert`].
    fn put_block(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block);
    /// Fails if the iterator must not read an index or an uncached block from the disk. The iterator then fails too.
    fn permit_disk_read(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

/// The block cache that all tables of a store share. It is not `Sync`.
pub struct BlockCache {
    /// Owns the entries and implements the eviction policy.
    map: RefCell<Cache<Key, CacheEntry, EntryWeighter, SeededState>>,
    slots: RefCell<Slots>,
    /// Numbers of the unused slots.
    free: FreeList,
    /// Slots with a hit that has not been reported to the map yet.
    pending_hits: RefCell<Vec<u32>>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    /// Number of blocks offered while the cache was full. It determines the current generation.
    misses_while_full: Cell<u64>,
}

impl BlockCache {
    /// Creates a cache of at most `budget` bytes. `seed` seeds the map's hasher.
    pub fn new(budget: usize, seed: u64) -> BlockCache {
        let mut options = OptionsBuilder::new();
        options
            .estimated_items_capacity(budget / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES))
            .weight_capacity(budget as u64)
            .shards(1);
        let options = options.build().expect("both capacity options are set");
        BlockCache {
            map: RefCell::new(Cache::with_options(
                options,
                EntryWeighter,
                SeededState(seed),
                DefaultLifecycle::default(),
            )),
            slots: RefCell::default(),
            free: FreeList::default(),
            pending_hits: RefCell::default(),
            hits: Cell::new(0),
            misses: Cell::new(0),
            misses_while_full: Cell::new(0),
        }
    }

    /// Returns a guard for lookups. Inserting a block or changing the budget while the guard lives panics.
    #[inline]
    pub(crate) fn reader(&self) -> CacheReader<'_> {
        CacheReader { cache: self, map: self.map.borrow(), slots: self.slots.borrow() }
    }

    fn try_insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        let mut map = self.map.borrow_mut();
        // Do a bounded amount of deferred work first, so that eviction sees recent hits and orphans free space.
        self.report_hits(&map);
        let orphans = self.slots.borrow_mut().orphans();
        orphans.iter().flatten().for_each(|orphan| drop(map.remove(orphan)));
        let full = !has_capacity(&map);
        if table.1.is_cached(number) || full && !self.should_admit(map.capacity(), table.1, number) {
            return;
        }
        if !full && map.len() == RESERVE_AT_BLOCKS {
            let blocks = (map.capacity() - map.weight()) / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64;
            map.reserve(blocks.min(RESERVED_BLOCKS_MAX) as usize);
        }
        let key = (table.0, number as u64);
        let max = map.capacity() / 8;
        let storage = if !fits_in_slot(block) {
            BlockStorage::Heap(block.clone())
        } else if max as usize >= SLOT_BYTES + BLOCK_OVERHEAD_BYTES {
            let mut slots = self.slots.borrow_mut();
            let taken = lock(&self.free).pop();
            let slot = taken.unwrap_or_else(|| slots.grow(&mut lock(&self.free)));
            slots.store(slot, key, table.1, block);
            BlockStorage::Slot { number: slot, free: self.free.clone() }
        } else {
            return;
        };
        let entry = CacheEntry { block_slots: Arc::downgrade(table.1), block: number, storage };
        if EntryWeighter.weight(&key, &entry) <= max {
            let at = if let BlockStorage::Slot { number, .. } = entry.storage { number + 1 } else { ON_HEAP };
            map.insert(key, entry);
            // Set the state only now, because dropping a replaced entry resets it, and the map may reject the new
            // entry. In a full cache the block was just reread, so `get` counts a hit. Otherwise the block would be
            // evicted before older ones.
            let admitted = if full { map.get(&key) } else { map.peek(&key) }.is_some();
            table.1.set(number, if admitted { at } else { NOT_CACHED });
            if at == ON_HEAP {
                self.release_free_chunks(&mut map);
            }
        }
        assert!(map.weight() <= map.capacity(), "block cache exceeds its budget");
    }

    /// Admission policy of a full cache: admits a block only if it missed in this or the previous generation too.
    ///
    /// A generation lasts for as many misses as the cache has capacity for blocks. Inserting every block would add CPU
    /// time to each miss, and most blocks would be evicted before their first hit.
    fn should_admit(&self, capacity: u64, block_slots: &BlockSlots, number: usize) -> bool {
        let misses = self.misses_while_full.get() + 1;
        self.misses_while_full.set(misses);
        block_slots.record_miss(number, misses / (capacity / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64).max(1))
    }

    /// Changes the budget to `budget` bytes. Excess blocks are evicted, and unneeded chunks are freed.
    pub fn set_budget(&self, budget: usize) {
        let mut map = self.map.borrow_mut();
        if map.capacity() == budget as u64 {
            return;
        }
        map.set_capacity(budget as u64);
        // The spare chunk may not fit in the new budget.
        self.slots.borrow_mut().spare_chunk = None;
        self.release_free_chunks(&mut map);
    }

    /// Frees surplus chunks. Otherwise free slots would hold memory that the budget has already given to heap blocks.
    fn release_free_chunks(&self, map: &mut Cache<Key, CacheEntry, EntryWeighter, SeededState>) {
        loop {
            let mut slots = self.slots.borrow_mut();
            let mut free = lock(&self.free);
            // Require 1.5 free chunks as hysteresis, so that the next few insertions do not allocate the chunk again.
            let Some(moved) = (free.len() > CHUNK_SLOTS + CHUNK_SLOTS / 2).then(|| slots.shrink(&mut free)).flatten()
            else {
                return;
            };
            self.pending_hits.borrow_mut().retain(|number| (*number as usize) < slots.keys.len());
            for (key, to) in moved {
                if let Some(mut entry) = map.peek_mut(&key) {
                    entry.set_slot(to + 1);
                    entry.storage = BlockStorage::Slot { number: to, free: self.free.clone() };
                }
            }
        }
    }

    /// Returns the number of allocated chunks, excluding the spare one.
    pub fn chunk_count(&self) -> usize {
        self.slots.borrow().chunks.len()
    }

    /// Returns whether the cache will soon grow and has no spare chunk.
    ///
    /// `max_bytes` is an upper bound on the bytes of blocks that there are to cache. An unused cache needs no spare
    /// chunk.
    pub fn needs_spare_chunk(&self, max_bytes: u64) -> bool {
        let slots = self.slots.borrow();
        let capacity = self.map.borrow().capacity() / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64;
        let max = capacity.min(max_bytes / SLOT_BYTES as u64);
        let has = slots.keys.len();
        slots.spare_chunk.is_none() && has > 0 && (has as u64) < max && lock(&self.free).len() < CHUNK_SLOTS
    }

    /// Stores a chunk from [`prefaulted_chunk`] as the spare, or drops it if the cache no longer needs one.
    pub fn set_spare_chunk(&self, SpareChunk(chunk): SpareChunk) {
        if self.needs_spare_chunk(u64::MAX) {
            self.slots.borrow_mut().spare_chunk = Some(chunk);
        }
    }

    /// Reports up to [`HITS_PER_INSERT`] of the most recently queued hits to the map.
    fn report_hits(&self, map: &Cache<Key, CacheEntry, EntryWeighter, SeededState>) {
        let slots = self.slots.borrow();
        let mut pending = self.pending_hits.borrow_mut();
        let from = pending.len().saturating_sub(HITS_PER_INSERT);
        for number in pending.drain(from..) {
            slots.hit[number as usize].set(false);
            map.get(&slots.keys[number as usize]);
        }
    }

    /// Returns the bytes charged to the budget, including per-block overhead.
    pub fn bytes(&self) -> u64 {
        self.map.borrow().weight()
    }

    /// Returns the total numbers of hits and misses.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.get(), self.misses.get())
    }
}

impl BlockSource for BlockCache {
    fn with_block<T>(
        &self,
        table: (u64, &BlockSlots),
        number: usize,
        visit: impl FnOnce(BlockView<'_>) -> T,
    ) -> Option<T> {
        let reader = self.reader();
        let view = reader.get(table, number).and_then(SlotRef::view);
        view.map(visit)
    }

    fn with_raw(&self, table: (u64, &BlockSlots), number: usize, visit: &mut dyn FnMut(&[u8])) -> Option<()> {
        let reader = self.reader();
        let raw = reader.get(table, number).and_then(SlotRef::raw);
        raw.map(visit)
    }

    fn insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        self.try_insert(table, number, block);
    }
}

fn has_capacity(map: &Cache<Key, CacheEntry, EntryWeighter, SeededState>) -> bool {
    map.weight() + (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64 <= map.capacity()
}

/// A read guard for a [`BlockCache`], which looks up blocks without copying them.
pub struct CacheReader<'c> {
    cache: &'c BlockCache,
    map: Ref<'c, Cache<Key, CacheEntry, EntryWeighter, SeededState>>,
    slots: Ref<'c, Slots>,
}

impl CacheReader<'_> {
    /// Looks up block `number` of `table`, and counts a hit or a miss.
    #[inline]
    pub fn get(&self, table: (u64, &BlockSlots), number: usize) -> Option<SlotRef<'_>> {
        let slot = match table.1.get(number) {
            NOT_CACHED if table.1.0.is_empty() => self.get_from_map(table.0, number),
            NOT_CACHED => None,
            ON_HEAP => self.get_from_map(table.0, number),
            at if at & GHOST_BIT != 0 => None,
            at => {
                self.touch(at - 1);
                Some(SlotRef::Slot(self.slots.bytes(at - 1)))
            }
        };
        let counter = if slot.is_some() { &self.cache.hits } else { &self.cache.misses };
        counter.set(counter.get() + 1);
        slot
    }

    fn get_from_map(&self, table: u64, number: usize) -> Option<SlotRef<'_>> {
        self.map.get(&(table, number as u64)).map(|entry| match &entry.storage {
            BlockStorage::Heap(block) => SlotRef::Heap(block),
            BlockStorage::Slot { number, .. } => SlotRef::Slot(self.slots.bytes(*number)),
        })
    }

    // Queues a hit on slot `number`, unless the slot is already queued or the queue is full.
    #[inline]
    fn touch(&self, number: u32) {
        let hit = &self.slots.hit[number as usize];
        if !hit.replace(true) {
            let mut pending = self.cache.pending_hits.borrow_mut();
            if pending.len() < PENDING_HITS_MAX {
                pending.push(number);
            } else {
                hit.set(false);
            }
        }
    }
}

/// A reference to a cached block whose memory has not been read yet, so it can still be prefetched.
#[derive(Clone, Copy)]
pub enum SlotRef<'c> {
    /// The bytes of a slot: a [`SlotHeader`] followed by the raw block.
    Slot(&'c [u8]),
    /// A block that is too large for a slot.
    Heap(&'c Block),
}

impl<'c> SlotRef<'c> {
    /// Prefetches the first 3 cache lines of a slot, where a search starts, and returns `self`.
    #[inline]
    pub fn prefetched(self) -> SlotRef<'c> {
        if let SlotRef::Slot(slot) = self {
            [0, 64, 128].into_iter().for_each(|at| prefetch(slot.get(at)));
        }
        self
    }

    /// Returns a view of the block, or `None` if the cached bytes have no entries, as with an index page.
    #[inline]
    pub fn view(self) -> Option<BlockView<'c>> {
        match self {
            SlotRef::Slot(slot) => {
                let (header, rest) = SlotHeader::ref_from_prefix(slot).ok()?;
                let raw = rest.get(..usize::from(header.raw_bytes.get()))?;
                let prefix_bytes = usize::from(header.prefix_bytes.get());
                let count = usize::from(header.count.get());
                BlockView::new(raw, header.base_version.get(), prefix_bytes, count)
            }
            SlotRef::Heap(block) => block.view(),
        }
    }

    /// Returns the raw block.
    fn raw(self) -> Option<&'c [u8]> {
        match self {
            SlotRef::Slot(slot) => {
                let (header, rest) = SlotHeader::ref_from_prefix(slot).ok()?;
                rest.get(..usize::from(header.raw_bytes.get()))
            }
            SlotRef::Heap(block) => Some(block.raw()),
        }
    }
}

#[cfg(test)]
mod tests;
