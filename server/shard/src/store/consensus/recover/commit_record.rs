//! Records each replica's commit index in the WAL now and then, and restores it after a restart.
//!
//! Raft does not need this (dissertation §3.8). Without it, however, a restarted replica applies nothing after its last
//! flush until it has a leader, and reads of any age would miss those keys for as long as an outage lasts.

use crate::store::handlers::ReplicationHandler;
use ringkv_core::raft::Input;
use ringkv_storage::wal::Record;
use ringkv_wire::ids::{Now, ShardId};

impl ReplicationHandler<'_> {
    /// Queues the commit indexes that have risen. Nothing waits for these records.
    pub(crate) fn queue_commit_records(&mut self) {
        for slot in self.shards.slots() {
            let shard = self.shards[slot].shard;
            let replica = &mut self.shards[slot].replica;
            // The entries that Raft has delivered are already queued for the WAL, so the record follows them.
            let index = replica.last_delivered;
            let is_new = index > replica.recorded_commit.max(replica.wal_flushed_index);
            if is_new && shard != ShardId::META && !replica.is_stopped() && !replica.installing {
                replica.recorded_commit = index;
                self.wal.queue_records([Record::Committed { shard, index }]);
            }
        }
    }

    /// Makes the replicas of a store that has just opened apply their logs up to the recorded commit indexes.
    pub(crate) fn restore_commits(&mut self, now: Now) {
        for slot in self.shards.slots() {
            let replica = &self.shards[slot].replica;
            let index = replica.recovered_commit;
            if let Some(term) = replica.raft.term_at(index).filter(|_| index > replica.applied) {
                self.raft().step(slot, now, Input::Committed { index, term });
            }
        }
    }
}
