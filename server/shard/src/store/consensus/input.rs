//! Feeds inputs to the Raft replicas: peer messages, ticks and completed I/O.
//!
//! Every input passes through [`Store::step`]. A follower applies backpressure by dropping messages, which is safe
//! because Raft tolerates message loss.

use crate::host::{ConnId, Host};
use crate::store::Store;
use crate::store::net::has_entries;
use crate::store::slot::{ReplicaKey, Slot};
use bytes::Bytes;
use ringkv_core::raft::Input;
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{MemberId, Now, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

impl<H: Host> Store<H> {
    /// Steps one replica and marks it dirty. Its effects accumulate until [`Store::drain_effects`].
    pub(super) fn step(&mut self, slot: Slot, now: Now, input: Input) {
        let random = self.host.random();
        let replica = &mut self.shards[slot].replica;
        replica.raft.set_applied(replica.applied);
        replica.raft.set_disk_backlog(self.wal.unsynced_bytes());
        replica.raft.step(now, random, input, &mut replica.effects);
        if let Some(observer) = &self.observer {
            observer.on_step(&replica.raft);
        }
        self.shards.mark_dirty(slot);
    }

    /// Handles one frame of Raft messages from the peer `from`. Appends wait for the next group commit.
    pub(crate) fn on_peer_messages(&mut self, now: Now, conn: ConnId, from: StoreId, body: Bytes) {
        let messages = match PeerMessage::decode_all(body) {
            Ok(messages) => messages,
            Err(error) => {
                self.log_malformed(from, "Raft", error);
                self.counters.bad_frames += 1;
                self.host.close(conn);
                return;
            }
        };
        for message in messages {
            if !matches!(message.body, PeerBody::Append { .. }) {
                self.on_peer_message(now, from, message);
                continue;
            }
            let slot = self.shards.slot(message.shard);
            let has_waiting_reads = slot.is_some_and(|slot| self.shards[slot].replica.stale.has_held_reads());
            self.wal.held.add_append(from, message);
            if has_waiting_reads {
                self.wal.held.hurry_appends();
            }
        }
    }

    /// Passes one message to its replica, unless backpressure drops it.
    pub(crate) fn on_peer_message(&mut self, now: Now, from: StoreId, message: PeerMessage) {
        if self.failed.is_some() {
            return;
        }
        let full = self.wal.is_disk_full() || self.is_memory_full();
        let Some(slot) = self.shards.slot(message.shard) else { return };
        let with_entries = has_entries(&message.body);
        let replica = &self.shards[slot].replica;
        let is_impaired = replica.repair.is_corrupt() || replica.repair.apply_paused;
        let cannot_lead = self.wal.is_disk_full() || (is_impaired && replica.has_peers());
        if cannot_lead && message.body == PeerBody::TimeoutNow {
            return; // As leader, this replica could not append its first entry or serve reads.
        }
        if with_entries && (full || self.wal.is_backlogged(&self.config.limits) || replica.apply_queue.is_full()) {
            self.counters.appends_dropped += 1;
            return; // Backpressure: the leader will resend the entries.
        }
        if self.shards[slot].generation != message.generation || replica.installing {
            return;
        }
        // A heartbeat's commit index never exceeds the index that this replica has acknowledged in the term.
        if let PeerBody::Heartbeat { commit, .. } = message.body
            && commit > replica.raft.last_index()
            && message.term >= replica.raft.term()
            && message.to == replica.id()
            && !replica.is_stopped()
        {
            return self.on_rollback(now, message.shard, commit);
        }
        if let PeerBody::Append { entries, .. } = &message.body {
            self.wal.add_unsubmitted(entries.iter().map(|entry| entry.encoded_bytes()).sum());
        }
        let from = MemberId { store: from, replica: message.from };
        let PeerMessage { to, term, body, .. } = message;
        match body {
            PeerBody::ReadIndex { id } => self.on_read_index_request(now, slot, from, id),
            PeerBody::ReadIndexReply { id, index, log_time_ms } => {
                self.on_read_index_reply(now, slot, term, (id, index, log_time_ms));
            }
            body => self.step(slot, now, Input::Message { from, to, term, body }),
        }
    }

    /// Ticks every replica whose deadline has passed.
    pub(crate) fn tick_replicas(&mut self, now: Now) {
        let disk_full = self.wal.is_disk_full();
        // `drain_effects` arms each timer again.
        while let Some(slot) = self.shards.pop_due_tick(now.boot_ns, disk_full) {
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
        for slot in self.shards.slots() {
            self.step(slot, now, Input::Stop);
        }
    }
}
