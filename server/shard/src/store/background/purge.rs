//! Frees the space of dropped keyspaces.
//!
//! A filter keeps their keys out of every later flush and compaction. A *purge* then rewrites the tables that still
//! hold such keys. It runs in place of a compaction.

use crate::host::StoreDisk;
use crate::store::handlers::BackgroundHandler;
use crate::store::shard_state::ReplicaKey;
use ringkv_storage::tree::{KeyspaceSet, Tree};
use ringkv_wire::ids::{KeyspaceId, Now};
use std::sync::Arc;

/// The keyspaces that the store's map shows as dropped, and their change logs.
#[derive(Default)]
pub(crate) struct DroppedKeyspaces {
    pub(super) ids: Arc<KeyspaceSet>,
    /// The number of times that `ids` has changed.
    changes: u64,
}

impl DroppedKeyspaces {
    /// Sets the filter of `tree`. A cluster that never dropped a keyspace pays nothing for it.
    pub(crate) fn restrict(&self, tree: &Tree<StoreDisk>) {
        if !self.ids.is_empty() {
            let ids = self.ids.clone();
            tree.visibility().restrict_keys(move |keyspace, _| !ids.contains(keyspace));
        }
    }
}

impl BackgroundHandler<'_> {
    pub(crate) fn follow_dropped_keyspaces(&mut self) {
        let map = &self.env.map;
        let mut from = 1;
        let gaps = map.keyspaces.iter().map(|it| it.id).chain([map.next_keyspace]).flat_map(|id| {
            let end = id.min(KeyspaceId::CHANGE_LOGS).0;
            let first = std::mem::replace(&mut from, end + 1);
            let last = end.saturating_sub(1);
            [0, KeyspaceId::CHANGE_LOGS.0].map(|offset| first.saturating_add(offset)..=last + offset)
        });
        let ids = KeyspaceSet::from_iter(gaps);
        let dropped = &mut self.background.dropped;
        if ids != *dropped.ids {
            dropped.ids = Arc::new(ids);
            dropped.changes += 1;
            self.shards.iter().for_each(|state| dropped.restrict(&state.tree));
        }
    }

    /// Returns a number that grows whenever a tree may have received keys of a dropped keyspace. A peer's tables may
    /// hold keys that the peer has not purged yet.
    pub(super) fn purge_round(&self) -> u64 {
        let installed = self.counters.snapshots_installed + self.counters.splits_installed;
        self.background.dropped.changes + installed + self.counters.corruptions_repaired
    }

    /// Picks a tree that was not purged in this round. A running flush may still use the previous filter.
    ///
    /// An eventual tree keeps all its keyspaces in one, and removes the dropped ones itself.
    pub(super) fn pick_purge(&self, now: Now) -> Option<ReplicaKey> {
        let ids = &self.background.dropped.ids;
        let due = self.shards.iter().filter(|_| !ids.is_empty()).find(|&state| {
            state.maintenance.purged_round != self.purge_round()
                && !state.maintenance.flushing
                && self.may_compact(now, state)
                && state.tree.rewriter().may_hold_keyspaces(ids)
        });
        due.map(|state| state.key())
    }
}
