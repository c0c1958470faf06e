//! The memtable: the unflushed writes of one tree, as a hash index over an arena of records.
//!
//! Point reads and writes are several times faster than with an ordered map. The keys are sorted only when a flush or a
//! scan needs their order. The memtable keeps only the newest version of each key, and overwrites a record in place
//! if the new value fits.

mod arena;
pub(crate) mod concurrent;
mod excerpt;
mod index;
mod iter;
mod key_order;
mod keyspace_bytes;
mod sort_prefix;

pub(crate) use excerpt::Excerpt;
pub(crate) use iter::MemtableIter;
pub(crate) use key_order::MemtableCursor;

use crate::key::{NEVER_MS, Record, TreeKey};
use crate::throttle::yield_budget::YieldBudget;
use arena::{Arena, Payload, RecordKind, record_bytes};
use bytes::Bytes;
use index::HashIndex;
use key_order::KeyOrder;
use keyspace_bytes::{KeyspaceBytes, footprint};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

/// Average index memory per entry, in bytes. A slot has 8 bytes, and the index is 25% to 50% full.
const ENTRY_OVERHEAD_BYTES: usize = 24;
/// A value of at least this size is stored outside the arena, so that a reply can share it.
pub(crate) const LARGE_VALUE_BYTES: usize = 16 << 10;
/// A value of at least this size keeps a reference to the buffer in which it arrived. A smaller value is copied, so
/// that it does not keep its whole message alive.
const UNCOPIED_VALUE_BYTES: usize = 64 << 10;

/// Intermediate result of a pipelined lookup: the index has been searched, but no key has been compared.
#[derive(Clone, Copy, Debug, Default)]
pub struct Probe {
    tag: u32,
    /// Offset of the first record with this tag, or 0 if there is none.
    offset: u32,
}

/// A value that may be a slice of `buffer`. The memtable takes a reference to the buffer only for a large value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BorrowedValue<'v> {
    pub bytes: &'v [u8],
    pub buffer: &'v Bytes,
}

impl BorrowedValue<'_> {
    /// Shares the buffer if the value lies in it, and copies the value otherwise.
    fn to_bytes(self) -> Bytes {
        match self.bytes.len() >= UNCOPIED_VALUE_BYTES && self.buffer.as_ptr_range().contains(&self.bytes.as_ptr()) {
            true => self.buffer.slice_ref(self.bytes),
            false => Bytes::copy_from_slice(self.bytes),
        }
    }
}

/// The writes of one tree that are not yet in a table.
#[derive(Clone, Debug, Default)]
pub struct Memtable {
    arena: Arena,
    index: HashIndex,
    /// Large values, which are stored outside the arena.
    large: Vec<Bytes>,
    bytes: usize,
    entries: usize,
    version_max: u64,
    /// Sorted by keyspace.
    keyspaces: Vec<KeyspaceBytes>,
    /// Record offsets in key order, computed by the first iterator.
    sorted: OnceCell<Rc<Vec<u32>>>,
    /// The key order for scan pages, which also exists while the memtable receives writes.
    order: RefCell<KeyOrder>,
}

impl Memtable {
    /// Creates an empty memtable. `seed` is the store's secret for the hash index.
    pub fn new(seed: u64) -> Memtable {
        Memtable { index: HashIndex::new(seed), ..Memtable::default() }
    }

    /// Like [`Memtable::new`], with an index sized for `keys` entries, which saves the work of growing it.
    pub fn with_capacity(seed: u64, keys: usize) -> Memtable {
        let mut memtable = Memtable::new(seed);
        memtable.index.reserve(keys);
        memtable
    }

    /// Writes a value without expiry, or a tombstone. See [`Memtable::write_with_expiry`].
    pub fn write(&mut self, version: u64, key: TreeKey<'_>, value: Option<Bytes>) -> isize {
        self.write_with_expiry(version, key, value, NEVER_MS)
    }

    /// Writes a value that expires at log time `expiry_ms`, or a tombstone if `value` is `None`. Tombstones do not
    /// expire.
    ///
    /// Returns the change of [`Memtable::bytes`], which is negative if a large value was released.
    pub fn write_with_expiry(&mut self, version: u64, key: TreeKey<'_>, value: Option<Bytes>, expiry_ms: u64) -> isize {
        let value = value.as_ref().map(|buffer| BorrowedValue { bytes: buffer, buffer });
        self.write_borrowed(version, key, key_hash(key.0, key.1), value, expiry_ms)
    }

