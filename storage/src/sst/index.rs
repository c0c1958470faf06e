//! Sparse SSTable index, with fixed-size entries (`FORMAT.md` §2.2).
//!
//! Each block has a *separator*: a short key that is greater than all keys of the previous block, and not greater than
//! the block's first key. A key can only be in the last block whose separator is not greater than that key. The section
//! is searched in place, and has three arrays:
//!
//! ```text
//! prefixes | entries | separator bytes
//! ```
//!
//! A *prefix* is the first 8 bytes of a separator as an integer, after the bytes that all keys of the table share. A
//! search compares prefixes, and reads whole separators only to break a tie.
//!
//! A *grouped* index has a prefix and an entry only for every 32nd block, and a [`group`] record for the others. It
//! takes a quarter of the memory, and a search takes about 0.1 µs longer.

mod builder;
mod group;
pub(super) mod interpolation;
pub(super) mod keyspace_prefixes;
pub(super) mod paged;
pub(super) mod rebuild;

pub use builder::IndexBuilder;
pub use group::{Head, OwnedKey};

use crate::key::{TreeKey, common_prefix_len};
use crate::sst::footer::Footer;
use crate::sst::index::group::{GROUP_BLOCKS, Group};
use crate::sst::index::interpolation::InterpolationTable;
use crate::sst::index::keyspace_prefixes::SearchAids;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::prefetch::prefetch;
use std::borrow::Cow;
use std::ops::Range;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Up to this many prefixes are counted linearly and without branches, instead of by binary search.
const LINEAR_SEARCH_MAX: usize = 8;

/// Number of blocks whose index entries are encoded, verified or analyzed without a chance to yield.
pub(super) const STEP_BLOCKS: usize = 1024;
const _: () = assert!(STEP_BLOCKS.is_multiple_of(GROUP_BLOCKS));

/// Size of one prefix in bytes.
pub(super) const PREFIX_BYTES: usize = size_of::<U64>();
/// Size of one [`IndexEntry`] in bytes.
pub(super) const ENTRY_BYTES: usize = size_of::<IndexEntry>();

/// Whether an index has an entry for each block, or for each group of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexLayout {
    /// The layout of table versions 2 to 4, which is the fastest to search.
    Flat,
    /// The layout of table version 5.
    Grouped,
}

impl IndexLayout {
    /// Returns the number of entries for `blocks` blocks.
    #[inline]
    pub fn entries(self, blocks: usize) -> usize {
        match self {
            IndexLayout::Flat => blocks,
            IndexLayout::Grouped => blocks.div_ceil(GROUP_BLOCKS),
        }
    }
}

/// On-disk index entry, which locates one block and its separator.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct IndexEntry {
    block_offset: U64,
    /// In a grouped index, the size of the group's record, which follows the separator.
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

    /// Returns the place of the separator and the record in the key area of a grouped index.
    #[inline]
    fn group_range(&self) -> Range<usize> {
        let start = self.key_start.get() as usize;
        start..start + usize::from(self.key_bytes.get()) + self.block_bytes.get() as usize
    }

    /// Returns group `number` of a table with `blocks` blocks, from the `bytes` at [`IndexEntry::group_range`].
    #[inline]
    fn group<'m>(&self, number: usize, blocks: usize, bytes: &'m [u8]) -> Option<Group<'m>> {
        let (key, record) = bytes.split_at_checked(usize::from(self.key_bytes.get()))?;
        let members = blocks.checked_sub(number * GROUP_BLOCKS)?.min(GROUP_BLOCKS);
        Group::new(self.block_offset.get(), (KeyspaceId(self.keyspace.get()), key), members, record)
    }
}

const _: () = assert!(size_of::<IndexEntry>() == 24);
const _: () = assert!(std::mem::offset_of!(IndexEntry, key_start) == 16);

/// Location of a block in its table file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHandle {
    /// Block number within the table, starting at 0.
    pub number: usize,
    /// File offset of the block.
    pub offset: u64,
    /// Stored length in bytes, including the trailer.
    pub bytes: u32,
}

