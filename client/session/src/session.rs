//! The [`Session`] state machine and its driver interface.
//!
//! The session's state is divided into *parts*, and each part has the methods that concern it:
//!
//! - `CallTable`: the pending calls and their results.
//! - `MapState` and `Member`: the cluster map with its refresh, and what the sessions of a group share.
//! - `Conns` and `Requests`: the connections with their output, and the requests in flight on them.
//! - `Shards`, `Queries`, `Eventual`, `LargeWrites` and `StatusCalls`: what waits to be sent, by the kind of call.
//!
//! Work that needs several parts belongs to a *handler*, a short-lived struct that borrows only those parts. `handlers`
//! lists what each may change, and who may call it. `Session` itself has only the public API and the dispatch of calls,
//! replies and timers. New state belongs in a part, and new work in a handler.
//!
//! From the bottom up, the modules are:
//!
//! - `retry`: the retry policy.
//! - `requests` and `pool`: track the requests in flight, and open and close connections.
//! - `strong`: routes, batches and retries the reads and writes of strong keyspaces.
//! - `queries`: carries scan pages, watch polls and transactions.
//! - `eventual`: carries the calls to eventual keyspaces.
//! - `status`: carries status calls.
//! - `writes` and `submit`: check new calls, and admit them to the queues.
//! - `overload`: sheds hopeless calls, and reports refusals to a store.
//! - `failures`: handles timeouts and lost connections.
//! - `discovery`: fetches the cluster map, and switches the other parts to it.

mod discovery;
pub(crate) mod eventual;
mod failures;
mod handlers;
mod overload;
mod pool;
mod queries;
mod requests;
mod retry;
mod status;
mod strong;
mod submit;
mod writes;

use crate::call::get::{GetCall, GetMode};
use crate::call::multi_get::MultiGetResults;
use crate::call::table::{CallTable, CallTimes, Payload};
use crate::call::{Call, CallId, Command, Completion};
use crate::config::SessionConfig;
use crate::conns::{Conn, ConnKey, Conns};
use crate::error::{Cause, ConnectionError, Error};
use crate::group::{Member, SessionGroup};
use crate::stats::SessionStats;
use crate::stats::calls::CallKind;
use crate::stats::queue_depths::QueueDepths;
use bytes::Bytes;
use discovery::{MapState, Refresh};
use eventual::Eventual;
use queries::Queries;
use requests::{ReplyMeta, RequestKind, Requests};
use retry::RetryBudget;
use ringkv_wire::address::Address;
use ringkv_wire::codec::{Reader, WireError};
use ringkv_wire::entry::OpKind;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{NodeId, Now};
use ringkv_wire::limits;
use ringkv_wire::msg::client::{ReadLevel, StatusHeader, decode_read_reply};
use ringkv_wire::msg::query::QueryReply;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::splitmix::SplitMix64;
use ringkv_wire::transaction::Transaction;
use status::StatusCalls;
use std::iter::repeat_with;
use std::sync::Arc;
use strong::Shards;
use writes::large::LargeWrites;

/// Minimum interval between purges of the queued keys of cancelled or expired calls.
const PURGE_INTERVAL_NS: u64 = 100_000_000;
/// Upper bound on the configured attempt timeout. A larger value means "no timeout", and could overflow.
const ATTEMPT_MAX_MS: u64 = 3_600_000;
/// Upper bound on the configured number of connections per store.
const CONNECTIONS_MAX: usize = 16;

/// The output of [`Session::poll`]. The driver carries out the lists in field order and empties them.
#[derive(Debug, Default)]
pub struct Actions {
    /// Connections to open. Resolve the address, connect, send the [`Hello`] and wait for the peer's `Hello`. Then call
    /// [`Session::opened`], or [`Session::closed`] on failure.
    pub connect: Vec<(ConnKey, Address, Hello)>,
    /// Bytes to send, in order, on open connections.
    pub send: Vec<(ConnKey, Bytes)>,
    /// Connections to close or to stop connecting. The session has already removed them and needs no report.
    pub close: Vec<ConnKey>,
    /// Completed calls and their results.
    pub done: Vec<(CallId, Completion)>,
    /// The nodes to which a connection has failed since the last poll, for the log. Each poll replaces this list.
    pub failed: Vec<(NodeId, Address, ConnectionError)>,
}

