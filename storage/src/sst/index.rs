//! The sparse index: one fixed-size entry per block, searched where it is mapped (FORMAT.md §2.2).

pub(super) mod interpolation;
pub(super) mod keyspace_prefixes;
pub(super) mod paged;
pub(super) mod rebuild;

use crate::key::TreeKey;
use crate::sst::index::interpolation::InterpolationTable;
use crate::sst::index::keyspace_prefixes::SearchAids;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// So many prefixes are not searched but counted through: nobody can guess where a search turns.
const LINEAR_SEARCH_MAX: usize = 8;

/// Bytes of a block's prefix in the index.
pub(super) const PREFIX_BYTES: usize = size_of::<U64>();
/// Bytes of its entry.
pub(super) const ENTRY_BYTES: usize = size_of::<IndexEntry>();
/// Bytes of a block in the index: its prefix and its entry.
pub const INDEX_ENTRY_BYTES: usize = PREFIX_BYTES + ENTRY_BYTES;

/// One block and the separator before it.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct IndexEntry {
    block_offset: U64,
    block_bytes: U32,
    keyspace: U32,
    key_start: U32,
    key_bytes: U16,
    zero: U16,
}

impl IndexEntry {
    fn handle(&self, number: usize) -> BlockHandle {
        BlockHandle { number, offset: self.block_offset.get(), bytes: self.block_bytes.get() }
    }
}

const _: () = assert!(size_of::<IndexEntry>() == 24);
const _: () = assert!(std::mem::offset_of!(IndexEntry, key_start) == 16);

/// Where a block stands in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHandle {
    /// Its number in the table, from 0.
    pub number: usize,
    /// Where it starts.
    pub offset: u64,
    /// Its length, trailer included.
    pub bytes: u32,
}

impl BlockHandle {
    /// Where it ends.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.bytes)
    }
}

/// The 8 bytes behind the first `skip` as a number that compares as the keys do, up to equality, when they share what is skipped.
#[inline]
pub(crate) fn prefix(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    match (rest.first_chunk::<8>(), key.last_chunk::<8>()) {
        (Some(first), _) => u64::from_be_bytes(*first),
        // Those in front pushed out: bytes that are copied to be read at once are waited for.
        (None, Some(last)) if !rest.is_empty() => u64::from_be_bytes(*last) << (u64::BITS as usize - 8 * rest.len()),
        _ => {
            rest.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)).unbounded_shl(64 - 8 * rest.len() as u32)
        }
    }
}

/// How many leading bytes all keys from `least` to `greatest` share: none when there are several keyspaces.
pub fn shared_prefix_len(smallest: TreeKey<'_>, largest: TreeKey<'_>) -> u16 {
    if smallest.0 != largest.0 {
        return 0;
    }
    let shared = smallest.1.iter().zip(largest.1).take_while(|(a, b)| a == b).count();
    u16::try_from(shared).expect("keys are limited to 65,535 bytes")
}

/// The shortest prefix of `first` that is greater than `before`.
fn separator<'k>(before: Option<TreeKey<'_>>, first: TreeKey<'k>) -> TreeKey<'k> {
    match before {
        Some((keyspace, key)) if keyspace == first.0 => {
            let common = key.iter().zip(first.1).take_while(|(a, b)| a == b).count();
            (first.0, &first.1[..(common + 1).min(first.1.len())])
        }
        _ => (first.0, &[]),
    }
}

/// Collects the index while blocks are made.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    entries: Vec<IndexEntry>,
    keys: Vec<u8>,
}

impl IndexBuilder {
    /// Adds a block; `before` is the last key of the block before it, `first` its own first.
    pub fn add(&mut self, before: Option<TreeKey<'_>>, first: TreeKey<'_>, offset: u64, bytes: usize) {
        let (keyspace, key) = separator(before, first);
        self.entries.push(IndexEntry {
            block_offset: U64::new(offset),
            block_bytes: U32::new(u32::try_from(bytes).expect("a block is below 17 MiB")),
            keyspace: U32::new(keyspace.0),
            key_start: U32::new(u32::try_from(self.keys.len()).expect("separators of one table are below 4 GiB")),
            key_bytes: U16::new(u16::try_from(key.len()).expect("keys are limited to 65,535 bytes")),
            zero: U16::new(0),
        });
        self.keys.extend_from_slice(key);
    }

