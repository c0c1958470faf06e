//! The newest writes of a database: one thread writes, any number read at the same time, nobody waits.
//!
//! Records stand one behind the other in one piece of memory and never change once the index names them; a newer record of a key
//! points at the one it replaces, so that a reader finds the version that its snapshot may see. The engine's own memtable is another
//! one (`super`): it is its thread's alone, writes over what is replaced, and begins small, because a store has
//! thousands.

mod iter;

pub(crate) use iter::ConcurrentMemtableIter;

use crate::key::{NEVER_MS, Record, TreeKey};
use crate::util::atomic_words::AtomicWords;
use crate::util::hash::mix;
use crate::util::pages::Pages;
use iter::SortedRuns;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Words in front of a record: version; keyspace and the place of the record before; lengths and kind.
const HEADER_WORDS: usize = 3;
/// Bytes of an expiry, in front of the key.
const EXPIRY_BYTES: usize = size_of::<u64>();
/// Bytes of memory for which the index has one slot.
const BYTES_PER_SLOT: usize = 64;
/// Of 8 slots so many are taken at most.
const MAX_LOAD_EIGHTHS: usize = 5;
/// Cache lines of a record that are fetched ahead of its reading.
const PREFETCH_LINES: usize = 3;

/// Words of the system's smallest page.
const PAGE_WORDS: usize = 4096 / size_of::<u64>();
/// An index gets its memory when more words than this are written or soon will be.
const INDEX_PREFAULT_WORDS: usize = 1 << 16;
/// The fewest slots.
const SLOTS_MIN: usize = 1 << 10;

const VALUE: u64 = 1;
const TOMBSTONE: u64 = 2;
const EXPIRING: u64 = 3;

/// Writes not yet in a table.
pub(crate) struct ConcurrentMemtable {
    arena: AtomicWords,
    /// Words of the arena that hold whole records.
    used: AtomicUsize,
    /// Tag and place of each key's newest record; 0: free.
    slots: AtomicWords,
    /// log2 of the slots.
    bits: u32,
    /// Turns hashes into tags: a secret, and odd.
    factor: u64,
    entries: AtomicUsize,
    /// Words that are known to have memory.
    populated: AtomicUsize,
    /// The order of its keys, as far as somebody walked.
    order: Mutex<SortedRuns>,
}

/// The right to write to a memtable: there is one.
pub(crate) struct MemtableWriter {
    memtable: Arc<ConcurrentMemtable>,
    used: usize,
    entries: usize,
}

/// Memory of a memtable, before or after its life.
pub(crate) struct MemtableMemory {
    arena: Pages,
    /// Zeros.
    slots: Pages,
    /// Whether the system has given all of it.
    is_prefaulted: bool,
}

impl MemtableMemory {
    /// For records of so many bytes together, heads included.
    pub fn new(bytes: usize) -> MemtableMemory {
        assert!(arena_words(bytes) < 1 << 32, "a memtable of {bytes} bytes");
        let slots = (bytes / BYTES_PER_SLOT).next_power_of_two().max(SLOTS_MIN);
        MemtableMemory { arena: Pages::zeroed(arena_words(bytes)), slots: Pages::zeroed(slots), is_prefaulted: false }
    }

    /// What [`Blank::new`] is to be told for so many records of so many bytes together.
    pub fn size_for(records: usize, bytes: usize) -> usize {
        bytes.max((records + 1).div_ceil(MAX_LOAD_EIGHTHS) * 8 * BYTES_PER_SLOT)
    }

    /// Whether [`Blank::new`] made it for so many bytes.
    pub fn is_sized_for(&self, bytes: usize) -> bool {
        self.arena.words().len() == arena_words(bytes)
    }

    /// With all its memory given by the system, which clears it at the first touch.
    pub fn prefaulted(mut self) -> MemtableMemory {
        for pages in [&mut self.arena, &mut self.slots] {
            pages.words_mut().iter_mut().step_by(PAGE_WORDS).for_each(|word| *word = 0);
        }
        MemtableMemory { is_prefaulted: true, ..self }
    }

    /// All its memory, bytes.
    pub fn memory_bytes(&self) -> usize {
        self.arena.bytes().len() + self.slots.bytes().len()
    }
}

/// Words of an arena; nobody's place is 0.
fn arena_words(bytes: usize) -> usize {
    bytes.div_ceil(size_of::<u64>()) + 1
}

/// What a record takes, bytes.
pub(crate) fn record_bytes(key_bytes: usize, value_bytes: usize, expires: bool) -> usize {
    record_words(key_bytes + value_bytes + if expires { EXPIRY_BYTES } else { 0 }) * size_of::<u64>()
}

fn record_words(bytes: usize) -> usize {
    HEADER_WORDS + bytes.div_ceil(size_of::<u64>())
}

