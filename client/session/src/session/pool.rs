//! Connection management: choosing, opening and closing the connections to stores.
//!
//! A shard's requests go to its target store, or to the next reachable replica. Each store has one *primary*
//! connection, opened on first use.
//!
//! One TCP stream carries at most a socket buffer per round trip, networks may limit each flow, and a short reply waits
//! behind all earlier bytes. A saturated store therefore gets *extra* connections. Reads use the first connection that
//! is not saturated. Writes move to the extra connections, which leaves the primary to reads.
//!
//! The writes of one shard are never in flight on two connections at once. A write that its caller abandoned therefore
//! cannot be overtaken by the next write to the same key, unless its attempt has also timed out.

use super::Session;
use super::discovery::Refresh;
use super::requests::Request;
use crate::call::SMALL_BYTES_MAX;
use crate::call::queued_key::Lane;
use crate::conns::diagnosis::Endpoint;
use crate::conns::{Conn, ConnKey, ConnState};
use crate::error::{Cause, ConnectionError};
use crate::session::retry::connect_backoff_ns;
use ringkv_wire::hello::Hello;
use ringkv_wire::ids::{Now, StoreId};
use std::collections::BTreeSet;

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

impl Session {
    /// Returns the primary connection to the shard's target, or to the next reachable replica, which becomes the
    /// target.
    ///
    /// Returns `None` if the shard must wait for a connect or for a reconnect backoff.
    pub(super) fn pick_connection(&mut self, now: Now, s: usize) -> Option<ConnKey> {
        let mut earliest_ns = u64::MAX;
        let mut connecting = false;
        let mut target = self.shards[s].target;
        for _ in 0..self.shards[s].replicas.len().max(1) {
            match self.ensure_connected(now, target) {
                ConnState::Open(key) => {
                    self.shards[s].target = target;
                    self.shards[s].retry_ns = 0;
                    return Some(key);
                }
                // Wait for a connect only if the store has not failed before. Otherwise try the other replicas
                // meanwhile.
                ConnState::Connecting if !self.conns.is_failing(target) => return None,
                ConnState::Connecting => connecting = true,
                ConnState::Down(until_ns) => earliest_ns = earliest_ns.min(until_ns),
            }
            target = self.shards[s].next_replica(target);
        }
        let shard = &mut self.shards[s];
        // No replica is connected. Wake up when the first reconnect backoff ends, but keep the shard ready if a connect
        // may finish before then.
        match connecting {
            true if earliest_ns < u64::MAX => shard.retry_ns = earliest_ns,
            true => {}
            false => shard.ready_ns = earliest_ns,
        }
        None
    }

    /// Returns the state of the store's primary connection, and starts connecting if there is none. A store that
    /// waits for other connects to finish also counts as connecting.
    pub(super) fn ensure_connected(&mut self, now: Now, store: StoreId) -> ConnState {
        if let Some(state) = self.conns.state(store, now.boot_ns) {
            return state;
        }
        if now.boot_ns < self.conns.dial_from_ns {
            return ConnState::Connecting;
        }
        let Some(key) = self.connect(now, store) else { return ConnState::Down(now.boot_ns + 100_000_000) };
        self.conns.stores.entry(store).or_default().primary = Some(key);
        ConnState::Connecting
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
        self.out.connect.push((key, to.address.clone(), hello));
        if !self.is_spare(&to) {
            self.calls.diagnosis.on_dial(to);
        }
        key
    }

    /// Returns whether a dial of `to` may fail without harm, because the store has an open connection.
    fn is_spare(&self, to: &Endpoint) -> bool {
        to.store.is_some_and(|store| self.conns.open_to(store).next().is_some())
    }

    /// Records why a connection is about to be removed.
    pub(super) fn record_conn_error(&mut self, key: ConnKey, error: ConnectionError) {
        if let Some(conn) = self.conns.table.get(&key).filter(|conn| conn.open || !self.is_spare(&conn.dialed)) {
            self.calls.diagnosis.on_error(conn.dialed.clone(), error);
        }
    }

    /// Chooses the connection for the next read or write request of shard `s`, and grows the pool if it is saturated.
    ///
    /// Returns `None` if the shard's writes must first finish on their previous connection.
    pub(super) fn pick_from_pool(&mut self, now: Now, s: usize, lane: Lane, primary: ConnKey) -> Option<ConnKey> {
        let store = self.shards[s].target_of(lane);
        let write = lane == Lane::Write;
        let reach = self.conns.stores.get(&store)?;
        let conn = self.conns.table.get(&primary)?;
        if reach.extra.is_empty() && !self.is_saturating(conn.requests, reach.load_bytes(conn)) {
            return Some(primary);
        }
        if self.is_saturated(store, self.conns.open_to(store)) {
            self.grow_pool(now, store);
        }
        if self.conns.stores.get(&store).is_none_or(|reach| reach.extra.is_empty()) {
            return Some(primary);
        }
        if write { self.conn_for_writes(now, s, primary) } else { self.conn_for_reads(now, store).or(Some(primary)) }
    }

