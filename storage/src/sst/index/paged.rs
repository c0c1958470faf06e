//! Lookups in an index that is not in memory: two pages of it are read instead, through the block cache.
//!
//! The section has one checksum. So it is read and verified wholly once; from then on a checksum of each page is kept, and the first
//! prefix of each page of them: 12 bytes for 4 KiB.

use crate::cache::BlockSource;
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::key::TreeKey;
use crate::sst::block::Block;
use crate::sst::context::MemoryBudget;
use crate::sst::index::{BlockHandle, ENTRY_BYTES, Index, PREFIX_BYTES, handle_in_page, search_prefix_page};
use crate::sst::reader::Table;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::ops::Range;

/// Bytes of the section that are read at once: whole prefixes, whole entries, and they fit a slot of the block cache.
const PAGE_BYTES: usize = 4080;
const PREFIXES_PER_PAGE: usize = PAGE_BYTES / PREFIX_BYTES;
const ENTRIES_PER_PAGE: usize = PAGE_BYTES / ENTRY_BYTES;

const _: () = assert!(PAGE_BYTES.is_multiple_of(PREFIX_BYTES) && PAGE_BYTES.is_multiple_of(ENTRY_BYTES));

/// What lookups go by. Of version 2 and later.
pub(crate) struct PageDirectory {
    blocks: usize,
    /// The prefix before the first block of each page of prefixes.
    first_prefixes: Box<[u64]>,
    /// Checksums of the pages of prefixes, then of those of entries.
    checksums: Box<[u32]>,
    /// The keyspace of all separators; none when there are several: then all of the index must be asked.
    keyspace: Option<KeyspaceId>,
}

impl PageDirectory {
    /// Of a verified index and the section that it is.
    pub fn new(index: &Index<'_>, section: &[u8]) -> PageDirectory {
        let blocks = index.blocks();
        let first_prefixes = (0..blocks).step_by(PREFIXES_PER_PAGE).filter_map(|number| index.prefix(number)).collect();
        let mut directory =
            PageDirectory { blocks, first_prefixes, checksums: Box::default(), keyspace: index.keyspace() };
        let sum = |page| crc32c::crc32c(section.get(directory.page_range(page)).unwrap_or_default());
        directory.checksums = (0..directory.prefix_pages() + blocks.div_ceil(ENTRIES_PER_PAGE)).map(sum).collect();
        directory
    }

    fn prefix_pages(&self) -> usize {
        self.blocks.div_ceil(PREFIXES_PER_PAGE)
    }

    /// The bytes of a page in the section.
    fn page_range(&self, page: usize) -> Range<usize> {
        let prefixes_end = self.blocks * PREFIX_BYTES;
        let (start, end) = match page.checked_sub(self.prefix_pages()) {
            None => (page * PAGE_BYTES, prefixes_end),
            Some(page) => (prefixes_end + page * PAGE_BYTES, prefixes_end + self.blocks * ENTRY_BYTES),
        };
        start..end.min(start + PAGE_BYTES)
    }

    /// The page of prefixes that has the last one up to `wanted`.
    fn prefix_page_for(&self, target: u64) -> usize {
        self.first_prefixes.partition_point(|first| *first <= target).saturating_sub(1)
    }

    /// The page that has the entry of a block.
    fn entry_page_for(&self, block: usize) -> usize {
        self.prefix_pages() + block / ENTRIES_PER_PAGE
    }
}

/// How far pages have led.
enum PagedLookup {
    Found(BlockHandle),
    /// This page must be read.
    NeedsPage(usize),
    /// The whole section must be.
    NeedsFullIndex,
}

impl<D: Disk> Table<D> {
    /// The block that may hold `key`, by an index that is not in memory, as far as pages of it are in the cache. `key` lies between
    /// the table's least and greatest.
    pub(crate) fn find_cached(&self, cache: &impl BlockSource, key: TreeKey<'_>) -> Option<BlockHandle> {
        match self.search_pages(key, |page, visit| cache.with_raw(self.cache_ref(), self.page_number(page), visit)) {
            PagedLookup::Found(handle) => Some(handle),
            PagedLookup::NeedsPage(_) | PagedLookup::NeedsFullIndex => None,
        }
    }