/// One client's session with a cluster. See the [crate documentation](crate) for how to drive it.
pub struct Session {
    config: SessionConfig,
    calls: CallTable,
    map: MapState,
    member: Member,
    conns: Conns,
    requests: Requests,
    shards: Shards,
    status_calls: StatusCalls,
    queries: Queries,
    eventual: Eventual,
    large_writes: LargeWrites,
    /// True if the queues may hold keys of cancelled or expired calls.
    needs_purge: bool,
    next_purge_ns: u64,
    retry_budget: RetryBudget,
    /// Seeded by the driver, so that simulations are deterministic.
    rng: SplitMix64,
    stats: SessionStats,
}

impl Session {
    /// Creates a session without a cluster map. Its first poll connects to the seeds.
    ///
    /// `random` selects the first seed to try and initializes the session's random number generator.
    pub fn new(config: SessionConfig, now: Now, random: u64) -> Session {
        let attempt_timeout_ms = config.attempt_timeout_ms.min(ATTEMPT_MAX_MS);
        let window_requests = config.window_requests.clamp(1, 64);
        let connections = config.connections.min(CONNECTIONS_MAX);
        let config = SessionConfig { attempt_timeout_ms, window_requests, connections, ..config };
        Session {
            calls: CallTable::new(config.is_patient),
            map: MapState::new(now, random),
            member: Member::default(),
            conns: Conns::new(attempt_timeout_ms * 1_000_000),
            requests: Requests::new(),
            shards: Shards::new(config.rack.clone()),
            status_calls: StatusCalls::default(),
            queries: Queries::default(),
            eventual: Eventual::default(),
            large_writes: LargeWrites::default(),
            needs_purge: false,
            next_purge_ns: 0,
            retry_budget: RetryBudget::new(config.retries_per_s),
            rng: SplitMix64(random),
            stats: SessionStats::default(),
            config,
        }
    }

    /// Returns the group that further sessions of the same client [join](Session::join).
    pub fn group(&self) -> Arc<SessionGroup> {
        self.member.group.clone()
    }

    /// Adds a new session to `group`. It connects only when a call needs it, and closes all connections that are idle.
    ///
    /// The writes of different sessions have no order.
    pub fn join(&mut self, now: Now, group: Arc<SessionGroup>) {
        self.member.group = group;
        self.member.has_joined = true;
        self.follow_group(now);
    }

    /// Switches to the map of the session's group, if that is newer. The driver of a session that shares its group must
    /// call this after it has taken new calls, and before it submits them.
    #[inline]
    pub fn follow_group(&mut self, now: Now) {
        if let Some(map) = self.member.map_after(self.map.epoch()) {
            self.maps().adopt_group_map(now, map);
        }
    }

