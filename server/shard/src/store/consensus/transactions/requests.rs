//! Admits a client's transaction at the leader that coordinates it.

use crate::metrics::Operation;
use crate::store::consensus::requests::admission::{Candidate, Content};
use crate::store::handlers::TransactionHandler;
use crate::store::meter::Access;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::admission::Obstacle;
use ringkv_core::sessions::ProposeDecision;
use ringkv_core::transaction::Request;
use ringkv_wire::ids::{Now, Position};
use ringkv_wire::limits::FRAME_BYTES_MAX;
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::protocol::Feature;
use ringkv_wire::status::Status;
use ringkv_wire::transaction::{Transaction, decode_request};

impl TransactionHandler<'_> {
    /// Answers a transaction from the session table, rejects it, or passes it to the shard's coordinator.
    pub(crate) fn on_transaction_request(
        &mut self,
        now: Now,
        reply_to: ReplyTo,
        header: &RequestHeader,
        payload: Bytes,
    ) {
        let reply_to = ReplyTo { op: Operation::Command, ..self.net.charge(reply_to, payload.len()) };
        let slot = match self.shards.leader_slot(self.env, header.shard, header.generation) {
            Ok(slot) => slot,
            Err((slot, status)) => return self.replies().reject_for(slot, reply_to, status),
        };
        if let Err(status) = self.begin(now, slot, reply_to, header, payload) {
            self.replies().reject_for(Some(slot), reply_to, status);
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
        if self.net.is_overdue(now, reply_to.conn, header) {
            return Err(Status::Expired);
        }
        // An older node could not decode the entry. The client may also have a newer map than this store.
        let has_absent_since = transaction.commands.iter().any(|(_, command)| command.has_absent_since());
        if has_absent_since && !self.env.map.has_feature(Feature::AbsentSince) {
            return Err(Status::Busy);
        }
        let home = self.check_home(slot, header.epoch, &transaction)?;
        let replica = &self.shards[slot].replica;
        let log_time_ms = replica.log_time_now(now);
        // A retry learns its outcome even from an overloaded store.
        match replica.sessions.check(token.client, token.first_open_seq, &token.operation(), log_time_ms) {
            ProposeDecision::Propose if self.writes().has_session_room(slot, reply_to) => {}
            ProposeDecision::Propose => return Err(Status::Busy),
            ProposeDecision::Duplicate(outcome) => {
                self.writes().count_unexecuted(&outcome);
                self.replies().send_outcome(Some(slot), reply_to, &outcome);
                return Ok(());
            }
            ProposeDecision::Reject(status) => return Err(status),
        }
        self.net().announce_transaction(now, transaction.keys().count());
        let candidate = Candidate { slot, client: Some(&reply_to), bytes, content: Content::Transaction(&transaction) };
        let admission = self.writes().admit(now, &candidate);
        if matches!(admission, Ok(()) | Err(Obstacle::Drain)) {
            self.count_accesses(&transaction);
        }
        let usage = self.consensus.transactions.coordinator_usage();
        let budget_bytes = self.env.buffer_bytes() / 4;
        let map = self.env.map.clone();
        let mut raft = self.raft();
        let leader = raft.transaction_leader(now, slot)?;
        // The retry of a running transaction adds no work, so it joins that whatever obstacle it has met.
        let Some(reply_to) = leader.coordinator.join(&token, reply_to, &mut leader.out) else { return Ok(()) };
        admission.map_err(Obstacle::status)?;
        debug_assert!(!leader.participant.is_draining(), "no transaction may begin during a drain");
        let meets_turn = leader.participant.would_delay(&transaction);
        let request = Request { reply_to, token, home, transaction, meets_turn };
        leader.coordinator.begin(now.boot_ns, &map, request, usage, budget_bytes, &mut leader.out);
        Ok(())
    }

    /// Counts the keys of `transaction` toward the load of their keyspaces.
    fn count_accesses(&mut self, transaction: &Transaction) {
        for (keyspace, command) in &transaction.commands {
            for (_, writes) in command.accesses() {
                self.meter.count_in_keyspace(*keyspace, if writes { Access::Write } else { Access::Read }, 1);
            }
        }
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