impl BlockHandle {
    /// Returns the location of block `number`, which belongs to `group`.
    #[inline]
    fn in_group(group: &Group<'_>, number: usize) -> Option<BlockHandle> {
        let Range { start, end } = group.range(number % GROUP_BLOCKS)?;
        Some(BlockHandle { number, offset: start, bytes: u32::try_from(end.checked_sub(start)?).ok()? })
    }

    /// Returns the file offset just past the block.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.bytes)
    }
}

/// Returns the 8 bytes of `key` after the first `skip` as a big-endian integer, padded with zeros.
///
/// For keys that share the skipped bytes, different integers are ordered like the keys. Equal integers decide nothing.
#[inline]
pub(crate) fn prefix(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    match (rest.first_chunk::<8>(), key.last_chunk::<8>()) {
        (Some(first), _) => u64::from_be_bytes(*first),
        // Load the last 8 bytes and shift out the skipped ones. Copying to a padded buffer would stall store
        // forwarding.
        (None, Some(last)) if !rest.is_empty() => u64::from_be_bytes(*last) << (u64::BITS as usize - 8 * rest.len()),
        _ => {
            rest.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)).unbounded_shl(64 - 8 * rest.len() as u32)
        }
    }
}

/// Returns the length of the prefix shared by all keys from `smallest` to `largest`, or 0 if their keyspaces differ.
pub fn shared_prefix_len(smallest: TreeKey<'_>, largest: TreeKey<'_>) -> u16 {
    if smallest.0 != largest.0 {
        return 0;
    }
    let shared = common_prefix_len(smallest.1, largest.1);
    u16::try_from(shared).expect("keys are limited to 65,535 bytes")
}

/// A separator, which is borrowed if the index holds it whole.
type Separator<'m> = (KeyspaceId, Cow<'m, [u8]>);

/// A zero-copy view of an index section. It is cheap to create. Run [`Index::verify`] once before trusting results.
#[derive(Clone, Copy, Debug)]
pub struct Index<'m> {
    /// The prefixes have their own array, so that a search touches few cache lines.
    /// They are sorted within each keyspace.
    prefixes: &'m [U64],
    entries: &'m [IndexEntry],
    keys: &'m [u8],
    layout: IndexLayout,
    blocks: usize,
    shared_prefix_bytes: usize,
    aids: Option<&'m SearchAids>,
}

