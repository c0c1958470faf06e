//! Searches in an index with separators of several keyspaces. What all keys of such a table share is nothing, so the prefixes in its
//! section tell little: they begin at the keys' first byte, where keys of one keyspace are often alike. Each keyspace gets prefixes of
//! its own when the table is opened. Every table of a cluster's shard is one of these: the shard's own records come first in it.

use crate::key::TreeKey;
use crate::sst::index::interpolation::InterpolationTable;
use crate::sst::index::{Index, Seek, prefix};
use ringkv_wire::ids::KeyspaceId;
use std::ops::Range;
use zerocopy::little_endian::U64;

/// A keyspace with fewer blocks is searched by whole keys, as all of them were.
const BLOCKS_MIN: usize = 8;

/// What makes searches in an index shorter. Made when a table is opened.
#[derive(Debug, Default)]
pub(crate) struct SearchAids {
    /// Of separators that are all of one keyspace.
    pub interpolation: InterpolationTable,
    /// Of those that are not.
    keyspaces: Box<[KeyspacePrefixes]>,
}

impl SearchAids {
    /// Of an index that was verified.
    pub(crate) fn new(index: &Index<'_>) -> SearchAids {
        match index.keyspace() {
            Some(_) => {
                SearchAids { interpolation: InterpolationTable::new(index.prefixes()), keyspaces: Box::default() }
            }
            None => {
                let long = index.keyspaces().filter(|numbers| numbers.len() >= BLOCKS_MIN);
                let mut keyspaces: Box<[KeyspacePrefixes]> =
                    long.filter_map(|numbers| KeyspacePrefixes::new(index, numbers)).collect();
                // The others are searched without: their memory is told before it is known how many there are.
                if let Some(longest) = keyspaces.iter_mut().max_by_key(|section| section.prefixes.len()) {
                    longest.interpolation = InterpolationTable::new(&longest.prefixes);
                }
                SearchAids { interpolation: InterpolationTable::default(), keyspaces }
            }
        }
    }

    /// Memory that those of so many blocks take, at most, bytes; where they have several keyspaces they have prefixes of their own.
    pub(crate) fn bytes_max(blocks: usize, is_mixed: bool) -> usize {
        // The block before its first separator belongs to each.
        let prefixes = if is_mixed { blocks + blocks / BLOCKS_MIN } else { 0 };
        InterpolationTable::bytes_max(blocks + 1) + prefixes * size_of::<U64>()
    }

    /// Memory they take.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        let own = |section: &KeyspacePrefixes| size_of_val(&*section.prefixes) + section.interpolation.bytes();
        self.interpolation.bytes() + self.keyspaces.iter().map(own).sum::<usize>()
    }

    /// A search among the separators of the key's keyspace; none when its first bytes cannot decide.
    #[inline]
    pub(crate) fn seek(&self, key: TreeKey<'_>) -> Option<Seek<'_>> {
        let section = self.keyspaces.iter().find(|section| section.keyspace == key.0)?;
        let target = prefix(key.1.strip_prefix(&*section.shared_prefix)?, 0);
        Some(Seek::new(&section.prefixes, Some(&section.interpolation), target, section.first_block))
    }
}

/// The separators of one keyspace.
#[derive(Debug)]
struct KeyspacePrefixes {
    keyspace: KeyspaceId,
    /// Number of the block that its least keys are in.
    first_block: usize,
    /// What all separators behind that block begin with.
    shared_prefix: Box<[u8]>,
    /// What they have behind it; 0 for the first block.
    prefixes: Box<[U64]>,
    interpolation: InterpolationTable,
}

impl KeyspacePrefixes {
    /// Of the blocks whose separators are of one keyspace; none when there is nothing to search.
    fn new(index: &Index<'_>, numbers: Range<usize>) -> Option<KeyspacePrefixes> {
        let (keyspace, smallest) = index.separator(numbers.start)?;
        // What is less than a separator with bytes is in the block before.
        let first_block = if smallest.is_empty() { numbers.start } else { numbers.start.checked_sub(1)? };
        let separator = |number| index.separator(number).map_or(&[][..], |(_, key)| key);
        let rest = first_block + 1..numbers.end;
        let (lowest, highest) = (separator(rest.clone().next()?), separator(rest.end - 1));
        let shared = lowest.iter().zip(highest).take_while(|(a, b)| a == b).count();
        let own = rest.map(|number| prefix(&separator(number)[shared..], 0));
        let prefixes: Box<[U64]> = std::iter::once(0).chain(own).map(U64::new).collect();
        Some(KeyspacePrefixes {
            keyspace,
            first_block,
            shared_prefix: lowest[..shared].into(),
            prefixes,
            interpolation: InterpolationTable::default(),
        })
    }
}
