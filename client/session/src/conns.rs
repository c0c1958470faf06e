//! The connection table: per-connection state and per-store reachability.
//!
//! Each store has one primary connection, opened on first use, and extra connections while it is saturated. Connections
//! to seeds exist only to fetch the cluster map. The policy that opens and closes connections is in `session::pool`.

pub(crate) mod coalesce;
pub(crate) mod diagnosis;
pub(crate) mod query_window;

use crate::call::queued_key::ShardBatch;
use crate::conns::coalesce::Coalescer;
use crate::conns::diagnosis::Endpoint;
use crate::conns::query_window::QueryWindow;
use crate::overload::CROWD_MIN;
use crate::session::Actions;
use crate::session::eventual::ConnClock;
use ringkv_wire::frame::Decoder;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::limits;
use ringkv_wire::protocol::Feature;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Time for which a store's progress report postpones the attempt timeouts. Reports arrive every 500 ms.
const PROGRESS_NS: u64 = 1_500_000_000;
/// A larger value always waits for room in the windows.
const SMALL_VALUE_BYTES_MAX: usize = 64 << 10;
/// The session starts at most this many connects at a time. Thousands of concurrent handshakes would all time out.
const CONNECTS_MAX: usize = 128;
/// A connect counts toward [`CONNECTS_MAX`] only for this long, so that silent stores cannot block the others.
const CONNECT_SLOT_NS: u64 = 100_000_000;
/// A connect is *overdue* after twice the time of the last handshake, and at least this. Calls then try another replica
/// meanwhile (RFC 8305 §5), so that a silent store does not cost them their timeout.
const OVERDUE_NS_MIN: u64 = 50_000_000;
/// A map request chooses among this many connections.
const CHOICES_MAX: usize = 256;
/// A connect takes at most this many attempt timeouts. A longer one would delay the recovery from a network outage.
pub(crate) const CONNECT_FACTOR_MAX: u64 = 4;

/// Identifies a connection within its session. Keys are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnKey(pub u64);

/// The state of one connection.
pub(crate) struct Conn {
    pub dialed: Endpoint,
    /// The store at the other end. For a seed, it is known only after the handshake.
    pub store: Option<StoreId>,
    /// The store's reply in the handshake.
    pub hello: Option<Box<Hello>>,
    /// Whether the connection was opened to fetch the cluster map, and has not joined its store's pool.
    pub is_seed: bool,
    pub open: bool,
    /// Whether the previous connection to the store has failed.
    pub is_reconnect: bool,
    /// Whether the store has answered a request on this connection.
    pub has_replied: bool,
    /// The time at which the connect began.
    pub dialed_ns: u64,
    /// The least time that a request gets: twice that of the handshake, which takes a round trip or more. After a late
    /// reply, it is at least 1 s.
    pub timeout_ns: u64,
    pub clock: ConnClock,
    /// The time until which the last reading of this client's clock covers further requests.
    pub reading_until_ns: u64,
    pub decoder: Decoder,
    /// The IDs of the requests in flight, of all kinds and in no order.
    pub in_flight: Vec<u64>,
    pub requests: usize,
    /// The number of queries, eventual requests and probes in flight, which `requests` does not include.
    pub queries: usize,
    pub query_window: QueryWindow,
    /// Whether a liveness probe is in flight.
    pub has_probe: bool,
    /// The time until which the store counts as responsive, because it has answered a probe or coordinated a request.
    pub confirmed_until_ns: u64,
    pub bytes: usize,
    /// The time at which bytes last arrived.
    pub last_received_ns: u64,
    pub received_bytes: u64,
    /// The time until which the store's last report of progress holds, or 0.
    pub progress_until_ns: u64,
    /// Frames encoded during the current poll.
    pub out: Vec<u8>,
    /// The read request being assembled. Empty between polls.
    pub read_batch: RequestBatch,
    /// The same for writes.
    pub write_batch: RequestBatch,
    pub reads: Coalescer,
    pub writes: Coalescer,
}