impl<'m> Index<'m> {
    /// Creates a view of `section`, or returns `None` if the section is too short for `blocks` blocks.
    ///
    /// `skip` is the length of the prefix that all keys of the table share.
    #[inline]
    pub fn new(section: &'m [u8], layout: IndexLayout, blocks: usize, skip: u16) -> Option<Index<'m>> {
        let count = layout.entries(blocks);
        let (prefixes, rest) = <[U64]>::ref_from_prefix_with_elems(section, count).ok()?;
        let (entries, keys) = <[IndexEntry]>::ref_from_prefix_with_elems(rest, count).ok()?;
        Some(Index { prefixes, entries, keys, layout, blocks, shared_prefix_bytes: usize::from(skip), aids: None })
    }

    /// Like [`Index::new`], for the section that `footer` describes.
    #[inline]
    pub fn of(section: &'m [u8], footer: &Footer) -> Option<Index<'m>> {
        Index::new(section, footer.index_layout(), footer.blocks as usize, footer.shared_prefix_bytes)
    }

    /// Attaches the in-memory structures that speed up searches. `aids` must have been built from this index.
    #[inline]
    pub(crate) fn with_aids(self, aids: &'m SearchAids) -> Index<'m> {
        Index { aids: Some(aids), ..self }
    }

    /// Returns the range of entries for each keyspace that has any.
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = Range<usize>> {
        let starting_at = |start: usize| {
            let keyspace = self.entries.get(start)?.keyspace;
            Some(start..start + self.entries[start..].partition_point(|entry| entry.keyspace <= keyspace))
        };
        std::iter::successors(starting_at(0), move |previous| starting_at(previous.end))
    }

    /// Returns the numbers of the blocks that begin in `keyspace`.
    pub(crate) fn blocks_of(&self, keyspace: KeyspaceId) -> Range<usize> {
        let first = self.partition_point(|number| self.keyspace_of(number) < Some(keyspace));
        first..self.partition_point(|number| self.keyspace_of(number) <= Some(keyspace))
    }

    /// Returns the number of the first block that is not `is_before`.
    fn partition_point(&self, is_before: impl Fn(usize) -> bool) -> usize {
        let mut candidates = 0..self.blocks;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            candidates = if is_before(middle) { middle + 1..candidates.end } else { candidates.start..middle };
        }
        candidates.start
    }

    /// Returns the keyspace in which block `number` begins.
    pub(crate) fn keyspace_of(&self, number: usize) -> Option<KeyspaceId> {
        Some(self.separator(number)?.0)
    }

    /// Returns the keyspace of all entries, or `None` if there are several keyspaces or fewer than 2 blocks.
    pub(super) fn keyspace(&self) -> Option<KeyspaceId> {
        let keyspace = self.entries.first()?.keyspace;
        (self.blocks > 1 && keyspace == self.entries.last()?.keyspace).then_some(KeyspaceId(keyspace.get()))
    }

    /// Returns whether the index is well-formed.
    ///
    /// The index must not be empty. Separators must be in bounds, strictly ascending, and consistent with their
    /// prefixes. Blocks must be nonempty, in file order without overlap, and end at or before `blocks_end`.
    pub fn verify(&self, blocks_end: u64) -> bool {
        self.verify_blocks(0..self.blocks(), blocks_end)
    }

    /// Does the part of [`Index::verify`] that concerns the blocks `numbers`, including their order after the others.
    pub(super) fn verify_blocks(&self, numbers: Range<usize>, blocks_end: u64) -> bool {
        let mut end = 0;
        let mut before: Option<Separator<'m>> = None;
        let entries = self.layout.entries(numbers.start).saturating_sub(1)..self.layout.entries(numbers.end);
        for at in entries.take_while(|&at| at < self.entries.len()) {
            let (Some(first), Some((blocks, last))) = (self.entry_key(at), self.verify_entry(at)) else { return false };
            let in_order = before.is_none_or(|(keyspace, key)| (keyspace, &*key) < first) && blocks.start >= end;
            if !in_order || blocks.end > blocks_end || prefix(first.1, 0) != self.prefixes[at].get() {
                return false;
            }
            end = blocks.end;
            before = Some(last);
        }
        !self.entries.is_empty()
    }

    /// Returns the file range of the blocks of entry `at` and their last separator, if they are well-formed.
    fn verify_entry(&self, at: usize) -> Option<(Range<u64>, Separator<'m>)> {
        let entry = &self.entries[at];
        let offset = entry.block_offset.get();
        if self.layout == IndexLayout::Flat {
            let end = offset.checked_add(entry.block_bytes.get().into()).filter(|&end| end > offset)?;
            let (keyspace, key) = self.key_of(entry)?;
            return Some((offset..end, (keyspace, key.into())));
        }
        let (keyspace, key) = self.group(at)?.verify(self.shared_prefix_bytes)?;
        let last = self.handle(self.blocks.min((at + 1) * GROUP_BLOCKS) - 1)?;
        Some((offset..last.end(), (keyspace, key.into())))
    }

    /// Returns the number of blocks.
    pub fn blocks(&self) -> usize {
        self.blocks
    }

    #[inline]
    fn group(&self, at: usize) -> Option<Group<'m>> {
        let entry = self.entries.get(at)?;
        entry.group(at, self.blocks, self.keys.get(entry.group_range())?)
    }

    /// Returns the location of block `number`, or `None` if there is no such block.
    pub fn handle(&self, number: usize) -> Option<BlockHandle> {
        match self.layout {
            IndexLayout::Flat => self.entries.get(number).map(|entry| entry.handle(number)),
            IndexLayout::Grouped => BlockHandle::in_group(&self.group(number / GROUP_BLOCKS)?, number),
        }
    }

    /// Returns the head of block `number`, if the index has it.
    pub fn head(&self, number: usize) -> Option<Head> {
        match self.layout {
            IndexLayout::Flat => None,
            IndexLayout::Grouped => self.group(number / GROUP_BLOCKS)?.head(number % GROUP_BLOCKS),
        }
    }

    /// Prefetches the index entry of block `number`. The search of a grouped index has already read it.
    pub(crate) fn prefetch_handle(&self, number: usize) {
        prefetch(self.entries.get(number).filter(|_| self.layout == IndexLayout::Flat));
    }

    /// Returns the number of the first block that ends after file offset `offset`, or the block count if none does.
    pub fn first_block_after(&self, offset: u64) -> usize {
        self.partition_point(|number| self.handle(number).is_some_and(|block| block.end() <= offset))
    }

    /// Returns the separator of block `number`, without the prefix that all keys of the table share.
    pub fn separator(&self, number: usize) -> Option<OwnedKey> {
        match self.layout {
            IndexLayout::Flat => self.entry_key(number).map(|(keyspace, key)| (keyspace, key.to_vec())),
            IndexLayout::Grouped => Some(self.group(number / GROUP_BLOCKS)?.separator(number % GROUP_BLOCKS)?.0),
        }
    }

    /// Returns the separator of entry `at`.
    fn entry_key(&self, at: usize) -> Option<TreeKey<'m>> {
        self.key_of(self.entries.get(at)?)
    }

