//! The memtable: the newest writes of one tree. Points are found through a hash index over an arena of records, several times
//! faster than through an ordered map; the order of keys is made when somebody walks it.

mod arena;
pub(crate) mod concurrent;
mod index;
mod iter;
mod sort_prefix;

pub(crate) use iter::MemtableIter;

use crate::key::{NEVER_MS, Record, TreeKey};
use crate::throttle::yield_budget::YieldBudget;
use crate::util::pages::PagePool;
use arena::{Arena, Payload, RecordKind, record_bytes};
use bytes::Bytes;
use index::HashIndex;
use ringkv_wire::ring::hash::key_hash;
use std::cell::OnceCell;
use std::rc::Rc;

/// What an entry costs besides its record: its share of the index, which is between a quarter and a half full.
const ENTRY_OVERHEAD_BYTES: usize = 24;
/// A value from this length on stays the block that it came in; a shorter one is copied, so that it does not hold its message.
const LARGE_VALUE_BYTES: usize = 64 << 10;

/// Where a search begins: what is known of a key before its record was looked at.
#[derive(Clone, Copy, Debug, Default)]
pub struct Probe {
    tag: u32,
    /// The first record with this tag; 0: none.
    offset: u32,
}

/// A value as a part of a block, of which a share is taken only when the value is large.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BorrowedValue<'v> {
    pub bytes: &'v [u8],
    pub buffer: &'v Bytes,
}

/// Writes not yet in a table.
#[derive(Clone, Debug, Default)]
pub struct Memtable {
    arena: Arena,
    index: HashIndex,
    /// Values that are blocks of their own.
    large: Vec<Bytes>,
    bytes: usize,
    entries: usize,
    version_max: u64,
    /// The order of its keys, once somebody walked.
    sorted: OnceCell<Rc<[u32]>>,
}

impl Memtable {
    /// Empty, of the tree with this number: see [`Arena::new`]. `seed` is the store's secret, for the index.
    pub fn new(tree: u32, seed: u64, pool: &Rc<PagePool>) -> Memtable {
        Memtable { arena: Arena::new(tree, pool.clone()), index: HashIndex::new(seed), ..Memtable::default() }
    }

    /// As [`Memtable::new`], with room for so many keys: an index that grows under writes makes one of them wait for all that
    /// are there.
    pub fn with_capacity(tree: u32, seed: u64, pool: &Rc<PagePool>, keys: usize) -> Memtable {
        let mut memtable = Memtable::new(tree, seed, pool);
        memtable.index.reserve(keys, pool);
        memtable
    }

    /// Writes a value that stays, or a tombstone; see [`Memtable::write_until`].
    pub fn write(&mut self, version: u64, key: TreeKey<'_>, value: Option<Bytes>) -> isize {
        self.write_with_expiry(version, key, value, NEVER_MS)
    }

    /// Writes a value that is gone from log time `expiry_ms` on, or a tombstone, which stays. Answers by how many bytes the
    /// memtable grew.
    pub fn write_with_expiry(&mut self, version: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) -> isize {
        let value = value.as_ref().map(|buffer| BorrowedValue { bytes: buffer, buffer });
        self.write_borrowed(version, key, key_hash(key.0, key.1), value, expiry_ms)
    }

    /// The same; `hash` is the key's.
    pub(crate) fn write_borrowed(
        &mut self,
        version: u64,
        key: TreeKey<'_>,
        hash: u64,
        value: Option<BorrowedValue<'_>>,
        expiry_ms: u64,
    ) -> isize {
        assert!(self.sorted.get().is_none(), "who walks it has frozen it");
        let before = self.bytes;
        let tag = self.index.tag(hash);
        let found = self.index.find(tag, |offset| self.arena.at(offset).key() == key);
        if let Some((_, offset)) = found {
            self.drop_large(offset);
        }
        let fits = |value: &BorrowedValue<'_>| value.bytes.len() < LARGE_VALUE_BYTES;
        let small = value.filter(fits);
        let kind = if value.is_some() { RecordKind::Value } else { RecordKind::Tombstone };
        let expiry_ms = if value.is_some() { expiry_ms } else { NEVER_MS };
        let payload = Payload { version, value: small.map_or(&[], |value| value.bytes), expiry_ms };
        match found {
            Some((_, offset))
                if small.is_some() == value.is_some() && payload.encoded_bytes() <= self.value_capacity(offset) =>
            {
                self.arena.overwrite(offset, kind, &payload);
            }
            _ => {
                let offset = match &value {
                    Some(value) if !fits(value) => {
                        self.append_large(key, value.buffer.slice_ref(value.bytes), &payload)
                    }
                    _ => self.append(kind, key, &payload, None),
                };
                match found {
                    Some((slot, old)) => {
                        self.arena.mark_superseded(old);
                        self.index.replace(slot, offset);
                    }
                    None => {
                        self.index.insert(tag, offset);
                        self.entries += 1;
                        self.bytes += ENTRY_OVERHEAD_BYTES;
                    }
                }
            }
        }
        self.version_max = self.version_max.max(version);
        self.bytes as isize - before as isize
    }

