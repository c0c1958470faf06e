//! Builds an index section in pages, so that no step copies or encodes the whole index of a large table.

use super::{IndexEntry, STEP_BLOCKS, prefix};
use crate::key::{TreeKey, common_prefix_len};
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U16, U32, U64};

/// Returns the shortest prefix of `first` that is greater than `before`.
pub(super) fn separator<'k>(before: Option<TreeKey<'_>>, first: TreeKey<'k>) -> TreeKey<'k> {
    match before {
        Some((keyspace, key)) if keyspace == first.0 => {
            let common = common_prefix_len(key, first.1);
            (first.0, &first.1[..(common + 1).min(first.1.len())])
        }
        _ => (first.0, &[]),
    }
}

/// Accumulates index entries while a table's blocks are built.
#[derive(Debug, Default)]
pub struct IndexBuilder {
    pages: Vec<Page>,
    blocks: usize,
}

/// Up to [`STEP_BLOCKS`] entries and their separators.
#[derive(Debug, Default)]
struct Page {
    entries: Vec<IndexEntry>,
    keys: Vec<u8>,
}

impl Page {
    /// Removes the first `skip` bytes of each separator, and returns the encoded prefixes. `key_start` is the position
    /// of the page's separators among all, and is advanced past them.
    fn finish(&mut self, skip: u16, key_start: &mut usize) -> Vec<u8> {
        let whole_keys = std::mem::take(&mut self.keys);
        let mut prefixes = Vec::new();
        for entry in &mut self.entries {
            let key = &whole_keys[entry.key_start.get() as usize..][..usize::from(entry.key_bytes.get())];
            // The first separator is empty, so it can be shorter than `skip`.
            let kept = key.get(usize::from(skip)..).unwrap_or_default();
            prefixes.extend_from_slice(&prefix(kept, 0).to_le_bytes());
            entry.key_start = U32::new(u32::try_from(*key_start).expect("a table's separators total under 4 GiB"));
            entry.key_bytes = U16::new(kept.len() as u16);
            self.keys.extend_from_slice(kept);
            *key_start += kept.len();
        }
        prefixes
    }
}

impl IndexBuilder {
    /// Adds the next block, which occupies `bytes` bytes at `offset`.
    ///
    /// `first` is the block's first key. `before` is the last key of the previous block, or `None` for the first block.
    pub fn add(&mut self, before: Option<TreeKey<'_>>, first: TreeKey<'_>, offset: u64, bytes: usize) {
        let (keyspace, key) = separator(before, first);
        self.pages.resize_with(self.blocks / STEP_BLOCKS + 1, Page::default);
        let page = &mut self.pages[self.blocks / STEP_BLOCKS];
        page.entries.push(IndexEntry {
            block_offset: U64::new(offset),
            block_bytes: U32::new(u32::try_from(bytes).expect("a block is smaller than 17 MiB")),
            keyspace: U32::new(keyspace.0),
            key_start: U32::new(page.keys.len() as u32),
            key_bytes: U16::new(u16::try_from(key.len()).expect("keys are limited to 65,535 bytes")),
            zero: U16::new(0),
        });
        page.keys.extend_from_slice(key);
        self.blocks += 1;
    }

    /// Returns the number of blocks added.
    pub fn blocks(&self) -> usize {
        self.blocks
    }

    /// Appends the index section to `out`. Separators omit their first `skip` bytes, which all keys of the table share.
    pub fn finish(self, skip: u16, out: &mut Vec<u8>) {
        self.into_parts(skip).for_each(|part| out.extend(part));
    }

    /// Like [`IndexBuilder::finish`], but encodes the section on demand, in small parts.
    pub(crate) fn into_parts(self, skip: u16) -> impl Iterator<Item = Vec<u8>> {
        let mut pages = self.pages;
        let count = pages.len();
        let mut key_start = 0;
        // Each of the section's 3 arrays takes one pass over the pages.
        (0..3 * count).map(move |part| {
            let page = &mut pages[part % count];
            match part / count {
                0 => page.finish(skip, &mut key_start),
                1 => std::mem::take(&mut page.entries).as_bytes().to_vec(),
                _ => std::mem::take(&mut page.keys),
            }
        })
    }
}
