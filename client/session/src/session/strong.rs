//! Reads and writes of strong keyspaces, and the session's state for each shard.
//!
//! `routing` queues each key at its shard, `targets` chooses the replica and the connection, `requests` batches the
//! queued keys, and `replies` completes or retries them. `stale_reads` chooses replicas for the reads that a follower
//! may serve, `sequence` numbers the writes, and `locked` delays the keys that a transaction has locked. `states`
//! follows the map, and `parked` sets waiting shards aside.

mod locked;
mod parked;
mod replies;
mod requests;
pub(super) mod routing;
mod sequence;
mod stale_reads;
mod states;
mod targets;

use super::discovery::MapState;
use super::requests::ReplyMeta;
use crate::call::CallId;
use crate::call::get::PIPELINED_READS_MIN;
use crate::call::queued_key::{Lane, QueuedKey, ShardBatch};
use crate::call::table::CallTable;
use crate::conns::ConnKey;
use crate::group::{SeenIndex, SessionGroup};
use crate::overload::key_window::KeyWindow;
use crate::stats::SessionStats;
use locked::LockedKeys;
use parked::Parked;
use ringkv_wire::ids::{Generation, Now, ShardId, StoreId};
use ringkv_wire::limits::EXPIRY_DEFAULT_MS;
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::ring::topology::{ClusterMap, ShardLocator};
use ringkv_wire::status::Status;
use ringkv_wire::transaction::Transaction;
use sequence::{LogClock, Sequences};
use stale_reads::{Preference, StaleReads};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// An empty queue keeps its buffer if it has at most this number of slots.
const QUEUE_RETAINED_CAPACITY: usize = 256;

/// One shard's queue of either reads or writes.
#[derive(Debug, Default)]
pub(crate) struct KeyQueue {
    pub queue: VecDeque<QueuedKey>,
    pub in_flight: usize,
    /// Size of the write requests in flight. Always 0 for reads.
    in_flight_bytes: usize,
    key_window: KeyWindow,
    /// The last queued commit of a turn. The requests in flight may be waiting for that turn, so their number does not
    /// hold back the queue.
    turn_commit: Option<CallId>,
    /// Backoff for this queue: nothing is sent before this time. 0 means no backoff.
    pub ready_ns: u64,
}

impl KeyQueue {
    /// Releases the share of the windows that `part` holds.
    pub fn on_finished(&mut self, part: &ShardBatch) {
        self.in_flight -= 1;
        self.in_flight_bytes -= part.write_bytes;
        self.key_window.on_finished(part.items.len());
    }

    /// Returns the time at which the backoff of the queued keys ends, or `u64::MAX` if there is none.
    fn due_ns(&self) -> u64 {
        if self.ready_ns > 0 && !self.queue.is_empty() { self.ready_ns } else { u64::MAX }
    }

    /// Frees the buffer of an empty queue that grew large during a burst.
    fn shrink(&mut self) {
        // The commit may have left for another shard.
        self.turn_commit.take_if(|_| self.queue.is_empty());
        if self.queue.is_empty() && self.queue.capacity() > QUEUE_RETAINED_CAPACITY {
            self.queue = VecDeque::new();
        }
    }
}

