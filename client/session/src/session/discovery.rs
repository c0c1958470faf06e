//! Cluster discovery: fetching and refreshing the cluster map.
//!
//! The session requests the map over any open connection, and connects to the seeds if there is none. It refreshes the
//! map when a reply has a newer epoch, when a shard has moved, or when a store is unreachable.

use super::Session;
use super::requests::{Request, RequestKind};
use crate::call::Completion;
use crate::conns::ConnKey;
use crate::error::Cause;
use crate::retry::backoff_ns;
use ringkv_wire::codec::WireError;
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::{ANY_STORE, Hello};
use ringkv_wire::ids::{NodeId, Now, StoreId};
use ringkv_wire::msg::node;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::sync::Arc;

/// Maximum number of seeds contacted in parallel.
const CONCURRENT_SEEDS: usize = 3;
/// Minimum time from a successful map reply to the next refresh.
const REFRESH_INTERVAL_NS: u64 = 50_000_000;

/// Minimum interval between forced refreshes.
const FORCED_REFRESH_INTERVAL_NS: u64 = 2_000_000_000;

/// The current cluster map and the state of its refresh.
pub(crate) struct MapState {
    pub current: Option<Arc<ClusterMap>>,
    needs_refresh: bool,
    /// True if the map may be wrong although no newer epoch is known. The next request then sends epoch 0, which makes
    /// the store return its whole map.
    force_refresh: bool,
    /// The earliest time for the next forced refresh.
    next_forced_ns: u64,
    /// The earliest time for the next map request.
    retry_ns: u64,
    failures: u32,
    next_seed: usize,
    in_flight: bool,
}

impl MapState {
    pub fn new(now: Now, random: u64) -> MapState {
        MapState {
            current: None,
            needs_refresh: true,
            force_refresh: false,
            next_forced_ns: 0,
            retry_ns: now.boot_ns,
            failures: 0,
            next_seed: random as u32 as usize,
            in_flight: false,
        }
    }

    /// Requests a refresh if `needed` is true.
    pub fn refresh_if(&mut self, needed: bool) {
        self.needs_refresh |= needed;
    }

    /// Forces a refresh, subject to the rate limit, because an unreachable store may have a new address.
    pub fn on_store_unreachable(&mut self, now: Now) {
        if !self.needs_refresh && now.boot_ns >= self.next_forced_ns {
            self.mark_stale(now);
        }
    }

    /// Requests a refresh because a store contradicts the map. The refresh is forced if the rate limit allows, since
    /// two maps with the same epoch can have different addresses.
    pub fn mark_stale(&mut self, now: Now) {
        self.needs_refresh = true;
        if now.boot_ns >= self.next_forced_ns {
            self.force_refresh = true;
            self.next_forced_ns = now.boot_ns + FORCED_REFRESH_INTERVAL_NS;
        }
    }

    /// Backs off after a seed connection failed.
    pub fn on_seed_lost(&mut self, now: Now, random: u64) {
        self.failures += 1;
        self.retry_ns = now.boot_ns + backoff_ns(self.failures, random);
    }

    /// Returns the time of the next map request, or `u64::MAX` if none is needed or one is in flight.
    pub fn due_ns(&self) -> u64 {
        if self.needs_refresh && !self.in_flight { self.retry_ns } else { u64::MAX }
    }
}

impl Session {
    /// Requests the map if a refresh is due. Connects to the seeds first if no connection is open.
    pub(super) fn poll_map_refresh(&mut self, now: Now) {
        if self.map.due_ns() > now.boot_ns {
            return;
        }
        if let Some(conn) = self.conns.any_open(self.rng.next_u64()) {
            let known = self.map.current.as_ref().filter(|_| !self.map.force_refresh);
            let mut body = Vec::new();
            node::encode_map_request(known.map_or(0, |m| m.epoch), &mut body);
            self.map.in_flight = true;
            self.stats.map_refetches += u64::from(self.map.current.is_some());
            self.send_request(now, Request::new(conn, now, RequestKind::Map), Kind::Map, &body);
            return;
        }
        // The nodes may have moved without a new epoch, so the seed must return its whole map.
        self.map.force_refresh = true;
        let cluster = self.map.current.as_ref().map(|map| map.cluster).unwrap_or_default();
        let in_flight = self.conns.table.values().filter(|c| c.is_seed).count();
        for _ in in_flight..CONCURRENT_SEEDS.min(self.config.seeds.len()) {
            let seed = self.config.seeds[self.map.next_seed % self.config.seeds.len()].clone();
            self.map.next_seed = self.map.next_seed.wrapping_add(1);
            let any = StoreId { node: NodeId(0), store: ANY_STORE };
            let hello = Hello { cluster, ..Hello::client(self.config.client, any) };
            let key = self.conns.add(None, now.boot_ns + self.config.attempt_timeout_ms * 1_000_000);
            self.out.connect.push((key, seed, hello));
        }
        // This is only a fallback: a seed that connects or fails resets the retry time.
        self.map.retry_ns = now.boot_ns + self.config.attempt_timeout_ms * 1_000_000;
    }

