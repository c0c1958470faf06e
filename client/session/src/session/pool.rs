//! Further connections to a store, for as long as one is the limit.
//!
//! One stream moves no more than a socket's buffer in a round trip, or what the network allows a flow, and a short answer waits behind all
//! that is before it. So a store gets more of them when much is under way. Reads take the first that is not crowded. Writes leave the
//! first connection to reads, and those of one shard never travel on two at a time: a write that its caller gave up is not overtaken by the
//! next one of its key, unless its attempt has timed out as well.

use super::Session;
use crate::conns::{Conn, ConnKey};
use ringkv_wire::ids::{Now, StoreId};

/// A connection is crowded with such a part of its window's bytes under way: 1 MiB as a rule, a millisecond at 10 Gbit/s.
const SATURATION_DIVISOR: usize = 16;
/// Further connections are kept for so long after one would last have been crowded, ns.
const EXTRA_CONN_IDLE_NS: u64 = 10_000_000_000;
/// One that could not be made is tried again no sooner, ns.
const GROW_INTERVAL_NS: u64 = 1_000_000_000;

impl Session {
    /// Which connection to a shard's target takes the next request of a lane; none: it waits for its answers on another one.
    pub(super) fn pick_from_pool(&mut self, now: Now, s: usize, write: bool, primary: ConnKey) -> Option<ConnKey> {
        let store = self.shards[s].target;
        if self.is_saturated(store, self.conns.open_to(store)) {
            self.grow_pool(now, store);
        }
        if self.conns.stores.get(&store).is_none_or(|reach| reach.extra.is_empty()) {
            return Some(primary);
        }
        if write { self.conn_for_writes(now, s, primary) } else { self.conn_for_reads(now, store).or(Some(primary)) }
    }

    /// Whether what is under way on these connections of a store is too much for one.
    fn is_saturated<'c>(&self, store: StoreId, conns: impl IntoIterator<Item = (ConnKey, &'c Conn)>) -> bool {
        let (mut requests, mut bytes) = (0, 0);
        for (_, conn) in conns {
            requests += conn.requests;
            bytes += self.conns.load_bytes(store, conn);
        }
        requests >= self.config.window_requests || bytes > self.config.window_bytes / SATURATION_DIVISOR
    }

    /// Keeps a store's further connections, and makes those that are missing.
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
            self.stats.extra_connects += 1;
        }
    }

    /// The first that is not crowded, so that reads of many shards still are one request; else the least crowded.
    fn conn_for_reads(&self, now: Now, store: StoreId) -> Option<ConnKey> {
        self.conns.stores.get(&store).filter(|reach| now.boot_ns < reach.keep_extra_until_ns)?;
        let free = self.conns.open_to(store).find(|&one| !self.is_saturated(store, [one]));
        let load = |(_, conn): &(ConnKey, &Conn)| {
            (conn.requests >= self.config.window_requests, self.conns.load_bytes(store, conn))
        };
        free.or_else(|| self.conns.open_to(store).min_by_key(load)).map(|(key, _)| key)
    }

    /// A further connection for each shard in turn, and it stays there while they are needed.
    fn conn_for_writes(&mut self, now: Now, s: usize, primary: ConnKey) -> Option<ConnKey> {
        let shard = &self.shards[s];
        let reach = self.conns.stores.get_mut(&shard.target)?;
        let is_needed = now.boot_ns < reach.keep_extra_until_ns;
        let own = shard.writes_conn.filter(|key| *key == primary || reach.extra.contains(key));
        // Not before all have come: the first of them would get every shard.
        let is_open = |key| self.conns.table.get(key).is_some_and(|conn| conn.open);
        let moves = if own.is_none_or(|key| key == primary) {
            is_needed && reach.extra.iter().all(is_open)
        } else {
            !is_needed
        };
        if !moves {
            return own.or(Some(primary));
        }
        if own.is_some() && shard.writes.in_flight > 0 {
            return None;
        }
        if !is_needed {
            return Some(primary);
        }
        // The next shard gets the next one.
        reach.round_robin = (reach.round_robin + 1) % reach.extra.len();
        self.shards[s].writes_conn = Some(reach.extra[reach.round_robin]);
        self.shards[s].writes_conn
    }

    /// Closes further connections that are no longer needed and have nothing under way.
    pub(super) fn shrink_pool(&mut self, now: Now) {
        let idle = self.conns.idle_extra().filter(|&(_, until_ns)| until_ns <= now.boot_ns);
        for (key, _) in idle.collect::<Vec<_>>() {
            self.conns.remove(key);
            self.out.close.push(key);
        }
    }
}