    fn key_of(&self, entry: &IndexEntry) -> Option<TreeKey<'m>> {
        let start = entry.key_start.get() as usize;
        let key = self.keys.get(start..start.checked_add(usize::from(entry.key_bytes.get()))?)?;
        Some((KeyspaceId(entry.keyspace.get()), key))
    }

    /// Starts a staged prefix search for the block that [`Index::find`] would return.
    ///
    /// Returns `None` if prefixes alone cannot lead to the block of `key`.
    #[inline]
    pub(crate) fn seek(&self, key: TreeKey<'_>) -> Option<Seek<'m>> {
        if self.layout == IndexLayout::Flat { self.seek_entry(key) } else { None }
    }

    #[inline]
    fn seek_entry(&self, key: TreeKey<'_>) -> Option<Seek<'m>> {
        let [first, .., last] = self.entries else { return None };
        if first.keyspace != last.keyspace {
            return self.aids?.seek(key);
        }
        // The last block may continue into a keyspace that has no separator. Prefixes do not apply to such keys.
        (first.keyspace.get() == key.0.0).then(|| {
            let target = prefix(key.1, self.shared_prefix_bytes);
            Seek::new(self.prefixes, self.aids.map(|aids| &aids.interpolation), target, 0)
        })
    }

    /// Returns the number of the only block that can contain `key`: the last one whose separator is not greater.
    ///
    /// `key` must lie between the table's smallest and largest key.
    #[inline]
    pub fn find(&self, key: TreeKey<'_>) -> Option<usize> {
        let rest = key.1.get(self.shared_prefix_bytes..).unwrap_or_default();
        let at = self.find_entry(key, rest)?;
        match self.layout {
            IndexLayout::Flat => Some(at),
            IndexLayout::Grouped => Some(at * GROUP_BLOCKS + self.group(at)?.find((key.0, rest))?),
        }
    }

    /// Returns the last entry whose separator is not greater than `key`, which has `rest` after the shared prefix.
    #[inline]
    fn find_entry(&self, key: TreeKey<'_>, rest: &[u8]) -> Option<usize> {
        let before = |entry: &IndexEntry| self.key_of(entry).is_none_or(|separator| separator <= (key.0, rest));
        let Some(mut seek) = self.seek_entry(key) else {
            // Fall back to comparing whole separators. Skip the first one, which is not greater than any key.
            let after = self.entries.get(1..).map_or(0, |entries| entries.partition_point(before));
            return (!self.entries.is_empty()).then_some(after);
        };
        seek.narrow();
        let at = seek.last_at_most();
        if seek.prefixes[at].get() != seek.target {
            return Some(seek.first_block + at);
        }
        // One or more separators have the same prefix as the key. Compare them in full.
        let same = seek.first_block + seek.prefixes[..=at].partition_point(|prefix| prefix.get() < seek.target);
        (same + self.entries[same..=seek.first_block + at].partition_point(before)).checked_sub(1)
    }
}

/// An index search split into stages: [`Index::seek`], [`Seek::narrow`], then [`Seek::block_number`].
///
/// Each stage prefetches the memory that the next one needs. A multi-get runs each stage for all its keys before the
/// next stage, so that their cache misses overlap.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seek<'m> {
    prefixes: &'m [U64],
    interpolation: Option<&'m InterpolationTable>,
    /// Number of the block that `prefixes[0]` belongs to.
    first_block: usize,
    target: u64,
    /// Before `narrow`, the interpolation bucket. Afterwards, the position of the first candidate prefix.
    at: usize,
    /// Number of candidate prefixes, set by `narrow`.
    len: usize,
}

