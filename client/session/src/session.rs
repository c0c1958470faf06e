//! The session itself: calls in, turns, actions out.

mod discovery;
mod pool;
mod replies;
mod requests;

use crate::call::keys::Keys;
use crate::call::multi_get::MultiGetResults;
use crate::call::queued_key::QueuedKey;
use crate::call::table::{CallTable, CallTimes, Payload};
use crate::call::{Call, CallId, Command, Completion};
use crate::config::SessionConfig;
use crate::conns::{ConnKey, ConnState, Conns};
use crate::error::{Cause, Error};
use crate::retry::{RetryBudget, Rng, backoff_ns};
use crate::slab::Slab;
use crate::stats::SessionStats;
use bytes::Bytes;
use discovery::MapState;
use requests::{Request, ShardState};
use ringkv_wire::entry::{OpKind, Operation};
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{KeyspaceId, Now, ShardId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::client::ReadLevel;
use ringkv_wire::ring::topology::{ClusterMap, ShardLocator};
use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_with;
use std::net::SocketAddr;
use std::sync::Arc;

/// Queues are swept of keys that nobody waits for no more often than this, ns.
const PURGE_INTERVAL_NS: u64 = 100_000_000;
/// No attempt waits longer, ms, whatever is asked for: none is meant by that.
const ATTEMPT_MAX_MS: u64 = 3_600_000;
/// No store gets more connections, whatever is asked for.
const CONNECTIONS_MAX: usize = 16;
/// What a key costs beside its bytes, about.
const KEY_OVERHEAD_BYTES: usize = 128;

/// What a turn wants done, in this order. The driver empties the lists.
#[derive(Debug, Default)]
pub struct Actions {
    /// Connect there, send this hello, wait for the answer: then [`Session::opened`], or [`Session::closed`].
    pub connect: Vec<(ConnKey, SocketAddr, Hello)>,
    /// Send these bytes, in order, on an open connection.
    pub send: Vec<(ConnKey, Bytes)>,
    /// Close or stop connecting. The session has forgotten it: nothing more need be reported.
    pub close: Vec<ConnKey>,
    /// These calls are done.
    pub done: Vec<(CallId, Completion)>,
}

/// One client's session with a cluster. See the crate's documentation for how to drive it.
pub struct Session {
    config: SessionConfig,
    calls: CallTable,
    map: MapState,
    conns: Conns,
    requests: Slab<Request>,
    /// (when an attempt times out, its request), ns.
    timeouts: BTreeSet<(u64, u64)>,
    shards: Vec<ShardState>,
    shard_of_id: BTreeMap<ShardId, usize>,
    /// Place in the map's shard list -> place in `shards`.
    shard_slots: Vec<usize>,
    finder: ShardLocator,
    /// Shards with something queued.
    active_shards: Vec<usize>,
    /// Connections whose next read this turn gathers.
    read_batch_conns: Vec<ConnKey>,
    /// When the first keys that gather behind a request leave although it is not answered, ns.
    coalesce_deadline_ns: u64,
    /// What waits for the first map.
    unrouted: Vec<QueuedKey>,
    /// Status calls not yet sent.
    status_calls: Vec<(StoreId, CallId)>,
    /// Map calls that wait for the first map.
    map_calls: Vec<CallId>,
    /// Calls ended whose keys may still be queued.
    needs_purge: bool,
    next_purge_ns: u64,
    retry_budget: RetryBudget,
    rng: Rng,
    stats: SessionStats,
    out: Actions,
    scratch: Vec<u8>,
}

impl Session {
    /// A session that knows nothing yet: its first turn connects to seeds. `random` decides with which to begin.
    pub fn new(config: SessionConfig, now: Now, random: u64) -> Session {
        let attempt_timeout_ms = config.attempt_timeout_ms.min(ATTEMPT_MAX_MS);
        let (window_requests, connections) =
            (config.window_requests.clamp(1, 64), config.connections.min(CONNECTIONS_MAX));
        let config = SessionConfig { attempt_timeout_ms, window_requests, connections, ..config };
        Session {
            calls: CallTable::new(),
            map: MapState::new(now, random),
            conns: Conns::new(),
            requests: Slab::new(),
            timeouts: BTreeSet::new(),
            shards: Vec::new(),
            shard_of_id: BTreeMap::new(),
            shard_slots: Vec::new(),
            finder: ShardLocator::default(),
            active_shards: Vec::new(),
            read_batch_conns: Vec::new(),
            coalesce_deadline_ns: u64::MAX,
            unrouted: Vec::new(),
            status_calls: Vec::new(),
            map_calls: Vec::new(),
            needs_purge: false,
            next_purge_ns: 0,
            retry_budget: RetryBudget::new(config.retries_per_s),
            rng: Rng::new(random),
            stats: SessionStats::default(),
            out: Actions::default(),
            scratch: Vec::new(),
            config,
        }
    }

    /// The cluster map, once a seed has given one.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.current.as_ref()
    }

    /// What was counted.
    pub fn stats(&self) -> SessionStats {
        SessionStats { unknown: self.calls.unknown_outcomes(), ..self.stats }
    }

    /// Calls that are not done, and their keys without a result.
    pub(crate) fn pending_counts(&self) -> (usize, usize) {
        self.calls.pending_counts()
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.calls.pending_bytes()
    }

    pub(crate) fn queued_keys(&self) -> usize {
        let queues = self.shards.iter().map(|shard| shard.reads.queue.len() + shard.writes.queue.len());
        self.unrouted.len() + queues.sum::<usize>()
    }

    pub(crate) fn connections(&self) -> impl Iterator<Item = &crate::conns::Conn> {
        self.conns.table.values()
    }

    /// Takes a call. What breaks a limit is refused at once, key by key; the completion comes with the next turn in any
    /// case.
    pub fn submit(&mut self, now: Now, call: Call) -> CallId {
        let timeout_ms = call.timeout_ms.unwrap_or(self.config.call_timeout_ms);
        let deadline_ns = now.boot_ns.saturating_add(timeout_ms.saturating_mul(1_000_000));
        let times = CallTimes { start_ns: now.boot_ns, deadline_ns };
        let level = call.level.unwrap_or(self.config.read_level);
        match call.command {
            Command::Get { keyspace, key } => {
                self.submit_read(keyspace, key.into(), Completion::Get(Ok(None)), level, times)
            }
            Command::GetMany { keyspace, keys } => {
                let answers = MultiGetResults::new(keys.len());
                self.submit_read(keyspace, keys, Completion::GetMany(answers), level, times)
            }
            Command::Put { keyspace, key, value } => self.submit_writes(
                Completion::Write(Err(Error::PLACEHOLDER)),
                keyspace,
                OpKind::Put,
                [(key, value)],
                times,
            ),
            Command::PutMany { keyspace, pairs } => {
                let results = repeat_with(|| Err(Error::PLACEHOLDER)).take(pairs.len()).collect();
                self.submit_writes(Completion::WriteMany(results), keyspace, OpKind::Put, pairs, times)
            }
            Command::Delete { keyspace, key } => {
                let pairs = [(key, Bytes::new())];
                self.submit_writes(Completion::Write(Err(Error::PLACEHOLDER)), keyspace, OpKind::Delete, pairs, times)
            }
            Command::Map => {
                let id = self.calls.open(
                    Payload::Other,
                    Completion::Map(Err(Error::PLACEHOLDER)),
                    0,
                    times,
                    self.initial_cause(),
                );
                self.map_calls.push(id);
                self.complete_map_calls();
                id
            }
            Command::Stats => {
                let id = self.calls.open(
                    Payload::Other,
                    Completion::Stats(Err(Error::PLACEHOLDER)),
                    0,
                    times,
                    self.initial_cause(),
                );
                self.calls.complete(id, Completion::Stats(Ok(Box::new(self.stats()))));
                id
            }
            Command::Status { store } => {
                let id = self.calls.open(
                    Payload::Other,
                    Completion::Status(Err(Error::PLACEHOLDER)),
                    0,
                    times,
                    self.initial_cause(),
                );
                self.status_calls.push((store, id));
                id
            }
        }
    }

    /// That of the map, 0 when there is none.
    fn epoch(&self) -> u64 {
        self.map.current.as_ref().map_or(0, |map| map.epoch)
    }

    fn initial_cause(&self) -> Cause {
        if self.map.current.is_some() { Cause::NotSent } else { Cause::NoMap }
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
        let call = self.calls.open(Payload::Read(keyspace, keys), results, bytes, times, self.initial_cause());
        let overloaded = self.check_capacity(bytes).err();
        self.route_read(call, keyspace, level, overloaded.as_ref());
        call
    }

    fn submit_writes(
        &mut self,
        results: Completion,
        keyspace: KeyspaceId,
        kind: OpKind,
        pairs: impl AsRef<[(Bytes, Bytes)]> + IntoIterator<Item = (Bytes, Bytes)>,
        times: CallTimes,
    ) -> CallId {
        let bytes = pairs.as_ref().iter().map(|(key, value)| key.len() + value.len() + KEY_OVERHEAD_BYTES).sum();
        let count = pairs.as_ref().len() as u32;
        let ops = pairs.into_iter().map(|(key, value)| Operation { seq: 0, expiry_ms: 0, keyspace, kind, key, value });
        let call = self.calls.open(Payload::Write(ops.collect()), results, bytes, times, self.initial_cause());
        let capacity = self.check_capacity(bytes);
        for at in 0..count {
            let Some(op) = self.calls.operation(call, at) else { break };
            match check_key(&op.key).and(check_value(&op.value)).and(capacity.clone()) {
                Ok(()) => self.route(QueuedKey::write(call, at)),
                Err(error) => self.calls.fail(call, at, error),
            }
        }
        call
    }

    /// Whether what is held, the newest call included, is within the limit. A call that is alone always is: to try again would not help it.
    fn check_capacity(&self, bytes: usize) -> Result<(), Error> {
        let (held, limit) = (self.calls.pending_bytes(), self.config.pending_bytes_max);
        if held <= limit || held == bytes { Ok(()) } else { Err(Error::Overloaded { held, limit }) }
    }

    /// Nobody waits for this call any more: it is dropped without a completion. What of it was sent may still be applied.
    pub fn cancel(&mut self, call: CallId) {
        self.calls.cancel(call);
        self.needs_purge = true;
    }

    /// Ends every call: unknown for writes that were sent, not applied for the rest.
    pub fn close(&mut self) {
        for call in self.calls.all() {
            self.calls.abort(call, |failure| Error::Closed { outcome: failure.outcome });
        }
    }

    /// The other side has answered our hello. A verdict other than welcome closes the connection here, and so does a seed whose
    /// address has become another cluster's: there the same numbers mean other stores.
    pub fn opened(&mut self, now: Now, key: ConnKey, hello: &Hello) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let foreign = self.map.current.as_ref().is_some_and(|map| map.cluster != hello.cluster);
        if hello.status != HandshakeStatus::Accepted || !hello.is_version_compatible() || foreign {
            if matches!(hello.status, HandshakeStatus::WrongCluster | HandshakeStatus::WrongStore) {
                self.map.mark_stale(now);
            }
            self.close_conn(now, key, Cause::Disconnected);
            return;
        }
        (conn.open, conn.last_received_ns, conn.cluster) = (true, now.boot_ns, hello.cluster);
        if conn.seed.is_some() && hello.from.node.0 != 0 {
            conn.store = Some(hello.from);
        }
        if let Some(reach) = conn.store.and_then(|store| self.conns.stores.get_mut(&store)) {
            (reach.failures, reach.retry_ns) = (0, 0);
        }
        if conn.seed.is_some() && self.map.current.is_some() {
            self.keep_or_close_seed(key);
        }
        self.expedite_map_refresh(now);
    }

    /// The connection is gone, or could not be made.
    pub fn closed(&mut self, now: Now, key: ConnKey) {
        self.on_conn_lost(now, key, Cause::Disconnected);
    }

    /// Bytes came. A peer that breaks the protocol costs its connection.
    pub fn received(&mut self, now: Now, key: ConnKey, bytes: Bytes) {
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        conn.last_received_ns = now.boot_ns;
        conn.decoder.feed_shared(bytes);
        while let Some(conn) = self.conns.table.get_mut(&key) {
            let message = conn.decoder.next();
            let result = match message {
                Ok(None) => return,
                Ok(Some(message)) => self.on_reply(now, key, message),
                Err(error) => Err(error),
            };
            if result.is_err() {
                self.close_conn(now, key, Cause::Disconnected);
            }
        }
    }

    /// Does what is due and gives back what to do. `random` are fresh bits.
    pub fn poll(&mut self, now: Now, random: u64, out: &mut Actions) {
        self.rng.add_entropy(random);
        self.needs_purge |= self.calls.expire(now.boot_ns);
        if self.needs_purge && now.boot_ns >= self.next_purge_ns {
            self.purge_abandoned_keys();
            (self.needs_purge, self.next_purge_ns) = (false, now.boot_ns + PURGE_INTERVAL_NS);
        }
        self.expire_attempts(now);
        self.expire_connects(now);
        self.shrink_pool(now);
        self.poll_map_refresh(now);
        self.send_status_calls(now);
        self.send_queued(now);
        for (&key, conn) in self.conns.table.iter_mut().filter(|(_, c)| !c.out.is_empty()) {
            self.out.send.push((key, Bytes::from(std::mem::take(&mut conn.out))));
        }
        out.connect.append(&mut self.out.connect);
        out.send.append(&mut self.out.send);
        out.close.append(&mut self.out.close);
        self.calls.drain_completions(&mut out.done);
    }

    /// Gives the calls that are done, as a turn would, and sends nothing: what their callers ask next can travel with what waits.
    pub fn drain_completions(&mut self, done: &mut Vec<(CallId, Completion)>) {
        self.calls.drain_completions(done);
    }

    /// When [`Session::turn`] is to be called at the latest, though nothing comes in: boot time, ns.
    pub fn next_deadline_ns(&self) -> u64 {
        let attempts = self.timeouts.first().map_or(u64::MAX, |t| t.0);
        let queued = self.active_shards.iter().filter_map(|&s| self.shards.get(s)).map(|s| s.due_ns()).min();
        let reaches = self.status_calls.iter().filter_map(|(store, _)| self.conns.stores.get(store));
        let status_retry_ns = reaches.filter(|r| r.primary.is_none()).map(|r| r.retry_ns).min();
        [
            attempts,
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

    fn expire_connects(&mut self, now: Now) {
        let late = |c: &crate::conns::Conn| !c.open && c.connect_deadline_ns <= now.boot_ns;
        let late: Vec<ConnKey> = self.conns.table.iter().filter(|(_, c)| late(c)).map(|(&key, _)| key).collect();
        late.into_iter().for_each(|key| self.close_conn(now, key, Cause::TimedOut));
    }

    /// Closes a connection from this side.
    fn close_conn(&mut self, now: Now, key: ConnKey, cause: Cause) {
        if self.conns.table.contains_key(&key) {
            self.out.close.push(key);
            self.on_conn_lost(now, key, cause);
        }
    }

    /// Forgets a connection; what was on its way has no answer, and its store is left alone for a moment. The store's other
    /// connections go with it: each would take its own time to find out the same. That a further one cannot be made means nothing.
    fn on_conn_lost(&mut self, now: Now, key: ConnKey, cause: Cause) {
        let Some(conn) = self.conns.table.get(&key) else { return };
        let reach = conn.store.and_then(|store| self.conns.stores.get(&store));
        if !conn.open && reach.is_some_and(|reach| reach.extra.contains(&key)) {
            self.conns.remove(key);
            return;
        }
        let its = reach.filter(|reach| reach.all().any(|its| its == key));
        let others: Vec<ConnKey> = its.iter().flat_map(|reach| reach.all()).filter(|other| *other != key).collect();
        let Some(conn) = self.conns.remove(key) else { return };
        if let Some(reach) = conn.store.and_then(|store| self.conns.stores.get_mut(&store)) {
            reach.failures += 1;
            reach.retry_ns = now.boot_ns + backoff_ns(reach.failures + 2, self.rng.next_u64());
            self.map.on_store_unreachable(now);
        }
        if conn.seed.is_some() {
            self.map.on_seed_lost(now, self.rng.next_u64());
        }
        for &other in &others {
            self.conns.remove(other);
            self.out.close.push(other);
        }
        let is_lost = |request: &Request| request.conn == key || others.contains(&request.conn);
        let lost: Vec<u64> = self.requests.iter().filter(|(_, r)| is_lost(r)).map(|(id, _)| id).collect();
        lost.into_iter().for_each(|id| self.fail_request(now, id, cause));
    }

    /// The way to a store, connecting when there is none.
    fn ensure_connected(&mut self, now: Now, store: StoreId) -> ConnState {
        if let Some(state) = self.conns.state(store, now.boot_ns) {
            return state;
        }
        let Some(key) = self.connect(now, store) else { return ConnState::Down(now.boot_ns + 100_000_000) };
        self.conns.stores.entry(store).or_default().primary = Some(key);
        ConnState::Connecting
    }

    /// Begins a connection to a store, if the map says where it is.
    fn connect(&mut self, now: Now, store: StoreId) -> Option<ConnKey> {
        let map = self.map.current.as_ref()?;
        let Some(address) = map.address(store) else {
            self.map.refresh_if(true);
            return None;
        };
        let hello = Hello { cluster: map.cluster, epoch: map.epoch, ..Hello::client(self.config.client, store) };
        let key = self.conns.add(Some(store), None, now.boot_ns + self.config.attempt_timeout_ms * 1_000_000);
        self.out.connect.push((key, address, hello));
        Some(key)
    }
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    let fits = (1..=limits::KEY_BYTES_MAX).contains(&key.len());
    if fits { Ok(()) } else { Err(Error::KeySize { bytes: key.len() }) }
}

fn check_value(value: &Bytes) -> Result<(), Error> {
    let fits = value.len() <= limits::VALUE_BYTES_MAX;
    if fits { Ok(()) } else { Err(Error::ValueSize { bytes: value.len() }) }
}
