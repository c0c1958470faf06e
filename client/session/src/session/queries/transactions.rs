//! Sends transactions to the shard that coordinates them, as queries with a retry token.
//!
//! A transaction may wait for locks, so it must not share a request, a backoff or a window with plain writes. It has
//! its own client ID and sequence numbers for the same reason. The numbers are unique across shards, so a token stays
//! valid when its shard splits.

use super::{PendingQuery, Queries};
use crate::call::table::{CallTable, CallTimes, Payload};
use crate::call::{CallId, Commit, Completion, KEY_OVERHEAD_BYTES};
use crate::error::{Cause, Error};
use crate::session::discovery::MapState;
use crate::session::handlers::{QueryHandler, QueryReplyHandler, SubmitHandler};
use crate::session::retry::{RetryDecision, on_expiry_refused, retry_decision};
use crate::session::strong::routing::not_strong;
use crate::session::writes;
use bytes::Bytes;
use ringkv_wire::codec::Reader;
use ringkv_wire::command::{Abort, decode_results};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::ids::{ClientId, Now, Position, ShardId};
use ringkv_wire::msg::client::{ReadLevel, StatusHeader};
use ringkv_wire::msg::query::{Query, QueryKind};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::{Outcome, Status};
use ringkv_wire::transaction::{Token, Transaction, decode_outcome};
use std::collections::BTreeMap;

#[derive(Debug)]
pub(in crate::session) struct PendingTransaction {
    transaction: Transaction,
    times: CallTimes,
    /// The client ID and the sequence number, from the first attempt on.
    identity: Option<(ClientId, u64)>,
    expiry_ms: Option<u64>,
    /// True if an attempt ended without a definite rejection. The token must then stay as it is.
    pub maybe_applied: bool,
}

/// The sequence numbers of transactions.
#[derive(Debug, Default)]
pub(in crate::session) struct OpenTransactions {
    last_seq: u64,
    /// The call, the pool and the position of each number that may still be sent.
    open: BTreeMap<u64, (CallId, u8, Position)>,
}

/// Returns the pool and the position of the coordinator.
fn home_of(map: &ClusterMap, transaction: &Transaction) -> Option<(u8, Position)> {
    let info = map.keyspace_by_id(transaction.home_keyspace())?;
    Some((info.pool, transaction.home(info.routing)))
}

impl PendingTransaction {
    pub(super) fn item_count(&self) -> usize {
        self.transaction.keys().count()
    }

    /// Returns the shard that coordinates the transaction according to the session's map.
    pub(super) fn coordinator(&self, state: &mut MapState) -> Result<ShardId, Error> {
        let Some(map) = state.current.clone() else { return Ok(ShardId::META) };
        let mut first = None;
        for (keyspace, right) in self.transaction.rights() {
            let Some(info) = map.keyspaces.iter().find(|info| info.id == keyspace && info.eventual.is_none()) else {
                return Err(match not_strong(state, keyspace) {
                    Error::KeyspaceDropped { keyspace, .. } if self.maybe_applied => {
                        Error::KeyspaceDropped { keyspace, outcome: Outcome::Unknown }
                    }
                    error => error,
                });
            };
            state.check_right(keyspace, right)?;
            let first = *first.get_or_insert(info);
            if first.pool != info.pool {
                return Err(Error::CrossPool(Box::new([first.name.clone(), info.name.clone()])));
            }
        }
        let shard = home_of(&map, &self.transaction).and_then(|(pool, position)| map.shard_at(pool, position));
        Ok(shard.map_or(ShardId::META, |shard| shard.id))
    }
}

impl Queries {
    /// Makes a pending write call go on as `transaction`.
    pub(in crate::session) fn queue_transaction(
        &mut self,
        calls: &mut CallTable,
        call: CallId,
        transaction: Transaction,
    ) {
        if let Err(invalid) = transaction.validate() {
            return calls.fail(call, 0, invalid.into());
        }
        let Some(times) = calls.pending_write(call, 0).map(|write| write.times) else { return };
        let keyspace = transaction.home_keyspace();
        let kind = QueryKind::Transaction;
        let query = Query { shard: ShardId::META, keyspace, kind, payload: Bytes::new() };
        let own = PendingTransaction { transaction, times, identity: None, expiry_ms: None, maybe_applied: false };
        let pending = PendingQuery::new(call, query, ReadLevel::Linearizable, times.deadline_ns);
        self.waiting.push(PendingQuery { transaction: Some(Box::new(own)), ..pending });
    }
}

impl SubmitHandler<'_> {
    /// Opens the call of a transaction. One that fits a plain command is sent as that, if its keys share a routing key.
    pub(in crate::session) fn submit_transaction(
        &mut self,
        mut transaction: Transaction,
        ttl_ms: Option<u64>,
        times: CallTimes,
    ) -> CallId {
        let results = Completion::Atomic(Err(Error::PLACEHOLDER));
        transaction.commands.retain(|(_, command)| command.keys().next().is_some());
        transaction.commands.iter_mut().for_each(|(_, command)| writes::set_default_ttl(command, ttl_ms));
        // A command needs the right to write, even if it only reads.
        if let ([(keyspace, command)], []) = (&transaction.commands[..], &transaction.ranges[..])
            && command.may_write()
            && let Ok(op) = writes::command(*keyspace, command)
        {
            return self.submit_writes(results, [Ok(op)].into_iter(), times);
        }
        // The call table needs only to know that the call writes.
        let keyspace = transaction.home_keyspace();
        let key = Bytes::new();
        let value = Bytes::new();
        let op = Operation { seq: 0, expiry_ms: 0, keyspace, kind: OpKind::Command, key, value };
        let bytes = transaction.bytes() + transaction.keys().count() * KEY_OVERHEAD_BYTES;
        let call = self.calls.open(Payload::Write([op].into()), results, bytes, times, self.map.initial_cause());
        match self.check_capacity(call, bytes) {
            Ok(()) => self.queries.queue_transaction(self.calls, call, transaction),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }
}

