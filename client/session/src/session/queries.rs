//! Queries: sends a scan page, a watch poll or a transaction to its shard, and retries it.
//!
//! Queries are not batched. They share the shard's presumed leader with its reads and writes, but each query has its
//! own backoff, and they have their own window on each connection. A watch poll spends its time waiting in the
//! store, so it counts in no window. The store limits the number of polls that it holds.
//! A scan page that a follower may serve goes to the same replica as the shard's reads of that level.

mod to_stores;
mod transactions;

use super::discovery::Refresh;
use super::handlers::{QueryHandler, QueryReplyHandler, SubmitHandler};
use super::requests::{ReplyMeta, Request, RequestKind};
use super::retry::{RetryDecision, backoff_ns, retry_decision};
use super::strong::routing::not_strong;
use crate::call::queued_key::Lane;
use crate::call::table::{CallTimes, Payload};
use crate::call::{CallId, Completion, KEY_OVERHEAD_BYTES, QueryReply};
use crate::conns::Conns;
use crate::conns::query_window::WINDOW_MAX;
use crate::error::{Cause, Error};
use bytes::Bytes;
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::{ReadLevel, StatusHeader};
use ringkv_wire::msg::query::{Query, QueryKind, QueryRequest};
use ringkv_wire::splitmix::SplitMix64;
use ringkv_wire::status::Status;
use std::collections::{BTreeMap, VecDeque};
use transactions::{OpenTransactions, PendingTransaction};

/// Interval at which a query that waits for a connection checks whether it may dial again.
const RECONNECT_CHECK_NS: u64 = 20_000_000;
/// The most queries of one such check. The others wait for later ones, so that an outage does not occupy the driver.
const CHECKED_QUERIES_MAX: usize = 1024;
/// The conditions and steps that a store with a tenth of a core gets through in 1 ms, without yielding.
const TRANSACTION_ITEMS_PER_MS: usize = 8;
/// Number of attempts after which a query fails if the store reports a block as unreadable.
const UNREADABLE_ATTEMPTS: u32 = 3;

#[derive(Debug)]
pub(crate) struct PendingQuery {
    call: CallId,
    query: Query,
    /// The stores that are left for a query that does not follow the map, the next one first.
    stores: Option<Vec<StoreId>>,
    level: ReadLevel,
    deadline_ns: u64,
    failures: u32,
    /// The attempts that have timed out.
    timeouts: u32,
    /// Backoff: the query is not sent before this time.
    ready_ns: u64,
    /// Set for a transaction. Each of its attempts chooses the shard and the payload of `query`.
    transaction: Option<Box<PendingTransaction>>,
}

impl PendingQuery {
    fn new(call: CallId, query: Query, level: ReadLevel, deadline_ns: u64) -> PendingQuery {
        PendingQuery {
            call,
            query,
            stores: None,
            level,
            deadline_ns,
            failures: 0,
            timeouts: 0,
            ready_ns: 0,
            transaction: None,
        }
    }

    /// Returns the longest time for which the store holds the query on purpose, ms.
    pub fn wait_ms(&self) -> u64 {
        self.query.kind.wait_ms()
    }

    /// Returns the time for which a slow store may work on the query without a report of progress, ms.
    pub fn work_ms(&self) -> u64 {
        self.transaction.as_ref().map_or(0, |own| own.item_count() / TRANSACTION_ITEMS_PER_MS) as u64
    }

    /// Returns the factor of the attempt timeout. One timeout points to a failed store, and more to a slow one, whose
    /// replies would otherwise always come too late.
    pub fn timeout_factor(&self) -> u64 {
        1 << self.timeouts.saturating_sub(1).min(3)
    }
}

/// The queries that are not in flight.
#[derive(Debug, Default)]
pub(super) struct Queries {
    /// The queries that the next poll tries to send.
    waiting: Vec<PendingQuery>,
    /// The queries that wait for a backoff or for a connection, by the time of their next try. During an outage there
    /// is one per shard and watch, which is too many to visit in each poll.
    delayed: BTreeMap<u64, Vec<PendingQuery>>,
    /// The time of the last check for connections that has queries.
    last_check_ns: u64,
    /// The queries that wait for one connect among very many, by its store.
    parked: BTreeMap<StoreId, Vec<PendingQuery>>,
    /// The queries that wait for room in the window of a store, which has others in flight.
    held: BTreeMap<StoreId, VecDeque<PendingQuery>>,
    transactions: OpenTransactions,
}

