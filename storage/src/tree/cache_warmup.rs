//! Block cache warm-up: loads new tables into the cache before they become visible to reads.
//!
//! Until then, reads are served by the memtable or by the cached blocks that the new tables replace. Without warm-up,
//! each new block would cost a separate disk read just when the disk is busiest with writes.

use crate::cache::BlockSource;
use crate::disk::Disk;
use crate::sst::iter::TableIter;
use crate::sst::iter::readahead::AsyncReadahead;
use crate::throttle::yield_budget::{JobKind, YieldBudget};
use crate::tree::Tree;
use crate::tree::run::Run;
use crate::tree::table_output::OpenedTables;
use std::sync::Arc;

impl<D: Disk> Tree<D> {
    /// Loads the blocks of tables that are not yet installed into the cache, while it has free space. A read error only
    /// ends the warm-up of that table.
    pub(super) async fn warm_cache(&self, opened: &OpenedTables<D>, kind: JobKind) {
        let (cache, mut yielder) = (&self.engine.cache, YieldBudget::for_job(&self.engine.shares, kind));
        for table in opened.live_tables().into_iter().filter_map(|live| live.table.ok()) {
            let mut iter = TableIter::<D, AsyncReadahead>::from_block(table.clone(), 0);
            while cache.has_capacity() {
                let Ok(Some((handle, block))) = iter.next_block().await else { break };
                cache.insert(table.cache_ref_shared(), handle.number, &iter.detach_block(handle, block));
                yielder.consume(handle.bytes as usize).await;
            }
        }
    }
}

/// Whether more than half of the blocks of `runs` are cached. If so, their compaction output is worth caching too.
pub(super) fn are_mostly_cached<D: Disk>(runs: &[Arc<Run<D>>]) -> bool {
    let (mut cached, mut all) = (0, 0);
    for table in runs.iter().flat_map(|run| run.live_tables()).filter_map(|live| live.table.as_ref().ok()) {
        let (blocks, (_, slots)) = (table.footer().blocks as usize, table.cache_ref());
        cached += (0..blocks).filter(|block| slots.is_cached(*block)).count();
        all += blocks;
    }
    2 * cached > all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::tree::{FlushPoint, Lookup, LookupKey};
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    fn keys() -> Vec<[u8; 8]> {
        (0..2_000u64).map(u64::to_be_bytes).collect()
    }

    /// Returns the number of keys whose lookup needs a disk read.
    fn uncached_keys(tree: &Tree<FaultDisk>) -> usize {
        let (keys, mut uncached) = (keys(), 0);
        tree.multi_get_cached(keys.iter().map(|key| LookupKey::new(KEYSPACE, key)), |found| {
            uncached += usize::from(found == Lookup::NeedsIo)
        });
        uncached
    }

    fn write_and_flush(tree: &Tree<FaultDisk>, index: u64) {
        keys().iter().for_each(|key| tree.put(index, KEYSPACE, key, Bytes::from(vec![index as u8; 50])));
        block_on(tree.flush(FlushPoint { index, ..FlushPoint::default() }, Vec::new())).expect("flushes");
    }

    #[test]
    fn hot_data_stays_cached_across_flush_and_compaction() {
        let (disk, options) = (FaultDisk::new(3), EngineOptions::default());
        let engine = block_on(Engine::open(disk.clone(), "e", options)).expect("opens");
        let (read, cold) = (engine.tree(ShardId(1)), engine.tree(ShardId(2)));
        assert_eq!(uncached_keys(&read), 0);
        cold.multi_get_cached([LookupKey::new(KEYSPACE, b"one")], |_| {});
        write_and_flush(&read, 1);
        write_and_flush(&cold, 1);
        assert_eq!((uncached_keys(&read), uncached_keys(&cold)), (0, 2_000));
        write_and_flush(&read, 2);
        block_on(read.compact_fully()).expect("compacts");
        assert!(engine.stats().compactions > 0);
        assert_eq!(uncached_keys(&read), 0);
    }

    #[test]
    fn warmup_read_error_does_not_fail_the_flush() {
        let mut harmless = 0;
        for skip in 0..40 {
            let disk = FaultDisk::new(4);
            let engine = block_on(Engine::open(disk.clone(), "e", EngineOptions::default())).expect("opens");
            let tree = engine.tree(ShardId(1));
            assert_eq!(uncached_keys(&tree), 0);
            disk.inject(Injection { path: ".sst".into(), skip, fault: Fault::Eio });
            keys().iter().for_each(|key| tree.put(1, KEYSPACE, key, Bytes::from(vec![1; 50])));
            let flushed = block_on(tree.flush(FlushPoint { index: 1, ..FlushPoint::default() }, Vec::new()));
            harmless += usize::from(flushed.is_ok() && disk.pending_injections() == 0);
            let found = block_on(tree.get(KEYSPACE, &keys()[7])).expect("the memtable or a table has the key");
            assert_eq!(found.map(|value| value.version), Some(1));
        }
        assert!(harmless > 0, "some injected errors must hit warm-up reads");
    }
}
