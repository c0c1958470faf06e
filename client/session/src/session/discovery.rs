//! Cluster discovery: fetching the cluster map, and switching to a newer one.
//!
//! The session requests the map over an open connection. A store replies with its map only if that has a higher epoch,
//! so a needless request is cheap. Each reason for a refresh has its own rate limit.
//!
//! The session dials the seeds and the nodes of its map if no connection is open. It also dials one of them if a
//! refresh fails or brings nothing new, because its stores may be cut off from the cluster.
//!
//! The order of replies never decides between two clusters, or two copies of one. The first map must agree with all
//! seeds that answer, and a later one with all stores that still answer.

use super::handlers::{MapHandler, RefreshHandler};
use super::requests::{Request, RequestKind};
use super::retry::connect_backoff_ns;
use crate::call::table::{CallTable, CallTimes, Payload};
use crate::call::{CallId, Completion};
use crate::conns::diagnosis::Endpoint;
use crate::conns::{Conn, ConnKey, Conns};
use crate::error::{Cause, ConnectionError, Error};
use crate::scope::check_right;
use ringkv_wire::access::Right;
use ringkv_wire::address::Address;
use ringkv_wire::codec::WireError;
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::hello::{ANY_STORE, Hello};
use ringkv_wire::ids::{KeyspaceId, NodeId, Now, StoreId};
use ringkv_wire::msg::node;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of seeds contacted in parallel.
const CONCURRENT_SEEDS: usize = 3;
/// The same before the first map, when the seeds are compared.
const COMPARED_SEEDS: usize = 16;
/// The time for which the first map request waits for the other seeds, after one has answered.
const SEED_WAIT_NS: u64 = 100_000_000;
/// The time after which the first map is also requested from another seed. It doubles with each request in flight.
const HEDGE_NS: u64 = 200_000_000;
/// Minimum interval between two dials that follow a refresh without a newer map.
const PROBE_INTERVAL_NS: u64 = 2_000_000_000;
/// Minimum time since the last map request if only a higher epoch in a reply asks for a refresh. A rebalancing cluster
/// publishes a map every second, and most changes do not affect this client.
const EPOCH_INTERVAL_NS: u64 = 5_000_000_000;

/// Why the map may be outdated. The value is the minimum time since the last map request, in ns.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
pub(crate) enum Refresh {
    /// A call cannot go on with the current map.
    Urgent = 50_000_000,
    /// A connection has failed. The store's node may have left or have a new address.
    Unreachable = 1_000_000_000,
}

/// A call that waits for a map.
struct MapCall {
    call: CallId,
    /// The number of the first map request whose reply completes the call, or 0 if the cached map does.
    request: u64,
    min_epoch: u64,
}

/// The current cluster map and the state of its refresh.
#[derive(Default)]
pub(crate) struct MapState {
    pub current: Option<Arc<ClusterMap>>,
    /// The time from which a refresh is wanted, or `u64::MAX`.
    wanted_ns: u64,
    /// The highest epoch that a store has announced since the last map request, and the connection to that store.
    announced: Option<(u64, ConnKey)>,
    /// The connections to the stores that a rejected map has listed elsewhere. The next map request tests the first.
    incumbents: Vec<ConnKey>,
    /// The time of the last map request.
    requested_ns: u64,
    /// The number of map requests sent so far, and the number of the last one that succeeded.
    requests: u64,
    answered: u64,
    in_flight: bool,
    /// The earliest time for the next map request after a failure.
    retry_ns: u64,
    failures: u32,
    next_probe_ns: u64,
    /// Counts the dials, to rotate over the seeds and the nodes.
    dials: usize,
    waiting_calls: Vec<MapCall>,
}

impl MapState {
    pub fn new(now: Now, random: u64) -> MapState {
        MapState { wanted_ns: now.boot_ns, dials: random as u32 as usize, ..MapState::default() }
    }

    /// Returns the epoch of the map, or 0 if there is none.
    pub fn epoch(&self) -> u64 {
        self.current.as_ref().map_or(0, |map| map.epoch)
    }

    /// Checks that the session's token has `right` on `keyspace`, as far as the map tells.
    ///
    /// A store refuses a request as a whole, so one forbidden key would fail the keys of other calls too.
    #[inline]
    pub fn check_right(&self, keyspace: KeyspaceId, right: Right) -> Result<(), Error> {
        self.current.as_ref().map_or(Ok(()), |map| check_right(map, keyspace, right))
    }

