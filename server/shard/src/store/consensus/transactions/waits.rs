//! Holds back the plain requests that meet the locks of a transaction, or a turn.
//!
//! A request waits at the leader, and then passes its other checks again. After its time, or at a lock that is stuck,
//! only its locked keys are refused.

use crate::store::consensus::apply::{Batch, KeyAccess};
use crate::store::consensus::requests::lookup::{OnLocked, PendingRead};
use crate::store::consensus::requests::write::Passed;
use crate::store::handlers::{RaftHandler, TransactionHandler, WriteHandler};
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::transaction::{Claim, KeyLock, Participant, Released, Wait};
use ringkv_wire::command::{Action, Check, Command};
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::{WriteRequest, WriteResult};
use ringkv_wire::msg::pin::{PinId, PinReply, Refusal};
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;

/// A plain request that waits for transactions.
pub(crate) enum Waiting {
    /// A write that has passed admission.
    Write { reply_to: ReplyTo, request: WriteRequest },
    /// A confirmed get or scan page.
    Read(PendingRead),
    /// A confirmed request for a turn. It does not count as in flight on its connection.
    Turn(PendingRead),
    /// The hold of a read snapshot.
    Hold { read: PendingRead, id: PinId },
    /// A confirmed request for a pin of this shard alone.
    Pin { reply_to: ReplyTo, query: Query },
}

impl Waiting {
    pub(super) fn reply_to(&self) -> ReplyTo {
        match self {
            Waiting::Write { reply_to, .. } | Waiting::Pin { reply_to, .. } => *reply_to,
            Waiting::Read(read) | Waiting::Turn(read) | Waiting::Hold { read, .. } => read.reply_to,
        }
    }
}

/// Returns whether `access` must wait for a turn. The renewal of a lock does not, because the lock could expire.
#[inline]
fn is_reserved(participant: &Participant<Waiting>, access: &KeyAccess<'_>) -> bool {
    let turn = access.command.and_then(Command::turn);
    participant.is_reserved(access.keyspace, access.key, access.writes, turn) && !access.command.is_some_and(is_renewal)
}

fn is_renewal(command: &Command) -> bool {
    let checks_owner = matches!(&command.conditions[..], [only] if matches!(only.check, Check::Value(_)));
    checks_owner && matches!(&command.steps[..], [only] if only.action == Action::Touch)
}

