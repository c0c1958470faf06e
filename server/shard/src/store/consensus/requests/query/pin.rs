//! Serves the steps with which a client takes and keeps pins. See `docs/design/requests.md`.
//!
//! A step acts when it arrives, may then wait for ReadIndex or for its entry, and is answered from the store's pins.
//! The session retries a step that gets a [`Status`]. A [`Refusal`] ends the client's round.

use crate::store::consensus::requests::hold::credit_ns_max;
use crate::store::consensus::requests::lookup::PendingRead;
use crate::store::consensus::transactions::Waiting;
use crate::store::handlers::QueryHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use crate::store::shard_state::pins::Pin;
use ringkv_core::share::Tenant;
use ringkv_core::transaction::Wait;
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::msg::pin::{PinId, PinReply, PinRequest, PinStep, Refusal};
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;

impl QueryHandler<'_> {
    /// Handles the arrival of a step. Returns `read` if the caller must confirm it by ReadIndex.
    pub(in crate::store::consensus) fn on_pin_request(
        &mut self,
        now: Now,
        read: PendingRead,
        header: &RequestHeader,
        query: Query,
    ) -> Option<PendingRead> {
        let reply_to = read.reply_to;
        self.begin_step(now, read, header, query).unwrap_or_else(|(slot, status)| {
            self.replies().reject_for(slot, reply_to, status);
            None
        })
    }

    fn begin_step(
        &mut self,
        now: Now,
        read: PendingRead,
        header: &RequestHeader,
        query: Query,
    ) -> Result<Option<PendingRead>, (Option<Slot>, Status)> {
        let PinRequest { id, step } =
            PinRequest::decode(query.payload.clone()).map_err(|_| (None, Status::Malformed))?;
        let slot = match step {
            PinStep::Renew { lease_ms } => {
                self.pins.renew(now, query.shard, id, lease_ms);
                if lease_ms == 0 {
                    self.consensus.holds.end(query.shard, id);
                } else {
                    self.consensus.holds.renew(now, query.shard, id, self.env);
                }
                self.answer_step(None, read.reply_to, Ok(PinReply::Done));
                return Ok(None);
            }
            PinStep::TakeStale => self.shards.replica_slot(self.env, header.shard, header.generation)?,
            _ => self.shards.leader_slot(self.env, header.shard, header.generation)?,
        };
        let state = &self.shards[slot];
        // The sender's right on the keyspace counts only in the keyspace's pool.
        state.check_keyspace(&self.env.map, read.epoch, query.keyspace).map_err(|status| (Some(slot), status))?;
        match step {
            PinStep::Hold => self.start_hold(now, slot, read, id),
            PinStep::TakeStale => self.serve_pin_request(slot, read.reply_to, query),
            PinStep::Resume => {
                // Writes need not wait for ReadIndex. It proves afterwards that no other leader had a longer log now.
                if let Some(pin) = self.pins.find(query.shard, id) {
                    pin.was_last |= pin.replica == state.key() && pin.at.index == state.replica.raft.last_index();
                }
                self.consensus.holds.end(query.shard, id);
                return Ok(Some(read));
            }
            _ => return Ok(Some(read)),
        }
        Ok(None)
    }

    /// Proposes a `Cut` entry and pauses the log, unless the request is a repetition. `read` waits for the entry.
    ///
    /// The request first waits until no transaction holds a lock. Otherwise another shard could have its writes.
    pub(in crate::store::consensus) fn start_hold(&mut self, now: Now, slot: Slot, read: PendingRead, id: PinId) {
        let shard = self.shards[slot].shard;
        if self.consensus.holds.id_of(shard) != Some(id) && self.pins.find(shard, id).is_none() {
            let probed = self.probe(now, slot, read.reply_to);
            if probed != Ok(PinReply::Done) {
                return self.answer_step(Some(slot), read.reply_to, probed);
            }
            if self.consensus.transactions.leader(shard).is_some_and(|leader| leader.participant.has_locks()) {
                let reply_to = read.reply_to;
                let waits = self.raft().wait_for_transactions(slot, Waiting::Hold { read, id }, 0, Wait::Drain);
                return waits.unwrap_or_else(|status| self.answer_step(Some(slot), reply_to, Err(status)));
            }
            if !self.raft().propose_internal(now, slot, EntryKind::Cut, id.encode()) {
                return self.answer_step(Some(slot), read.reply_to, Err(Status::Busy));
            }
            let budget = &mut self.shards[slot].replica.leader_timers.hold_budget;
            let used_ns = budget.used_ns(now, read.reply_to.tenant, self.env);
            self.consensus.holds.start(now, shard, id, read.reply_to, used_ns, self.env);
            self.counters.holds += 1;
        }
        let replica = &mut self.shards[slot].replica;
        replica.reads.awaiting_apply.push((replica.raft.last_index(), vec![read]));
        self.shards.mark_dirty(slot);
    }

    /// Answers a confirmed step. A pin first waits for the prepared parts, whose commits may be acknowledged already.
    pub(super) fn serve_confirmed_step(&mut self, slot: Slot, reply_to: ReplyTo, query: Query) {
        let replica = &self.shards[slot].replica;
        let is_take = PinRequest::decode(query.payload.clone()).is_ok_and(|request| request.step == PinStep::Take);
        if !is_take || replica.transactions().part_count() == 0 {
            return self.serve_pin_request(slot, reply_to, query);
        }
        let wait = Wait::PartsUpTo(replica.applied);
        let waits = self.raft().wait_for_transactions(slot, Waiting::Pin { reply_to, query }, 0, wait);
        waits.unwrap_or_else(|status| self.answer_step(Some(slot), reply_to, Err(status)));
    }

    /// Answers a step that need not wait any longer.
    pub(in crate::store::consensus) fn serve_pin_request(&mut self, slot: Slot, reply_to: ReplyTo, query: Query) {
        let now = self.env.timing.iteration_start();
        let term = self.shards[slot].replica.term();
        let request = PinRequest::decode(query.payload).map_err(|_| Status::Malformed);
        let reply = request.and_then(|PinRequest { id, step }| match step {
            PinStep::Probe => self.probe(now, slot, reply_to),
            PinStep::Hold => Ok(self.describe_pin(slot, id, |pin| pin.cut_term == Some(term))),
            PinStep::Resume => Ok(self.describe_pin(slot, id, |pin| pin.cut_term == Some(term) && pin.was_last)),
            PinStep::Take | PinStep::TakeStale => {
                self.take_pin(now, slot, (id, reply_to.tenant), step == PinStep::TakeStale)
            }
            PinStep::Renew { .. } => Err(Status::Malformed),
        });
        self.answer_step(Some(slot), reply_to, reply);
    }

    /// Checks whether the leader would accept a hold.
    fn probe(&mut self, now: Now, slot: Slot, request: ReplyTo) -> Result<PinReply, Status> {
        self.raft().check_locks_known(now, slot)?;
        let has_credit = self.shards[slot].replica.leader_timers.hold_budget.allows(now, request.tenant, self.env);
        let shard = self.shards[slot].shard;
        let replica = &self.shards[slot].replica;
        let view = &replica.group.view;
        // ReadIndex needs neither disks nor large packets. If the cut cannot commit, all other shards pause in vain.
        let cannot_commit = view.is_commit_stalled || view.delays.sync_ns > credit_ns_max(self.env);
        if !replica.raft.is_log_time_current(now) || (cannot_commit && !view.lacks_space) {
            return Err(Status::Busy);
        }
        let refusal = if self.wal.lacks_space(self.env) || view.lacks_space {
            Some(Refusal::NoSpace)
        } else if self.consensus.holds.id_of(shard).is_some() || !has_credit {
            Some(Refusal::HeldRecently)
        } else if self.consensus.transactions.oldest_lock(now.boot_ns, shard).is_some_and(|lock| lock.is_stuck) {
            Some(Refusal::Locked)
        } else {
            self.pins.make_room(self.env, (shard, request.tenant), true, self.counters).err()
        };
        Ok(refusal.map_or(PinReply::Done, PinReply::Refused))
    }

    /// Pins the applied state of this replica alone.
    fn take_pin(
        &mut self,
        now: Now,
        slot: Slot,
        (id, tenant): (PinId, Tenant),
        is_stale: bool,
    ) -> Result<PinReply, Status> {
        let state = &self.shards[slot];
        let replica = &self.shards[slot].replica;
        if self.pins.find(state.shard, id).is_none() {
            let awaits_repair = replica.repair.is_corrupt() && replica.has_peers();
            if replica.applied == 0 || replica.is_rebuilding() || awaits_repair {
                return Err(Status::Starting);
            }
            if !is_stale && !replica.raft.is_log_time_current(now) {
                return Err(Status::Busy);
            }
            let log_time_ms = replica.log_time_ms.max(if is_stale { 0 } else { replica.log_time_now(now) });
            match self.pins.make_room(self.env, (state.shard, tenant), false, self.counters) {
                Ok(()) => {}
                // After a flush at its index, the pin keeps only tables.
                Err(Refusal::NoMemory) => {
                    if state.tree.memtables().bytes() > 0 && !self.flushes().try_flush(now, slot) {
                        return Err(Status::Busy);
                    }
                }
                Err(refusal) => return Ok(PinReply::Refused(refusal)),
            }
            let pin = Pin::new(now, &self.shards[slot], (id, tenant), log_time_ms, None);
            self.pins.insert(self.env, pin, self.counters);
        }
        Ok(self.describe_pin(slot, id, |_| true))
    }

    fn describe_pin(&mut self, slot: Slot, id: PinId, is_valid: impl Fn(&Pin) -> bool) -> PinReply {
        let pin = self.pins.find(self.shards[slot].shard, id).filter(|pin| is_valid(pin));
        pin.map_or(PinReply::Refused(Refusal::Interrupted), |Pin { at, taken, .. }| PinReply::Pinned {
            store: self.env.config.id,
            index: at.index,
            log_time_ms: at.log_time_ms,
            wall_ms: taken.wall_ms,
        })
    }

    pub(in crate::store::consensus) fn answer_step(
        &mut self,
        slot: Option<Slot>,
        reply_to: ReplyTo,
        reply: Result<PinReply, Status>,
    ) {
        let header = self.replies().status_header(slot, reply.err().unwrap_or(Status::Ok));
        match reply {
            Ok(reply) => self.replies().send_query_reply(reply_to, header, &reply.encode()),
            Err(_) => self.replies().reject_with(reply_to, header),
        }
    }
}
