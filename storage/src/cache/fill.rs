//! Filling the free part of a block cache, and removing the blocks of replaced tables.
//!
//! A flush or a compaction caches its blocks while it writes them. The table is not open then, so its blocks are stored
//! under a provisional ID until [`BlockCache::adopt`] gives them to the open table.

use super::{BlockCache, BlockSlots, BlockSource, SLOT_BYTES, heap_weight};
use crate::sst::block::Block;
use std::ops::Range;
use std::sync::Arc;

/// Returns the ID of the blocks of a table file that is not open yet. It differs from the cache ID of any open table.
pub(crate) fn provisional_id(file_number: u64) -> u64 {
    file_number | 1 << 63
}

impl BlockCache {
    /// Returns the budget, in bytes.
    pub(crate) fn budget_bytes(&self) -> usize {
        self.budget_bytes.get()
    }

    /// Returns the part of the budget that no block uses, in bytes.
    pub(crate) fn free_bytes(&self) -> usize {
        self.budget_bytes().saturating_sub(self.bytes() as usize)
    }

    /// Returns the memory that the blocks and the unused slots take, in bytes.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.bytes() as usize + self.entries.borrow().slots.unused() * SLOT_BYTES
    }

    /// Returns the size of the largest raw block that [`BlockCache::fill`] would accept now, or 0 if the cache is full.
    pub(crate) fn fill_bytes_max(&self) -> usize {
        let room = self.free_bytes().min(self.budget_bytes() / 8).saturating_sub(heap_weight(0));
        room - room % SLOT_BYTES
    }

    /// Inserts a block that nobody has asked for, unless that would evict another one.
    pub(crate) fn fill(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        if block.raw().len() <= self.fill_bytes_max() {
            self.insert(table, number, block);
        }
    }

    /// Gives those of `blocks` that are cached under the ID `provisional` to the open `table`.
    pub(crate) fn adopt(&self, provisional: u64, table: (u64, &Arc<BlockSlots>), blocks: Range<usize>) {
        let mut entries = self.entries.borrow_mut();
        blocks.for_each(|number| entries.rename((provisional, number as u64), (table.0, number as u64), table.1));
    }

    /// Removes `blocks` of the table with the cache ID `table`.
    pub(crate) fn remove(&self, table: u64, blocks: Range<usize>) {
        let mut entries = self.entries.borrow_mut();
        blocks.for_each(|number| entries.remove((table, number as u64)));
    }
}
