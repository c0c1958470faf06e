//! Group commit: the records of all shards in one iteration go into one WAL batch.
//!
//! Each batch has follow-up actions that must wait until it is durable. Several batches may be in flight, and their
//! actions are released in submission order. This enforces Raft's rule that state is persisted before it is promised to
//! a peer.

use crate::host::{HostExt, SharedHost, StoreDisk};
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::shard_state::ReplicaKey;
use crate::store::wal::WalState;
use futures_util::FutureExt;
use ringkv_storage::error::StorageError;
use ringkv_storage::wal::{AppendFuture, Record};
use ringkv_wire::hello::Link;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The most messages that join a batch in flight. Leaders repeat their probes for as long as a disk hangs.
const WAITING_MESSAGES_MAX: usize = 16 << 10;

/// The actions that wait for one batch to become durable.
#[derive(Default)]
pub(crate) struct AfterSync {
    /// Size of the batch's entries.
    pub(crate) bytes: usize,
    /// The time of the submission, boot ns.
    pub(crate) submitted_ns: u64,
    /// The sequence number to report as persisted to each Raft replica, or the log index for an eventual one.
    pub(crate) persist_seqs: Vec<(ReplicaKey, u64)>,
    /// Messages that promise durability, such as votes and acknowledgments.
    pub(crate) messages: Vec<(StoreId, Link, PeerMessage)>,
    /// Flushes and tree replacements, which must not get ahead of the WAL.
    pub(crate) tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The outcome of [`WalState::submit`].
pub(crate) enum Submission {
    /// [`WalState::poll_durable`] writes the batch.
    Started,
    /// There was nothing to write. The caller sends these messages, because all that they promise is durable.
    Empty(Vec<(StoreId, Link, PeerMessage)>),
}

/// The batch being built and the batches in flight.
pub(super) struct WalBatches {
    /// Batches in flight, oldest first.
    pending: VecDeque<(AppendFuture<StoreDisk>, AfterSync)>,
    /// The results of the first batches in `pending`.
    results: VecDeque<Result<(), StorageError>>,
    /// Size of the entries in those batches.
    pending_bytes: usize,
    /// The records of the batch being built. `current` holds its follow-up actions.
    records: Vec<Record>,
    current: AfterSync,
}

impl WalBatches {
    pub(super) fn new() -> WalBatches {
        let (pending, results, records, current) = Default::default();
        WalBatches { pending, results, pending_bytes: 0, records, current }
    }
}

impl WalState {
    pub(crate) fn batches_in_flight(&self) -> usize {
        self.batches.pending.len()
    }

    /// Returns the time at which the oldest batch in flight was submitted, boot ns.
    pub(crate) fn oldest_submission_ns(&self) -> Option<u64> {
        self.batches.pending.front().map(|(_, batch)| batch.submitted_ns)
    }

    /// Returns the size of the entries that are submitted but not durable yet.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.batches.pending_bytes
    }

    /// Returns whether no write is held, no record is queued and no batch is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        !self.writes.has_held() && self.batches.pending.is_empty() && self.batches.records.is_empty()
    }

    /// Adds records to this iteration's batch.
    pub(crate) fn queue_records(&mut self, records: impl IntoIterator<Item = Record>) {
        self.batches.records.extend(records);
    }

    /// Reports `persist_seq` to the replica `key` once this iteration's batch is durable.
    pub(crate) fn notify_after_sync(&mut self, key: ReplicaKey, persist_seq: u64) {
        self.batches.current.persist_seqs.push((key, persist_seq));
    }

    /// Sends `messages` once this iteration's batch and all earlier batches are durable.
    pub(crate) fn send_after_sync(&mut self, messages: impl Iterator<Item = (StoreId, Link, PeerMessage)>) {
        self.batches.current.messages.extend(messages);
    }

    /// Spawns `task` once all batches submitted so far are durable. Records that are only queued are not awaited.
    pub(crate) fn spawn_after_sync(&mut self, host: &SharedHost, task: impl Future<Output = ()> + 'static) {
        match self.batches.pending.back_mut() {
            Some((_, batch)) => batch.tasks.push(Box::pin(task)),
            None => host.spawn(task),
        }
    }

    /// Submits the queued records as one batch. If there are none, the queued messages wait for the newest batch in
    /// flight. A failed store discards both.
    pub(crate) fn submit(&mut self, env: &Env) -> Submission {
        let bytes = std::mem::take(&mut self.unsubmitted_bytes);
        let mut current = AfterSync { bytes, ..std::mem::take(&mut self.batches.current) };
        let records = std::mem::take(&mut self.batches.records);
        if env.failed.is_some() {
            return Submission::Empty(Vec::new());
        }
        if records.is_empty() {
            assert!(current.persist_seqs.is_empty(), "a replica awaits a sync but queued no record");
            if let Some((_, batch)) = self.batches.pending.back_mut() {
                current.messages.truncate(WAITING_MESSAGES_MAX.saturating_sub(batch.messages.len()));
                batch.messages.append(&mut current.messages);
            }
            return Submission::Empty(current.messages);
        }
        current.submitted_ns = env.host.boot_ns();
        self.batches.pending_bytes += bytes;
        self.batches.pending.push_back((self.storage.append(records), current));
        self.count_written(env, bytes);
        Submission::Started
    }

    /// Returns whether [`WalState::submit`] has anything to do.
    #[inline]
    pub(crate) fn has_queued(&self) -> bool {
        let WalBatches { records, current, .. } = &self.batches;
        records.len() + current.messages.len() + current.persist_seqs.len() + self.unsubmitted_bytes > 0
    }

    /// Advances the writes, and returns whether a batch has finished. The event loop calls this while it waits, which
    /// saves a task per batch. A poll of the oldest append also starts the later ones.
    #[inline]
    pub(crate) fn poll_durable(&mut self, cx: &mut Context<'_>) -> bool {
        let WalBatches { pending, results, .. } = &mut self.batches;
        while let Some((append, _)) = pending.get_mut(results.len())
            && let Poll::Ready(result) = append.poll_unpin(cx)
        {
            results.push_back(result);
        }
        self.has_finished_batch()
    }

    pub(crate) fn has_finished_batch(&self) -> bool {
        !self.batches.results.is_empty()
    }

    /// Removes the oldest batch if it has finished. Returns its follow-up actions if it is durable.
    pub(crate) fn pop_finished(&mut self) -> Option<Result<AfterSync, StorageError>> {
        let result = self.batches.results.pop_front()?;
        let (_, batch) = self.batches.pending.pop_front()?;
        self.batches.pending_bytes -= batch.bytes;
        self.request_maintenance();
        Some(result.map(|()| batch))
    }

    /// Ends all writing, because the store has failed. The follow-up actions of the batches in flight are dropped.
    pub(crate) fn close(&mut self, env: &Env) {
        self.batches.pending.clear();
        self.batches.results.clear();
        env.spawn(self.storage.close().map(|()| TaskResult::WalClosed));
    }
}
