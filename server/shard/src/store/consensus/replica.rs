//! The Raft replica of one shard: its Raft state, session table, pending requests and repair state.
//!
//! The fields are visible only inside `consensus`. The rest of the store uses the accessors.

use crate::digest::DigestMeta;
use crate::observer::StoreObserver;
use crate::store::consensus::apply::session_table::{corruption_error, session_records};
use crate::store::consensus::apply::{ApplyQueue, Expiries, Preflight, Sweeps};
use crate::store::consensus::requests::hold::HoldBudget;
use crate::store::consensus::requests::lookup::PendingRead;
use crate::store::consensus::requests::stale_read::StaleReads;
use crate::store::consensus::requests::write::{AcceptedWrite, OpenEntry};
use crate::store::consensus::split::SplitState;
use crate::store::env::Env;
use crate::store::shard_state::{Shards, Slot, TreeWriter};
use bytes::Bytes;
use ringkv_core::admission::Reserve;
use ringkv_core::change_log::ChangeLogs;
use ringkv_core::effects::Effects;
use ringkv_core::leadership::{Group, GroupView, Monitor};
use ringkv_core::raft::{PeerStatus, Raft, RaftCounters, Role};
use ringkv_core::sessions::{Sessions, StoredState};
use ringkv_core::share::Shares;
use ringkv_core::transaction::{Removals, TransactionState};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::FlushPoint;
use ringkv_wire::ids::{Generation, KeyspaceId, Now, Position, ReplicaId, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::status::Status;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Delay before rechecking a replica that is due for a tick but may not tick now, ns.
const TICK_RETRY_NS: u64 = 20_000_000;

/// The Raft replica of one shard, with its session table and its pending requests.
pub(crate) struct RaftReplica {
    pub(super) raft: Raft,
    pub(super) group: Group,
    /// Effects of this iteration's steps, not yet carried out.
    pub(super) effects: Effects,
    pub(super) sessions: Sessions,
    /// The prepared parts and the commit records as of `applied`.
    pub(super) transactions: TransactionState,
    /// Index of the last entry applied to the tree.
    pub(super) applied: u64,
    pub(super) applied_term: u64,
    /// Log time at `applied`, ms.
    pub(super) log_time_ms: u64,
    /// The encoded configuration in effect at `applied`, with its log index. Raft's active configuration may be newer
    /// and uncommitted.
    pub(super) applied_config: (u64, Bytes),
    /// The highest index applied since the store was opened. It exceeds `applied` only during the replay after a
    /// repair.
    pub(super) max_applied: u64,
    /// Index of the last committed entry that Raft delivered. It exceeds `applied` only while entries are queued or
    /// applying is paused.
    pub(super) last_delivered: u64,
    pub(super) apply_queue: ApplyQueue,
    /// The flushed index last reported to the WAL, which may discard the entries up to it.
    pub(super) wal_flushed_index: u64,
    /// A snapshot is being installed. The replica receives no ticks or peer messages in the meantime.
    pub(super) installing: bool,
    pub(super) repair: Repair,
    pub(super) proposals: Proposals,
    pub(super) reads: Reads,
    pub(super) leader_timers: LeaderTimers,
    pub(super) split: SplitState,
    pub(super) expiries: Expiries,
    pub(super) sweeps: Sweeps,
    /// The positions of the shard. The child of a split drops the transactions of all others.
    positions: RangeInclusive<Position>,
    pub(super) removals: Removals,
    /// The term in which this replica, as the leader, knows all locks of its log.
    pub(super) locks_term: u64,
    /// The commit index that recovery found in the WAL.
    pub(super) recovered_commit: u64,
    /// The commit index that was last written to the WAL.
    pub(super) recorded_commit: u64,
}

/// The writes that a replica has accepted and not answered.
#[derive(Default)]
pub(super) struct Proposals {
    /// Proposals waiting to be applied, by token, each with its requests.
    pub(super) pending: BTreeMap<u64, Vec<AcceptedWrite>>,
    pub(super) open_entry: OpenEntry,
    /// The bytes that the operations in `pending` and `open_entry` will add to the session table.
    pub(super) session_bytes: Shares,
    pub(super) preflight: Preflight,
    /// The lock writes that have passed an overload of the shard.
    pub(super) reserve: Reserve,
}

/// The reads that a replica has accepted and not served.
#[derive(Default)]
pub(super) struct Reads {
    /// Reads queued in this iteration: at 0 those that may use the lease, at 1 those that require ReadIndex.
    pub(super) new: [Vec<PendingRead>; 2],
    /// Reads waiting for Raft's confirmation, by token.
    pub(super) awaiting_quorum: BTreeMap<u64, Vec<PendingRead>>,
    /// Confirmed reads, each batch with the index that must be applied first.
    pub(super) awaiting_apply: Vec<(u64, Vec<PendingRead>)>,
    pub(super) stale: StaleReads,
}

impl Reads {
    /// Removes all confirmed reads.
    pub(super) fn take_confirmed(&mut self) -> impl Iterator<Item = PendingRead> + use<> {
        std::mem::take(&mut self.awaiting_apply).into_iter().flat_map(|(_, reads)| reads)
    }
}

/// The rate limits of a leader's periodic duties.
#[derive(Default)]
pub(super) struct LeaderTimers {
    /// Time of the last balancing transfer, boot ns.
    pub(super) last_transfer_ns: u64,
    /// Number of consecutive balancing transfers after which the leadership soon returned.
    pub(super) failed_transfers: u32,
    /// Time of the last `AdvanceTime` proposal, boot ns.
    pub(super) last_time_advance_ns: u64,
    /// Whether the log has a warning that log time is ahead of the clock.
    pub(super) has_reported_lead: bool,
    /// Earliest time of the next `Watch` proposal, boot ns.
    pub(super) next_watch_proposal_ns: u64,
    pub(super) hold_budget: HoldBudget,
    /// The earliest time at which the leader hands over again because it cannot reach a learner.
    pub(super) next_rotation_ns: u64,
}

/// A copy of a replica's state, for status reports.
pub(crate) struct ReplicaStatus {
    pub(crate) role: Role,
    pub(crate) term: u64,
    pub(crate) leader: Option<StoreId>,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    pub(crate) max_applied: u64,
    pub(crate) last_index: u64,
    pub(crate) compacted_index: u64,
    pub(crate) log_time_ms: u64,
    pub(crate) session_bytes: usize,
    pub(crate) raft_bytes: usize,
    pub(crate) corruption: Option<StorageError>,
}

impl RaftReplica {
    /// Creates a replica whose tree is flushed up to `at`. `sessions_error` is set if the session table is corrupt.
    pub(super) fn new(
        raft: Raft,
        (at, positions): (&FlushPoint, RangeInclusive<Position>),
        stored: StoredState,
        sessions_error: Option<StorageError>,
    ) -> RaftReplica {
        let StoredState { sessions, mut transactions } = stored;
        transactions.restrict(&positions);
        RaftReplica {
            raft,
            group: Group::default(),
            effects: Effects::default(),
            sessions,
            transactions,
            applied: at.index,
            applied_term: at.term,
            log_time_ms: at.log_time_ms,
            applied_config: (at.config_index, at.config.clone()),
            max_applied: at.index,
            last_delivered: at.index,
            apply_queue: ApplyQueue::default(),
            wal_flushed_index: at.index,
            installing: false,
            repair: Repair::new(sessions_error),
            proposals: Proposals::default(),
            reads: Reads::default(),
            leader_timers: LeaderTimers::default(),
            split: SplitState::default(),
            expiries: Expiries::default(),
            sweeps: Sweeps::default(),
            positions,
            removals: Removals::after(at.index),
            locks_term: 0,
            recovered_commit: 0,
            recorded_commit: 0,
        }
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.raft.id().replica
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.role() == Role::Leader
    }

    pub(crate) fn has_live_leader(&self, now_ns: u64) -> bool {
        self.raft.has_live_leader(now_ns)
    }

    pub(crate) fn term(&self) -> u64 {
        self.raft.term()
    }

    /// Returns whether the replica leads, and no other replica can lead at `now`.
    pub(crate) fn has_lease(&self, now: Now) -> bool {
        self.raft.has_lease(now)
    }

    /// Returns whether a quorum has confirmed the replica as its leader in a round that began at `since` or later.
    pub(crate) fn has_lease_since(&self, since: Now) -> bool {
        self.raft.has_lease(since) && self.raft.lease_start_ns() >= since.boot_ns
    }

    /// Returns the leader's store as far as this replica knows.
    pub(crate) fn leader_hint(&self) -> Option<StoreId> {
        self.raft.leader().map(|leader| leader.store)
    }

    /// Returns whether the Raft group has other voters. A replica that does not know its voters yet has some.
    pub(crate) fn has_peers(&self) -> bool {
        let config = &self.raft.config().1;
        let me = self.raft.id();
        config.voters.is_empty() || config.voters.iter().chain(&config.outgoing).any(|&voter| voter != me)
    }

    /// Returns the active Raft configuration, which may be uncommitted.
    pub(crate) fn config(&self) -> &Configuration {
        &self.raft.config().1
    }

    /// Returns whether the replica has deleted its tables to make room for a snapshot, and still lacks that snapshot.
    pub(crate) fn has_discarded_tree(&self) -> bool {
        self.repair.is_discarded
    }

    /// Returns whether the replica needs a snapshot that does not fit. The disk may be far from full.
    pub(crate) fn lacks_space_for_tree(&self) -> bool {
        let is_needed = |(index, term)| self.repair.is_discarded || self.raft.needs_snapshot(index, term);
        self.repair.oversized_offer.is_some_and(is_needed)
    }

    /// Returns whether the replica has stopped for good, because it is being deleted or the store has failed.
    pub(crate) fn is_stopped(&self) -> bool {
        self.raft.is_stopped()
    }

    /// Returns the index of the last entry applied to the tree.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the change logs as of the applied index.
    pub(crate) fn change_logs(&self) -> &ChangeLogs {
        &self.sessions.change_logs
    }

    /// Returns the prepared parts and the commit records as of the applied index.
    pub(crate) fn transactions(&self) -> &TransactionState {
        &self.transactions
    }

    /// Returns the encoded [`StoredState`] as of the applied index.
    pub(super) fn encode_stored_state(&self) -> Vec<u8> {
        self.sessions.encode_with(&self.transactions)
    }

    /// Returns whether the replica has taken over the locks of its log, as the leader of the current term.
    pub(super) fn knows_locks(&self) -> bool {
        self.locks_term == self.term()
    }

    /// Returns the log time that a leader would give a new entry at `now`, ms.
    pub(crate) fn log_time_now(&self, now: Now) -> u64 {
        self.raft.log_time_now(now)
    }

    /// Returns whether a task is installing a snapshot or repairing the tree.
    pub(crate) fn is_busy(&self) -> bool {
        self.installing || self.repair.task_running
    }

    /// Returns whether the replay after a repair can go on, because no task is working on it.
    pub(super) fn is_replay_waiting(&self) -> bool {
        self.repair.apply_paused && !self.is_busy() && !self.repair.state_lost
    }

    /// Returns the index of the first entry that is neither applied nor queued.
    pub(super) fn next_to_queue(&self) -> u64 {
        self.applied + self.apply_queue.len() + 1
    }

    /// Returns Raft's next deadline, boot ns. [`RaftReplica::tick_deadline_ns`] is never earlier.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.raft.next_deadline_ns()
    }

    /// Returns the time of the next tick, boot ns. A replica that is installing a snapshot does not tick.
    pub(crate) fn tick_deadline_ns(&self, now_ns: u64) -> u64 {
        self.raft.next_deadline_ns().max(if self.installing { now_ns + TICK_RETRY_NS } else { 0 })
    }

    /// Returns the replica's priority and progress as of the last health tick.
    pub(crate) fn group_view(&self) -> &GroupView {
        &self.group.view
    }

    /// Returns whether the replica has applied an entry of the current term, and its leader has nothing against it.
    pub(crate) fn is_current(&self, monitor: &Monitor) -> bool {
        let is_confirmed = self.is_leader() || self.leader_hint().is_some_and(|it| monitor.is_current_with(it));
        let is_whole = !self.has_peers() || (self.applied_term == self.term() && !self.is_rebuilding());
        (is_confirmed && is_whole) || self.has_handed_over()
    }

    /// Ends the corruption of a replica whose tables are readable again.
    ///
    /// # Errors
    /// The corruption, if it has cost the replica its state in memory.
    pub(crate) fn clear_corruption(&mut self) -> Result<(), StorageError> {
        if let Some(error) = self.repair.corruption.clone().filter(|_| self.repair.state_lost) {
            return Err(error);
        }
        self.repair.corruption = None;
        self.repair.reported = false;
        self.repair.attempts = 0;
        Ok(())
    }

    pub(crate) fn set_loop_lag(&mut self, lag_ns: u64) {
        self.raft.set_loop_lag(lag_ns);
    }

    pub(crate) fn notify_opened(&self, observer: &dyn StoreObserver) {
        observer.on_open(&self.raft);
    }

    pub(crate) fn status(&self) -> ReplicaStatus {
        ReplicaStatus {
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.leader_hint(),
            commit: self.raft.commit(),
            applied: self.applied,
            max_applied: self.max_applied,
            last_index: self.raft.last_index(),
            compacted_index: self.raft.compacted().0,
            log_time_ms: self.log_time_ms,
            session_bytes: self.sessions.bytes(),
            raft_bytes: self.raft.memory_bytes(),
            corruption: self.repair.found_corruption().cloned(),
        }
    }

    /// Returns the leader's view of its followers, or nothing if the replica does not lead.
    pub(crate) fn followers(&self) -> Vec<PeerStatus> {
        self.raft.status().peers
    }

    /// Returns whether the replica leads, and serves no reads until the first entry of its term commits.
    pub(crate) fn awaits_first_commit(&self) -> bool {
        self.raft.status().awaits_first_commit
    }

    /// Returns whether the replica applies no entries, because its tree is being replaced or repaired.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.installing || self.repair.apply_paused
    }

    /// Returns whether the replica still leads in `term`, and may derive entries from its tree.
    pub(super) fn maintains_tree_in(&self, term: u64) -> bool {
        self.is_leader() && self.term() == term && !self.has_handed_over() && !self.is_rebuilding()
    }

    pub(crate) fn counters(&self) -> RaftCounters {
        self.raft.counters()
    }

    /// Returns the replica's part of a digest, or `None` while the tree may not match the applied index.
    pub(crate) fn digest_meta(&self) -> Option<DigestMeta> {
        (!self.installing && !self.repair.apply_paused).then(|| DigestMeta {
            index: self.applied,
            log_time_ms: self.log_time_ms,
            sessions: ringkv_wire::checksum(&self.encode_stored_state()),
        })
    }

    /// Returns the status for rejecting requests while applying is paused. Without peers, the pause never ends.
    pub(super) fn unavailable_status(&self) -> Option<Status> {
        self.repair.apply_paused.then(|| if self.has_peers() { Status::Starting } else { Status::Unreadable })
    }

    /// Returns the encoded size of the entries that are not committed yet.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.raft.uncommitted_bytes()
    }

    /// Resets the applied state to match a tree whose tables were replaced with tables flushed at `at`.
    pub(super) fn reset_applied(&mut self, at: &FlushPoint, stored: StoredState) {
        self.sessions = stored.sessions;
        self.transactions = stored.transactions;
        self.transactions.restrict(&self.positions);
        self.removals = Removals::after(at.index);
        self.expiries = Expiries::default();
        self.applied = at.index;
        self.applied_term = at.term;
        self.log_time_ms = at.log_time_ms;
        self.applied_config = (at.config_index, at.config.clone());
        self.max_applied = self.max_applied.max(at.index);
    }

    /// Checks the order of the indexes in debug builds: applied <= delivered <= commit <= last.
    pub(super) fn debug_assert_index_order(&self) {
        debug_assert!(self.applied <= self.max_applied, "the applied index exceeds its recorded maximum");
        debug_assert!(self.applied <= self.last_delivered, "an entry was applied before Raft delivered it");
        debug_assert!(self.last_delivered <= self.raft.commit(), "an uncommitted entry was delivered");
        debug_assert!(self.raft.commit() <= self.raft.last_index(), "the commit index is past the end of the log");
    }
}

