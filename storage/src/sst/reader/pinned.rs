//! Pinned indexes and filters: sections that are mapped into memory, verified, and charged to the memory budget.

use crate::cache::BlockSlots;
use crate::disk::{Disk, Mapped};
use crate::error::{DiskError, StorageError, corruption};
use crate::sst::context::{MemoryBudget, Reservation};
use crate::sst::filter::Filter;
use crate::sst::footer::{Footer, Section};
use crate::sst::index::Index;
use crate::sst::index::keyspace_prefixes::SearchAids;
use std::cell::RefCell;
use std::sync::Arc;

/// The sections of a table that are kept in memory, in addition to its footer and properties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pinning {
    /// Neither the index nor the filter. Lookups read index pages through the block cache.
    #[default]
    Nothing,
    /// Only the index. Lookups of absent keys read a block.
    Index,
    /// Both the index and the filter.
    All,
}

/// A verified index in memory, with its share of the budget.
#[derive(Clone)]
pub(crate) struct PinnedIndex {
    /// The bytes of the section.
    pub bytes: Mapped,
    pub aids: Arc<SearchAids>,
    _reservation: Arc<Reservation>,
}

/// A verified filter in memory, with its share of the budget.
#[derive(Clone)]
pub(crate) struct PinnedFilter {
    pub bytes: Mapped,
    _reservation: Arc<Reservation>,
}

/// Returns the memory in bytes that pinning the index takes, including its [`SearchAids`] and [`BlockSlots`].
pub(crate) fn index_bytes(footer: &Footer, is_mixed: bool) -> usize {
    let blocks = footer.blocks as usize;
    bytes_of(&footer.index) + SearchAids::bytes_max(blocks, is_mixed) + BlockSlots::bytes(blocks)
}

/// Returns the memory in bytes that pinning the filter takes.
pub(crate) fn filter_bytes(footer: &Footer) -> usize {
    bytes_of(&footer.filter)
}

fn bytes_of(section: &Section) -> usize {
    (section.range.end - section.range.start) as usize
}

/// Loads and verifies the sections of one table file.
pub(crate) struct SectionLoader<'t, D: Disk> {
    pub disk: &'t D,
    pub file: &'t D::File,
    pub path: &'t str,
    pub footer: &'t Footer,
    /// Whether the table has keys of several keyspaces.
    pub is_multi_keyspace: bool,
}

impl<D: Disk> SectionLoader<'_, D> {
    /// Loads and verifies the index, and charges it to `budget`.
    pub async fn index(&self, budget: &MemoryBudget) -> Result<PinnedIndex, StorageError> {
        let footer = self.footer;
        let in_order = |bytes: &[u8]| parse_index(bytes, footer).is_some_and(|index| index.verify(footer.blocks_bytes));
        let bytes = self.section(&footer.index, "a well-formed index", &in_order).await?;
        Ok(self.pin_index(bytes, budget))
    }

    /// Builds the search aids for the already verified index `bytes`, and charges the index to `budget`.
    pub fn pin_index(&self, bytes: Mapped, budget: &MemoryBudget) -> PinnedIndex {
        let reservation = budget.reserve(index_bytes(self.footer, self.is_multi_keyspace));
        let aids = parse_index(&bytes, self.footer).map(|index| SearchAids::new(&index)).unwrap_or_default();
        PinnedIndex { bytes, aids: Arc::new(aids), _reservation: reservation }
    }

    /// Loads and verifies the filter, and charges it to `budget`. Returns `None` if the table has no filter.
    pub async fn filter(&self, budget: &MemoryBudget) -> Result<Option<PinnedFilter>, StorageError> {
        let footer = self.footer;
        if footer.filter_partitions == 0 {
            return Ok(None);
        }
        let reservation = budget.reserve(filter_bytes(footer));
        let is_valid =
            |bytes: &[u8]| Filter::new(bytes, footer.filter_partitions).is_some_and(|filter| filter.verify());
        let bytes = self.section(&footer.filter, "filter descriptors in range", &is_valid).await?;
        Ok(Some(PinnedFilter { bytes, _reservation: reservation }))
    }

    /// Maps a section, and verifies it with its checksum and `is_valid`. `description` names the expected data in
    /// errors.
    pub async fn section(
        &self,
        section: &Section,
        description: &str,
        is_valid: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Mapped, StorageError> {
        // `Disk::map` reports only that verification failed, so the callback saves the details here.
        let problem = RefCell::new(None);
        let verify = |bytes: &[u8]| {
            let crc = self.footer.id.checksum(section.range.start, bytes);
            let found = match () {
                () if crc != section.crc => Some((format!("crc {:#010x}", section.crc), format!("{crc:#010x}"))),
                () if !is_valid(bytes) => Some((description.to_owned(), "invalid data".to_owned())),
                () => None,
            };
            let is_fine = found.is_none();
            *problem.borrow_mut() = found;
            is_fine
        };
        let mapped = self.disk.map(self.file, section.range.clone(), &verify).await;
        match (mapped, problem.into_inner()) {
            (Err(DiskError::Section { .. }), Some((expected, got))) => {
                Err(corruption(self.path, section.range.start, expected, got))
            }
            (mapped, _) => mapped.map_err(super::read_error),
        }
    }
}

fn parse_index<'m>(bytes: &'m [u8], footer: &Footer) -> Option<Index<'m>> {
    Index::new(bytes, footer.blocks as usize, footer.shared_prefix_bytes)
}