impl Queries {
    pub fn due_ns(&self) -> u64 {
        self.delayed.first_key_value().map_or(u64::MAX, |(&due_ns, _)| due_ns)
    }

    /// With `u64::MAX`, each poll tries the query again.
    fn wait(&mut self, pending: PendingQuery, until_ns: u64) {
        if until_ns == u64::MAX { &mut self.waiting } else { self.delayed.entry(until_ns).or_default() }.push(pending);
    }

    /// Delays a query without a connection. `awaited` is the store for whose connect it waits, if there is one.
    fn wait_for_connection(&mut self, pending: PendingQuery, now: Now, conns: &Conns, awaited: Option<StoreId>) {
        if let Some(store) = awaited.filter(|_| conns.has_queued_dials()) {
            return self.parked.entry(store).or_default().push(pending);
        }
        self.last_check_ns = self.last_check_ns.max(next_check_ns(now));
        if self.delayed.get(&self.last_check_ns).is_some_and(|queries| queries.len() >= CHECKED_QUERIES_MAX) {
            self.last_check_ns += RECONNECT_CHECK_NS;
        }
        self.wait(pending, self.last_check_ns);
    }

    /// Lets the next poll try the queries that wait for the connect to `store`.
    pub fn unpark(&mut self, store: StoreId) {
        self.waiting.extend(self.parked.remove(&store).into_iter().flatten());
    }

    /// Lets the next poll try up to `count` of the queries that wait for the window of `store`.
    fn release_held(&mut self, store: StoreId, count: usize) {
        if let Some(held) = self.held.get_mut(&store) {
            self.waiting.extend(held.drain(..count.min(held.len())));
        }
    }

    /// Lets the next poll try all queries.
    pub fn release_all(&mut self) {
        self.release(u64::MAX);
        self.waiting.extend(std::mem::take(&mut self.parked).into_values().flatten());
        self.waiting.extend(std::mem::take(&mut self.held).into_values().flatten());
        self.last_check_ns = 0;
    }

    /// Lets the next poll try the queries that wait for a connection, because one has opened or failed.
    pub fn on_connection_change(&mut self, now: Now) {
        self.waiting.extend(self.delayed.remove(&next_check_ns(now)).into_iter().flatten());
    }

    /// Lets the next poll try the queries that are delayed until `until_ns` at most.
    pub fn release(&mut self, until_ns: u64) {
        while let Some(entry) = self.delayed.first_entry().filter(|entry| *entry.key() <= until_ns) {
            self.waiting.extend(entry.remove());
        }
    }

    /// Returns whether the next poll has queries to try.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    fn retry(&mut self, rng: &mut SplitMix64, now: Now, mut pending: PendingQuery, is_immediate: bool) {
        pending.failures += 1;
        let ready_ns = now.boot_ns + if is_immediate { 0 } else { backoff_ns(pending.failures, rng.next_u64()) };
        self.wait(PendingQuery { ready_ns, ..pending }, ready_ns);
    }

    /// Retries a query that has been sent, and that therefore has a store.
    fn try_next_store(&mut self, rng: &mut SplitMix64, now: Now, mut pending: PendingQuery) {
        pending.stores.iter_mut().for_each(|stores| stores.rotate_left(1));
        self.retry(rng, now, pending, false);
    }
}

fn next_check_ns(now: Now) -> u64 {
    (now.boot_ns + 1).next_multiple_of(RECONNECT_CHECK_NS)
}

impl SubmitHandler<'_> {
    pub(super) fn submit_query(
        &mut self,
        query: Query,
        stores: Option<Vec<StoreId>>,
        level: ReadLevel,
        times: CallTimes,
    ) -> CallId {
        let results = Completion::Query(Err(Error::PLACEHOLDER));
        let bytes = query.payload.len() + KEY_OVERHEAD_BYTES;
        let call = self.calls.open(Payload::Other, results, bytes, times, self.map.initial_cause());
        self.calls.progress(call, 0).into_iter().for_each(|progress| progress.shard = query.shard);
        let level = if query.kind.needs_leader() && level.allows_stale() { ReadLevel::Linearizable } else { level };
        let pending = PendingQuery { stores, ..PendingQuery::new(call, query, level, times.deadline_ns) };
        match self.check_capacity(call, bytes) {
            Ok(()) => self.queries.waiting.push(pending),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }
}