    /// Schedules a refresh.
    pub fn refresh(&mut self, reason: Refresh) {
        self.wanted_ns = self.wanted_ns.min(self.requested_ns + reason as u64);
    }

    /// Schedules a refresh, and returns the number that its request will have.
    pub fn refresh_for_call(&mut self) -> u64 {
        self.refresh(Refresh::Urgent);
        self.requests + 1
    }

    /// Records that the store on `conn` has a map of `epoch`. Returns whether that map is newer than the session's.
    pub fn observe_epoch(&mut self, epoch: u64, conn: ConnKey) -> bool {
        let is_newer = epoch > self.epoch();
        if is_newer && self.announced.is_none_or(|(highest, _)| epoch >= highest) {
            self.announced = Some((epoch, conn));
        }
        is_newer
    }

    /// Returns whether the session lacks the map of `epoch`, and then schedules a refresh. A write that is refused at a
    /// size limit is repeated until that map is here, because only the map tells the keyspace and its limit.
    pub fn request_epoch(&mut self, epoch: u64) -> bool {
        let is_newer = epoch > self.epoch();
        if is_newer {
            self.refresh(Refresh::Urgent);
        }
        is_newer
    }

    /// Backs off after a connection to a seed or a map request failed.
    pub fn back_off(&mut self, now: Now, random: u64) {
        self.failures = self.failures.saturating_add(1);
        self.retry_ns = now.boot_ns + connect_backoff_ns(self.failures, random);
    }

    /// Ends the backoff, because a connection has just opened.
    pub fn end_backoff(&mut self) {
        self.retry_ns = 0;
    }

    /// Returns the time of the next map request, or `u64::MAX` if none is needed or one is in flight.
    pub fn due_ns(&self) -> u64 {
        let for_epoch_ns = self.announced.map_or(u64::MAX, |_| self.requested_ns + EPOCH_INTERVAL_NS);
        if self.in_flight { u64::MAX } else { self.wanted_ns.min(for_epoch_ns).max(self.retry_ns) }
    }

    /// Returns the next address to dial. Once there is a map, its nodes alternate with the seeds: a long-running client
    /// may outlive either.
    fn next_address(&mut self, seeds: &[Address]) -> Option<Address> {
        self.dials = self.dials.wrapping_add(1);
        let seed = |index: usize| seeds.get(index.checked_rem(seeds.len())?).cloned();
        match &self.current {
            None => seed(self.dials),
            Some(_) if self.dials.is_multiple_of(2) => seed(self.dials / 2),
            Some(map) => {
                let node = map.nodes.get((self.dials / 2).checked_rem(map.nodes.len())?)?;
                Some(node.address_for_clients().clone())
            }
        }
    }

    /// Schedules a retry after a map request failed. Returns the connections that the request should have tested.
    pub fn on_request_failed(&mut self, now: Now, random: u64) -> Vec<ConnKey> {
        self.in_flight = false;
        self.wanted_ns = now.boot_ns;
        self.back_off(now, random);
        std::mem::take(&mut self.incumbents)
    }

    #[inline]
    pub fn initial_cause(&self) -> Cause {
        if self.current.is_some() { Cause::NotSent } else { Cause::NoMap }
    }

    pub fn submit_call(&mut self, calls: &mut CallTable, request: u64, min_epoch: u64, times: CallTimes) -> CallId {
        let call = calls.open(Payload::Other, Completion::Map(Err(Error::PLACEHOLDER)), 0, times, Cause::NoMap);
        match self.current.as_ref().filter(|_| request == 0) {
            Some(map) => calls.complete(call, Completion::Map(Ok(map.clone()))),
            None => self.waiting_calls.push(MapCall { call, request, min_epoch }),
        }
        call
    }

    /// Completes the map calls that the current map satisfies, and schedules a refresh for the others.
    fn complete_calls(&mut self, calls: &mut CallTable) {
        let Some(map) = self.current.clone() else { return };
        for waiting in std::mem::take(&mut self.waiting_calls) {
            if waiting.request <= self.answered && waiting.min_epoch <= map.epoch {
                calls.complete(waiting.call, Completion::Map(Ok(map.clone())));
            } else if calls.progress(waiting.call, 0).is_some() {
                self.refresh(Refresh::Urgent);
                self.waiting_calls.push(waiting);
            }
        }
    }

