//! Notices a corrupt tree. Its replica then has the worst priority, and gives up leadership.

use crate::store::handlers::RaftHandler;
use crate::store::shard_state::{ReplicaKey, Slot};

impl RaftHandler<'_> {
    /// Checks whether the tree has found corruption. If the corruption is new, logs and counts it. Call this after
    /// a failed read.
    pub(crate) fn check_corruption(&mut self, slot: Slot) {
        let state = &mut self.shards[slot];
        if state.replica.repair.corruption.is_none() {
            state.replica.repair.corruption = state.tree.levels().corruption();
        }
        let Some(error) = state.replica.repair.corruption.clone().filter(|_| !state.replica.repair.reported) else {
            return;
        };
        state.replica.repair.reported = true;
        let shard = state.shard;
        let has_peers = state.replica.has_peers();
        let remedy =
            if has_peers { "another replica repairs it" } else { "stop the node and run `kvctl repair --store DIR`" };
        tracing::error!(
            "the tree of shard {shard} on store {} is corrupt: {error}; check the disk; {remedy}",
            self.env.config.id
        );
        self.counters.corruptions_found += 1;
    }

    /// Like [`Self::check_corruption`], after a task has read the tree of `key`, which need not be a Raft replica.
    pub(crate) fn check_tree(&mut self, key: ReplicaKey) {
        if let Some(slot) = self.shards.slot_of(key) {
            self.check_corruption(slot);
        }
    }
}
