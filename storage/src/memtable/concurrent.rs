//! Single-writer, multi-reader memtable with multi-version concurrency control, for the embedded database.
//!
//! Writes and point lookups take no lock. Records are appended to one fixed-size arena, and never change once the hash
//! index points to them. Each record links to the previous record of its key, so a reader can find the version that its
//! snapshot sees. An *offset* is a word index into the arena, and 0 means "no record".
//!
//! Skew-binary jump pointers make that search logarithmic in the key's number of versions (Myers, "An applicative
//! random-access stack", 1983). A record of *rank* r jumps back by 2^r - 1 versions. Only a record of rank 2 or more
//! stores its pointer, in its last word, so the first three versions of a key take no extra space.
//!
//! A store uses the memtable in `super` instead. That one is single-threaded, overwrites in place and starts small,
//! because a store can have thousands of memtables.

#![expect(unsafe_code, reason = "readers share the arena with the writer, without a lock")]

mod iter;

pub(crate) use iter::ConcurrentMemtableIter;

use crate::key::{NEVER_MS, Record, TreeKey};
use crate::util::atomic_words::AtomicWords;
use crate::util::pages::Pages;
use iter::SortedRuns;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::splitmix::mix;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Words in a record header: the version; the keyspace and the previous record's offset; the lengths, the kind and the
/// rank.
const HEADER_WORDS: usize = 3;
/// Size of the optional expiry, which precedes the key.
const EXPIRY_BYTES: usize = size_of::<u64>();
/// Arena bytes per index slot.
const BYTES_PER_SLOT: usize = 64;
/// Maximum load factor of the index, in eighths.
const MAX_LOAD_EIGHTHS: usize = 5;
/// Number of cache lines prefetched per record.
const PREFETCH_LINES: usize = 3;

/// Words in the smallest memory page.
const PAGE_WORDS: usize = 4096 / size_of::<u64>();
/// Minimum number of index slots.
const SLOTS_MIN: usize = 1 << 10;

const VALUE: u64 = 1;
const TOMBSTONE: u64 = 2;
const EXPIRING: u64 = 3;

/// A memtable that any number of threads can read while one [`MemtableWriter`] appends to it.
pub struct ConcurrentMemtable {
    arena: AtomicWords,
    /// Arena words that hold complete records.
    used: AtomicUsize,
    /// Hash index with linear probing. A slot holds the tag and the offset of a key's newest record, or 0 if it is
    /// free.
    slots: AtomicWords,
    /// Base-2 logarithm of the number of slots.
    bits: u32,
    /// Secret odd multiplier that turns hashes into tags.
    factor: u64,
    entries: AtomicUsize,
    /// Arena words that are known to be prefaulted.
    populated: AtomicUsize,
    /// Whether the memory was sparse when the memtable was created.
    is_sparse: bool,
    /// Sort order of the records that existed when the last iterator was created.
    order: Mutex<SortedRuns>,
    /// Cost of the dead entries in memtables that scans have skipped while this memtable was the active one.
    pub skip_cost: AtomicU64,
}

/// Exclusive write access to a memtable. Each memtable has exactly one writer.
pub struct MemtableWriter {
    memtable: Arc<ConcurrentMemtable>,
    used: usize,
    entries: usize,
}

/// The memory of a memtable, newly allocated or recycled.
pub struct MemtableMemory {
    arena: Pages,
    /// All zero.
    slots: Pages,
    /// Whether all pages have been faulted in.
    is_prefaulted: bool,
    /// Whether the memory uses small pages, so that only the written ones are resident.
    is_sparse: bool,
}

impl MemtableMemory {
    /// Allocates memory for `bytes` of records, headers included. The memory starts sparse.
    pub fn new(bytes: usize) -> MemtableMemory {
        assert!(arena_words(bytes) < 1 << 32, "memtable of {bytes} bytes exceeds 32-bit offsets");
        let slots = (bytes / BYTES_PER_SLOT).next_power_of_two().max(SLOTS_MIN);
        let arena = Pages::sparse(arena_words(bytes));
        let slots = Pages::sparse(slots);
        MemtableMemory { arena, slots, is_prefaulted: false, is_sparse: true }
    }