    /// Drops the map calls that were cancelled or have expired.
    pub fn purge(&mut self, calls: &mut CallTable) {
        self.waiting_calls.retain(|waiting| calls.progress(waiting.call, 0).is_some());
    }

    /// Makes a seed connection the primary connection of its store if possible. Otherwise closes it, unless it has a
    /// request in flight or a pending refresh may need it.
    pub fn keep_or_close_seed(&self, conns: &mut Conns, key: ConnKey) {
        let Some(map) = &self.current else { return };
        let Some(conn) = conns.table.get_mut(&key) else { return };
        let is_ours = conn.hello.as_ref().is_some_and(|it| it.cluster == map.cluster && !it.is_elsewhere_than(map));
        let known = conn.store.filter(|&store| is_ours && map.address(store).is_some());
        if let Some(store) = known {
            let reach = conns.stores.entry(store).or_default();
            if reach.primary.is_none() || reach.primary == Some(key) {
                reach.primary = Some(key);
                conn.is_seed = false;
                return;
            }
        }
        // The store's primary connection may be connecting to an old address, and then cannot fetch the map.
        let has_newer_map = self.announced.is_some_and(|(_, announcer)| announcer == key);
        let is_idle = conn.requests == 0;
        let is_open = conn.open;
        let is_only_source = self.due_ns() < u64::MAX && conns.table.values().filter(|c| c.open).take(2).count() == 1;
        if is_idle && !(is_open && (has_newer_map || is_only_source)) {
            conns.close(key);
        }
    }
}

impl RefreshHandler<'_> {
    /// Requests the map, because a refresh is due. Dials first if no connection is open.
    pub(super) fn request_map(&mut self, now: Now) {
        let conns = || self.conns.table.values();
        if self.map.current.is_none()
            && conns().any(|conn| !conn.open)
            && let Some(first_ns) = conns().filter(|conn| conn.open).map(|conn| conn.last_received_ns).min()
            && now.boot_ns < first_ns + SEED_WAIT_NS
        {
            return self.map.retry_ns = first_ns + SEED_WAIT_NS;
        }
        // Another copy would only take bandwidth from a large first map that is arriving.
        let is_receiving =
            |conn: &Conn| conn.decoder.has_partial_message() && now.boot_ns < conn.last_received_ns + HEDGE_NS;
        if self.map.current.is_none() && conns().any(is_receiving) {
            return self.map.retry_ns = now.boot_ns + HEDGE_NS;
        }
        self.map.incumbents.retain(|key| self.conns.table.contains_key(key));
        // Another store may not have the announced map yet.
        let announcer = self.map.announced.map(|(_, conn)| conn).filter(|conn| self.conns.table.contains_key(conn));
        let is_first = self.map.current.is_none();
        let is_free = |conn: &Conn| !is_first || conn.in_flight.is_empty();
        let preferred =
            self.map.incumbents.first().copied().or(announcer).filter(|key| is_free(&self.conns.table[key]));
        if let Some(conn) = preferred.or_else(|| self.conns.any_open(self.rng.next_u64(), is_free)) {
            let mut body = Vec::new();
            node::encode_map_request(self.map.epoch(), &mut body);
            self.map.requested_ns = now.boot_ns;
            if is_first {
                // All calls wait for this map, so the next seed is asked too if the reply is late.
                self.map.wanted_ns = now.boot_ns + (HEDGE_NS << self.requests.table.iter().count().min(4));
            } else {
                self.map.in_flight = true;
                self.map.wanted_ns = u64::MAX;
            }
            self.map.announced = None;
            self.map.requests += 1;
            self.stats.map_refetches += u64::from(self.map.current.is_some());
            if let Some(store) = self.conns.table.get(&conn).and_then(|c| c.store).filter(|_| self.map.epoch() > 0) {
                for waiting in &self.map.waiting_calls {
                    self.calls.progress(waiting.call, 0).into_iter().for_each(|progress| progress.set_store(store));
                }
            }
            let request = Request::new(conn, now, RequestKind::Map);
            self.requests.send(self.config, self.conns, now, request, Kind::Map, &body);
            // A path with a wrong MTU delivers the small replies of this store, but never its map.
            if !is_first && self.map.failures > 0 {
                self.seek_newer_map(now);
            }
            return;
        }
        let in_flight = self.conns.seeds().count();
        let seeds_max = if self.map.current.is_some() { CONCURRENT_SEEDS } else { COMPARED_SEEDS };
        let limit = seeds_max.min(self.config.seeds.len()) + usize::from(self.map.current.is_some());
        (in_flight..limit).for_each(|_| self.dial_seed(now));
        // This is only a fallback: a seed that connects or fails resets the retry time.
        self.map.retry_ns = now.boot_ns + self.config.attempt_timeout_ms * 1_000_000;
    }

    /// Dials the next seed or node. If most nodes fail, their addresses may have changed, which only a seed can tell.
    fn seek_newer_map(&mut self, now: Now) {
        // A seed that announces a newer map stays connected until a map request succeeds.
        if now.boot_ns < self.map.next_probe_ns || self.conns.seeds().count() >= COMPARED_SEEDS {
            return;
        }
        self.map.next_probe_ns = now.boot_ns + PROBE_INTERVAL_NS;
        let failing = self.conns.stores.keys().filter(|&&store| self.conns.is_failing(store));
        let failing_nodes = BTreeSet::from_iter(failing.map(|store| store.node)).len();
        let tried_nodes = BTreeSet::from_iter(self.conns.stores.keys().map(|store| store.node)).len();
        if 2 * failing_nodes > tried_nodes {
            let config = self.config;
            config.seeds.iter().take(COMPARED_SEEDS).for_each(|seed| self.dial_any_store(now, seed.clone()));
        }
        self.dial_seed(now);
    }

    /// Starts a connection to any store of the next seed or node.
    fn dial_seed(&mut self, now: Now) {
        if let Some(address) = self.map.next_address(&self.config.seeds) {
            self.dial_any_store(now, address);
        }
    }

    fn dial_any_store(&mut self, now: Now, address: Address) {
        let cluster = self.map.current.as_ref().map_or(self.config.cluster, |map| map.cluster);
        let any = StoreId { node: NodeId(0), store: ANY_STORE };
        let hello = Hello { cluster, ..Hello::client(self.config.client, any) };
        self.pool().dial(now, Endpoint { store: None, address }, hello);
    }
}

