//! Leader election (Raft §5.2, §5.4.1) with pre-vote (dissertation §9.6).
//!
//! When its election timer fires, a voter first runs a pre-vote, which changes no term or vote. It starts a real
//! election only if a quorum would vote for it.
//!
//! A replica grants no vote within 150 ms of a message from the leader (dissertation §4.2.3), except in a leadership
//! transfer. Lease reads depend on this rule (dissertation §6.4.1). A restart loses the time of the last message, so a
//! replica also grants no vote in its first 150 ms.

use super::{MS, Raft, Role, quorum};
use crate::effects::{Effects, Outgoing, ReadState, Rejection};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

/// Minimum election timeout. Also the time after leader contact, or after startup, during which no vote is granted.
///
/// The lease ([`super::read_index::LEASE_NS`]) is shorter by a margin for clock drift.
pub(super) const ELECTION_TIMEOUT_NS: u64 = 150 * MS;
/// Upper bound of the scaled base timeout.
const ELECTION_TIMEOUT_NS_MAX: u64 = 1_000 * MS;
/// A tick this much past its deadline means that the local event loop stalled. The leader is probably still alive, with
/// its heartbeats unread.
const LATE_TICK_NS: u64 = 50 * MS;

/// Upper bound of the time that a measured delay adds to a timeout.
const MEASURED_NS_MAX: u64 = 10_000 * MS;

/// The measured delays of a group, in ns. A wait lasts at least 3 times as long as the steps that it awaits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    /// The round trip to the nearest majority.
    pub round_trip_ns: u64,
    /// The duration of a WAL write on the fastest majority.
    pub sync_ns: u64,
    /// The time by which this replica postpones a campaign, so that a better one wins.
    pub campaign_ns: u64,
}

/// The randomized election timer, and the timestamps that restrict voting. All times are boot times.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    pub started_ns: u64,
    /// When the last message from a then-current leader arrived. Role and term changes do not clear it.
    pub leader_contact_ns: Option<u64>,
    pub deadline_ns: u64,
    /// The longest base timeout that the deadline allows for.
    pub deadline_base_ns: u64,
    /// Measured scheduling delay of the event loop.
    pub loop_lag_ns: u64,
    pub delays: Delays,
    /// Whether an election is running, whose votes must first reach the disks.
    awaits_election: bool,
    /// Number of elections that timed out since a leader was last known.
    pub timeouts: u32,
    /// Whether a late tick has already postponed the current deadline once.
    deferred: bool,
    /// The last term in which this replica has let another one campaign first.
    yielded_term: u64,
}

impl ElectionTimer {
    pub fn new(now_ns: u64) -> ElectionTimer {
        ElectionTimer {
            started_ns: now_ns,
            leader_contact_ns: None,
            deadline_ns: now_ns,
            deadline_base_ns: 0,
            loop_lag_ns: 0,
            delays: Delays::default(),
            awaits_election: false,
            timeouts: 0,
            deferred: false,
            yielded_term: 0,
        }
    }

    /// Returns the base timeout. The actual timeout is drawn from `base..2 * base`.
    ///
    /// The base doubles after each election that timed out, because an election needs 2 sequential disk writes and the
    /// disks may be slow. It is also at least 3 times the scheduling delay and the round trip.
    pub fn base_timeout_ns(&self) -> u64 {
        (ELECTION_TIMEOUT_NS << self.timeouts.min(3))
            .min(ELECTION_TIMEOUT_NS_MAX)
            .max(self.loop_lag_ns.saturating_mul(3).min(2 * ELECTION_TIMEOUT_NS_MAX))
            .max(self.delays.round_trip_ns.saturating_mul(3).min(MEASURED_NS_MAX))
    }

    /// Returns the time that a wait allows for the disks of other replicas.
    pub fn disk_wait_ns(&self) -> u64 {
        self.delays.sync_ns.saturating_mul(3).min(MEASURED_NS_MAX)
    }

