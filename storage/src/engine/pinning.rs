//! What of all tables stays in memory when indexes and filters together are more than there is room for.
//!
//! A filter spares a block read for a key that is not in its table; an index spares the read of two of its pages for each key that may
//! be. Above the last levels, where a tenth of the data is, both serve nearly every lookup; in them a filter serves only keys that are
//! nowhere. So what goes first are filters of last levels, then their indexes. The index of a table with several keyspaces stays as long as
//! those above them: its pages lead nowhere, and each lookup without it would read all of it.

use crate::disk::Disk;
use crate::engine::EngineState;
use crate::limits::LAST_LEVEL;
use crate::manifest::TableEntry;
use crate::sst::reader::Table;
use crate::sst::reader::pinned::Pinning;
use crate::tree::TreeState;
use ringkv_wire::ids::ShardId;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// A table, as what stays is decided.
#[derive(Clone, Copy, Debug)]
struct PinCandidate {
    is_last_level: bool,
    /// It has keys of several keyspaces.
    is_multi_keyspace: bool,
    pinning: Pinning,
    index_bytes: usize,
    filter_bytes: usize,
}

impl PinCandidate {
    /// What so much of it takes.
    fn bytes_of(&self, pinning: Pinning) -> usize {
        match pinning {
            Pinning::Nothing => 0,
            Pinning::Index => self.index_bytes,
            Pinning::All => self.index_bytes + self.filter_bytes,
        }
    }

    /// Whether so much of it is among what goes first.
    fn is_low_priority(&self, target: Pinning) -> bool {
        self.is_last_level && !(self.is_multi_keyspace && target == Pinning::Index)
    }
}

/// What of each is to be in memory, within `room_bytes`. What is there already comes before others of its kind.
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
                    (*planned, left) = (target, left - bytes);
                }
            }
        }
    }
    plan
}

/// Whether it is being decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RepinState {
    #[default]
    Idle,
    Running,
    /// Tables have changed since that began.
    Rerun,
}

/// It is no longer, however it ends.
struct RepinGuard<'f>(&'f Cell<RepinState>);

impl Drop for RepinGuard<'_> {
    fn drop(&mut self) {
        self.0.set(RepinState::Idle);
    }
}

/// A table of a tree.
struct ShardTable<D: Disk> {
    shard: ShardId,
    table: Arc<Table<D>>,
    candidate: PinCandidate,
}

impl<D: Disk> EngineState<D> {
    /// Lets go what does not fit, and brings into memory what does again. What cannot be read stays as it is. One at a time: whoever comes
    /// meanwhile has it done once more.
    pub(crate) async fn repin(&self) {
        if self.repin_state.get() != RepinState::Idle {
            return self.repin_state.set(RepinState::Rerun);
        }
        let _guard = RepinGuard(&self.repin_state);
        loop {
            self.repin_state.set(RepinState::Running);
            self.repin_once().await;
            if self.repin_state.get() == RepinState::Running {
                break;
            }
        }
        self.resize_block_cache();
    }

    /// Whether more of the tables would be in memory, or less, if it were decided now.
    pub(super) fn needs_repin(&self) -> bool {
        let items = self.shard_tables();
        let target = self.target_pinning(&items);
        items.iter().zip(&target).any(|(item, target)| item.candidate.pinning != *target)
    }

    /// What of each of these is to be in memory.
    fn target_pinning(&self, items: &[ShardTable<D>]) -> Vec<Pinning> {
        let budget = &self.context.budget;
        if budget.has_capacity(0) && items.iter().all(|item| item.candidate.pinning == Pinning::All) {
            return vec![Pinning::All; items.len()];
        }
        let candidates: Vec<PinCandidate> = items.iter().map(|item| item.candidate).collect();
        let own: usize = candidates.iter().map(|candidate| candidate.bytes_of(candidate.pinning)).sum();
        // What snapshots, walks and merges have besides cannot be let go.
        let others = budget.used_bytes().saturating_sub(own);
        plan_pinning(&candidates, budget.max_bytes().saturating_sub(others))
    }

