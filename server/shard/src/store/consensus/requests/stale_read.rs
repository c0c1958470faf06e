//! Reads that a follower may serve: with a bound on their staleness, or of any age.
//!
//! A follower asks the leader for read indexes while such reads arrive, and [`Freshness`] turns the replies into a
//! proof. A bounded read that finds no sufficient proof is held for the next one. See `docs/design/requests.md`.

use crate::store::consensus::replica::RaftReplica;
use crate::store::consensus::requests::lookup::{OnExpired, PendingRead, ReadTarget};
use crate::store::handlers::ReadHandler;
use crate::store::net::Conns;
use crate::store::shard_state::Slot;
use ringkv_core::effects::ReadState;
use ringkv_core::freshness::{Freshness, Proof, renewal_ns};
use ringkv_core::raft::Input;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{MemberId, Now};
use ringkv_wire::msg::client::{ReadBasis, ReadLevel, RequestHeader};
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};
use ringkv_wire::status::Status;
use std::collections::BTreeMap;

/// The longest time for which a follower holds a read, ns. The client then tries another replica. It does not grow on a
/// slow cluster, because the leader can always answer, and a follower cannot tell whether only it is slow.
const PROOF_WAIT_NS: u64 = 100_000_000;
/// Maximum number of held reads per replica. Further reads are rejected as busy.
const HELD_READS_MAX: usize = 4096;

/// One replica's state for stale reads.
#[derive(Default)]
pub(in crate::store::consensus) struct StaleReads {
    freshness: Freshness,
    /// The reads that wait for a proof, oldest first.
    held: Vec<BoundedRead>,
    /// On the leader: the followers' requests that wait for Raft's confirmation, by token, each with its ID.
    follower_requests: BTreeMap<u64, (MemberId, u64)>,
}

struct BoundedRead {
    read: PendingRead,
    bound_ns: u64,
    /// The highest index that the client has seen.
    min_index: u64,
}

/// Returns the greatest age that the state of `proof` can have had when the call behind `read` began, ns. Returns
/// `u64::MAX` if the client's clock cannot rule out a pause of this machine.
fn staleness_ns(conns: &Conns, read: &PendingRead, proof: Proof) -> u64 {
    proof.staleness_ns(conns.unpaused_ns(read.reply_to.conn, proof.asked_ns, read.reply_to.received_ns))
}

impl BoundedRead {
    /// Returns whether the state at `applied`, for which `proof` holds, may answer the read.
    fn accepts(&self, conns: &Conns, proof: Proof, applied: u64) -> bool {
        match staleness_ns(conns, &self.read, proof) {
            // The state has all that was committed when the read arrived. A higher `min_index` is that of an earlier
            // shard with the same ID.
            0 => true,
            staleness_ns => staleness_ns <= self.bound_ns && applied >= self.min_index,
        }
    }
}

impl RaftReplica {
    fn is_voter(&self, member: MemberId) -> bool {
        self.config().voters.contains(&member) || self.config().outgoing.contains(&member)
    }

    /// Returns the status for refusing stale reads, unless the tree holds a committed state of the shard.
    fn stale_read_refusal(&self) -> Option<Status> {
        // An empty replica, or one that is still replaying its log, would call existing keys absent.
        let is_incomplete = self.applied == 0 || self.applied < self.recovered_commit;
        if self.is_stopped() || !self.is_voter(self.raft.id()) {
            Some(Status::NotLeader)
        } else if self.repair.is_corrupt() && !self.has_peers() {
            Some(Status::Unreadable)
        } else {
            (is_incomplete || self.is_rebuilding() || self.repair.is_corrupt()).then_some(Status::Starting)
        }
    }

    /// Returns the leader, unless it is unknown or is this replica.
    fn remote_leader(&self) -> Option<MemberId> {
        self.raft.leader().filter(|_| !self.is_leader())
    }

    /// Estimates the leader's log time at `now` from the newest proof, ms. Returns 0 without a proof.
    pub(crate) fn estimate_log_time_ms(&mut self, now: Now) -> u64 {
        self.reads.stale.freshness.proof(self.applied).map_or(0, |proof| proof.log_time_ms_at(now.boot_ns))
    }
}

impl StaleReads {
    pub(in crate::store::consensus) fn has_held_reads(&self) -> bool {
        !self.held.is_empty()
    }
}