    /// Returns the time of the next campaign. It follows the delays, because a write that hangs counts with its age.
    pub fn due_ns(&self) -> u64 {
        let disk_wait_ns = if self.awaits_election { self.disk_wait_ns() } else { 0 };
        self.deadline_ns.saturating_add(disk_wait_ns).saturating_add(self.delays.campaign_ns)
    }

    /// Takes new measurements. `stepped_ns` is the time of the replica's last step.
    pub fn set_delays(&mut self, stepped_ns: u64, random: u64, delays: Delays) {
        let earlier_base = self.base_timeout_ns();
        self.delays = delays;
        let base = self.base_timeout_ns();
        // A timeout that was drawn on a slow network must not delay the failover once that has recovered.
        let is_outdated = base < earlier_base && self.deadline_ns > stepped_ns.saturating_add(2 * base);
        if is_outdated {
            self.deadline_ns = stepped_ns + base + random % base;
            self.deadline_base_ns = base;
        }
    }

    pub fn reset(&mut self, now_ns: u64, random: u64) {
        let base = self.base_timeout_ns();
        self.deadline_ns = now_ns.saturating_add(base + random % base);
        self.deadline_base_ns = base;
        self.deferred = false;
        self.awaits_election = false;
    }
}

impl Raft {
    /// Returns whether this replica leads, or has heard from a leader within the longest election timeout.
    pub fn has_live_leader(&self, now_ns: u64) -> bool {
        let is_recent = |contact_ns: u64| now_ns.saturating_sub(contact_ns) < 2 * self.timer.base_timeout_ns();
        self.role == Role::Leader || self.timer.leader_contact_ns.is_some_and(is_recent)
    }

    /// Returns whether recent leader contact or a recent startup forbids voting. A leadership `transfer` overrides only
    /// the first condition.
    fn must_ignore_votes(&self, transfer: bool) -> bool {
        let now = self.now.boot_ns;
        let within = |since: u64| now < since.saturating_add(ELECTION_TIMEOUT_NS);
        let leader_alive = self.role == Role::Leader || self.timer.leader_contact_ns.is_some_and(within);
        within(self.timer.started_ns) || (leader_alive && !transfer)
    }

    /// Returns whether a candidate's log is at least as up to date as the local log (Raft §5.4.1).
    fn is_up_to_date(&self, last_index: u64, last_term: u64) -> bool {
        (last_term, last_index) >= (self.log.last_term(), self.log.last_index())
    }

    pub(super) fn reset_timer(&mut self) {
        self.timer.reset(self.now.boot_ns, self.random);
    }

    pub(super) fn tick_election(&mut self, out: &mut Effects) {
        let now = self.now.boot_ns;
        if self.role == Role::Leader || now < self.timer.due_ns() {
            return;
        }
        // A new term would only queue up behind a vote that is not durable yet.
        let is_writing_vote = self.vote.is_some() && self.unstable.durable_hard_state() != self.hard_state();
        if !quorum::is_voter(&self.active_config().1, self.me) || is_writing_vote {
            // Clients that were redirected to a former leader might never try the present one.
            self.leader = None;
            self.reset_timer();
            self.timer.awaits_election = is_writing_vote;
            return;
        }
        if now > self.timer.due_ns().saturating_add(LATE_TICK_NS) && !self.timer.deferred {
            // Postpone the election once, so that heartbeats waiting in the socket buffers are processed first.
            self.timer.deadline_ns += now - self.timer.due_ns() + LATE_TICK_NS + self.random % LATE_TICK_NS;
            self.timer.deferred = true;
            return;
        }
        self.pre_campaign(out);
    }

    /// Starts a pre-vote: asks the voters whether they would vote for this replica, without incrementing the term.
    fn pre_campaign(&mut self, out: &mut Effects) {
        let timed_out = u32::from(self.role == Role::Candidate);
        self.counters.elections_timed_out += u64::from(timed_out);
        self.timer.timeouts = self.timer.timeouts.saturating_add(timed_out);
        self.role = Role::PreCandidate;
        self.leader = None;
        self.reset_timer();
        self.votes.clear();
        self.votes.insert(self.me, true);
        let last_index = self.log.last_index();
        let last_term = self.log.last_term();
        let request = PeerBody::PreVote { last_index, last_term, transfer: false };
        out.send.extend(self.to_voters(self.term + 1, &request));
        self.tally_votes(out);
    }

