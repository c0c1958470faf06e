//! Paged lookups in an index that is not pinned in memory.
//!
//! A lookup reads two pages through the block cache: one page of prefixes and one page of entries. In a grouped
//! index, it also reads the pages of its group's record.
//!
//! On disk, the index section has only one checksum, so it must be read and verified in full once. That read builds a
//! [`PageDirectory`], which keeps a checksum for each page and the first prefix of each prefix page. The directory
//! costs at most 12 bytes per 4 KiB of index.

use crate::cache::BlockSource;
use crate::disk::Disk;
use crate::error::{StorageError, corruption};
use crate::key::TreeKey;
use crate::sst::block::Block;
use crate::sst::context::MemoryBudget;
use crate::sst::index::group::GROUP_BLOCKS;
use crate::sst::index::{
    BlockHandle, ENTRY_BYTES, Index, IndexEntry, IndexLayout, PREFIX_BYTES, entry_in_page, search_prefix_page,
};
use crate::sst::reader::Table;
use bytes::Bytes;
use ringkv_wire::ids::KeyspaceId;
use std::ops::Range;

/// Page size in bytes. A page holds a whole number of prefixes or entries, and fits in one block cache slot.
const PAGE_BYTES: usize = 4080;
const PREFIXES_PER_PAGE: usize = PAGE_BYTES / PREFIX_BYTES;
const ENTRIES_PER_PAGE: usize = PAGE_BYTES / ENTRY_BYTES;

const _: () = assert!(PAGE_BYTES.is_multiple_of(PREFIX_BYTES) && PAGE_BYTES.is_multiple_of(ENTRY_BYTES));

/// The in-memory top level of a paged index.
pub(crate) struct PageDirectory {
    entries: usize,
    section_bytes: usize,
    /// The first prefix of each prefix page.
    first_prefixes: Box<[u64]>,
    /// CRC-32C of each prefix page, followed by those of the entry pages and of the pages with records.
    checksums: Box<[u32]>,
    /// The keyspace of all separators. If there is no single one, lookups need the full index.
    keyspace: Option<KeyspaceId>,
}

impl PageDirectory {
    /// Builds the directory from a verified `index` and the bytes of its section.
    pub fn new(index: &Index<'_>, section: &[u8]) -> PageDirectory {
        let mut directory = PageDirectory {
            entries: index.entries.len(),
            section_bytes: section.len(),
            first_prefixes: index.prefixes.iter().step_by(PREFIXES_PER_PAGE).map(|prefix| prefix.get()).collect(),
            checksums: Box::default(),
            keyspace: index.keyspace(),
        };
        let record_bytes = if index.layout == IndexLayout::Grouped { index.keys.len() } else { 0 };
        let pages = directory.first_record_page() + record_bytes.div_ceil(PAGE_BYTES);
        let sum = |page| crc32c::crc32c(section.get(directory.page_range(page)).unwrap_or_default());
        directory.checksums = (0..pages).map(sum).collect();
        directory
    }

    fn prefix_pages(&self) -> usize {
        self.entries.div_ceil(PREFIXES_PER_PAGE)
    }

    fn first_record_page(&self) -> usize {
        self.prefix_pages() + self.entries.div_ceil(ENTRIES_PER_PAGE)
    }

    /// Returns the byte range of `page` within the index section. Each of the section's 3 parts begins a new page.
    fn page_range(&self, page: usize) -> Range<usize> {
        let prefixes_end = self.entries * PREFIX_BYTES;
        let entries_end = prefixes_end + self.entries * ENTRY_BYTES;
        let (first_page, part) = match page {
            _ if page < self.prefix_pages() => (0, 0..prefixes_end),
            _ if page < self.first_record_page() => (self.prefix_pages(), prefixes_end..entries_end),
            _ => (self.first_record_page(), entries_end..self.section_bytes),
        };
        let start = part.start + (page - first_page) * PAGE_BYTES;
        start..part.end.min(start + PAGE_BYTES)
    }

    /// Returns the page that holds the last prefix not greater than `target`.
    fn prefix_page_for(&self, target: u64) -> usize {
        self.first_prefixes.partition_point(|first| *first <= target).saturating_sub(1)
    }

    /// Returns the page that holds entry `number`.
    fn entry_page_for(&self, number: usize) -> usize {
        self.prefix_pages() + number / ENTRIES_PER_PAGE
    }
}

/// Result of a search over the index pages that are currently available.
enum PagedLookup {
    Found(BlockHandle),
    /// The search can continue after this page is read.
    NeedsPage(usize),
    /// The pages are not sufficient for this lookup, so the full index must be loaded.
    NeedsFullIndex,
}

impl<D: Disk> Table<D> {
    /// Finds the block that may contain `key`, using only cached index pages. Returns `None` if I/O would be needed.
    ///
    /// `key` must lie between the table's smallest and largest key.
    pub(crate) fn find_cached(&self, cache: &impl BlockSource, key: TreeKey<'_>) -> Option<BlockHandle> {
        match self.search_pages(key, |page, visit| cache.with_raw(self.cache_ref(), self.page_number(page), visit)) {
            PagedLookup::Found(handle) => Some(handle),
            PagedLookup::NeedsPage(_) | PagedLookup::NeedsFullIndex => None,
        }
    }

