//! Connection management: opening and closing the connections to stores.
//!
//! Each store has one *primary* connection, opened on first use.
//!
//! One TCP stream carries at most a socket buffer per round trip, networks may limit each flow, and a short reply waits
//! behind all earlier bytes. A saturated store therefore gets *extra* connections. Reads use the first connection that
//! is not saturated. Writes move to the extra connections, which leaves the primary to reads.

use super::Actions;
use super::discovery::Refresh;
use super::eventual::ConnClock;
use super::handlers::PoolHandler;
use crate::call::SMALL_BYTES_MAX;
use crate::call::table::CallTable;
use crate::config::SessionConfig;
use crate::conns::diagnosis::Endpoint;
use crate::conns::{CONNECT_FACTOR_MAX, Conn, ConnKey, ConnState, Conns};
use crate::error::ConnectionError;
use crate::group::Member;
use bytes::Bytes;
use ringkv_wire::hello::{HandshakeStatus, Hello};
use ringkv_wire::ids::{Now, StoreId};

/// A connection is saturated when its load exceeds `window_bytes` divided by this. By default that is 1 MiB, or about
/// 1 ms at 10 Gbit/s.
const SATURATION_DIVISOR: usize = 16;
/// How long extra connections are kept after the store was last saturated.
const EXTRA_CONN_IDLE_NS: u64 = 10_000_000_000;
/// Minimum interval between attempts to open a store's extra connections.
const GROW_INTERVAL_NS: u64 = 1_000_000_000;
/// The session keeps this many connections even if they are idle.
const IDLE_CONNS_MAX: usize = 256;
/// A connection beyond [`IDLE_CONNS_MAX`] is closed after one to two such periods without a reply.
const CONN_IDLE_NS: u64 = 60_000_000_000;
/// A connection keeps an output buffer of up to this size between polls.
const OUTPUT_RETAINED_BYTES: usize = 16 << 10;

impl Conns {
    /// Removes a connection, and tells the driver to close it. The caller handles any requests in flight on it.
    pub(super) fn close(&mut self, key: ConnKey) {
        self.remove(key);
        self.actions.close.push(key);
    }

    /// Returns whether a dial of `to` may fail without harm, because the store has an open connection.
    fn is_spare(&self, to: &Endpoint) -> bool {
        to.store.is_some_and(|store| self.open_to(store).next().is_some())
    }

    /// Records why a connection is about to be removed.
    pub(super) fn record_error(&mut self, calls: &mut CallTable, key: ConnKey, error: ConnectionError) {
        if let Some(conn) = self.table.get(&key).filter(|conn| conn.open || !self.is_spare(&conn.dialed)) {
            let failure = conn.store.map(|store| (store.node, conn.dialed.address.clone(), error.clone()));
            calls.diagnosis.on_error(conn.dialed.clone(), error);
            self.actions.failed.extend(failure);
        }
    }

    /// Returns true if the combined load of `conns` would saturate a single connection.
    pub(super) fn is_saturated<'c>(
        &self,
        config: &SessionConfig,
        store: StoreId,
        conns: impl IntoIterator<Item = (ConnKey, &'c Conn)>,
    ) -> bool {
        let mut requests = 0;
        let mut bytes = 0;
        for (_, conn) in conns {
            requests += conn.requests;
            bytes += self.load_bytes(store, conn);
        }
        is_saturating(config, requests, bytes)
    }

    /// Returns the first unsaturated connection, or else the least loaded one. Preferring the first keeps the reads of
    /// different shards in one request. Returns `None` if the extra connections are no longer needed.
    pub(super) fn conn_for_reads(&self, config: &SessionConfig, now: Now, store: StoreId) -> Option<ConnKey> {
        self.stores.get(&store).filter(|reach| now.boot_ns < reach.keep_extra_until_ns)?;
        let free = self.open_to(store).find(|&one| !self.is_saturated(config, store, [one]));
        let load =
            |(_, conn): &(ConnKey, &Conn)| (conn.requests >= config.window_requests, self.load_bytes(store, conn));
        free.or_else(|| self.open_to(store).min_by_key(load)).map(|(key, _)| key)
    }