impl ReadHandler<'_> {
    /// Returns the slot of the replica that handles a stale read here. Returns `None` if the read should take the path
    /// of a linearizable read, because this store leads the shard or cannot serve it at all.
    pub(super) fn stale_read_slot(&mut self, now: Now, header: &RequestHeader, level: ReadLevel) -> Option<Slot> {
        let slot = self.shards.replica_slot(self.env, header.shard, header.generation).ok()?;
        let replica = &mut self.shards[slot].replica;
        let has_lease = replica.raft.has_lease(now);
        if has_lease && replica.applied >= replica.raft.commit() {
            // The proof outlasts the leadership. It dates from the start of the lease, because a pause may have
            // followed that.
            let asked_ns = replica.raft.lease_start_ns();
            let log_time_ms =
                replica.log_time_now(now).saturating_sub(now.boot_ns.saturating_sub(asked_ns) / 1_000_000);
            replica.reads.stale.freshness.confirm(Proof { asked_ns, log_time_ms });
        }
        // A read of any age must not wait for a quorum, nor for an entry that expires a key.
        let leads = if level == ReadLevel::Any { has_lease && !self.wal.is_disk_full() } else { replica.is_leader() };
        (!leads).then_some(slot)
    }

    /// Serves, holds or refuses a read from the replica's own state.
    pub(super) fn on_stale_read(&mut self, now: Now, slot: Slot, read: PendingRead, level: ReadLevel, min_index: u64) {
        let replica = &mut self.shards[slot].replica;
        if let Some(status) = replica.stale_read_refusal() {
            return self.refuse_stale_read(slot, &read, status);
        }
        let proof = replica.reads.stale.freshness.proof(replica.applied);
        let ReadLevel::Bounded(bound) = level else {
            self.ask_for_read_index(now, slot, renewal_ns(now.boot_ns, u64::MAX));
            return self.serve_stale_read(slot, read, proof, OnExpired::Serve);
        };
        let bounded = BoundedRead { read, bound_ns: u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX), min_index };
        if proof.is_some_and(|proof| bounded.accepts(&self.net.conns, proof, replica.applied)) {
            self.ask_for_read_index(now, slot, renewal_ns(now.boot_ns, bounded.bound_ns));
            self.serve_stale_read(slot, bounded.read, proof, OnExpired::Retry);
        } else if replica.remote_leader().is_none() {
            self.refuse_stale_read(slot, &bounded.read, Status::NotLeader);
        } else if replica.reads.stale.held.len() >= HELD_READS_MAX {
            self.refuse_stale_read(slot, &bounded.read, Status::Busy);
        } else {
            replica.reads.stale.held.push(bounded);
            self.counters.follower_reads_held += 1;
            self.shards.mark_dirty(slot);
        }
    }

    /// Serves or refuses the held reads that need not wait any longer, and asks for a proof for the others.
    pub(in crate::store::consensus) fn serve_held_reads(&mut self, now: Now, slot: Slot) {
        let replica = &mut self.shards[slot].replica;
        if replica.reads.stale.held.is_empty() {
            return;
        }
        let refusal = replica.stale_read_refusal();
        let applied = replica.applied;
        let has_leader = replica.remote_leader().is_some();
        let proof = replica.reads.stale.freshness.proof(applied);
        let mut newest_ns = None;
        for held in std::mem::take(&mut replica.reads.stale.held) {
            let received_ns = held.read.reply_to.received_ns;
            if refusal.is_none() && proof.is_some_and(|proof| held.accepts(&self.net.conns, proof, applied)) {
                self.serve_stale_read(slot, held.read, proof, OnExpired::Retry);
            } else if refusal.is_some() || !has_leader || now.boot_ns >= received_ns + PROOF_WAIT_NS {
                self.refuse_stale_read(slot, &held.read, refusal.unwrap_or(Status::NotLeader));
            } else {
                newest_ns = Some(received_ns);
                self.consensus.held_reads_due_ns = self.consensus.held_reads_due_ns.min(received_ns + PROOF_WAIT_NS);
                self.shards[slot].replica.reads.stale.held.push(held);
            }
        }
        if let Some(since_ns) = newest_ns {
            self.wal.writes.hurry_appends();
            self.ask_for_read_index(now, slot, since_ns);
        }
    }

    /// Makes this iteration look at all held reads, if the wait of one of them may have ended.
    pub(crate) fn tick_held_reads(&mut self, now: Now) {
        if now.boot_ns >= self.consensus.held_reads_due_ns {
            self.consensus.held_reads_due_ns = u64::MAX;
            for slot in self.shards.slots() {
                if !self.shards[slot].replica.reads.stale.held.is_empty() {
                    self.shards.mark_dirty(slot);
                }
            }
        }
    }

    fn serve_stale_read(&mut self, slot: Slot, read: PendingRead, proof: Option<Proof>, on_expired: OnExpired) {
        let basis = match proof.map(|proof| staleness_ns(&self.net.conns, &read, proof)) {
            None | Some(u64::MAX) => ReadBasis::None,
            Some(staleness_ns) => ReadBasis::Proof { staleness_us: staleness_ns.div_ceil(1_000) },
        };
        if let ReadTarget::Keys(keys) = &read.target {
            self.counters.reads += keys.len() as u64;
            self.counters.follower_reads += if self.shards[slot].replica.is_leader() { 0 } else { keys.len() as u64 };
        }
        let store_us = read.reply_to.elapsed_us(self.env.host.boot_ns());
        self.serve_read(slot, PendingRead { basis, on_expired, ..read }, store_us);
    }

    fn refuse_stale_read(&mut self, slot: Slot, read: &PendingRead, status: Status) {
        self.counters.follower_reads_refused += 1;
        self.replies().reject_for(Some(slot), read.reply_to, status);
    }

    /// Asks the leader for a read index, unless the replica has or expects a proof from `since_ns` or later.
    fn ask_for_read_index(&mut self, now: Now, slot: Slot, since_ns: u64) {
        let replica = &mut self.shards[slot].replica;
        let leader =
            replica.remote_leader().filter(|_| replica.reads.stale.freshness.should_ask(now.boot_ns, since_ns));
        let Some(leader) = leader else { return };
        let id = self.env.host.random();
        replica.reads.stale.freshness.on_asked(now.boot_ns, id);
        self.counters.read_index_requests += 1;
        self.send_to_member(slot, leader, PeerBody::ReadIndex { id });
    }

    /// Handles a follower's request by ReadIndex, because no client's clock vouches for the lease here. A replica that
    /// has left the voters gets no reply.
    pub(in crate::store::consensus) fn on_read_index_request(&mut self, now: Now, slot: Slot, from: MemberId, id: u64) {
        let replica = &mut self.shards[slot].replica;
        if replica.is_leader() && replica.is_voter(from) {
            let token = self.consensus.new_token();
            replica.reads.stale.follower_requests.insert(token, (from, id));
            self.raft().step(slot, now, Input::Read { token, read_index: true });
        }
    }

    /// Sends Raft's decision to the follower that has asked for it, if there is one.
    pub(super) fn answer_read_index_request(&mut self, slot: Slot, read_state: &ReadState) {
        let replica = &mut self.shards[slot].replica;
        if let (Some((to, id)), Ok(at)) =
            (replica.reads.stale.follower_requests.remove(&read_state.token), read_state.index)
        {
            let log_time_ms = replica.log_time_now(self.env.timing.iteration_start());
            self.send_to_member(slot, to, PeerBody::ReadIndexReply { id, index: at.index, log_time_ms });
        }
    }

    /// Handles the leader's reply. The entry at the read index is committed, and has the leader's `term`.
    pub(in crate::store::consensus) fn on_read_index_reply(
        &mut self,
        now: Now,
        slot: Slot,
        term: u64,
        (id, index, time_ms): (u64, u64, u64),
    ) {
        if self.shards[slot].replica.reads.stale.freshness.on_reply(id, index, time_ms) {
            self.raft().step(slot, now, Input::Committed { index, term });
        }
    }

    fn send_to_member(&mut self, slot: Slot, to: MemberId, body: PeerBody) {
        let state = &self.shards[slot];
        let shard = state.shard;
        let generation = state.generation;
        let from = state.replica.id();
        let term = state.replica.raft.term();
        self.net.links.send(
            to.store,
            Link::Control,
            PeerMessage { shard, generation, from, to: to.replica, term, body },
        );
    }
}