    /// Returns the size to pass to [`MemtableMemory::new`] so that `records` records totaling `bytes` fit.
    pub fn size_for(records: usize, bytes: usize) -> usize {
        bytes.max((records + 1).div_ceil(MAX_LOAD_EIGHTHS) * 8 * BYTES_PER_SLOT)
    }

    /// Whether [`MemtableMemory::new`] would allocate an arena of this size for `bytes`.
    pub fn is_sized_for(&self, bytes: usize) -> bool {
        self.arena.words().len() == arena_words(bytes)
    }

    /// Backs the memory with huge pages, which suits a memtable that will be filled.
    pub fn use_huge_pages(&mut self) {
        if std::mem::take(&mut self.is_sparse) {
            self.arena.use_huge_pages();
            self.slots.use_huge_pages();
        }
    }

    /// Faults in all pages now, so that the writer does not wait for the kernel to zero them.
    pub fn prefaulted(mut self) -> MemtableMemory {
        self.use_huge_pages();
        for pages in [&mut self.arena, &mut self.slots] {
            pages.words_mut().iter_mut().step_by(PAGE_WORDS).for_each(|word| *word = 0);
        }
        MemtableMemory { is_prefaulted: true, ..self }
    }

    /// Returns the size of the arena and the index, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.arena.bytes().len() + self.slots.bytes().len()
    }
}

/// Returns the arena size in words, including the reserved offset 0.
fn arena_words(bytes: usize) -> usize {
    bytes.div_ceil(size_of::<u64>()) + 1
}

/// Returns the most bytes that a record takes, including its header, padding and jump pointer.
pub fn record_bytes(key_bytes: usize, value_bytes: usize, expires: bool) -> usize {
    record_words(key_bytes + value_bytes + if expires { EXPIRY_BYTES } else { 0 }, u8::MAX) * size_of::<u64>()
}

fn record_words(bytes: usize, rank: u8) -> usize {
    HEADER_WORDS + bytes.div_ceil(size_of::<u64>()) + usize::from(rank > 1)
}

/// A view of a record in the arena.
#[derive(Clone, Copy)]
struct StoredRecord<'m> {
    version: u64,
    prev: u32,
    rank: u8,
    key: TreeKey<'m>,
    record: Record<'m>,
    words: usize,
}