    /// Returns the oldest connect, if it has timed out.
    #[inline]
    pub(super) fn expired_connect(&self, now: Now) -> Option<ConnKey> {
        self.oldest_connect().filter(|&(_, deadline_ns)| deadline_ns <= now.boot_ns).map(|(key, _)| key)
    }

    /// Allows further connects, once the earlier ones no longer count toward the limit.
    #[inline]
    pub(super) fn expire_dial_limit(&mut self, now: Now) {
        if self.dial_from_ns <= now.boot_ns {
            self.dial_from_ns = 0;
        }
    }

    /// Closes the extra connections that are no longer needed and have no requests in flight.
    pub(super) fn shrink_pool(&mut self, now: Now) {
        if self.with_extra.is_empty() {
            return;
        }
        let idle = self.idle_extra().filter(|&(_, until_ns)| until_ns <= now.boot_ns);
        for (key, _) in idle.collect::<Vec<_>>() {
            self.close(key);
        }
    }

    /// Closes idle connections while there are more than [`IDLE_CONNS_MAX`]. A session that has joined a group keeps
    /// none.
    pub(super) fn close_idle(&mut self, member: &Member, now: Now) {
        let surplus = self.table.len().saturating_sub(if member.has_joined { 0 } else { IDLE_CONNS_MAX });
        if surplus == 0 {
            self.next_sweep_ns = 0;
        } else if now.boot_ns >= self.next_sweep_ns {
            self.next_sweep_ns = now.boot_ns + CONN_IDLE_NS;
            let idle = self.table.iter().filter(|(_, conn)| {
                let has_extra = conn.store.is_some_and(|store| self.with_extra.contains(&store));
                let is_unused = conn.in_flight.is_empty() && conn.last_received_ns + CONN_IDLE_NS <= now.boot_ns;
                conn.open && is_unused && !has_extra
            });
            for key in idle.map(|(&key, _)| key).take(surplus).collect::<Vec<_>>() {
                self.close(key);
            }
        }
    }

    /// Moves the connects, the output and the closes of all connections to `out`.
    pub(super) fn drain_actions(&mut self, out: &mut Actions) {
        self.with_output.sort_unstable();
        for key in self.with_output.drain(..) {
            let Some(conn) = self.table.get_mut(&key) else { continue };
            // A copy costs less than growing a new buffer frame by frame in each poll.
            let is_reused = conn.out.capacity() <= OUTPUT_RETAINED_BYTES;
            let bytes =
                if is_reused { Bytes::copy_from_slice(&conn.out) } else { std::mem::take(&mut conn.out).into() };
            conn.out.clear();
            self.actions.send.push((key, bytes));
        }
        out.connect.append(&mut self.actions.connect);
        out.send.append(&mut self.actions.send);
        out.close.append(&mut self.actions.close);
        out.failed.clear();
        out.failed.append(&mut self.actions.failed);
    }
}