    /// Like [`Memtable::write_with_expiry`], for a borrowed value and a precomputed key hash.
    pub(crate) fn write_borrowed(
        &mut self,
        version: u64,
        key: TreeKey<'_>,
        hash: u64,
        value: Option<BorrowedValue<'_>>,
        expiry_ms: u64,
    ) -> isize {
        assert!(self.sorted.get().is_none(), "a memtable must not be written after it was sorted");
        let before = self.bytes;
        let tag = self.index.tag(hash);
        let found = self.index.find(tag, |offset| self.arena.at(offset).key() == key);
        let old = found.map(|(_, offset)| footprint(key.1, self.record_at(offset)));
        if let Some((_, offset)) = found {
            self.drop_large(offset);
        }
        // A tombstone or a small value overwrites the key's record if it fits. Any other write appends a record.
        let fits = |value: &BorrowedValue<'_>| value.bytes.len() < LARGE_VALUE_BYTES;
        let small = value.filter(fits);
        let kind = if value.is_some() { RecordKind::Value } else { RecordKind::Tombstone };
        let expiry_ms = if value.is_some() { expiry_ms } else { NEVER_MS };
        let new = footprint(key.1, Record { version, value: value.map(|value| value.bytes), expiry_ms });
        self.keyspace_mut(key.0).replace(old, new, version);
        let payload = Payload { version, value: small.map_or(&[], |value| value.bytes), expiry_ms };
        match found {
            Some((_, offset))
                if small.is_some() == value.is_some() && payload.encoded_bytes() <= self.value_capacity(offset) =>
            {
                self.arena.overwrite(offset, kind, &payload);
            }
            _ => {
                let offset = match &value {
                    Some(value) if !fits(value) => self.append_large(key, value.to_bytes(), &payload),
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

    /// Returns the size of `keyspace`, if the memtable has a record of it.
    pub(crate) fn keyspace_bytes(&self, keyspace: KeyspaceId) -> Option<KeyspaceBytes> {
        self.keyspaces.binary_search_by_key(&keyspace, |it| it.keyspace).ok().map(|at| self.keyspaces[at])
    }

    /// Returns each keyspace with the bytes of its keys and values that remain at `now_ms`.
    pub(crate) fn keyspace_sizes(&self, now_ms: u64) -> impl Iterator<Item = (KeyspaceId, u64)> {
        self.keyspaces.iter().map(move |it| (it.keyspace, it.live_at(now_ms).0))
    }

    #[inline]
    fn keyspace_mut(&mut self, keyspace: KeyspaceId) -> &mut KeyspaceBytes {
        let found = self.keyspaces.binary_search_by_key(&keyspace, |it| it.keyspace);
        let at = found.inspect_err(|&at| self.keyspaces.insert(at, KeyspaceBytes::new(keyspace)));
        &mut self.keyspaces[at.unwrap_or_else(|at| at)]
    }

    fn value_capacity(&self, offset: u32) -> usize {
        self.arena.at(offset).header.capacity.get() as usize
    }

    fn append(&mut self, kind: RecordKind, key: TreeKey<'_>, payload: &Payload<'_>, large_index: Option<u32>) -> u32 {
        self.bytes += record_bytes(key.1.len(), payload.encoded_bytes());
        self.arena.push(kind, key, payload, large_index)
    }

    /// Appends a record whose value is stored outside the arena.
    fn append_large(&mut self, key: TreeKey<'_>, value: Bytes, payload: &Payload<'_>) -> u32 {
        self.bytes += value.len();
        self.large.push(value);
        self.append(RecordKind::Large, key, payload, Some(self.large.len() as u32 - 1))
    }

    /// Releases the large value, if any, of a record that is about to be replaced.
    fn drop_large(&mut self, offset: u32) {
        let header = self.arena.at(offset).header;
        if header.kind() == RecordKind::Large {
            self.bytes -= std::mem::take(&mut self.large[header.value.get() as usize]).len();
        }
    }

    /// Returns the record of `key`, which may be a tombstone. `hash` is the key's hash.
    pub fn get(&self, key: TreeKey<'_>, hash: u64) -> Option<Record<'_>> {
        let (_, offset) = self.index.find(self.index.tag(hash), |offset| self.arena.at(offset).key() == key)?;
        Some(self.record_at(offset))
    }

    /// First step of a pipelined lookup: prefetches the index slot that [`Memtable::probe`] reads.
    pub fn prefetch_slot(&self, hash: u64) {
        self.index.prefetch(self.index.tag(hash));
    }

    /// Second step of a pipelined lookup: searches the index and prefetches the record that [`Memtable::get_probed`]
    /// reads.
    pub fn probe(&self, hash: u64) -> Probe {
        let tag = self.index.tag(hash);
        let offset = self.index.find(tag, |_| true).map_or(0, |(_, offset)| offset);
        if offset != 0 {
            self.arena.prefetch(offset);
        }
        Probe { tag, offset }
    }

    /// Last step of a pipelined lookup. The result equals that of [`Memtable::get`].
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

    /// Frees the memory, yielding regularly.
    pub async fn free(self) {
        let mut budget = YieldBudget::default();
        for pages in [self.index.into_pages()].into_iter().chain(self.arena.into_chunks()) {
            drop(pages);
            budget.yield_now().await;
        }
        for value in self.large {
            budget.consume(value.len()).await;
            drop(value);
        }
    }

    /// Iterates over a random sample of the keys, in a random order. A small memtable yields all its keys.
    pub(crate) fn sample_keys(&self) -> impl Iterator<Item = TreeKey<'_>> {
        self.index.sample().map(|offset| self.arena.at(offset).key())
    }

    /// Whether the memtable has no records.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }
    /// Returns the number of distinct keys.
    pub fn entries(&self) -> usize {
        self.entries
    }
    /// Returns the memory used, in bytes: records (superseded ones included), large values and index overhead.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
    /// Returns the highest version written.
    pub fn version_max(&self) -> u64 {
        self.version_max
    }
}

#[cfg(test)]
mod tests;
