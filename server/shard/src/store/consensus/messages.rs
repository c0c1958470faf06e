//! Passes the Raft messages of peers to their replicas.
//!
//! A follower applies backpressure by dropping messages, which is safe because Raft tolerates message loss.

use crate::store::consensus::apply::Batch;
use crate::store::handlers::ReplicationHandler;
use crate::store::handlers::event::Event;
use crate::store::shard_state::Slot;
use ringkv_core::commit_time::Timeout;
use ringkv_core::raft::Input;
use ringkv_core::space::Level;
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{MemberId, Now, StoreId};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::msg::watch::Sweep;
use ringkv_wire::transaction::log::Growth;

/// The time in which the store heartbeats tell a leader that this store is low on space.
const NOTICE: Timeout = Timeout { min_ms: 500, commits: 2 };

/// Returns whether an entry of client writes, of transactions or of a sweep may store a value.
fn adds_data(entry: &Entry) -> bool {
    match entry.kind {
        EntryKind::Transactions => Growth::of_entry(&entry.body) == Growth::Data,
        EntryKind::Sweep => Sweep::decode(entry.body.clone()).is_ok_and(|sweep| sweep.adds_data()),
        _ => Batch::decode(&entry.body).ok().is_none_or(|batch| batch.adds_data()),
    }
}

impl ReplicationHandler<'_> {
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

    /// Returns whether the replica has the memory and the disk space for `entries`. Their leader has committed the
    /// entries up to `commit`.
    fn can_append(&mut self, now: Now, slot: Slot, entries: &[Entry], commit: u64) -> bool {
        let replica = &self.shards[slot].replica;
        let limits = &self.env.config.limits;
        let mut writes = entries.iter().filter(|entry| match entry.kind {
            EntryKind::Transactions => Growth::of_entry(&entry.body) > Growth::None,
            kind => matches!(kind, EntryKind::Operations | EntryKind::Sweep),
        });
        let is_internal = writes.clone().next().is_none();
        if (!is_internal && !self.env.admit_write(entries.iter().map(Entry::encoded_bytes).sum()))
            || self.wal.is_backlogged(limits)
            || replica.apply_queue.is_full()
            || replica.repair.is_discarded
        {
            // Memtables that cannot be flushed stay full until a snapshot replaces stale tables.
            let waits_for_space = commit > replica.raft.last_index() && self.wal.lacks_space(self.env);
            self.shards[slot].replica.repair.has_refused_committed |= waits_for_space;
            return false;
        }
        if self.wal.space.level < Level::Critical && !self.wal.is_disk_full() {
            return true;
        }
        let has_space = self.wal.has_room(limits, entries.iter().map(Entry::encoded_bytes).sum(), is_internal)
            && writes.find(|entry| adds_data(entry)).is_none_or(|first| self.may_overdraw(now, slot, first, commit));
        let replica = &mut self.shards[slot].replica;
        replica.repair.has_refused_committed = !has_space && commit > replica.raft.last_index();
        has_space
    }

    /// Returns whether a store without half of its reserve takes an `entry` that adds data.
    ///
    /// Once the leader knows that the shard lacks space, its backlog no longer grows. Deletes and moves then commit
    /// only after this replica has caught up.
    fn may_overdraw(&mut self, now: Now, slot: Slot, entry: &Entry, commit: u64) -> bool {
        let state = &self.shards[slot];
        let space = &mut self.wal.space;
        let is_known = |since_ns: u64| now.boot_ns >= since_ns + NOTICE.ns(self.env.commit_time);
        // Without any reserve, the replica takes only a small backlog, and the entries whose commit waits for it.
        let is_small = space.overdrawn_bytes < self.env.config.limits.segment_bytes / 8;
        if state.replica.group.view.lacks_space && is_small && space.low_since_ns.is_some_and(is_known) {
            return true;
        }
        let (index, refused_ns) = space.refused.entry(state.shard).or_insert((entry.index, now.boot_ns));
        if *index <= commit {
            *index = entry.index;
            *refused_ns = now.boot_ns;
        }
        entry.index > commit && is_known(*refused_ns)
    }

    /// Passes one message to its replica, unless backpressure drops it.
    pub(crate) fn on_peer_message(&mut self, now: Now, from: StoreId, mut message: PeerMessage) {
        let is_outdated =
            matches!(message.body, PeerBody::Heartbeat { .. }) && self.env.backlogged_peers.contains(&from);
        if self.env.failed.is_some() || is_outdated {
            return;
        }
        let Some(slot) = self.shards.slot(message.shard) else { return };
        if let PeerBody::Append { entries, .. } = &mut message.body {
            // The leader will resend the rest.
            entries.truncate(self.wal.count_fitting(entries));
        }
        if let PeerBody::Append { entries, commit, .. } = &message.body
            && !entries.is_empty()
            && !self.can_append(now, slot, entries, *commit)
        {
            self.counters.appends_dropped += 1;
            return; // Backpressure: the leader will resend the entries.
        }
        let replica = &self.shards[slot].replica;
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
            return self.events.push(Event::RolledBack(from));
        }
        if let PeerBody::Append { entries, prev_index, prev_term, .. } = &message.body {
            let mut named = entries.iter().map(|entry| (entry.index, entry.term)).chain([(*prev_index, *prev_term)]);
            let has_diverged = named.any(|entry| replica.raft.is_contradicted_by(message.term, entry))
                || entries.iter().any(|entry| replica.raft.is_too_old(message.term, entry));
            if message.to == replica.id() && has_diverged {
                return self.events.push(Event::Diverged(self.shards[slot].key()));
            }
            let bytes = entries.iter().map(Entry::encoded_bytes).sum();
            self.wal.add_unsubmitted(bytes);
            self.wal.space.overdrawn_bytes += bytes as u64;
        }
        let from = MemberId { store: from, replica: message.from };
        let PeerMessage { to, term, body, .. } = message;
        match body {
            PeerBody::ReadIndex { id } => self.reads().on_read_index_request(now, slot, from, id),
            PeerBody::ReadIndexReply { id: 0, index, .. } if to == replica.id() => {
                self.snapshots().on_commit_notice(now, slot, index, term);
            }
            PeerBody::ReadIndexReply { id, index, log_time_ms } => {
                self.reads().on_read_index_reply(now, slot, term, (id, index, log_time_ms));
            }
            body => self.raft().step(slot, now, Input::Message { from, to, term, body }),
        }
    }
}
