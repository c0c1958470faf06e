//! Pinning policy: chooses the indexes and filters that stay in memory when not all of them fit the budget.
//!
//! A pinned filter saves a block read for a key that is absent from its table. A pinned index saves two index page
//! reads for each key that may be present. The upper levels hold about 10% of the data, and nearly every lookup uses
//! their indexes and filters. A last-level filter helps only keys that are absent from the whole tree. Last-level
//! filters are therefore unpinned first, then last-level indexes.
//!
//! The index of a table with several keyspaces has the priority of an upper-level index. It cannot be searched page by
//! page, so each lookup would have to read all of it.

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::limits::LAST_LEVEL;
use crate::manifest::TableEntry;
use crate::sst::reader::Table;
use crate::sst::reader::pinned::Pinning;
use crate::throttle::yield_budget::{YieldBudget, yield_now};
use crate::tree::TreeState;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// The properties of a table that the pinning policy uses.
#[derive(Clone, Copy, Debug)]
struct PinCandidate {
    is_last_level: bool,
    /// Whether the table has keys of several keyspaces.
    is_multi_keyspace: bool,
    pinning: Pinning,
    index_bytes: usize,
    filter_bytes: usize,
}

impl PinCandidate {
    /// Returns the memory that the table uses at `pinning`, in bytes.
    fn bytes_of(&self, pinning: Pinning) -> usize {
        match pinning {
            Pinning::Nothing => 0,
            Pinning::Index => self.index_bytes,
            Pinning::All => self.index_bytes + self.filter_bytes,
        }
    }

    /// Whether the part that `target` adds (the index or the filter) is among the first to be unpinned.
    fn is_low_priority(&self, target: Pinning) -> bool {
        self.is_last_level && !(self.is_multi_keyspace && target == Pinning::Index)
    }
}

/// Returns the pinning of each candidate within `budget_bytes`.
///
/// The budget goes to high-priority indexes, high-priority filters, low-priority indexes and low-priority filters, in
/// this order. Within a class, parts that are already pinned come first, to avoid reloading. A filter is pinned only
/// together with its index.
fn plan_pinning(candidates: &[PinCandidate], budget_bytes: usize) -> Vec<Pinning> {
    let mut plan = vec![Pinning::Nothing; candidates.len()];
    let mut left = budget_bytes;
    for (is_last, target) in
        [(false, Pinning::Index), (false, Pinning::All), (true, Pinning::Index), (true, Pinning::All)]
    {
        for is_pinned in [true, false] {
            for (candidate, planned) in candidates.iter().zip(&mut plan) {
                let (bytes, below) = match target {
                    Pinning::All => (candidate.filter_bytes, Pinning::Index),
                    _ => (candidate.index_bytes, Pinning::Nothing),
                };
                let is_eligible =
                    candidate.is_low_priority(target) == is_last && (candidate.pinning >= target) == is_pinned;
                if is_eligible && *planned == below && bytes <= left {
                    *planned = target;
                    left -= bytes;
                }
            }
        }
    }
    plan
}

/// Whether a repin is in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RepinState {
    #[default]
    Idle,
    Running,
    /// The tables changed during the current pass, so another pass must follow.
    Rerun,
}

/// Resets the state to `Idle` when the repin finishes or is canceled.
struct RepinGuard<'f>(&'f Cell<RepinState>);

impl Drop for RepinGuard<'_> {
    fn drop(&mut self) {
        self.0.set(RepinState::Idle);
    }
}

/// An open table and the shard that owns it.
struct ShardTable<D: Disk> {
    shard: ShardId,
    table: Arc<Table<D>>,
    candidate: PinCandidate,
}

impl<D: Disk> EngineState<D> {
    /// Unpins the indexes and filters that exceed the budget, and pins those that fit again.
    ///
    /// A table that cannot be read keeps its pinning. Only one repin runs at a time: a concurrent call returns at once
    /// and makes the running one do another pass.
    pub(crate) async fn repin(&self) {
        if self.repin_state.get() != RepinState::Idle {
            return self.repin_state.set(RepinState::Rerun);
        }
        let _guard = RepinGuard(&self.repin_state);
        loop {
            self.repin_state.set(RepinState::Running);
            self.repin_once().await;
            while !self.resize_block_cache() {
                yield_now().await;
            }
            if self.repin_state.get() == RepinState::Running {
                break;
            }
        }
    }

    /// Whether a repin would change the pinning of any table.
    pub(super) fn needs_repin(&self) -> bool {
        let items = self.shard_tables();
        let target = self.target_pinning(&items);
        items.iter().zip(&target).any(|(item, target)| item.candidate.pinning != *target)
    }

