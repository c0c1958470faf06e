//! The leader's write path: validates a write request, and answers it from the session table or proposes it to Raft.
//!
//! A write that is rejected here was not proposed, so the client may safely retry it. The reply to a proposed write is
//! sent when its entry is applied. Requests for one shard that are handled together share an entry.

use crate::metrics::Operation;
use crate::store::consensus::apply::Batch;
use crate::store::consensus::requests::admission::{Candidate, Content};
use crate::store::handlers::WriteHandler;
use crate::store::net::ReplyTo;
use crate::store::shard_state::Slot;
use bytes::Bytes;
use ringkv_core::admission::Obstacle;
use ringkv_core::raft::Input;
use ringkv_core::sessions::ProposeDecision;
use ringkv_core::share::Shares;
use ringkv_storage::tree::LookupKey;
use ringkv_wire::command::Weight;
use ringkv_wire::entry::{EntryKind, EntryOperations, EntryRequest, OpKind, Operations};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::{FRAME_BYTES_MAX, READ_VALUE_BYTES_MAX};
use ringkv_wire::msg::client::{WriteRequest, WriteResult};
use ringkv_wire::status::Status;

/// Estimated growth of the session table per pending operation, bytes.
const OUTCOME_BYTES: usize = 64;
/// The cost of one part of a write in its tenant's window, besides its size.
const PART_COST_BYTES: usize = 512;
/// Maximum size of an entry that several requests share, bytes. A larger request is an entry by itself.
const SHARED_ENTRY_BYTES_MAX: usize = 64 << 10;

/// The last wait that a write request has behind it. The request skips that check and the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passed {
    Nothing,
    Preflight,
    Locks,
}

/// A request that is part of an entry.
pub(in crate::store::consensus) struct AcceptedWrite {
    pub reply_to: ReplyTo,
    pub is_lock_write: bool,
    operations: usize,
    /// The bytes that its steps may copy.
    copy_bytes: usize,
}

/// The accepted requests that will become a shard's next entry. It is empty between iterations.
#[derive(Default)]
pub(in crate::store::consensus) struct OpenEntry {
    bodies: Vec<Bytes>,
    requests: Vec<AcceptedWrite>,
    bytes: usize,
    /// The share of the entry's limits, in which a command counts its conditions and steps.
    weight: Weight,
}