/// The session's routing, queueing and retry state for one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardState {
    pub id: ShardId,
    pub generation: Generation,
    /// The stores that host a replica, the most likely leader first.
    pub replicas: Vec<StoreId>,
    /// The presumed leader: the store that last replied successfully or was named in a redirect.
    pub target: StoreId,
    pub reads: KeyQueue,
    pub uncached: KeyQueue,
    pub writes: KeyQueue,
    /// The queues of bounded reads and of reads of any age. The shard's target and backoff do not apply to them.
    pub stale: [StaleReads; 2],
    /// The replicas, each with its suitability for stale reads.
    pub ranked_replicas: Vec<(Preference, StoreId)>,
    /// A bounded read must not return an older state than this index.
    pub seen_index: SeenIndex,
    /// The size per key of the shard's last read reply if that size was large, and otherwise 0.
    pub large_value_bytes: usize,
    /// The connection assigned to the shard's writes.
    pub writes_conn: Option<ConnKey>,
    pub sequences: Sequences,
    pub clock: LogClock,
    /// Failures since the last success. Determines the backoff.
    pub failures: u32,
    /// Redirects followed without a backoff since the last success.
    pub redirects: u32,
    /// True if the target has served a request since it became the target.
    has_target_served: bool,
    /// The replica whose hint has led to the target, until the target has answered.
    pub hinted_by: Option<StoreId>,
    /// Backoff for the whole shard: nothing is sent before this time. 0 means no backoff.
    pub ready_ns: u64,
    /// While a reconnect to a failing replica is in progress, the time at which another replica may be tried. Else 0.
    pub retry_ns: u64,
    /// The time at which the target or backoff last changed. Failures of older requests do not change them again.
    pub changed_ns: u64,
    /// The time at which the last successful request was sent.
    served_ns: u64,
    /// The shard's ancestors that the session has known. Their writes in flight may still come to this shard.
    pub ancestors: Vec<usize>,
    /// True if the current map no longer lists the shard, or if the shard has split.
    pub removed: bool,
    /// True if the shard belongs to an eventual pool. The rest of this state is then unused.
    pub is_eventual: bool,
    /// True if the shard is in `Shards::active`.
    active: bool,
}

impl ShardState {
    /// Returns the state of a shard whose replicas are not known yet.
    pub fn new(id: ShardId) -> ShardState {
        ShardState { id, removed: true, ..ShardState::default() }
    }

    /// Adds this shard, whose index is `s`, to the `active` list unless it is already there.
    #[inline]
    pub fn mark_active(&mut self, s: usize, active: &mut Vec<usize>) {
        if !std::mem::replace(&mut self.active, true) {
            active.push(s);
        }
    }

    #[inline]
    pub fn key_queue(&mut self, lane: Lane) -> &mut KeyQueue {
        match lane {
            Lane::Write => &mut self.writes,
            Lane::Linearizable => &mut self.reads,
            Lane::Uncached => &mut self.uncached,
            Lane::Bounded | Lane::Any => &mut self.stale_reads(lane).keys,
        }
    }

    /// Returns the state of a lane that followers may serve.
    pub fn stale_reads(&mut self, lane: Lane) -> &mut StaleReads {
        &mut self.stale[usize::from(lane == Lane::Any)]
    }

    /// Returns the store to which the lane's requests go.
    pub fn target_of(&self, lane: Lane) -> StoreId {
        if lane.is_stale() { self.stale[usize::from(lane == Lane::Any)].target } else { self.target }
    }

    pub fn queued_keys(&self) -> usize {
        self.reads.queue.len()
            + self.uncached.queue.len()
            + self.writes.queue.len()
            + self.stale[0].keys.queue.len()
            + self.stale[1].keys.queue.len()
    }

    /// Returns the time at which a backoff ends and queued keys may be sent, or `u64::MAX` if there is no backoff.
    pub fn due_ns(&self) -> u64 {
        let retry_ns = if self.retry_ns > 0 { self.retry_ns } else { u64::MAX };
        let leader_ns = match self.ready_ns {
            0 => self.reads.due_ns().min(self.uncached.due_ns()).min(self.writes.due_ns()).min(retry_ns),
            ready_ns => ready_ns,
        };
        leader_ns.min(self.stale[0].keys.due_ns()).min(self.stale[1].keys.due_ns())
    }

    /// Returns the expiry for a write that is first sent now. The expiry 0 only fetches the log time: a wrong guess
    /// whose reply is lost would leave the outcome unknown.
    pub fn first_expiry_ms(&self, now: Now, doubts_wall_clock: bool) -> u64 {
        if self.clock.is_known() || !doubts_wall_clock { self.clock.expiry_ms(now) } else { 0 }
    }

    /// Builds a request header for this shard.
    pub fn header(&self, epoch: u64, deadline_ms: u32, attempt: u16) -> RequestHeader {
        RequestHeader { shard: self.id, generation: self.generation, epoch, deadline_ms, attempt }
    }