impl RaftHandler<'_> {
    /// Lets a request of `bytes` wait at the leader in `slot`.
    ///
    /// # Errors
    /// The status for rejecting the request, if the replica does not lead or the store lacks memory.
    pub(in crate::store::consensus) fn wait_for_transactions(
        &mut self,
        slot: Slot,
        waiting: Waiting,
        bytes: usize,
        wait: Wait,
    ) -> Result<(), Status> {
        self.shards.check_leader(self.env, slot)?;
        let usage = self.consensus.transactions.participant_usage();
        if !usage.admits(wait.keyspace(), bytes, self.env.buffer_bytes() / 2) {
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
        reply_to: ReplyTo,
        request: &WriteRequest,
        batch: &Batch<'_>,
    ) -> bool {
        let deferred = self.raft().check_locks_known(now, slot).and_then(|()| {
            let Some(leader) = self.consensus.transactions.leader(request.header.shard) else { return Ok(false) };
            let participant = &leader.participant;
            let is_blocked = batch
                .locks()
                .any(|it| participant.blocks_write(it.keyspace, it.key, it.writes) || is_reserved(participant, &it));
            if !is_blocked {
                return Ok(false);
            }
            // The commit of a turn must not queue behind the writes that wait for that turn.
            let holds_turn = batch.commands().any(|(keyspace, command)| {
                command.turn().is_some_and(|owner| participant.turns().is_held_by(keyspace, owner))
            });
            if holds_turn {
                self.refuse_locked(now, slot, reply_to, request.clone());
                return Ok(true);
            }
            self.wait_for_locks(slot, reply_to, request.clone()).map(|()| true)
        });
        deferred.unwrap_or_else(|status| {
            self.replies().reject_for(Some(slot), reply_to, status);
            true
        })
    }

    #[cold]
    fn wait_for_locks(&mut self, slot: Slot, reply_to: ReplyTo, mut request: WriteRequest) -> Result<(), Status> {
        // A small request would keep its whole receive buffer alive.
        if request.body.len() <= FRAME_BYTES_MAX {
            request.body = Bytes::copy_from_slice(&request.body);
        }
        let body = request.body.clone();
        let batch = Batch::decode(&body).map_err(|_| Status::Malformed)?;
        let locks = batch.locks().map(|it| KeyLock {
            keyspace: it.keyspace,
            key: body.slice_ref(it.key),
            is_exclusive: it.writes,
        });
        let wait = Wait::Write(Claim::of_keys(locks));
        self.raft().wait_for_transactions(slot, Waiting::Write { reply_to, request }, body.len(), wait)
    }

    /// Returns the operations of `request`, with a placeholder for each that meets a lock. The reply thus still has one
    /// result per operation.
    fn without_locked_operations(&self, request: &WriteRequest) -> Option<Operations> {
        let leader = self.consensus.transactions.leader(request.header.shard)?;
        let batch = Batch::decode(&request.body).ok()?;
        let mut operations = Operations::decode(request.body.clone()).ok()?;
        let participant = &leader.participant;
        let is_refused =
            |it: &KeyAccess<'_>| participant.is_locked(it.keyspace, it.key, it.writes) || is_reserved(participant, it);
        for locked in batch.locks().filter(is_refused) {
            operations.ops[locked.at].kind = OpKind::Locked;
            operations.ops[locked.at].value = Bytes::new();
        }
        Some(operations)
    }

    /// Goes on with the operations of a request that meet no lock. The others get the result `Locked`.
    fn refuse_locked(&mut self, now: Now, slot: Slot, reply_to: ReplyTo, request: WriteRequest) {
        let Some(operations) = self.without_locked_operations(&request) else {
            return self.replies().reject_for(Some(slot), reply_to, Status::Busy);
        };
        let locked = operations.ops.iter().filter(|op| op.kind == OpKind::Locked).count();
        self.counters.keys_refused_as_locked += locked as u64;
        if locked == operations.ops.len() {
            let results = vec![WriteResult::new(Status::Locked, 0); locked];
            return self.replies().send_write_reply(Some(slot), reply_to, &results);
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
            && let applied = &self.shards[slot].replica.transactions
            && let Some(released) = leader.core.participant.pop_request(now.boot_ns, applied, &mut ticket)
        {
            let Released { request: waiting, is_ready } = released;
            match waiting {
                Waiting::Write { reply_to, request } if is_ready => {
                    self.writes().handle_write(now, reply_to, request, Passed::Locks)
                }
                Waiting::Write { reply_to, request } => self.writes().refuse_locked(now, slot, reply_to, request),
                Waiting::Read(read) => {
                    // A read that meets further locks next reserves all its keys, so that it cannot starve.
                    let on_locked = if is_ready { OnLocked::WaitForAll } else { OnLocked::Report };
                    let store_us = read.reply_to.elapsed_us(now.boot_ns);
                    self.reads().serve_read(slot, PendingRead { on_locked, ..read }, store_us);
                }
                Waiting::Turn(_) => unreachable!("a request for a turn does not wait for locks"),
                Waiting::Hold { read, id } if is_ready => {
                    // The writes that were just released must precede the cut, after which the log must not grow.
                    self.writes().propose_open_entry(now, slot);
                    self.queries().start_hold(now, slot, read, id);
                }
                Waiting::Hold { read, .. } => {
                    // The failed drain has paused transactions as a hold does, so it uses credit too.
                    let budget = &mut self.shards[slot].replica.leader_timers.hold_budget;
                    budget.charge(now, read.reply_to.tenant, read.reply_to.received_ns, self.env);
                    self.queries().answer_step(Some(slot), read.reply_to, Ok(PinReply::Refused(Refusal::Locked)));
                }
                Waiting::Pin { reply_to, query } if is_ready => self.queries().serve_pin_request(slot, reply_to, query),
                Waiting::Pin { reply_to, .. } => self.replies().reject_for(Some(slot), reply_to, Status::Locked),
            }
        }
        self.writes().propose_open_entry(now, slot);
    }
}
