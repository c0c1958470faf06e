//! Holds back the plain requests that meet the locks of a transaction.
//!
//! A request waits at the leader, and then passes its other checks again. After its time, or at a lock that is stuck,
//! only its locked keys are refused.

use crate::store::consensus::apply::Batch;
use crate::store::consensus::requests::lookup::{OnLocked, PendingRead};
use crate::store::consensus::requests::write::Passed;
use crate::store::handlers::{RaftHandler, TransactionHandler, WriteHandler};
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::transaction::{Claim, Wait};
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::{WriteRequest, WriteResult};
use ringkv_wire::msg::pin::{PinId, PinReply, Refusal};
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;

/// A plain request that waits for transactions.
pub(crate) enum Waiting {
    Write(ReplyTo, WriteRequest),
    /// A confirmed get or scan page.
    Read(PendingRead),
    /// The hold of a read snapshot.
    Hold(PendingRead, PinId),
    /// A confirmed request for a pin of this shard alone.
    Pin(ReplyTo, Query),
}

impl Waiting {
    pub(super) fn reply_to(&self) -> ReplyTo {
        match self {
            Waiting::Write(reply_to, _) | Waiting::Pin(reply_to, _) => *reply_to,
            Waiting::Read(read) | Waiting::Hold(read, _) => read.reply_to,
        }
    }
}

impl RaftHandler<'_> {
    /// Lets a request of `bytes` wait at the leader in `slot`.
    ///
    /// # Errors
    /// The status for rejecting the request, if the replica does not lead or the store lacks memory.
    pub(in crate::store::consensus) fn wait_for_transactions(
        &mut self,
        slot: Slot,
        (waiting, bytes): (Waiting, usize),
        wait: Wait,
    ) -> Result<(), Status> {
        let state = &self.shards[slot];
        self.shards.leader_slot(self.env, state.shard, state.generation).map_err(|(_, status)| status)?;
        if !self.consensus.transactions.participant_usage().admits(wait.keyspace(), bytes, self.env.buffer_bytes() / 2)
        {
            return Err(Status::Busy);
        }
        self.counters.transaction_lock_waits += 1;
        let leader = self.transaction_leader(self.env.timing.iteration_start(), slot)?;
        leader.participant.wait(waiting.reply_to().received_ns, waiting, wait, bytes);
        Ok(())
    }
}

impl WriteHandler<'_> {
    /// Returns whether the locks of transactions have made a request wait, or have rejected it.
    #[inline]
    pub(in crate::store::consensus) fn defer_to_locks(
        &mut self,
        now: Now,
        slot: Slot,
        (reply_to, request): (ReplyTo, &WriteRequest),
        batch: &Batch<'_>,
    ) -> bool {
        let deferred = self.raft().check_locks_known(now, slot).and_then(|()| {
            let Some(leader) = self.consensus.transactions.leader(request.header.shard) else { return Ok(false) };
            if !batch.locks().any(|(_, keyspace, key, mode)| leader.participant.blocks_write(keyspace, key, mode)) {
                return Ok(false);
            }
            self.wait_for_locks(slot, reply_to, request.clone()).map(|()| true)
        });
        deferred.inspect_err(|&status| self.replies().reject_for(Some(slot), reply_to, status)).unwrap_or(true)
    }

    #[cold]
    fn wait_for_locks(&mut self, slot: Slot, reply_to: ReplyTo, mut request: WriteRequest) -> Result<(), Status> {
        // A small request would keep its whole receive buffer alive.
        if request.body.len() <= FRAME_BYTES_MAX {
            request.body = Bytes::copy_from_slice(&request.body);
        }
        let body = request.body.clone();
        let batch = Batch::decode(&body).map_err(|_| Status::Malformed)?;
        let claim = Claim::of_keys(batch.locks().map(|(_, keyspace, key, mode)| (keyspace, body.slice_ref(key), mode)));
        self.raft().wait_for_transactions(slot, (Waiting::Write(reply_to, request), body.len()), Wait::Write(claim))
    }

    /// Goes on with the operations of a request that meet no lock. The others get the result `Locked`.
    fn refuse_locked(&mut self, now: Now, slot: Slot, reply_to: ReplyTo, request: WriteRequest) {
        let leader = self.consensus.transactions.leader(request.header.shard);
        let (Ok(batch), Ok(mut operations), Some(leader)) =
            (Batch::decode(&request.body), Operations::decode(request.body.clone()), leader)
        else {
            return self.replies().reject_for(Some(slot), reply_to, Status::Busy);
        };
        for (at, ..) in
            batch.locks().filter(|&(_, keyspace, key, mode)| leader.participant.is_locked(keyspace, key, mode))
        {
            operations.ops[at].kind = OpKind::Locked;
            operations.ops[at].value = Bytes::new();
        }
        let locked = operations.ops.iter().filter(|op| op.kind == OpKind::Locked).count();
        self.counters.keys_refused_as_locked += locked as u64;
        if locked == operations.ops.len() {
            return self.replies().send_write_reply(
                Some(slot),
                reply_to,
                &vec![WriteResult::new(Status::Locked, 0); locked],
            );
        }
        let mut body = Vec::new();
        operations.encode(&mut body);
        self.handle_write(now, reply_to, WriteRequest { header: request.header, body: body.into() }, Passed::Locks);
    }
}

impl TransactionHandler<'_> {
    /// Handles the requests that need not, or may not, wait any longer.
    pub(super) fn release_waiters(&mut self, now: Now, slot: Slot) {
        let shard = self.shards[slot].shard;
        let mut ticket = 0;
        while let Some(leader) = self.consensus.transactions.leaders.get_mut(&shard)
            && let applied = &self.shards[slot].replica.sessions.transactions
            && let Some((waiting, is_ready)) = leader.core.participant.pop_request(now.boot_ns, applied, &mut ticket)
        {
            match (waiting, is_ready) {
                (Waiting::Write(reply_to, request), true) => {
                    self.writes().handle_write(now, reply_to, request, Passed::Locks)
                }
                (Waiting::Write(reply_to, request), false) => self.writes().refuse_locked(now, slot, reply_to, request),
                (Waiting::Read(read), _) => {
                    let on_locked = if is_ready { OnLocked::WaitForAll } else { OnLocked::Report };
                    let store_us = read.reply_to.elapsed_us(now.boot_ns);
                    self.reads().serve_read(slot, PendingRead { on_locked, ..read }, store_us);
                }
                (Waiting::Hold(read, id), true) => {
                    self.writes().propose_open_entry(now, slot);
                    self.queries().start_hold(now, slot, read, id);
                }
                (Waiting::Hold(read, _), false) => {
                    let timers = &mut self.shards[slot].replica.leader_timers;
                    timers.space_out_holds(now, read.reply_to.received_ns, self.env.commit_time);
                    self.queries().answer_step(Some(slot), read.reply_to, Ok(PinReply::Refused(Refusal::Locked)));
                }
                (Waiting::Pin(reply_to, query), true) => self.queries().serve_pin_request(slot, reply_to, query),
                (Waiting::Pin(reply_to, _), false) => self.replies().reject_for(Some(slot), reply_to, Status::Locked),
            }
        }
        self.writes().propose_open_entry(now, slot);
    }
}
