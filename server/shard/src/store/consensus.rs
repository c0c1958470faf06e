//! Raft replication: connects each shard's Raft state machine to the network, the WAL and the shard's tree.
//!
//! Only this module touches a replica's Raft state. The rest of the store uses the accessors of
//! [`replica::RaftReplica`].
//!
//! - `input` feeds events to Raft, and `effects` carries out Raft's output.
//! - `requests` proposes client writes, makes reads linearizable, and serves stale reads on followers.
//! - `apply` executes committed entries, and keeps the session table and the change logs of watched keyspaces.
//! - `recover` builds a replica from its files, with its commit index and its first index.
//! - `retention` coordinates Raft log compaction with the WAL.
//! - `snapshot` transfers tables to a peer, and `repair` uses that transfer to replace a corrupt tree.
//! - `split` seals a shard, and starts its children.
//! - `balance` moves leadership between stores.
//! - `membership` changes a group's voters to match the cluster map, and `meta_leader` proposes new maps.

pub(super) mod apply;
mod balance;
mod effects;
mod input;
mod membership;
pub(super) mod meta_leader;
pub(super) mod recover;
mod repair;
pub(super) mod replica;
mod requests;
mod retention;
pub(super) mod snapshot;
mod split;

#[cfg(test)]
mod tests;

use self::meta_leader::MetaLeader;
use self::snapshot::SnapshotTransfers;
use crate::store::slot::ReplicaKey;
use ringkv_storage::disk::Disk;
use ringkv_wire::command::Weight;
use ringkv_wire::ids::{Now, StoreId};

/// The replication state that all Raft replicas of a store share.
pub(super) struct Consensus<D: Disk> {
    snapshots: SnapshotTransfers<D>,
    meta: MetaLeader,
    /// Total weight of the writes that the replicas have accepted and not answered.
    pending_weight: Weight,
    /// The last token issued.
    last_token: u64,
    /// No held read must be refused before this time, boot ns.
    hold_ends_ns: u64,
}

impl<D: Disk> Consensus<D> {
    pub(super) fn new() -> Consensus<D> {
        Consensus {
            snapshots: SnapshotTransfers::default(),
            meta: MetaLeader::Inactive,
            pending_weight: Weight::default(),
            last_token: 1,
            hold_ends_ns: u64::MAX,
        }
    }

    /// Returns a unique token that matches a proposal or a read with its outcome. It is never 0, which means "none".
    fn new_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    /// Returns the time of the next snapshot retry, or timeout of a snapshot or a held read, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.snapshots.next_deadline_ns().min(self.hold_ends_ns)
    }

    /// Returns the number of write operations that are proposed and not answered.
    pub(super) fn pending_operations(&self) -> usize {
        self.pending_weight.keys
    }

    /// Handles a new link to `peer`.
    pub(super) fn on_link_up(&mut self, now: Now, peer: StoreId) {
        self.snapshots.on_link_up(now, peer);
    }

    /// Returns the number of snapshots being sent or received.
    pub(super) fn snapshots_in_flight(&self) -> usize {
        self.snapshots.len()
    }

    /// Returns the bytes that the replica `key` has of the snapshot that it is fetching, and the snapshot's size.
    pub(super) fn incoming_progress(&self, key: ReplicaKey) -> Option<(u64, u64)> {
        self.snapshots.incoming_progress(key)
    }

    /// Ends the compaction holds that the replica `key` keeps in case a finished transfer needs another round.
    pub(super) fn release_holds(&mut self, key: ReplicaKey) {
        self.snapshots.forget_ended(key);
    }

    pub(super) fn is_receiving_snapshot(&self, key: ReplicaKey) -> bool {
        self.snapshots.incoming.contains_key(&key)
    }

    /// Returns whether a snapshot transfer is waiting for a flush or a compaction.
    pub(super) fn snapshot_awaits_job(&self) -> bool {
        self.snapshots.awaits_job
    }
}