/// A record where it stands.
#[derive(Clone, Copy)]
struct StoredRecord<'m> {
    version: u64,
    prev: u32,
    key: TreeKey<'m>,
    record: Record<'m>,
    words: usize,
}

impl ConcurrentMemtable {
    /// Empty, in this memory, with the only pen for it. `seed` is a secret: nobody can choose keys that share a tag.
    pub fn new(memory: MemtableMemory, seed: u64) -> (Arc<ConcurrentMemtable>, MemtableWriter) {
        let bits = memory.slots.words().len().trailing_zeros();
        let memtable = Arc::new(ConcurrentMemtable {
            arena: AtomicWords::new(memory.arena),
            used: AtomicUsize::new(1),
            slots: AtomicWords::new(memory.slots),
            bits,
            factor: mix(seed) | 1,
            entries: AtomicUsize::new(0),
            populated: AtomicUsize::new(if memory.is_prefaulted { usize::MAX } else { 0 }),
            order: Mutex::default(),
        });
        (memtable.clone(), MemtableWriter { memtable, used: 1, entries: 0 })
    }

    /// Its memory, for the next one.
    pub fn into_memory(self) -> MemtableMemory {
        let mut slots = self.slots.into_pages();
        slots.words_mut().fill(0);
        MemtableMemory { arena: self.arena.into_pages(), slots, is_prefaulted: true }
    }

    /// Has the system give memory up to so many bytes behind what is written, which may go on meanwhile: it clears what it gives, and
    /// whoever writes there first waits for it.
    pub fn populate_ahead(&self, bytes: usize) {
        let (from, all) = (self.populated.load(Ordering::Relaxed), self.arena.words().len());
        let end = (self.used.load(Ordering::Relaxed) + bytes / size_of::<u64>()).min(all);
        if from == 0 && end > INDEX_PREFAULT_WORDS {
            self.slots.populate(0..self.slots.words().len());
        }
        if end > from {
            self.arena.populate(from..end);
            self.populated.store(end, Ordering::Relaxed);
        }
    }

    /// Number of keys.
    pub fn entries(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// Bytes of its records.
    pub fn bytes(&self) -> usize {
        (self.used.load(Ordering::Relaxed) - 1) * size_of::<u64>()
    }

    #[inline]
    fn tag(&self, hash: u64) -> u32 {
        (hash.wrapping_mul(self.factor) >> 32) as u32
    }

    #[inline]
    fn home_slot(&self, tag: u32) -> usize {
        (tag >> (32 - self.bits)) as usize
    }

    /// Begins a search: the index will be at hand.
    #[inline]
    pub fn prefetch_slot(&self, hash: u64) {
        prefetch(self.slots.words().get(self.home_slot(self.tag(hash))));
    }

    /// Goes on: the record will be at hand, when there is one.
    #[inline]
    pub fn prefetch_record(&self, hash: u64) {
        let tag = self.tag(hash);
        let word = self.slots.words()[self.home_slot(tag)].load(Ordering::Acquire);
        if (word >> 32) as u32 == tag {
            self.prefetch_at(word as u32);
        }
    }

    /// Asks for the memory of a record.
    #[inline]
    fn prefetch_at(&self, offset: u32) {
        for line in 0..PREFETCH_LINES {
            prefetch(self.arena.words().get(offset as usize + 8 * line));
        }
    }

    /// Its keys, in the order of the index: the first ones are any of them.
    pub fn unordered_keys(&self) -> impl Iterator<Item = TreeKey<'_>> {
        let offsets = self.slots.words().iter().map(|word| word.load(Ordering::Acquire) as u32);
        offsets.filter(|offset| *offset != 0).map(|offset| self.at(offset).key)
    }