    /// The same, reading what is not there.
    pub(crate) async fn find_paged(
        &self,
        cache: &impl BlockSource,
        key: TreeKey<'_>,
    ) -> Result<BlockHandle, StorageError> {
        let mut read: Vec<(usize, Block)> = Vec::new();
        let (mut full_index, mut waited) = (None, false);
        while full_index.is_none() {
            let visit = |page: usize, visit: &mut dyn FnMut(&[u8])| {
                let known = read.iter().find(|(number, _)| *number == page);
                known
                    .map(|(_, block)| visit(block.raw()))
                    .or_else(|| cache.with_raw(self.cache_ref(), self.page_number(page), visit))
            };
            match self.search_pages(key, visit) {
                PagedLookup::Found(handle) => return Ok(handle),
                // Kept here too: the cache may have no room for it.
                PagedLookup::NeedsPage(page) => read.push((page, self.read_page(page, cache).await?)),
                // Whoever reads it first learns steps, by which go those who needed it meanwhile.
                PagedLookup::NeedsFullIndex
                    if self.page_directory().is_none() && self.footer().version > 1 && !waited =>
                {
                    let load = async {
                        full_index = Some(self.with_index().await?);
                        Ok(Block::from_raw(Bytes::new()))
                    };
                    cache.fetch((self.cache_ref().0, usize::MAX), load).await?;
                    waited = true;
                }
                PagedLookup::NeedsFullIndex => full_index = Some(self.with_index().await?),
            }
        }
        let Some(table) = full_index else { return Err(self.missing_block_error(0)) };
        let number = table.index().and_then(|index| index.find(key));
        number.map_or_else(|| Err(self.missing_block_error(0)), |number| table.block_handle(number))
    }

    /// Follows pages that `at` can look into.
    fn search_pages(
        &self,
        key: TreeKey<'_>,
        with_page: impl Fn(usize, &mut dyn FnMut(&[u8])) -> Option<()>,
    ) -> PagedLookup {
        let Some(directory) = self.page_directory().filter(|directory| directory.keyspace == Some(key.0)) else {
            return PagedLookup::NeedsFullIndex;
        };
        let target = self.prefix_of(key);
        let (page, mut found) = (directory.prefix_page_for(target), None);
        if with_page(page, &mut |bytes| found = search_prefix_page(bytes, target)).is_none() {
            return PagedLookup::NeedsPage(page);
        }
        let Some((at_prefix, is_equal)) = found else { return PagedLookup::NeedsFullIndex };
        let tie_key_bytes =
            is_equal.then(|| key.1.len().saturating_sub(usize::from(self.footer().shared_prefix_bytes)));
        let number = page * PREFIXES_PER_PAGE + at_prefix;
        let (page, mut handle) = (directory.entry_page_for(number), None);
        if with_page(page, &mut |bytes| {
            handle = handle_in_page(bytes, number % ENTRIES_PER_PAGE, number, tie_key_bytes)
        })
        .is_none()
        {
            return PagedLookup::NeedsPage(page);
        }
        // Separators that begin like the key for longer: the rest decides.
        handle.map_or(PagedLookup::NeedsFullIndex, PagedLookup::Found)
    }

    /// What the block cache knows a page by: numbers behind those of blocks.
    fn page_number(&self, page: usize) -> usize {
        self.footer().blocks as usize + page
    }

    /// Reads a page, checks it, and keeps it in `cache`. One that fails is read once more, behind the whole index.
    async fn read_page(&self, page: usize, cache: &impl BlockSource) -> Result<Block, StorageError> {
        let read = async {
            let block = match self.read_page_once(page).await {
                Ok(block) => block,
                Err(_) => {
                    // Where it is rotten it is made again.
                    self.load_index(&MemoryBudget::default()).await?;
                    self.read_page_once(page).await.inspect_err(|error| self.record_corruption(error))?
                }
            };
            cache.insert(self.cache_ref_shared(), self.page_number(page), &block);
            Ok(block)
        };
        cache.fetch((self.cache_ref().0, self.page_number(page)), read).await
    }

    async fn read_page_once(&self, page: usize) -> Result<Block, StorageError> {
        let Some(directory) = self.page_directory() else { return Err(self.missing_block_error(page)) };
        let range = directory.page_range(page);
        if let Some(page) = self.recovered_index().and_then(|index| index.get(range.clone())) {
            return Ok(Block::from_raw(Bytes::copy_from_slice(page)));
        }
        let offset = self.footer().index.range.start + range.start as u64;
        let bytes = self.read_raw(offset, range.len()).await?;
        let (crc, expected) = (crc32c::crc32c(&bytes), directory.checksums.get(page).copied());
        if expected != Some(crc) {
            let expected = format!("crc {:#010x}", expected.unwrap_or_default());
            return Err(corruption(self.path(), offset, expected, format!("{crc:#010x}")));
        }
        Ok(Block::from_raw(bytes))
    }

    fn missing_block_error(&self, number: usize) -> StorageError {
        corruption(self.path(), self.footer().index.range.start, format!("block {number}"), "none")
    }
}

#[cfg(test)]
mod tests;
