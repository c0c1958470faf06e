//! One replica of a Raft group, as a pure state machine. Each shard is one group.
//!
//! [`Raft::step`] takes an [`Input`], the current time and random bits, and appends the resulting work to [`Effects`].
//! A step never blocks. The caller writes records asynchronously and reports them with [`Input::Persisted`]; the
//! replica treats a record as durable only after that report.
//!
//! Beyond basic Raft, the implementation has pre-vote, check-quorum, leadership transfer, ReadIndex and lease reads,
//! pipelined appends, learners and joint consensus. [`Raft::reconcile`] chooses the steps of a membership change. Every
//! entry also carries *log time*, a monotonic per-shard clock that drives session expiry (`wire/PROTOCOL.md` §8).
//!
//! Comments cite two sources:
//!
//! - "Raft §n": Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm (Extended Version)*, 2014.
//! - "Dissertation §n": Ongaro, *Consensus: Bridging Theory and Practice*, 2014.

mod counters;
mod election;
mod follower;
mod input;
mod invariants;
mod leader;
mod log;
mod log_time;
mod membership;
mod progress;
pub(crate) mod quorum;
mod read_index;
mod reconciler;
mod status;
mod transfer;
mod unstable;

pub use counters::RaftCounters;
pub use election::Delays;
pub use input::{InitialState, Input};
pub use log_time::LOG_TIME_AHEAD_MS;
pub(crate) use read_index::HEARTBEAT_NS;
pub use reconciler::{ReconcileStep, Target, TargetError};
pub use status::{PeerStatus, ProgressState, RaftStatus, Role};

use crate::effects::{Committed, Effects, Persist, ReadState, Rejection};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, MemberId, Now, ShardId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;
use std::collections::{BTreeMap, VecDeque};

/// One millisecond in nanoseconds.
const MS: u64 = 1_000_000;
/// Largest accepted term. A message with a larger term is ignored, so term arithmetic cannot overflow.
const TERM_MAX: u64 = 1 << 60;
/// Largest accepted `prev_index` in an append, so index arithmetic cannot overflow.
const INDEX_MAX: u64 = 1 << 53;

/// One replica of a Raft group. See the [module documentation](self) for how to drive it.
#[derive(Debug)]
pub struct Raft {
    me: MemberId,
    shard: ShardId,
    generation: Generation,
    term: u64,
    vote: Option<MemberId>,
    role: Role,
    leader: Option<MemberId>,
    stopped: bool,
    log: log::Log,
    /// Configurations with their log indexes: the latest committed one, then any uncommitted ones. The last one is
    /// active. The older ones allow a rollback if the log is truncated.
    configs: VecDeque<(u64, Configuration)>,
    commit: u64,
    /// The last value passed to [`Raft::set_applied`], or `u64::MAX` if there was none.
    applied: u64,
    /// Encoded size of the entries after the commit index.
    uncommitted_bytes: usize,
    unstable: unstable::Unstable,
    timer: election::ElectionTimer,
    /// Votes in the current election or pre-vote; `true` means granted.
    votes: BTreeMap<MemberId, bool>,
    leader_state: leader::LeaderState,
    log_time: log_time::LogTime,
    counters: RaftCounters,
    /// The time of the current step.
    now: Now,
    /// The random bits of the current step.
    random: u64,
}

