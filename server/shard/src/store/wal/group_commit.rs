//! Group commit: the records of all shards in one iteration go into one WAL batch.
//!
//! Each batch has follow-up actions that must wait until it is durable. Several batches may be in flight, and their
//! actions are released in submission order. This enforces Raft's rule that state is persisted before it is promised to
//! a peer.

use crate::host::Host;
use crate::store::slot::ReplicaKey;
use crate::store::wal::WalState;
use crate::store::{Store, TaskResult};
use ringkv_storage::disk::Disk;
use ringkv_storage::error::StorageError;
use ringkv_storage::wal::Record;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::VecDeque;
use std::pin::Pin;

/// The actions that wait for one batch to become durable.
#[derive(Default)]
struct AfterSync {
    /// Size of the batch's entries.
    bytes: usize,
    /// The time of the submission, boot ns.
    submitted_ns: u64,
    /// The sequence number to report as persisted to each Raft replica, or the log index for an eventual one.
    persist_seqs: Vec<(ReplicaKey, u64)>,
    /// Messages that promise durability, such as votes and acknowledgments.
    messages: Vec<(StoreId, PeerMessage)>,
    /// Flushes and tree replacements, which must not get ahead of the WAL.
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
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
        self.held.is_empty() && self.batches.pending.is_empty() && self.batches.records.is_empty()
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
}

impl<H: Host> Store<H> {
    /// Submits the queued records as one batch. If there are none, the queued messages wait for the newest batch in
    /// flight, or are sent at once if there is no such batch.
    pub(crate) fn submit_wal_batch(&mut self) {
        self.seal_eventual_entries();
        let bytes = std::mem::take(&mut self.wal.unsubmitted_bytes);
        let current = AfterSync { bytes, ..std::mem::take(&mut self.wal.batches.current) };
        let records = std::mem::take(&mut self.wal.batches.records);
        if self.failed.is_some() {
            return;
        }
        if records.is_empty() {
            assert!(current.persist_seqs.is_empty(), "a replica awaits a sync but queued no record");
            match self.wal.batches.pending.back_mut() {
                Some((_, batch)) => batch.messages.extend(current.messages),
                None => self.send_synced_messages(current.messages),
            }
            return;
        }
        self.background.on_wal_append(self.timing.iteration_start());
        let batch_seq = self.wal.batches.push(AfterSync { submitted_ns: self.host.now().boot_ns, ..current });
        let append = self.wal.storage.append(records);
        let mailbox = self.mailbox.clone();
        self.host.spawn(async move {
            let result = append.await;
            mailbox.post(TaskResult::WalSynced { batch_seq, result });
        });
    }

    /// Sends votes and acknowledgments whose state is durable.
    ///
    /// A deleted replica sends nothing, because its deletion may have discarded the records that were still queued.
    fn send_synced_messages(&mut self, messages: Vec<(StoreId, PeerMessage)>) {
        for (to, message) in messages {
            if self.shards.slot_of(ReplicaKey { shard: message.shard, id: message.from }).is_some() {
                self.net.links.send(to, Link::Control, message);
            }
        }
    }

    /// Releases the follow-up actions of all batches up to `batch_seq`. A WAL error is fatal for the store.
    pub(crate) fn on_wal_synced(&mut self, now: Now, batch_seq: u64, result: Result<(), StorageError>) {
        if let Err(error) = result {
            self.wal.batches.pending.clear();
            return self.fail(now, error);
        }
        if self.failed.is_some() {
            return;
        }

        self.wal.request_maintenance();
        for batch in self.wal.batches.release_up_to(batch_seq) {
            self.meter.count_wal_sync(now.boot_ns.saturating_sub(batch.submitted_ns));
            self.send_synced_messages(batch.messages);
            for task in batch.tasks {
                self.host.spawn(task);
            }
            for (key, persist_seq) in batch.persist_seqs {
                self.on_persisted(now, key, persist_seq);
                self.on_eventual_durable(now, key, persist_seq);
            }
        }
    }
}
