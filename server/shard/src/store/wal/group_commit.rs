//! Group commit: the records of all shards in one iteration go into one WAL batch.
//!
//! Each batch has follow-up actions that must wait until it is durable. Several batches may be in flight, and their
//! actions are released in submission order. This enforces Raft's rule that state is persisted before it is promised to
//! a peer.

use crate::host::Host;
use crate::store::env::Env;
use crate::store::env::mailbox::TaskResult;
use crate::store::shard_state::ReplicaKey;
use crate::store::wal::WalState;
use futures_util::FutureExt;
use ringkv_storage::disk::Disk;
use ringkv_storage::wal::Record;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::VecDeque;
use std::pin::Pin;

/// The most messages that join a batch in flight. Leaders repeat their probes for as long as a disk hangs.
const WAITING_MESSAGES_MAX: usize = 16 << 10;

/// The actions that wait for one batch to become durable.
#[derive(Default)]
pub(crate) struct AfterSync {
    /// Size of the batch's entries.
    bytes: usize,
    /// The time of the submission, boot ns.
    pub(crate) submitted_ns: u64,
    /// The sequence number to report as persisted to each Raft replica, or the log index for an eventual one.
    pub(crate) persist_seqs: Vec<(ReplicaKey, u64)>,
    /// Messages that promise durability, such as votes and acknowledgments.
    pub(crate) messages: Vec<(StoreId, PeerMessage)>,
    /// Flushes and tree replacements, which must not get ahead of the WAL.
    pub(crate) tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

/// The outcome of [`WalState::submit`].
pub(crate) enum Submission {
    /// A task is writing the batch.
    Started,
    /// There was nothing to write. The caller sends these messages, because all that they promise is durable.
    Empty(Vec<(StoreId, PeerMessage)>),
}

/// The batch being built and the batches in flight.
pub(super) struct WalBatches {
    /// Batches in flight with their sequence numbers, oldest first.
    pending: VecDeque<(u64, AfterSync)>,
    /// Size of the entries in those batches.
    pending_bytes: usize,
    /// The records of the batch being built. `current` holds its follow-up actions.
    records: Vec<Record>,
    current: AfterSync,
    next_seq: u64,
    /// Sequence number of the last batch whose follow-up actions were released.
    released_seq: u64,
}

impl WalBatches {
    pub(super) fn new() -> WalBatches {
        WalBatches {
            pending: VecDeque::new(),
            pending_bytes: 0,
            records: Vec::new(),
            current: AfterSync::default(),
            next_seq: 1,
            released_seq: 0,
        }
    }

    /// Registers a submitted batch and returns its sequence number.
    fn push(&mut self, after_sync: AfterSync) -> u64 {
        let batch_seq = self.next_seq;
        self.next_seq += 1;
        self.pending_bytes += after_sync.bytes;
        self.pending.push_back((batch_seq, after_sync));
        batch_seq
    }

    /// Removes the batches up to `batch_seq` and returns their follow-up actions, oldest first.
    ///
    /// The WAL makes batches durable in order, but the tasks that report them may run in another order. A report
    /// therefore covers all earlier batches, and a late report releases nothing.
    fn release_up_to(&mut self, batch_seq: u64) -> Vec<AfterSync> {
        assert!(batch_seq < self.next_seq, "a WAL batch was synced before it was submitted");
        let count = self.pending.iter().take_while(|(seq, _)| *seq <= batch_seq).count();
        let release = |(seq, after_sync): (u64, AfterSync)| {
            assert_eq!(seq, self.released_seq + 1, "WAL batches must be released in submission order");
            self.released_seq = seq;
            self.pending_bytes -= after_sync.bytes;
            after_sync
        };
        self.pending.drain(..count).map(release).collect()
    }
}

impl<D: Disk> WalState<D> {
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
    pub(crate) fn send_after_sync(&mut self, messages: impl Iterator<Item = (StoreId, PeerMessage)>) {
        self.batches.current.messages.extend(messages);
    }

    /// Spawns `task` once all batches submitted so far are durable. Records that are only queued are not awaited.
    pub(crate) fn spawn_after_sync(&mut self, host: &impl Host, task: impl Future<Output = ()> + 'static) {
        match self.batches.pending.back_mut() {
            Some((_, batch)) => batch.tasks.push(Box::pin(task)),
            None => host.spawn(task),
        }
    }

    /// Submits the queued records as one batch. If there are none, the queued messages wait for the newest batch in
    /// flight. A failed store discards both.
    pub(crate) fn submit(&mut self, env: &Env<impl Host>) -> Submission {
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
        let batch_seq = self.batches.push(AfterSync { submitted_ns: env.host.now().boot_ns, ..current });
        let append = self.storage.append(records);
        env.spawn(async move { TaskResult::WalSynced { batch_seq, result: append.await } });
        Submission::Started
    }

    /// Returns the follow-up actions of all batches up to `batch_seq`, which is durable, oldest first.
    pub(crate) fn take_durable(&mut self, batch_seq: u64) -> Vec<AfterSync> {
        self.request_maintenance();
        self.batches.release_up_to(batch_seq)
    }

    /// Ends all writing, because the store has failed. The follow-up actions of the batches in flight are dropped.
    pub(crate) fn close(&mut self, env: &Env<impl Host>) {
        self.batches.pending.clear();
        env.spawn(self.storage.close().map(|()| TaskResult::WalClosed));
    }
}