impl TreeWriter for RaftReplica {
    fn id(&self) -> ReplicaId {
        RaftReplica::id(self)
    }

    /// The tree of a sealed replica stays at the seal.
    fn applied(&self) -> u64 {
        self.seal().map_or(self.applied, |seal| seal.index)
    }

    /// The tree may not be flushed while it is being replaced.
    fn allows_flush(&self) -> bool {
        // A replica that only replays entries into a repaired tree may flush, because the replay needs the memory.
        let is_being_replaced = self.repair.apply_paused && (self.repair.state_lost || self.repair.is_corrupt());
        !self.installing && !is_being_replaced && !self.is_stopped()
    }

    /// A corrupt tree is replaced instead, unless the replica has no peers. A sealed tree is about to be deleted,
    /// unless its split waits for space.
    fn allows_compaction(&self) -> bool {
        (self.seal().is_none() || self.split.awaits_space)
            && !self.is_rebuilding()
            && !self.is_stopped()
            && (!self.repair.is_corrupt() || !self.has_peers())
    }

    fn flush_point(&self) -> FlushPoint {
        let (config_index, config) = self.applied_config.clone();
        let (index, term) = self.seal().map_or((self.applied, self.applied_term), |seal| (seal.index, seal.term));
        FlushPoint { index, term, log_time_ms: self.log_time_ms, config_index, config }
    }

