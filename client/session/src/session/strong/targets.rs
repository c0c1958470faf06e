//! Chooses the replica and the connection for a shard's next request.
//!
//! A shard's requests go to its target store, or to the next reachable replica.
//!
//! The writes of one shard are never in flight on two connections at once. A write that its caller abandoned therefore
//! cannot be overtaken by the next write to the same key, unless its attempt has also timed out.

use crate::call::queued_key::Lane;
use crate::conns::{Conn, ConnKey, ConnState};
use crate::session::handlers::TargetHandler;
use crate::session::pool::is_saturating;
use ringkv_wire::ids::{Now, StoreId};

impl TargetHandler<'_> {
    /// Returns the primary connection to the replica that serves `lane` of shard `s`, or `None` if the lane must wait.
    #[inline]
    pub(in crate::session) fn pick_primary(&mut self, now: Now, s: usize, lane: Lane) -> Option<ConnKey> {
        if lane.is_stale() { self.pick_replica(now, s, lane) } else { self.pick_connection(now, s) }
    }

    /// Returns the primary connection to the shard's target, or to the next reachable replica, which becomes the
    /// target.
    ///
    /// Returns `None` if the shard must wait for a connect or for a reconnect backoff.
    fn pick_connection(&mut self, now: Now, s: usize) -> Option<ConnKey> {
        let mut earliest_ns = u64::MAX;
        let mut connecting = false;
        let mut target = self.first_choice(s);
        for step in 0..=self.shards[s].replicas.len() {
            match self.pool().ensure_connected(now, target) {
                ConnState::Open(key) => {
                    if target != self.shards[s].target {
                        self.shards[s].set_target(target);
                    }
                    self.shards[s].retry_ns = 0;
                    return Some(key);
                }
                // Wait for a connect only if the store has not failed before. Otherwise try the other replicas
                // meanwhile.
                ConnState::Connecting if !self.conns.is_failing(target) => return None,
                ConnState::Connecting => connecting = true,
                ConnState::Down(until_ns) => earliest_ns = earliest_ns.min(until_ns),
            }
            // Only the first step may go back to the sender of a hint, or the search could circle among dead replicas.
            let shard = &self.shards[s];
            target = if step == 0 { shard.next_replica(target) } else { shard.replica_after(target, target) };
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

    /// Returns the shard's target, unless that is a slow replica and a mere guess. Its refusal alone could take most of
    /// a call's time, and a quick replica names the leader too. After a round of failures, each replica gets its turn.
    #[inline]
    fn first_choice(&self, s: usize) -> StoreId {
        let shard = &self.shards[s];
        let is_guess = shard.hinted_by.is_none() && !shard.has_target_served;
        if !is_guess || shard.failures as usize >= shard.replicas.len() || !self.conns.is_slow(shard.target) {
            return shard.target;
        }
        // A store that has just timed out may well accept a new connection.
        let is_proven = |conn: &Conn| !conn.is_reconnect || conn.has_replied;
        let is_quick =
            |&store: &StoreId| !self.conns.is_slow(store) && self.conns.open_to(store).any(|(_, it)| is_proven(it));
        shard.replicas.iter().copied().rfind(is_quick).unwrap_or(shard.target)
    }

    /// Chooses the connection for the next read or write request of shard `s`, and grows the pool if it is saturated.
    ///
    /// Returns `None` if no replica is connected, or if the shard's writes must first finish on their previous
    /// connection.
    pub(super) fn pick_from_pool(&mut self, now: Now, s: usize, lane: Lane) -> Option<ConnKey> {
        let primary = self.pick_primary(now, s, lane)?;
        let store = self.shards[s].target_of(lane);
        let write = lane == Lane::Write;
        let reach = self.conns.stores.get(&store)?;
        let conn = self.conns.table.get(&primary)?;
        if reach.extra.is_empty() && !is_saturating(self.config, conn.requests, reach.load_bytes(conn)) {
            return Some(primary);
        }
        if self.conns.is_saturated(self.config, store, self.conns.open_to(store)) {
            self.pool().grow_pool(now, store);
        }
        if self.conns.stores.get(&store).is_none_or(|reach| reach.extra.is_empty()) {
            return Some(primary);
        }
        if write {
            self.conn_for_writes(now, s, primary)
        } else {
            self.conns.conn_for_reads(self.config, now, store).or(Some(primary))
        }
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
}
