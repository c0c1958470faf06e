//! Passes the Raft messages of peers to their replicas.
//!
//! A follower applies backpressure by dropping messages, which is safe because Raft tolerates message loss.

use crate::host::Host;
use crate::store::event::Event;
use crate::store::handlers::ReplicationHandler;
use crate::store::net::has_entries;
use ringkv_core::raft::Input;
use ringkv_wire::ids::{MemberId, Now, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

impl<H: Host> ReplicationHandler<'_, H> {
    /// Handles a message that has just arrived from the peer `from`. An append waits for the next group commit.
    pub(crate) fn receive_peer_message(&mut self, now: Now, from: StoreId, message: PeerMessage) {
        if !matches!(message.body, PeerBody::Append { .. }) {
            return self.on_peer_message(now, from, message);
        }
        let slot = self.shards.slot(message.shard);
        let has_waiting_reads = slot.is_some_and(|slot| self.shards[slot].replica.reads.stale.has_held_reads());
        self.wal.writes.add_append(from, message);
        if has_waiting_reads {
            self.wal.writes.hurry_appends();
        }
    }

    /// Passes one message to its replica, unless backpressure drops it.
    pub(crate) fn on_peer_message(&mut self, now: Now, from: StoreId, message: PeerMessage) {
        if self.env.failed.is_some() {
            return;
        }
        let full = self.wal.is_disk_full() || self.env.is_memory_full();
        let Some(slot) = self.shards.slot(message.shard) else { return };
        let with_entries = has_entries(&message.body);
        let replica = &self.shards[slot].replica;
        let is_impaired = replica.repair.is_corrupt() || replica.repair.apply_paused;
        let cannot_lead = self.wal.is_disk_full() || (is_impaired && replica.has_peers());
        if cannot_lead && message.body == PeerBody::TimeoutNow {
            return; // As leader, this replica could not append its first entry or serve reads.
        }
        if with_entries && (full || self.wal.is_backlogged(&self.env.config.limits) || replica.apply_queue.is_full()) {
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
            return self.events.push(Event::RolledBack { shard: message.shard, index: commit });
        }
        if let PeerBody::Append { entries, .. } = &message.body {
            self.wal.add_unsubmitted(entries.iter().map(|entry| entry.encoded_bytes()).sum());
        }
        let from = MemberId { store: from, replica: message.from };
        let PeerMessage { to, term, body, .. } = message;
        match body {
            PeerBody::ReadIndex { id } => self.reads().on_read_index_request(now, slot, from, id),
            PeerBody::ReadIndexReply { id, index, log_time_ms } => {
                self.reads().on_read_index_reply(now, slot, term, (id, index, log_time_ms));
            }
            body => self.raft().step(slot, now, Input::Message { from, to, term, body }),
        }
    }
}