    fn flush_records(&self) -> Vec<(KeyspaceId, Bytes, Bytes)> {
        session_records(&self.sessions, &self.transactions, !self.has_peers())
    }

    fn applied_log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    fn is_corrupt(&self) -> bool {
        self.repair.found_corruption().is_some()
    }

    fn unapplied_entries(&self) -> u64 {
        self.raft.last_index() - self.applied
    }
}

/// The state of a replica's corruption repair.
#[derive(Default)]
pub(super) struct Repair {
    /// The corruption found in the tree, if any.
    pub(super) corruption: Option<StorageError>,
    /// Committed entries are held back, because the tree is being replaced, the replay is behind, or the state is lost.
    pub(super) apply_paused: bool,
    /// The state in memory cannot be rebuilt locally: the session table, an entry needed for the replay, or a key that
    /// a command needs is unreadable.
    pub(super) state_lost: bool,
    /// The replica has deleted its stale tables for lack of space. It counts as corrupt, except toward operators.
    pub(super) is_discarded: bool,
    /// The size of those tables, or 0 after a restart. A smaller snapshot may use the whole reserve.
    pub(super) discarded_bytes: u64,
    /// The index and term of the last offer, if it did not fit and no full disk explains that.
    pub(super) oversized_offer: Option<(u64, u64)>,
    /// The last index and term of the offer for which they were deleted, or `None` after a restart.
    pub(super) discarded_for: Option<(u64, u64)>,
    /// The replica has had no space for a committed entry since the last tick.
    pub(super) has_refused_committed: bool,
    /// A task is replacing the tree or reading entries for the replay.
    pub(super) task_running: bool,
    /// The corruption has been counted and logged.
    pub(super) reported: bool,
    /// Id of the outstanding repair request, or 0.
    pub(super) request_id: u64,
    /// Time of the last repair request, boot ns.
    pub(super) requested_ns: u64,
    /// Earliest time of the next repair request, boot ns.
    pub(super) next_request_ns: u64,
    /// Number of repair requests sent. It selects the next peer and the backoff.
    pub(super) attempts: u32,
}

