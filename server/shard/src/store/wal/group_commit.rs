//! From effects to the log: one commit a turn for all shards, and what waits for it.

use crate::host::Host;
use crate::store::consensus::replica::ReplyTo;
use crate::store::{Store, TaskResult};
use ringkv_core::effects::{Effects, Outgoing, Persist, Rejection};
use ringkv_core::raft::Input;
use ringkv_storage::error::StorageError;
use ringkv_storage::wal::{HardState, Record};
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::status::Status;
use std::collections::VecDeque;
use std::pin::Pin;

/// A commit in flight and what its durability releases.
#[derive(Default)]
struct AfterSync {
    /// (shard, ticket): told to Raft.
    persist_seqs: Vec<(ShardId, u64)>,
    /// Messages that promise durability.
    messages: Vec<(StoreId, PeerMessage)>,
    /// Flushes of what was applied: not before the log holds it durably.
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

/// Commits in flight, oldest first; they end in this order.
pub(crate) struct WalBatches {
    pending: VecDeque<(u64, AfterSync)>,
    /// What this turn gathers.
    records: Vec<Record>,
    current: AfterSync,
    next_seq: u64,
}

impl WalBatches {
    pub(crate) fn new() -> WalBatches {
        WalBatches { pending: VecDeque::new(), records: Vec::new(), current: AfterSync::default(), next_seq: 1 }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.records.is_empty()
    }
}

impl<H: Host> Store<H> {
    /// Does what this turn's steps want done, replica by replica.
    pub(crate) fn drain_effects(&mut self, now: Now) {
        let mut dirty = std::mem::take(&mut self.dirty);
        for &slot in &dirty {
            self.replicas[slot].dirty = false;
            let mut effects = std::mem::take(&mut self.replicas[slot].effects);
            self.drain_replica_effects(now, slot, &mut effects);
            // What a step inside the draining asked for is looked at next.
            if !self.replicas[slot].dirty {
                self.replicas[slot].effects = effects;
            }
            self.timers.set(slot, self.replicas[slot].raft.next_deadline_ns());
        }
        dirty.clear();
        if self.dirty.is_empty() {
            self.dirty = dirty;
        }
    }

    fn drain_replica_effects(&mut self, now: Now, slot: usize, effects: &mut Effects) {
        let (shard, generation) = (self.replicas[slot].shard, self.replicas[slot].generation);
        let wrap = |out: Outgoing| PeerMessage { shard, generation, term: out.term, body: out.body };
        for (to, out) in effects.send.drain(..) {
            self.links.send(to, &wrap(out));
        }
        if !effects.persist.is_empty() {
            self.wal_batches.current.persist_seqs.push((shard, effects.persist_seq));
        }
        self.wal_batches.records.extend(effects.persist.drain(..).map(|persist| match persist {
            Persist::Entry(entry) => Record::Entry(entry),
            Persist::HardState { term, vote } => {
                Record::HardState { shard, generation, hard: HardState { term, vote } }
            }
        }));
        self.wal_batches.current.messages.extend(effects.after_persist.drain(..).map(|(to, out)| (to, wrap(out))));
        for (token, rejection) in effects.rejected.drain(..) {
            let Some(reply_to) = self.replicas[slot].take_write(token) else { continue };
            self.reject_from_raft(slot, reply_to, rejection);
        }
        for committed in effects.apply.drain(..) {
            self.apply(slot, committed);
        }
        for token in effects.dropped.drain(..) {
            self.fail_write(slot, token, Status::Unknown);
        }
        for read_state in effects.reads.drain(..) {
            self.on_read_state(slot, read_state);
        }
        self.serve_confirmed_reads(slot);
        for fetch in effects.fetch.drain(..) {
            let entries = self.wal.read_entries(shard, fetch.from, fetch.max_bytes);
            let mailbox = self.mailbox.clone();
            self.host.spawn(async move {
                match entries.await {
                    Ok(entries) => mailbox.post(TaskResult::Fetched { shard, to: fetch.to, entries }),
                    Err(error) => {
                        tracing::error!(%shard, %error, "the log cannot be read for a follower");
                        if error.is_corruption() {
                            // As if they were gone: it gets tables instead. Else Raft asks again after a while.
                            mailbox.post(TaskResult::Fetched { shard, to: fetch.to, entries: Vec::new() });
                        }
                    }
                }
            });
        }
        for to in effects.snapshot.drain(..) {
            self.offer_snapshot(now, slot, to);
        }
    }

    /// Refuses what Raft refused, with its hint.
    pub(crate) fn reject_from_raft(&mut self, slot: usize, reply_to: ReplyTo, rejection: Rejection) {
        let mut header = self.status_header(Some(slot), Status::Busy);
        if let Rejection::NotLeader { hint } = rejection {
            header.status = Status::NotLeader;
            header.leader = hint;
        }
        self.reject_with(reply_to, header);
    }

    /// Runs a job once all that is now on its way to the log is durable.
    pub(crate) fn after_wal_sync(&mut self, task: impl Future<Output = ()> + 'static) {
        match self.wal_batches.pending.back_mut() {
            Some((_, batch)) => batch.tasks.push(Box::pin(task)),
            None => self.host.spawn(task),
        }
    }

    fn fail_write(&mut self, slot: usize, token: u64, status: Status) {
        if let Some(reply_to) = self.replicas[slot].take_write(token) {
            self.reject_with(reply_to, self.status_header(Some(slot), status));
        }
    }

    /// Adds a record of the store itself to this turn's commit.
    pub(crate) fn queue_wal_record(&mut self, record: Record) {
        self.wal_batches.records.push(record);
    }

    /// Writes what the turn gathered. What promises durability waits for the newest commit in flight.
    pub(crate) fn submit_wal_batch(&mut self) {
        self.unsubmitted_bytes = 0;
        let current = std::mem::take(&mut self.wal_batches.current);
        let records = std::mem::take(&mut self.wal_batches.records);
        if self.failed.is_some() {
            return;
        }
        if records.is_empty() {
            assert!(current.persist_seqs.is_empty(), "a ticket without a record");
            match self.wal_batches.pending.back_mut() {
                Some((_, batch)) => batch.messages.extend(current.messages),
                None => current.messages.iter().for_each(|(to, message)| self.links.send(*to, message)),
            }
            return;
        }
        self.batch_delay.on_wal_append(&records);
        let batch_seq = self.wal_batches.next_seq;
        self.wal_batches.next_seq += 1;
        self.wal_batches.pending.push_back((batch_seq, current));
        let append = self.wal.append(records);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = append.await;
            mailbox.post(TaskResult::WalSynced { batch_seq, result });
        });
    }

    pub(crate) fn on_wal_synced(&mut self, now: Now, batch_seq: u64, result: Result<(), StorageError>) {
        if let Err(error) = result {
            self.wal_batches.pending.clear();
            return self.fail(now, error);
        }
        if self.failed.is_some() {
            return;
        }
        // A log acknowledges in order; tasks may be woken in another. Nothing is released before what came earlier.
        self.on_wal_changed();
        let done = self.wal_batches.pending.iter().position(|(n, _)| *n == batch_seq);
        let Some(done) = done else { return };
        for (_, batch) in self.wal_batches.pending.drain(..=done).collect::<Vec<_>>() {
            for (to, message) in &batch.messages {
                self.links.send(*to, message);
            }
            for task in batch.tasks {
                self.host.spawn(task);
            }
            for (shard, persist_seq) in batch.persist_seqs {
                if let Some(slot) = self.slot(shard) {
                    self.step(slot, now, Input::Persisted { persist_seq });
                }
            }
        }
    }
}
