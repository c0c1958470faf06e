//! Compaction scheduling: chooses the next tree to compact.
//!
//! A store runs one compaction at a time. Trees that are due for compaction come first. If there are none, the store
//! purges a tree of dropped keyspaces, runs a full compaction for an operator or for an idle tree, or measures a tree's
//! dead data. The tree itself chooses the input tables.

use crate::host::Host;
use crate::store::shard_state::{ShardState, TreeState};
use crate::store::slot::ReplicaKey;
use crate::store::{DiskOf, Store, TaskResult};
use ringkv_storage::compaction::activity::Load;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::Now;
use std::cmp::Reverse;

/// Delay before a tree's failed compaction is retried, ns.
const COMPACTION_RETRY_NS: u64 = 60_000_000_000;

impl<H: Host> Store<H> {
    /// Starts the most urgent compaction, unless one is running or the disk is full.
    pub(crate) fn start_compaction(&mut self, now: Now) {
        if self.trees().any(|state| state.maintenance.compacting) || self.wal.is_disk_full() {
            return;
        }
        let urgent = self.pick_regular_compaction(now);
        if urgent.is_none() && self.start_rewrite(now) {
            return;
        }
        if let Some(key) = self.pick_purge(now).filter(|_| urgent.is_none()) {
            return self.start_purge(key);
        }
        let requested = urgent.or_else(|| self.pick_manual_compaction(now));
        let Some(key) = requested.or_else(|| self.pick_full_compaction(now)) else {
            return self.start_measurement(now);
        };
        let Some(state) = self.tree_mut(key) else { return };
        (state.maintenance.compacting, state.maintenance.compacting_fully) = (true, requested.is_none());
        let (tree, mailbox) = (state.tree.clone(), self.mailbox.clone());
        self.host.spawn(self.throttled(async move {
            // Run a single step, then pick again: another tree may have become more urgent.
            let compacted =
                if urgent.is_some() { tree.compact().await.map(|()| true) } else { tree.compact_fully_step().await };
            mailbox.post(TaskResult::Compacted { key, compacted });
        }));
    }

    fn start_measurement(&mut self, now: Now) {
        let due = self.trees().find(|state| self.may_compact(now, state) && state.tree.needs_measurement());
        let Some(state) = due.map(ShardState::key).and_then(|key| self.tree_mut(key)) else { return };
        state.maintenance.compacting = true;
        let (key, measurement, mailbox) = (state.key(), state.tree.measure_hidden_bytes(), self.mailbox.clone());
        self.host.spawn(self.throttled(async move {
            measurement.await;
            mailbox.post(TaskResult::Compacted { key, compacted: Ok(false) });
        }));
    }

    /// Starts to rewrite one table that a split has left with the keys of two shards. Returns whether there was one.
    fn start_rewrite(&mut self, now: Now) -> bool {
        let is_free = |state: &&TreeState<_>| !state.maintenance.is_compacting() && self.may_compact(now, state);
        let due = self.trees().filter(is_free).find(|state| state.tree.has_inherited_tables());
        let Some(state) = due.map(ShardState::key).and_then(|key| self.tree_mut(key)) else { return false };
        state.maintenance.compacting = true;
        let (key, tree, mailbox) = (state.key(), state.tree.clone(), self.mailbox.clone());
        self.counters.inherited_table_rewrites += 1;
        self.host.spawn(self.throttled(async move {
            let compacted = tree.rewrite_inherited_table().await;
            mailbox.post(TaskResult::Compacted { key, compacted });
        }));
        true
    }

    fn start_purge(&mut self, key: ReplicaKey) {
        let (round, dropped) = (self.purge_round(), self.background.dropped.ids.clone());
        let Some(state) = self.tree_mut(key) else { return };
        (state.maintenance.compacting, state.maintenance.purged_round) = (true, round);
        let (tree, mailbox) = (state.tree.clone(), self.mailbox.clone());
        self.host.spawn(self.throttled(async move {
            let compacted = tree.drop_keyspaces(&dropped).await;
            mailbox.post(TaskResult::Compacted { key, compacted });
        }));
    }

    /// Picks the tree with the most sorted runs among those that are due. Always picking the first would starve the
    /// others under sustained writes.
    fn pick_regular_compaction(&self, now: Now) -> Option<ReplicaKey> {
        let due = self.trees().filter(|state| self.may_compact(now, state) && state.tree.needs_compaction());
        due.max_by_key(|state| (state.tree.run_count(), Reverse(state.shard))).map(ShardState::key)
    }

    /// Picks the first idle tree that needs a full compaction or is in the middle of one.
    fn pick_full_compaction(&self, now: Now) -> Option<ReplicaKey> {
        let is_due = |state: &&TreeState<_>| {
            let ShardState { tree, maintenance, .. } = state;
            let is_idle = maintenance.activity.load() != Load::Heavy;
            is_idle && self.may_compact(now, state) && (maintenance.compacting_fully || tree.needs_full_compaction())
        };
        self.trees().find(is_due).map(ShardState::key)
    }

    pub(super) fn may_compact(&self, now: Now, state: &TreeState<DiskOf<H>>) -> bool {
        // An incoming snapshot reuses the tables that this tree already has, so a compaction must not remove them.
        !self.consensus.is_receiving_snapshot(state.key())
            && state.replica.allows_compaction()
            && now.boot_ns >= state.maintenance.compact_from_ns
    }

    /// Handles a finished compaction and starts the next one. `Ok(false)` means that there was nothing to compact.
    pub(crate) fn on_compacted(&mut self, now: Now, key: ReplicaKey, compacted: Result<bool, StorageError>) {
        let Some(ShardState { maintenance, .. }) = self.tree_mut(key) else { return };
        assert!(maintenance.compacting, "a compaction finished without being started");
        maintenance.compacting = false;
        match compacted {
            Ok(any) => {
                maintenance.compacting_fully &= any;
                self.counters.compactions += u64::from(any);
            }
            Err(error) => {
                (maintenance.compacting_fully, maintenance.purged_round) = (false, 0);
                maintenance.compact_from_ns = now.boot_ns + COMPACTION_RETRY_NS;
                self.skip_manual_compaction(key, &format!("the compaction failed: {error}"));
                tracing::error!(
                    "store {} cannot compact shard {}, and will try again: {error}; if this lasts, check the disk",
                    self.config.id,
                    key.shard
                );
                if let Some(slot) = self.shards.slot_of(key) {
                    self.check_corruption(now, slot);
                }
            }
        }
        self.start_compaction(now);
    }
}
