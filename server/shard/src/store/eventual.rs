//! Eventual shards and hints: connects the state machines of [`ringkv_core::eventual`] to the network, the WAL and the
//! trees. See `docs/design/eventual.md`.
//!
//! - `input` queues requests and messages, and reads their keys before the step.
//! - `in_place` answers a get at R = 1 without a step.
//! - `effects` runs a step, and carries out its output.
//! - `scan` reads key ranges for pulls, purges and hint deliveries.
//! - `space` makes the trees return the space of removed values.
//! - `lifecycle` recovers, creates and deletes the replicas, and `report` describes them.

mod effects;
mod in_place;
mod input;
mod lifecycle;
mod objects;
mod report;
mod scan;
mod space;

pub(super) use self::lifecycle::{first_record, is_eventual, recover};

use self::input::{Job, Queues};
use crate::store::handlers::EventualHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::{INTERNAL_KEYSPACE, ReplicaKey, TreeWriter};
use bytes::Bytes;
use ringkv_core::eventual::{Counters, Effects, Hints, Journal, Local, Replica, Rows, ScanPurpose};
use ringkv_core::share::Shares;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::eventual::in_place::ObjectKeys;
use ringkv_wire::eventual::log::{CHECKPOINT_KEY, Checkpoint, TERM};
use ringkv_wire::ids::{KeyspaceId, Now, ReplicaId, ShardId, StoreId};
use std::collections::BTreeSet;

/// An estimate of a tombstone's size in the WAL, without its key.
const TOMBSTONE_BYTES: usize = 128;

/// Identifies a client's request inside a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token {
    reply_to: ReplyTo,
    /// The request's part of [`Eventual::request_bytes`].
    bytes: usize,
    /// The request's part of [`Eventual::open_writes`].
    writes: usize,
}

/// The state machine that writes a tree without Raft.
#[expect(clippy::large_enum_variant, reason = "only one per store is the larger variant")]
enum Machine {
    Replica(Box<Replica<Token>>),
    Hints(Hints<Token>),
}

/// An eventual replica, or the store's hints.
pub(super) struct Leaderless {
    id: ReplicaId,
    machine: Machine,
    /// The replica is deleted once its flush or compaction has ended.
    is_retiring: bool,
    /// The damage of the replica has been logged.
    is_reported: bool,
}

impl Leaderless {
    pub(crate) fn journal(&self) -> &Journal<Token> {
        match &self.machine {
            Machine::Replica(replica) => replica.journal(),
            Machine::Hints(hints) => hints.journal(),
        }
    }

    pub(super) fn replica(&self) -> Option<&Replica<Token>> {
        if let Machine::Replica(replica) = &self.machine { Some(replica) } else { None }
    }

    fn next_deadline_ns(&self) -> u64 {
        match &self.machine {
            _ if self.is_retiring => u64::MAX,
            Machine::Replica(replica) => replica.next_deadline_ns(),
            Machine::Hints(hints) => hints.next_deadline_ns(),
        }
    }
}

impl TreeWriter for Leaderless {
    fn id(&self) -> ReplicaId {
        self.id
    }

    fn applied(&self) -> u64 {
        self.journal().last_index()
    }

    fn allows_flush(&self) -> bool {
        !self.is_retiring && self.applied() > 0
    }

    fn allows_compaction(&self) -> bool {
        !self.is_retiring
    }

    fn flush_point(&self) -> FlushPoint {
        FlushPoint { index: self.applied(), term: TERM, ..FlushPoint::default() }
    }

    fn flush_records(&self) -> Vec<(KeyspaceId, Bytes, Bytes)> {
        let of_hints = || Checkpoint { state: self.journal().state().clone(), leaves: Vec::new() };
        let mut bytes = Vec::new();
        self.replica().map_or_else(of_hints, Replica::checkpoint).encode(&mut bytes);
        vec![(INTERNAL_KEYSPACE, Bytes::from_static(CHECKPOINT_KEY), bytes.into())]
    }
}

/// The result of a task that has read for an eventual replica.
pub(super) enum EventualTaskResult {
    /// The first keys of a job, as of the replica's log `index`, and the number of those that needed the disk.
    Loaded {
        job: Job,
        index: u64,
        locals: Vec<Local>,
        misses: u64,
    },
    Scanned(ReplicaKey, ScanPurpose, Option<Rows>),
}