impl Raft {
    /// Creates a follower from recovered state. `random` must be 64 fresh random bits.
    ///
    /// If the state is inconsistent (a gap in the log, decreasing terms, an undecodable configuration, or an applied
    /// index past the end of the log), the replica starts out stopped and needs repair. See [`Raft::is_stopped`].
    pub fn new(initial: InitialState, now: Now, random: u64) -> Raft {
        let consistent = initial.is_consistent();
        let applied = initial.applied.max(initial.compacted_index);
        let compacted = (initial.compacted_index, initial.compacted_term);
        let mut log = log::Log::new(compacted, initial.log_time_ms);
        initial.omitted.iter().take_while(|_| consistent).for_each(|&(last, term)| log.push_omitted(last, term));
        let mut configs = VecDeque::from([initial.config]);
        for entry in initial.entries.into_iter().take_while(|_| consistent) {
            let newer = configs.back().is_none_or(|last| entry.index > last.0);
            if let Some(config) = input::decode_configuration(&entry).filter(|_| newer) {
                configs.push_back((entry.index, config));
            }
            log.push(entry);
        }
        // The commit index is not persisted (dissertation §3.8). Applied entries are known to be committed.
        let commit = applied.min(log.last_index());
        while configs.get(1).is_some_and(|next| next.0 <= commit) {
            configs.pop_front();
        }
        // The log should never have a later term than the hard state. If it does, the vote in that term is unknown, so
        // assume a vote for this replica: that rules out voting twice.
        let log_term_ahead = log.last_term() > initial.term;
        let (term, vote) =
            if log_term_ahead { (log.last_term(), Some(initial.me)) } else { (initial.term, initial.vote) };
        let mut raft = Raft {
            me: initial.me,
            shard: initial.shard,
            generation: initial.generation,
            term,
            vote,
            role: Role::Follower,
            leader: None,
            stopped: !consistent,
            uncommitted_bytes: log.bytes_after(commit),
            unstable: unstable::Unstable::new(log.last_index(), (term, vote)),
            log,
            configs,
            commit,
            applied: u64::MAX,
            timer: election::ElectionTimer::new(now.boot_ns),
            votes: BTreeMap::new(),
            leader_state: leader::LeaderState::default(),
            log_time: log_time::LogTime::default(),
            counters: RaftCounters::default(),
            now,
            random,
        };
        raft.log.trim(commit, commit);
        raft.reset_timer();
        raft
    }

    /// Processes one input and appends the resulting work to `out`. `random` must be 64 fresh random bits.
    ///
    /// `out` may contain the effects of earlier steps of this replica, which lets proposals from one event-loop
    /// iteration share an append message. It must not contain the effects of another group.
    pub fn step(&mut self, now: Now, random: u64, input: Input, out: &mut Effects) {
        self.now = Now { boot_ns: now.boot_ns.max(self.now.boot_ns), wall_ms: now.wall_ms };
        self.random = random;
        let first = out.persist.len();
        let hard_state = self.hard_state();
        let before = invariants::BeforeStep::new(self, out);
        match input {
            Input::Propose { token, .. } | Input::ProposeReserved { token, .. } if self.stopped => {
                out.rejected.push((token, Rejection::NotLeader { hint: None }));
            }
            Input::Read { token, .. } if self.stopped => {
                out.reads.push(ReadState { token, index: Err(Rejection::NotLeader { hint: None }) });
            }
            _ if self.stopped => {}
            Input::Tick => self.tick(out),
            // A store may have hosted an earlier replica of this group. This one must not vote or reply in its name.
            Input::Message { to, .. } if to != self.me.replica => {}
            Input::Message { from, term, body, .. } => self.on_message(from, term, body, out),
            Input::Propose { kind, body, body_crc, token } => self.on_propose(kind, body, body_crc, token, out),
            Input::ProposeReserved { body, token } => self.on_propose_reserved(body, token, out),
            Input::Read { token, read_index } => self.on_read(token, read_index, out),
            Input::Committed { index, term } => self.on_committed(index, term, out),
            Input::Persisted { persist_seq } => self.on_persisted(persist_seq, out),
            Input::Fetched { to, entries } => self.on_fetched(to, entries, out),
            Input::LogCompacted { index } => self.on_log_compacted(index),
            Input::SnapshotDone { to, index } => self.on_snapshot_done(to, index, out),
            Input::SnapshotInstalled { index, term, log_time_ms, config } => {
                self.on_snapshot_installed((index, term), log_time_ms, config, out);
            }
            Input::TransferLeader { to } => self.on_transfer(to, out),
            Input::StepDown if self.role == Role::Leader => self.become_follower(self.term, None, out),
            Input::StepDown => {}
            Input::Stop => self.stop(out),
        }
        self.assign_persist_seq(first, hard_state, out);
        before.check(self, out);
    }