    /// Starts an election in the next term.
    ///
    /// `transfer` is set if the leader sent `TimeoutNow`, or if this replica was the leader and its transfer failed. In
    /// both cases the old leader has revoked its lease, so voters need not wait for it to expire.
    pub(super) fn campaign(&mut self, transfer: bool, out: &mut Effects) {
        assert!(self.role != Role::Leader, "a leader must step down before it campaigns");
        self.role = Role::Candidate;
        self.leader = None;
        self.term += 1;
        self.vote = Some(self.me);
        self.reset_timer();
        self.timer.awaits_election = true;
        // The candidate's own vote counts only once it is durable; see `count_own_vote`.
        self.votes.clear();
        let last_index = self.log.last_index();
        let last_term = self.log.last_term();
        let request = PeerBody::Vote { last_index, last_term, transfer };
        // Send the requests only once the term, the vote and the advertised log are durable. Otherwise the replica
        // could restart with a shorter log, campaign in the same term, and win with votes granted for the longer log.
        out.after_persist.extend(self.to_voters(self.term, &request));
    }

    /// Addresses a copy of `body` to every other voter.
    fn to_voters(&self, term: u64, body: &PeerBody) -> Vec<(MemberId, Outgoing)> {
        let others = quorum::voters(&self.active_config().1).into_iter().filter(|&to| to != self.me);
        others.map(|to| (to, Outgoing::control(term, body.clone()))).collect()
    }

    /// Counts the candidate's own vote if it has become durable.
    pub(super) fn count_own_vote(&mut self, out: &mut Effects) {
        if self.role == Role::Candidate && self.unstable.durable_hard_state() == (self.term, Some(self.me)) {
            // The requests leave only now, and the voters need their own time to write.
            if self.votes.insert(self.me, true).is_none() {
                self.timer.deadline_ns = self.timer.deadline_ns.max(self.now.boot_ns);
            }
            self.tally_votes(out);
        }
    }

    fn tally_votes(&mut self, out: &mut Effects) {
        let config = &self.active_config().1;
        let won = quorum::has_majority(config, |member| self.votes.get(&member) == Some(&true));
        let possible = quorum::has_majority(config, |member| self.votes.get(&member) != Some(&false));
        match self.role {
            Role::PreCandidate if won => self.campaign(false, out),
            // The other votes may form a quorum alone, but the own vote must be durable too. Otherwise this replica
            // could restart and lead the same term twice.
            Role::Candidate if won && self.votes.contains_key(&self.me) => self.become_leader(out),
            Role::PreCandidate | Role::Candidate if !possible => self.role = Role::Follower,
            _ => {}
        }
    }

    fn become_leader(&mut self, out: &mut Effects) {
        assert_eq!(
            self.unstable.durable_hard_state(),
            (self.term, Some(self.me)),
            "the leader's own vote must be durable"
        );
        self.counters.elections_won += 1;
        self.timer.timeouts = 0;
        self.role = Role::Leader;
        self.leader = Some(self.me);
        self.leader_state = super::leader::LeaderState::new(self.log.last_index() + 1, self.now.boot_ns);
        self.leader_state.check_quorum_from_ns = self.now.boot_ns.saturating_add(2 * self.timer.base_timeout_ns());
        self.log_time.start_term(self.log.log_time_ms(), self.now);
        self.sync_peers();
        // Committing a no-op entry also commits the entries of earlier terms (Raft §5.4.2, §8).
        self.append_as_leader(EntryKind::Empty, bytes::Bytes::new(), 0, 0, out);
        self.broadcast_heartbeat(out);
        self.broadcast_append(out);
    }

