//! SSTable builder: encodes sorted records into the bytes of a table, without doing I/O.

use crate::disk::{ALIGN, WRITE_BYTES};
use crate::key::{Record, TreeKey};
use crate::sst::TableId;
use crate::sst::block::compression::{Compression, Compressor};
use crate::sst::block::{BLOCK_TARGET_MAX, Block, BlockBuilder, LARGE_BLOCK_BYTES, TRAILER_BYTES};
use crate::sst::filter::FilterBuilder;
use crate::sst::footer::{FOOTER_BYTES, Footer, Section, TABLE_VERSION, TABLE_VERSION_NO_TTL, TABLE_VERSION_TTL};
use crate::sst::index::{IndexBuilder, IndexLayout, shared_prefix_len};
use crate::sst::properties::{ExpirySampler, Properties};
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;

/// An output buffer that exceeds this size grows at once to hold a whole write.
const SMALL_OUTPUT_BYTES: usize = 32 << 10;

/// The tables that get a [grouped](IndexLayout::Grouped) index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Grouping {
    /// None, so that release 0.4 can read them.
    #[default]
    Never,
    /// Those that consist mostly of large values, whose keys a scan then finds in the index.
    IfLargeValues,
    /// All, to save memory.
    Always,
}

/// Builds one table in memory.
///
/// Call [`add`](Self::add) for each record, then [`finish`](Self::finish). [`take`](Self::take) drains the output at
/// any time, so the whole table never has to be in memory.
#[derive(Default)]
pub struct TableBuilder {
    id: TableId,
    block_target_bytes: usize,
    grouping: Grouping,
    block: BlockBuilder,
    compressor: Compressor,
    /// First key of the block being built.
    block_first_key: (KeyspaceId, Vec<u8>),
    /// The [`BlockBuilder::sole_value`] of the block that is ending.
    sole_value: Option<(u64, u64, usize)>,
    /// Last key of the previous block.
    prev_block_last_key: Option<(KeyspaceId, Vec<u8>)>,
    out: Vec<u8>,
    /// Number of bytes at the start of `out` that the caller has already taken.
    taken_bytes: usize,
    /// File offset of `out[0]`: the number of bytes taken and then removed from `out`.
    drained_bytes: u64,
    index: IndexBuilder,
    filter: FilterBuilder,
    properties: Properties,
    expiries: ExpirySampler,
    /// Copies of finished blocks for the block cache, with their numbers.
    copies: Vec<(usize, Block)>,
    /// The sections that follow the blocks, once they have begun.
    index_output: Option<SectionOutput>,
    filter_output: Option<SectionOutput>,
    blocks: usize,
    filter_partitions: u32,
}

/// The block of one large value. Its stored form is `head`, `value`, `trailer` and their checksum.
pub(super) struct LargeBlock<'v> {
    pub offset: u64,
    pub head: Vec<u8>,
    /// Empty if the block is compressed. `head` then has the whole frame.
    pub value: &'v [u8],
    pub trailer: Vec<u8>,
}

/// A section that is appended to the output in parts.
struct SectionOutput {
    /// The range and the checksum of the parts so far.
    section: Section,
    parts: Box<dyn Iterator<Item = Vec<u8>> + Send + Sync>,
}

impl SectionOutput {
    fn new(id: &TableId, offset: u64, parts: impl Iterator<Item = Vec<u8>> + Send + Sync + 'static) -> SectionOutput {
        SectionOutput { section: Section::of(id, offset, &[]), parts: Box::new(parts.fuse()) }
    }

    /// Appends the next part to `out`, and returns its length.
    fn append_part(&mut self, out: &mut Vec<u8>) -> Option<usize> {
        let part = self.parts.next()?;
        self.section.range.end += part.len() as u64;
        self.section.crc = crc32c::crc32c_append(self.section.crc, &part);
        out.extend_from_slice(&part);
        Some(part.len())
    }
}

impl TableBuilder {
    /// Creates a builder for table `id`, with blocks of about `block_target_bytes` bytes before compression.
    ///
    /// # Panics
    /// If `block_target_bytes` is not between 512 and [`BLOCK_TARGET_MAX`].
    pub fn new(id: TableId, block_target_bytes: usize, compression: Compression) -> TableBuilder {
        assert!((512..=BLOCK_TARGET_MAX).contains(&block_target_bytes), "block target must be 512 to 32,768 bytes");
        TableBuilder { id, block_target_bytes, compressor: Compressor::new(compression), ..TableBuilder::default() }
    }

    /// Sets the rule for the layout of the index.
    pub fn with_grouping(self, grouping: Grouping) -> TableBuilder {
        TableBuilder { grouping, ..self }
    }

    /// Adds a record. A record larger than the block target gets its own block.
    ///
    /// # Panics
    /// If `key` is not greater than the previous key, or if [`BlockBuilder::add`] rejects the record.
    pub fn add(&mut self, key: TreeKey<'_>, record: &Record<'_>) {
        if self.add_entry(key, record) {
            self.close_block(record.value.unwrap_or_default());
        }
    }

