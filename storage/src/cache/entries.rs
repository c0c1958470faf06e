//! The entries of the block cache, and their eviction by the generalized CLOCK algorithm (Smith, "Sequentiality and
//! Prefetching in Database Systems", 1978).
//!
//! The map is a B-tree, because it grows by one node at a time. A hash table for millions of blocks would stall the
//! store whenever it is allocated or rehashed. Most hits bypass the map, and a flush inserts its blocks in key order.

use super::slots::{CHUNK_SLOTS, Hits, SLOT_BYTES, Slots};
use super::{BlockSlots, Key, NOT_CACHED, ON_HEAP, SLOT_WEIGHT, SlotRef, fits_in_slot, weight};
use crate::sst::block::Block;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Weak};

/// The most entries that the CLOCK hand visits for one eviction. If all have hits, it evicts one with the fewest.
const VISITS_MAX: usize = 256;
/// Number of entries that each insertion checks for orphans. This keeps orphans to at most about 25% of the entries.
const ORPHAN_CHECKS_PER_INSERT: usize = 4;
/// Number of holes that are never released, so that the next few insertions do not allocate a freed chunk again.
const HOLES_KEPT: usize = CHUNK_SLOTS / 2;

/// A cached block.
struct Entry {
    /// The table's array at the time of insertion. It is gone once the table is closed or its index is unpinned.
    table: Weak<BlockSlots>,
    storage: Storage,
}

enum Storage {
    Slot(u32),
    Heap(Box<HeapBlock>),
}

/// A block that is too large for a slot.
struct HeapBlock {
    block: Block,
    hits: Hits,
}

impl Entry {
    fn hits<'e>(&'e self, slots: &'e Slots) -> &'e Hits {
        match &self.storage {
            Storage::Slot(number) => slots.hits(*number),
            Storage::Heap(heap) => &heap.hits,
        }
    }

    fn set_state(&self, key: Key, state: u32) {
        if let Some(table) = self.table.upgrade() {
            table.set(key.1 as usize, state);
        }
    }
}

/// All cached blocks. The [`BlockSlots`] of their tables follow each change.
#[derive(Default)]
pub(super) struct Entries {
    map: BTreeMap<Key, Entry>,
    pub slots: Slots,
    bytes: usize,
    /// The key that the CLOCK hand visited last.
    hand: Key,
    /// The key that the orphan check visited last.
    orphan_cursor: Key,
}

impl Entries {
    /// Returns the total weight of the blocks.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the block of `key`, and counts a hit of it.
    pub fn hit(&self, key: Key) -> Option<SlotRef<'_>> {
        let entry = self.map.get(&key)?;
        entry.hits(&self.slots).add();
        Some(match &entry.storage {
            Storage::Slot(number) => SlotRef::Slot(self.slots.bytes(*number)),
            Storage::Heap(heap) => SlotRef::Heap(&heap.block),
        })
    }

    /// Adds a block whose key is absent.
    pub fn insert(&mut self, key: Key, table: &Arc<BlockSlots>, block: &Block) {
        let storage = if fits_in_slot(block) {
            Storage::Slot(self.slots.store(block))
        } else {
            // Holes must not hold memory that the budget gives to this block.
            self.release_holes(weight(block));
            Storage::Heap(Box::new(HeapBlock { block: block.clone(), hits: Hits::default() }))
        };
        self.bytes += weight(block);
        self.link(key, Entry { table: Arc::downgrade(table), storage });
    }

    pub fn remove(&mut self, key: Key) {
        let Some(entry) = self.map.remove(&key) else { return };
        entry.set_state(key, NOT_CACHED);
        match entry.storage {
            Storage::Slot(number) => {
                self.slots.free(number);
                self.bytes -= SLOT_WEIGHT;
            }
            Storage::Heap(heap) => self.bytes -= weight(&heap.block),
        }
    }

    /// Gives the block of `from`, if it is cached, to `table` under the key `to`.
    pub fn rename(&mut self, from: Key, to: Key, table: &Arc<BlockSlots>) {
        let Some(entry) = self.map.remove(&from) else { return };
        entry.set_state(from, NOT_CACHED);
        self.remove(to);
        self.link(to, Entry { table: Arc::downgrade(table), storage: entry.storage });
    }

    /// Evicts blocks until their weight is at most `bytes_max`.
    pub fn evict_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some(victim) = self.find_victim()
        {
            self.remove(victim);
        }
    }

    /// Checks the next few entries, and removes the *orphans*: blocks whose table is no longer open.
    pub fn remove_some_orphans(&mut self) {
        let mut orphans = [None; ORPHAN_CHECKS_PER_INSERT];
        for (orphan, (&key, entry)) in orphans.iter_mut().zip(cycle_after(&self.map, self.orphan_cursor)) {
            self.orphan_cursor = key;
            *orphan = (entry.table.strong_count() == 0).then_some(key);
        }
        orphans.into_iter().flatten().for_each(|key| self.remove(key));
    }

    /// Releases `bytes` of holes, or as many as there are to spare.
    pub fn release_holes(&mut self, bytes: usize) {
        let surplus = self.slots.holes().saturating_sub(HOLES_KEPT);
        for _ in 0..surplus.min(bytes.div_ceil(SLOT_BYTES)) {
            if let Some((key, number)) = self.slots.close_hole() {
                let entry = self.map.remove(&key).expect("a slot in use has an entry");
                self.link(key, Entry { table: entry.table, storage: Storage::Slot(number) });
            }
        }
    }

    /// Makes the map, the slot and the table refer to `entry`.
    fn link(&mut self, key: Key, entry: Entry) {
        match entry.storage {
            Storage::Slot(number) => {
                self.slots.set_key(number, key);
                entry.set_state(key, number + 1);
            }
            Storage::Heap(_) => entry.set_state(key, ON_HEAP),
        }
        let replaced = self.map.insert(key, entry);
        assert!(replaced.is_none(), "a block must not be cached twice");
    }

    /// Moves the hand to the next block without hits, and returns the victim.
    fn find_victim(&mut self) -> Option<Key> {
        let mut victim = None;
        let mut fewest_hits = u8::MAX;
        for (&key, entry) in cycle_after(&self.map, self.hand).take(VISITS_MAX) {
            self.hand = key;
            let hits = entry.hits(&self.slots).take_one();
            if hits == 0 {
                return Some(key);
            }
            if hits < fewest_hits {
                fewest_hits = hits;
                victim = Some(key);
            }
        }
        victim
    }
}

impl Drop for Entries {
    fn drop(&mut self) {
        // A table may outlive the cache.
        self.map.iter().for_each(|(&key, entry)| entry.set_state(key, NOT_CACHED));
    }
}

/// Iterates over the entries after `key`, and then over all entries again and again.
fn cycle_after(map: &BTreeMap<Key, Entry>, key: Key) -> impl Iterator<Item = (&Key, &Entry)> {
    map.range((Excluded(key), Unbounded)).chain(map.iter().cycle())
}
