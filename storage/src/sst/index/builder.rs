//! Builds an index section in pages, so that no step copies or encodes the whole index of a large table.

use super::group::{self, GROUP_BLOCKS, Head, Member};
use super::{IndexEntry, IndexLayout, STEP_BLOCKS, prefix};
use crate::key::{TreeKey, common_prefix_len};
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;
use zerocopy::IntoBytes;
use zerocopy::little_endian::{U16, U32, U64};

/// A value gets a head from this size on, if it is also this many times as long as its key.
const HEAD_VALUE_BYTES_MIN: u64 = 16 << 10;
const HEAD_KEY_FACTOR: u64 = 64;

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
    head_value_bytes: u64,
}

/// Up to [`STEP_BLOCKS`] entries and their separators.
#[derive(Debug, Default)]
struct Page {
    entries: Vec<IndexEntry>,
    keys: Vec<u8>,
    /// The heads by the position of their entries. Their keys are whole.
    heads: BTreeMap<usize, Head>,
}

impl Page {
    /// Encodes the entries and the key area without the first `skip` bytes of each key, and returns the encoded
    /// prefixes. `key_start` is the position of the page's key area in the whole one, and is advanced past it.
    fn finish(&mut self, layout: IndexLayout, skip: usize, key_start: &mut usize) -> Vec<u8> {
        let Page { entries, keys, heads } = std::mem::take(self);
        let member = |at: usize| {
            let entry: &IndexEntry = &entries[at];
            let key = &keys[entry.key_start.get() as usize..][..usize::from(entry.key_bytes.get())];
            // The first separator is empty, so it can be shorter than `skip`.
            let separator = (KeyspaceId(entry.keyspace.get()), key.get(skip..).unwrap_or_default());
            Member { separator, range: entry.block_offset.get()..entry.handle(at).end(), head: heads.get(&at) }
        };
        let mut prefixes = Vec::new();
        for at in (0..entries.len()).step_by(if layout == IndexLayout::Grouped { GROUP_BLOCKS } else { 1 }) {
            let mut entry = entries[at];
            let (_, key) = member(at).separator;
            prefixes.extend_from_slice(&prefix(key, 0).to_le_bytes());
            let start = u32::try_from(*key_start + self.keys.len()).expect("a table's separators total under 4 GiB");
            entry.key_start = U32::new(start);
            entry.key_bytes = U16::new(key.len() as u16);
            self.keys.extend_from_slice(key);
            if layout == IndexLayout::Grouped {
                let record_start = self.keys.len();
                let members = Vec::from_iter((at..entries.len().min(at + GROUP_BLOCKS)).map(member));
                group::encode(&members, skip, &mut self.keys);
                entry.block_bytes = U32::new((self.keys.len() - record_start) as u32);
            }
            self.entries.push(entry);
        }
        *key_start += self.keys.len();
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

    /// Records that the latest block holds only the value of `key`. A grouped index keeps that fact if the value is
    /// large.
    pub fn add_sole_value(&mut self, key: TreeKey<'_>, version: u64, expiry_ms: u64, value_bytes: usize) {
        let value_bytes = value_bytes as u64;
        if let Some(page) = self.pages.last_mut()
            && value_bytes >= HEAD_VALUE_BYTES_MIN.max(HEAD_KEY_FACTOR * key.1.len() as u64)
        {
            let head = Head { key: (key.0, key.1.to_vec()), version, expiry_ms, value_bytes };
            page.heads.insert(page.entries.len() - 1, head);
            self.head_value_bytes += value_bytes;
        }
    }

    /// Returns the total size of the values that would have a head.
    pub fn head_value_bytes(&self) -> u64 {
        self.head_value_bytes
    }

    /// Returns the number of blocks added.
    pub fn blocks(&self) -> usize {
        self.blocks
    }

    /// Appends the index section to `out`. Separators omit their first `skip` bytes, which all keys of the table share.
    pub fn finish(self, layout: IndexLayout, skip: u16, out: &mut Vec<u8>) {
        self.into_parts(layout, skip).for_each(|part| out.extend(part));
    }

    /// Like [`IndexBuilder::finish`], but encodes the section on demand, in small parts.
    pub(crate) fn into_parts(self, layout: IndexLayout, skip: u16) -> impl Iterator<Item = Vec<u8>> {
        let mut pages = self.pages;
        let count = pages.len();
        let mut key_start = 0;
        // Each of the section's 3 arrays takes one pass over the pages.
        (0..3 * count).map(move |part| {
            let page = &mut pages[part % count];
            match part / count {
                0 => page.finish(layout, usize::from(skip), &mut key_start),
                1 => std::mem::take(&mut page.entries).as_bytes().to_vec(),
                _ => std::mem::take(&mut page.keys),
            }
        })
    }
}