impl QueryHandler<'_> {
    /// Sends the waiting queries, as far as connections, windows and backoffs allow.
    pub(super) fn send_queries(&mut self, now: Now) {
        for pending in std::mem::take(&mut self.queries.waiting) {
            if self.calls.progress(pending.call, 0).is_some() {
                self.send_query(now, pending);
            }
        }
    }

    fn send_query(&mut self, now: Now, mut pending: PendingQuery) {
        if let Some(own) = &pending.transaction {
            match own.coordinator(self.map) {
                Ok(shard) => pending.query.shard = shard,
                Err(error) => return self.calls.fail(pending.call, 0, error),
            }
        }
        let Some(map) = self.map.current.as_ref() else { return self.queries.wait(pending, u64::MAX) };
        let call = pending.call;
        let Query { shard, keyspace, .. } = &pending.query;
        let ready_ns = pending.ready_ns;
        // A renewal covers all keyspaces of a pin, so it outlasts the one that it names.
        let is_pin = pending.query.kind == QueryKind::Pin;
        if is_pin && pending.stores.is_some() {
            return self.send_to_stores(now, pending);
        }
        if !map.keyspaces.iter().any(|info| info.id == *keyspace && info.eventual.is_none()) {
            return self.calls.fail(call, 0, not_strong(self.map, *keyspace));
        }
        // Either of two rights allows a pin. The store decides.
        if !is_pin && let Err(error) = self.map.check_right(*keyspace, pending.query.kind.right()) {
            return self.calls.fail(call, 0, error);
        }
        if pending.stores.is_some() {
            return self.send_to_stores(now, pending);
        }
        let Some(s) = self.shards.serving(*shard) else {
            return self.on_shard_missing(now, pending);
        };
        let lane = Lane::of_read(pending.level);
        let ready_ns = if lane.is_stale() { ready_ns.max(self.shards[s].key_queue(lane).ready_ns) } else { ready_ns };
        if ready_ns > now.boot_ns {
            return self.queries.wait(pending, ready_ns);
        }
        let Some(key) = self.targets().pick_primary(now, s, lane) else {
            let awaited = self.shards[s].awaited_store(self.conns).filter(|_| !lane.is_stale());
            return self.queries.wait_for_connection(pending, now, self.conns, awaited);
        };
        let Some(conn) = self.conns.table.get(&key) else { return self.queries.wait(pending, u64::MAX) };
        if pending.wait_ms() == 0 {
            if !conn.query_window.has_room(now.boot_ns, pending.deadline_ns) {
                return self.queries.held.entry(conn.store.unwrap_or_default()).or_default().push_back(pending);
            }
            // Eventual requests count toward the store's limit too.
            if conn.queries >= WINDOW_MAX {
                return self.queries.wait(pending, u64::MAX);
            }
        }
        if lane.is_stale() {
            self.shards[s].stale_reads(lane).on_sent();
        }
        let mut query = pending.query.clone();
        if let Some(own) = &mut pending.transaction {
            query.payload = self.encode_transaction(now, s, call, own);
        }
        let shard = &self.shards[s];
        let attempt = self.calls.progress(call, 0).map_or(0, |progress| {
            progress.shard = shard.id;
            progress.begin_attempt(shard.target_of(lane))
        });
        self.stats.retries += u64::from(attempt > 0);
        // The search for the leader must not spend the wait of a long poll on each silent replica.
        if attempt > 0 && pending.wait_ms() > 0 {
            self.requests.probe(self.config, self.conns, now, key, self.map.epoch());
        }
        let header = shard.header(self.map.epoch(), self.config.remaining_ms(now, pending.deadline_ns), attempt);
        let mut body = std::mem::take(&mut self.requests.scratch);
        body.clear();
        let (level, min_index) = shard.seen_index.constrain(now, pending.level);
        QueryRequest { header, level, min_index, query }.encode(&mut body);
        let request = Request::new(key, now, RequestKind::Query(Some(s), Box::new(pending)));
        self.requests.send(self.config, self.conns, now, request, Kind::Query, &body);
        if body.capacity() <= ringkv_wire::limits::FRAME_BYTES_MAX {
            self.requests.scratch = body;
        }
    }

    /// Handles a query for a shard that does not serve according to the session's map.
    fn on_shard_missing(&mut self, now: Now, pending: PendingQuery) {
        let (Some(map), call, shard) = (self.map.current.clone(), pending.call, pending.query.shard) else { return };
        let is_valid = shard.is_valid(map.shard_bits(shard)) && map.pool(shard.pool()).is_some();
        if is_valid && map.has_split(shard) {
            let header = StatusHeader { shard, epoch: map.epoch, ..StatusHeader::new(Status::Moved) };
            let reply = QueryReply { header, payload: Bytes::new(), received_ns: now.boot_ns };
            return self.calls.complete(call, Completion::Query(Ok(Box::new(reply))));
        }
        self.calls.record_attempt(call, 0, Cause::Replied(Status::Moved), false);
        if !is_valid || map.parent_of(shard).is_none() {
            return self.calls.fail_with(call, 0, Error::Rejected);
        }
        // A token or a cursor names a child that is newer than the map.
        self.map.refresh(Refresh::Urgent);
        self.queries.retry(self.rng, now, pending, false);
    }

    /// Retries a query whose request timed out or lost its connection, at the shard's next replica.
    pub(super) fn fail_query(
        &mut self,
        now: Now,
        s: Option<usize>,
        mut pending: PendingQuery,
        (sent_ns, store): (u64, StoreId),
        cause: Cause,
    ) {
        self.queries.release_held(store, usize::MAX);
        pending.timeouts += u32::from(cause == Cause::TimedOut);
        pending.transaction.iter_mut().for_each(|own| own.maybe_applied = true);
        self.calls.record_attempt(pending.call, 0, cause, pending.transaction.is_some());
        let Some(s) = s else { return self.queries.try_next_store(self.rng, now, pending) };
        let shard = &mut self.shards[s];
        let lane = Lane::of_read(pending.level);
        if lane.is_stale() {
            shard.stale_reads(lane).avoid(now, store);
        } else if sent_ns >= shard.changed_ns {
            shard.on_request_lost(store, sent_ns);
            shard.changed_ns = now.boot_ns;
        }
        self.queries.retry(self.rng, now, pending, false);
    }
}

