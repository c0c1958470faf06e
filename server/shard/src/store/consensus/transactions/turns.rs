//! Serves the requests for [turns](ringkv_core::transaction::Turns).

use super::Waiting;
use crate::store::consensus::apply::Batch;
use crate::store::consensus::requests::lookup::{PendingRead, ReadTarget};
use crate::store::handlers::{QueryHandler, TransactionHandler, WriteHandler};
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::share::Shares;
use ringkv_core::transaction::{Requester, TurnAnswer};
use ringkv_wire::entry::EntryKind;
use ringkv_wire::ids::{KeyspaceId, Now};
use ringkv_wire::msg::lock::QueueReply;
use ringkv_wire::msg::query::Query;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::turn::{Reservation, TurnStep};

/// The least budget for the turns of a store. It fits the largest read set, which must be held all at once.
const BUDGET_BYTES_MIN: usize = 16 << 20;

impl QueryHandler<'_> {
    /// Accepts a confirmed request, or returns the status for its rejection.
    pub(in crate::store::consensus) fn serve_turn(
        &mut self,
        slot: Slot,
        read: PendingRead,
        query: Query,
    ) -> Result<(), Status> {
        let now = self.env.timing.iteration_start();
        let reply_to = read.reply_to;
        let keyspace = query.keyspace;
        self.shards.check_leader(self.env, slot)?;
        // A small request would keep its whole receive buffer alive.
        let payload = Bytes::copy_from_slice(&query.payload);
        let asked = Reservation::decode(payload.clone()).map_err(|_| Status::Malformed)?;
        if asked.step == TurnStep::End {
            let may_proceed = self.end_turn(now, slot, keyspace, &asked);
            self.send_turn_reply(slot, reply_to, QueueReply { place: 0, may_proceed });
            return Ok(());
        }
        let leaders = self.consensus.transactions.leaders.values();
        let bytes: Shares = leaders.flat_map(|it| it.core.participant.turns().bytes().iter()).collect();
        let has_room = bytes.admits(reply_to.tenant, BUDGET_BYTES_MIN.max(self.env.buffer_bytes() / 4));
        let mut raft = self.raft();
        let turns = raft.transaction_leader(now, slot)?.participant.turns_mut();
        let fits = turns.bytes_of(keyspace, asked.owner).map_or(has_room, |charged| payload.len() <= charged);
        if !fits {
            return Err(Status::Busy);
        }
        let read = PendingRead { target: ReadTarget::Query(Query { payload, ..query }), ..read };
        let from = Requester { tenant: reply_to.tenant, conn: reply_to.conn.0 };
        turns.request(now.boot_ns, from, keyspace, &asked, Waiting::Turn(read));
        // Waiters have their own limit, so that they cannot make the connection's other requests fail as busy.
        self.net.conns.remove_in_flight(reply_to.conn);
        Ok(())
    }

    /// Ends a turn, and returns whether the keys of the request are free.
    fn end_turn(&mut self, now: Now, slot: Slot, keyspace: KeyspaceId, asked: &Reservation) -> bool {
        let state = &self.shards[slot];
        let Some(leader) = self.consensus.transactions.leader_mut(state.key(), state.replica.term()) else {
            return true;
        };
        if leader.participant.turns().bytes_of(keyspace, asked.owner).is_some() {
            leader.participant.turns_mut().end(now.boot_ns, keyspace, asked.owner);
        }
        leader.participant.turns().is_free(keyspace, asked)
    }

    fn send_turn_reply(&mut self, slot: Slot, reply_to: ReplyTo, reply: QueueReply) {
        let header = self.replies().status_header(Some(slot), Status::Ok);
        self.replies().send_query_reply(reply_to, header, &reply.encode());
    }
}

impl WriteHandler<'_> {
    /// Ends the turns whose commits are in the admitted `batch`. The delayed writes can then share its sync.
    pub(in crate::store::consensus) fn end_turns(&mut self, now: Now, slot: Slot, batch: &Batch<'_>) {
        let state = &self.shards[slot];
        for (keyspace, command) in batch.commands() {
            if let Some(owner) = command.turn()
                && let Some(leader) = self.consensus.transactions.leader_mut(state.key(), state.replica.term())
                && leader.participant.turns().is_held_by(keyspace, owner)
            {
                leader.participant.turns_mut().on_commit(keyspace, owner);
                leader.participant.turns_mut().end(now.boot_ns, keyspace, owner);
            }
        }
    }
}

impl TransactionHandler<'_> {
    /// Begins the turns that are due, and answers their requests. The shard must have no open entry.
    pub(super) fn grant_turns(&mut self, now: Now, slot: Slot) {
        let state = &self.shards[slot];
        let Some(leader) = self.consensus.transactions.leaders.get_mut(&state.shard) else { return };
        // A turn need not wait for the records of transactions, because its reads wait for the locks on their keys.
        let raft = &state.replica.raft;
        let may_be_plain = |&index: &u64| raft.entry(index).is_none_or(|entry| entry.kind != EntryKind::Transactions);
        let last_plain = (state.replica.applied + 1..=raft.last_index()).rfind(may_be_plain);
        let answers = leader.core.participant.grant_turns(now.boot_ns, last_plain.unwrap_or(0));
        for TurnAnswer { request, reply, index } in answers {
            let Waiting::Turn(read) = request else { continue };
            self.net.conns.add_in_flight(read.reply_to.conn, 1);
            if index <= self.shards[slot].replica.applied {
                self.queries().send_turn_reply(slot, read.reply_to, reply);
            } else {
                // The request is then served again, as a repetition.
                self.shards[slot].replica.reads.awaiting_apply.push((index, vec![read]));
                self.shards.mark_dirty(slot);
            }
        }
    }
}
