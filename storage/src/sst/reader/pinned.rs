//! Pinned indexes and filters: sections that are mapped into memory, verified, and charged to the memory budget.

use crate::cache::BlockSlots;
use crate::disk::{Disk, Mapped};
use crate::error::{StorageError, check_crc, corruption};
use crate::sst::context::{MemoryBudget, Reservation};
use crate::sst::filter::Filter;
use crate::sst::footer::{Footer, Section};
use crate::sst::index::keyspace_prefixes::SearchAids;
use crate::sst::index::{Index, STEP_BLOCKS};
use crate::throttle::yield_budget::YieldBudget;
use std::sync::Arc;

/// Bytes of a section whose checksum is computed without a chance to yield.
const CHECKSUM_STEP_BYTES: usize = 128 << 10;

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
    let entries = footer.index_layout().entries(blocks);
    bytes_of(&footer.index) + SearchAids::bytes_max(entries, is_mixed) + BlockSlots::bytes(blocks)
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
        let bytes = self.section(&footer.index).await?;
        if !is_valid_index(&bytes, footer).await {
            return Err(corruption(self.path, footer.index.range.start, "a well-formed index", "invalid data"));
        }
        Ok(self.pin_index(bytes, budget).await)
    }

    /// Builds the search aids for the already verified index `bytes`, and charges the index to `budget`.
    pub async fn pin_index(&self, bytes: Mapped, budget: &MemoryBudget) -> PinnedIndex {
        let reservation = budget.reserve(index_bytes(self.footer, self.is_multi_keyspace));
        let aids = match Index::of(&bytes, self.footer) {
            // The box keeps the future of every lookup small.
            Some(index) => Box::pin(SearchAids::new(&index)).await,
            None => SearchAids::default(),
        };
        PinnedIndex { bytes, aids: Arc::new(aids), _reservation: reservation }
    }

    /// Loads and verifies the filter, and charges it to `budget`. Returns `None` if the table has no filter.
    pub async fn filter(&self, budget: &MemoryBudget) -> Result<Option<PinnedFilter>, StorageError> {
        let footer = self.footer;
        if footer.filter_partitions == 0 {
            return Ok(None);
        }
        let reservation = budget.reserve(filter_bytes(footer));
        let bytes = self.section(&footer.filter).await?;
        if !Filter::new(&bytes, footer.filter_partitions).is_some_and(|filter| filter.verify()) {
            return Err(corruption(
                self.path,
                footer.filter.range.start,
                "filter descriptors in range",
                "invalid data",
            ));
        }
        Ok(Some(PinnedFilter { bytes, _reservation: reservation }))
    }

    /// Maps a section, and verifies its checksum.
    pub async fn section(&self, section: &Section) -> Result<Mapped, StorageError> {
        let bytes = self.disk.map(self.file, section.range.clone()).await.map_err(super::read_error)?;
        let mut yielder = YieldBudget::default();
        let mut crc = self.footer.id.seed(section.range.start);
        for part in bytes.chunks(CHECKSUM_STEP_BYTES) {
            // A checksum costs much less per byte than the records that the budget counts.
            yielder.consume(part.len() / 8).await;
            crc = crc32c::crc32c_append(crc, part);
        }
        check_crc(self.path, section.range.start, section.crc, crc)?;
        Ok(bytes)
    }
}

/// Like [`Index::verify`], but yields regularly.
async fn is_valid_index(bytes: &[u8], footer: &Footer) -> bool {
    let Some(index) = Index::of(bytes, footer) else { return false };
    let mut yielder = YieldBudget::default();
    for from in (0..index.blocks()).step_by(STEP_BLOCKS) {
        if from > 0 {
            yielder.consume_long_step().await;
        }
        if !index.verify_blocks(from..from + STEP_BLOCKS, footer.blocks_bytes) {
            return false;
        }
    }
    index.blocks() > 0
}
