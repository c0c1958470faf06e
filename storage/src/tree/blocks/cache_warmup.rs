//! Block cache warm-up: keeps the free part of the cache filled with table blocks.
//!
//! A block that a lookup has to read costs about ten times the CPU time of a block that is loaded in bulk. Flushes and
//! compactions therefore cache their blocks as they write them ([`OutputCache`]).
//! [`Tree::warm_cache`](crate::tree::Tree::warm_cache) reads the other tables sequentially: those found at a restart,
//! those of a snapshot, and those for which there was no room. Neither evicts a block, so both end when the cache is
//! full.

use crate::cache::fill::provisional_id;
use crate::cache::{BlockCache, BlockSlots};
use crate::disk::Disk;
use crate::sst::iter::TableIter;
use crate::sst::iter::readahead::AsyncReadahead;
use crate::sst::reader::Table;
use crate::sst::writer::TableWriter;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::{YieldBudget, yield_now};
use crate::tree::Warmer;
use std::ops::Range;
use std::sync::{Arc, Weak};

/// A warm-up starts only if 1/16 of the cache is free. Evictions always leave a little room, which is not worth it.
const FREE_DIVISOR: usize = 16;
/// Number of cache entries that a task changes without a chance to yield.
const ENTRIES_PER_SLICE: usize = 96;
/// Number of blocks that a warm-up skips between two yields, because they are cached.
const SKIPS_PER_SLICE: usize = 16 << 10;
/// Only a lookup caches a larger block. Its cost is per byte, so loading it in advance would save no CPU time, and
/// would cost every replica a copy into new memory at each flush and compaction.
const BLOCK_BYTES_MAX: usize = 512 << 10;

/// Returns the size of the largest block that is now worth caching before a lookup asks for it.
fn block_bytes_max(cache: &BlockCache) -> usize {
    cache.fill_bytes_max().min(BLOCK_BYTES_MAX)
}

/// Splits the block numbers below `blocks` into time slices.
pub(crate) fn block_slices(blocks: usize) -> impl Iterator<Item = Range<usize>> {
    (0..blocks).step_by(ENTRIES_PER_SLICE).map(move |from| from..blocks.min(from + ENTRIES_PER_SLICE))
}

/// Owns the cached blocks of a job's output until the tables are open. If the job fails, the blocks become orphans.
#[derive(Default)]
pub(in crate::tree) struct OutputCache(Option<Arc<BlockSlots>>);

impl OutputCache {
    /// Moves the blocks that `writer` has finished into `cache`, and tells the writer how much room is left.
    pub(in crate::tree) fn take_blocks<D: Disk>(&mut self, cache: Option<&BlockCache>, writer: &mut TableWriter<D>) {
        let Some(cache) = cache else { return };
        let (file_number, builder) = writer.number_and_builder();
        for (number, block) in builder.take_copies(block_bytes_max(cache)) {
            cache.fill((provisional_id(file_number), self.0.get_or_insert_default()), number, &block);
        }
    }

    /// Like [`OutputCache::take_blocks`], after the last record of the table.
    pub(in crate::tree) fn take_last_blocks<D: Disk>(
        &mut self,
        cache: Option<&BlockCache>,
        writer: &mut TableWriter<D>,
    ) {
        writer.number_and_builder().1.end_block();
        self.take_blocks(cache, writer);
    }

    /// Gives `table` its cached blocks.
    pub(in crate::tree) async fn hand_over<D: Disk>(&self, cache: &BlockCache, table: &Table<D>) {
        Activity::CacheFill.enter();
        let mut budget = YieldBudget::default();
        for blocks in block_slices(self.0.as_ref().map_or(0, |_| table.footer().blocks as usize)) {
            cache.adopt(provisional_id(table.table_ref().number), table.cache_ref_shared(), blocks);
            budget.consume_long_step().await;
        }
    }
}