    /// Returns true if the combined load of `conns` would saturate a single connection.
    fn is_saturated<'c>(&self, store: StoreId, conns: impl IntoIterator<Item = (ConnKey, &'c Conn)>) -> bool {
        let mut requests = 0;
        let mut bytes = 0;
        for (_, conn) in conns {
            requests += conn.requests;
            bytes += self.conns.load_bytes(store, conn);
        }
        self.is_saturating(requests, bytes)
    }

    fn is_saturating(&self, requests: usize, bytes: usize) -> bool {
        requests >= self.config.window_requests || bytes > self.config.window_bytes / SATURATION_DIVISOR
    }

    /// Updates the expected size of the store's read replies. If a large reply shows that the reads in flight saturate
    /// the store, the pool grows at once, so that the next write does not wait behind their replies.
    pub(super) fn record_read_reply(&mut self, now: Now, store: StoreId, bytes: usize, keys: usize) {
        self.conns.stores.get_mut(&store).into_iter().for_each(|reach| reach.record_reply(bytes, keys));
        if bytes > SMALL_BYTES_MAX && self.is_saturated(store, self.conns.open_to(store)) {
            self.grow_pool(now, store);
        }
    }

    /// Extends the lifetime of the store's extra connections and opens the missing ones.
    fn grow_pool(&mut self, now: Now, store: StoreId) {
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

    /// Returns the first unsaturated connection, or else the least loaded one. Preferring the first keeps the reads of
    /// different shards in one request. Returns `None` if the extra connections are no longer needed.
    fn conn_for_reads(&self, now: Now, store: StoreId) -> Option<ConnKey> {
        self.conns.stores.get(&store).filter(|reach| now.boot_ns < reach.keep_extra_until_ns)?;
        let free = self.conns.open_to(store).find(|&one| !self.is_saturated(store, [one]));
        let load = |(_, conn): &(ConnKey, &Conn)| {
            (conn.requests >= self.config.window_requests, self.conns.load_bytes(store, conn))
        };
        free.or_else(|| self.conns.open_to(store).min_by_key(load)).map(|(key, _)| key)
    }

    /// Returns the connection for the writes of shard `s`, or `None` while they drain before a switch.
    ///
    /// Shards are assigned to extra connections round-robin, and stay there for as long as the pool is needed.
    fn conn_for_writes(&mut self, now: Now, s: usize, primary: ConnKey) -> Option<ConnKey> {
        let shard = &self.shards[s];
        let reach = self.conns.stores.get_mut(&shard.target)?;
        let is_needed = now.boot_ns < reach.keep_extra_until_ns;
        let own = shard.writes_conn.filter(|key| *key == primary || reach.extra.contains(key));
        // Leave the primary only when all extra connections are open. Otherwise the first would get every shard.
        let is_open = |key| self.conns.table.get(key).is_some_and(|conn| conn.open);
        let moves = if own.is_none_or(|key| key == primary) {
            is_needed && reach.extra.iter().all(is_open)
        } else {
            !is_needed
        };
        if !moves {
            return own.or(Some(primary));
        }
        // Drain the old connection first, so that a later write cannot overtake an earlier one.
        if own.is_some() && shard.writes.in_flight > 0 {
            return None;
        }
        if !is_needed {
            return Some(primary);
        }
        reach.round_robin = (reach.round_robin + 1) % reach.extra.len();
        self.shards[s].writes_conn = Some(reach.extra[reach.round_robin]);
        self.shards[s].writes_conn
    }

    /// Closes the extra connections that are no longer needed and have no requests in flight.
    pub(super) fn shrink_pool(&mut self, now: Now) {
        if self.conns.with_extra.is_empty() {
            return;
        }
        let idle = self.conns.idle_extra().filter(|&(_, until_ns)| until_ns <= now.boot_ns);
        for (key, _) in idle.collect::<Vec<_>>() {
            self.conns.remove(key);
            self.out.close.push(key);
        }
    }

    /// Closes idle connections while there are more than [`IDLE_CONNS_MAX`]. A session that has joined a group keeps
    /// none.
    pub(super) fn close_idle_conns(&mut self, now: Now) {
        let surplus = self.conns.table.len().saturating_sub(if self.member.has_joined { 0 } else { IDLE_CONNS_MAX });
        if surplus == 0 {
            self.conns.next_sweep_ns = 0;
        } else if now.boot_ns >= self.conns.next_sweep_ns {
            self.conns.next_sweep_ns = now.boot_ns + CONN_IDLE_NS;
            let busy: BTreeSet<ConnKey> = self.requests.iter().map(|(_, request)| request.conn).collect();
            let idle = self.conns.table.iter().filter(|(key, conn)| {
                let has_extra = conn.store.is_some_and(|store| self.conns.with_extra.contains(&store));
                conn.open && conn.last_received_ns + CONN_IDLE_NS <= now.boot_ns && !busy.contains(key) && !has_extra
            });
            for key in idle.map(|(&key, _)| key).take(surplus).collect::<Vec<_>>() {
                self.conns.remove(key);
                self.out.close.push(key);
            }
        }
    }

    /// Closes the connections whose connect or handshake has timed out.
    pub(super) fn expire_connects(&mut self, now: Now) {
        let mut seeds = 0;
        while let Some((key, _)) = self.conns.oldest_connect().filter(|&(_, deadline_ns)| deadline_ns <= now.boot_ns) {
            seeds += usize::from(self.conns.table.get(&key).is_some_and(|conn| conn.is_seed));
            self.close_conn(now, key, Cause::TimedOut);
        }
        if seeds > 0 {
            // With a map, the seeds and the nodes take turns.
            let candidates = self.map.current.as_ref().map_or(self.config.seeds.len(), |map| 2 * map.nodes.len());
            self.conns.on_seeds_expired(seeds, candidates);
        }
        if self.conns.dial_from_ns <= now.boot_ns {
            self.conns.dial_from_ns = 0;
        }
    }

    /// Tells the driver to close a connection, and handles it as lost.
    pub(super) fn close_conn(&mut self, now: Now, key: ConnKey, cause: Cause) {
        if let Some(conn) = self.conns.table.get(&key) {
            if cause == Cause::TimedOut {
                if let Some(store) = conn.store.filter(|&store| !self.conns.is_failing(store)) {
                    self.suspect_silent_node(now, store);
                }
                self.record_conn_error(key, ConnectionError::TimedOut);
            }
            self.out.close.push(key);
            self.on_conn_lost(now, key, cause);
        }
    }

    /// Marks the other stores of a node as failing, if `store` has timed out and the whole node has been silent. Each
    /// would otherwise cost some call its own timeout. A wrong suspicion costs a connect and a redirect per store.
    fn suspect_silent_node(&mut self, now: Now, store: StoreId) {
        let Some(node) = self.map.current.as_ref().and_then(|map| map.node(store.node)) else { return };
        let since_ns = now.boot_ns.saturating_sub(self.config.attempt_timeout_ms * 1_000_000);
        if node.store_ids().flat_map(|it| self.conns.open_to(it)).any(|(_, conn)| conn.last_received_ns > since_ns) {
            return;
        }
        // A store with a request in flight answers it, or times out by itself.
        let busy: BTreeSet<StoreId> = self.requests.iter().map(|(_, request)| request.store).collect();
        for other in node.store_ids().filter(|other| *other != store && !busy.contains(other)) {
            let is_open = self.conns.open_to(other).next().is_some();
            let reach = self.conns.stores.entry(other).or_default();
            reach.failures = reach.failures.max(1);
            for key in reach.all().filter(|_| is_open).collect::<Vec<_>>() {
                self.conns.remove(key);
                self.out.close.push(key);
            }
        }
    }

    /// Removes a lost connection, retries its requests and starts the store's reconnect backoff.
    ///
    /// The store's other connections are closed too, because each would otherwise need its own timeout to detect the
    /// same failure. The exception is an extra connection that failed to connect, which is simply removed.
    pub(super) fn on_conn_lost(&mut self, now: Now, key: ConnKey, cause: Cause) {
        let Some(conn) = self.conns.table.get(&key) else { return };
        let reach = conn.store.and_then(|store| self.conns.stores.get(&store));
        if !conn.open && reach.is_some_and(|reach| reach.extra.contains(&key)) {
            self.conns.remove(key);
            return;
        }
        // A seed connection may know its store without being in the store's pool. It does not take the pool with it.
        let pool = reach.filter(|reach| reach.all().any(|member| member == key));
        let others: Vec<ConnKey> = pool.iter().flat_map(|reach| reach.all()).filter(|other| *other != key).collect();
        let Some(conn) = self.conns.remove(key) else { return };
        if let Some(reach) = conn.store.and_then(|store| self.conns.stores.get_mut(&store)) {
            reach.failures += 1;
            reach.retry_ns = now.boot_ns + connect_backoff_ns(reach.failures + 2, self.rng.next_u64());
            self.map.refresh(Refresh::Unreachable);
        }
        if conn.is_seed {
            self.map.back_off(now, self.rng.next_u64());
        }
        for &other in &others {
            self.conns.remove(other);
            self.out.close.push(other);
        }
        let is_lost = |request: &Request| request.conn == key || others.contains(&request.conn);
        let lost: Vec<u64> = self.requests.iter().filter(|(_, r)| is_lost(r)).map(|(id, _)| id).collect();
        lost.into_iter().for_each(|id| self.fail_request(now, id, cause));
    }
}
