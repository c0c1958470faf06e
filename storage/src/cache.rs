//! The block cache of a store: verified blocks, by table and number, within a budget of bytes that may change.
//!
//! Blocks stand in slots of one page each, side by side in huge pages: a block at a page of its own somewhere costs a walk over the
//! page tables for each look. Each table knows in which slots its blocks are ([`Places`]), so that a hit asks no map; the map, which
//! decides who stays, hears of hits later, some at each insertion.

use crate::error::StorageError;
use crate::sst::block::Block;
use crate::sst::block::view::BlockView;
use crate::util::hash::mix;
use crate::util::pages::{Pages, copy_non_temporal};
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};
use ringkv_wire::prefetch::prefetch;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// A table's handle, and the number of a block in it.
type Key = (u64, u64);

/// What a block costs besides its bytes: the cache's own records of it, and of what it remembers of evicted ones.
const BLOCK_OVERHEAD_BYTES: usize = 160;
/// Bytes of a slot.
const SLOT_BYTES: usize = 4096;
/// Slots that are made at once: one huge page.
const CHUNK_SLOTS: usize = 512;

/// Most slots of which it is remembered that they were hit.
const PENDING_HITS_MAX: usize = 1024;
/// Hits that the map hears of at one insertion.
const HITS_PER_INSERT: usize = 32;
/// Slots that are looked at at one insertion, whether their table is still there: a quarter of them at most are of tables that are gone.
const ORPHAN_CHECKS_PER_INSERT: usize = 4;

/// In front of a block in its slot.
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

/// Where the blocks of one table are, by their number: a slot's number + 1, or one of three other words. Only who holds the cache
/// reads or changes one. It may be empty: then the map is asked.
#[derive(Default)]
pub struct BlockSlots(Box<[AtomicU32]>);

/// Not in the cache.
const NOT_CACHED: u32 = 0;
/// In the cache, but in no slot.
const ON_HEAP: u32 = u32::MAX;
/// Not in the cache, but read from the disk in the era that the lower bits tell.
const GHOST_BIT: u32 = 1 << 31;
const GENERATIONS: u32 = 1 << 30;

impl BlockSlots {
    /// Of a table with so many blocks, none of which is in the cache.
    pub fn new(blocks: usize) -> BlockSlots {
        BlockSlots((0..blocks).map(|_| AtomicU32::new(NOT_CACHED)).collect())
    }

    /// Memory that those of so many blocks take.
    pub(crate) fn bytes(blocks: usize) -> usize {
        blocks * size_of::<AtomicU32>()
    }

    /// Whether a block is known to be in the cache, when nobody changes that meanwhile.
    pub(crate) fn is_cached(&self, block: usize) -> bool {
        let state = self.get(block);
        state == ON_HEAP || state != NOT_CACHED && state & GHOST_BIT == 0
    }

    /// Notes that a block that is not in the cache was read; whether it was in this era or the last one before. Where nothing can be
    /// noted it counts as read.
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

/// Numbers of free slots. Behind a lock, because a cache may move to another thread with all that is kept in it.
type FreeList = Arc<Mutex<Vec<u32>>>;

fn lock(free: &FreeList) -> MutexGuard<'_, Vec<u32>> {
    free.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A block that is kept, until this is dropped.
struct CacheEntry {
    /// Of the table as it was open when the block was kept: perhaps no more.
    block_slots: Weak<BlockSlots>,
    block: usize,
    storage: BlockStorage,
}

enum BlockStorage {
    Slot {
        number: u32,
        free: FreeList,
    },
    /// It is larger than a slot.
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
        let bytes = match &entry.storage {
            BlockStorage::Slot { .. } => SLOT_BYTES,
            // The block may share the pages it was read into.
            BlockStorage::Heap(block) => block.raw().len().next_multiple_of(crate::disk::ALIGN) + crate::disk::ALIGN,
        };
        (bytes + BLOCK_OVERHEAD_BYTES) as u64
    }
}

/// A hasher that gives the same order in every run of one seed.
#[derive(Clone)]
struct SeededState(u64);

impl BuildHasher for SeededState {
    type Hasher = MixHasher;
    fn build_hasher(&self) -> MixHasher {
        MixHasher(self.0)
    }
}

/// [`mix`] over each word.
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

/// The memory of all slots.
#[derive(Default)]
struct Slots {
    chunks: Vec<Pages>,
    /// Memory of the chunk after them, made ready by somebody who has the time.
    spare_chunk: Option<Pages>,
    /// Who is in each slot.
    keys: Vec<Key>,
    /// Its table; none when that was gone when it was last looked at.
    tables: Vec<Option<Weak<BlockSlots>>>,
    /// Who was looked at last.
    orphan_cursor: usize,
    /// Whether it was hit since the map heard of it: by itself, for every hit looks here.
    hit: Vec<Cell<bool>>,
}

impl Slots {
    #[inline]
    fn bytes(&self, number: u32) -> &[u8] {
        let (chunk, at) = (number as usize / CHUNK_SLOTS, number as usize % CHUNK_SLOTS * SLOT_BYTES);
        &self.chunks[chunk].bytes()[at..at + SLOT_BYTES]
    }