    /// Returns the pinning that each of `items` should have.
    fn target_pinning(&self, items: &[ShardTable<D>]) -> Vec<Pinning> {
        let budget = &self.context.budget;
        if budget.has_capacity(0) && items.iter().all(|item| item.candidate.pinning == Pinning::All) {
            return vec![Pinning::All; items.len()];
        }
        let candidates: Vec<PinCandidate> = items.iter().map(|item| item.candidate).collect();
        let own: usize = candidates.iter().map(|candidate| candidate.bytes_of(candidate.pinning)).sum();
        // Memory that only snapshots, iterators and compactions hold cannot be released here.
        let others = budget.used_bytes().saturating_sub(own);
        plan_pinning(&candidates, budget.max_bytes().saturating_sub(others))
    }

    async fn repin_once(&self) {
        let budget = &self.context.budget;
        let mut items = self.shard_tables();
        let target = self.target_pinning(&items);
        let mut yielder = YieldBudget::default();
        // Unpin first, so that the released memory is available for pinning.
        for grows in [false, true] {
            let mut changed: BTreeMap<ShardId, Vec<Arc<Table<D>>>> = BTreeMap::new();
            for (item, target) in items.iter_mut().zip(&target) {
                let candidate = item.candidate;
                let current = item.candidate.pinning;
                let more = candidate.bytes_of(*target).saturating_sub(candidate.bytes_of(current));
                if *target == current || (*target > current) != grows || !budget.has_capacity(more) && grows {
                    continue;
                }
                if let Ok(table) = item.table.with_pinning(*target).await {
                    changed.entry(item.shard).or_default().push(table.clone());
                    item.table = table;
                }
                // Unpinning an index computes the checksums of its pages.
                yielder.consume(candidate.index_bytes).await;
            }
            for (shard, tables) in changed {
                let tree = self.trees.borrow().get(&shard).cloned();
                tree.iter().for_each(|tree| tree.levels.replace_tables(&tables));
            }
        }
    }