impl Conn {
    /// Returns whether the store's release has `feature`.
    pub fn supports(&self, feature: Feature) -> bool {
        self.hello.as_ref().is_some_and(|hello| hello.versions.1 >= feature.version())
    }

    /// Records a report of progress from a store that keeps `waiting_conns` connections waiting.
    pub fn on_progress(&mut self, now_ns: u64, waiting_conns: u64) {
        // The reports to a crowd may be late, and its handshakes would add to the load.
        self.progress_until_ns = now_ns + if waiting_conns >= CROWD_MIN { 2 * PROGRESS_NS } else { PROGRESS_NS };
    }

    /// Returns whether a shard without requests in flight may exceed the windows, to send a value of `value_bytes`.
    /// Shards that cannot commit may otherwise keep the windows full for as long as the store reports progress.
    pub fn admits_idle_shard(&self, now_ns: u64, value_bytes: usize) -> bool {
        self.progress_until_ns > now_ns && value_bytes <= SMALL_VALUE_BYTES_MAX
    }

    /// Returns the write request or the read request that is being assembled.
    pub fn batch(&mut self, write: bool) -> &mut RequestBatch {
        if write { &mut self.write_batch } else { &mut self.read_batch }
    }
}

/// A request that the current poll is assembling for one connection, with one part per shard.
#[derive(Debug, Default)]
pub(crate) struct RequestBatch {
    pub parts: VecDeque<ShardBatch>,
    pub keys: usize,
    pub body: Vec<u8>,
}

/// The connection pool and reconnect backoff of one store.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    pub primary: Option<ConnKey>,
    /// Extra connections, open or connecting. They exist only while the primary connection is open.
    pub extra: Vec<ConnKey>,
    /// The index in `extra` that was last assigned to a shard's writes.
    pub round_robin: usize,
    /// The time after which the extra connections are no longer needed.
    pub keep_extra_until_ns: u64,
    /// The earliest time at which more extra connections may be opened.
    pub next_grow_ns: u64,
    /// Moving average of the store's read reply size, in bytes per key.
    pub reply_bytes_per_key: usize,
    /// The time until which a reply of the store may arrive at any rate.
    pub may_trickle_until_ns: u64,
    /// Connection failures since the last successful handshake.
    pub failures: u32,
    /// The earliest time for the next connect.
    pub retry_ns: u64,
}

impl Reachability {
    /// Iterates over the store's connections, starting with the primary.
    pub fn all(&self) -> impl Iterator<Item = ConnKey> {
        self.primary.iter().chain(&self.extra).copied()
    }

    /// Estimates a connection's load: its request bytes in flight plus the expected size of its read replies.
    pub fn load_bytes(&self, conn: &Conn) -> usize {
        let keys = conn.reads.in_flight_keys() + conn.read_batch.keys;
        conn.bytes.saturating_add(keys.saturating_mul(self.reply_bytes_per_key))
    }

    /// Updates the moving average with a read reply of `bytes` bytes that held `keys` results.
    pub fn record_reply(&mut self, bytes: usize, keys: usize) {
        if let Some(per_key) = bytes.checked_div(keys) {
            self.reply_bytes_per_key = (3 * self.reply_bytes_per_key + per_key) / 4;
        }
    }
}

/// The state of a store's primary connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnState {
    Open(ConnKey),
    /// The connect or the handshake is in progress.
    Connecting,
    /// There is no connection, and none is attempted before this time (ns).
    Down(u64),
}