impl WriteHandler<'_> {
    /// Holds the parts of a write request, one per shard, for the next group commit.
    pub(crate) fn on_write_request(&mut self, reply_to: ReplyTo, body: Bytes) {
        let message_bytes = body.len();
        let Ok(parts) = WriteRequest::decode_all(body) else {
            return self.replies().reject(reply_to, Status::Malformed);
        };
        self.net.conns.add_in_flight(reply_to.conn, parts.len() - 1);
        for mut request in parts {
            // The log keeps the buffer of a large part. Only the part counts toward the memory budget, so it must be
            // most of that buffer.
            if request.body.len() > FRAME_BYTES_MAX && request.body.len() < message_bytes / 4 * 3 {
                request.body = Bytes::copy_from_slice(&request.body);
            }
            let reply_to = self.net.charge(reply_to, PART_COST_BYTES + request.body.len());
            self.wal.writes.add_request(ReplyTo { part: Some(request.header.shard), ..reply_to }, request);
        }
    }

    /// Answers a request, or adds it to its shard's open entry. The caller then calls [`Self::propose_open_entries`].
    pub(crate) fn handle_write(&mut self, now: Now, reply_to: ReplyTo, request: WriteRequest, passed: Passed) {
        // The checks go from the permanent causes of a rejection to the temporary ones, so that a client does not retry
        // a request that can never succeed.
        let header = request.header;
        let slot = match self.shards.leader_slot(self.env, header.shard, header.generation) {
            Ok(slot) => slot,
            Err((slot, status)) => return self.replies().reject_for(slot, reply_to, status),
        };
        let is_valid = |batch: &Batch<'_>| batch.operations.requests.len() == 1 && !self.has_foreign_key(batch);
        let Some(batch) = Batch::decode(&request.body).ok().filter(is_valid) else {
            return self.replies().reject(reply_to, Status::Malformed);
        };
        let ops = &batch.operations;
        let has_commands = batch.commands().next().is_some();
        let reply_to = if has_commands { ReplyTo { op: Operation::Command, ..reply_to } } else { reply_to };
        if self.net.is_overdue(now, reply_to.conn, &header) {
            return self.replies().reject_for(Some(slot), reply_to, Status::Expired);
        }
        let state = &self.shards[slot];
        let map = &self.env.map;
        let keys = ops.ops.iter().map(|op| LookupKey::new(op.keyspace, op.key));
        if let Some(status) = keys.filter_map(|key| state.check_ownership(map, header.epoch, key)).next() {
            return self.replies().reject_for(Some(slot), reply_to, status);
        }
        // Check for duplicates before checking the load, so that a retry learns its outcome even from an overloaded
        // store.
        if let Err(results) = self.check_sessions(now, slot, reply_to, ops) {
            let output_bytes = results.iter().map(|result| result.output.len()).sum();
            if self.net.conns.is_backlogged_for(&self.env.host, reply_to.conn, output_bytes) {
                return self.replies().reject_for(Some(slot), reply_to, Status::Busy);
            }
            results.iter().for_each(|result| self.count_unexecuted(result));
            return self.replies().send_write_reply(Some(slot), reply_to, &results);
        }
        let has_full_keyspace = !self.env.map.size_limits.full.is_empty();
        let over_limit = if has_full_keyspace { self.operations_over_limit(now, slot, &batch) } else { Vec::new() };
        let mut weight = Weight::default();
        ops.ops.iter().for_each(|op| _ = weight.add_and_check(op.weight()));
        let reads_values = weight.value_reads > 0 && !batch.is_lock_write();
        let is_over_limit = !over_limit.is_empty();
        let content = Content::Plain { batch: &batch, has_commands, reads_values, is_over_limit, passed };
        match self.admit(now, &Candidate { slot, client: Some(&reply_to), bytes: request.body.len(), content }) {
            Ok(()) => {
                if passed == Passed::Locks || !self.defer_to_locks(now, slot, reply_to, &request, &batch) {
                    self.add_to_open_entry(now, slot, reply_to, request.body.clone(), weight, &batch);
                    if has_commands {
                        self.end_turns(now, slot, &batch);
                    }
                }
            }
            // A full keyspace must not stop the operations on others that the client has batched with it.
            Err(Obstacle::SizeLimit) => match without_operations_over_limit(&request.body, &over_limit) {
                Some(body) => self.handle_write(now, reply_to, WriteRequest { header, body }, passed),
                None => self.replies().reject_for(Some(slot), reply_to, Status::OverLimit),
            },
            Err(Obstacle::Preflight) => self.start_preflight(slot, reply_to, request),
            Err(Obstacle::Hold) => self.hold_write(slot, reply_to, request),
            Err(obstacle) => self.replies().reject_for(Some(slot), reply_to, obstacle.status()),
        }
    }

    /// Returns the positions of the operations that add data to a full keyspace. A retry of an applied write is not
    /// among them, and keeps its result.
    fn operations_over_limit(&self, now: Now, slot: Slot, batch: &Batch<'_>) -> Vec<usize> {
        let replica = &self.shards[slot].replica;
        let ops = &batch.operations;
        let EntryRequest { client, first_open_seq, .. } = &ops.requests[0];
        let log_time_ms = replica.log_time_now(now);
        let is_refused = |&at: &usize| {
            let check = || replica.sessions.check(*client, *first_open_seq, &ops.ops[at], log_time_ms);
            self.env.map.is_full(ops.ops[at].keyspace) && !matches!(check(), ProposeDecision::Duplicate(_))
        };
        batch.growing().filter(is_refused).collect()
    }

    /// Returns whether a command has keys with different routing keys. Otherwise all its keys belong to the shard of
    /// its first key, also after a split.
    fn has_foreign_key(&self, batch: &Batch<'_>) -> bool {
        batch.commands().any(|(keyspace, command)| {
            let info = self.env.map.keyspaces.iter().find(|info| info.id == keyspace);
            info.is_some_and(|info| command.foreign_key(info.routing).is_some())
        })
    }

    /// Returns `Ok` if any operation is new, or `Err` with all results if the session table can answer the whole
    /// request.
    ///
    /// A request is always proposed as a whole. Applying it decides on each operation separately.
    fn check_sessions(
        &self,
        now: Now,
        slot: Slot,
        reply_to: ReplyTo,
        ops: &EntryOperations<'_>,
    ) -> Result<(), Vec<WriteResult>> {
        let replica = &self.shards[slot].replica;
        let has_room = self.has_session_room(slot, reply_to);
        let log_time_ms = replica.raft.log_time_now(now);
        let mut results = Vec::new();
        let EntryRequest { client, first_open_seq, .. } = ops.requests[0];
        for op in &ops.ops {
            results.push(match replica.sessions.check(client, first_open_seq, op, log_time_ms) {
                ProposeDecision::Propose if has_room => return Ok(()),
                ProposeDecision::Propose => WriteResult::new(Status::Busy, 0),
                ProposeDecision::Duplicate(result) => result,
                ProposeDecision::Reject(status) => WriteResult::new(status, 0),
            });
        }
        Err(results)
    }

    /// Returns whether the session table takes further results for the sender of a request.
    #[inline]
    pub(in crate::store::consensus) fn has_session_room(&self, slot: Slot, reply_to: ReplyTo) -> bool {
        let has_room = self.shards[slot].replica.sessions.has_room(reply_to.tenant, &Shares::default());
        if !has_room && let Some(sender) = self.net.conns.principal(reply_to.conn) {
            tracing::warn!(
                "shard {} refuses the writes of {sender}, which has filled its share of the session table, for up to 2 \
                 minutes; let the application reuse its clients, or raise --memory",
                self.shards[slot].shard
            );
        }
        has_room
    }

    /// Counts the result of an operation that was answered without being executed.
    pub(in crate::store::consensus) fn count_unexecuted(&mut self, result: &WriteResult) {
        match result.status {
            Status::Ok | Status::ResultEvicted => self.counters.duplicates += 1,
            Status::Aborted => self.counters.aborts_repeated += 1,
            Status::ExpiryWindow => self.counters.expired += 1,
            Status::StaleSequence => self.counters.stale_sequence += 1,
            Status::IdentityConflict => self.counters.identity_conflicts += 1,
            Status::Busy => self.counters.busy += 1,
            _ => {}
        }
    }

    /// Adds an accepted request to the shard's open entry. If the request does not fit, that entry is proposed first.
    fn add_to_open_entry(
        &mut self,
        now: Now,
        slot: Slot,
        reply_to: ReplyTo,
        body: Bytes,
        weight: Weight,
        batch: &Batch<'_>,
    ) {
        let operations = batch.operations.ops.len();
        let is_lock_write = batch.is_lock_write();
        // Raft might refuse an entry that a lock write shares with others.
        let goes_alone = is_lock_write && !self.shards[slot].replica.raft.has_room_for(SHARED_ENTRY_BYTES_MAX);
        let open = &self.shards[slot].replica.proposals.open_entry;
        let mut sum = open.weight;
        if goes_alone || !sum.add_and_check(weight) || open.bytes + body.len() > SHARED_ENTRY_BYTES_MAX {
            self.propose_open_entry(now, slot);
            sum = weight;
        }
        self.consensus.proposed_bytes += body.len();
        self.wal.add_unsubmitted(body.len());
        let copy_bytes = weight.value_reads * READ_VALUE_BYTES_MAX;
        self.consensus.pending_operations += operations;
        self.consensus.pending_copy_bytes.add(reply_to.tenant, copy_bytes);
        self.shards.mark_dirty(slot);
        let replica = &mut self.shards[slot].replica;
        replica.proposals.session_bytes.add(reply_to.tenant, operations * OUTCOME_BYTES);
        let open = &mut replica.proposals.open_entry;
        open.weight = sum;
        open.bytes += body.len();
        open.bodies.push(body);
        open.requests.push(AcceptedWrite { reply_to, is_lock_write, operations, copy_bytes });
        if goes_alone || open.bytes >= SHARED_ENTRY_BYTES_MAX {
            self.propose_open_entry(now, slot);
        }
    }

    /// Proposes the open entries of all shards.
    pub(crate) fn propose_open_entries(&mut self, now: Now) {
        for at in 0..self.shards.dirty_slots().len() {
            self.propose_open_entry(now, self.shards.dirty_slots()[at]);
        }
    }

    pub(in crate::store::consensus) fn propose_open_entry(&mut self, now: Now, slot: Slot) {
        let replica = &mut self.shards[slot].replica;
        if replica.proposals.open_entry.bodies.is_empty() {
            return;
        }
        let OpenEntry { mut bodies, requests, .. } = std::mem::take(&mut replica.proposals.open_entry);
        // Copy the bodies. The Raft log and the memtable keep them for long, and must not pin the receive buffers.
        // A message of several frames already has a buffer of its own.
        let body = match &bodies[..] {
            [large] if large.len() > FRAME_BYTES_MAX => large.clone(),
            small => Bytes::from(small.concat()),
        };
        bodies.clear();
        replica.proposals.open_entry.bodies = bodies;
        let token = self.consensus.new_token();
        let proposal = if requests.iter().all(|request| request.is_lock_write) {
            Input::ProposeReserved { body, token }
        } else {
            let body_crc = ringkv_wire::checksum(&body);
            Input::Propose { kind: EntryKind::Operations, body, body_crc, token }
        };
        replica.proposals.pending.insert(token, requests);
        self.counters.write_entries += 1;
        self.raft().step(slot, now, proposal);
    }

    /// Removes a pending proposal, and returns its requests.
    pub(in crate::store::consensus) fn take_writes(&mut self, slot: Slot, token: u64) -> Vec<AcceptedWrite> {
        let proposals = &mut self.shards[slot].replica.proposals;
        let requests = proposals.pending.remove(&token).unwrap_or_default();
        for &AcceptedWrite { reply_to, operations, copy_bytes, .. } in &requests {
            proposals.session_bytes.remove(reply_to.tenant, operations * OUTCOME_BYTES);
            self.consensus.pending_operations -= operations;
            self.consensus.pending_copy_bytes.remove(reply_to.tenant, copy_bytes);
        }
        requests
    }

    pub(in crate::store::consensus) fn fail_write(&mut self, slot: Slot, token: u64, status: Status) {
        for AcceptedWrite { reply_to, .. } in self.take_writes(slot, token) {
            self.replies().reject_for(Some(slot), reply_to, status);
        }
    }
}

/// Returns whether `request` only acquires, renews or releases locks.
pub(crate) fn is_lock_request(request: &WriteRequest) -> bool {
    Batch::decode(&request.body).is_ok_and(|batch| batch.is_lock_write())
}

/// Returns `body` with placeholders for the operations at the positions `refused`, or `None` if no other remains.
fn without_operations_over_limit(body: &Bytes, refused: &[usize]) -> Option<Bytes> {
    let mut rest = Operations::decode(body.clone()).ok().filter(|it| it.ops.len() > refused.len())?;
    for &at in refused {
        rest.ops[at].kind = OpKind::OverLimit;
        rest.ops[at].value = Bytes::new();
    }
    let mut body = Vec::new();
    rest.encode(&mut body);
    Some(body.into())
}
