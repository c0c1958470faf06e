//! Per-keyspace prefix arrays, which speed up searches in an index that spans several keyspaces.
//!
//! The keys of such a table have no shared prefix, so the prefixes on disk start at the first key byte. Keys of one
//! keyspace often agree in those bytes, which causes many ties. When the index is loaded, each keyspace therefore gets
//! its own array, which skips the bytes that its separators share.
//!
//! This is the normal case in a cluster, where each table starts with the shard's internal records.
//!
//! Without these arrays and their interpolation table, gets from cached tables cost a node about 50% more CPU time.

use crate::key::{TreeKey, common_prefix_len};
use crate::sst::index::interpolation::InterpolationTable;
use crate::sst::index::{Index, STEP_BLOCKS, Seek, prefix};
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::ids::KeyspaceId;
use std::ops::Range;
use zerocopy::little_endian::U64;

/// Minimum number of blocks for a per-keyspace array. A smaller keyspace is searched by whole separators.
const BLOCKS_MIN: usize = 8;

/// In-memory structures that speed up searches in one index. They are built when the index is loaded.
#[derive(Debug, Default)]
pub(crate) struct SearchAids {
    /// Used if all separators belong to one keyspace, and empty otherwise.
    pub interpolation: InterpolationTable,
    /// Used if the separators belong to several keyspaces, and empty otherwise.
    keyspaces: Box<[KeyspacePrefixes]>,
}

impl SearchAids {
    /// Builds the structures for a verified index.
    pub(crate) async fn new(index: &Index<'_>) -> SearchAids {
        if index.keyspace().is_some() {
            let interpolation = InterpolationTable::new(index.prefixes).await;
            return SearchAids { interpolation, keyspaces: Box::default() };
        }
        let mut yielder = YieldBudget::default();
        let mut keyspaces = Vec::new();
        for numbers in index.keyspaces().filter(|numbers| numbers.len() >= BLOCKS_MIN) {
            keyspaces.extend(KeyspacePrefixes::new(index, numbers, &mut yielder).await);
        }
        // Only the largest keyspace gets an interpolation table, because `bytes_max` must bound the memory before the
        // number of keyspaces is known.
        if let Some(longest) = keyspaces.iter_mut().max_by_key(|section| section.prefixes.len()) {
            longest.interpolation = InterpolationTable::new(&longest.prefixes).await;
        }
        SearchAids { interpolation: InterpolationTable::default(), keyspaces: keyspaces.into() }
    }

    /// Returns an upper bound on the memory usage in bytes for `blocks` entries. `is_mixed` means several keyspaces.
    pub(crate) fn bytes_max(blocks: usize, is_mixed: bool) -> usize {
        // Each keyspace may need one extra prefix, for the block before its first separator.
        let prefixes = if is_mixed { blocks + blocks / BLOCKS_MIN } else { 0 };
        InterpolationTable::bytes_max(blocks + 1) + prefixes * size_of::<U64>()
    }

    /// Returns the memory usage in bytes.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        let own = |section: &KeyspacePrefixes| size_of_val(&*section.prefixes) + section.interpolation.bytes();
        self.interpolation.bytes() + self.keyspaces.iter().map(own).sum::<usize>()
    }

    /// Starts a search in the keyspace of `key`. Returns `None` if it has no array or `key` lacks its shared prefix.
    #[inline]
    pub(crate) fn seek(&self, key: TreeKey<'_>) -> Option<Seek<'_>> {
        let section = self.keyspaces.iter().find(|section| section.keyspace == key.0)?;
        let target = prefix(key.1.strip_prefix(&*section.shared_prefix)?, 0);
        Some(Seek::new(&section.prefixes, Some(&section.interpolation), target, section.first_block))
    }
}

/// The separator prefixes of one keyspace.
#[derive(Debug)]
struct KeyspacePrefixes {
    keyspace: KeyspaceId,
    /// Number of the first block that can contain keys of this keyspace.
    first_block: usize,
    /// The bytes that all of the keyspace's separators after `first_block` start with.
    shared_prefix: Box<[u8]>,
    /// For each block, the 8 separator bytes after `shared_prefix`. The element for `first_block` is 0.
    prefixes: Box<[U64]>,
    interpolation: InterpolationTable,
}

impl KeyspacePrefixes {
    /// Builds the array for the blocks `numbers`, whose separators share a keyspace. Returns `None` for a single block.
    async fn new(index: &Index<'_>, numbers: Range<usize>, yielder: &mut YieldBudget) -> Option<KeyspacePrefixes> {
        let (keyspace, smallest) = index.entry_key(numbers.start)?;
        // If the first separator is not empty, smaller keys of this keyspace are in the previous block.
        let first_block = if smallest.is_empty() { numbers.start } else { numbers.start.checked_sub(1)? };
        let separator = |number| index.entry_key(number).map_or(&[][..], |(_, key)| key);
        let rest = first_block + 1..numbers.end;
        let lowest = separator(rest.clone().next()?);
        let highest = separator(rest.end - 1);
        let shared = common_prefix_len(lowest, highest);
        let mut prefixes = Vec::with_capacity(1 + rest.len());
        prefixes.push(U64::ZERO);
        for from in rest.step_by(STEP_BLOCKS) {
            let part = from..numbers.end.min(from + STEP_BLOCKS);
            yielder.consume(part.len() * size_of::<U64>()).await;
            prefixes.extend(part.map(|number| U64::new(prefix(&separator(number)[shared..], 0))));
        }
        Some(KeyspacePrefixes {
            keyspace,
            first_block,
            shared_prefix: lowest[..shared].into(),
            prefixes: prefixes.into(),
            interpolation: InterpolationTable::default(),
        })
    }
}
