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
    /// has risen, the trees [need warming](crate::tree::Tree::needs_warming).
    pub fn limit_block_cache(&self, limit_bytes: usize) -> bool {
        let state = &self.0;
        let all = self.0.options.cache_bytes;
        let current = state.cache_size.limit_bytes.get().unwrap_or(all);
        let wanted = limit_bytes.min(all);
        let next = if wanted < current {
            wanted.max(current.min(state.cache.allocated_bytes()).saturating_sub(SHRINK_STEP_BYTES))
        } else if wanted > current && wanted >= all.min(current + all / CACHE_RESIZE_STEPS) {
            state.trees.borrow().values().for_each(|tree| tree.may_be_cold.set(true));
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
    pub(super) fn resize_block_cache(&self) {
        if self.options.caches_blocks {
            let bytes = block_cache_bytes(self.options.cache_bytes, self.context.budget.used_bytes());
            self.cache.set_budget(bytes.min(self.cache_size.limit_bytes.get().unwrap_or(usize::MAX)));
        }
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