impl<D: Disk> Warmer<'_, D> {
    /// Returns whether the block cache has room, and may lack blocks of this tree.
    pub fn needs_warming(&self) -> bool {
        let cache = &self.engine.cache;
        let has_room = cache.fill_bytes_max() > 0 && cache.free_bytes() >= cache.budget_bytes() / FREE_DIVISOR;
        has_room && self.levels.may_be_cold() && !self.levels.version().runs.is_empty()
    }

    /// Starts a warm-up, and returns its tables. Weak references let a compaction delete those that it replaces.
    pub(in crate::tree) fn start(&self) -> Vec<Weak<Table<D>>> {
        self.levels.set_may_be_cold(false);
        self.levels.version().tables().map(Arc::downgrade).collect()
    }

    /// Runs [`Tree::warm_cache`](crate::tree::Tree::warm_cache).
    pub(in crate::tree) async fn warm(&self, tables: &[Weak<Table<D>>]) -> u64 {
        Activity::CacheFill.enter();
        let cache = &self.engine.cache;
        let mut bytes = 0;
        for table in tables.iter().filter_map(Weak::upgrade) {
            if table.index().is_some() && !table.is_corrupt() {
                bytes += warm_table(cache, &table, || self.has_table(&table)).await;
            }
            if cache.fill_bytes_max() == 0 {
                // The rest is loaded if the cache gets room again.
                self.levels.set_may_be_cold(true);
                break;
            }
        }
        bytes
    }

    fn has_table(&self, table: &Arc<Table<D>>) -> bool {
        !self.levels.is_retired() && self.levels.version().tables().any(|other| Arc::ptr_eq(other, table))
    }
}