    /// Number of blocks.
    pub fn blocks(&self) -> usize {
        self.entries.len()
    }

    /// Appends the section; all keys of the table share `skip` bytes, which separators are kept without.
    pub fn finish(self, skip: u16, out: &mut Vec<u8>) {
        let skip = usize::from(skip);
        let (mut entries, mut keys) = (self.entries, Vec::with_capacity(self.keys.len()));
        let mut prefixes = Vec::with_capacity(entries.len());
        for entry in &mut entries {
            let start = entry.key_start.get() as usize;
            let key = &self.keys[start..start + usize::from(entry.key_bytes.get())];
            // The first separator is empty.
            let kept = key.get(skip..).unwrap_or_default();
            prefixes.push(U64::new(prefix(kept, 0)));
            entry.key_start = U32::new(keys.len() as u32);
            entry.key_bytes = U16::new(kept.len() as u16);
            keys.extend_from_slice(kept);
        }
        out.extend_from_slice(prefixes.as_bytes());
        out.extend_from_slice(entries.as_bytes());
        out.extend_from_slice(&keys);
    }
}

/// An index in place. Cheap to make over a section that [`Index::verify`] accepted.
#[derive(Clone, Copy, Debug)]
pub struct Index<'m> {
    /// Side by side, so that a search stays in few cache lines.
    prefixes: &'m [U64],
    entries: &'m [IndexEntry],
    keys: &'m [u8],
    shared_prefix_bytes: usize,
    aids: Option<&'m SearchAids>,
}

impl<'m> Index<'m> {
    /// The index of `blocks` entries in `section`, all of whose keys share `skip` bytes; none when it cannot hold them.
    #[inline]
    pub fn new(section: &'m [u8], blocks: usize, skip: u16) -> Option<Index<'m>> {
        let (prefixes, rest) = section.split_at_checked(blocks.checked_mul(size_of::<U64>())?)?;
        let (entries, keys) = rest.split_at_checked(blocks.checked_mul(size_of::<IndexEntry>())?)?;
        Some(Index {
            prefixes: <[U64]>::ref_from_bytes(prefixes).ok()?,
            entries: <[IndexEntry]>::ref_from_bytes(entries).ok()?,
            keys,
            shared_prefix_bytes: usize::from(skip),
            aids: None,
        })
    }

    /// The same, searched with its guides.
    #[inline]
    pub(crate) fn with_aids(self, aids: &'m SearchAids) -> Index<'m> {
        Index { aids: Some(aids), ..self }
    }

    /// The first bytes of all separators, as numbers: in order where these are of one keyspace.
    pub(super) fn prefixes(&self) -> &'m [U64] {
        self.prefixes
    }

    /// The blocks whose separators are of one keyspace, for each.
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = Range<usize>> {
        let mut end = 0;
        self.entries.chunk_by(|a, b| a.keyspace == b.keyspace).map(move |entries| {
            let start = end;
            end += entries.len();
            start..end
        })
    }

    /// The keyspace of all separators; none when there are several, or less than two separators.
    pub(super) fn keyspace(&self) -> Option<KeyspaceId> {
        match self.entries {
            [first, .., last] if first.keyspace == last.keyspace => Some(KeyspaceId(first.keyspace.get())),
            _ => None,
        }
    }

    /// The first bytes of the separator before a block, as a number.
    pub(super) fn prefix(&self, number: usize) -> Option<u64> {
        self.prefixes.get(number).map(|prefix| prefix.get())
    }

    /// Whether every separator lies inside and ascends, and every block lies below `blocks_end`, in order.
    pub fn verify(&self, blocks_end: u64) -> bool {
        let (mut end, mut before) = (0, None);
        for (number, (entry, first)) in self.entries.iter().zip(self.prefixes).enumerate() {
            let (Some(handle), Some(key)) = (self.handle(number), self.key_of(entry)) else { return false };
            let in_order = before.is_none_or(|before| before < key);
            let is_valid = handle.offset >= end && handle.bytes > 0 && prefix(key.1, 0) == first.get();
            if !in_order
                || !is_valid
                || handle.offset.checked_add(u64::from(handle.bytes)).is_none_or(|e| e > blocks_end)
            {
                return false;
            }
            (end, before) = (handle.end(), Some(key));
        }
        !self.entries.is_empty()
    }

    /// Number of blocks.
    pub fn blocks(&self) -> usize {
        self.entries.len()
    }

    /// Where block `number` stands.
    pub fn handle(&self, number: usize) -> Option<BlockHandle> {
        self.entries.get(number).map(|entry| entry.handle(number))
    }

    /// Asks for the memory that tells it.
    pub(crate) fn prefetch_handle(&self, number: usize) {
        prefetch(self.entries.get(number));
    }

    /// The number of the first block that ends behind `offset`.
    pub fn first_block_after(&self, offset: u64) -> usize {
        self.entries.partition_point(|entry| {
            entry.block_offset.get().saturating_add(u64::from(entry.block_bytes.get())) <= offset
        })
    }

    /// The separator before block `number`, without what all keys share.
    pub fn separator(&self, number: usize) -> Option<TreeKey<'m>> {
        self.key_of(self.entries.get(number)?)
    }