    /// The newest write of a key with a version up to `version`, if it is here. `hash` is the key's.
    #[inline]
    pub fn get(&self, key: TreeKey<'_>, hash: u64, version: u64) -> Option<Record<'_>> {
        if self.entries() == 0 {
            // Its index is large, and each look into it would wait for memory.
            return None;
        }
        let (_, offset) = self.find(key, hash)?;
        self.visible_record(offset, version).map(|(_, record)| record)
    }

    /// The version of a key's newest write, if it is here.
    pub fn newest_version(&self, key: TreeKey<'_>, hash: u64) -> Option<u64> {
        let (_, offset) = self.find(key, hash)?;
        Some(self.at(offset).version)
    }

    /// The slot that names a key's newest record, and that record's place; none with the slot where it would be.
    #[inline]
    fn search(&self, key: TreeKey<'_>, tag: u32) -> (usize, Option<u32>) {
        let slots = self.slots.words();
        let mut at = self.home_slot(tag);
        loop {
            let word = slots[at].load(Ordering::Acquire);
            if word == 0 {
                return (at, None);
            }
            if (word >> 32) as u32 == tag && self.at(word as u32).key == key {
                return (at, Some(word as u32));
            }
            at = (at + 1) & (slots.len() - 1);
        }
    }

    #[inline]
    fn find(&self, key: TreeKey<'_>, hash: u64) -> Option<(usize, u32)> {
        let (slot, offset) = self.search(key, self.tag(hash));
        offset.map(|offset| (slot, offset))
    }

    /// Of a record and those it replaced the first with a version up to `version`, and its place.
    #[inline]
    fn visible_record(&self, mut offset: u32, version: u64) -> Option<(u32, Record<'_>)> {
        loop {
            let stored = self.at(offset);
            if stored.version <= version {
                return Some((offset, stored.record));
            }
            offset = Some(stored.prev).filter(|prev| *prev != 0)?;
        }
    }

    /// The record at a place that a slot or `used` told of.
    #[inline]
    fn at(&self, offset: u32) -> StoredRecord<'_> {
        let offset = offset as usize;
        let header = &self.arena.words()[offset..offset + HEADER_WORDS];
        let [version, link, sizes_and_kind] = [0, 1, 2].map(|at: usize| header[at].load(Ordering::Relaxed));
        let (value_bytes, key_bytes, kind) =
            (sizes_and_kind as u32 as usize, (sizes_and_kind >> 32) as u16 as usize, sizes_and_kind >> 48);
        let (expiry_words, expiry_ms) = match kind {
            EXPIRING => (1, self.arena.words()[offset + HEADER_WORDS].load(Ordering::Relaxed)),
            _ => (0, NEVER_MS),
        };
        // SAFETY: the record was written whole before its place was published with `Release`, which whoever knows the place has
        // acquired, and is never written again.
        let bytes = unsafe { self.arena.bytes(offset + HEADER_WORDS + expiry_words, key_bytes + value_bytes) };
        let (key, rest) = bytes.split_at(key_bytes);
        let value = (kind != TOMBSTONE).then_some(rest);
        StoredRecord {
            version,
            prev: (link >> 32) as u32,
            key: (KeyspaceId(link as u32), key),
            record: Record { version, value, expiry_ms },
            words: record_words(expiry_words * EXPIRY_BYTES + bytes.len()),
        }
    }
}

impl MemtableWriter {
    /// What is written to.
    pub fn memtable(&self) -> &Arc<ConcurrentMemtable> {
        &self.memtable
    }

    /// Whether so many more records of so many bytes together have room.
    #[inline]
    pub fn has_capacity(&self, records: usize, bytes: usize) -> bool {
        let slots = self.memtable.slots.words().len();
        self.used + bytes / size_of::<u64>() <= self.memtable.arena.words().len()
            && self.entries + records <= slots / 8 * MAX_LOAD_EIGHTHS
    }

    /// Writes a value that is gone from `expiry_ms` on, or a tombstone. `version` is above all written before; `hash` is the key's.
    ///
    /// # Panics
    /// When there is no room: see [`Pen::has_room`].
    #[inline]
    pub fn write(&mut self, version: u64, key: TreeKey<'_>, hash: u64, value: Option<&[u8]>, expiry_ms: u64) {
        let memtable = &*self.memtable;
        let tag = memtable.tag(hash);
        let (slot, before) = memtable.search(key, tag);
        let offset = self.used;
        let (kind, expiry_words) = match value {
            None => (TOMBSTONE, 0),
            Some(_) if expiry_ms == NEVER_MS => (VALUE, 0),
            Some(_) => (EXPIRING, 1),
        };
        let (key_bytes, value_bytes) = (key.1.len(), value.map_or(0, <[u8]>::len));
        let words = record_words(expiry_words * EXPIRY_BYTES + key_bytes + value_bytes);
        let header = &memtable.arena.words()[offset..offset + words];
        let sizes_and_kind = value_bytes as u64 | (key_bytes as u64) << 32 | kind << 48;
        let link = u64::from(key.0.0) | u64::from(before.unwrap_or(0)) << 32;
        for (word, to) in [version, link, sizes_and_kind].into_iter().zip(header) {
            to.store(word, Ordering::Relaxed);
        }
        if expiry_words > 0 {
            header[HEADER_WORDS].store(expiry_ms, Ordering::Relaxed);
        }
        // SAFETY: these words lie behind `used`: no place in them was ever told to anybody, and this is the only pen.
        let bytes = unsafe { memtable.arena.bytes_mut(offset + HEADER_WORDS + expiry_words, key_bytes + value_bytes) };
        let (key_to, value_to) = bytes.split_at_mut(key_bytes);
        key_to.copy_from_slice(key.1);
        value_to.copy_from_slice(value.unwrap_or(&[]));
        self.used = offset + words;
        // What was written comes before the places that tell of it: readers load both with `Acquire`.
        memtable.used.store(self.used, Ordering::Release);
        memtable.slots.words()[slot].store(u64::from(tag) << 32 | offset as u64, Ordering::Release);
        if before.is_none() {
            self.entries += 1;
            memtable.entries.store(self.entries, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests;