/// The state that a store's eventual replicas and its hints share.
#[derive(Default)]
pub(super) struct Eventual {
    /// The output of the current step. It is empty between steps, apart from the counters.
    effects: Effects<Token>,
    /// The shards that have an open log entry.
    dirty: BTreeSet<ShardId>,
    queues: Queues,
    /// An empty buffer for encoding messages.
    scratch: Vec<u8>,
    /// A buffer for the keys of a get that is served in place.
    keys: ObjectKeys,
    /// The size of the client requests inside the replicas, with the objects that they have read.
    request_bytes: Shares,
    /// The number of updates that clients have sent and that have no reply yet.
    pub(super) open_writes: usize,
    /// The number of keys that clients have asked for since the store was opened.
    pub(super) keys_read: u64,
    /// The number of replicas that are transferring objects in a pull.
    transfers: usize,
    /// No replica has a timer before this time, boot ns.
    next_tick_ns: u64,
    /// The store has failed or awaits its reset, so no replica takes another step.
    is_stopped: bool,
}

impl Eventual {
    pub(super) fn new(has_observer: bool) -> Eventual {
        Eventual {
            effects: Effects { coordinated: has_observer.then(Vec::new), ..Effects::default() },
            next_tick_ns: u64::MAX,
            ..Eventual::default()
        }
    }

    /// Returns the time of the next work that no event announces, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        match () {
            _ if self.is_stopped => u64::MAX,
            _ if !self.dirty.is_empty() => 0,
            _ => self.next_tick_ns.min(self.queues.due_ns),
        }
    }

    /// Returns whether a client's request is unanswered.
    pub(super) fn has_requests(&self) -> bool {
        self.request_bytes.total() > 0
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.effects.counters
    }
}

impl EventualHandler<'_> {
    /// Runs the queued jobs and the timers that are due.
    pub(super) fn run_eventual(&mut self, now: Now) {
        if now.boot_ns >= self.eventual.next_tick_ns {
            self.eventual.next_tick_ns = u64::MAX;
            for shard in self.eventual_shards() {
                let due_ns = self.shards.eventual[&shard].replica.next_deadline_ns();
                if due_ns > now.boot_ns {
                    self.eventual.next_tick_ns = self.eventual.next_tick_ns.min(due_ns);
                    continue;
                }
                self.step_machine(now, shard, |machine, cx| match machine {
                    Machine::Replica(replica) => replica.tick(cx),
                    Machine::Hints(hints) => hints.tick(cx),
                });
            }
        }
        self.run_queued_jobs(now);
    }

    fn eventual_shards(&self) -> Vec<ShardId> {
        self.shards.eventual.keys().copied().collect()
    }

    /// Reports to the replica `key` that its log is durable up to `index`.
    pub(super) fn on_eventual_durable(&mut self, now: Now, key: ReplicaKey, index: u64) {
        if !self.has_replica(key) {
            return;
        }
        if let Some(observer) = &self.env.observer {
            observer.on_eventual_durable(key.shard, key.id, index);
        }
        self.step_machine(now, key.shard, |machine, cx| match machine {
            Machine::Replica(replica) => replica.on_durable(cx, index),
            Machine::Hints(hints) => hints.on_durable(cx, index),
        });
    }

    /// Lets the WAL discard the entries that the tree of the replica `key` has flushed.
    pub(super) fn on_eventual_flushed(&mut self, key: ReplicaKey, index: u64) {
        self.wal.storage.set_flushed_index(key.shard, index);
        self.wal.request_maintenance();
        if let Some(observer) = &self.env.observer {
            observer.on_flush(key.shard, index);
        }
    }

    pub(super) fn on_eventual_task_result(&mut self, now: Now, task: EventualTaskResult) {
        match task {
            EventualTaskResult::Loaded { job, index, locals, misses } => {
                self.on_job_loaded(now, job, index, locals, misses)
            }
            EventualTaskResult::Scanned(key, purpose, rows) if self.has_replica(key) => {
                let rows = rows.filter(|rows| self.has_room_for_removals(&purpose, rows));
                self.step_machine(now, key.shard, |machine, cx| match machine {
                    Machine::Replica(replica) => replica.on_scanned(cx, purpose, rows),
                    Machine::Hints(hints) => hints.on_scanned(cx, rows),
                });
            }
            EventualTaskResult::Scanned(..) => {}
        }
    }

    /// Makes every replica pull from its owners on `store`, or from all its owners.
    pub(super) fn pull_soon(&mut self, now: Now, store: Option<StoreId>) {
        for shard in self.eventual_shards() {
            self.step_replica(now, shard, |replica, _| replica.pull_soon(store));
        }
    }

    fn has_replica(&self, key: ReplicaKey) -> bool {
        self.shards.eventual.get(&key.shard).is_some_and(|state| state.replica.id == key.id)
    }
}