    /// Returns the replica to try after `store`.
    ///
    /// After a wrong hint, the order goes on from the hint's sender. An outdated replica could otherwise send the
    /// session past the leader in every round.
    pub fn next_replica(&self, store: StoreId) -> StoreId {
        self.replica_after(self.hinted_by.filter(|_| store == self.target).unwrap_or(store), store)
    }

    /// Returns the replica after `last` in round-robin order, other than `store`. During a move, a node may have two
    /// replicas. They share its faults and name the same leader, so another node comes first.
    pub fn replica_after(&self, last: StoreId, store: StoreId) -> StoreId {
        let at = self.replicas.iter().position(|&r| r == last).map_or(0, |at| at + 1);
        let mut following = self.replicas[at..].iter().chain(&self.replicas[..at]).copied().filter(|&it| it != store);
        following.clone().find(|it| it.node != store.node).or(following.next()).unwrap_or(store)
    }

    /// Changes the target to `hint`, or else to the next replica, because `tried` has not served.
    pub fn redirect(&mut self, tried: StoreId, hint: Option<StoreId>) {
        self.target = hint.unwrap_or_else(|| self.next_replica(tried));
        self.hinted_by = hint.and(self.hinted_by.or(Some(tried)));
        self.has_target_served = false;
    }

    /// Leaves `store`, which has not answered a request from `sent_ns`, unless it has served a later one.
    pub fn on_request_lost(&mut self, store: StoreId, sent_ns: u64) {
        // The target may be the leader by now, whichever store the request went to.
        if store == self.target && sent_ns >= self.served_ns {
            self.redirect(store, None);
        }
    }

    /// Changes the target to a `store` that no hint has named, or that has confirmed its hint.
    pub fn set_target(&mut self, store: StoreId) {
        self.target = store;
        self.hinted_by = None;
        self.has_target_served = false;
    }
}

/// Returns whether a store's `time_ms` is too far from the wall clock for an expiry. The time 0 is unknown.
pub(super) fn contradicts_wall_clock(now: Now, time_ms: u64) -> bool {
    time_ms != 0 && time_ms.abs_diff(now.wall_ms) > EXPIRY_DEFAULT_MS / 2
}

/// The state of all shards, with the keys that wait to be sent. `shards[s]` is the shard with the index `s`.
#[derive(Default)]
pub(super) struct Shards {
    /// Every shard that a call has used. An index stays valid across maps, unlike a position in the map's list. A
    /// removed shard keeps its sequence numbers, so they never repeat if a later pool has the same ID.
    states: Vec<ShardState>,
    index_of_id: BTreeMap<ShardId, usize>,
    /// Maps an index in the cluster map's shard list to an index in `states`, if the shard serves and was used.
    slots: Vec<Option<u32>>,
    /// The map, the group and the client's rack, from which a new state is built.
    map: Option<Arc<ClusterMap>>,
    group: Arc<SessionGroup>,
    rack: String,
    pub finder: ShardLocator,
    /// Indexes of the shards that have queued keys, and are not parked.
    active: Vec<usize>,
    parked: Parked,
    /// Connections for which the current poll is assembling a request, each with `true` for a write.
    batch_conns: Vec<(ConnKey, bool)>,
    /// The earliest time at which keys held for coalescing must be sent, or `u64::MAX`.
    coalesce_deadline_ns: u64,
    /// Keys waiting for the first cluster map.
    unrouted: Vec<QueuedKey>,
    pub locked: LockedKeys,
    /// Whether a store's time has been far from the wall clock, which is then no estimate of a shard's log time.
    pub doubts_wall_clock: bool,
}

impl Shards {
    pub fn new(rack: String) -> Shards {
        Shards { rack, coalesce_deadline_ns: u64::MAX, ..Shards::default() }
    }

    pub fn queued_keys(&self) -> usize {
        self.unrouted.len() + self.locked.len() + self.states.iter().map(ShardState::queued_keys).sum::<usize>()
    }

    /// Returns the earliest time at which a backoff or a delay of waiting keys ends, or `u64::MAX`.
    pub fn due_ns(&self) -> u64 {
        let backoffs = self.active.iter().filter_map(|&s| self.states.get(s)).map(ShardState::due_ns);
        backoffs.fold(self.locked.due_ns().min(self.parked.due_ns()).min(self.coalesce_deadline_ns), u64::min)
    }

