//! Raft as a pure state machine: one group's replica (Ongaro and Ousterhout 2014; Ongaro's thesis 2014).
//!
//! [`Raft::step`] takes an [`Input`], the time and random bits, and says in [`Effects`] what it wants done. Nothing is
//! awaited: what is persisted is reported back by [`Input::Persisted`], and only then counts.

mod counters;
mod election;
mod follower;
mod input;
mod leader;
mod log;
mod log_time;
mod progress;
mod quorum;
mod read_index;
mod status;
mod transfer;
mod unstable;

pub use counters::RaftCounters;
pub use input::{InitialState, Input};
pub use status::{PeerStatus, ProgressState, RaftStatus, Role};

use crate::effects::{Effects, Persist, ReadState, Rejection};
use ringkv_wire::entry::Entry;
use ringkv_wire::ids::{Generation, Now, ShardId, StoreId};
use ringkv_wire::msg::config::Configuration;
use ringkv_wire::msg::peer::PeerBody;
use std::collections::{BTreeMap, VecDeque};

/// One millisecond in nanoseconds.
const MS: u64 = 1_000_000;
/// Terms beyond this are nonsense: a message that claims one is ignored.
const TERM_MAX: u64 = 1 << 60;
/// Indexes likewise.
const INDEX_MAX: u64 = 1 << 60;
/// A write to the log that takes longer than this counts as hanging.
const DISK_STALL_NS: u64 = 500 * MS;

/// One replica of one group.
#[derive(Debug)]
pub struct Raft {
    me: StoreId,
    shard: ShardId,
    generation: Generation,
    term: u64,
    vote: Option<StoreId>,
    role: Role,
    leader: Option<StoreId>,
    stopped: bool,
    log: log::Log,
    /// Configurations with their indexes: the last one at or below the commit index, then later ones. The last is active.
    configs: VecDeque<(u64, Configuration)>,
    commit: u64,
    /// As [`Raft::set_applied`] was told.
    applied: u64,
    /// Encoded bytes behind the commit index.
    uncommitted_bytes: usize,
    unstable: unstable::Unstable,
    timer: election::ElectionTimer,
    /// Answers to this (pre-)candidacy.
    votes: BTreeMap<StoreId, bool>,
    leader_state: leader::LeaderState,
    log_time: log_time::LogTime,
    counters: RaftCounters,
    /// Time and chance of the present step.
    now: Now,
    random: u64,
}

