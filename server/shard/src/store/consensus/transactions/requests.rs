//! Admits a client's transaction at the leader that coordinates it.

use crate::store::handlers::WriteHandler;
use crate::store::meter::Access;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::sessions::ProposeDecision;
use ringkv_core::transaction::Request;
use ringkv_wire::ids::{Now, Position};
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::protocol::Feature;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::{Transaction, decode_request};

impl WriteHandler<'_> {
    /// Answers a transaction from the session table, rejects it, or passes it to the shard's coordinator.
    pub(in crate::store::consensus) fn on_transaction_request(
        &mut self,
        now: Now,
        reply_to: ReplyTo,
        header: &RequestHeader,
        payload: Bytes,
    ) {
        let slot = self.shards.leader_slot(self.env, header.shard, header.generation);
        let begin = |slot| self.begin(now, slot, reply_to, header, payload).map_err(|status| (Some(slot), status));
        if let Err((slot, status)) = slot.and_then(begin) {
            self.replies().reject_for(slot, reply_to, status);
        }
    }

    fn begin(
        &mut self,
        now: Now,
        slot: Slot,
        reply_to: ReplyTo,
        header: &RequestHeader,
        payload: Bytes,
    ) -> Result<(), Status> {
        // A small request would keep its whole receive buffer alive.
        let payload = if payload.len() <= FRAME_BYTES_MAX { Bytes::copy_from_slice(&payload) } else { payload };
        let bytes = payload.len();
        let (token, transaction) = decode_request(payload).map_err(|_| Status::Malformed)?;
        let home = self.check_home(slot, header.epoch, &transaction)?;
        let replica = &self.shards[slot].replica;
        let log_time_ms = replica.log_time_now(now);
        // A retry learns its outcome even from an overloaded store.
        match replica.sessions.check(token.client, token.first_open_seq, &token.operation(), log_time_ms) {
            ProposeDecision::Propose if self.has_session_room(slot, reply_to) => {}
            ProposeDecision::Propose => return Err(Status::Busy),
            ProposeDecision::Duplicate(outcome) => {
                self.count_unexecuted(&outcome);
                self.replies().send_outcome(Some(slot), reply_to, &outcome);
                return Ok(());
            }
            ProposeDecision::Reject(status) => return Err(status),
        }
        let is_busy = !self.env.map.has_feature(Feature::Transactions)
            || !replica.raft.is_log_time_current(now)
            || self.consensus.holds.id_of(header.shard).is_some()
            || self.net.conns.is_backlogged(&self.env.host, reply_to.conn)
            || self.wal.turns.must_yield(now.boot_ns, (reply_to.tenant, header.shard), bytes);
        let is_over_limit = transaction.growing_keyspaces().any(|keyspace| self.env.map.is_full(keyspace));
        for (keyspace, command) in transaction.commands.iter().filter(|_| !is_busy && !is_over_limit) {
            for (_, writes) in command.accesses() {
                self.meter.count_in_keyspace(*keyspace, if writes { Access::Write } else { Access::Read }, 1);
            }
        }
        let memory = (self.consensus.transactions.coordinator_usage(), self.env.buffer_bytes() / 4);
        let map = self.env.map.clone();
        let mut raft = self.raft();
        let leader = raft.transaction_leader(now, slot)?;
        match leader.coordinator.join(&token, reply_to, &mut leader.out) {
            None => {}
            Some(_) if is_over_limit => return Err(Status::OverLimit),
            Some(_) if is_busy || leader.participant.is_draining() => return Err(Status::Busy),
            Some(reply_to) => {
                let request = Request { reply_to, token, home, transaction };
                leader.coordinator.begin(now.boot_ns, &map, request, memory, &mut leader.out);
            }
        }
        Ok(())
    }

    /// Returns the position of a transaction, if this shard owns it and its pool has all keyspaces.
    fn check_home(&self, slot: Slot, epoch: u64, transaction: &Transaction) -> Result<Position, Status> {
        let state = &self.shards[slot];
        let map = &self.env.map;
        let home = transaction.home(state.check_keyspace(map, epoch, transaction.home_keyspace())?.routing);
        if !map.hash_range(state.shard).contains(&home) {
            return Err(Status::Moved);
        }
        for keyspace in transaction.rights().into_keys() {
            // A keyspace never changes its pool, so no retry could succeed.
            let checked = state.check_keyspace(map, epoch, keyspace);
            checked.map_err(|status| if status == Status::Moved { Status::Malformed } else { status })?;
        }
        Ok(home)
    }
}
