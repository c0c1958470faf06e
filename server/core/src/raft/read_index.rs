//! Linearizable reads by ReadIndex (Raft §8; dissertation §6.4) and by leader lease (dissertation §6.4.1).
//!
//! Both build on *rounds*, which are numbered heartbeat broadcasts. When a quorum acknowledges a round, no later term
//! had a leader at the time the round was sent. The acknowledgment confirms all reads that arrived before that time,
//! and extends the lease, measured from that time.

use super::leader::PendingRead;
use super::progress::Progress;
use super::{MS, ProgressState, Raft, Role, quorum};
use crate::effects::{Effects, ReadAt, ReadState, Rejection};
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

/// Lease duration, measured from the send time of the latest confirmed round. It is the minimum election timeout less a
/// 20% margin for clock drift.
pub(super) const LEASE_NS: u64 = 120 * MS;
const _: () =
    assert!(LEASE_NS * 5 <= super::election::ELECTION_TIMEOUT_NS * 4, "the lease must end before voting starts");
/// Heartbeat interval.
pub(crate) const HEARTBEAT_NS: u64 = 30 * MS;
/// The number of quiet rounds after which a group is idle, and sends only every second heartbeat.
const IDLE_ROUNDS: u32 = 16;
/// Maximum number of unconfirmed rounds whose send time is kept. A lease from an older round would have expired.
const ROUNDS_MAX: usize = 256;
/// Maximum number of pending reads. Further reads are rejected.
const PENDING_READS_MAX: usize = 64 << 10;
/// Time without an acknowledgment after which the leader checks whether appends were lost.
const APPEND_TIMEOUT_NS: u64 = 60 * MS;

impl Raft {
    /// Returns the time until the next heartbeat round. The rounds are most of the CPU time of an idle store.
    ///
    /// The election timeout is the same for an idle group, so a failover is no slower. The longer interval leaves less
    /// time for delays, both within that timeout and within the lease. It therefore ends with the first sign of one.
    fn next_heartbeat_interval_ns(&mut self) -> u64 {
        let last_index = self.log.last_index();
        let state = &mut self.leader_state;
        let has_new_entries = std::mem::replace(&mut state.round_index, last_index) != last_index;
        let is_current = |peer: &Progress| peer.matched == last_index && peer.acked_round == state.round;
        let has_work = has_new_entries || !state.reads.is_empty() || !state.peers.values().all(is_current);
        let is_delayed = self.timer.loop_lag_ns + self.timer.delays.round_trip_ns > HEARTBEAT_NS;
        state.quiet_rounds = if has_work || is_delayed { 0 } else { state.quiet_rounds.saturating_add(1) };
        if state.quiet_rounds > IDLE_ROUNDS { 2 * HEARTBEAT_NS } else { HEARTBEAT_NS }
    }

    /// Sends the next heartbeat round. It awaits no disk, so a slow disk causes no election.
    pub(super) fn broadcast_heartbeat(&mut self, out: &mut Effects) {
        // Align to a multiple of the interval, so that all groups of a store send their heartbeats in the same
        // event-loop iteration and share frames.
        let interval_ns = self.next_heartbeat_interval_ns();
        self.leader_state.heartbeat_due_ns = (self.now.boot_ns / interval_ns + 1) * interval_ns;
        self.log_time.observe(self.leader_state.round, self.now);
        self.leader_state.round += 1;
        let round = self.leader_state.round;
        if self.leader_state.sent_rounds.len() >= ROUNDS_MAX {
            self.leader_state.sent_rounds.pop_front();
        }
        self.leader_state.sent_rounds.push_back((round, self.now.boot_ns));
        if self.leader_state.reads.back().is_some_and(|read| read.round == round) {
            self.leader_state.read_round = round;
        }
        for (&to, peer) in &self.leader_state.peers {
            // Cap the commit index: after `matched`, the follower's log may differ from the leader's.
            let commit = self.commit.min(peer.matched);
            self.send(to, PeerBody::Heartbeat { round, commit }, out);
        }
        self.update_confirmed_round(out);
    }

    /// Recomputes the latest round that a quorum has acknowledged. If it advanced, extends the lease, releases reads,
    /// and starts another round for reads that arrived in the meantime.
    fn update_confirmed_round(&mut self, out: &mut Effects) {
        let me = self.me;
        let state = &self.leader_state;
        let acked = |member: MemberId| {
            if member == me { state.round } else { state.peers.get(&member).map_or(0, |peer| peer.acked_round) }
        };
        let confirmed = quorum::quorum_value(&self.active_config().1, acked);
        if confirmed <= self.leader_state.confirmed_round {
            return;
        }
        self.leader_state.confirmed_round = confirmed;
        while let Some(&(round, sent_ns)) = self.leader_state.sent_rounds.front() {
            if round > confirmed {
                break;
            }
            if round == confirmed && !self.leader_state.lease_revoked {
                self.leader_state.lease_until_ns = sent_ns.saturating_add(LEASE_NS);
            }
            self.leader_state.sent_rounds.pop_front();
        }
        self.release_confirmed_reads(out);
        if self.leader_state.reads.back().is_some_and(|read| read.round > self.leader_state.round) {
            self.broadcast_heartbeat(out);
        }
    }

