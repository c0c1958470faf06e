//! Completes, fails or retries the operations of an eventual request.
//!
//! Eventual shards have no session table, so a retry is a new write that cancels the unanswered one. An increment
//! cannot be cancelled, and is therefore sent again only after a definite refusal.

use super::Eventual;
use super::owners::Route;
use super::probes::silence_max_ns;
use super::queue::{OpKind, QueuedOp};
use super::requests::{EventualBatch, IDLE_MAX_NS};
use crate::call::Completion;
use crate::call::eventual::EventualReply;
use crate::conns::{Conn, Conns};
use crate::error::{Cause, Error};
use crate::session::discovery::Refresh;
use crate::session::handlers::EventualReplyHandler;
use crate::session::requests::{ReplyMeta, Request, RequestKind};
use crate::session::retry::{Failover, backoff_ns, failover};
use bytes::Bytes;
use ringkv_wire::codec::{Reader, WireError};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::in_place::{LastWrite, split_last_writes};
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::page::ObjectPage;
use ringkv_wire::eventual::request::{OpResult, Reply};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::status::{Outcome, Status};

/// The refusals after which a scan leaves a busy owner. A replica reads only 2 pages at a time, and a short wait for
/// those should not move the shard's writes to another coordinator.
const BUSY_SCANS_MAX: u32 = 6;

/// The result of one operation.
#[derive(Clone)]
enum Served {
    /// The reply lacks its attempts and its context.
    Reply(Box<EventualReply>),
    LastWrite(LastWrite),
}

/// The result of one operation, or else the reason for its refusal.
type Decoded = Result<Served, Status>;

/// Decodes the reply to `batch`. Returns it without its results, and one result per operation.
fn decode(message: Message, batch: &EventualBatch, store: StoreId) -> Result<(Reply, Vec<Decoded>), WireError> {
    let mut reply = match message.kind {
        Kind::EventualReply => Reply::decode(message.body)?,
        _ => {
            let (header, _) = StatusHeader::decode(&mut Reader::new(message.body))?;
            Reply { header, copies: 0, quorum: 0, now_ms: 0, results: Vec::new(), timestamp: None }
        }
    };
    let status = reply.header.status;
    let results = std::mem::take(&mut reply.results);
    if status.outcome() != Outcome::Applied {
        return Ok((reply, vec![Err(status); batch.ops.len()]));
    }
    if results.len() != batch.ops.len() {
        return Err(WireError::InvalidValue { what: "result count", got: results.len() as u64 });
    }
    let mut decoded = Vec::with_capacity(results.len());
    for (result, op) in results.into_iter().zip(&batch.ops) {
        decoded.push(match result {
            OpResult::Found(object) if op.is_last_write => Ok(Served::LastWrite(LastWrite::decode(object)?)),
            OpResult::Absent if op.is_last_write => Ok(Served::LastWrite(LastWrite::default())),
            OpResult::Failed(status) if status.outcome() != Outcome::Applied => Err(status),
            result => Ok(Served::Reply(decode_result(result, op.settings.kind, &reply, store)?)),
        });
    }
    Ok((reply, decoded))
}

/// Like [`decode`] without an allocation or a reference count per key, if every operation has got its last write.
fn decode_last_writes<'m>(message: &'m Message, batch: &EventualBatch) -> Option<(Reply, Vec<LastWrite<&'m [u8]>>)> {
    if message.kind != Kind::EventualReply || !batch.ops.iter().all(|op| op.is_last_write) {
        return None;
    }
    let (reply, writes) = split_last_writes(&message.body)?;
    (reply.header.status == Status::Ok && writes.len() == batch.ops.len()).then_some((reply, writes))
}

/// Decodes the `result` of an operation of `kind`, which `store` has served in `reply`.
fn decode_result(
    result: OpResult,
    kind: OpKind,
    reply: &Reply,
    store: StoreId,
) -> Result<Box<EventualReply>, WireError> {
    let &Reply { copies, quorum, now_ms, .. } = reply;
    let object = None;
    let dot = None;
    let page = None;
    let context = Context::none();
    let mut served = Box::new(EventualReply { store, attempts: 0, copies, quorum, object, context, dot, page, now_ms });
    match (result, kind.is_write()) {
        (OpResult::Absent, false) => {}
        (OpResult::Found(bytes), _) if kind == OpKind::Scan => served.page = Some(Box::new(ObjectPage::decode(bytes)?)),
        (OpResult::Found(bytes), false) => served.object = Some(Object::decode(bytes)?),
        (OpResult::Written(dot), true) => served.dot = Some(dot),
        _ => return Err(WireError::InvalidValue { what: "kind of result", got: 0 }),
    }
    Ok(served)
}

