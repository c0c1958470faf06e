//! Schedules the rewrites of single tables: those that a split has left with the keys of two shards, oversized
//! ones, and the trims that replace a compaction which does not fit on the disk.
//!
//! An inherited file is freed only when its last link goes. That link therefore comes first, so the two children of a
//! split alternate, and together need the space of about one table.

use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::{ManualStep, TreeState};
use ringkv_storage::disk::Disk;
use ringkv_storage::tree::{CompactionKind::Deep, SharedTables, TrimBudget};
use ringkv_wire::ids::Now;

impl BackgroundHandler<'_> {
    /// Returns the tables of the replica's parent and sibling on this store, if it has inherited any.
    fn shared_tables(&self, state: &TreeState) -> SharedTables {
        let map = &self.env.map;
        let parent = state.tree.rewriter().has_inherited_tables().then(|| map.parent_of(state.shard)).flatten();
        let children = parent.and_then(|parent| map.children_of(parent)).into_iter().flatten();
        let relatives = children.chain(parent).filter(|&shard| shard != state.shard);
        let tables =
            relatives.filter_map(|shard| self.shards.tree(shard)).flat_map(|it| it.tree.levels().tables().list());
        tables.map(|table| table.id).collect()
    }

    /// Returns whether a rewrite must wait because space is short, and the replica's parent would keep the old file.
    fn awaits_parent_deletion(&self, state: &TreeState) -> bool {
        self.env.map.parent_of(state.shard).is_some_and(|parent| self.shards.slot(parent).is_some())
            && self.wal.spare_bytes(self.env) == Some(0)
    }

    /// Starts to rewrite one inherited table. Returns whether there was one that fits on the disk.
    pub(super) fn start_rewrite(&mut self, now: Now) -> bool {
        let is_due = |state: &&TreeState| {
            state.tree.rewriter().has_inherited_tables()
                && !state.maintenance.is_compacting()
                && self.may_compact(now, state)
                && !self.awaits_parent_deletion(state)
        };
        let due = self.shards.trees().filter(is_due).map(|state| (state, self.shared_tables(state)));
        let Some((state, shared)) = due.min_by_key(|(state, shared)| !state.tree.rewriter().has_last_link(shared))
        else {
            return false;
        };
        let table_bytes = state.tree.rewriter().inherited_table_bytes(&shared);
        if table_bytes > self.wal.compaction_bytes() {
            return false;
        }
        self.spawn_compaction(state.key(), Deep, async move |tree| {
            tree.rewriter().rewrite_inherited_table(&shared).await
        });
        self.background.rewrite_turn_bytes = self.background.rewrite_turn_bytes.saturating_sub(table_bytes);
        self.counters.inherited_table_rewrites += 1;
        true
    }

    /// Starts to cut up a table that is too large for a trim on a full disk. Returns whether it did.
    pub(super) fn start_cut(&mut self, now: Now) -> bool {
        let free_bytes = self.wal.compaction_bytes();
        let is_due =
            |state: &&TreeState| state.tree.rewriter().has_oversized_table(free_bytes) && self.may_compact(now, state);
        let Some(key) = self.shards.trees().find(is_due).map(|state| state.key()) else { return false };
        self.spawn_compaction(key, Deep, async move |tree| tree.rewriter().cut_oversized_table(free_bytes).await);
        true
    }

    pub(super) fn trim_budget(&self, state: &TreeState) -> TrimBudget {
        TrimBudget {
            free_bytes: self.env.host.disk().free_bytes().unwrap_or(u64::MAX),
            ballast_bytes: self.wal.space.ballast_bytes.unwrap_or(0),
            shared: self.shared_tables(state),
        }
    }

    /// Starts to trim a tree that has work left, although no compaction or rewrite could start. Returns whether it did.
    pub(super) fn start_trim(&mut self, now: Now) -> bool {
        let has_last_link = |state: &TreeState| {
            state.tree.rewriter().has_inherited_tables()
                && state.tree.rewriter().has_last_link(&self.shared_tables(state))
        };
        let is_due = |state: &&TreeState| {
            let is_requested = matches!(state.maintenance.manual, Some(ManualStep::Compact(_)));
            (is_requested || state.tree.compactor().needs_compaction() || has_last_link(state))
                && self.may_compact(now, state)
                && (is_requested || !self.awaits_parent_deletion(state))
                && state.tree.trimmer().can_trim(&self.trim_budget(state))
        };
        let best =
            self.shards.trees().filter(is_due).max_by_key(|it| (has_last_link(it), it.tree.levels().dead_bytes()));
        let Some((key, budget)) = best.map(|state| (state.key(), self.trim_budget(state))) else { return false };
        self.spawn_compaction(key, Deep, async move |tree| tree.trimmer().trim(&budget).await);
        true
    }
}