    /// Releases the reads whose round is confirmed and whose index is committed.
    pub(super) fn release_confirmed_reads(&mut self, out: &mut Effects) {
        while let Some(read) = self.leader_state.reads.front() {
            if read.round > self.leader_state.confirmed_round || read.index > self.commit {
                break;
            }
            let at = ReadAt { index: read.index, lease: false };
            self.counters.reads_by_read_index += 1;
            out.reads.push(ReadState { token: read.token, index: Ok(at) });
            self.leader_state.reads.pop_front();
        }
    }

    pub(super) fn on_read(&mut self, token: u64, read_index: bool, out: &mut Effects) {
        if self.role != Role::Leader {
            let rejection = Rejection::NotLeader { hint: self.leader };
            return out.reads.push(ReadState { token, index: Err(rejection) });
        }
        if !read_index && self.has_lease(self.now) {
            self.counters.reads_by_lease += 1;
            let at = ReadAt { index: self.commit, lease: true };
            return out.reads.push(ReadState { token, index: Ok(at) });
        }
        if self.leader_state.reads.len() >= PENDING_READS_MAX {
            return out.reads.push(ReadState { token, index: Err(Rejection::Busy) });
        }
        let had_lease = self.leader_state.lease_until_ns > 0 && self.now.boot_ns >= self.leader_state.lease_until_ns;
        self.counters.leases_expired += u64::from(had_lease);
        // A new leader does not know the true commit index until the first entry of its term commits (Raft §8), so the
        // read waits at least for that entry.
        let index = self.commit.max(self.leader_state.term_start);
        let read = PendingRead { token, round: self.leader_state.round + 1, index };
        self.leader_state.reads.push_back(read);
        if self.leader_state.read_round <= self.leader_state.confirmed_round {
            // No read round is in flight, so start one. Otherwise this read is batched into the round after it.
            self.broadcast_heartbeat(out);
        }
    }

    /// Records that a follower replied in this term and acknowledged `round`.
    pub(super) fn on_round_ack(&mut self, from: MemberId, round: u64, out: &mut Effects) {
        let now_ns = self.now.boot_ns;
        let newest = self.leader_state.round;
        let Some(peer) = self.leader_state.peers.get_mut(&from) else { return };
        peer.last_contact_ns = now_ns;
        if round <= newest {
            peer.acked_round = peer.acked_round.max(round);
        }
        self.update_confirmed_round(out);
    }

    /// Records the wall clock from a follower's reply to `round` of this term, if this replica leads.
    pub(super) fn record_peer_clock(&mut self, from: MemberId, round: u64, wall_ms: u64) {
        // Only the first reply to a round has a known round trip.
        let is_first = |peer: &Progress| round > peer.acked_round || !self.log_time.has_clock_of(from);
        if self.role == Role::Leader && self.leader_state.peers.get(&from).is_some_and(is_first) {
            // Fix the current log time as a lower bound first, because the new sample may lower the median.
            self.log_time.stamp(self.me, &self.configs[self.configs.len() - 1].1, self.now);
            // A round is known until a quorum has answered it, and only the clocks of that quorum matter.
            let sent = self.leader_state.sent_rounds.iter().find(|&&(known, _)| known >= round);
            let round_trip_ns = sent.map_or(0, |&(_, sent_ns)| self.now.boot_ns.saturating_sub(sent_ns));
            self.log_time.observe(self.leader_state.round, self.now);
            self.log_time.record_peer_clock(from, round, wall_ms, round_trip_ns, self.now);
        }
    }

    /// Handles a heartbeat reply, which also drives retransmission. `wall_ms` is the follower's wall clock, or `None`
    /// if the follower rejected the heartbeat.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: MemberId,
        term: u64,
        round: u64,
        wall_ms: Option<u64>,
        out: &mut Effects,
    ) {
        if term > self.term {
            return self.become_follower(term, None, out);
        }
        let Some(wall_ms) = wall_ms.filter(|_| self.role == Role::Leader && term == self.term) else { return };
        if !self.leader_state.peers.contains_key(&from) {
            return;
        }
        self.record_peer_clock(from, round, wall_ms);
        self.on_round_ack(from, round, out);
        self.with_peer(from, |raft, peer| {
            let now = raft.now.boot_ns;
            let last = raft.log.last_index();
            match peer.state {
                // The follower may still be persisting the last probe.
                ProgressState::Probe if now < peer.last_progress_ns.saturating_add(HEARTBEAT_NS) => {}
                ProgressState::Probe => {
                    peer.paused = false;
                    raft.replicate_to(from, peer, peer.next > last && peer.matched < last, out);
                }
                ProgressState::Snapshot if now >= peer.snapshot_retry_ns => {
                    // The follower may have caught up by now. Probe it to find out.
                    peer.reset_state(ProgressState::Probe);
                    peer.next = last + 1;
                    raft.replicate_to(from, peer, true, out);
                }
                ProgressState::Snapshot => {}
                ProgressState::Replicate | ProgressState::Fetch => {
                    // If appends were lost, the follower rejects an empty one, and its hint restarts replication.
                    let lost =
                        peer.next > peer.matched + 1 && now >= peer.last_progress_ns.saturating_add(APPEND_TIMEOUT_NS);
                    if lost {
                        peer.last_progress_ns = now;
                        raft.send_append(from, peer, Vec::new(), out);
                    }
                    raft.replicate_to(from, peer, false, out);
                }
            }
        });
    }
}
