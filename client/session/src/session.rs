//! The [`Session`] state machine and its driver interface.
//!
//! The submodules implement its parts: `discovery` fetches the cluster map, `pool` manages connections, `routing`
//! queues keys at their shards, `requests` turns queued keys into requests, and `replies` handles replies and failures.
//! `stale_reads` chooses replicas for the reads that a follower may serve.
//! `writes` turns write calls into operations, and `queries` carries scan pages, watch polls and transactions.
//! `locked` delays the keys that a transaction has locked.
//! `eventual` carries the calls to eventual keyspaces.

mod discovery;
pub(crate) mod eventual;
mod locked;
mod pool;
mod queries;
mod replies;
mod requests;
mod retry;
mod routing;
mod sequence;
mod stale_reads;
mod writes;

use crate::call::keys::Keys;
use crate::call::multi_get::MultiGetResults;
use crate::call::queued_key::QueuedKey;
use crate::call::table::{CallTable, CallTimes, Payload};
use crate::call::{Call, CallId, Command, Completion, KEY_OVERHEAD_BYTES, SMALL_BYTES_MAX};
use crate::config::SessionConfig;
use crate::conns::{CONNECT_FACTOR_MAX, ConnKey, Conns};
use crate::error::{Cause, ConnectionError, Error};
use crate::group::{Member, SessionGroup};
use crate::session::retry::RetryBudget;
use crate::slab::Slab;
use crate::stats::SessionStats;
use crate::stats::calls::CallKind;
use bytes::Bytes;
use discovery::{MapCall, MapState, Refresh};
use eventual::Eventual;
use locked::LockedKeys;
use queries::Queries;
use requests::{Request, ShardState};
use ringkv_wire::address::Address;
use ringkv_wire::entry::OpKind;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::ring::topology::{ClusterMap, ShardLocator};
use ringkv_wire::splitmix::SplitMix64;
use ringkv_wire::transaction::Transaction;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_with;
use std::sync::Arc;
use writes::large::LargeWrites;

/// Minimum interval between purges of the queued keys of cancelled or expired calls.
const PURGE_INTERVAL_NS: u64 = 100_000_000;
/// Upper bound on the configured attempt timeout. A larger value means "no timeout", and could overflow.
const ATTEMPT_MAX_MS: u64 = 3_600_000;
/// Upper bound on the configured number of connections per store.
const CONNECTIONS_MAX: usize = 16;
/// A connection keeps an output buffer of up to this size between polls.
const OUTPUT_RETAINED_BYTES: usize = 16 << 10;
/// The memory limit of large calls, as a multiple of that of small calls.
const LARGE_LIMIT_FACTOR: usize = 4;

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
}

