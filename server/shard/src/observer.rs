//! Hooks for observing a store from inside its event loop. The simulator uses them to check Raft's invariants.

use ringkv_core::raft::Raft;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{ReplicaId, ShardId};
use ringkv_wire::msg::client::WriteResult;
use ringkv_wire::ring::topology::ClusterMap;

/// A read-only observer of a store's replicas.
///
/// The store calls the observer on its own thread, during an iteration, so the observer must not call back into the
/// store. A production store has no observer and pays one `Option` check per step.
pub trait StoreObserver {
    /// Called with the state of a recovered or newly created replica, before the replica has taken a step.
    fn on_open(&self, raft: &Raft);

    /// Called after each Raft step, before the step's effects are carried out.
    fn on_step(&self, raft: &Raft);

    /// Called after `entry` is applied, with one result per operation. A repair that reapplies an entry does not call
    /// it again.
    fn on_apply(&self, entry: &Entry, results: &[WriteResult]);

    /// Called when the shard's tables durably contain all entries up to `index`, after a flush or a snapshot.
    fn on_flush(&self, shard: ShardId, index: u64);

    /// Called with the store's map when the store opens, and with each newer map before the store acts on it.
    fn on_map(&self, map: &ClusterMap);

    /// Called before the store deletes a replica, at run time or while it opens. The replica takes no further steps.
    fn on_delete(&self, shard: ShardId, replica: ReplicaId);
}
