//! Compaction scheduling: chooses the next tree to compact.
//!
//! A store has two compaction slots: one for level 0, and one for all other work. A long compaction of deep levels
//! therefore does not let level 0 of the other trees grow until writers are throttled. A tree uses one slot at a time.
//!
//! If no compaction is due or running, the store purges a tree of dropped keyspaces, runs a full compaction for an
//! operator or for an idle tree, trims a tree whose compaction does not fit, or measures a tree's dead data. The tree
//! itself chooses the input tables.

use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::{ReplicaKey, ShardState, TreeState};
use crate::store::wal::ballast_paths;
use ringkv_storage::compaction::activity::Load;
use ringkv_storage::disk::Disk;
use ringkv_storage::error::{DiskError, StorageError};
use ringkv_storage::tree::CompactionKind::{self, Deep, Level0};
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::Now;
use std::cmp::Reverse;

/// Delay before a tree's failed compaction is retried, ns.
const COMPACTION_RETRY_NS: u64 = 60_000_000_000;
/// The same after a lack of space. Writes may be waiting for the space that the compaction frees.
const NO_SPACE_RETRY_NS: u64 = 5_000_000_000;

fn lacks_space(error: &StorageError) -> bool {
    matches!(error, StorageError::Disk(DiskError::NoSpace { .. }))
}

/// Returns the tree to compact in each slot that is not `busy`. `due` lists the trees that are not being compacted,
/// each with the kind of its next compaction and its urgency.
fn fill_slots<T: Copy, U: Ord + Copy>(
    busy: &[CompactionKind],
    due: &[(T, CompactionKind, U)],
) -> [Option<(T, CompactionKind)>; 2] {
    [Level0, Deep].map(|slot| {
        let candidates = due.iter().filter(|(_, kind, _)| *kind == slot && !busy.contains(kind));
        candidates.max_by_key(|(_, _, urgency)| *urgency).map(|(tree, ..)| (*tree, slot))
    })
}