impl Repair {
    /// Returns the state of a newly opened replica. `sessions_error` is set if its session table is corrupt.
    pub(super) fn new(sessions_error: Option<StorageError>) -> Repair {
        let lost = sessions_error.is_some();
        Repair { corruption: sessions_error, apply_paused: lost, state_lost: lost, ..Repair::default() }
    }

    /// Returns the state of a replica of `shard` that has discarded its tree.
    pub(super) fn discarded(shard: ShardId) -> Repair {
        let error = corruption_error(shard, "tables", "none".to_owned());
        Repair { is_discarded: true, reported: true, ..Repair::new(Some(error)) }
    }

    /// Returns the corruption, unless the tree was discarded on purpose.
    pub(super) fn found_corruption(&self) -> Option<&StorageError> {
        self.corruption.as_ref().filter(|_| !self.is_discarded)
    }

    /// Returns the state after a tree replacement, with the replay still to run.
    pub(super) fn replaying() -> Repair {
        Repair { apply_paused: true, ..Repair::default() }
    }

    /// Records that the replay cannot read an entry. Only tables that include the entry can restore the replica.
    pub(super) fn mark_state_lost(&mut self, error: StorageError) {
        self.state_lost = true;
        self.corruption = Some(error);
        self.reported = false;
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.corruption.is_some()
    }
}