/// All connections of a session, and the reachability of each store.
#[derive(Default)]
pub(crate) struct Conns {
    pub table: BTreeMap<ConnKey, Conn>,
    pub stores: BTreeMap<StoreId, Reachability>,
    /// The connections that are not open yet, each with the start of its connect. This and the next lists keep the
    /// cost of a poll independent of the number of stores.
    connecting: BTreeMap<ConnKey, u64>,
    /// The stores that have extra connections.
    pub with_extra: BTreeSet<StoreId>,
    /// The connections whose `out` is not empty.
    pub with_output: Vec<ConnKey>,
    /// The connections that were dialed to fetch the map.
    dialed_as_seeds: BTreeSet<ConnKey>,
    /// The stores that wait for room to connect. The store number comes first, so that the nodes alternate.
    queued_dials: BTreeSet<(u16, NodeId)>,
    /// The stores that may have ceased to be [awaited](Conns::is_awaited) since the last poll.
    pub changed: Vec<StoreId>,
    /// The time before which no primary connection is dialed, or 0 if there is room for another connect.
    pub dial_from_ns: u64,
    /// The time of the next search for idle connections, or 0 if there are too few connections to need one.
    pub next_sweep_ns: u64,
    /// The time that a connect with its handshake may take now, and at least.
    connect_timeout_ns: u64,
    attempt_timeout_ns: u64,
    /// Twice the time of the last handshake.
    expected_connect_ns: u64,
    /// The connects with a lower key than this are overdue.
    first_timely_key: u64,
    /// The connects for the map that have timed out under the present timeout.
    expired_seeds: usize,
    last_key: u64,
    /// The connects, sends and closes that the next poll passes to the driver.
    pub actions: Actions,
}

impl Conns {
    pub fn new(attempt_timeout_ns: u64) -> Conns {
        Conns { connect_timeout_ns: attempt_timeout_ns, attempt_timeout_ns, ..Conns::default() }
    }

    /// Returns the time of the handshake that has just ended. It outlasts its timeout only if the client did not run,
    /// which says nothing about the network. The previous measurement then applies.
    pub fn handshake_ns(&self, key: ConnKey, now_ns: u64) -> u64 {
        let elapsed_ns = self.connecting.get(&key).map(|&dialed_ns| now_ns.saturating_sub(dialed_ns));
        elapsed_ns.filter(|&ns| ns <= self.connect_timeout_ns).unwrap_or(self.expected_connect_ns / 2)
    }

    /// Gives later connects twice the time of one that has taken `elapsed_ns`, so that a slow network is only slow.
    pub fn measure_connect(&mut self, elapsed_ns: u64) {
        let least_ns = self.attempt_timeout_ns;
        self.expired_seeds = 0;
        self.expected_connect_ns = elapsed_ns.saturating_mul(2);
        self.connect_timeout_ns = self.expected_connect_ns.clamp(least_ns, CONNECT_FACTOR_MAX * least_ns);
    }

    /// Counts `expired` connects for the map. The network is slow only once all `candidates` have timed out, and no
    /// connection is open. Before that, a longer timeout would only delay the search for a live node.
    pub fn on_seeds_expired(&mut self, expired: usize, candidates: usize) {
        self.expired_seeds += expired;
        if self.expired_seeds >= candidates && self.table.len() == self.connecting.len() {
            self.measure_connect(self.connect_timeout_ns);
        }
    }

    /// Adds a connection in the connecting state.
    pub fn add(&mut self, dialed: Endpoint, now_ns: u64) -> ConnKey {
        let store = dialed.store;
        self.last_key += 1;
        let key = ConnKey(self.last_key);
        // Allow a partial reply of maximum size for each of the up to 64 requests in flight. The decoder allocates
        // memory only as bytes arrive.
        let decoder = Decoder::new(64 * limits::MESSAGE_BYTES_MAX);
        let conn = Conn {
            dialed,
            store,
            hello: None,
            is_seed: store.is_none(),
            open: false,
            is_reconnect: false,
            has_replied: false,
            dialed_ns: now_ns,
            timeout_ns: 0,
            clock: ConnClock::default(),
            reading_until_ns: 0,
            decoder,
            in_flight: Vec::new(),
            requests: 0,
            queries: 0,
            query_window: QueryWindow::default(),
            has_probe: false,
            confirmed_until_ns: 0,
            bytes: 0,
            last_received_ns: 0,
            received_bytes: 0,
            progress_until_ns: 0,
            out: Vec::new(),
            read_batch: RequestBatch::default(),
            write_batch: RequestBatch::default(),
            reads: Coalescer::READS,
            writes: Coalescer::WRITES,
        };
        self.table.insert(key, conn);
        self.connecting.insert(key, now_ns);
        self.dialed_as_seeds.extend(store.is_none().then_some(key));
        self.update_dial_limit();
        key
    }