impl BackgroundHandler<'_> {
    /// Starts the most urgent compaction for each free slot. On a full disk, only those that free space run.
    pub(crate) fn start_compaction(&mut self, now: Now) {
        if self.wal.is_space_claimed(self.env) {
            return self.env.engine.set_due_runs(0);
        }
        let mut busy: Vec<_> = self.shards.trees().filter_map(|state| state.maintenance.compacting).collect();
        if self.wal.is_disk_full() || (self.wal.lacks_space(self.env) && self.pick_purge(now).is_some()) {
            self.env.engine.set_due_runs(0);
            return if busy.is_empty() {
                self.start_optional_compaction(now)
            };
        }
        // Slower writes do not help a tree that cannot be compacted.
        let is_able = |state: &&TreeState| {
            state.maintenance.is_compacting() || (self.may_compact(now, state) && self.has_space_for(state, 0))
        };
        let behind = self.shards.trees().filter(|state| state.tree.levels().due_runs() > 0).filter(is_able);
        self.env.engine.set_due_runs(behind.map(|state| state.tree.levels().due_runs()).max().unwrap_or(0));
        // Further splits and balancing moves wait for the rewrites of inherited tables. Under sustained writes a
        // compaction is always due, so the two take turns of the same size.
        if !busy.contains(&Deep) && self.background.rewrite_turn_bytes > 0 && self.start_rewrite(now) {
            busy.push(Deep);
        }
        let free =
            self.shards.trees().filter(|state| !state.maintenance.is_compacting() && self.may_compact(now, state));
        let free = free.filter(|state| self.has_space_for(state, busy.len()));
        // The tree with the most sorted runs comes first. A fixed order would starve the others under sustained writes.
        let urgency = |state: &TreeState| (state.tree.levels().run_count(), Reverse(state.shard));
        let due: Vec<_> = free
            .filter_map(|state| Some((state.key(), state.tree.compactor().due_compaction()?, urgency(state))))
            .collect();
        for (key, slot) in fill_slots(&busy, &due).into_iter().flatten() {
            let Some(state) = self.shards.tree_mut(key) else { continue };
            state.maintenance.compacting_fully = false;
            if slot == Deep {
                self.background.rewrite_turn_bytes = state.tree.compactor().due_compaction_bytes();
            }
            self.spawn_compaction(key, slot, async |tree| tree.compact().await.map(|()| true));
        }
        let is_deep_free = !busy.contains(&Deep) && due.iter().all(|(_, kind, _)| *kind != Deep);
        if !(is_deep_free && self.start_rewrite(now)) && busy.is_empty() && due.is_empty() {
            self.start_optional_compaction(now);
        }
    }

    /// Starts a purge, a step of a full compaction, a trim, a cut or a measurement. No compaction may be running.
    fn start_optional_compaction(&mut self, now: Now) {
        if let Some(key) = self.pick_purge(now) {
            return self.start_purge(key);
        }
        let requested = self.pick_manual_compaction(now);
        let Some(key) = requested.or_else(|| self.pick_full_compaction(now)) else {
            return if !self.start_trim(now) && !self.start_cut(now) {
                self.start_measurement(now)
            };
        };
        let Some(state) = self.shards.tree_mut(key) else { return };
        state.maintenance.compacting_fully = requested.is_none();
        // Run a single step, then pick again: another tree may have become more urgent.
        self.spawn_compaction(key, Deep, async |tree| tree.compact_fully_step().await);
    }

    fn start_measurement(&mut self, now: Now) {
        let due = self
            .shards
            .trees()
            .find(|state| self.may_compact(now, state) && state.tree.compactor().needs_measurement());
        let Some(key) = due.map(ShardState::key) else { return };
        self.spawn_compaction(key, Deep, async |tree| {
            tree.compactor().measure_hidden_bytes().await;
            Ok(false)
        });
    }

    fn start_purge(&mut self, key: ReplicaKey) {
        let round = self.purge_round();
        let dropped = self.background.dropped.ids.clone();
        let Some(state) = self.shards.tree_mut(key) else { return };
        state.maintenance.purged_round = round;
        let disk = self.env.host.disk();
        let [_, ballast] = ballast_paths(&self.env.config);
        self.spawn_compaction(key, Deep, async move |tree| {
            let mut compacted = tree.rewriter().drop_keyspaces(&dropped).await;
            if compacted.as_ref().is_err_and(lacks_space) && disk.remove(&ballast).await.is_ok() {
                compacted = tree.rewriter().drop_keyspaces(&dropped).await;
            }
            compacted
        });
    }

    /// Runs `job` on the tree of `key`, which occupies `slot` until [`Self::on_compacted`] gets the result.
    pub(super) fn spawn_compaction(
        &mut self,
        key: ReplicaKey,
        slot: CompactionKind,
        job: impl AsyncFnOnce(Tree<StoreDisk>) -> Result<bool, StorageError> + 'static,
    ) {
        let Some(state) = self.shards.tree_mut(key) else { return };
        state.maintenance.compacting = Some(slot);
        let tree = state.tree.clone();
        self.spawn_job(async move { TaskResult::Compacted { key, compacted: job(tree).await } });
    }

    /// Picks the first idle tree that needs a full compaction or is in the middle of one.
    fn pick_full_compaction(&self, now: Now) -> Option<ReplicaKey> {
        let is_due = |state: &&TreeState| {
            let ShardState { tree, maintenance, .. } = state;
            let is_idle = maintenance.activity.load() != Load::Heavy && !self.wal.is_congested(now);
            is_idle
                && self.may_compact(now, state)
                && (maintenance.compacting_fully || tree.compactor().needs_full_compaction())
                && tree.compactor().full_step_bytes() <= self.wal.compaction_bytes()
        };
        self.shards.trees().find(is_due).map(ShardState::key)
    }

    /// Returns whether the tree's due compaction fits beside `running` others. One that fills the disk would fail, and
    /// make the store give up its ballast.
    fn has_space_for(&self, state: &TreeState, running: usize) -> bool {
        state.tree.compactor().due_compaction_bytes() <= self.wal.compaction_bytes() / (1 + running as u64)
    }

    pub(super) fn may_compact(&self, now: Now, state: &TreeState) -> bool {
        // An incoming snapshot reuses the tables that this tree already has, so a compaction must not remove them.
        !self.snapshots.is_receiving(state.key())
            && state.replica.allows_compaction()
            && now.boot_ns >= state.maintenance.compact_from_ns
    }

    /// Handles a finished compaction. `Ok(false)` means that there was nothing to compact.
    pub(crate) fn on_compacted(&mut self, now: Now, key: ReplicaKey, compacted: Result<bool, StorageError>) {
        let Some(ShardState { maintenance, .. }) = self.shards.tree_mut(key) else { return };
        assert!(maintenance.is_compacting(), "a compaction finished without being started");
        maintenance.compacting = None;
        match compacted {
            Ok(any) => {
                maintenance.compacting_fully &= any;
                self.counters.compactions += u64::from(any);
            }
            Err(error) => {
                maintenance.compacting_fully = false;
                maintenance.purged_round = 0;
                maintenance.compact_from_ns =
                    now.boot_ns + if lacks_space(&error) { NO_SPACE_RETRY_NS } else { COMPACTION_RETRY_NS };
                self.skip_manual_compaction(key, &format!("the compaction failed: {error}"));
                tracing::error!(
                    "store {} cannot compact shard {}, and will try again: {error}; if this lasts, check the disk",
                    self.env.config.id,
                    key.shard
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_0_has_its_own_slot() {
        let due = [("a", Deep, 9), ("b", Level0, 3), ("c", Level0, 5)];
        assert_eq!(fill_slots(&[], &due), [Some(("c", Level0)), Some(("a", Deep))]);
        assert_eq!(fill_slots(&[Deep], &due), [Some(("c", Level0)), None]);
        assert_eq!(fill_slots(&[Level0], &due), [None, Some(("a", Deep))]);
        assert_eq!(fill_slots(&[Level0, Deep], &due), [None, None]);
    }
}
