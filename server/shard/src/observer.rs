//! Hooks for observing a store from inside its event loop. The simulator uses them to check invariants.

use ringkv_core::eventual::Coordinated;
use ringkv_core::raft::Raft;
use ringkv_wire::entry::Entry;
use ringkv_wire::eventual::log::ReplicaState;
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

    /// Called with the last log index and the state of a recovered or new eventual replica, or of the hints.
    fn on_eventual_open(&self, _shard: ShardId, _replica: ReplicaId, _index: u64, _state: &ReplicaState) {}

    /// Called when a coordinator makes a write. The write is not durable yet, so a crash may take back its dot.
    fn on_eventual_write(&self, _shard: ShardId, _replica: ReplicaId, _write: &Coordinated) {}

    /// Called with each log entry of an eventual replica or of the hints, before it goes to the WAL.
    fn on_eventual_entry(&self, _replica: ReplicaId, _entry: &Entry) {}

    /// Called when the WAL has reported such entries as durable, up to `index`.
    fn on_eventual_durable(&self, _shard: ShardId, _replica: ReplicaId, _index: u64) {}
}