    async fn repin_once(&self) {
        let (budget, mut items) = (&self.context.budget, self.shard_tables());
        let target = self.target_pinning(&items);
        for grows in [false, true] {
            let mut changed: BTreeMap<ShardId, Vec<Arc<Table<D>>>> = BTreeMap::new();
            for (item, target) in items.iter_mut().zip(&target) {
                let (candidate, current) = (item.candidate, item.candidate.pinning);
                let more = candidate.bytes_of(*target).saturating_sub(candidate.bytes_of(current));
                if *target == current || (*target > current) != grows || !budget.has_capacity(more) && grows {
                    continue;
                }
                if let Ok(table) = item.table.with_pinning(*target).await {
                    changed.entry(item.shard).or_default().push(table.clone());
                    item.table = table;
                }
            }
            for (shard, tables) in changed {
                let tree = self.trees.borrow().get(&shard).cloned();
                tree.iter().for_each(|tree| tree.replace_tables(&tables));
            }
        }
    }

    /// The open tables of all trees.
    fn shard_tables(&self) -> Vec<ShardTable<D>> {
        let trees = self.trees.borrow();
        let tables = |(shard, tree): (&ShardId, &Rc<TreeState<D>>)| {
            let version = tree.version();
            let open = version.live_tables().filter_map(|live| Some((&*live.entry, live.table.as_ref().ok()?)));
            let item = |(TableEntry { level, bounds, .. }, table): (&TableEntry, &Arc<Table<D>>)| {
                let (index_bytes, filter_bytes) = table.pinnable_bytes();
                let (is_last_level, is_multi_keyspace) =
                    (*level == LAST_LEVEL, bounds.smallest().0 != bounds.largest().0);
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

    /// What of each table is in memory above the last levels; what of those in them is, bytes.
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

    /// Some tables of a last level, with so much for reads.
    fn loaded(cache_bytes: usize) -> (Engine<FaultDisk>, Tree<FaultDisk>) {
        let uncompressed = Compression::None;
        let options =
            EngineOptions { cache_bytes, block_bytes: 512, table_bytes: 16 << 10, ..EngineOptions::default() };
        let options = EngineOptions { compression: uncompressed, bottommost_compression: uncompressed, ..options };
        let engine = block_on(Engine::open(FaultDisk::new(1), "e", options)).unwrap();
        let tree = engine.tree(ShardId(1));
        write_keys(&tree, 0..2000, 1);
        flush(&tree, 2000);
        // One table is only moved; two are merged and cut.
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
        // The whole table is gone, and with it what it took.
        (0..2000)
            .zip(4101..)
            .for_each(|(n, index): (u64, u64)| tree.delete(index, KeyspaceId(1), format!("{n:06}").as_bytes()));
        flush(&tree, 6100);
        block_on(tree.compact_fully()).unwrap();
        assert_eq!(engine.stats().mapped_bytes, 0);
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
        assert_eq!(planned(21), [Index, Index, Nothing], "what is left serves one of the others");
        assert_eq!(planned(9), [Nothing; 3]);
    }

    #[test]
    fn multi_keyspace_index_is_unpinned_last() {
        let mixed = PinCandidate { is_multi_keyspace: true, ..candidate(true, Nothing) };
        assert_eq!(plan_pinning(&[candidate(true, All), mixed], 10), [Nothing, Index]);
        assert_eq!(plan_pinning(&[candidate(true, All), mixed], 32), [All, Index], "its filter is like others");
    }

    #[test]
    fn already_pinned_metadata_has_priority() {
        assert_eq!(
            plan_pinning(&[candidate(true, Nothing), candidate(true, All)], 22),
            [Index, Index],
            "an index comes before a filter"
        );
        assert_eq!(plan_pinning(&[candidate(true, Index), candidate(true, All)], 32), [Index, All]);
        assert_eq!(plan_pinning(&[candidate(true, Nothing), candidate(true, Index)], 10), [Nothing, Index]);
        assert_eq!(plan_pinning(&[candidate(true, Nothing)], 100), [All], "and what fits comes back");
    }
}