    /// Makes more of them; the first is given away, the others are free.
    fn grow(&mut self, free: &mut Vec<u32>) -> u32 {
        let first = self.keys.len();
        self.chunks.push(self.spare_chunk.take().unwrap_or_else(new_chunk));
        self.keys.resize(first + CHUNK_SLOTS, (0, 0));
        self.tables.resize(first + CHUNK_SLOTS, None);
        self.hit.resize_with(first + CHUNK_SLOTS, Cell::default);
        free.extend((first as u32 + 1..(first + CHUNK_SLOTS) as u32).rev());
        first as u32
    }

    /// Gives the last chunk back, when the free slots in others have room for what it holds. Answers who moved where.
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
        let (chunk, at) = (number as usize / CHUNK_SLOTS, number as usize % CHUNK_SLOTS * SLOT_BYTES);
        &mut self.chunks[chunk].bytes_mut()[at..at + SLOT_BYTES]
    }

    /// Of the next few slots those whose table nobody has open any more: what merges leave would fill the cache otherwise.
    fn orphans(&mut self) -> [Option<Key>; ORPHAN_CHECKS_PER_INSERT] {
        std::array::from_fn(|_| {
            self.orphan_cursor = (self.orphan_cursor + 1) % self.keys.len().max(1);
            let table = self.tables.get_mut(self.orphan_cursor)?;
            let removed = table.take_if(|table| table.strong_count() == 0);
            removed.map(|_| self.keys[self.orphan_cursor])
        })
    }

    /// Copies a block of a table into a slot.
    fn store(&mut self, number: u32, key: Key, table: &Arc<BlockSlots>, block: &Block) {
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

/// Memory of as many slots as are made at once.
fn new_chunk() -> Pages {
    Pages::zeroed(CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>())
}

/// The same, given by the system: at the first touch it clears it, and looks for a huge page meanwhile.
pub(crate) fn prefaulted_chunk() -> Pages {
    let chunk = new_chunk();
    chunk.populate(0..chunk.words().len());
    chunk
}

/// Whether a block is kept in a slot, copied; else with its own memory.
pub(crate) fn fits_in_slot(block: &Block) -> bool {
    HEADER_BYTES + block.raw().len() <= SLOT_BYTES
}

/// Keeps blocks: [`BlockCache`], or several of them.
pub trait BlockSource {
    /// Looks into a block of the table with this handle, if it is here.
    fn with_block<T>(
        &self,
        table: (u64, &BlockSlots),
        number: usize,
        visit: impl FnOnce(BlockView<'_>) -> T,
    ) -> Option<T>;
    /// Looks at the bytes of what is kept under this number, if it is here; none when it is not.
    fn with_raw(&self, table: (u64, &BlockSlots), number: usize, visit: &mut dyn FnMut(&[u8])) -> Option<()>;
    /// Keeps a block of the table with this handle, making room; one larger than an eighth of the budget is not kept.
    fn insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block);
    /// A block that is not here, by table and number: as `read` brings it, or as it was brought for another key that is read meanwhile
    /// or was read just before.
    fn fetch(
        &self,
        _block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> impl Future<Output = Result<Block, StorageError>> {
        read
    }
}

/// Keeps blocks for walks too.
pub(crate) trait IterCache: Send + Sync {
    /// A block of the table with this handle, if it is here.
    fn get_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block>;
    /// As [`Blocks::insert`].
    fn put_block(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block);
}

/// Blocks of all tables of a store.
pub struct BlockCache {
    /// Who stays.
    map: RefCell<Cache<Key, CacheEntry, EntryWeighter, SeededState>>,
    slots: RefCell<Slots>,
    /// Slots that hold nothing.
    free: FreeList,
    /// Slots that were hit and that the map is to hear of.
    pending_hits: RefCell<Vec<u32>>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    /// Blocks that came while it was full.
    misses_while_full: Cell<u64>,
}

impl BlockCache {
    /// At most `budget` bytes.
    pub fn new(budget: usize, seed: u64) -> BlockCache {
        let mut options = OptionsBuilder::new();
        options
            .estimated_items_capacity(budget / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES))
            .weight_capacity(budget as u64)
            .shards(1);
        let options = options.build().expect("both capacities are given");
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

    /// For lookups. While it lives, nothing can be kept.
    pub fn reader(&self) -> CacheReader<'_> {
        CacheReader { cache: self, map: self.map.borrow(), slots: self.slots.borrow() }
    }

    /// Whether one more block comes in without another's going.
    pub fn has_capacity(&self) -> bool {
        has_capacity(&self.map.borrow())
    }

    fn try_insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        let mut map = self.map.borrow_mut();
        self.report_hits(&map);
        let orphans = self.slots.borrow_mut().orphans();
        orphans.iter().flatten().for_each(|orphan| drop(map.remove(orphan)));
        let full = !has_capacity(&map);
        if table.1.is_cached(number) || full && !self.should_admit(map.capacity(), table.1, number) {
            return;
        }
        let (key, max) = ((table.0, number as u64), map.capacity() / 8);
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
            // What stood there before is dropped by now, and it may not have been admitted. What was read again soon counts as hit:
            // else it would go before those that were there first.
            let admitted = if full { map.get(&key) } else { map.peek(&key) }.is_some();
            table.1.set(number, if admitted { at } else { NOT_CACHED });
            if at == ON_HEAP {
                self.release_free_chunks(&mut map);
            }
        }
        assert!(map.weight() <= map.capacity(), "the cache stays within its budget");
    }

    /// Whether a block that was read was also read before, since as many others came as there is room for, or twice as many. Only
    /// such a one comes into a full cache: to keep each costs a sixth of what its read from the disk does, and most would go before
    /// they are hit.
    fn should_admit(&self, capacity: u64, block_slots: &BlockSlots, number: usize) -> bool {
        let misses = self.misses_while_full.get() + 1;
        self.misses_while_full.set(misses);
        block_slots.record_miss(number, misses / (capacity / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64).max(1))
    }

    /// At most `budget` bytes from now on: what is too much goes, its memory too.
    pub fn set_budget(&self, budget: usize) {
        let mut map = self.map.borrow_mut();
        if map.capacity() == budget as u64 {
            return;
        }
        map.set_capacity(budget as u64);
        // It may be beyond what there is room for now.
        self.slots.borrow_mut().spare_chunk = None;
        self.release_free_chunks(&mut map);
    }

    /// Gives the memory of free slots back: large blocks, which have their own, would take it a second time.
    fn release_free_chunks(&self, map: &mut Cache<Key, CacheEntry, EntryWeighter, SeededState>) {
        loop {
            let (mut slots, mut free) = (self.slots.borrow_mut(), lock(&self.free));
            // Half a chunk more than goes: else the next few blocks take it again.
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

    /// Memory that its slots have.
    pub(crate) fn chunk_count(&self) -> usize {
        self.slots.borrow().chunks.len()
    }

    /// Whether it will take more memory as blocks come, and has none ready. It is to keep `most_bytes` of them at most; a cache that
    /// nobody has used wants nothing.
    pub(crate) fn needs_spare_chunk(&self, max_bytes: u64) -> bool {
        let slots = self.slots.borrow();
        let capacity = self.map.borrow().capacity() / (SLOT_BYTES + BLOCK_OVERHEAD_BYTES) as u64;
        let max = capacity.min(max_bytes / SLOT_BYTES as u64);
        let has = slots.keys.len();
        slots.spare_chunk.is_none() && has > 0 && (has as u64) < max && lock(&self.free).len() < CHUNK_SLOTS
    }

    /// Takes a [`touched_chunk`], if it still wants one.
    pub(crate) fn set_spare_chunk(&self, chunk: Pages) {
        if self.needs_spare_chunk(u64::MAX) {
            self.slots.borrow_mut().spare_chunk = Some(chunk);
        }
    }

    /// Some of the hits since the last insertion.
    fn report_hits(&self, map: &Cache<Key, CacheEntry, EntryWeighter, SeededState>) {
        let slots = self.slots.borrow();
        let mut pending = self.pending_hits.borrow_mut();
        let from = pending.len().saturating_sub(HITS_PER_INSERT);
        for number in pending.drain(from..) {
            slots.hit[number as usize].set(false);
            map.get(&slots.keys[number as usize]);
        }
    }

    /// Bytes held.
    pub fn bytes(&self) -> u64 {
        self.map.borrow().weight()
    }

    /// Lookups that found their block, and that did not.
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

/// Looks blocks up where they are.
pub struct CacheReader<'c> {
    cache: &'c BlockCache,
    map: Ref<'c, Cache<Key, CacheEntry, EntryWeighter, SeededState>>,
    slots: Ref<'c, Slots>,
}

impl CacheReader<'_> {
    /// A block of the table with this handle.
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

/// Where a block stands, not yet looked at.
#[derive(Clone, Copy)]
pub enum SlotRef<'c> {
    /// A head and a block.
    Slot(&'c [u8]),
    /// A block.
    Heap(&'c Block),
}

impl<'c> SlotRef<'c> {
    /// The same, the memory where a search begins asked for.
    #[inline]
    pub fn prefetched(self) -> SlotRef<'c> {
        if let SlotRef::Slot(slot) = self {
            [0, 64, 128].into_iter().for_each(|at| prefetch(slot.get(at)));
        }
        self
    }

    /// The block.
    #[inline]
    pub fn view(self) -> Option<BlockView<'c>> {
        match self {
            SlotRef::Slot(slot) => {
                let (header, rest) = SlotHeader::ref_from_prefix(slot).ok()?;
                let raw = rest.get(..usize::from(header.raw_bytes.get()))?;
                let (prefix_bytes, count) = (usize::from(header.prefix_bytes.get()), usize::from(header.count.get()));
                BlockView::new(raw, header.base_version.get(), prefix_bytes, count)
            }
            SlotRef::Heap(block) => block.view(),
        }
    }

    /// Its bytes.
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
pub(crate) mod tests;
