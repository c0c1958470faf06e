//! The events through which a handler asks for work that lies outside the state that it borrows.

use crate::store::shard_state::ReplicaKey;
use ringkv_storage::error::StorageError;
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::protocol::VersionMismatch;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// A request from a handler to the event loop, which dispatches it within the same iteration.
pub(in crate::store) enum Event {
    /// A storage error has occurred after which the store must not serve.
    Failed(StorageError),
    /// This peer has shown that the store has lost writes that it had synced.
    RolledBack(StoreId),
    /// A leader lacks an entry that this replica has committed.
    Diverged(ReplicaKey),
    /// The event loop must end.
    Exit(Exit),
    /// The meta replica has applied this map.
    MapApplied(Arc<ClusterMap>),
    /// A replica has applied the seal of a split.
    Sealed,
    /// The Raft group of `shard` has committed the wanted replicas of `revision` as its voters.
    GroupSettled { shard: ShardId, revision: u64 },
    /// The eventual `shard` has finished the move of `revision`.
    EventualSettled { shard: ShardId, revision: u64 },
    /// A replica is damaged or has diverged, so the meta leader must replace it.
    ReplicaDamaged,
    /// The hint tree is damaged, so the store must create a new one.
    HintsDamaged,
    /// An operator has requested a compaction, which needs current log time to drop the expired values.
    CompactionRequested,
    /// This store or a peer is about to process this number of bytes without yielding.
    LargeInput(u64),
}

/// The reason why a store ends its event loop without a shutdown request.
#[derive(Clone, Debug)]
pub(in crate::store) enum Exit {
    /// The store opens again, after a failure or in the new directory of a reset.
    Reopen,
    /// The store's node was removed from the cluster.
    Removed,
    /// This node knows another copy of the store's directory.
    Copy(NodeId),
    /// The cluster has activated a protocol version that the store's node does not support.
    Version(VersionMismatch),
    /// A file of the store was deleted, renamed or replaced.
    Displaced(StorageError),
}