impl PoolHandler<'_> {
    /// Returns the state of the store's primary connection, and starts connecting if there is none. A store that
    /// waits for other connects to finish also counts as connecting.
    #[inline]
    pub(super) fn ensure_connected(&mut self, now: Now, store: StoreId) -> ConnState {
        if let Some(state) = self.conns.state(store, now.boot_ns) {
            return state;
        }
        if now.boot_ns < self.conns.dial_from_ns {
            self.conns.queue_dial(store);
            return ConnState::Connecting;
        }
        let Some(key) = self.connect(now, store) else { return ConnState::Down(now.boot_ns + 100_000_000) };
        self.conns.stores.entry(store).or_default().primary = Some(key);
        ConnState::Connecting
    }

    /// Starts the queued connects for which there is room.
    pub(super) fn dial_queued(&mut self, now: Now) {
        while now.boot_ns >= self.conns.dial_from_ns
            && let Some(store) = self.conns.pop_queued_dial()
        {
            if self.conns.is_failing(store) || self.ensure_connected(now, store) != ConnState::Connecting {
                self.conns.changed.push(store);
            }
        }
        self.conns.expire_dial_limit(now);
    }

    /// Starts a connection to `store`. If the map has no address for it, requests a map refresh and returns `None`.
    fn connect(&mut self, now: Now, store: StoreId) -> Option<ConnKey> {
        let map = self.map.current.as_ref()?;
        let Some(address) = map.client_address(store).cloned() else {
            self.map.refresh(Refresh::Urgent);
            return None;
        };
        let hello = Hello { cluster: map.cluster, epoch: map.epoch, ..Hello::client(self.config.client, store) };
        Some(self.dial(now, Endpoint { store: Some(store), address }, hello))
    }

    /// Adds a connection, and tells the driver to open it.
    pub(super) fn dial(&mut self, now: Now, to: Endpoint, hello: Hello) -> ConnKey {
        let key = self.conns.add(to.clone(), now.boot_ns);
        self.conns.actions.connect.push((key, to.address.clone(), hello));
        if !self.conns.is_spare(&to) {
            self.calls.diagnosis.on_dial(to);
        }
        key
    }

    /// Checks the `hello` of a peer. Returns `None` if the session has removed the connection.
    pub(super) fn handshake_status(&self, key: ConnKey, hello: &Hello) -> Option<HandshakeStatus> {
        let conn = self.conns.table.get(&key)?;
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
        Some(status)
    }

    /// Makes a connection usable after a successful handshake.
    pub(super) fn on_accepted(&mut self, now: Now, key: ConnKey, hello: &Hello) {
        let handshake_ns = self.conns.handshake_ns(key, now.boot_ns);
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        self.calls.diagnosis.on_open(&conn.dialed);
        conn.open = true;
        conn.last_received_ns = now.boot_ns;
        conn.hello = Some(Box::new(*hello));
        conn.clock = ConnClock::new(now, conn.dialed_ns, hello.time_ms);
        conn.timeout_ns =
            handshake_ns.saturating_mul(2).min(CONNECT_FACTOR_MAX * self.config.attempt_timeout_ms * 1_000_000);
        if conn.is_seed && hello.from.node.0 != 0 {
            conn.store = Some(hello.from);
        }
        if let Some(reach) = conn.store.and_then(|store| self.conns.stores.get_mut(&store)) {
            conn.is_reconnect = reach.failures > 0;
            self.stats.reconnects += u64::from(conn.is_reconnect);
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
            self.map.keep_or_close_seed(self.conns, key);
        }
        self.map.end_backoff();
    }

    /// Updates the expected size of the store's read replies. If a large reply shows that the reads in flight saturate
    /// the store, the pool grows at once, so that the next write does not wait behind their replies.
    #[inline]
    pub(super) fn record_read_reply(&mut self, now: Now, store: StoreId, bytes: usize, keys: usize) {
        self.conns.stores.get_mut(&store).into_iter().for_each(|reach| reach.record_reply(bytes, keys));
        if bytes > SMALL_BYTES_MAX && self.conns.is_saturated(self.config, store, self.conns.open_to(store)) {
            self.grow_pool(now, store);
        }
    }

    /// Extends the lifetime of the store's extra connections and opens the missing ones.
    pub(super) fn grow_pool(&mut self, now: Now, store: StoreId) {
        let Some(reach) = self.conns.stores.get_mut(&store) else { return };
        reach.keep_extra_until_ns = now.boot_ns + EXTRA_CONN_IDLE_NS;
        if now.boot_ns < reach.next_grow_ns {
            return;
        }
        reach.next_grow_ns = now.boot_ns + GROW_INTERVAL_NS;
        for _ in reach.extra.len() + 1..self.config.connections {
            let Some(key) = self.connect(now, store) else { return };
            self.conns.stores.entry(store).or_default().extra.push(key);
            self.conns.with_extra.insert(store);
            self.stats.extra_connects += 1;
        }
    }
}

/// Returns true if this load saturates a connection.
#[inline]
pub(super) fn is_saturating(config: &SessionConfig, requests: usize, bytes: usize) -> bool {
    requests >= config.window_requests || bytes > config.window_bytes / SATURATION_DIVISOR
}
