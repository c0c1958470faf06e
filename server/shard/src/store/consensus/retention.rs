//! Raft log compaction, driven by the WAL that all shards share.
//!
//! A flush lets the WAL discard a shard's entries. The WAL recycles whole segments later, and each Raft log is then
//! compacted to match. Until then, the entries remain available to lagging followers.

use crate::store::handlers::{RaftHandler, SnapshotHandler};
use crate::store::shard_state::{Slot, TreeWriter};
use ringkv_core::raft::Input;
use ringkv_wire::ids::{Now, ShardId};

impl SnapshotHandler<'_> {
    /// Reports the tree's flushed index to the WAL. The report is deferred while tables for a repair are being fetched
    /// or installed, because the replay needs the entries after those tables.
    pub(crate) fn update_flushed_index(&mut self, slot: Slot) {
        let state = &mut self.shards[slot];
        let awaited = state.replica.repair.is_corrupt() && self.snapshots.incoming.contains_key(&state.key());
        let flushed = state.tree.levels().flushed_index();
        if flushed > state.replica.wal_flushed_index && !awaited && !state.replica.is_busy() {
            state.replica.wal_flushed_index = flushed;
            self.wal.storage.set_flushed_index(state.shard, flushed);
            if let Some(observer) = &self.env.observer {
                observer.on_flush(state.shard, flushed);
            }
            self.wal.request_maintenance();
        }
    }
}

impl RaftHandler<'_> {
    /// Compacts each Raft log up to the first entry that the WAL still holds.
    pub(crate) fn compact_raft_logs(&mut self, now: Now) {
        for slot in self.shards.slots() {
            let first = self.wal.storage.first_index(self.shards[slot].shard);
            let (compacted, _) = self.shards[slot].replica.raft.compacted();
            if first > compacted + 1 {
                self.step(slot, now, Input::LogCompacted { index: first - 1 });
            }
        }
    }

    /// Asks the WAL to copy the shard's unapplied entries into a new segment, if the pinned entry `index` is one of
    /// them.
    ///
    /// Without a quorum, these entries can be neither applied nor flushed. They would otherwise pin everything that
    /// other shards write in the meantime.
    pub(crate) fn rewrite_unapplied_entries(&self, shard: ShardId, index: u64) {
        let Some(replica) = self.shards.slot(shard).map(|slot| &self.shards[slot].replica) else { return };
        let last = replica.raft.last_index();
        let raft = &replica.raft;
        let unapplied = TreeWriter::applied(replica) + 1..=last;
        if let Some(term) =
            raft.term_at(last).filter(|_| unapplied.contains(&index) && raft.entry(*unapplied.start()).is_some())
        {
            self.wal.storage.rewrite_entries(shard, (last, term), || {
                unapplied.filter_map(|index| raft.entry(index).cloned()).collect()
            });
        }
    }
}