    /// Assigns one persist sequence number to the records that this step added, which start at `out.persist[first]`.
    ///
    /// `hard_state` is the term and vote before the step. If they changed, the new values are persisted before the
    /// step's entries, so the stored log never has a later term than the stored hard state.
    fn assign_persist_seq(&mut self, first: usize, hard_state: (u64, Option<MemberId>), out: &mut Effects) {
        let changed = self.hard_state() != hard_state;
        if changed {
            out.persist.insert(first, Persist::HardState { term: self.term, vote: self.vote });
        }
        if out.persist.len() > first {
            let entries = matches!(out.persist.last(), Some(Persist::Entry(_)));
            let last = if entries { self.log.last_index() } else { 0 };
            self.unstable.push(last, changed.then(|| self.hard_state()));
        }
        out.persist_seq = self.unstable.last_seq();
    }

    fn tick(&mut self, out: &mut Effects) {
        let late_ns = self.now.boot_ns.saturating_sub(self.next_deadline_ns());
        match self.role {
            Role::Leader => self.tick_leader(late_ns, out),
            _ => self.tick_election(out),
        }
    }

    fn on_message(&mut self, from: MemberId, term: u64, body: PeerBody, out: &mut Effects) {
        if from == self.me || term > TERM_MAX {
            return;
        }
        let config = &self.active_config().1;
        let is_voter = quorum::is_voter(config, from);
        let member = quorum::is_member(config, from);
        match body {
            // No membership check: the candidate's configuration may be newer than the local one, and only the
            // candidate decides whose votes count (dissertation §4.1).
            PeerBody::PreVote { last_index, last_term, transfer } => {
                self.on_pre_vote(from, term, (last_index, last_term), transfer, out);
            }
            PeerBody::Vote { last_index, last_term, transfer } => {
                self.on_vote(from, term, (last_index, last_term), transfer, out);
            }
            PeerBody::PreVoteReply { granted } if is_voter => self.on_pre_vote_reply(from, term, granted, out),
            PeerBody::VoteReply { granted } if is_voter => self.on_vote_reply(from, term, granted, out),
            // No membership check: the leader may belong to a configuration that this replica has not received yet
            // (dissertation §4.1).
            PeerBody::Append { round, prev_index, prev_term, commit, entries } => {
                let append = follower::AppendRequest { round, prev_index, prev_term, commit, entries };
                self.on_append(from, term, append, out);
            }
            PeerBody::Heartbeat { round, commit } => self.on_heartbeat(from, term, round, commit, out),
            PeerBody::AppendReply { round, accepted, index, term: hint, wall_ms } if member => {
                // This reply may confirm reads, which judge TTLs by log time.
                if term == self.term {
                    self.record_peer_clock(from, round, wall_ms);
                }
                let result = if accepted { Ok(index) } else { Err((index, hint)) };
                self.on_append_reply(from, term, round, result, out);
            }
            PeerBody::HeartbeatReply { round, follows, wall_ms } if member => {
                self.on_heartbeat_reply(from, term, round, follows.then_some(wall_ms), out);
            }
            PeerBody::TimeoutNow => self.on_timeout_now(from, term, out),
            _ => {}
        }
    }

    fn on_persisted(&mut self, persist_seq: u64, out: &mut Effects) {
        self.unstable.on_persisted(persist_seq);
        self.count_own_vote(out);
        if self.role == Role::Leader {
            self.maybe_commit(out);
        }
        self.trim_log();
    }

