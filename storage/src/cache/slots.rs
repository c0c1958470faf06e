//! The memory of the block cache: fixed-size slots in chunks of one huge page.
//!
//! The slots below an *end* are in use, except for *holes*. The end moves by one slot at a time, and each chunk has its
//! own metadata, so the cache grows and shrinks in short steps.

use super::Key;
use crate::sst::block::Block;
use crate::util::pages::{Pages, copy_non_temporal};
use std::cell::Cell;
use std::collections::BTreeSet;
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of a slot in bytes, including its [`SlotHeader`].
pub(super) const SLOT_BYTES: usize = 4096;
/// Number of slots in a chunk, the unit of allocation. A chunk is one 2 MiB huge page.
pub(super) const CHUNK_SLOTS: usize = 512;
/// The first chunk moves to a huge page once this many slots are in use. Until then, only the used slots take memory.
const SPARSE_SLOTS: u32 = 128;

/// Metadata that precedes the raw block in a slot.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct SlotHeader {
    pub base_version: U64,
    pub raw_bytes: U16,
    pub prefix_bytes: U16,
    pub count: U16,
    zero: U16,
}
pub(super) const HEADER_BYTES: usize = size_of::<SlotHeader>();
const _: () = assert!(HEADER_BYTES == 16);

/// The recent hits of a block. Each lets the block survive one visit of the CLOCK hand.
#[derive(Default)]
pub(super) struct Hits(Cell<u8>);

impl Hits {
    const MAX: u8 = 3;

    #[inline]
    pub fn add(&self) {
        self.0.set(Hits::MAX.min(self.0.get() + 1));
    }

    /// Removes one hit, if there is any. Returns the previous number.
    pub fn take_one(&self) -> u8 {
        self.0.replace(self.0.get().saturating_sub(1))
    }
}

struct Chunk {
    pages: Pages,
    keys: Box<[Key; CHUNK_SLOTS]>,
    /// This is a separate, dense array because every hit accesses it.
    hits: Box<[Hits; CHUNK_SLOTS]>,
}

/// The memory and metadata of all slots.
#[derive(Default)]
pub(super) struct Slots {
    chunks: Vec<Chunk>,
    /// A chunk that was prefaulted in the background, and is used next.
    pub spare_chunk: Option<SpareChunk>,
    /// Whether the only chunk is still in small pages. See [`SPARSE_SLOTS`].
    is_sparse: bool,
    end: u32,
    holes: BTreeSet<u32>,
}

/// Returns the chunk of slot `number`, and the slot's position in it.
#[inline]
fn locate(number: u32) -> (usize, usize) {
    (number as usize / CHUNK_SLOTS, number as usize % CHUNK_SLOTS)
}

impl Slots {
    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    pub fn holes(&self) -> usize {
        self.holes.len()
    }

    /// Returns the number of allocated slots without a block.
    pub fn unused(&self) -> usize {
        self.holes() + self.chunks.len() * CHUNK_SLOTS - self.end as usize
    }

    pub fn needs_spare_chunk(&self, slots_max: usize) -> bool {
        let may_grow = (1..slots_max).contains(&(self.chunks.len() * CHUNK_SLOTS));
        may_grow && self.spare_chunk.is_none() && self.unused() < CHUNK_SLOTS
    }

    #[inline]
    pub fn bytes(&self, number: u32) -> &[u8] {
        let (chunk, at) = locate(number);
        &self.chunks[chunk].pages.bytes()[at * SLOT_BYTES..][..SLOT_BYTES]
    }

    #[inline]
    pub fn hits(&self, number: u32) -> &Hits {
        let (chunk, at) = locate(number);
        &self.chunks[chunk].hits[at]
    }

    /// Counts a hit of slot `number`, and returns its bytes.
    #[inline]
    pub fn hit(&self, number: u32) -> &[u8] {
        self.hits(number).add();
        self.bytes(number)
    }

    pub fn set_key(&mut self, number: u32, key: Key) {
        let (chunk, at) = locate(number);
        self.chunks[chunk].keys[at] = key;
    }

    /// Copies `block` into the lowest unused slot, and returns its number.
    pub fn store(&mut self, block: &Block) -> u32 {
        let number = self.holes.pop_first().unwrap_or_else(|| self.push());
        let (base, prefix_bytes, count) = block.layout();
        let header = SlotHeader {
            base_version: U64::new(base),
            raw_bytes: U16::new(block.raw().len() as u16),
            prefix_bytes: U16::new(prefix_bytes as u16),
            count: U16::new(count as u16),
            zero: U16::new(0),
        };
        let slot = self.bytes_mut(number);
        slot[..HEADER_BYTES].copy_from_slice(header.as_bytes());
        copy_non_temporal(block.raw(), &mut slot[HEADER_BYTES..]);
        self.hits(number).0.set(0);
        number
    }

    pub fn free(&mut self, number: u32) {
        self.holes.insert(number);
    }

    /// Removes one hole by lowering the end. If that moves a block, returns its key and its new slot.
    pub fn close_hole(&mut self) -> Option<(Key, u32)> {
        let last = self.end.checked_sub(1)?;
        let (chunk, at) = locate(last);
        let mut moved = None;
        if !self.holes.remove(&last) {
            let hole = self.holes.pop_first()?;
            let mut copy = [0; SLOT_BYTES];
            copy.copy_from_slice(self.bytes(last));
            copy_non_temporal(&copy, self.bytes_mut(hole));
            self.hits(hole).0.set(self.hits(last).0.get());
            moved = Some((self.chunks[chunk].keys[at], hole));
        }
        self.end = last;
        if at == 0 {
            self.chunks.pop();
        }
        moved
    }

    fn bytes_mut(&mut self, number: u32) -> &mut [u8] {
        let (chunk, at) = locate(number);
        &mut self.chunks[chunk].pages.bytes_mut()[at * SLOT_BYTES..][..SLOT_BYTES]
    }

    /// Adds a slot at the end, and returns its number.
    fn push(&mut self) -> u32 {
        let number = self.end;
        self.end += 1;
        if locate(number).0 == self.chunks.len() {
            self.push_chunk();
        }
        if self.is_sparse && number == SPARSE_SLOTS {
            let sparse = std::mem::replace(&mut self.chunks[0].pages, new_chunk());
            copy_non_temporal(&sparse.bytes()[..SPARSE_SLOTS as usize * SLOT_BYTES], self.chunks[0].pages.bytes_mut());
            self.is_sparse = false;
        }
        number
    }

    fn push_chunk(&mut self) {
        self.is_sparse = self.chunks.is_empty();
        let pages = match self.is_sparse {
            true => Pages::sparse(CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>()),
            false => self.spare_chunk.take().map_or_else(new_chunk, |spare| spare.0),
        };
        let hits = Box::new(std::array::from_fn(|_| Hits::default()));
        self.chunks.push(Chunk { pages, keys: Box::new([(0, 0); CHUNK_SLOTS]), hits });
    }
}

/// Allocates the memory of one chunk.
fn new_chunk() -> Pages {
    Pages::zeroed(CHUNK_SLOTS * SLOT_BYTES / size_of::<u64>())
}

/// Memory for [`BlockCache::set_spare_chunk`](super::BlockCache::set_spare_chunk), in a process without a page pool.
pub struct SpareChunk(pub(super) Pages);

/// Allocates and prefaults a chunk, so that an insertion does not wait for the kernel to find and zero a huge page.
pub fn prefaulted_chunk() -> SpareChunk {
    let chunk = new_chunk();
    chunk.populate(0..chunk.words().len());
    SpareChunk(chunk)
}