impl QueryHandler<'_> {
    /// Returns the payload of the next attempt at shard `s`. The first attempt assigns the token.
    pub(super) fn encode_transaction(
        &mut self,
        now: Now,
        s: usize,
        call: CallId,
        own: &mut PendingTransaction,
    ) -> Bytes {
        let Some(map) = &self.map.current else { return Bytes::new() };
        let shard = &self.shards[s];
        let OpenTransactions { last_seq, open } = &mut self.queries.transactions;
        let (client, seq) = *own.identity.get_or_insert_with(|| {
            *last_seq += 1;
            open.extend(home_of(map, &own.transaction).map(|(pool, position)| (*last_seq, (call, pool, position))));
            (ClientId(self.config.client.0.map(|byte| !byte)), *last_seq)
        });
        let expiry_ms = *own.expiry_ms.get_or_insert_with(|| {
            shard.first_expiry_ms(now, self.shards.doubts_wall_clock).min(shard.clock.latest_expiry_ms(&own.times))
        });
        let positions = map.hash_range(shard.id);
        let mut ended = Vec::new();
        let first_open = open.iter().find(|&(&seq, &(call, pool, position))| {
            let has_ended = self.calls.progress(call, 0).is_none();
            ended.extend(has_ended.then_some(seq));
            !has_ended && pool == shard.id.pool() && positions.contains(&position)
        });
        let first_open_seq = first_open.map_or(seq, |(&first, _)| first.min(seq));
        ended.iter().for_each(|seq| _ = open.remove(seq));
        let mut payload = Vec::with_capacity(64 + own.transaction.bytes());
        Token { client, first_open_seq, seq, expiry_ms, digest: [0; 8] }.encode(&mut payload);
        own.transaction.encode(&mut payload);
        payload.into()
    }
}

impl QueryReplyHandler<'_> {
    /// Completes a transaction with the outcome in `payload`.
    pub(super) fn complete_transaction(&mut self, now: Now, call: CallId, own: &PendingTransaction, payload: Bytes) {
        own.identity.into_iter().for_each(|(_, seq)| _ = self.queries.transactions.open.remove(&seq));
        self.shards.note_transaction(now, &own.transaction);
        match decode_outcome(&mut Reader::new(payload)).map(|outcome| (outcome.status, outcome.version, outcome.output))
        {
            Ok((Status::Aborted, _, output)) if let Ok(abort) = Abort::decode(output.clone(), 0) => {
                self.calls.fail(call, 0, Error::Aborted(abort))
            }
            Ok((Status::Ok, version, output))
                if let Ok(results) = decode_results(output.clone(), own.transaction.step_count()) =>
            {
                self.calls.complete(call, Completion::Atomic(Ok(Commit { version, results })))
            }
            Ok((Status::Ok | Status::ResultEvicted, ..)) => self.calls.fail_applied(call, 0),
            _ => {
                self.calls.record_attempt(call, 0, Cause::Replied(Status::Malformed), true);
                self.calls.fail_with(call, 0, Error::Rejected);
            }
        }
    }

    /// Decides about a rejected transaction, and takes back the parts of its token that must change.
    pub(super) fn on_transaction_refused(
        &mut self,
        now: Now,
        (call, own): (CallId, &mut PendingTransaction),
        header: &StatusHeader,
    ) -> RetryDecision {
        own.maybe_applied |= header.status == Status::Unknown;
        let decision = match header.status {
            // The session has closed the number of an abandoned call itself, so its refusal shows no copied session.
            Status::StaleSequence if self.calls.progress(call, 0).is_none() => RetryDecision::GiveUp,
            Status::ExpiryWindow => {
                on_expiry_refused(own.expiry_ms.unwrap_or(0), header.log_time_ms, &mut own.maybe_applied)
            }
            Status::OverLimit if self.map.request_epoch(header.epoch) => RetryDecision::Backoff,
            Status::OverLimit => {
                // The error names the keyspace of the call's operation.
                let is_full = |&id: &_| self.map.current.as_ref().is_some_and(|map| map.is_full(id));
                if let (Some(full), Some(write)) =
                    (own.transaction.growing_keyspaces().find(is_full), self.calls.pending_write(call, 0))
                {
                    write.op.keyspace = full;
                }
                RetryDecision::GiveUp
            }
            status => retry_decision(status),
        };
        match decision {
            RetryDecision::NewExpiry => own.expiry_ms = None,
            RetryDecision::NewIdentity => {
                let Some((client, seq)) = own.identity.take() else { return decision };
                self.queries.transactions.open.remove(&seq);
                if client.0 == self.config.client.0.map(|byte| !byte) {
                    self.identity().take_new_identity(now);
                }
                if own.maybe_applied {
                    return RetryDecision::GiveUp;
                }
            }
            _ => {}
        }
        decision
    }
}
