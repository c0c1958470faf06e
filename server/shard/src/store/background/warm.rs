//! Cache warm-up: fills the free part of the block cache, one tree at a time.

use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;

impl BackgroundHandler<'_> {
    /// Starts to load a tree into the free part of the block cache, unless a task is doing so. Leaders come first.
    ///
    /// The CPU throttle does not apply: the cache misses that the task prevents would cost more than the task.
    pub(crate) fn start_warming(&mut self) {
        if self.background.is_warming || self.env.stop_by_ns.is_some() || self.env.failed.is_some() {
            return;
        }
        let leads = |shard| self.shards.slot(shard).is_some_and(|slot| self.shards[slot].replica.is_leader());
        let cold = self.shards.trees().filter(|state| state.tree.warmer().needs_warming());
        let Some(state) = cold.min_by_key(|state| !leads(state.shard)) else { return };
        let key = state.key();
        let warm = state.tree.warm_cache();
        self.background.is_warming = true;
        self.env.spawn(async move { TaskResult::Warmed { key, bytes: warm.await } });
    }

    pub(crate) fn on_warmed(&mut self, bytes: u64) {
        self.background.is_warming = false;
        self.counters.cache_warmed_bytes += bytes;
        self.start_warming();
    }
}