/// Loads the uncached blocks of `table` while they fit. Returns the number of bytes read.
async fn warm_table<D: Disk>(cache: &BlockCache, table: &Arc<Table<D>>, is_live: impl Fn() -> bool) -> u64 {
    let blocks = table.footer().blocks as usize;
    let slots = table.cache_ref().1;
    let mut iter = None;
    let mut yielder = YieldBudget::default();
    let mut bytes = 0;
    for number in (0..blocks).take_while(|_| cache.fill_bytes_max() > 0) {
        let fits = || table.block_handle(number).is_ok_and(|handle| handle.bytes as usize <= block_bytes_max(cache));
        if slots.is_cached(number) || !fits() {
            if number % SKIPS_PER_SLICE == 0 {
                yield_now().await;
            }
            continue;
        }
        let iter = iter.get_or_insert_with(|| TableIter::<D, AsyncReadahead>::from_block(table.clone(), number));
        iter.skip_to_block(number);
        let Ok(Some((handle, block))) = iter.next_block().await else { break };
        cache.fill(table.cache_ref_shared(), number, &iter.detach_block(handle, block));
        bytes += u64::from(handle.bytes);
        yielder.consume(handle.bytes as usize).await;
    }
    if bytes > 0 && !is_live() {
        // A compaction has replaced the table meanwhile, and has already removed its other blocks.
        for blocks in block_slices(blocks) {
            cache.remove(table.cache_ref().0, blocks);
            yielder.consume_long_step().await;
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::{FlushPoint, Lookup, LookupKey, Tree};
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    const KEYSPACE: KeyspaceId = KeyspaceId(1);
    const KEYS: u64 = 2_000;

    fn open(disk: &FaultDisk, cache_bytes: usize) -> (Engine<FaultDisk>, Tree<FaultDisk>) {
        let options = EngineOptions { cache_bytes, ..EngineOptions::default() };
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let tree = engine.tree(ShardId(1));
        (engine, tree)
    }

    /// Every 100th value is too large for a cache slot.
    fn value(key: u64, index: u64) -> Vec<u8> {
        vec![(key + index) as u8; if key.is_multiple_of(100) { 10_000 } else { 500 }]
    }

    /// Returns the number of keys whose lookup needs a disk read. The others must have their value from `index`.
    fn uncached_keys(tree: &Tree<FaultDisk>, index: u64) -> usize {
        let mut uncached = 0;
        for key in 0..KEYS {
            tree.reader().multi_get_cached([LookupKey::new(KEYSPACE, &key.to_be_bytes())], |found| match found {
                Lookup::NeedsIo => uncached += 1,
                found => {
                    assert_eq!(
                        found,
                        Lookup::Found { version: index, value: &value(key, index), buffer: None, expiry_ms: u64::MAX }
                    )
                }
            });
        }
        uncached
    }

    fn write_and_flush(tree: &Tree<FaultDisk>, index: u64) {
        (0..KEYS).for_each(|key| tree.put(index, KEYSPACE, &key.to_be_bytes(), Bytes::from(value(key, index))));
        block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).expect("flushes");
    }

    #[test]
    fn flush_and_compaction_cache_their_output_and_free_their_input() {
        let (engine, tree) = open(&FaultDisk::new(3), 64 << 20);
        write_and_flush(&tree, 1);
        let one_copy = engine.stats().cache_bytes;
        assert_eq!(uncached_keys(&tree, 1), 0);
        write_and_flush(&tree, 2);
        block_on(tree.compact_fully()).expect("compacts");
        assert_eq!((uncached_keys(&tree, 2), block_on(tree.warm_cache())), (0, 0));
        assert!(engine.stats().compactions > 0 && engine.stats().cache_bytes < one_copy * 5 / 4);
    }

    #[test]
    fn reopened_tree_is_warmed_once_and_again_after_the_cache_has_regrown() {
        let disk = FaultDisk::new(4);
        write_and_flush(&open(&disk, 64 << 20).1, 1);
        let (engine, tree) = open(&disk, 64 << 20);
        for _ in 0..2 {
            assert!(tree.warmer().needs_warming() && uncached_keys(&tree, 1) == KEYS as usize);
            block_on(tree.warm_cache());
            assert!(!tree.warmer().needs_warming() && uncached_keys(&tree, 1) == 0);
            while !engine.limit_block_cache(0) {}
            assert!(!tree.warmer().needs_warming() && engine.stats().cache_bytes == 0);
            engine.limit_block_cache(usize::MAX);
        }
    }

    #[test]
    fn warm_up_ends_when_the_data_exceeds_the_cache() {
        let disk = FaultDisk::new(5);
        let cache_bytes = 256 << 10;
        write_and_flush(&open(&disk, cache_bytes).1, 1);
        let (_engine, tree) = open(&disk, cache_bytes);
        assert!((1..=cache_bytes as u64).contains(&block_on(tree.warm_cache())));
        for key in (0..3 * KEYS).map(|n| n * 7 % KEYS) {
            block_on(tree.get(KEYSPACE, &key.to_be_bytes())).expect("reads");
            assert!(!tree.warmer().needs_warming());
        }
    }

    #[test]
    fn large_block_is_cached_only_by_a_lookup() {
        let (engine, tree) = open(&FaultDisk::new(8), 64 << 20);
        let large = Bytes::from_iter((0..BLOCK_BYTES_MAX as u64).map(|n| ringkv_wire::splitmix::mix(n) as u8));
        let is_cached = |key: &[u8]| {
            let mut is_found = false;
            let keys = [LookupKey::new(KEYSPACE, key)];
            tree.reader().multi_get_cached(keys, |found| is_found = matches!(found, Lookup::Found { .. }));
            is_found
        };
        tree.put(1, KEYSPACE, b"large", large.clone());
        tree.put(1, KEYSPACE, b"medium", large.slice(..BLOCK_BYTES_MAX / 2));
        block_on(tree.flush(FlushPoint { index: 1, ..FlushPoint::default() }, Vec::new())).expect("flushes");
        assert_eq!(block_on(tree.warm_cache()), 0);
        assert!(!tree.warmer().needs_warming() && engine.stats().cache_bytes < BLOCK_BYTES_MAX as u64);
        assert!(is_cached(b"medium") && !is_cached(b"large"));

        let found = block_on(tree.get(KEYSPACE, b"large")).expect("reads").expect("the key exists");
        assert!(found.value == large && is_cached(b"large"));
    }

    #[test]
    fn read_errors_only_end_the_warm_up() {
        let disk = FaultDisk::new(6);
        write_and_flush(&open(&disk, 64 << 20).1, 1);
        let (_engine, tree) = open(&disk, 64 << 20);
        (0..2).for_each(|_| disk.inject(Injection { path: ".sst".into(), skip: 0, fault: Fault::Eio }));
        block_on(tree.warm_cache());
        let found = block_on(tree.get(KEYSPACE, &7u64.to_be_bytes())).expect("reads");
        assert_eq!((found.map(|value| value.version), disk.pending_injections()), (Some(1), 0));
    }

    #[test]
    fn merge_reads_released_large_values_again() {
        let (_engine, tree) = open(&FaultDisk::new(7), 1 << 20);
        let value = |key: u8, index: u64| vec![key + index as u8; if key % 3 == 2 { 9 } else { (1 << 20) + 1 }];
        let mut expected = std::collections::BTreeMap::new();
        for (index, keys) in [(1, [0, 2, 4, 6]), (2, [1, 2, 4, 5]), (3, [0, 3, 4, 8])] {
            keys.iter().for_each(|&key| tree.put(index, KEYSPACE, &[key], Bytes::from(value(key, index))));
            expected.extend(keys.map(|key| (key, index)));
            block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).expect("flushes");
        }
        block_on(tree.compact_fully()).expect("compacts");
        for (key, index) in expected {
            let found = block_on(tree.get(KEYSPACE, &[key])).expect("reads").expect("the key exists");
            assert!(found.value == value(key, index), "key {key}");
        }
    }
}