    fn value_capacity(&self, offset: u32) -> usize {
        self.arena.at(offset).header.capacity.get() as usize
    }

    fn append(&mut self, kind: RecordKind, key: TreeKey<'_>, payload: &Payload<'_>, large_index: Option<u32>) -> u32 {
        self.bytes += record_bytes(key.1.len(), payload.encoded_bytes());
        self.arena.push(kind, key, payload, large_index)
    }

    /// Appends a record whose value is a block of its own.
    fn append_large(&mut self, key: TreeKey<'_>, value: Bytes, payload: &Payload<'_>) -> u32 {
        self.bytes += value.len();
        self.large.push(value);
        self.append(RecordKind::Large, key, payload, Some(self.large.len() as u32 - 1))
    }

    /// Lets go of the block that a record's value is, since the record gets another one.
    fn drop_large(&mut self, offset: u32) {
        let head = self.arena.at(offset).header;
        if head.kind() == RecordKind::Large {
            self.bytes -= std::mem::take(&mut self.large[head.value.get() as usize]).len();
        }
    }

    /// The newest write of a key, if it is here.
    pub fn get(&self, key: TreeKey<'_>, hash: u64) -> Option<Record<'_>> {
        let (_, offset) = self.index.find(self.index.tag(hash), |offset| self.arena.at(offset).key() == key)?;
        Some(self.record_at(offset))
    }

    /// Begins a search: the index will be at hand when [`Memtable::hint`] asks it. `hash` is the key's, as below.
    pub fn prefetch_slot(&self, hash: u64) {
        self.index.prefetch(self.index.tag(hash));
    }

    /// Goes on: the record will be at hand when [`Memtable::get_hinted`] reads it.
    pub fn probe(&self, hash: u64) -> Probe {
        let tag = self.index.tag(hash);
        let offset = self.index.find(tag, |_| true).map_or(0, |(_, offset)| offset);
        if offset != 0 {
            self.arena.prefetch(offset);
        }
        Probe { tag, offset }
    }

    /// [`Memtable::get`] after these two steps.
    pub fn get_probed(&self, key: TreeKey<'_>, probe: Probe) -> Option<Record<'_>> {
        if probe.offset == 0 {
            return None;
        }
        if self.arena.at(probe.offset).key() == key {
            return Some(self.record_at(probe.offset));
        }
        let (_, offset) = self.index.find(probe.tag, |offset| self.arena.at(offset).key() == key)?;
        Some(self.record_at(offset))
    }

    fn record_at(&self, offset: u32) -> Record<'_> {
        let stored = self.arena.at(offset);
        let value = match stored.header.kind() {
            RecordKind::Value => Some(stored.value()),
            RecordKind::Large => self.large.get(stored.header.value.get() as usize).map(|value| &value[..]),
            RecordKind::Tombstone | RecordKind::Superseded => None,
        };
        Record { version: stored.header.version.get(), value, expiry_ms: stored.expiry_ms() }
    }

    /// Frees it in slices: its memory goes to the pool. `used_bytes` are what other memtables hold.
    pub async fn free(self, used_bytes: usize) {
        let mut budget = YieldBudget::default();
        let (chunks, pool) = self.arena.into_chunks();
        // The index first: it is the largest piece.
        for pages in [self.index.into_pages()].into_iter().chain(chunks) {
            pool.recycle(pages, used_bytes, &mut budget).await;
        }
        for value in self.large {
            budget.consume(value.len()).await;
            drop(value);
        }
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }
    /// Number of keys.
    pub fn entries(&self) -> usize {
        self.entries
    }
    /// Memory it holds: records, also those that newer ones replaced, values, and what each entry costs.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
    /// The highest version written.
    pub fn version_max(&self) -> u64 {
        self.version_max
    }
}

#[cfg(test)]
mod tests;