impl ConcurrentMemtable {
    /// Creates an empty memtable in `memory`, and its only writer. `seed` must be secret, so that an attacker cannot
    /// choose keys with colliding tags.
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
            is_sparse: memory.is_sparse,
            order: Mutex::default(),
            skip_cost: AtomicU64::new(0),
        });
        (memtable.clone(), MemtableWriter { memtable, used: 1, entries: 0 })
    }

    /// Clears the index and returns the memory for reuse.
    pub fn into_memory(self) -> MemtableMemory {
        let mut slots = self.slots.into_pages();
        slots.words_mut().fill(0);
        MemtableMemory { arena: self.arena.into_pages(), slots, is_prefaulted: true, is_sparse: false }
    }

    /// Prefaults the arena up to `bytes` past the write position, so that the writer does not wait for the kernel to
    /// zero pages. The writer may run concurrently.
    pub fn populate_ahead(&self, bytes: usize) {
        let from = self.populated.load(Ordering::Relaxed);
        let all = self.arena.words().len();
        let end = (self.used.load(Ordering::Relaxed) + bytes / size_of::<u64>()).min(all);
        if from == 0 {
            self.arena.use_huge_pages();
            self.slots.use_huge_pages();
            self.slots.populate(0..self.slots.words().len());
        }
        if end > from {
            self.arena.populate(from..end);
            self.populated.store(end, Ordering::Relaxed);
        }
    }

    /// Returns whether any of the memory has been prefaulted.
    pub fn is_prefaulted(&self) -> bool {
        self.populated.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the memory is worth reusing. Memory that started sparse is not: it has small pages, and clearing
    /// its index would make all of them resident.
    pub fn is_reusable(&self) -> bool {
        !self.is_sparse
    }

    /// Returns the number of distinct keys.
    pub fn entries(&self) -> usize {
        self.entries.load(Ordering::Relaxed)
    }

    /// Returns the total size of the records, in bytes.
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

    /// First step of a pipelined lookup: prefetches the index slot.
    #[inline]
    pub fn prefetch_slot(&self, hash: u64) {
        prefetch(self.slots.words().get(self.home_slot(self.tag(hash))));
    }

    /// Second step of a pipelined lookup: prefetches the record, if the home slot has the key's tag.
    #[inline]
    pub fn prefetch_record(&self, hash: u64) {
        let tag = self.tag(hash);
        let word = self.slots.words()[self.home_slot(tag)].load(Ordering::Acquire);
        if (word >> 32) as u32 == tag {
            self.prefetch_at(word as u32);
        }
    }

    #[inline]
    fn prefetch_at(&self, offset: u32) {
        for line in 0..PREFETCH_LINES {
            prefetch(self.arena.words().get(offset as usize + 8 * line));
        }
    }

    /// Returns the keys of the records at `count` evenly spaced bytes, so a large record may appear several times. An
    /// element is `None` if its record is a tombstone or was replaced.
    pub fn sample_by_bytes(&self, count: usize) -> Vec<Option<TreeKey<'_>>> {
        let used = self.used.load(Ordering::Acquire);
        let mut at = 1;
        let mut samples = Vec::with_capacity(count);
        while at < used {
            let StoredRecord { version, key, record, words, .. } = self.at(at as u32);
            at += words;
            while samples.len() * (used - 1) < (at - 1) * count {
                let is_newest = self.newest_version(key, key_hash(key.0, key.1)) == Some(version);
                samples.push((is_newest && record.value.is_some()).then_some(key));
            }
        }
        samples
    }

    /// Returns the newest record of `key` whose version is at most `version`. `hash` is the key's hash.
    #[inline]
    pub fn get(&self, key: TreeKey<'_>, hash: u64, version: u64) -> Option<Record<'_>> {
        if self.entries() == 0 {
            // Skip the index: it is large, so a probe would probably miss the CPU cache.
            return None;
        }
        let (_, offset) = self.search(key, self.tag(hash));
        self.visible_record(offset?, version).map(|(_, record)| record)
    }

    /// Returns the version of the newest record of `key`, if there is one.
    pub fn newest_version(&self, key: TreeKey<'_>, hash: u64) -> Option<u64> {
        let (_, offset) = self.search(key, self.tag(hash));
        Some(self.at(offset?).version)
    }

    /// Returns the slot of `key` and the offset of its newest record. For an absent key, returns the free slot where it
    /// belongs and `None`.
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

    /// Follows the version chain from `offset`. Returns the first record whose version is at most `version`, and its
    /// offset.
    #[inline]
    fn visible_record(&self, mut offset: u32, version: u64) -> Option<(u32, Record<'_>)> {
        loop {
            let stored = self.at(offset);
            if stored.version <= version {
                return Some((offset, stored.record));
            }
            offset = self.step_back(offset, version)?;
        }
    }

    /// Returns the next record to visit after the one at `offset`, which is newer than `version`.
    fn step_back(&self, offset: u32, version: u64) -> Option<u32> {
        let (_, target) = self.jump(offset);
        (target != 0).then(|| if self.at(target).version > version { target } else { self.at(offset).prev })
    }

    /// Returns the rank and the jump target of the record at `offset`. Both are 0 for the first record of a key.
    #[inline]
    fn jump(&self, offset: u32) -> (u8, u32) {
        let StoredRecord { rank, prev, words, .. } = self.at(offset);
        let stored = || self.arena.words()[offset as usize + words - 1].load(Ordering::Relaxed) as u32;
        (rank, if rank > 1 { stored() } else { prev })
    }

    /// Returns the rank and the jump target of a record that replaces `prev`. It spans the two preceding jumps if they
    /// are equally long.
    #[inline]
    fn jump_after(&self, prev: u32) -> (u8, u32) {
        let (rank, target) = self.jump(prev);
        match (target != 0).then(|| self.jump(target)) {
            Some((older_rank, older_target)) if older_rank == rank => (rank + 1, older_target),
            _ => (1, prev),
        }
    }

    /// Decodes the record at `offset`, which must have been published through a slot or through `used`.
    #[inline]
    fn at(&self, offset: u32) -> StoredRecord<'_> {
        let offset = offset as usize;
        let header = &self.arena.words()[offset..offset + HEADER_WORDS];
        let [version, link, sizes_and_kind] = [0, 1, 2].map(|at: usize| header[at].load(Ordering::Relaxed));
        let value_bytes = sizes_and_kind as u32 as usize;
        let key_bytes = (sizes_and_kind >> 32) as u16 as usize;
        let kind = sizes_and_kind >> 48 & 0xff;
        let rank = (sizes_and_kind >> 56) as u8;
        let (expiry_words, expiry_ms) = match kind {
            EXPIRING => (1, self.arena.words()[offset + HEADER_WORDS].load(Ordering::Relaxed)),
            _ => (0, NEVER_MS),
        };
        // SAFETY: the record was completely written before its offset was published with `Release`, the caller learned
        // the offset through an `Acquire` load, and the record is never written again.
        let bytes = unsafe { self.arena.bytes(offset + HEADER_WORDS + expiry_words, key_bytes + value_bytes) };
        let (key, rest) = bytes.split_at(key_bytes);
        let value = (kind != TOMBSTONE).then_some(rest);
        StoredRecord {
            version,
            prev: (link >> 32) as u32,
            rank,
            key: (KeyspaceId(link as u32), key),
            record: Record { version, value, expiry_ms },
            words: record_words(expiry_words * EXPIRY_BYTES + bytes.len(), rank),
        }
    }
}

