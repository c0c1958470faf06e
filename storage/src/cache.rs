//! Block cache: verified, uncompressed SSTable blocks within an adjustable memory budget.
//!
//! - **Storage.** Blocks are copied into 4 KiB *slots*, which are packed into 2 MiB *chunks*. A block that is too
//!   large for a slot keeps its own heap allocation.
//! - **Lookup.** A table with a pinned index has a [`BlockSlots`] array that maps block numbers to slots, so a hit
//!   needs no hash lookup.
//! - **Eviction.** An ordered map owns the entries, and a CLOCK hand chooses the victims. See [`entries`].
//! - **Admission.** A full cache admits a block only on its second recent miss, so blocks that are read once do not
//!   evict others.

mod entries;
pub(crate) mod fill;
mod slots;

pub use slots::{SpareChunk, prefaulted_chunk};

use crate::error::StorageError;
use crate::sst::block::Block;
use crate::sst::block::view::BlockView;
use entries::Entries;
use ringkv_wire::prefetch::prefetch;
use slots::{HEADER_BYTES, SLOT_BYTES, SlotHeader};
use std::cell::{Cell, Ref, RefCell};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use zerocopy::FromBytes;

/// A table's cache ID and a block number.
type Key = (u64, u64);

/// Bookkeeping bytes charged per block, for the map's entry and the slot's metadata.
const BLOCK_OVERHEAD_BYTES: usize = 160;
/// Bytes charged for a block in a slot.
const SLOT_WEIGHT: usize = SLOT_BYTES + BLOCK_OVERHEAD_BYTES;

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

/// Returns the bytes charged for a block outside the slots. The block may keep its page-aligned read buffer alive.
fn heap_weight(raw_bytes: usize) -> usize {
    raw_bytes.next_multiple_of(crate::disk::ALIGN) + crate::disk::ALIGN + BLOCK_OVERHEAD_BYTES
}

/// Returns the bytes charged for `block`.
fn weight(block: &Block) -> usize {
    if fits_in_slot(block) { SLOT_WEIGHT } else { heap_weight(block.raw().len()) }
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
#[derive(Default)]
pub struct BlockCache {
    entries: RefCell<Entries>,
    budget_bytes: Cell<usize>,
    hits: Cell<u64>,
    misses: Cell<u64>,
    /// Number of blocks offered while the cache was full. It determines the current generation.
    misses_while_full: Cell<u64>,
}

impl BlockCache {
    /// Creates a cache of at most `budget` bytes.
    pub fn new(budget: usize) -> BlockCache {
        BlockCache { budget_bytes: Cell::new(budget), ..BlockCache::default() }
    }

    /// Returns a guard for lookups. Inserting a block or changing the budget while the guard lives panics.
    #[inline]
    pub(crate) fn reader(&self) -> CacheReader<'_> {
        CacheReader { cache: self, entries: self.entries.borrow() }
    }

    /// Returns block `number` of `table` if it is cached. Only a block in a slot is copied.
    pub fn owned_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block> {
        match self.reader().get(table, number)? {
            SlotRef::Heap(block) => Some(block.clone()),
            slot => slot.view().map(Block::from_view),
        }
    }

    /// Admission policy of a full cache: admits a block only if it missed in this or the previous generation too.
    ///
    /// A generation lasts for as many misses as the cache has capacity for blocks. Inserting every block would add CPU
    /// time to each miss, and most blocks would be evicted before their first hit.
    fn should_admit(&self, block_slots: &BlockSlots, number: usize) -> bool {
        let misses = self.misses_while_full.get() + 1;
        self.misses_while_full.set(misses);
        block_slots.record_miss(number, misses / (self.budget_bytes() / SLOT_WEIGHT).max(1) as u64)
    }

    /// Lets block `number`, which is about to be read, pass the admission policy.
    pub(crate) fn expect_reuse(&self, block_slots: &BlockSlots, number: usize) {
        if !block_slots.is_cached(number) {
            self.should_admit(block_slots, number);
        }
    }

    /// Changes the budget to `budget` bytes. Excess blocks are evicted, and unneeded chunks are freed.
    ///
    /// The call takes time in proportion to the memory that it frees.
    pub fn set_budget(&self, budget: usize) {
        if self.budget_bytes.replace(budget) == budget {
            return;
        }
        let mut entries = self.entries.borrow_mut();
        // The spare chunk may not fit in the new budget.
        entries.slots.spare_chunk = None;
        entries.evict_to(budget);
        let excess_bytes = (entries.bytes() + entries.slots.holes() * SLOT_BYTES).saturating_sub(budget);
        entries.release_holes(excess_bytes);
    }

    /// Returns the number of allocated chunks, excluding the spare one.
    pub fn chunk_count(&self) -> usize {
        self.entries.borrow().slots.chunk_count()
    }

    /// Returns whether the cache will soon grow and has no spare chunk.
    ///
    /// `max_bytes` is an upper bound on the bytes of blocks that there are to cache. An unused cache needs no spare
    /// chunk.
    pub fn needs_spare_chunk(&self, max_bytes: u64) -> bool {
        let slots_max = (self.budget_bytes() / SLOT_WEIGHT).min((max_bytes / SLOT_BYTES as u64) as usize);
        self.entries.borrow().slots.needs_spare_chunk(slots_max)
    }

    /// Stores a chunk from [`prefaulted_chunk`] as the spare, or drops it if the cache no longer needs one.
    pub fn set_spare_chunk(&self, chunk: SpareChunk) {
        if self.needs_spare_chunk(u64::MAX) {
            self.entries.borrow_mut().slots.spare_chunk = Some(chunk);
        }
    }

    /// Returns the bytes charged to the budget, including per-block overhead.
    pub fn bytes(&self) -> u64 {
        self.entries.borrow().bytes() as u64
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
        let mut entries = self.entries.borrow_mut();
        let budget = self.budget_bytes();
        let weight = weight(block);
        if table.1.is_cached(number) || weight > budget / 8 {
            return;
        }
        let is_full = entries.bytes() + SLOT_WEIGHT > budget;
        if is_full && !self.should_admit(table.1, number) {
            return;
        }
        entries.remove_some_orphans();
        let key = (table.0, number as u64);
        entries.remove(key);
        let evicts = entries.bytes() + weight > budget;
        entries.evict_to(budget - weight);
        entries.insert(key, table.1, block);
        if evicts {
            // Without a hit, the new block could be the next victim.
            entries.hit(key);
        }
        assert!(entries.bytes() <= budget, "block cache exceeds its budget");
    }
}

/// A read guard for a [`BlockCache`], which looks up blocks without copying them.
pub struct CacheReader<'c> {
    cache: &'c BlockCache,
    entries: Ref<'c, Entries>,
}

impl CacheReader<'_> {
    /// Looks up block `number` of `table`, and counts a hit or a miss.
    #[inline]
    pub fn get(&self, table: (u64, &BlockSlots), number: usize) -> Option<SlotRef<'_>> {
        let slot = match table.1.get(number) {
            NOT_CACHED if table.1.0.is_empty() => self.entries.hit((table.0, number as u64)),
            NOT_CACHED => None,
            ON_HEAP => self.entries.hit((table.0, number as u64)),
            at if at & GHOST_BIT != 0 => None,
            at => Some(SlotRef::Slot(self.entries.slots.hit(at - 1))),
        };
        let counter = if slot.is_some() { &self.cache.hits } else { &self.cache.misses };
        counter.set(counter.get() + 1);
        slot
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