    /// Like [`TableBuilder::add`], for a large value, which is neither copied nor offered to the block cache.
    ///
    /// The caller must next pass the stored form of the result to [`TableBuilder::append`].
    pub(super) async fn add_large<'v>(
        &mut self,
        key: TreeKey<'_>,
        record: &Record<'v>,
        budget: &mut YieldBudget,
    ) -> LargeBlock<'v> {
        let fills_block = self.add_entry(key, record);
        assert!(fills_block, "a large value must have its own block");
        let offset = self.place_block();
        let mut head = Vec::new();
        self.block.encode(&mut head);
        let mut value = record.value.unwrap_or_default();
        let raw_bytes = head.len() + value.len();
        let mut compression = Compression::None;
        let frame = self.compressor.compress_large([head.as_slice(), value], budget).await;
        if let Some(frame) = frame {
            head = frame;
            value = &[];
            compression = Compression::Zstd;
        }
        let mut trailer = Vec::new();
        self.block.end(raw_bytes, compression, &mut trailer);
        self.index_block(offset, head.len() + value.len() + TRAILER_BYTES);
        LargeBlock { offset, head, value, trailer }
    }

    /// Appends the next bytes of a [`LargeBlock`] to the output.
    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Adds a record to the block. Returns `true`, and leaves out the value, if the record fills a block by itself.
    #[inline(always)]
    fn add_entry(&mut self, key: TreeKey<'_>, record: &Record<'_>) -> bool {
        let last = self.block.last_key().unwrap_or_else(|| self.properties.largest());
        assert!(self.is_empty() || last < key, "keys must be added in strictly ascending order");
        let hash = key_hash(key.0, key.1);
        let mut estimate = self.block.estimate_with(key, record);
        if !self.block.is_empty() && estimate.bytes > self.block_target_bytes {
            self.close_block(&[]);
            estimate = self.block.estimate_with(key, record);
        }
        if self.block.is_empty() {
            self.block_first_key.0 = key.0;
            self.block_first_key.1.clear();
            self.block_first_key.1.extend_from_slice(key.1);
        }
        // A record that fills a block by itself ends that block, so its value can go directly to the output.
        let fills_block = estimate.bytes > self.block_target_bytes;
        self.block.add_estimated(key, hash, record, estimate, !fills_block);
        self.filter.add(self.id.filter_hash(hash));
        self.properties.add_deferring_largest(key, record);
        self.expiries.add(key.1.len() + record.value.map_or(0, <[u8]>::len), record.expiry_ms);
        fills_block
    }

    /// Returns whether no record has been added.
    pub fn is_empty(&self) -> bool {
        self.properties.entries == 0
    }

    /// Ends the block. `value` is the value of its last record, if the block builder has not copied it.
    fn close_block(&mut self, value: &[u8]) {
        let offset = self.place_block();
        let bytes = self.block.finish_with_value(value, (&self.id, offset), &mut self.compressor, &mut self.out);
        self.copies.extend(self.block.copy.take().map(|copy| (self.blocks, copy)));
        self.index_block(offset, bytes);
    }

    /// Records the last key of the current block, prepares the output for it, and returns its file offset.
    fn place_block(&mut self) -> u64 {
        if let Some(last) = self.block.last_key() {
            self.properties.set_largest(last);
        }
        self.sole_value = self.block.sole_value();
        if self.out.len() >= SMALL_OUTPUT_BYTES {
            // Growing by doubling would copy the pending output into untouched memory, without a chance to yield.
            self.out.reserve((WRITE_BYTES + SMALL_OUTPUT_BYTES).saturating_sub(self.out.len()));
        }
        // Start the block on a page boundary, so that reading it touches fewer pages, unless the padding would
        // exceed 12.5% of the block target.
        let padding = self.bytes().next_multiple_of(ALIGN as u64) - self.bytes();
        if padding as usize <= self.block_target_bytes / 8 {
            self.out.resize(self.out.len() + padding as usize, 0);
        }
        self.bytes()
    }

    /// Adds the block that has just ended to the index.
    fn index_block(&mut self, offset: u64, bytes: usize) {
        let before = self.prev_block_last_key.as_ref().map(|(keyspace, key)| (*keyspace, key.as_slice()));
        let first = (self.block_first_key.0, self.block_first_key.1.as_slice());
        self.index.add(before, first, offset, bytes);
        if let Some((version, expiry_ms, value_bytes)) = self.sole_value {
            self.index.add_sole_value(first, version, expiry_ms, value_bytes);
        }
        self.blocks += 1;
        let (keyspace, key) = self.properties.largest();
        self.prev_block_last_key = Some((keyspace, key.to_vec()));
    }

    /// Ends the current block, so that [`TableBuilder::take_copies`] returns it.
    pub(crate) fn end_block(&mut self) {
        if !self.block.is_empty() {
            self.close_block(&[]);
        }
    }

    /// Removes the copies of the finished blocks, with their numbers. From now on, the builder copies each block of at
    /// most `bytes_max` bytes. It copies none before the first call.
    pub(crate) fn take_copies(&mut self, bytes_max: usize) -> impl Iterator<Item = (usize, Block)> {
        self.block.copy_bytes_max = bytes_max;
        self.copies.drain(..)
    }

    /// Returns the number of bytes produced so far, excluding the block being built.
    pub fn bytes(&self) -> u64 {
        self.drained_bytes + self.out.len() as u64
    }

    /// Returns the number of bytes produced and not yet taken.
    pub fn pending_bytes(&self) -> usize {
        self.out.len() - self.taken_bytes
    }

    /// Moves pending output into `to`, and returns the number of bytes moved, which is a multiple of 4,096.
    pub fn take(&mut self, to: &mut [u8]) -> usize {
        let bytes = to.len().min(self.pending_bytes()) / ALIGN * ALIGN;
        to[..bytes].copy_from_slice(&self.out[self.taken_bytes..self.taken_bytes + bytes]);
        self.taken_bytes += bytes;
        // Shift the buffer only after the last call of a series, so that a large block is not moved several times.
        if self.pending_bytes() < bytes {
            self.out.drain(..self.taken_bytes);
            self.drained_bytes += std::mem::take(&mut self.taken_bytes) as u64;
            if self.out.capacity() > 4 * LARGE_BLOCK_BYTES {
                self.out.shrink_to_fit();
            }
        }
        bytes
    }

    /// Does one bounded step of the work that follows the last record: closing the block and building the filter.
    ///
    /// Returns `false` when no work remains. The caller can yield between steps to keep [`TableBuilder::finish`] short.
    pub fn step(&mut self) -> bool {
        self.end_block();
        // A table with one block gets no filter: it would save only that read, and cost as much memory as the block.
        self.blocks > 1 && self.filter_output.is_none() && self.filter.step()
    }

    /// Appends the next small part of the index or the filter, once [`TableBuilder::step`] has returned `false`.
    /// Returns the part's length, or `None` after the last one.
    pub(crate) fn append_part(&mut self) -> Option<usize> {
        let offset = self.bytes();
        let skip = self.shared_prefix_bytes();
        let begin_index = || {
            let has_large_values = 2 * self.index.head_value_bytes() > self.properties.value_bytes;
            if self.grouping == Grouping::IfLargeValues {
                self.grouping = if has_large_values { Grouping::Always } else { Grouping::Never };
            }
            let layout = if self.grouping == Grouping::Always { IndexLayout::Grouped } else { IndexLayout::Flat };
            SectionOutput::new(&self.id, offset, std::mem::take(&mut self.index).into_parts(layout, skip))
        };
        if let Some(bytes) = self.index_output.get_or_insert_with(begin_index).append_part(&mut self.out) {
            return Some(bytes);
        }
        let begin_filter = || {
            self.filter_partitions = self.filter.partition_count();
            SectionOutput::new(&self.id, offset, std::mem::take(&mut self.filter).into_parts())
        };
        self.filter_output.get_or_insert_with(begin_filter).append_part(&mut self.out)
    }

    fn shared_prefix_bytes(&self) -> u16 {
        shared_prefix_len(self.properties.smallest(), self.properties.largest())
    }

    /// Appends the index, filter, properties and footer, and returns the footer.
    ///
    /// The caller must then drain the remaining output with [`TableBuilder::take`].
    ///
    /// # Panics
    /// If no record was added.
    pub fn finish(&mut self) -> Footer {
        assert!(!self.is_empty(), "cannot finish an empty table");
        while self.step() {}
        while self.append_part().is_some() {}
        let index = self.index_output.take().expect("the index was appended").section;
        let filter = self.filter_output.take().expect("the filter was appended").section;
        if let Some(expiring) = &mut self.properties.expiring {
            expiring.quantiles_ms = self.expiries.quantiles_ms();
        }
        let properties = self.append_properties();
        let end = (self.bytes() + FOOTER_BYTES as u64).next_multiple_of(ALIGN as u64);
        let id = self.id;
        let file_bytes = end;
        let flat_version = if self.properties.expiring.is_some() { TABLE_VERSION_TTL } else { TABLE_VERSION_NO_TTL };
        let version = if self.grouping == Grouping::Always { TABLE_VERSION } else { flat_version };
        let footer = Footer {
            id,
            file_bytes,
            blocks_bytes: index.range.start,
            index,
            blocks: self.blocks as u32,
            filter,
            filter_partitions: self.filter_partitions,
            properties,
            shared_prefix_bytes: self.shared_prefix_bytes(),
            version,
        };
        self.out.resize((end - self.drained_bytes) as usize - FOOTER_BYTES, 0);
        self.out.extend_from_slice(&footer.encode());
        assert_eq!(self.bytes(), end, "the footer must end the file");
        footer
    }

    fn append_properties(&mut self) -> Section {
        let offset = self.bytes();
        let mut bytes = Vec::new();
        self.properties.encode(&mut bytes);
        let section = Section::of(&self.id, offset, &bytes);
        self.out.append(&mut bytes);
        section
    }
}

#[cfg(test)]
mod tests;