impl MemtableWriter {
    /// Returns the memtable that this writer appends to.
    pub fn memtable(&self) -> &Arc<ConcurrentMemtable> {
        &self.memtable
    }

    /// Whether `records` more records totaling `bytes` fit in the arena and the index.
    #[inline]
    pub fn has_capacity(&self, records: usize, bytes: usize) -> bool {
        let slots = self.memtable.slots.words().len();
        self.used + bytes / size_of::<u64>() <= self.memtable.arena.words().len()
            && self.entries + records <= slots / 8 * MAX_LOAD_EIGHTHS
    }

    /// Appends a value that expires at `expiry_ms`, or a tombstone if `value` is `None`.
    ///
    /// `version` must be greater than all earlier versions. `hash` is the key's hash.
    ///
    /// # Panics
    /// If the record does not fit. Check [`MemtableWriter::has_capacity`] first.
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
        let key_bytes = key.1.len();
        let value_bytes = value.map_or(0, <[u8]>::len);
        let (rank, jump_target) = before.map_or((0, 0), |prev| memtable.jump_after(prev));
        let words = record_words(expiry_words * EXPIRY_BYTES + key_bytes + value_bytes, rank);
        let header = &memtable.arena.words()[offset..offset + words];
        let sizes_and_kind = value_bytes as u64 | (key_bytes as u64) << 32 | kind << 48 | u64::from(rank) << 56;
        let link = u64::from(key.0.0) | u64::from(before.unwrap_or(0)) << 32;
        for (word, to) in [version, link, sizes_and_kind].into_iter().zip(header) {
            to.store(word, Ordering::Relaxed);
        }
        if expiry_words > 0 {
            header[HEADER_WORDS].store(expiry_ms, Ordering::Relaxed);
        }
        if rank > 1 {
            header[words - 1].store(jump_target.into(), Ordering::Relaxed);
        }
        // SAFETY: these words are past `used`, so no reader has an offset into them, and this is the only writer.
        let bytes = unsafe { memtable.arena.bytes_mut(offset + HEADER_WORDS + expiry_words, key_bytes + value_bytes) };
        let (key_to, value_to) = bytes.split_at_mut(key_bytes);
        key_to.copy_from_slice(key.1);
        value_to.copy_from_slice(value.unwrap_or(&[]));
        self.used = offset + words;
        // Publish the record only after writing it. Readers load both words with `Acquire`.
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