    /// Returns whether many reads are queued, and all for one leader. To hold them until its next reply would leave
    /// that store idle, and the client has no other store's replies to work on.
    fn should_pipeline_reads(&self) -> bool {
        let mut shards = self.active.iter().map(|&s| &self.states[s]).filter(|shard| !shard.reads.queue.is_empty());
        let Some(first) = shards.next() else { return false };
        let add = |keys, shard: &ShardState| (shard.target == first.target).then(|| keys + shard.reads.queue.len());
        shards.try_fold(first.reads.queue.len(), add).is_some_and(|keys| keys >= PIPELINED_READS_MIN)
    }

    /// Releases the share of the shards' windows that the `parts` of a finished request hold.
    fn on_finished(&mut self, parts: &VecDeque<ShardBatch>) {
        parts.iter().for_each(|part| self.states[part.shard].key_queue(part.lane).on_finished(part));
    }

    /// Drops the queued keys of cancelled and expired calls.
    pub fn purge(&mut self, calls: &mut CallTable) {
        self.unrouted.retain(|item| calls.progress(item.call, item.index).is_some());
        self.unpark_all();
        for &s in &self.active {
            let shard = &mut self.states[s];
            let stale = shard.stale.iter_mut().map(|reads| &mut reads.keys);
            for key_queue in [&mut shard.reads, &mut shard.uncached, &mut shard.writes].into_iter().chain(stale) {
                key_queue.queue.retain(|item| {
                    let pending = calls.progress(item.call, item.index).is_some();
                    if !pending {
                        shard.sequences.finish(item.seq);
                    }
                    pending
                });
            }
        }
    }

    /// Returns the sequence number below which shard `s` may forget the session's results.
    fn first_open_seq(&self, s: usize) -> u64 {
        let inherited = self.states[s].ancestors.iter().filter_map(|&at| self.states[at].sequences.lowest_open_seq());
        inherited.fold(self.states[s].sequences.first_open_seq(), u64::min)
    }

    /// Makes the bounded reads of the transaction's shards include it. The reply has no index for them.
    pub fn note_transaction(&mut self, now: Now, transaction: &Transaction) {
        let owners = BTreeSet::from_iter(transaction.keys().filter_map(|(keyspace, key)| self.owner_of(keyspace, key)));
        for s in owners {
            self.states[s].seen_index.on_transaction(now);
        }
    }

    /// Updates the session from a reply header: the map epoch, and the shard's index, log time and current leader.
    pub fn apply_reply_header(
        &mut self,
        map: &mut MapState,
        stats: &mut SessionStats,
        now: Now,
        s: usize,
        lane: Lane,
        meta: &ReplyMeta,
    ) {
        stats.redirects += u64::from(meta.header.status == Status::NotLeader);
        map.observe_epoch(meta.header.epoch, meta.conn);
        let shard = &mut self.states[s];
        if meta.header.status == Status::Ok {
            shard.seen_index.raise(meta.header.index);
        }
        if lane.is_stale() {
            if meta.header.status == Status::Ok {
                shard.stale_reads(lane).on_success();
            }
            return;
        }
        // Only the leader's log time is current. A follower reports the time of its last entry, which may be old.
        if !matches!(meta.header.status, Status::NotLeader | Status::Moved | Status::UnknownKeyspace) {
            let log_time_ms = meta.header.log_time_ms;
            shard.clock.observe(log_time_ms, now);
            self.doubts_wall_clock |= contradicts_wall_clock(now, log_time_ms);
        }
        if meta.header.status == Status::Ok {
            shard.failures = 0;
            shard.redirects = 0;
            shard.served_ns = meta.sent_ns;
            shard.set_target(meta.from.unwrap_or(shard.target));
            shard.has_target_served = true;
        }
    }
}

impl Index<usize> for Shards {
    type Output = ShardState;

    #[inline]
    fn index(&self, s: usize) -> &ShardState {
        &self.states[s]
    }
}

impl IndexMut<usize> for Shards {
    #[inline]
    fn index_mut(&mut self, s: usize) -> &mut ShardState {
        &mut self.states[s]
    }
}