    /// Becomes a follower in `term`, which must not be below the current term. `leader` is `None` if unknown.
    pub(super) fn become_follower(&mut self, term: u64, leader: Option<MemberId>, out: &mut Effects) {
        assert!(term >= self.term, "the term must not decrease");
        let is_electing = term > self.term && leader.is_none();
        if term > self.term {
            self.term = term;
            self.vote = None;
        }
        self.votes.clear();
        self.leader = leader;
        if self.role == Role::Leader {
            self.step_down(out);
        }
        self.role = Role::Follower;
        self.timer.awaits_election |= is_electing;
    }

    /// Gives up leadership. Pending proposals and reads fail immediately, so clients need not wait for an election.
    pub(super) fn step_down(&mut self, out: &mut Effects) {
        assert_eq!(self.role, Role::Leader);
        self.role = Role::Follower;
        self.leader = self.leader.filter(|&leader| leader != self.me);
        let state = std::mem::take(&mut self.leader_state);
        out.dropped.extend(state.proposals.iter().map(|&(_, token)| token));
        let hint = self.leader;
        let rejected = |token| ReadState { token, index: Err(Rejection::NotLeader { hint }) };
        out.reads.extend(state.reads.iter().map(|read| rejected(read.token)));
        self.reset_timer();
    }

    pub(super) fn on_pre_vote(
        &mut self,
        from: MemberId,
        term: u64,
        log: (u64, u64),
        transfer: bool,
        out: &mut Effects,
    ) {
        let (last_index, last_term) = log;
        let granted =
            term > self.term && !self.must_ignore_votes(transfer) && self.is_up_to_date(last_index, last_term);
        self.counters.pre_votes_rejected += u64::from(!granted);
        // Campaigns overlap on a slow network, and each split vote costs seconds. The higher ID therefore waits, but
        // only once per term, because the other replica may be unable to win.
        let is_slow = self.timer.delays.round_trip_ns > ELECTION_TIMEOUT_NS / 3;
        let is_undecided = matches!(self.role, Role::Follower | Role::PreCandidate);
        if granted && is_slow && is_undecided && from < self.me && self.timer.yielded_term < term {
            self.role = Role::Follower;
            self.timer.yielded_term = term;
            self.reset_timer();
        }
        // A grant echoes the proposed term and changes no state. A rejection carries the local term, so that a lagging
        // sender learns it.
        let term = if granted { term } else { self.term };
        out.send.push((from, Outgoing::control(term, PeerBody::PreVoteReply { granted })));
    }

    pub(super) fn on_vote(&mut self, from: MemberId, term: u64, log: (u64, u64), transfer: bool, out: &mut Effects) {
        let (last_index, last_term) = log;
        if term < self.term {
            return self.send(from, PeerBody::VoteReply { granted: false }, out);
        }
        if self.must_ignore_votes(transfer) {
            // Do not adopt the term either: that would depose a live leader.
            return;
        }
        if term > self.term {
            self.become_follower(term, None, out);
        }
        let can_vote = self.vote.is_none_or(|vote| vote == from);
        let granted = can_vote && self.role == Role::Follower && self.is_up_to_date(last_index, last_term);
        if !granted {
            return self.send(from, PeerBody::VoteReply { granted: false }, out);
        }
        self.vote = Some(from);
        self.reset_timer();
        self.timer.awaits_election = true;
        let reply = PeerBody::VoteReply { granted: true };
        out.after_persist.push((from, Outgoing::control(self.term, reply)));
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: MemberId, term: u64, granted: bool, out: &mut Effects) {
        if !granted && term > self.term {
            return self.become_follower(term, None, out);
        }
        if self.role != Role::PreCandidate || (granted && term != self.term + 1) {
            return;
        }
        self.votes.insert(from, granted);
        self.tally_votes(out);
    }

    pub(super) fn on_vote_reply(&mut self, from: MemberId, term: u64, granted: bool, out: &mut Effects) {
        if term > self.term {
            return self.become_follower(term, None, out);
        }
        if self.role != Role::Candidate || term < self.term {
            return;
        }
        self.votes.insert(from, granted);
        self.tally_votes(out);
    }

    pub(super) fn send(&self, to: MemberId, body: PeerBody, out: &mut Effects) {
        out.send.push((to, Outgoing::control(self.term, body)));
    }
}