    /// Like [`Table::find_cached`], but reads missing pages, or the full index if pages are not sufficient.
    pub(crate) async fn find_paged(
        &self,
        cache: &impl BlockSource,
        key: TreeKey<'_>,
    ) -> Result<BlockHandle, StorageError> {
        let mut read: Vec<(usize, Block)> = Vec::new();
        let mut full_index = None;
        let mut waited = false;
        while full_index.is_none() {
            let visit = |page: usize, visit: &mut dyn FnMut(&[u8])| {
                let known = read.iter().find(|(number, _)| *number == page);
                known
                    .map(|(_, block)| visit(block.raw()))
                    .or_else(|| cache.with_raw(self.cache_ref(), self.page_number(page), visit))
            };
            match self.search_pages(key, visit) {
                PagedLookup::Found(handle) => return Ok(handle),
                // Keep the page locally too, because the cache may not admit it.
                PagedLookup::NeedsPage(page) => read.push((page, self.read_page(page, cache).await?)),
                // The first full read builds the page directory. `fetch` deduplicates that read under a reserved block
                // number, so concurrent lookups wait for it and then retry with pages.
                PagedLookup::NeedsFullIndex if self.page_directory().is_none() && !waited => {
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

    /// Runs the search. `with_page` passes a page to a visitor, or returns `None` if the page is unavailable.
    fn search_pages(
        &self,
        key: TreeKey<'_>,
        with_page: impl Fn(usize, &mut dyn FnMut(&[u8])) -> Option<()>,
    ) -> PagedLookup {
        let Some(directory) = self.page_directory().filter(|directory| directory.keyspace == Some(key.0)) else {
            return PagedLookup::NeedsFullIndex;
        };
        let target = self.prefix_of(key);
        let page = directory.prefix_page_for(target);
        let mut found = None;
        if with_page(page, &mut |bytes| found = search_prefix_page(bytes, target)).is_none() {
            return PagedLookup::NeedsPage(page);
        }
        let Some((at_prefix, is_equal)) = found else { return PagedLookup::NeedsFullIndex };
        let tie_key_bytes =
            is_equal.then(|| key.1.len().saturating_sub(usize::from(self.footer().shared_prefix_bytes)));
        let number = page * PREFIXES_PER_PAGE + at_prefix;
        let page = directory.entry_page_for(number);
        let mut entry = None;
        let mut visit = |bytes: &[u8]| entry = entry_in_page(bytes, number % ENTRIES_PER_PAGE, tie_key_bytes);
        if with_page(page, &mut visit).is_none() {
            return PagedLookup::NeedsPage(page);
        }
        match (entry, self.footer().index_layout()) {
            // Only the whole separators can break this tie of the prefixes.
            (None, _) => PagedLookup::NeedsFullIndex,
            (Some(entry), IndexLayout::Flat) => PagedLookup::Found(entry.handle(number)),
            (Some(entry), IndexLayout::Grouped) => self.search_record(key, directory, (number, entry), with_page),
        }
    }

    /// Continues [`Table::search_pages`] in the record of group `number`.
    fn search_record(
        &self,
        key: TreeKey<'_>,
        directory: &PageDirectory,
        (number, entry): (usize, IndexEntry),
        with_page: impl Fn(usize, &mut dyn FnMut(&[u8])) -> Option<()>,
    ) -> PagedLookup {
        let range = entry.group_range();
        let mut bytes = Vec::new();
        for at in range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES) {
            let page = directory.first_record_page() + at;
            let part = range.start.saturating_sub(at * PAGE_BYTES)..PAGE_BYTES.min(range.end - at * PAGE_BYTES);
            if with_page(page, &mut |all| bytes.extend(all.get(part.clone()).unwrap_or_default())).is_none() {
                return PagedLookup::NeedsPage(page);
            }
        }
        let rest = key.1.get(usize::from(self.footer().shared_prefix_bytes)..).unwrap_or_default();
        let handle = entry
            .group(number, self.footer().blocks as usize, &bytes)
            .and_then(|group| BlockHandle::in_group(&group, number * GROUP_BLOCKS + group.find((key.0, rest))?));
        handle.map_or(PagedLookup::NeedsFullIndex, PagedLookup::Found)
    }

    /// Returns the block number under which `page` is cached. Pages are numbered after the table's data blocks.
    fn page_number(&self, page: usize) -> usize {
        self.footer().blocks as usize + page
    }

    /// Reads an index page from disk, verifies its checksum, and offers it to `cache`.
    ///
    /// If that fails, loads the full index, which rebuilds a corrupt index from the data blocks, and retries once.
    async fn read_page(&self, page: usize, cache: &impl BlockSource) -> Result<Block, StorageError> {
        let read = async {
            let block = match self.read_page_once(page).await {
                Ok(block) => block,
                Err(_) => {
                    // Loading the full index rebuilds it if it is corrupt. The retry then uses the rebuilt copy.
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
        let crc = crc32c::crc32c(&bytes);
        let expected = directory.checksums.get(page).copied();
        if expected != Some(crc) {
            let expected = format!("crc {:#010x}", expected.unwrap_or_default());
            return Err(corruption(self.path(), offset, expected, format!("{crc:#010x}")));
        }
        Ok(Block::from_raw(bytes))
    }
}

#[cfg(test)]
mod tests;