/// One client's session with a cluster. See the [crate documentation](crate) for how to drive it.
pub struct Session {
    config: SessionConfig,
    calls: CallTable,
    map: MapState,
    member: Member,
    conns: Conns,
    requests: Slab<Request>,
    /// Attempt timeouts as (deadline in ns, request ID), earliest first.
    timeouts: BTreeSet<(u64, u64)>,
    /// Every shard that any map has listed. An index stays valid across maps, unlike a position in the map's list. A
    /// removed shard keeps its sequence numbers, so they never repeat if a later pool has the same ID.
    shards: Vec<ShardState>,
    shard_of_id: BTreeMap<ShardId, usize>,
    /// Maps an index in the cluster map's shard list to an index in `shards`.
    shard_slots: Vec<usize>,
    finder: ShardLocator,
    /// Indexes of the shards that have queued keys.
    active_shards: Vec<usize>,
    /// Connections for which the current poll is assembling a request, each with `true` for a write.
    batch_conns: Vec<(ConnKey, bool)>,
    /// The earliest time at which keys held for coalescing must be sent, or `u64::MAX`.
    coalesce_deadline_ns: u64,
    /// Keys waiting for the first cluster map.
    unrouted: Vec<QueuedKey>,
    /// Status calls that are waiting to be sent.
    status_calls: Vec<(StoreId, CallId, ringkv_wire::msg::client::StatusRequest)>,
    map_calls: Vec<MapCall>,
    queries: Queries,
    eventual: Eventual,
    large_writes: LargeWrites,
    locked: LockedKeys,
    /// True if the queues may hold keys of cancelled or expired calls.
    needs_purge: bool,
    next_purge_ns: u64,
    /// Whether a shard's log time has been far from the wall clock, which is then no estimate for other shards.
    doubts_wall_clock: bool,
    retry_budget: RetryBudget,
    /// Seeded by the driver, so that simulations are deterministic.
    rng: SplitMix64,
    stats: SessionStats,
    out: Actions,
    scratch: Vec<u8>,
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
            calls: CallTable::new(),
            map: MapState::new(now, random),
            member: Member::default(),
            conns: Conns::new(attempt_timeout_ms * 1_000_000),
            requests: Slab::new(),
            timeouts: BTreeSet::new(),
            shards: Vec::new(),
            shard_of_id: BTreeMap::new(),
            shard_slots: Vec::new(),
            finder: ShardLocator::default(),
            active_shards: Vec::new(),
            batch_conns: Vec::new(),
            coalesce_deadline_ns: u64::MAX,
            unrouted: Vec::new(),
            status_calls: Vec::new(),
            map_calls: Vec::new(),
            queries: Queries::default(),
            eventual: Eventual::default(),
            large_writes: LargeWrites::default(),
            locked: LockedKeys::default(),
            needs_purge: false,
            doubts_wall_clock: false,
            next_purge_ns: 0,
            retry_budget: RetryBudget::new(config.retries_per_s),
            rng: SplitMix64(random),
            stats: SessionStats::default(),
            out: Actions::default(),
            scratch: Vec::new(),
            config,
        }
    }

    /// Returns the group that further sessions of the same client [join](Session::join).
    pub fn group(&self) -> Arc<SessionGroup> {
        self.member.group.clone()
    }

    /// Adds a new session to `group`. It connects only when a call needs it, and closes all connections that are idle.
    ///
    /// The session should get only reads, because the writes of different sessions have no order.
    pub fn join(&mut self, now: Now, group: Arc<SessionGroup>) {
        self.member.group = group;
        self.member.has_joined = true;
        self.follow_group(now);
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

    /// Returns the number of pending calls and the number of their keys that have no result yet.
    pub(crate) fn pending_counts(&self) -> (usize, usize) {
        self.calls.pending_counts()
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.calls.pending_bytes().iter().sum()
    }

    pub(crate) fn queued_keys(&self) -> usize {
        let queues = self.shards.iter().map(ShardState::queued_keys);
        let delayed = self.large_writes.waiting_count() + self.locked.len();
        self.unrouted.len() + self.eventual.queued_ops() + delayed + queues.sum::<usize>()
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = &crate::conns::Conn> {
        self.conns.table.values()
    }

    /// Queues a call and returns its ID. Nothing is sent until the next [`Session::poll`].
    ///
    /// Keys that violate a limit fail immediately and individually. Even if all keys fail, the completion is delivered
    /// by the next poll.
    pub fn submit(&mut self, now: Now, call: Call) -> CallId {
        let timeout_ms = self.config.timeout_ms(&call);
        let deadline_ns = now.boot_ns.saturating_add(timeout_ms.saturating_mul(1_000_000));
        let (deadline_ns, expires) =
            call.expiry_ns.map_or((deadline_ns, false), |ns| (deadline_ns.min(ns.get()), true));
        let times = CallTimes { start_ns: now.boot_ns, deadline_ns, expires, kind: CallKind::of(&call.command) };
        let level = call.level.unwrap_or(self.config.read_level);
        let level = if level.allows_stale() { level.normalized() } else { level };
        match call.command {
            Command::Get { keyspace, key } => {
                if let Some(s) = self.shard_of_valid_get(keyspace, &key) {
                    return self.submit_get(s, keyspace, key, level, times);
                }
                self.submit_read(keyspace, key.into(), Completion::Get(Ok(None)), level, times)
            }
            Command::GetMany { keyspace, keys } => {
                let results = MultiGetResults::new(keys.len()).with_limit(call.max_result_bytes);
                self.submit_read(keyspace, keys, Completion::GetMany(results), level, times)
            }
            Command::Put { keyspace, key, value } => {
                let ops = [writes::put(keyspace, key, value, call.ttl_ms)];
                self.submit_writes(Completion::Write(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::PutMany { keyspace, pairs } => {
                let results = repeat_with(|| Err(Error::PLACEHOLDER)).take(pairs.len()).collect();
                let ops = pairs.into_iter().map(|(key, value)| writes::put(keyspace, key, value, call.ttl_ms));
                self.submit_writes(Completion::WriteMany(results), ops, times)
            }
            Command::Delete { keyspace, key } => {
                let ops = [writes::plain(keyspace, OpKind::Delete, key, Bytes::new())];
                self.submit_writes(Completion::Write(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::Atomic { keyspace, command } => {
                if command.keys().count() > limits::OPERATIONS_MAX {
                    let transaction = Transaction { commands: vec![(keyspace, command)], ranges: Vec::new() };
                    return self.submit_transaction(transaction, call.ttl_ms, times);
                }
                let ops = [writes::atomic(keyspace, command, call.ttl_ms)];
                self.submit_writes(Completion::Atomic(Err(Error::PLACEHOLDER)), ops.into_iter(), times)
            }
            Command::Transaction(transaction) => self.submit_transaction(*transaction, call.ttl_ms, times),
            Command::Eventual(request) => self.submit_eventual(request, times),
            Command::Query(query) => self.submit_query(query, None, level, times),
            Command::StoreQuery(call) => self.submit_query(call.query, Some(call.stores), ReadLevel::Any, times),
            Command::Map => self.submit_map_call(0, 0, times),
            Command::RefreshMap { min_epoch } => {
                let request = self.map.refresh_for_call();
                self.submit_map_call(request, min_epoch, times)
            }
            Command::Sleep => {
                self.calls.open(Payload::Other, Completion::Map(Err(Error::PLACEHOLDER)), 0, times, Cause::NotSent)
            }
            Command::Stats => {
                // The snapshot comes first, so that it does not count this call as pending.
                let stats = Box::new(self.stats());
                let pending = Completion::Stats(Err(Error::PLACEHOLDER));
                let id = self.calls.open(Payload::Other, pending, 0, times, self.initial_cause());
                self.calls.complete(id, Completion::Stats(Ok(stats)));
                id
            }
            Command::Status { store, request } => {
                let pending = Completion::Status(Err(Error::PLACEHOLDER));
                let id = self.calls.open(Payload::Other, pending, 0, times, self.initial_cause());
                self.calls.progress(id, 0).into_iter().for_each(|progress| progress.set_store(store));
                self.status_calls.push((store, id, request));
                id
            }
        }
    }

    fn submit_map_call(&mut self, request: u64, min_epoch: u64, times: CallTimes) -> CallId {
        let call = self.calls.open(Payload::Other, Completion::Map(Err(Error::PLACEHOLDER)), 0, times, Cause::NoMap);
        match self.map.current.as_ref().filter(|_| request == 0) {
            Some(map) => self.calls.complete(call, Completion::Map(Ok(map.clone()))),
            None => self.map_calls.push(MapCall { call, request, min_epoch }),
        }
        call
    }

    fn initial_cause(&self) -> Cause {
        if self.map.current.is_some() { Cause::NotSent } else { Cause::NoMap }
    }

    /// Like [`Session::submit_read`] for one key of shard `s`, without the bookkeeping for keys that fail one by one.
    #[inline]
    fn submit_get(&mut self, s: usize, keyspace: KeyspaceId, key: Bytes, level: ReadLevel, times: CallTimes) -> CallId {
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        let payload = Payload::Read(keyspace, key.into(), level);
        let call = self.calls.open(payload, Completion::Get(Ok(None)), bytes, times, Cause::NotSent);
        match self.check_capacity(bytes) {
            Ok(()) => self.enqueue(s, QueuedKey::read(call, 0, level)),
            Err(error) => self.calls.fail(call, 0, error),
        }
        call
    }

    fn submit_read(
        &mut self,
        keyspace: KeyspaceId,
        keys: Keys,
        results: Completion,
        level: ReadLevel,
        times: CallTimes,
    ) -> CallId {
        let bytes = keys.bytes() + keys.len() * KEY_OVERHEAD_BYTES;
        let call = self.calls.open(Payload::Read(keyspace, keys, level), results, bytes, times, self.initial_cause());
        let overloaded = self.check_capacity(bytes).err();
        self.route_read(call, keyspace, level, overloaded.as_ref());
        call
    }

    /// Checks the memory limit after a call of `bytes` bytes was added. A call that is the only one of its size class
    /// always passes, because a retry could never succeed otherwise.
    fn check_capacity(&self, bytes: usize) -> Result<(), Error> {
        let is_large = bytes > SMALL_BYTES_MAX;
        let held = self.calls.pending_bytes()[usize::from(is_large)] + self.member.others_bytes(is_large);
        let limit = self.config.pending_bytes_max.saturating_mul(if is_large { LARGE_LIMIT_FACTOR } else { 1 });
        if held <= limit || held == bytes { Ok(()) } else { Err(Error::Overloaded { held, limit }) }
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

    /// Fails all pending calls, because every store would refuse the credential as one has just done.
    fn fail_unauthenticated(&mut self, reason: HandshakeStatus) {
        for call in self.calls.all() {
            self.calls.abort(call, |failure| Error::Unauthenticated { reason, outcome: failure.outcome });
        }
        self.needs_purge = true;
    }

    /// Reports that a connection is established and that the peer replied with `hello`.
    ///
    /// The session closes the connection if the peer rejected the handshake, has an incompatible protocol version, is
    /// not the requested store, or belongs to another cluster. There, the same IDs would refer to different stores.
    pub fn opened(&mut self, now: Now, key: ConnKey, hello: &Hello) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let status = match hello.status {
            _ if !hello.is_version_compatible() => HandshakeStatus::UnsupportedVersion,
            HandshakeStatus::Accepted if self.map.current.as_ref().is_some_and(|map| map.cluster != hello.cluster) => {
                HandshakeStatus::WrongCluster
            }
            HandshakeStatus::Accepted if conn.store.is_some_and(|store| store != hello.from) => {
                HandshakeStatus::WrongStore
            }
            status => status,
        };
        if status != HandshakeStatus::Accepted {
            if hello.status == HandshakeStatus::WrongStore {
                self.map.refresh(Refresh::Urgent);
            }
            self.record_conn_error(key, ConnectionError::Rejected(status));
            self.close_conn(now, key, Cause::Disconnected);
            if status.is_denial() {
                self.fail_unauthenticated(status);
            }
            return;
        }
        self.queries.on_connection_change(now);
        self.calls.diagnosis.on_open(&conn.dialed);
        conn.open = true;
        conn.last_received_ns = now.boot_ns;
        conn.hello = Some(Box::new(*hello));
        conn.clock = eventual::ConnClock::new(now, conn.dialed_ns, hello.time_ms);
        let handshake_ns = now.boot_ns.saturating_sub(conn.dialed_ns);
        conn.timeout_ns =
            handshake_ns.saturating_mul(2).min(CONNECT_FACTOR_MAX * self.config.attempt_timeout_ms * 1_000_000);
        if conn.is_seed && hello.from.node.0 != 0 {
            conn.store = Some(hello.from);
        }
        if let Some(reach) = conn.store.and_then(|store| self.conns.stores.get_mut(&store)) {
            self.stats.reconnects += u64::from(reach.failures > 0);
            reach.failures = 0;
            reach.retry_ns = 0;
        }
        let has_newer_map = self.map.observe_epoch(hello.epoch, key);
        let is_seed = conn.is_seed;
        self.conns.end_connect(key);
        self.conns.measure_connect(handshake_ns);
        if is_seed && self.map.current.is_some() {
            if has_newer_map {
                self.map.refresh(Refresh::Urgent);
            }
            self.keep_or_close_seed(key);
        }
        self.map.end_backoff();
    }

    /// Reports that a connection was lost or could not be established, for an unknown reason.
    pub fn closed(&mut self, now: Now, key: ConnKey) {
        self.queries.on_connection_change(now);
        self.failed(now, key, ConnectionError::Io("the connection was closed".into()));
    }

    /// Like [`Session::closed`], with the reason. The calls that fail for lack of the connection report it.
    pub fn failed(&mut self, now: Now, key: ConnKey, error: ConnectionError) {
        self.calls.now_ns = now.boot_ns;
        self.record_conn_error(key, error);
        self.on_conn_lost(now, key, Cause::Disconnected);
    }

    /// Processes bytes received on a connection. A protocol violation closes the connection.
    pub fn received(&mut self, now: Now, key: ConnKey, bytes: Bytes) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        conn.last_received_ns = now.boot_ns;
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
                self.record_conn_error(key, ConnectionError::Io(format!("invalid reply: {error}").into()));
                self.close_conn(now, key, Cause::Disconnected);
            }
        }
    }

    /// Handles expired timers, builds requests from the queued keys, and appends the resulting actions to `out`.
    ///
    /// `random` must be fresh random bits.
    pub fn poll(&mut self, now: Now, random: u64, out: &mut Actions) {
        self.rng.add_entropy(random);
        self.calls.now_ns = now.boot_ns;
        self.needs_purge |= self.calls.expire(now.boot_ns);
        if self.needs_purge && now.boot_ns >= self.next_purge_ns {
            self.purge_abandoned_keys();
            self.needs_purge = false;
            self.next_purge_ns = now.boot_ns + PURGE_INTERVAL_NS;
        }
        self.expire_attempts(now);
        self.expire_connects(now);
        self.shrink_pool(now);
        self.poll_map_refresh(now);
        self.send_status_calls(now);
        self.admit_large_writes(now.boot_ns);
        self.release_locked_keys(now);
        self.send_queued(now);
        self.send_queries(now);
        self.send_eventual(now);
        self.close_idle_conns(now);
        self.conns.with_output.sort_unstable();
        for key in self.conns.with_output.drain(..) {
            let Some(conn) = self.conns.table.get_mut(&key) else { continue };
            // A copy costs less than growing a new buffer frame by frame in each poll.
            let is_reused = conn.out.capacity() <= OUTPUT_RETAINED_BYTES;
            let bytes =
                if is_reused { Bytes::copy_from_slice(&conn.out) } else { std::mem::take(&mut conn.out).into() };
            conn.out.clear();
            self.out.send.push((key, bytes));
        }
        out.connect.append(&mut self.out.connect);
        out.send.append(&mut self.out.send);
        out.close.append(&mut self.out.close);
        self.calls.drain_completions(&mut out.done);
        self.member.report(self.calls.pending_bytes());
    }

    /// Appends the completed calls to `done` without sending anything.
    ///
    /// A driver can use this to wake callers before it polls, so that their next calls join the same batch.
    pub fn drain_completions(&mut self, done: &mut Vec<(CallId, Completion)>) {
        self.calls.drain_completions(done);
    }

    /// Returns the boot time (ns) by which [`Session::poll`] must be called if no input arrives, or `u64::MAX`.
    pub fn next_deadline_ns(&self) -> u64 {
        let attempts = self.timeouts.first().map_or(u64::MAX, |t| t.0);
        let queued = self.active_shards.iter().filter_map(|&s| self.shards.get(s)).map(|s| s.due_ns()).min();
        let reaches = self.status_calls.iter().filter_map(|(store, ..)| self.conns.stores.get(store));
        let status_retry_ns = reaches.filter(|r| r.primary.is_none()).map(|r| r.retry_ns).min();
        let status_retry_ns = status_retry_ns.map(|at_ns| at_ns.max(self.conns.dial_from_ns));
        [
            attempts,
            self.queries.due_ns(),
            self.eventual.due_ns(),
            self.large_writes.due_ns.unwrap_or(u64::MAX),
            self.locked.due_ns(),
            self.coalesce_deadline_ns,
            self.calls.next_deadline_ns(),
            self.conns.next_deadline_ns(),
            self.map.due_ns(),
            queued.unwrap_or(u64::MAX),
            status_retry_ns.unwrap_or(u64::MAX),
        ]
        .into_iter()
        .min()
        .unwrap_or(u64::MAX)
    }
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    let fits = (1..=limits::KEY_BYTES_MAX).contains(&key.len());
    if fits { Ok(()) } else { Err(Error::KeySize { bytes: key.len() }) }
}