    /// Makes a pending refresh due now, because a connection has just opened.
    pub(super) fn expedite_map_refresh(&mut self, now: Now) {
        if self.map.needs_refresh {
            self.map.retry_ns = now.boot_ns;
        }
    }

    /// Backs off after a map request failed.
    pub(super) fn on_map_failure(&mut self, now: Now) {
        self.map.in_flight = false;
        self.map.failures += 1;
        self.map.retry_ns = now.boot_ns + backoff_ns(self.map.failures, self.rng.next_u64());
    }

    /// Handles a map reply. Installs the map if it is the first one, or a changed map of the same cluster whose epoch
    /// is not older.
    pub(super) fn on_map_reply(&mut self, now: Now, body: bytes::Bytes) -> Result<(), WireError> {
        let (header, map) = node::decode_map_reply(body)?;
        if header.status != Status::Ok || (map.is_none() && self.map.current.is_none()) {
            self.on_map_failure(now);
            return Ok(());
        }
        (self.map.in_flight, self.map.needs_refresh, self.map.failures) = (false, false, 0);
        self.map.force_refresh = false;
        self.map.retry_ns = now.boot_ns + REFRESH_INTERVAL_NS;
        let newer = |map: &ClusterMap| match &self.map.current {
            Some(current) if map.cluster != current.cluster => false,
            // Within an epoch, only addresses and keyspaces change. Another placement comes from a misconfigured node,
            // whose shards do not hold the data.
            Some(current) if map.epoch == current.epoch => {
                map.pools == current.pools && map.shards == current.shards && *map != **current
            }
            Some(current) => map.epoch > current.epoch,
            None => true,
        };
        if let Some(map) = map.filter(newer) {
            self.install_map(now, map);
        }
        let seeds: Vec<ConnKey> = self.conns.table.iter().filter(|(_, c)| c.is_seed).map(|(&k, _)| k).collect();
        seeds.into_iter().for_each(|key| self.keep_or_close_seed(key));
        Ok(())
    }

    /// Switches to a new map, updates shards and connections to match, and routes the keys that waited for a map.
    fn install_map(&mut self, now: Now, map: ClusterMap) {
        let map = Arc::new(map);
        self.shard_slots = map.shards.iter().map(|shard| self.shard_for(shard)).collect();
        self.finder = map.shard_locator();
        let previous = self.map.current.replace(map.clone());
        self.complete_map_calls();
        self.reroute_removed_shards();
        if let Some(previous) = previous {
            self.disconnect_moved_stores(now, &previous, &map);
        }
        for item in std::mem::take(&mut self.unrouted) {
            self.route(item);
        }
    }

    /// Closes the connections to the stores that `map` lists at another address than `previous`, or not at all.
    fn disconnect_moved_stores(&mut self, now: Now, previous: &ClusterMap, map: &ClusterMap) {
        let has_moved = |store: StoreId| previous.client_address(store) != map.client_address(store);
        let pools = self.conns.stores.iter().filter(|(store, _)| has_moved(**store));
        let keys: Vec<ConnKey> = pools.flat_map(|(_, reach)| reach.all()).collect();
        keys.into_iter().for_each(|key| self.close_conn(now, key, Cause::Disconnected));
        // Failures at the old address say nothing about the new one.
        self.conns.stores.retain(|store, _| !has_moved(*store));
    }

    pub(super) fn complete_map_calls(&mut self) {
        let Some(map) = &self.map.current else { return };
        for call in std::mem::take(&mut self.map_calls) {
            self.calls.complete(call, Completion::Map(Ok(map.clone())));
        }
    }

    /// Makes a seed connection the primary connection of its store if possible. Otherwise closes it, unless it has a
    /// request in flight or a pending refresh may need it.
    pub(super) fn keep_or_close_seed(&mut self, key: ConnKey) {
        let Some(map) = &self.map.current else { return };
        let Some(conn) = self.conns.table.get_mut(&key) else { return };
        let known =
            conn.store.filter(|&store| conn.open && conn.cluster == map.cluster && map.address(store).is_some());
        if let Some(store) = known {
            let reach = self.conns.stores.entry(store).or_default();
            if reach.primary.is_none() || reach.primary == Some(key) {
                reach.primary = Some(key);
                conn.is_seed = false;
                return;
            }
        }
        // The store's primary connection may be connecting to an old address, and then cannot fetch the map.
        if conn.requests == 0 && !(conn.open && self.map.needs_refresh) {
            self.conns.remove(key);
            self.out.close.push(key);
        }
    }
}