impl Raft {
    /// Begins from what was restored. `random`: 64 fresh bits.
    ///
    /// A restored state that contradicts itself (a gap, terms that go back, an applied index beyond the log) makes a replica
    /// that is retired from the start: it must be repaired, not guessed at.
    pub fn new(initial: InitialState, now: Now, random: u64) -> Raft {
        let consistent = initial.is_consistent();
        let applied = initial.applied.max(initial.compacted_index);
        let compacted = (initial.compacted_index, initial.compacted_term);
        let mut log = log::Log::new(compacted, initial.log_time_ms);
        let mut configs = VecDeque::from([initial.config]);
        for entry in initial.entries.into_iter().take_while(|_| consistent) {
            let newer = configs.back().is_none_or(|last| entry.index > last.0);
            if let Some(config) = input::decode_configuration(&entry).filter(|_| newer) {
                configs.push_back((entry.index, config));
            }
            log.push(entry);
        }
        let commit = applied.min(log.last_index());
        while configs.get(1).is_some_and(|next| next.0 <= commit) {
            configs.pop_front();
        }
        // Entries of a term that the hard state does not know cannot be; but if so, nobody gets a vote in it.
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

    /// Takes one input and appends to `out` what it wants done. `random`: 64 fresh bits. `out` may hold the effects of
    /// earlier steps of this replica, so that appends of one turn share messages; it must not hold another group's.
    pub fn step(&mut self, now: Now, random: u64, input: Input, out: &mut Effects) {
        self.now = Now { boot_ns: now.boot_ns.max(self.now.boot_ns), wall_ms: now.wall_ms };
        self.random = random;
        let (first, hard_state) = (out.persist.len(), self.hard_state());
        match input {
            Input::Propose { token, .. } if self.stopped => {
                out.rejected.push((token, Rejection::NotLeader { hint: None }));
            }
            Input::Read { token, .. } if self.stopped => {
                out.reads.push(ReadState { token, index: Err(Rejection::NotLeader { hint: None }) });
            }
            _ if self.stopped => {}
            Input::Tick => self.tick(out),
            Input::Message { from, term, body } => self.on_message(from, term, body, out),
            Input::Propose { kind, body, body_crc, token } => self.on_propose(kind, body, body_crc, token, out),
            Input::Read { token, read_index } => self.on_read(token, read_index, out),
            Input::Persisted { persist_seq } => self.on_persisted(persist_seq, out),
            Input::Fetched { to, entries } => self.on_fetched(to, entries, out),
            Input::LogCompacted { index } => self.on_log_compacted(index),
            Input::SnapshotDone { to, index } => self.on_snapshot_done(to, index, out),
            Input::SnapshotInstalled { index, term, log_time_ms, config } => {
                self.on_snapshot_installed((index, term), log_time_ms, config, out);
            }
            Input::TransferLeader { to } => self.on_transfer(to, out),
            Input::Stop => self.stop(out),
        }
        self.assign_persist_seq(first, hard_state, out);
    }

    /// Numbers what this step gave out to persist; term and vote go first.
    fn assign_persist_seq(&mut self, first: usize, hard_state: (u64, Option<StoreId>), out: &mut Effects) {
        let changed = self.hard_state() != hard_state;
        if changed {
            out.persist.insert(first, Persist::HardState { term: self.term, vote: self.vote });
        }
        if out.persist.len() > first {
            let entries = matches!(out.persist.last(), Some(Persist::Entry(_)));
            let last = if entries { self.log.last_index() } else { 0 };
            self.unstable.push(last, changed.then(|| self.hard_state()), self.now.boot_ns);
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

    fn on_message(&mut self, from: StoreId, term: u64, body: PeerBody, out: &mut Effects) {
        if from == self.me || term > TERM_MAX {
            return;
        }
        let config = &self.active_config().1;
        let (is_voter, member) = (quorum::is_voter(config, from), quorum::is_member(config, from));
        let self_is_voter = quorum::is_voter(config, self.me);
        match body {
            PeerBody::PreVote { last_index, last_term, transfer } if is_voter && self_is_voter => {
                self.on_pre_vote(from, term, (last_index, last_term), transfer, out);
            }
            PeerBody::Vote { last_index, last_term, transfer } if is_voter && self_is_voter => {
                self.on_vote(from, term, (last_index, last_term), transfer, out);
            }
            PeerBody::PreVoteReply { granted } if is_voter => self.on_pre_vote_reply(from, term, granted, out),
            PeerBody::VoteReply { granted } if is_voter => self.on_vote_reply(from, term, granted, out),
            // A leader may come from a configuration that this replica has not met yet (Raft §6).
            PeerBody::Append { round, prev_index, prev_term, commit, entries } => {
                let append = follower::AppendRequest { round, prev_index, prev_term, commit, entries };
                self.on_append(from, term, append, out);
            }
            PeerBody::Heartbeat { round, commit } => self.on_heartbeat(from, term, round, commit, out),
            PeerBody::AppendReply { round, accepted, index, term: hint, .. } if member => {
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

    /// The log's disk hangs.
    fn is_disk_stalled(&self) -> bool {
        self.unstable.oldest_pending_ns().is_some_and(|since| self.now.boot_ns > since.saturating_add(DISK_STALL_NS))
    }

    fn active_config(&self) -> &(u64, Configuration) {
        &self.configs[self.configs.len() - 1]
    }

    /// Boot time in ns at which [`Input::Tick`] is due; `u64::MAX` when never.
    pub fn next_deadline_ns(&self) -> u64 {
        match self.role {
            _ if self.stopped => u64::MAX,
            Role::Leader => {
                let transfer = self.leader_state.transfer.map_or(u64::MAX, |transfer| transfer.deadline_ns);
                self.leader_state.heartbeat_due_ns.min(transfer)
            }
            _ if quorum::is_voter(&self.active_config().1, self.me) => self.timer.deadline_ns,
            _ => u64::MAX,
        }
    }

    /// What it has counted.
    pub fn counters(&self) -> RaftCounters {
        self.counters
    }

    /// What this replica is now.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Current term.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Who leads this term, when known.
    pub fn leader(&self) -> Option<StoreId> {
        self.leader
    }

    /// Commit index. Every entry up to it was handed out by `apply`, or was restored as applied.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.log.last_index()
    }

    /// The term of the entry at `index`, from the floor to the last entry.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.log.term_at(index)
    }

    /// The entry at `index`, when memory holds it: everything that is not applied and durable, and some of the newest.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        self.log.get(index)
    }

    /// The group.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Whether it may not vote, lead or acknowledge any more.
    pub fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Whether a snapshot at (`index`, `term`) brings anything: not when the log holds that entry. To be asked right before
    /// the tree is replaced; when false, it must not be: entries that follow in the log may have been acknowledged.
    pub fn needs_snapshot(&self, index: u64, term: u64) -> bool {
        index > self.commit && self.log.term_at(index) != Some(term)
    }

    /// Index and term behind which the log begins.
    pub fn compacted(&self) -> (u64, u64) {
        self.log.compacted()
    }

    /// The active configuration and the index of its entry.
    pub fn config(&self) -> &(u64, Configuration) {
        self.active_config()
    }

    /// What this replica would stamp now if it leads, else the log time last seen; ms.
    pub fn log_time_now(&self, now: Now) -> u64 {
        let seen = self.log.log_time_ms();
        match self.role {
            Role::Leader => self.log_time.at(self.me, &self.active_config().1, now).max(seen),
            _ => seen,
        }
    }

    /// Term and vote.
    pub fn hard_state(&self) -> (u64, Option<StoreId>) {
        (self.term, self.vote)
    }

    /// Tells the measured scheduling delay of this core: elections slow down when it exceeds a third of the base timeout.
    pub fn set_loop_lag(&mut self, lag_ns: u64) {
        self.timer.loop_lag_ns = lag_ns;
    }

    /// Tells how far the state machine is, if that may be behind what was handed out: [`Raft::entry`] keeps the entries after
    /// `index` for it, as many as for a follower that is behind.
    pub fn set_applied(&mut self, index: u64) {
        self.applied = index;
    }

    /// Whether a read at `now` would be granted by the lease.
    pub fn has_lease(&self, now: Now) -> bool {
        self.role == Role::Leader
            && now.boot_ns < self.leader_state.lease_until_ns
            && self.commit >= self.leader_state.term_start
    }

    /// Whether a read that came at `now` may be answered at once, by the lease, from a state that reflects the log up to
    /// `applied`. That state has all that was acknowledged: what earlier terms acknowledged lies below this term's first entry,
    /// and this leader applies before it acknowledges (Raft thesis §6.4.1).
    pub fn read_by_lease(&mut self, now: Now, applied: u64) -> bool {
        let allowed = self.has_lease(now) && applied >= self.leader_state.term_start;
        self.counters.reads_by_lease += u64::from(allowed);
        allowed
    }

    /// Encoded bytes of entries behind the commit index.
    pub fn uncommitted_bytes(&self) -> usize {
        self.uncommitted_bytes
    }

    /// Encoded bytes of all entries held in memory.
    pub fn memory_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Boot ns since when this replica leads; `None` when it does not.
    pub fn leader_since_ns(&self) -> Option<u64> {
        (self.role == Role::Leader).then_some(self.leader_state.since_ns)
    }

    /// Boot ns when a majority was last heard by this leader; `None` when it does not lead.
    pub fn last_quorum_contact_ns(&self) -> Option<u64> {
        (self.role == Role::Leader).then(|| self.quorum_contact_ns())
    }
}