impl<'m> Seek<'m> {
    /// Starts a search for `target` in `prefixes`, whose first element belongs to block `first_block`.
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

    /// Reads the candidate range from the interpolation table, and prefetches the first candidates.
    #[inline]
    pub(crate) fn narrow(&mut self) {
        let count = self.prefixes.len();
        let (from, to) =
            self.interpolation.map_or((0, count), |interpolation| interpolation.search_range(self.at, count));
        self.at = from;
        self.len = to.min(count).saturating_sub(from);
        prefetch(self.prefixes.get(from));
        prefetch(self.prefixes.get(from + LINEAR_SEARCH_MAX - 1));
    }

    /// Returns the position of the last prefix not greater than the target, or of the first prefix if all are greater.
    #[inline]
    fn last_at_most(&self) -> usize {
        let here = &self.prefixes[self.at..];
        let below = match here.first_chunk::<LINEAR_SEARCH_MAX>() {
            // Prefixes after the candidate range are all greater than the target, so they do not affect the count.
            Some(few) if self.len <= LINEAR_SEARCH_MAX => count_at_most(few, self.target).saturating_sub(1),
            _ => last_at_most(&here[..self.len], self.target),
        };
        self.at + below
    }

    /// Returns the block number, or `None` if the prefixes tie and whole separators must be compared.
    #[inline]
    pub(crate) fn block_number(&self) -> Option<usize> {
        let at = self.last_at_most();
        self.prefixes.get(at).filter(|prefix| prefix.get() != self.target).map(|_| self.first_block + at)
    }
}

/// Searches one page of raw prefixes for the last one that is not greater than `target`.
///
/// Returns its position (0 if all are greater) and whether it equals `target`, or `None` if the page is empty or
/// malformed.
pub(super) fn search_prefix_page(prefixes: &[u8], target: u64) -> Option<(usize, bool)> {
    let prefixes = <[U64]>::ref_from_bytes(prefixes).ok()?;
    let at = last_at_most(prefixes, target);
    prefixes.get(at).map(|prefix| (at, prefix.get() == target))
}

/// Returns entry `at` of one page of raw entries, or `None` if `at` is out of range.
///
/// If the entry's prefix ties with the lookup key, `tie_key_bytes` is the key's length without the table's shared
/// prefix. The result is then also `None` unless the lengths alone prove that the separator is not greater than the
/// key.
fn entry_in_page(entries: &[u8], at: usize, tie_key_bytes: Option<usize>) -> Option<IndexEntry> {
    let entry = <[IndexEntry]>::ref_from_bytes(entries).ok()?.get(at)?;
    // A separator that fits in the 8-byte prefix and is no longer than the key is a prefix of the key.
    let is_up_to = |bytes: usize| usize::from(entry.key_bytes.get()) <= bytes.min(PREFIX_BYTES);
    tie_key_bytes.is_none_or(is_up_to).then_some(*entry)
}

/// Counts the prefixes that are not greater than `target`.
#[inline]
fn count_at_most(prefixes: &[U64; LINEAR_SEARCH_MAX], target: u64) -> usize {
    prefixes.iter().map(|prefix| usize::from(prefix.get() <= target)).sum()
}

/// Returns the position of the last of the sorted `prefixes` that is not greater than `target`, or 0 if there is none.
#[inline]
fn last_at_most(prefixes: &[U64], target: u64) -> usize {
    let mut at = 0;
    let mut left = prefixes.len();
    // Branchless binary search: the comparison is unpredictable, and the CPU can overlap searches for several keys.
    while left > 1 {
        let half = left / 2;
        at = if prefixes[at + half].get() <= target { at + half } else { at };
        left -= half;
    }
    at
}

#[cfg(test)]
mod tests;