impl Shards {
    /// Returns the slot of `shard` if this store is in service and has a replica of it. Otherwise returns the status
    /// for the rejection, with the slot if there is one.
    pub(super) fn replica_slot(
        &self,
        env: &Env,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Slot, (Option<Slot>, Status)> {
        if env.failed.is_some() {
            return Err((None, Status::StoreFailed));
        }
        if env.is_awaiting_reset() {
            return Err((None, Status::Starting));
        }
        let Some(slot) = self.slot(shard) else {
            return Err((None, if env.map.eventual_pool(shard).is_some() { Status::WrongMode } else { Status::Moved }));
        };
        if self[slot].generation != generation || self[slot].replica.has_handed_over() {
            return Err((Some(slot), Status::Moved));
        }
        // A diverged replica must not even serve stale reads.
        if self[slot].replica.is_stopped() { Err((Some(slot), Status::NotLeader)) } else { Ok(slot) }
    }

    /// Like [`Shards::replica_slot`], but the replica must also lead the shard and be able to serve it.
    pub(super) fn leader_slot(
        &self,
        env: &Env,
        shard: ShardId,
        generation: Generation,
    ) -> Result<Slot, (Option<Slot>, Status)> {
        let slot = self.replica_slot(env, shard, generation)?;
        let state = &self[slot];
        if !state.replica.is_leader() {
            return Err((Some(slot), Status::NotLeader));
        }
        if let Some(status) = state.replica.unavailable_status() {
            return Err((Some(slot), status));
        }
        Ok(slot)
    }

    /// Like [`Shards::leader_slot`], for a caller that already has the slot.
    pub(super) fn check_leader(&self, env: &Env, slot: Slot) -> Result<Slot, Status> {
        let state = &self[slot];
        self.leader_slot(env, state.shard, state.generation).map_err(|(_, status)| status)
    }
}