    fn key_of(&self, entry: &IndexEntry) -> Option<TreeKey<'m>> {
        let start = entry.key_start.get() as usize;
        let key = self.keys.get(start..start.checked_add(usize::from(entry.key_bytes.get()))?)?;
        Some((KeyspaceId(entry.keyspace.get()), key))
    }

    /// A search for the block that [`Index::find`] finds, by the first bytes that decide; none when they cannot.
    #[inline]
    pub(crate) fn seek(&self, key: TreeKey<'_>) -> Option<Seek<'m>> {
        let [first, .., last] = self.entries else { return None };
        if first.keyspace != last.keyspace {
            return self.aids?.seek(key);
        }
        // The last block may go on into another keyspace than it begins with.
        (first.keyspace.get() == key.0.0).then(|| {
            let target = prefix(key.1, self.shared_prefix_bytes);
            Seek::new(self.prefixes, self.aids.map(|aids| &aids.interpolation), target, 0)
        })
    }

    /// The number of the block that holds `key` if any does: the last one whose separator is not greater. `key` lies between the
    /// table's least and greatest.
    #[inline]
    pub fn find(&self, key: TreeKey<'_>) -> Option<usize> {
        let rest = key.1.get(self.shared_prefix_bytes..).unwrap_or_default();
        let Some(mut seek) = self.seek(key) else {
            let before = |entry: &IndexEntry| self.key_of(entry).is_none_or(|separator| separator <= (key.0, rest));
            // The first separator is less than every key of the table.
            let after = self.entries.get(1..).map_or(0, |entries| entries.partition_point(before));
            return (!self.entries.is_empty()).then_some(after);
        };
        seek.narrow();
        let at = seek.last_at_most();
        if seek.prefixes[at].get() != seek.target {
            return Some(seek.first_block + at);
        }
        // Separators that begin like the key: the rest decides.
        let same = seek.first_block + seek.prefixes[..=at].partition_point(|prefix| prefix.get() < seek.target);
        let before = |entry: &IndexEntry| self.key_of(entry).is_none_or(|separator| separator <= (key.0, rest));
        (same + self.entries[same..=seek.first_block + at].partition_point(before)).checked_sub(1)
    }
}

/// A search for a key that others go along with: each step is made in all before the next one, so that what they wait for comes
/// together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seek<'m> {
    prefixes: &'m [U64],
    interpolation: Option<&'m InterpolationTable>,
    /// Number of the block that the first prefix belongs to.
    first_block: usize,
    target: u64,
    /// The guide's step; then where the search begins.
    at: usize,
    /// Among how many.
    len: usize,
}

