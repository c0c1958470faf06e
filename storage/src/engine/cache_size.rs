//! The size of the block cache: what indexes and filters leave, within a limit that the engine's owner may change.

use crate::disk::Disk;
use crate::engine::{CACHE_RESIZE_STEPS, Engine, EngineState, block_cache_bytes};
use crate::sst::reader::Table;
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::YieldBudget;
use crate::tree::blocks::cache_warmup::block_slices;
use std::cell::{Cell, RefCell};

/// The most bytes that one call of [`Engine::limit_block_cache`] evicts. This keeps the call to a few milliseconds.
const SHRINK_STEP_BYTES: usize = 16 << 20;
/// The most bytes that one call of [`EngineState::resize_block_cache`] evicts for indexes and filters.
const RESIZE_STEP_BYTES: usize = 128 << 10;

/// The engine's state for sizing its block cache.
#[derive(Default)]
pub(super) struct CacheSize {
    /// The owner's limit in bytes, if it is below `cache_bytes`.
    limit_bytes: Cell<Option<usize>>,
    /// The cache ID and the block count of each replaced table that may still have cached blocks.
    replaced: RefCell<Vec<(u64, usize)>>,
}

impl<D: Disk> Engine<D> {
    /// Returns the memory that the block cache has allocated, in bytes.
    pub fn block_cache_bytes(&self) -> usize {
        self.0.cache.allocated_bytes()
    }

    /// Limits the block cache to `limit_bytes`, because memory is short. `usize::MAX` lifts the limit.
    ///
    /// One call evicts at most 16 MiB. Returns false if the caller must call again to reach the limit. After the limit
    /// has risen, the trees [need warming](crate::tree::Warmer::needs_warming).
    pub fn limit_block_cache(&self, limit_bytes: usize) -> bool {
        let state = &self.0;
        let all = self.0.options.cache_bytes;
        let current = state.cache_size.limit_bytes.get().unwrap_or(all);
        let wanted = limit_bytes.min(all);
        let next = if wanted < current {
            wanted.max(current.min(state.cache.allocated_bytes()).saturating_sub(SHRINK_STEP_BYTES))
        } else if wanted > current && wanted >= all.min(current + all / CACHE_RESIZE_STEPS) {
            state.trees.borrow().values().for_each(|tree| tree.levels.set_may_be_cold(true));
            wanted
        } else {
            return true;
        };
        state.cache_size.limit_bytes.set(Some(next));
        state.resize_block_cache();
        next == wanted
    }
}

impl<D: Disk> EngineState<D> {
    /// Gives the block cache the part of `cache_bytes` that indexes and filters do not use, up to the owner's limit.
    ///
    /// The limit applies at once. Otherwise the cache shrinks by one step, and the result is false if more must follow.
    pub(super) fn resize_block_cache(&self) -> bool {
        if !self.options.caches_blocks {
            return true;
        }
        let wanted = block_cache_bytes(self.options.cache_bytes, self.context.budget.used_bytes());
        let current = self.cache.budget_bytes().min(self.cache.allocated_bytes());
        let limit = self.cache_size.limit_bytes.get().unwrap_or(usize::MAX);
        let next = wanted.max(current.saturating_sub(RESIZE_STEP_BYTES)).min(limit);
        self.cache.set_budget(next);
        next <= wanted
    }

    /// Notes that `table` has left its tree. [`EngineState::uncache_replaced_tables`] then frees its blocks.
    pub(crate) fn uncache_later(&self, table: &Table<D>) {
        if self.cache.bytes() > 0 {
            self.cache_size.replaced.borrow_mut().push((table.cache_ref().0, table.footer().blocks as usize));
        }
    }

    /// Removes the blocks of replaced tables, so that their room is free for the tables that replace them.
    pub(super) async fn uncache_replaced_tables(&self) {
        let job = Activity::CacheEvict.enter();
        let mut budget = YieldBudget::default();
        for (table, blocks) in self.cache_size.replaced.take() {
            for blocks in block_slices(blocks) {
                self.cache.remove(table, blocks);
                budget.consume_long_step().await;
            }
        }
        job.enter();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::engine::EngineOptions;
    use crate::tree::FlushPoint;
    use ringkv_wire::ids::{KeyspaceId, ShardId};

    #[test]
    fn cache_gives_way_to_indexes_in_steps() {
        let options = EngineOptions { cache_bytes: 2 << 20, ..EngineOptions::default() };
        let engine = block_on(Engine::open(FaultDisk::new(1), "e", options)).unwrap();
        let tree = engine.tree(ShardId(1));
        (0..600_u32).for_each(|key| tree.put(1, KeyspaceId(1), &key.to_be_bytes(), vec![7; 3_000].into()));
        block_on(tree.flush(FlushPoint { index: 1, ..FlushPoint::default() }, Vec::new())).unwrap();

        let _indexes = engine.0.context.budget.reserve(1 << 20);
        assert!(!engine.0.resize_block_cache());
        assert!(engine.stats().cache_bytes > 3 << 19);
        block_on(engine.repin());
        assert!(engine.stats().cache_bytes <= 1 << 20);
    }
}