    /// Advances the commit index to `index` and reports each newly committed entry in [`Effects::apply`].
    fn advance_commit(&mut self, index: u64, out: &mut Effects) {
        assert!(index <= self.log.last_index(), "the commit index must not pass the end of the log");
        while self.commit < index {
            let Some(entry) = self.log.get(self.commit + 1).cloned() else { break };
            self.commit = entry.index;
            self.uncommitted_bytes -= entry.encoded_bytes();
            let tokens = &mut self.leader_state.proposals;
            let own = tokens.front().is_some_and(|own| own.0 == entry.index);
            let token = if own { tokens.pop_front().map_or(0, |own| own.1) } else { 0 };
            out.apply.push(Committed { entry, token });
        }
        while self.configs.get(1).is_some_and(|next| next.0 <= self.commit) {
            self.configs.pop_front();
        }
        self.trim_log();
    }

    /// Evicts committed, durable entries from memory. Entries that a follower or the state machine still needs get a
    /// larger cache budget.
    fn trim_log(&mut self) {
        let min_matched = self.leader_state.peers.values().map(|peer| peer.matched).fold(self.applied, u64::min);
        self.log.trim(self.commit.min(self.unstable.durable_index()), min_matched);
    }

    fn stop(&mut self, out: &mut Effects) {
        if self.role == Role::Leader {
            self.step_down(out);
        }
        self.role = Role::Follower;
        self.leader = None;
        self.stopped = true;
    }

    fn active_config(&self) -> &(u64, Configuration) {
        &self.configs[self.configs.len() - 1]
    }

    /// Returns the boot time, in ns, at which the next [`Input::Tick`] is due, or `u64::MAX` if no timer is running.
    pub fn next_deadline_ns(&self) -> u64 {
        match self.role {
            _ if self.stopped => u64::MAX,
            Role::Leader => {
                let transfer = self.leader_state.transfer.map_or(u64::MAX, |transfer| transfer.deadline_ns);
                self.leader_state.heartbeat_due_ns.min(transfer)
            }
            _ if self.leader.is_some() || quorum::is_voter(&self.active_config().1, self.me) => self.timer.due_ns(),
            _ => u64::MAX,
        }
    }

    /// Returns the event counters.
    pub fn counters(&self) -> RaftCounters {
        self.counters
    }