impl QueryReplyHandler<'_> {
    /// Completes, fails or retries the query of request `id`.
    pub(super) fn on_query_reply(&mut self, now: Now, id: u64, meta: &ReplyMeta, payload: Bytes) {
        let Some(RequestKind::Query(s, mut pending)) = self.requests.finish(self.conns, id).map(|request| request.kind)
        else {
            return;
        };
        if let Some(conn) = self.conns.table.get_mut(&meta.conn) {
            conn.query_window.on_reply(now.boot_ns);
            // The reply frees one place, and may add one. A window at its minimum may get no further reply.
            let count = if conn.query_window.is_nearly_empty() { usize::MAX } else { 2 };
            self.queries.release_held(conn.store.unwrap_or_default(), count);
        }
        let call = pending.call;
        let header = meta.header;
        let lane = Lane::of_read(pending.level);
        match s {
            Some(s) => self.shards.apply_reply_header(self.map, self.stats, now, s, lane, meta),
            None => _ = self.map.observe_epoch(header.epoch, meta.conn),
        }
        if header.status == Status::Ok {
            if let Some(own) = &pending.transaction {
                return self.complete_transaction(now, call, own, payload);
            }
            let reply = QueryReply { header, payload, received_ns: now.boot_ns };
            return self.calls.complete(call, Completion::Query(Ok(Box::new(reply))));
        }
        let decision = match &mut pending.transaction {
            Some(own) => self.on_transaction_refused(now, (call, own), &header),
            None => retry_decision(header.status),
        };
        self.calls.record_attempt(call, 0, Cause::Replied(header.status), header.status == Status::Unknown);
        let Some(s) = s else { return self.on_store_refusal(now, *pending, header.status) };
        let exhausted = header.status == Status::Unreadable && pending.failures + 1 >= UNREADABLE_ATTEMPTS;
        if exhausted || decision == RetryDecision::GiveUp {
            return self.calls.fail_with(call, 0, Error::Rejected);
        }
        if lane.is_stale() {
            self.retries().on_stale_read_refused(now, s, lane, decision, meta);
            // The lane has its own backoff, for the case that all replicas refuse.
            return self.queries.retry(self.rng, now, *pending, true);
        }
        let mut has_hint = false;
        if decision >= RetryDecision::RefreshMap {
            let shard = &mut self.shards[s];
            let hint = header.leader.filter(|&leader| Some(leader) != meta.from && shard.replicas.contains(&leader));
            has_hint = hint.is_some();
            if meta.from == Some(shard.target) {
                shard.redirect(shard.target, hint);
            }
            if decision == RetryDecision::RefreshMap || (!has_hint && header.epoch > self.map.epoch()) {
                self.map.refresh(Refresh::Urgent);
            }
        }
        let is_immediate = has_hint && pending.failures == 0;
        self.queries.retry(self.rng, now, *pending, is_immediate);
    }
}