impl Eventual {
    /// Takes the times in `reply`. A refusal has only that of the connection's clock.
    fn follow_clocks(&mut self, conns: &mut Conns, now: Now, meta: &ReplyMeta, reply: &Reply) {
        reply.timestamp.into_iter().for_each(|timestamp| self.stamps.observe(timestamp, reply.now_ms));
        let Some(conn) = conns.table.get_mut(&meta.conn) else { return };
        if reply.header.log_time_ms > 0 {
            conn.clock.store_ms = reply.header.log_time_ms;
            conn.clock.received_ns = now.boot_ns;
        }
        if reply.now_ms > 0 {
            conn.clock.on_steady_time(now, meta.sent_ns, reply.now_ms);
        }
    }

    fn remember_unanswered(&mut self, now: Now, batch: &EventualBatch, op: &mut QueuedOp) {
        if let Some(update) = &mut op.update {
            update.first.is_unanswered = true;
            self.unanswered.insert(update.subject, op.number, batch.salt, batch.expiry_ns.max(now.boot_ns));
        }
    }

    fn release_batch(&mut self, batch: &EventualBatch) {
        if let Some(queue) = self.queues.get_mut(&batch.queue) {
            queue.on_finished(&batch.ops);
        }
    }
}

impl EventualReplyHandler<'_> {
    pub(in crate::session) fn on_reply(&mut self, now: Now, message: Message) -> Result<(), WireError> {
        let id = message.id;
        let reply_bytes = message.body.len();
        let Some(&Request { kind: RequestKind::Eventual(ref batch), store, sent_ns, .. }) = self.requests.table.get(id)
        else {
            return Ok(());
        };
        batch.ops.iter().for_each(|op| self.calls.prefetch_call(op.call));
        if let Some((reply, writes)) = decode_last_writes(&message, batch) {
            let Some(batch) = self.finish_request(now, id, &reply, reply_bytes, writes.len()) else { return Ok(()) };
            for (op, write) in batch.ops.iter().zip(&writes) {
                self.complete_last_write(op, write, &message.body, reply.now_ms);
            }
            return Ok(());
        }
        let (reply, results) = decode(message, batch, store)?;
        let served = results.iter().flatten().count();
        if let Some(mut batch) = self.finish_request(now, id, &reply, reply_bytes, served) {
            self.on_results(now, &mut batch, (sent_ns, store), &reply, results);
        }
        Ok(())
    }

    /// Ends the request `id`, whose `reply` has a result for `served` operations. Returns its batch.
    fn finish_request(
        &mut self,
        now: Now,
        id: u64,
        reply: &Reply,
        reply_bytes: usize,
        served: usize,
    ) -> Option<Box<EventualBatch>> {
        let Request { kind, conn, store, sent_ns, .. } = self.requests.finish(self.conns, id)?;
        let RequestKind::Eventual(batch) = kind else { return None };
        let meta = ReplyMeta { header: reply.header, conn, from: Some(store), sent_ns };
        meta.record_latency(self.stats, now, batch.ops.len(), batch.queued_ns);
        if let Some(conn) = self.conns.table.get_mut(&conn) {
            let coalescer = if batch.is_write() { &mut conn.writes } else { &mut conn.reads };
            coalescer.measure(now.boot_ns, sent_ns, &reply.header, self.requests.count());
            if let Some(queue) = self.eventual.queues.get_mut(&batch.queue).filter(|_| served > 0)
                && queue.key_window.on_served(now.boot_ns, sent_ns, coalescer.idle_round_trip_ns(), served)
            {
                self.calls.on_slow_reply(now.boot_ns);
            }
        }
        self.map.observe_epoch(reply.header.epoch, conn);
        self.cancel_probe(conn);
        self.eventual.follow_clocks(self.conns, now, &meta, reply);
        self.eventual.release_batch(&batch);
        if let Some(bytes_per_key) = reply_bytes.checked_div(served) {
            if batch.may_be_declined {
                self.eventual.owners.on_fit_node(store.node);
                // The store has judged itself when the request arrived, which may be long ago.
                let confirm =
                    |conn: &mut Conn| conn.confirmed_until_ns = conn.confirmed_until_ns.max(sent_ns + IDLE_MAX_NS);
                self.conns.table.entry(conn).and_modify(confirm);
            }
            self.on_batch_served(now, &batch, store, reply, bytes_per_key);
            if batch.settings.kind == OpKind::Get {
                self.pool().record_read_reply(now, store, reply_bytes, served);
            }
        }
        Some(batch)
    }

    /// Takes the operations out of `batch`, and completes, fails or retries each.
    fn on_results(
        &mut self,
        now: Now,
        batch: &mut EventualBatch,
        (sent_ns, store): (u64, StoreId),
        reply: &Reply,
        results: Vec<Decoded>,
    ) {
        let is_partial = results.iter().any(|result| !matches!(result, Err(Status::Busy)));
        let is_prompt = now.boot_ns < sent_ns + silence_max_ns(self.config);
        let mut has_failed = false;
        for (mut op, result) in std::mem::take(&mut batch.ops).into_iter().zip(results) {
            match (&result, &op.update) {
                (Ok(_), Some(update)) => self.eventual.unanswered.on_acknowledged(update.subject, sent_ns),
                (Err(Status::Unknown), _) => self.eventual.remember_unanswered(now, batch, &mut op),
                _ => {}
            }
            match result {
                Ok(Served::Reply(result)) => self.complete(op, result),
                Ok(Served::LastWrite(write)) => {
                    let empty = Bytes::new();
                    let buffer = write.value.as_ref().unwrap_or(&empty);
                    self.complete_last_write(&op, &write.borrowed(), buffer, reply.now_ms);
                }
                // The reply was full. The request made progress, so the rest goes to the same owner at once.
                Err(Status::Busy) if is_partial => {
                    self.calls.record_attempt(op.call, 0, Cause::NotSent, false);
                    self.eventual_routes().route(op, batch.queue.1.clone());
                }
                // The request was not late, so the connection's clock was imprecise. The reply has corrected that.
                Err(Status::Expired) if is_prompt && !std::mem::replace(&mut op.has_expired, true) => {
                    self.calls.record_attempt(op.call, 0, Cause::Replied(Status::Expired), false);
                    self.eventual_routes().route(op, batch.queue.1.clone());
                }
                Err(Status::OverLimit) if self.map.request_epoch(reply.header.epoch) => {
                    has_failed |= self.retry(op, &batch.queue, store, Cause::Replied(Status::Busy))
                }
                Err(status) => has_failed |= self.retry(op, &batch.queue, store, Cause::Replied(status)),
            }
        }
        if matches!(reply.header.status, Status::Moved | Status::UnknownKeyspace | Status::BadQuorum) {
            self.map.refresh(Refresh::Urgent);
        }
        if has_failed {
            self.on_owner_failed(now, batch, (sent_ns, store), reply.header.status == Status::Busy);
        }
    }

    /// Handles a request that timed out or lost its connection.
    pub(in crate::session) fn fail_batch(
        &mut self,
        now: Now,
        batch: &mut EventualBatch,
        (sent_ns, store): (u64, StoreId),
        cause: Cause,
    ) {
        self.eventual.release_batch(batch);
        for mut op in std::mem::take(&mut batch.ops) {
            self.eventual.remember_unanswered(now, batch, &mut op);
            self.retry(op, &batch.queue, store, cause);
        }
        self.on_owner_failed(now, batch, (sent_ns, store), false);
    }

    fn complete(&mut self, op: QueuedOp, mut reply: Box<EventualReply>) {
        let (Some(map), Some((_, progress, call))) = (&self.map.current, self.calls.pending_eventual(op.call)) else {
            return;
        };
        if let Some(Object { resolve: Resolve::Siblings | Resolve::Set, clock, .. }) = &reply.object {
            reply.context = Context::new(map.cluster, call.keyspace, &call.key, clock.clone());
        }
        let scanned = reply.page.iter().flat_map(|page| &page.objects).map(|(_, object)| object);
        for winner in scanned.chain(&reply.object).filter(|it| it.resolve == Resolve::Lww).filter_map(Object::winner) {
            self.eventual.stamps.observe(winner.timestamp, reply.now_ms);
        }
        reply.attempts = progress.attempts;
        self.calls.complete(op.call, Completion::Eventual(Ok(reply)));
    }

    /// Completes a get with `write`, whose value is a part of `buffer`. Later updates get a higher timestamp.
    #[inline(always)]
    fn complete_last_write(&mut self, op: &QueuedOp, write: &LastWrite<&[u8]>, buffer: &Bytes, now_ms: u64) {
        self.eventual.stamps.observe(write.timestamp, now_ms);
        self.calls.complete_last_write(op.call, write, buffer, now_ms);
    }

    /// Queues an operation again after its attempt at `store` has ended with `cause`, or else fails it. Returns whether
    /// the cause lies with the owner, and not with the operation.
    fn retry(&mut self, mut op: QueuedOp, (shard, route): &(ShardId, Route), store: StoreId, cause: Cause) -> bool {
        let refusal = if let Cause::Replied(status) = cause { Some(status) } else { None };
        let kind = op.settings.kind;
        op.has_expired = false;
        op.declines = op.declines.saturating_add(u8::from(refusal == Some(Status::Starting)));
        self.map.current.iter().for_each(|map| op.tried.insert(map, *shard, store));
        let decision = refusal.map_or(Failover::NextOwner, failover);
        let maybe_applied = kind.is_write() && refusal.is_none_or(|status| status == Status::Unknown);
        self.calls.record_attempt(op.call, 0, cause, maybe_applied);
        let next_route = match (decision, route, refusal) {
            _ if maybe_applied && kind == OpKind::Increment => None,
            (Failover::GiveUp, ..) => None,
            // An inspection reports what the store says.
            (_, Route::Store(_), Some(status)) if status != Status::Busy => None,
            (_, Route::Except(tried, first), _) => Some(Route::Except([&tried[..], &[store]].concat(), *first)),
            (Failover::EachOwnerOnce, Route::Any, Some(status)) => Some(Route::Except(vec![store], status)),
            (Failover::EachOwnerOnce, Route::Others(read), Some(status)) => {
                Some(Route::Except([&[store], &read[..]].concat(), status))
            }
            (Failover::EachOwnerOnce, ..) => None,
            (Failover::NextOwner, ..) => Some(route.clone()),
        };
        match next_route {
            Some(route) => self.eventual_routes().route(op, route),
            None => self.calls.fail_with(op.call, 0, Error::Rejected),
        }
        decision == Failover::NextOwner
    }

    /// Ends the backoff of the batch's queue, and learns which nodes are cut off from the others.
    fn on_batch_served(
        &mut self,
        now: Now,
        batch: &EventualBatch,
        store: StoreId,
        reply: &Reply,
        bytes_per_key: usize,
    ) {
        let (shard, route) = &batch.queue;
        let owners = &mut self.eventual.owners;
        if let Some(queue) = self.eventual.queues.get_mut(&batch.queue) {
            queue.backoff(batch.settings.kind).failures = 0;
            if batch.settings.kind == OpKind::Get {
                queue.reply_bytes_per_key = bytes_per_key;
            }
        }
        // An owner that has left the shard may still count toward the quorum, but no coordinator can reach it.
        let listed = || self.map.current.as_ref()?.shard(*shard).map(|info| info.previous().count());
        let has_majority = || Some(2 * usize::from(reply.copies)) > listed();
        // A node that reaches a majority again must rank above those that have failed since.
        if reply.copies > 1 && has_majority() {
            owners.trust_node(store.node);
        }
        match route {
            // The client collects the quorum of a scan, so one copy is no sign of a partition.
            _ if batch.settings.kind == OpKind::Scan => {}
            Route::Any if reply.copies < reply.quorum && !has_majority() => owners.avoid_node(now, store.node),
            Route::Any => owners.on_success(*shard, store),
            // A refusal counts against its node only now, because all owners refuse if too many replicas are down.
            Route::Except(tried, Status::NoQuorum) => {
                tried.first().into_iter().for_each(|first| owners.avoid_node(now, first.node))
            }
            _ => {}
        }
    }

    /// Moves the shard on to its next owner. The queue backs off once all owners have been tried.
    fn on_owner_failed(&mut self, now: Now, batch: &EventualBatch, (sent_ns, store): (u64, StoreId), is_busy: bool) {
        let (shard, route) = &batch.queue;
        let failures = self.eventual.queues.get_mut(&batch.queue).map(|it| it.backoff(batch.settings.kind).failures);
        if !is_busy || batch.settings.kind != OpKind::Scan || failures >= Some(BUSY_SCANS_MAX) {
            self.eventual.owners.avoid_replica(now, *shard, store);
        }
        let Some(queue) = self.eventual.queues.get_mut(&batch.queue) else { return };
        let backoff = queue.backoff(batch.settings.kind);
        if sent_ns < backoff.failed_ns {
            return;
        }
        backoff.failures = backoff.failures.saturating_add(1);
        backoff.failed_ns = now.boot_ns;
        let listed = self.map.current.as_ref().and_then(|map| map.shard(*shard)).map_or(1, |info| info.replicas.len());
        let owners = if *route == Route::Any { listed as u32 } else { 1 };
        if let Some(rounds) = backoff.failures.checked_sub(owners) {
            // An owner with a hung disk cannot install the map that replaces it, so it never answers `Moved`.
            self.map.refresh(Refresh::Unreachable);
            let wait_ns = backoff_ns(rounds + 1, self.rng.next_u64());
            backoff.ready_ns = (now.boot_ns + wait_ns).max(self.retry_budget.take(now.boot_ns));
        }
    }
}
