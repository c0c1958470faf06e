//! Lock-striped block cache. Each stripe is a [`BlockCache`] with its own mutex, so readers seldom contend.

use crate::lock;
use ringkv_storage::internals::{BlockCache, BlockSlots, BlockSource, IterCache, prefaulted_chunk};
use ringkv_storage::sst::block::Block;
use ringkv_storage::sst::block::view::BlockView;
use ringkv_wire::splitmix::mix;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::Thread;

/// Maximum number of stripes.
const STRIPES_MAX: usize = 16;
/// Minimum initial budget of a stripe, unless there is only one.
const STRIPE_BYTES_MIN: usize = 4 << 20;

/// The block cache that all tables of a database share.
pub(crate) struct ShardedCache {
    stripes: Box<[Mutex<BlockCache>]>,
    /// The thread that prefaults cache memory.
    preallocator: OnceLock<Thread>,
}

impl ShardedCache {
    /// Creates a cache of at most `budget` bytes.
    pub fn new(budget: usize) -> ShardedCache {
        let stripes = (budget / STRIPE_BYTES_MIN).clamp(1, STRIPES_MAX);
        let stripe = |_| Mutex::new(BlockCache::new(budget / stripes));
        ShardedCache { stripes: (0..stripes).map(stripe).collect(), preallocator: OnceLock::new() }
    }

    /// Registers the thread that calls [`ShardedCache::preallocate`]. It is unparked whenever a stripe grows.
    pub fn set_preallocator(&self, preallocator: Thread) {
        let _ = self.preallocator.set(preallocator);
    }

    /// Prefaults one spare chunk for a stripe that has started its last chunk. Returns false if no stripe needs one.
    ///
    /// A stripe that can already hold its share of `max_bytes` gets none. Readers never wait for this method: without a
    /// spare chunk they allocate one themselves.
    pub fn preallocate(&self, max_bytes: u64) -> bool {
        let max_bytes = max_bytes / self.stripes.len() as u64;
        let Some(stripe) = self.stripes.iter().find(|stripe| lock(stripe).needs_spare_chunk(max_bytes)) else {
            return false;
        };
        let chunk = prefaulted_chunk();
        lock(stripe).set_spare_chunk(chunk);
        true
    }

    /// Changes the budget to `budget` bytes.
    pub fn set_budget(&self, budget: usize) {
        self.stripes.iter().for_each(|stripe| lock(stripe).set_budget(budget / self.stripes.len()));
    }

    /// Returns the number of bytes in use.
    pub fn bytes(&self) -> u64 {
        self.stripes.iter().map(|stripe| lock(stripe).bytes()).sum()
    }

    /// Returns the number of cache hits and misses.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        let counts = self.stripes.iter().map(|stripe| lock(stripe).hits_and_misses());
        counts.fold((0, 0), |(hits, misses), (more_hits, more_misses)| (hits + more_hits, misses + more_misses))
    }

    #[inline]
    fn stripe(&self, table: u64, number: usize) -> MutexGuard<'_, BlockCache> {
        let hash = mix(table << 32 ^ number as u64);
        lock(&self.stripes[((hash >> 32) as usize * self.stripes.len()) >> 32])
    }
}

impl IterCache for ShardedCache {
    fn get_block(&self, table: (u64, &BlockSlots), number: usize) -> Option<Block> {
        self.stripe(table.0, number).owned_block(table, number)
    }

    fn put_block(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        self.insert(table, number, block);
    }
}

impl BlockSource for ShardedCache {
    #[inline]
    fn with_block<T>(
        &self,
        table: (u64, &BlockSlots),
        number: usize,
        into: impl FnOnce(BlockView<'_>) -> T,
    ) -> Option<T> {
        self.stripe(table.0, number).with_block(table, number, into)
    }

    fn with_raw(&self, table: (u64, &BlockSlots), number: usize, into: &mut dyn FnMut(&[u8])) -> Option<()> {
        self.stripe(table.0, number).with_raw(table, number, into)
    }

    fn insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        let stripe = self.stripe(table.0, number);
        let before = stripe.chunk_count();
        stripe.insert(table, number, block);
        let grew = stripe.chunk_count() > before;
        drop(stripe);
        if grew {
            self.preallocator.get().into_iter().for_each(Thread::unpark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use ringkv_storage::key::Record;
    use ringkv_storage::sst::TableId;
    use ringkv_storage::sst::block::BlockBuilder;
    use ringkv_storage::sst::block::compression::Compressor;
    use ringkv_wire::ids::KeyspaceId;
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    fn block(value: &[u8]) -> Block {
        let mut builder = BlockBuilder::default();
        let mut out = Vec::new();
        let id = TableId([1; 16]);
        builder.add((KeyspaceId(1), b"key"), 1, &Record::new(1, Some(value)));
        builder.finish(&id, 0, &mut Compressor::default(), &mut out);
        Block::verify(Bytes::from(out), &id, 0, "t").expect("freshly built block is valid")
    }

    #[test]
    fn cached_blocks_are_not_shared_between_tables() {
        // Blocks of 3,000 bytes are cached in slots, and those of 5,000 bytes on the heap.
        let value = |table: u64, at: usize| vec![table as u8 * 60 + at as u8; 3000 + at % 2 * 2000];
        let value_in = |view: BlockView<'_>| view.find((KeyspaceId(1), b"key"), 1)?.record.value.map(<[u8]>::to_vec);
        for mib in [2, 12, 64] {
            let cache = ShardedCache::new(mib << 20);
            let tables = [1, 2, 3].map(|table| (table, Arc::new(BlockSlots::new(60))));
            let blocks = || (0..60).flat_map(|at| tables.iter().map(move |(table, slots)| (*table, slots, at)));
            for (table, slots, at) in blocks() {
                cache.insert((table, slots), at, &block(&value(table, at)));
            }
            for (table, slots, at) in blocks() {
                let found = cache.with_block((table, slots), at, value_in).flatten();
                assert!(found == Some(value(table, at)), "block {at} of table {table} in {mib} MiB");
            }
        }
    }

    #[test]
    fn preallocates_only_for_used_stripes_up_to_the_stored_size() {
        let cache = ShardedCache::new(16 << 20);
        let slots = Arc::new(BlockSlots::new(100));
        assert!(!cache.preallocate(u64::MAX), "an unused cache needs no memory");
        let (woken_tx, woken_rx) = channel();
        let sleeper = thread::Builder::new().spawn(move || {
            thread::park();
            woken_tx.send(()).expect("the test is still waiting");
        });
        cache.set_preallocator(sleeper.expect("spawn thread").thread().clone());
        cache.insert((1, &slots), 0, &block(&[1; 3000]));
        woken_rx.recv_timeout(Duration::from_secs(20)).expect("the preallocator is woken");
        assert!(!cache.preallocate(4 << 20), "the cache can already hold all tables");
        assert!(cache.preallocate(u64::MAX), "the used stripe gets a spare chunk");
        assert!(!cache.preallocate(u64::MAX), "one spare chunk is enough");
        cache.set_budget(1 << 20);
        cache.set_budget(16 << 20);
        assert!(cache.preallocate(u64::MAX), "a budget change drops the spare chunk");
    }
}