impl<'m> Seek<'m> {
    /// Among these prefixes, the first of which belongs to block `first`.
    #[inline]
    pub(super) fn new(
        prefixes: &'m [U64],
        interpolation: Option<&'m InterpolationTable>,
        target: u64,
        first_block: usize,
    ) -> Seek<'m> {
        let bucket = interpolation.map_or(0, |interpolation| interpolation.prefetch_bucket(target));
        Seek { prefixes, interpolation, first_block, target, at: bucket, len: 0 }
    }

    /// Learns where to look, and asks for the memory there.
    #[inline]
    pub(crate) fn narrow(&mut self) {
        let count = self.prefixes.len();
        let (from, to) =
            self.interpolation.map_or((0, count), |interpolation| interpolation.search_range(self.at, count));
        (self.at, self.len) = (from, to.min(count).saturating_sub(from));
        prefetch(self.prefixes.get(from));
        prefetch(self.prefixes.get(from + LINEAR_SEARCH_MAX - 1));
    }

    /// The last prefix that is not above what is wanted; the first when all are.
    #[inline]
    fn last_at_most(&self) -> usize {
        let here = &self.prefixes[self.at..];
        let below = match here.first_chunk::<LINEAR_SEARCH_MAX>() {
            // Those behind the ones in question are all above.
            Some(few) if self.len <= LINEAR_SEARCH_MAX => count_at_most(few, self.target).saturating_sub(1),
            _ => last_at_most(&here[..self.len], self.target),
        };
        self.at + below
    }

    /// The block it comes to; none when whole keys must decide.
    #[inline]
    pub(crate) fn block_number(&self) -> Option<usize> {
        let at = self.last_at_most();
        self.prefixes.get(at).filter(|prefix| prefix.get() != self.target).map(|_| self.first_block + at)
    }
}

/// Of prefixes as they stand in the section: which is the last one that is not above `wanted` (the first when all are), and whether it
/// is that number; none when they are no prefixes.
pub(super) fn search_prefix_page(prefixes: &[u8], target: u64) -> Option<(usize, bool)> {
    let prefixes = <[U64]>::ref_from_bytes(prefixes).ok()?;
    let at = last_at_most(prefixes, target);
    prefixes.get(at).map(|prefix| (at, prefix.get() == target))
}

/// What entry `at` says of block `number`, of entries as they stand in the section; none when it is not there. `alike`: its prefix is
/// that of a key which has so many bytes behind what all share; then none, too, unless the separator is surely not above that key.
pub(super) fn handle_in_page(
    entries: &[u8],
    at: usize,
    number: usize,
    tie_key_bytes: Option<usize>,
) -> Option<BlockHandle> {
    let entry = <[IndexEntry]>::ref_from_bytes(entries).ok()?.get(at)?;
    // All of it stands in the prefix then, so the key begins with it.
    let is_up_to = |bytes: usize| usize::from(entry.key_bytes.get()) <= bytes.min(PREFIX_BYTES);
    tie_key_bytes.is_none_or(is_up_to).then(|| entry.handle(number))
}

/// How many of these numbers are not above `wanted`.
#[inline]
fn count_at_most(prefixes: &[U64; LINEAR_SEARCH_MAX], target: u64) -> usize {
    prefixes.iter().map(|prefix| usize::from(prefix.get() <= target)).sum()
}

/// The last of these numbers, in order, that is not above `wanted`; the first when all are.
#[inline]
fn last_at_most(prefixes: &[U64], target: u64) -> usize {
    let (mut at, mut left) = (0, prefixes.len());
    // Without a branch on what is compared: nobody can guess it, and searches of several keys overlap.
    while left > 1 {
        let half = left / 2;
        at = if prefixes[at + half].get() <= target { at + half } else { at };
        left -= half;
    }
    at
}

#[cfg(test)]
mod tests;