    /// Records that the connect of `key` has succeeded or was given up.
    pub fn end_connect(&mut self, key: ConnKey) {
        if self.connecting.remove(&key).is_some() {
            self.changed.extend(self.table.get(&key).and_then(|conn| conn.store));
            self.update_dial_limit();
        }
    }

    /// Lets `store` wait for room to connect. A failing store gets only the room that the others leave.
    pub fn queue_dial(&mut self, store: StoreId) {
        if !self.is_failing(store) {
            self.queued_dials.insert((store.store, store.node));
        }
    }

    #[inline]
    pub fn has_queued_dials(&self) -> bool {
        !self.queued_dials.is_empty()
    }

    pub fn pop_queued_dial(&mut self) -> Option<StoreId> {
        self.queued_dials.pop_first().map(|(store, node)| StoreId { node, store })
    }

    /// Returns whether `store` has not failed, and its connect is queued or in progress.
    pub fn is_awaited(&self, store: StoreId) -> bool {
        let is_connecting = match self.stores.get(&store).and_then(|reach| reach.primary) {
            Some(key) => self.connecting.contains_key(&key),
            None => self.queued_dials.contains(&(store.store, store.node)),
        };
        is_connecting && !self.is_failing(store)
    }

    /// Iterates over the seed connections that have not joined their store's pool.
    pub fn seeds(&self) -> impl Iterator<Item = (&ConnKey, &Conn)> {
        self.dialed_as_seeds.iter().filter_map(|key| self.table.get_key_value(key)).filter(|(_, conn)| conn.is_seed)
    }

    fn update_dial_limit(&mut self) {
        let oldest_counted = self.connecting.values().nth_back(CONNECTS_MAX - 1);
        self.dial_from_ns = oldest_counted.map_or(0, |started_ns| started_ns + CONNECT_SLOT_NS);
    }

    /// Returns the unfinished connect that times out first, and its deadline (ns).
    pub fn oldest_connect(&self) -> Option<(ConnKey, u64)> {
        self.connecting.first_key_value().map(|(key, dialed_ns)| (*key, dialed_ns + self.connect_timeout_ns))
    }

    /// Returns the next connect to become overdue, and that time (ns).
    fn next_overdue(&self) -> Option<(ConnKey, u64)> {
        let (&key, dialed_ns) = self.connecting.range(ConnKey(self.first_timely_key)..).next()?;
        Some((key, dialed_ns.saturating_add(self.expected_connect_ns.max(OVERDUE_NS_MIN))))
    }

    /// Ends the wait for the connects that have become overdue.
    #[inline]
    pub fn mark_overdue(&mut self, now_ns: u64) {
        while let Some((key, _)) = self.next_overdue().filter(|&(_, at_ns)| at_ns <= now_ns) {
            self.first_timely_key = key.0 + 1;
            self.changed.extend(self.table.get(&key).and_then(|conn| conn.store));
        }
    }

    /// Iterates over the open connections to `store`, starting with the primary.
    pub fn open_to(&self, store: StoreId) -> impl Iterator<Item = (ConnKey, &Conn)> {
        let keys = self.stores.get(&store).into_iter().flat_map(Reachability::all);
        keys.filter_map(|key| Some((key, self.table.get(&key).filter(|conn| conn.open)?)))
    }

    /// See [`Reachability::load_bytes`].
    pub fn load_bytes(&self, store: StoreId, conn: &Conn) -> usize {
        self.stores.get(&store).map_or(conn.bytes, |reach| reach.load_bytes(conn))
    }

    /// Iterates over the extra connections with no requests in flight, and the time (ns) until which each is kept.
    pub fn idle_extra(&self) -> impl Iterator<Item = (ConnKey, u64)> {
        let pools = self.with_extra.iter().filter_map(|store| self.stores.get(store));
        let extra = pools.flat_map(|reach| reach.extra.iter().map(|&key| (key, reach.keep_extra_until_ns)));
        extra.filter(|(key, _)| self.table.get(key).is_some_and(|conn| conn.requests == 0))
    }

