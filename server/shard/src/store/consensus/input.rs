//! Feeds inputs to the Raft replicas: internal proposals, ticks and completed I/O.
//!
//! Every input passes through [`RaftHandler::step`].

use crate::store::handlers::RaftHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use bytes::Bytes;
use ringkv_core::raft::Input;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{MemberId, Now};

impl RaftHandler<'_> {
    /// Steps one replica and marks it dirty. Its effects accumulate until `ReplicationHandler::drain_effects`.
    pub(super) fn step(&mut self, slot: Slot, now: Now, input: Input) {
        let random = self.env.host.random();
        let replica = &mut self.shards[slot].replica;
        replica.raft.set_applied(replica.applied);
        replica.raft.step(now, random, input, &mut replica.effects);
        if let Some(observer) = &self.env.observer {
            observer.on_step(&replica.raft);
        }
        self.shards.mark_dirty(slot);
    }

    /// Ticks every replica whose deadline has passed.
    pub(crate) fn tick_replicas(&mut self, now: Now) {
        // `drain_effects` arms each timer again.
        while let Some(slot) = self.shards.pop_due_tick(now.boot_ns) {
            self.step(slot, now, Input::Tick);
        }
    }

    /// Reports to Raft that its records up to `persist_seq` are durable.
    pub(crate) fn on_persisted(&mut self, now: Now, key: ReplicaKey, persist_seq: u64) {
        if let Some(slot) = self.shards.slot_of(key) {
            self.step(slot, now, Input::Persisted { persist_seq });
        }
    }

    /// Passes Raft the entries that were read from the WAL for the lagging follower `to`.
    pub(crate) fn on_entries_fetched(&mut self, now: Now, key: ReplicaKey, to: MemberId, entries: Vec<Entry>) {
        if let Some(slot) = self.shards.slot_of(key) {
            self.step(slot, now, Input::Fetched { to, entries });
        }
    }

    /// Stops all replicas permanently. They no longer vote, lead or acknowledge entries.
    pub(crate) fn stop_replicas(&mut self, now: Now) {
        self.shards.slots().for_each(|slot| self.stop_replica(now, slot));
    }

    pub(crate) fn stop_replica(&mut self, now: Now, slot: Slot) {
        self.step(slot, now, Input::Stop);
    }

    /// Proposes an entry for which no client waits. Returns whether the leader has appended it.
    pub(crate) fn propose_internal(&mut self, now: Now, slot: Slot, kind: EntryKind, body: Bytes) -> bool {
        let state = &self.shards[slot];
        if state.replica.has_handed_over()
            || self.consensus.holds.id_of(state.shard).is_some()
            || !self.wal.has_room(&self.env.config.limits, body.len(), true)
        {
            return false;
        }
        let last_index = self.shards[slot].replica.raft.last_index();
        let body_crc = ringkv_wire::checksum(&body);
        let token = self.consensus.new_token();
        self.step(slot, now, Input::Propose { kind, body, body_crc, token });
        self.shards[slot].replica.raft.last_index() > last_index
    }
}
