//! Block fetchers, which let several lookups share one disk read after a block cache miss.

use crate::cache::{BlockSlots, BlockSource};
use crate::error::StorageError;
use crate::sst::block::Block;
use crate::sst::block::view::BlockView;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

/// Number of blocks that [`RecentBlocks`] keeps. Lookups in key order need only the latest block of each run.
const RECENT_BLOCKS_MAX: usize = 16;

/// Strategy for loading a block that is not in the cache.
pub trait FetchBlock {
    /// Returns the block, and awaits `read` only if no other lookup supplies it. See [`BlockSource::fetch`].
    fn fetch(
        &self,
        block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> impl Future<Output = Result<Block, StorageError>>;
    /// See [`BlockSource::admit_read`].
    fn admit_read(&self, _bytes: usize) -> impl Future<Output = impl Sized> {
        async {}
    }
}

/// A block cache combined with a fetcher for its misses.
pub struct CachedFetcher<'c, C, B> {
    /// The cache that is searched first.
    pub cache: &'c C,
    /// The source of the blocks that are not cached.
    pub fetcher: B,
}

impl<C: BlockSource, B: FetchBlock> BlockSource for CachedFetcher<'_, C, B> {
    fn with_block<T>(
        &self,
        table: (u64, &BlockSlots),
        number: usize,
        visit: impl FnOnce(BlockView<'_>) -> T,
    ) -> Option<T> {
        self.cache.with_block(table, number, visit)
    }

    fn with_raw(&self, table: (u64, &BlockSlots), number: usize, visit: &mut dyn FnMut(&[u8])) -> Option<()> {
        self.cache.with_raw(table, number, visit)
    }

    fn insert(&self, table: (u64, &Arc<BlockSlots>), number: usize, block: &Block) {
        self.cache.insert(table, number, block);
    }

    fn fetch(
        &self,
        block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> impl Future<Output = Result<Block, StorageError>> {
        self.fetcher.fetch(block_key, read)
    }

    fn admit_read(&self, bytes: usize) -> impl Future<Output = impl Sized> {
        self.fetcher.admit_read(bytes)
    }
}

/// Small LRU list of blocks for a batch of sequential lookups, most recent first. It is needed because a full block
/// cache does not admit a block on its first read.
#[derive(Default)]
pub struct RecentBlocks(RefCell<VecDeque<((u64, usize), Block)>>);

impl FetchBlock for RecentBlocks {
    async fn fetch(
        &self,
        block_key: (u64, usize),
        read: impl Future<Output = Result<Block, StorageError>>,
    ) -> Result<Block, StorageError> {
        let at = self.0.borrow().iter().position(|(cached, _)| *cached == block_key);
        let cached = at.and_then(|at| self.0.borrow_mut().remove(at));
        let block = match cached {
            Some((_, block)) => block,
            None => read.await?,
        };
        let mut recent = self.0.borrow_mut();
        recent.truncate(RECENT_BLOCKS_MAX - 1);
        recent.push_front((block_key, block.clone()));
        Ok(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::version::LookupStep;
    use crate::tree::{FlushPoint, LookupKey};
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    #[test]
    fn batch_reads_each_block_once() {
        let disk = FaultDisk::new(9);
        let keyspace = KeyspaceId(1);
        // No block cache, and about 8 entries per block.
        let options = EngineOptions { caches_blocks: false, block_bytes: 512, ..EngineOptions::default() };
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let tree = engine.tree(ShardId(1));
        for run in 0..2u64 {
            let keys = (0..400u64).filter(|key| run == 0 || key % 50 == 0);
            keys.for_each(|key| tree.put(run + 1, keyspace, &key.to_be_bytes(), Bytes::from(vec![run as u8; 50])));
            block_on(tree.flush(FlushPoint { index: run + 1, ..FlushPoint::default() }, Vec::new())).expect("flushes");
        }
        let version = tree.levels().version();
        let cache = &engine.0.cache;
        disk.inject(Injection { path: ".sst".into(), skip: 100, fault: Fault::Eio });
        let keys: Vec<[u8; 8]> = (0..400u64).map(|n| (n * 7 % 400).to_be_bytes()).collect();
        let mut unread: Vec<_> = keys
            .iter()
            .map(|key| match version.get_cached(0, cache, LookupKey::new(keyspace, key)).expect("no corruption") {
                LookupStep::NeedsIo(at) => (at, key),
                LookupStep::Done(found) => panic!("got {found:?} without a disk read"),
            })
            .collect();
        unread.sort_by_key(|(_, key)| *key);
        let fetcher = CachedFetcher { cache, fetcher: RecentBlocks::default() };
        for (at, key) in unread {
            let found = block_on(version.resume_get(at, &fetcher, LookupKey::new(keyspace, key)))
                .expect("no disk error")
                .value();
            let newest = u64::from_be_bytes(*key).is_multiple_of(50);
            assert_eq!(found.map(|value| value.value[0]), Some(u8::from(newest)), "{key:?}");
        }
        assert_eq!(disk.pending_injections(), 1, "each block is read only once");
    }
}