    /// Returns the cluster map, or `None` until a seed has provided one.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.current.as_ref()
    }

    /// Returns a snapshot of the session's statistics. It takes as long as [`Session::queue_depths`].
    pub fn stats(&self) -> SessionStats {
        let calls = self.calls.stats;
        let queues = self.queue_depths();
        SessionStats { calls, queues, unknown: self.calls.unknown_outcomes(), ..self.stats }
    }

    /// Returns the current queue depths. Takes time linear in the number of calls, shards and connections.
    pub fn queue_depths(&self) -> QueueDepths {
        let (calls, waiting_keys) = self.calls.pending_counts();
        let max_over_conns = |of: fn(&Conn) -> usize| self.conns.table.values().map(of).max().unwrap_or(0);
        QueueDepths {
            calls,
            bytes: self.calls.pending_bytes().iter().sum(),
            waiting_keys,
            queued_keys: self.shards.queued_keys() + self.eventual.queued_ops() + self.large_writes.waiting_count(),
            conns: self.conns.table.len(),
            requests: max_over_conns(|conn| conn.requests),
            request_bytes: max_over_conns(|conn| conn.bytes),
        }
    }

    /// Queues a call and returns its ID. Nothing is sent until the next [`Session::poll`].
    ///
    /// Keys that violate a limit fail immediately and individually. Even if all keys fail, the completion is delivered
    /// by the next poll.
    pub fn submit(&mut self, now: Now, call: Call) -> CallId {
        let mut times = CallTimes::new(now.boot_ns, self.config.timeout_ms(&call), CallKind::of(&call.command));
        times.admission = call.admission;
        times.omits_values = call.omits_values;
        if let Some(expiry_ns) = call.expiry_ns {
            times.deadline_ns = times.deadline_ns.min(expiry_ns.get());
            times.expires = true;
        }
        let level = self.read_level(call.level);
        match call.command {
            Command::Get { keyspace, key } => self.submissions().submit_get(keyspace, key.into(), level, times),
            Command::GetMany { keyspace, keys } => {
                let results = MultiGetResults::new(keys.len()).with_limit(call.max_result_bytes);
                self.submissions().submit_read(keyspace, keys, Completion::GetMany(results), level, times)
            }
            Command::Put { keyspace, key, value } => {
                let ops = [writes::put(keyspace, key, value, call.ttl_ms)];
                self.submissions().submit_writes(Completion::Write(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::PutMany { keyspace, pairs } => {
                let results = repeat_with(|| Err(Error::PLACEHOLDER)).take(pairs.len()).collect();
                let ops = pairs.into_iter().map(|(key, value)| writes::put(keyspace, key, value, call.ttl_ms));
                self.submissions().submit_writes(Completion::WriteMany(results), ops, times)
            }
            Command::Delete { keyspace, key } => {
                let ops = [writes::plain(keyspace, OpKind::Delete, key, Bytes::new())];
                self.submissions().submit_writes(Completion::Write(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::Atomic { keyspace, command } => {
                if command.keys().count() > limits::OPERATIONS_MAX {
                    let transaction = Transaction { commands: vec![(keyspace, command)], ranges: Vec::new() };
                    return self.submissions().submit_transaction(transaction, call.ttl_ms, times);
                }
                let ops = [writes::atomic(keyspace, command, call.ttl_ms)];
                self.submissions().submit_writes(Completion::Atomic(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::Transaction(transaction) => {
                self.submissions().submit_transaction(*transaction, call.ttl_ms, times)
            }
            Command::Eventual(request) => self.submissions().submit_eventual(request, times),
            Command::Query(query) => self.submissions().submit_query(query, None, level, times),
            Command::StoreQuery(call) => {
                self.submissions().submit_query(call.query, Some(call.stores), ReadLevel::Any, times)
            }
            Command::Map => match self.calls.overload.admit_ahead(now.boot_ns, &times) {
                Ok(()) => self.map.submit_call(&mut self.calls, 0, 0, times),
                Err(error) => {
                    let pending = Completion::Map(Err(Error::PLACEHOLDER));
                    let id = self.calls.open(Payload::Other, pending, 0, times, Cause::NotSent);
                    self.calls.complete(id, Completion::Map(Err(error)));
                    id
                }
            },
            Command::RefreshMap { min_epoch } => {
                let request = self.map.refresh_for_call();
                self.map.submit_call(&mut self.calls, request, min_epoch, times)
            }
            Command::Sleep => {
                self.calls.open(Payload::Other, Completion::Map(Err(Error::PLACEHOLDER)), 0, times, Cause::NotSent)
            }
            Command::Stats => {
                // The snapshot comes first, so that it does not count this call as pending.
                let stats = Box::new(self.stats());
                let pending = Completion::Stats(Err(Error::PLACEHOLDER));
                let id = self.calls.open(Payload::Other, pending, 0, times, self.map.initial_cause());
                self.calls.complete(id, Completion::Stats(Ok(stats)));
                id
            }
            Command::Status { store, request } => self.status().submit(store, request, times),
        }
    }

    /// Like [`Session::submit`] with a [`Command::Get`], but cheaper.
    pub fn submit_get(&mut self, now: Now, get: GetCall) -> CallId {
        let timeout_ms = get.timeout_ms.unwrap_or(self.config.call_timeout_ms);
        let times = CallTimes::new(now.boot_ns, timeout_ms, Some(CallKind::Get));
        match get.mode {
            GetMode::Strong(level) => {
                let level = self.read_level(level);
                self.submissions().submit_get(get.keyspace, get.key, level, times)
            }
            GetMode::LastWrite { quorum } => {
                let times = CallTimes { kind: Some(CallKind::EventualRead), ..times };
                self.submissions().submit_last_write(get.keyspace, get.key, quorum, times)
            }
        }
    }

    #[inline]
    fn read_level(&self, wanted: Option<ReadLevel>) -> ReadLevel {
        let level = wanted.unwrap_or(self.config.read_level);
        if level.allows_stale() { level.normalized() } else { level }
    }

    /// Cancels a call. It produces no completion and is not retried, but writes already sent may still be applied.
    pub fn cancel(&mut self, call: CallId) {
        self.calls.cancel(call);
        self.needs_purge = true;
    }

    /// Fails all pending calls with [`Error::Closed`].
    ///
    /// The outcome is unknown for writes that were sent and not definitely rejected. All other keys are not applied.
    pub fn close(&mut self) {
        for call in self.calls.all() {
            self.calls.abort(call, |failure| Error::Closed { outcome: failure.outcome });
        }
    }

    /// Reports that a connection is established and that the peer replied with `hello`.
    ///
    /// The session closes the connection if the peer rejected the handshake, has an incompatible protocol version, is
    /// not the requested store, or belongs to another cluster. There, the same IDs would refer to different stores.
    pub fn opened(&mut self, now: Now, key: ConnKey, hello: &Hello) {
        let Some(status) = self.pool().handshake_status(key, hello) else { return };
        if status != HandshakeStatus::Accepted {
            if hello.status == HandshakeStatus::WrongStore {
                self.map.refresh(Refresh::Urgent);
            }
            self.conns.record_error(&mut self.calls, key, ConnectionError::Rejected(status));
            self.failures().close_conn(now, key, Cause::Disconnected);
            if status.is_denial() {
                self.fail_unauthenticated(status);
            }
            return;
        }
        self.queries.on_connection_change(now);
        self.shards.doubts_wall_clock |= strong::contradicts_wall_clock(now, hello.time_ms);
        self.pool().on_accepted(now, key, hello);
    }

    /// Reports that a connection was lost or could not be established, for an unknown reason.
    pub fn closed(&mut self, now: Now, key: ConnKey) {
        self.failed(now, key, ConnectionError::Io("the connection was closed".into()));
    }

    /// Like [`Session::closed`], with the reason. The calls that fail for lack of the connection report it.
    pub fn failed(&mut self, now: Now, key: ConnKey, error: ConnectionError) {
        self.queries.on_connection_change(now);
        self.calls.now_ns = now.boot_ns;
        self.conns.record_error(&mut self.calls, key, error);
        self.failures().on_conn_lost(now, key, Cause::Disconnected);
    }

    /// Processes bytes received on a connection. A protocol violation closes the connection.
    pub fn received(&mut self, now: Now, key: ConnKey, bytes: Bytes) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        conn.last_received_ns = now.boot_ns;
        conn.received_bytes += bytes.len() as u64;
        self.calls.now_ns = now.boot_ns;
        conn.decoder.feed_shared(bytes);
        while let Some(conn) = self.conns.table.get_mut(&key) {
            let message = conn.decoder.next();
            let result = match message {
                Ok(None) => return,
                Ok(Some(message)) => self.on_reply(now, key, message),
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                let error = match error {
                    WireError::UnsupportedVersion { .. } => ConnectionError::Unusable(error.to_string().into()),
                    _ => ConnectionError::Io(format!("invalid reply: {error}").into()),
                };
                self.conns.record_error(&mut self.calls, key, error);
                self.failures().close_conn(now, key, Cause::Disconnected);
            }
        }
    }

    /// Handles expired timers, builds requests from the queued keys, and appends the resulting actions to `out`.
    ///
    /// `random` must be fresh random bits.
    pub fn poll(&mut self, now: Now, random: u64, out: &mut Actions) {
        self.poll_requests(now, random, out);
        self.calls.drain_completions(&mut out.done);
    }

    /// Like [`Session::poll`], but of very many gets, completes only enough for their callers to fill one request.
    ///
    /// Returns whether results are left. The driver should then let the callers run, and poll again without waiting.
    pub fn poll_paced(&mut self, now: Now, random: u64, out: &mut Actions) -> bool {
        self.poll_requests(now, random, out);
        let deferred = self.calls.gets().excess_results(0);
        self.calls.drain_early_completions(deferred, &mut out.done);
        deferred > 0
    }

    fn poll_requests(&mut self, now: Now, random: u64, out: &mut Actions) {
        self.rng.add_entropy(random);
        self.calls.now_ns = now.boot_ns;
        self.needs_purge |= self.calls.expire(now.boot_ns);
        if self.calls.overload.is_watching() {
            self.control_overload(now);
        }
        if self.needs_purge && now.boot_ns >= self.next_purge_ns {
            self.purge_abandoned_keys();
            self.needs_purge = false;
            self.next_purge_ns = now.boot_ns + PURGE_INTERVAL_NS;
        }
        // Most polls have work for few handlers. The conditions save the cost of creating the others.
        if self.requests.due_ns() <= now.boot_ns {
            self.failures().expire_attempts(now);
        }
        if self.conns.expired_connect(now).is_some() {
            self.failures().expire_connects(now);
        }
        self.conns.mark_overdue(now.boot_ns);
        self.conns.expire_dial_limit(now);
        self.conns.shrink_pool(now);
        if self.map.due_ns() <= now.boot_ns {
            self.refresh().request_map(now);
        }
        if self.conns.has_queued_dials() {
            self.pool().dial_queued(now);
        }
        while let Some(store) = self.conns.changed.pop() {
            self.shards.unpark(store);
            self.queries.unpark(store);
        }
        if !self.status_calls.is_empty() {
            self.status().send_waiting(now);
        }
        if !self.large_writes.is_empty() {
            self.admission().admit_large_writes(now.boot_ns);
        }
        if self.shards.locked.due_ns() <= now.boot_ns {
            self.routes().release_locked_keys();
        }
        self.batches().send_queued(now);
        self.queries.release(now.boot_ns);
        if self.queries.has_waiting() {
            self.queries().send_queries(now);
        }
        if !self.eventual.is_idle() {
            self.eventual_batches().send_queued(now);
        }
        if !self.conns.with_output.is_empty() {
            self.eventual_batches().probe_for_short_calls(now);
        }
        if self.calls.overload.unreported > 0 {
            self.report_refusals(now);
        }
        self.conns.close_idle(&self.member, now);
        self.conns.drain_actions(out);
        self.member.report(self.calls.pending_bytes());
    }

    /// Appends completed calls to `done` without sending anything. The driver has `new_calls` still to submit.
    ///
    /// A driver can use this to wake callers before it polls, so that their next calls join the same batch. Of many
    /// gets, some are left for that poll, so that their callers run while the stores work.
    pub fn drain_completions(&mut self, new_calls: usize, done: &mut Vec<(CallId, Completion)>) {
        let deferred = self.calls.gets().results_to_defer(new_calls);
        self.calls.drain_early_completions(deferred, done);
    }

    /// Returns the boot time (ns) by which [`Session::poll`] must be called if no input arrives, or `u64::MAX`.
    pub fn next_deadline_ns(&self) -> u64 {
        [
            self.requests.due_ns(),
            self.queries.due_ns(),
            self.eventual.due_ns(),
            self.large_writes.due_ns.unwrap_or(u64::MAX),
            self.calls.next_deadline_ns(),
            self.conns.next_deadline_ns(),
            self.map.due_ns(),
            self.shards.due_ns(),
            self.status_calls.due_ns(&self.conns),
        ]
        .into_iter()
        .min()
        .unwrap_or(u64::MAX)
    }

    /// Handles one message from a store. On an error, the caller closes the connection.
    fn on_reply(&mut self, now: Now, key: ConnKey, message: Message) -> Result<(), WireError> {
        let Some(conn) = self.conns.table.get_mut(&key) else { return Ok(()) };
        if message.kind == Kind::Progress {
            conn.on_progress(now.boot_ns, message.id);
            self.calls.overload.on_busy(now.boot_ns, message.id);
            return Ok(());
        }
        // A late reply to a request that already timed out is not an error. That to a withdrawn probe is normal.
        let Some(request) = self.requests.table.get(message.id) else {
            if message.kind != Kind::MapReply {
                self.stats.late_replies += 1;
                // With a short attempt timeout, the reply to each retry would be late too.
                conn.timeout_ns = conn.timeout_ns.max(failures::PATIENT_SILENCE_NS);
            }
            return Ok(());
        };
        let unexpected = WireError::InvalidValue { what: "reply kind", got: message.kind as u64 };
        if request.conn != key {
            return Err(unexpected);
        }
        let sent_ns = request.sent_ns;
        let from = conn.store;
        conn.has_replied = true;
        // A far quicker reply shows that the cause of a slow handshake or of a late reply has passed.
        if now.boot_ns.saturating_sub(sent_ns) < conn.timeout_ns / 16 {
            conn.timeout_ns = 0;
        }
        let meta = |header| ReplyMeta { header, conn: key, from, sent_ns };
        match (&request.kind, message.kind) {
            (RequestKind::Write(_), Kind::WriteReply) => self.replies().on_write_message(now, meta, message)?,
            (RequestKind::Read(_), Kind::ReadReply) => self.replies().on_read_message(now, from, meta, message)?,
            (RequestKind::Read(_) | RequestKind::Write(_), Kind::Refused) => {
                let (header, results) = decode_read_reply(message.body)?.swap_remove(0);
                self.replies().on_refused(now, message.id, &meta(header), &results)?;
            }
            (RequestKind::Query(..), Kind::QueryReply | Kind::Refused) => {
                let QueryReply { header, payload } = QueryReply::decode(message.body)?;
                self.query_replies().on_query_reply(now, message.id, &meta(header), payload);
            }
            (RequestKind::Eventual(_), Kind::EventualReply | Kind::Refused) => {
                self.eventual_replies().on_reply(now, message)?
            }
            (RequestKind::Probe, Kind::MapReply | Kind::Refused) => {
                let (header, _) = StatusHeader::decode(&mut Reader::new(message.body))?;
                if let Some(probe) = self.requests.finish(&mut self.conns, message.id) {
                    self.eventual.on_probe_end(&mut self.conns, now, &probe, Ok(header));
                }
            }
            (RequestKind::Map, Kind::MapReply | Kind::Refused) => self.maps().on_map_message(now, key, message)?,
            (RequestKind::Status(_, call, _), Kind::StatusReply | Kind::Refused) => {
                let call = *call;
                self.status().on_reply(message.id, call, message.body)?;
            }
            _ => return Err(unexpected),
        }
        Ok(())
    }

    /// Drops the queued keys of cancelled and expired calls.
    fn purge_abandoned_keys(&mut self) {
        self.eventual.purge(&mut self.calls);
        self.large_writes.purge(&mut self.calls);
        self.map.purge(&mut self.calls);
        self.shards.purge(&mut self.calls);
    }

    /// Fails all pending calls, because every store would refuse the credential as one has just done.
    fn fail_unauthenticated(&mut self, reason: HandshakeStatus) {
        for call in self.calls.all() {
            self.calls.abort(call, |failure| Error::Unauthenticated { reason, outcome: failure.outcome });
        }
        self.needs_purge = true;
    }
}

#[inline]
fn check_key(key: &[u8]) -> Result<(), Error> {
    let fits = (1..=limits::KEY_BYTES_MAX).contains(&key.len());
    if fits { Ok(()) } else { Err(Error::KeySize { bytes: key.len() }) }
}