impl MapHandler<'_> {
    /// Finishes a map request with its reply.
    pub(super) fn on_map_message(&mut self, now: Now, key: ConnKey, message: Message) -> Result<(), WireError> {
        self.requests.finish(self.conns, message.id);
        let result = self.on_map_reply(now, key, message.body);
        if result.is_err() {
            self.failures().on_map_failure(now);
        }
        // Close a seed that has no map, so that the next seed is tried. After an error, the caller closes it, once it
        // has recorded the cause.
        if result.is_ok() && self.map.current.is_none() {
            self.failures().close_conn(now, key, Cause::Disconnected);
        }
        result
    }

    /// Handles a map reply. Installs the map if it is the first one, or a newer map of the same cluster.
    fn on_map_reply(&mut self, now: Now, key: ConnKey, body: bytes::Bytes) -> Result<(), WireError> {
        let (header, map) = node::decode_map_reply(body)?;
        if header.status != Status::Ok || (map.is_none() && self.map.current.is_none()) {
            if self.map.current.is_none() {
                self.conns.record_error(self.calls, key, ConnectionError::Refused(header.status));
            }
            self.failures().on_map_failure(now);
            return Ok(());
        }
        self.map.incumbents.clear();
        let current = self.map.current.as_ref();
        let newer = map.filter(|map| current.is_none_or(|old| map.cluster == old.cluster && map.epoch > old.epoch));
        let newer = newer.filter(|map| self.check_identity(now, key, map));
        if newer.is_none() && self.map.current.is_none() {
            self.failures().on_map_failure(now);
            return Ok(());
        }
        self.map.in_flight = false;
        self.map.failures = 0;
        if self.map.incumbents.is_empty() {
            self.map.answered = self.map.requests;
        }
        if self.map.current.is_none() {
            self.end_hedging();
        }
        let is_new = newer.is_some();
        if let Some(map) = newer {
            self.install_map(now, Arc::new(map));
        }
        self.map.complete_calls(self.calls);
        // A seed that is still connecting may yet bring the newer map.
        let seeds = self.conns.seeds().filter(|(_, conn)| conn.open || is_new);
        seeds
            .map(|(&key, _)| key)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|key| self.map.keep_or_close_seed(self.conns, key));
        if !is_new {
            self.refresh().seek_newer_map(now);
        }
        Ok(())
    }

    /// Gives up the other requests for the first map. Their connections may be stuck.
    fn end_hedging(&mut self) {
        self.map.wanted_ns = u64::MAX;
        for (id, key) in Vec::from_iter(self.requests.table.iter().map(|(id, request)| (id, request.conn))) {
            self.requests.finish(self.conns, id);
            self.conns.close(key);
        }
    }

    /// Returns whether `map`, which has arrived on `source`, agrees with the stores on the other connections.
    fn check_identity(&mut self, now: Now, source: ConnKey, map: &ClusterMap) -> bool {
        let hellos = self.conns.table.iter().filter_map(|(&key, conn)| Some((key, conn.hello.as_ref()?, &conn.dialed)));
        // A fingerprint is too costly to compute for each of thousands of connections.
        let listed = BTreeMap::from_iter(map.nodes.iter().map(|node| (node.id, node.address.fingerprint())));
        let agrees =
            |hello: &Hello| hello.cluster == map.cluster && listed.get(&hello.from.node) == Some(&hello.address);
        let contradicting = Vec::from_iter(hellos.filter(|(_, hello, _)| !agrees(hello) && hello.contradicts(map)));
        let keys = Vec::from_iter(contradicting.iter().map(|it| it.0));
        // A store that has returned to an earlier address contradicts its own map for a moment.
        let from = self.conns.table.get(&source).filter(|_| !keys.contains(&source));
        let Some(((_, hello, dialed), from)) = contradicting.first().zip(from) else { return true };
        if self.map.current.is_some() {
            self.map.incumbents = keys;
            self.map.refresh(Refresh::Urgent);
            return false;
        }
        let conflict =
            ConnectionError::Unusable(hello.describe_conflict(&dialed.address, map, &from.dialed.address).into());
        for key in Vec::from_iter(self.conns.table.keys().copied()) {
            self.conns.record_error(self.calls, key, conflict.clone());
            self.failures().close_conn(now, key, Cause::Disconnected);
        }
        false
    }

    /// Switches to a map that another session of the group has fetched.
    pub(super) fn adopt_group_map(&mut self, now: Now, map: Arc<ClusterMap>) {
        if self.map.current.is_none() {
            self.map.wanted_ns = u64::MAX;
        }
        self.install_map(now, map);
        self.map.complete_calls(self.calls);
    }

    /// Switches to a new map, updates connections, shards and queued keys to match, and routes the keys that waited.
    fn install_map(&mut self, now: Now, map: Arc<ClusterMap>) {
        let map = self.member.publish(map);
        let previous = self.map.current.clone();
        // A closed connection changes the targets of its shards, so the new map's choice of targets must follow it.
        if let Some(previous) = previous.as_ref().filter(|previous| !map.nodes.starts_with(&previous.nodes)) {
            self.disconnect_moved_stores(now, previous, &map);
        }
        self.shards.follow_map(&map, &self.member.group);
        self.map.announced.take_if(|(epoch, _)| *epoch <= map.epoch);
        let has_drops = previous.is_some_and(|previous| previous.keyspaces.iter().any(|old| map.is_dropped(old.id)));
        self.calls.diagnosis.set_map(map.clone());
        self.map.current = Some(map);
        self.routes().reroute_removed_shards();
        if has_drops {
            // Such keys would make stores reject the requests that they share with other keys.
            self.routes().requeue_all();
        }
        self.routes().route_unrouted();
        self.eventual_routes().reroute_all();
        self.queries.release_all();
    }

    /// Closes the connections to the stores that `map` lists at another address than `previous`, or not at all.
    fn disconnect_moved_stores(&mut self, now: Now, previous: &ClusterMap, map: &ClusterMap) {
        let has_moved = |store: StoreId| previous.client_address(store) != map.client_address(store);
        let pools = self.conns.stores.iter().filter(|(store, _)| has_moved(**store));
        let keys: Vec<ConnKey> = pools.flat_map(|(_, reach)| reach.all()).collect();
        // These losses are no reason for another refresh.
        let wanted_ns = self.map.wanted_ns;
        keys.into_iter().for_each(|key| self.failures().close_conn(now, key, Cause::Disconnected));
        self.map.wanted_ns = wanted_ns;
        // Failures at the old address say nothing about the new one.
        self.conns.stores.retain(|store, _| !has_moved(*store));
    }
}