    /// Returns the current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    /// Returns the commit index. Every entry up to it was reported in [`Effects::apply`], was already applied at
    /// startup, or is covered by an installed snapshot.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Returns the index of the last log entry.
    pub fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    /// Returns the term of the entry at `index`, or `None` if `index` is below the compacted index or past the end.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.log.term_at(index)
    }

    /// Returns the entry at `index` if it is in memory.
    ///
    /// Memory holds every entry that is uncommitted or not yet durable, plus a bounded cache of recent entries.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        self.log.get(index)
    }

    /// Returns this replica's store and ID.
    pub fn id(&self) -> MemberId {
        self.me
    }

    /// Returns the shard that this group replicates.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns whether the replica is stopped, by [`Input::Stop`] or by an inconsistent initial state. A stopped
    /// replica never votes, leads or acknowledges entries.
    pub fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Returns whether a snapshot whose last entry is (`index`, `term`) should be installed.
    ///
    /// It should not be if `index` is already committed or the log contains that entry. Call this immediately before
    /// replacing the LSM tree, and keep the tree if the result is `false`: this replica may have acknowledged the
    /// entries after `index`.
    pub fn needs_snapshot(&self, index: u64, term: u64) -> bool {
        index > self.commit && self.log.term_at(index) != Some(term)
    }

    /// Returns the index and term of the last compacted entry. The log starts right after it.
    pub fn compacted(&self) -> (u64, u64) {
        self.log.compacted()
    }

    /// Returns the active configuration, which may be uncommitted, with the index of its entry.
    pub fn config(&self) -> &(u64, Configuration) {
        self.active_config()
    }

    /// Returns the log time in ms: the value that a leader would stamp at `now`, or else that of the last entry.
    pub fn log_time_now(&self, now: Now) -> u64 {
        let seen = self.log.log_time_ms();
        match self.role {
            Role::Leader => self.log_time.at(self.me, &self.active_config().1, now).max(seen),
            _ => seen,
        }
    }

    /// Returns whether this replica leads and its log time follows the voters' clocks.
    ///
    /// A new leader continues from the time of its last entry, which may be hours old, until a quorum has replied. A
    /// TTL that started at such a time would run out at once.
    pub fn is_log_time_current(&self, now: Now) -> bool {
        self.role == Role::Leader && self.log_time.is_current(self.me, &self.active_config().1, now)
    }

    /// Returns the current term and the vote cast in it.
    pub fn hard_state(&self) -> (u64, Option<MemberId>) {
        (self.term, self.vote)
    }

    /// Reports the measured scheduling delay of the event loop, in ns.
    ///
    /// The base election timeout becomes at least 3 times this delay, up to 2 s, so that an overloaded core does not
    /// cause spurious elections.
    pub fn set_loop_lag(&mut self, lag_ns: u64) {
        let before_ns = self.timer.base_timeout_ns().max(self.timer.deadline_base_ns);
        self.timer.loop_lag_ns = lag_ns;
        // The running timeout grows too, because the delay may begin before the next heartbeat. A delay that rises
        // again and again counts once, or the timeout would never end.
        if self.leader.is_some() {
            let growth_ns = self.timer.base_timeout_ns().saturating_sub(before_ns);
            self.timer.deadline_ns = self.timer.deadline_ns.saturating_add(growth_ns);
            self.timer.deadline_base_ns += growth_ns;
        }
    }

    /// Sets the measured delays, which lengthen the timeouts. [`Raft::next_deadline_ns`] may become earlier.
    pub fn set_delays(&mut self, delays: Delays) {
        self.timer.set_delays(self.now.boot_ns, self.random, delays);
    }

    /// Reports the applied index, for a state machine that may lag behind [`Effects::apply`].
    ///
    /// The entries after `index` then stay available through [`Raft::entry`], within the same 4 MiB cache budget as
    /// entries kept for a lagging follower.
    pub fn set_applied(&mut self, index: u64) {
        self.applied = index;
    }

    /// Returns whether this replica is the leader, has committed an entry in its term, and holds a valid lease at
    /// `now`.
    pub fn has_lease(&self, now: Now) -> bool {
        self.role == Role::Leader
            && now.boot_ns < self.leader_state.lease_until_ns
            && self.commit >= self.leader_state.term_start
    }

    /// Returns the boot time at which the leader sent the round that has granted its latest lease, or 0.
    pub fn lease_start_ns(&self) -> u64 {
        self.leader_state.lease_until_ns.saturating_sub(read_index::LEASE_NS)
    }

    /// Returns whether a read that arrived at `now` may be served immediately from the state at index `applied`.
    ///
    /// This is the fast path for lease reads (dissertation §6.4.1); it needs no step. The lease must be valid, and
    /// `applied` must have reached the first entry of this term. That state contains every acknowledged write: writes
    /// of earlier terms precede that entry, and this leader applies a write before acknowledging it. A `true` result is
    /// counted in [`RaftCounters::reads_by_lease`].
    pub fn read_by_lease(&mut self, now: Now, applied: u64) -> bool {
        let allowed = self.has_lease(now) && applied >= self.leader_state.term_start;
        self.counters.reads_by_lease += u64::from(allowed);
        allowed
    }

    /// Returns the encoded size, in bytes, of the entries after the commit index.
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted_bytes
    }

    /// Returns the encoded size, in bytes, of all entries in memory.
    pub fn memory_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Returns the boot time, in ns, at which this replica became leader, or `None` if it is not the leader.
    pub fn leader_since_ns(&self) -> Option<u64> {
        (self.role == Role::Leader).then_some(self.leader_state.since_ns)
    }
}