    /// Returns the state of the store's primary connection, or `None` if there is none and a connect may start now.
    pub fn state(&self, store: StoreId, now_ns: u64) -> Option<ConnState> {
        let reach = self.stores.get(&store)?;
        match reach.primary.and_then(|key| Some((key, self.table.get(&key)?))) {
            Some((key, conn)) if conn.open => Some(ConnState::Open(key)),
            Some(_) => Some(ConnState::Connecting),
            None if now_ns < reach.retry_ns => Some(ConnState::Down(reach.retry_ns)),
            None => None,
        }
    }

    /// Returns true if no connection to `store` is open, and the last one has failed or its connect is overdue.
    pub fn is_failing(&self, store: StoreId) -> bool {
        let Some(reach) = self.stores.get(&store) else { return false };
        let open = reach.primary.and_then(|key| self.table.get(&key)).is_some_and(|c| c.open);
        !open && (reach.failures > 0 || self.is_overdue(store))
    }

    /// Returns whether the connect to `store`, which must not have ended, has taken unusually long.
    pub fn is_overdue(&self, store: StoreId) -> bool {
        self.stores.get(&store).and_then(|reach| reach.primary).is_some_and(|key| key.0 < self.first_timely_key)
    }

    /// Returns whether `store` has been so slow that its requests get more than the attempt timeout, or
    /// whether they would wait behind a reply that trickles.
    pub fn is_slow(&self, store: StoreId) -> bool {
        self.open_to(store).any(|(_, conn)| {
            let is_trickling = conn.decoder.has_partial_message() && self.has_trickled(store, conn.last_received_ns);
            is_trickling || conn.timeout_ns > self.attempt_timeout_ns
        })
    }

    /// Returns whether a reply of `store` has trickled shortly before `at_ns`.
    pub fn has_trickled(&self, store: StoreId, at_ns: u64) -> bool {
        self.stores.get(&store).is_some_and(|reach| at_ns < reach.may_trickle_until_ns)
    }

    /// Returns a random open connection that `is_allowed`, chosen by `random`.
    pub fn any_open(&self, random: u64, is_allowed: impl Fn(&Conn) -> bool) -> Option<ConnKey> {
        let first = ConnKey(if self.table.len() > CHOICES_MAX { (random >> 16) % self.last_key } else { 0 });
        let rotated = self.table.range(first..).chain(self.table.range(..first));
        let open = Vec::from_iter(
            rotated.filter(|(_, conn)| conn.open && is_allowed(conn)).map(|(&key, _)| key).take(CHOICES_MAX),
        );
        open.get((random % open.len().max(1) as u64) as usize).copied()
    }

    /// Removes a connection from the table and from its store's pool.
    pub fn remove(&mut self, key: ConnKey) -> Option<Conn> {
        self.end_connect(key);
        self.dialed_as_seeds.remove(&key);
        let conn = self.table.remove(&key)?;
        if let Some((store, reach)) = conn.store.and_then(|store| Some((store, self.stores.get_mut(&store)?))) {
            reach.primary.take_if(|first| *first == key);
            reach.extra.retain(|extra| *extra != key);
            if reach.extra.is_empty() {
                self.with_extra.remove(&store);
            }
        }
        Some(conn)
    }

    /// Returns the earliest time at which a connect may start, is overdue or times out, or an idle connection closes.
    pub fn next_deadline_ns(&self) -> u64 {
        let timers = [self.dial_from_ns, self.next_sweep_ns].into_iter().filter(|&at_ns| at_ns > 0);
        let connects =
            timers.chain(self.oldest_connect().into_iter().chain(self.next_overdue()).map(|(_, at_ns)| at_ns));
        connects.chain(self.idle_extra().map(|(_, until_ns)| until_ns)).min().unwrap_or(u64::MAX)
    }
}
