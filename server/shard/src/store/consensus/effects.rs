//! Carries out the [`Effects`] of Raft steps.
//!
//! Effects accumulate in each replica during an iteration and are drained together. Messages that promise durability,
//! such as votes and acknowledgments, wait for the WAL sync. All other messages are sent in the same iteration, so a
//! leader replicates an entry in parallel with its own WAL write (Raft dissertation §10.2.1).

use crate::host::HostExt;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::ReplicationHandler;
use crate::store::shard_state::{ReplicaKey, Slot};
use ringkv_core::effects::{Effects, Fetch, Outgoing, Persist, Rejection};
use ringkv_core::raft::Input;
use ringkv_storage::wal::{HardState, Record};
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::status::Status;

impl ReplicationHandler<'_> {
    /// Carries out the effects of all dirty replicas.
    pub(crate) fn drain_effects(&mut self, now: Now) {
        let dirty = self.shards.take_dirty();
        for &slot in &dirty {
            self.shards.mark_clean(slot);
            let mut effects = std::mem::take(&mut self.shards[slot].replica.effects);
            self.drain_replica_effects(now, slot, &mut effects);
            // Put the emptied vectors back for reuse, unless draining stepped the replica again. Its new effects then
            // stay in place for the next call.
            if !self.shards.is_dirty(slot) {
                self.shards[slot].replica.effects = effects;
            }
            self.shards[slot].replica.debug_assert_index_order();
            self.shards.arm_timer(slot);
        }
        self.shards.recycle_dirty(dirty);
    }

    fn drain_replica_effects(&mut self, now: Now, slot: Slot, effects: &mut Effects) {
        let key = self.shards[slot].key();
        let generation = self.shards[slot].generation;
        let shard = key.shard;
        let wrap = |(to, Outgoing { term, body, link }): (MemberId, Outgoing)| {
            (to.store, link, PeerMessage { shard, generation, from: key.id, to: to.replica, term, body })
        };
        for (to, link, message) in effects.send.drain(..).map(wrap) {
            self.net.links.send(to, link, message);
        }
        if !effects.persist.is_empty() {
            self.wal.notify_after_sync(key, effects.persist_seq);
        }
        self.wal.queue_records(effects.persist.drain(..).map(|persist| match persist {
            Persist::Entry(entry) => Record::Entry(entry),
            Persist::HardState { term, vote } => {
                Record::HardState { shard, generation, hard: HardState { term, vote } }
            }
        }));
        self.wal.send_after_sync(effects.after_persist.drain(..).map(wrap));
        // Reply to clients. Entries are applied before reads are served, because a read may be waiting for them.
        for (token, rejection) in effects.rejected.drain(..) {
            for reply_to in self.writes().take_writes(slot, token).into_iter().map(|request| request.reply_to) {
                if matches!(rejection, Rejection::Busy) {
                    self.wal.write_priority.on_overload(now.boot_ns, reply_to.tenant, Some(shard));
                }
                self.replies().reject_from_raft(slot, reply_to, rejection);
            }
        }
        for committed in effects.apply.drain(..) {
            self.apply().apply(slot, committed);
        }
        for token in effects.dropped.drain(..) {
            self.writes().fail_write(slot, token, Status::Unknown);
        }
        self.raft().resume_transactions(now, slot);
        for read_state in effects.reads.drain(..) {
            self.reads().on_read_state(slot, read_state);
        }
        self.reads().serve_confirmed_reads(slot);
        self.reads().serve_held_reads(now, slot);
        for fetch in effects.fetch.drain(..) {
            let state = &self.shards[slot];
            let is_new = fetch.from == 1 && state.replica.raft.config().1.learners.contains(&fetch.to);
            // A store that has no space for the shard's first flush can only send the log.
            let lacks_tables = state.tree.levels().flushed_index() == 0 && self.wal.lacks_space(self.env);
            if is_new && (!lacks_tables || self.env.map.settings.paused) {
                // A new replica gets a snapshot unless the whole log is in memory, because only a snapshot obeys the
                // rate limit and the pause. Raft requests one when entries are missing.
                self.raft().step(slot, now, Input::Fetched { to: fetch.to, entries: Vec::new() });
            } else {
                self.fetch_entries(key, fetch);
            }
        }
        for to in effects.snapshot.drain(..) {
            self.snapshots().queue_snapshot(now, slot, to);
        }
    }

    /// Spawns a task that reads entries from the WAL for a follower, because Raft no longer has them in memory.
    fn fetch_entries(&self, key: ReplicaKey, fetch: Fetch) {
        let entries = self.wal.storage.read_entries(key.shard, fetch.from, fetch.max_bytes);
        let id = self.env.config.id;
        let mailbox = self.env.mailbox.clone();
        self.env.host.spawn(async move {
            match entries.await {
                Ok(entries) => mailbox.post(TaskResult::Fetched { key, to: fetch.to, entries }),
                Err(error) => {
                    tracing::error!(
                        "store {id} cannot read entries of shard {} from its WAL for a follower: {error}; check the \
                         disk",
                        key.shard
                    );
                    if error.is_corruption() {
                        // Report corrupt entries as missing, so that Raft sends a snapshot. After other errors, Raft
                        // repeats the fetch.
                        mailbox.post(TaskResult::Fetched { key, to: fetch.to, entries: Vec::new() });
                    }
                }
            }
        });
    }
}
