//! The state of a tree. Each part has private fields, states its invariants, and knows no other part.

pub(super) mod levels;
pub(super) mod memtables;
pub(super) mod visibility;

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::tree::trim::Untrimmed;
use crate::tree::version::Version;
use crate::tree::{Levels, Memtables, Visibility};
use crate::util::async_mutex::AsyncMutex;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::rc::Rc;

/// The parts of one tree, in one allocation.
pub(crate) struct TreeState<D: Disk> {
    pub(super) memtables: Memtables,
    pub(crate) levels: Levels<D>,
    pub(super) visibility: Visibility,
    pub(super) untrimmed: Untrimmed,
    /// The size of the largest table that the cut of an oversized table has produced.
    pub(super) indivisible_bytes: Cell<u64>,
    /// Serializes flushes and snapshot installs, in call order.
    pub(super) flush_lock: AsyncMutex,
    /// Serializes compactions.
    pub(super) compaction_lock: AsyncMutex,
}

impl<D: Disk> TreeState<D> {
    pub(crate) fn new(engine: &EngineState<D>, shard: ShardId, version: Version<D>) -> Rc<TreeState<D>> {
        let visibility = Visibility::new(shard, None, version.log_time_ms());
        TreeState::of(Memtables::new(engine.options.seed), Levels::new(engine, shard, version), visibility)
    }

    /// Returns the state of a view: the current records, without the values that expire by `log_time_ms`.
    pub(super) fn for_view(&self, log_time_ms: u64) -> Rc<TreeState<D>> {
        let shard = self.levels.shard();
        let version = self.levels.version();
        let log_time_ms = log_time_ms.max(self.visibility.log_time_ms());
        let visibility = Visibility::new(shard, self.visibility.key_filter(&version), log_time_ms);
        TreeState::of(self.memtables.for_view(), Levels::uncounted(shard, version), visibility)
    }

    fn of(memtables: Memtables, levels: Levels<D>, visibility: Visibility) -> Rc<TreeState<D>> {
        Rc::new(TreeState {
            memtables,
            levels,
            visibility,
            untrimmed: Untrimmed::default(),
            indivisible_bytes: Cell::default(),
            flush_lock: AsyncMutex::default(),
            compaction_lock: AsyncMutex::default(),
        })
    }

    /// Takes the tree out of the engine's accounts, and marks its tables obsolete. Old handles can still read it.
    pub(crate) fn retire(&self, engine: &EngineState<D>) {
        self.memtables.retire(engine);
        self.levels.retire(engine);
    }
}
