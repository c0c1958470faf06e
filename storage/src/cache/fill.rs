//! Filling the free part of a block cache, and removing the blocks of replaced tables.
//!
//! A flush or a compaction caches its blocks while it writes them. The table is not open then, so its blocks are stored
//! under a provisional ID until [`BlockCache::adopt`] gives them to the open table.

use super::{BlockCache, BlockSlots, BlockStorage, NOT_CACHED, ON_HEAP, SLOT_BYTES, heap_weight, lock};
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
        self.map.borrow().capacity() as usize
    }

    /// Returns the part of the budget that no block uses, in bytes.
    pub(crate) fn free_bytes(&self) -> usize {
        self.budget_bytes().saturating_sub(self.bytes() as usize)
    }

    /// Returns the memory that the blocks and the unused slots take, in bytes.
    pub(crate) fn allocated_bytes(&self) -> usize {
        self.bytes() as usize + lock(&self.free).len() * SLOT_BYTES
    }

    /// Returns the size of the largest raw block that [`BlockCache::fill`] would accept now, or 0 if the cache is full.
    pub(crate) fn fill_bytes_max(&self) -> usize {
        let room = self.free_bytes().min(self.budget_bytes() / 8).saturating_sub(heap_weight(0) as usize);
        room - room % SLOT_BYTES
    }

    /// Inserts a block that nobody has asked for, unless that would evict another one.
    pub(crate) fn fill(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        if block.raw().len() <= self.fill_bytes_max() {
            self.try_insert(table, number, block);
        }
    }

    /// Gives those of `blocks` that are cached under the ID `provisional` to the open `table`.
    pub(crate) fn adopt(&self, provisional: u64, table: (u64, &Arc<BlockSlots>), blocks: Range<usize>) {
        let mut map = self.map.borrow_mut();
        let mut slots = self.slots.borrow_mut();
        for number in blocks {
            let Some((_, mut entry)) = map.remove(&(provisional, number as u64)) else { continue };
            let key = (table.0, number as u64);
            entry.block_slots = Arc::downgrade(table.1);
            let state = match entry.storage {
                BlockStorage::Heap(_) => ON_HEAP,
                BlockStorage::Slot { number: slot, .. } => {
                    slots.keys[slot as usize] = key;
                    slots.tables[slot as usize] = Some(entry.block_slots.clone());
                    slot + 1
                }
            };
            map.insert(key, entry);
            table.1.set(number, if map.peek(&key).is_some() { state } else { NOT_CACHED });
        }
    }

    /// Removes `blocks` of the table with the cache ID `table`.
    pub(crate) fn remove(&self, table: u64, blocks: Range<usize>) {
        let mut map = self.map.borrow_mut();
        blocks.for_each(|number| drop(map.remove(&(table, number as u64))));
    }
}