    /// Returns the open tables of all trees.
    fn shard_tables(&self) -> Vec<ShardTable<D>> {
        let trees = self.trees.borrow();
        let tables = |(shard, tree): (&ShardId, &Rc<TreeState<D>>)| {
            let version = tree.levels.version();
            let open = version.live_tables().filter_map(|live| Some((&*live.entry, live.table.as_ref().ok()?)));
            let item = |(TableEntry { level, bounds, .. }, table): (&TableEntry, &Arc<Table<D>>)| {
                let (index_bytes, filter_bytes) = table.pinnable_bytes();
                let is_last_level = *level == LAST_LEVEL;
                let is_multi_keyspace = bounds.smallest().0 != bounds.largest().0;
                let candidate = PinCandidate {
                    is_last_level,
                    is_multi_keyspace,
                    pinning: table.pinning(),
                    index_bytes,
                    filter_bytes,
                };
                ShardTable { shard: *shard, table: table.clone(), candidate }
            };
            open.map(item).collect::<Vec<_>>()
        };
        trees.iter().flat_map(tables).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::sst::block::compression::Compression;
    use crate::tree::{FlushPoint, Tree};
    use Pinning::{All, Index, Nothing};
    use bytes::Bytes;
    use ringkv_wire::ids::KeyspaceId;
    use std::ops::Range;

    /// Returns the pinning of each upper-level table, and the pinned bytes of the last level.
    fn pinned_state(engine: &Engine<FaultDisk>) -> (Vec<Pinning>, usize) {
        let items = engine.0.shard_tables();
        let (last, above): (Vec<_>, Vec<_>) =
            items.iter().map(|item| item.candidate).partition(|candidate| candidate.is_last_level);
        (
            above.iter().map(|candidate| candidate.pinning).collect(),
            last.iter().map(|candidate| candidate.bytes_of(candidate.pinning)).sum(),
        )
    }

    fn write_keys(tree: &Tree<FaultDisk>, keys: Range<u64>, first: u64) {
        for (n, index) in keys.zip(first..) {
            tree.put(index, KeyspaceId(1), format!("{n:06}").as_bytes(), Bytes::from_static(&[7; 100]));
        }
    }

    fn flush(tree: &Tree<FaultDisk>, index: u64) {
        let at = FlushPoint { index, ..FlushPoint::default() };
        block_on(tree.flush(at, Vec::new())).unwrap();
    }

    /// Opens an engine with a read budget of `cache_bytes`, and fills its last level with several tables.
    fn loaded(cache_bytes: usize) -> (Engine<FaultDisk>, Tree<FaultDisk>) {
        let uncompressed = Compression::None;
        let options =
            EngineOptions { cache_bytes, block_bytes: 512, table_bytes: 16 << 10, ..EngineOptions::default() };
        let options = EngineOptions { compression: uncompressed, bottommost_compression: uncompressed, ..options };
        let engine = block_on(Engine::open(FaultDisk::new(1), "e", options)).unwrap();
        let tree = engine.tree(ShardId(1));
        write_keys(&tree, 0..2000, 1);
        flush(&tree, 2000);
        // A single table would only be moved. Two tables are compacted, which splits the output.
        write_keys(&tree, 0..2000, 2001);
        flush(&tree, 4000);
        block_on(tree.compact_fully()).unwrap();
        (engine, tree)
    }

    #[test]
    fn new_tables_displace_last_level_metadata_until_compacted() {
        let (whole, _) = loaded(1 << 20);
        let all = whole.stats().mapped_bytes;
        assert_eq!(pinned_state(&whole), (Vec::new(), all as usize));
        let budget = all * 9 / 10;
        let (engine, tree) = loaded(budget as usize * 8 / 7);
        let (above, first) = pinned_state(&engine);
        assert!(above.is_empty() && (budget * 8 / 10..=budget).contains(&(first as u64)), "{first} of {budget}");
        assert_eq!(engine.stats().mapped_bytes, first as u64);

        write_keys(&tree, 500..600, 4001);
        flush(&tree, 4100);
        let (above, then) = pinned_state(&engine);
        assert!(!above.is_empty() && above.iter().all(|pinning| *pinning == All), "{above:?}");
        assert!(then < first && engine.stats().mapped_bytes <= budget, "{then} after {first}");

        block_on(tree.compact_fully()).unwrap();
        let (above, now) = pinned_state(&engine);
        assert!(above.is_empty() && now > then && engine.stats().mapped_bytes <= budget, "{now} after {then}");
        // Deleting all keys removes the tables and releases their memory.
        (0..2000)
            .zip(4101..)
            .for_each(|(n, index): (u64, u64)| tree.delete(index, KeyspaceId(1), format!("{n:06}").as_bytes()));
        flush(&tree, 6100);
        block_on(tree.compact_fully()).unwrap();
        assert_eq!(engine.stats().mapped_bytes, 0);
    }

    #[test]
    fn only_tables_beyond_the_memory_get_grouped_indexes_which_then_stay_pinned() {
        let indexes = |cache_bytes, may_group| {
            let options = EngineOptions { cache_bytes, block_bytes: 512, ..EngineOptions::default() };
            let options = EngineOptions { bottommost_compression: Compression::None, ..options };
            let engine = block_on(Engine::open(FaultDisk::new(1), "e", options)).unwrap();
            if may_group {
                engine.allow_grouped_indexes();
            }
            let tree = engine.tree(ShardId(1));
            for first in (0..8_000).step_by(1_000) {
                write_keys(&tree, first..first + 1_000, first + 1);
                flush(&tree, first + 1_000);
                block_on(tree.compact_fully()).unwrap();
            }
            let tables = Vec::from_iter(engine.0.shard_tables().iter().map(|table| table.candidate));
            (tables.iter().map(|it| it.index_bytes).sum::<usize>(), tables.iter().all(|it| it.pinning >= Index))
        };
        let (bytes, _) = indexes(8 << 20, false);
        assert_eq!(indexes(8 << 20, true), (bytes, true));
        assert_eq!([false, true].map(|may_group| indexes(bytes * 2 / 3, may_group).1), [false, true]);
    }

    fn candidate(is_last_level: bool, pinning: Pinning) -> PinCandidate {
        PinCandidate { is_last_level, is_multi_keyspace: false, pinning, index_bytes: 10, filter_bytes: 12 }
    }

    #[test]
    fn last_level_filters_are_unpinned_before_indexes() {
        let candidates = [candidate(true, All), candidate(false, All), candidate(true, All)];
        let planned = |budget_bytes| plan_pinning(&candidates, budget_bytes);
        assert_eq!(planned(66), [All, All, All]);
        assert_eq!(planned(65), [All, All, Index]);
        assert_eq!(planned(42), [Index, All, Index]);
        assert_eq!(planned(41), [Index, All, Nothing]);
        assert_eq!(planned(21), [Index, Index, Nothing], "the remaining budget pins a last-level index");
        assert_eq!(planned(9), [Nothing; 3]);
    }

    #[test]
    fn multi_keyspace_index_is_unpinned_last() {
        let mixed = PinCandidate { is_multi_keyspace: true, ..candidate(true, Nothing) };
        assert_eq!(plan_pinning(&[candidate(true, All), mixed], 10), [Nothing, Index]);
        assert_eq!(plan_pinning(&[candidate(true, All), mixed], 32), [All, Index], "its filter has low priority");
    }

    #[test]
    fn already_pinned_metadata_has_priority() {
        assert_eq!(
            plan_pinning(&[candidate(true, Nothing), candidate(true, All)], 22),
            [Index, Index],
            "an index has priority over a filter"
        );
        assert_eq!(plan_pinning(&[candidate(true, Index), candidate(true, All)], 32), [Index, All]);
        assert_eq!(plan_pinning(&[candidate(true, Nothing), candidate(true, Index)], 10), [Nothing, Index]);
        assert_eq!(plan_pinning(&[candidate(true, Nothing)], 100), [All], "metadata that fits is pinned again");
    }
}
