//! Timeouts and lost connections.
//!
//! A silent request closes its connection, and a closed connection fails all of its requests. Each failed request
//! returns to the module that has sent it, which decides about the retry.

use super::discovery::Refresh;
use super::handlers::FailureHandler;
use super::requests::RequestKind;
use super::retry::connect_backoff_ns;
use crate::conns::ConnKey;
use crate::error::{Cause, ConnectionError};
use ringkv_wire::ids::{Now, StoreId};

/// The least silence that closes a connection with an eventual increment, whose outcome would be unknown, one in the
/// middle of a large reply, or one that has just replaced another, whose store may only be slow. It covers two
/// retransmissions of TCP, or two progress reports.
pub(super) const PATIENT_SILENCE_NS: u64 = 1_000_000_000;
/// Replies *trickle* below 1 Mbit/s.
const TRICKLE_NS_PER_BYTE: u64 = 8_000;
/// The time for which the session remembers that the replies of a store trickle.
const TRICKLE_PATIENCE_NS: u64 = 60_000_000_000;

impl FailureHandler<'_> {
    /// Fails the requests whose attempt timeout has passed.
    ///
    /// A request gets more time while a large reply is arriving on its connection, the store reports progress, or the
    /// session refuses calls, because a retry would only add to the load. If the store has sent nothing on any
    /// connection since the request was sent, its connections are closed. All of its requests then fail over together.
    /// The same holds if only this connection is silent, but for twice as long: a firewall or a NAT can drop a flow.
    pub(super) fn expire_attempts(&mut self, now: Now) {
        let attempt_ns = self.config.attempt_timeout_ms * 1_000_000;
        while let Some((id, request)) = self.requests.next_expired(now) {
            let key = request.conn;
            let sent_ns = request.sent_ns;
            let conn = self.conns.table.get(&key);
            let receiving = conn.filter(|conn| conn.decoder.has_partial_message());
            let patience_ns = self.calls.overload.patience_ns(now.boot_ns, sent_ns);
            let reported_ns = conn.map_or(0, |conn| conn.progress_until_ns).max(patience_ns);
            let expected_bytes = request.received_bytes + (now.boot_ns - sent_ns) / TRICKLE_NS_PER_BYTE;
            let is_trickling =
                reported_ns <= now.boot_ns && receiving.is_some_and(|it| it.received_bytes < expected_bytes);
            // A retry would repeat the whole transfer, so one lost packet must not end it.
            let pause_ns = if is_trickling { attempt_ns } else { attempt_ns.max(PATIENT_SILENCE_NS) };
            let extended_ns = receiving.map_or(0, |conn| conn.last_received_ns + pause_ns).max(reported_ns);
            if is_trickling && now.boot_ns >= sent_ns + 2 * attempt_ns && self.may_leave_slow_store(now, key) {
                self.close_conn(now, key, Cause::TimedOut);
                continue;
            }
            if extended_ns > now.boot_ns {
                self.requests.extend_timeout(id, extended_ns);
                continue;
            }
            let conn = self.conns.table.get(&key);
            let store_conns = conn.and_then(|conn| conn.store).into_iter().flat_map(|store| self.conns.open_to(store));
            let received_ns = store_conns.map(|(_, other)| other).chain(conn).map(|conn| conn.last_received_ns).max();
            let is_store_silent = received_ns.is_some_and(|received_ns| received_ns <= sent_ns);
            let is_conn_dead = conn.is_some_and(|conn| conn.last_received_ns + attempt_ns <= sent_ns);
            if is_store_silent || is_conn_dead {
                let patient_until_ns = sent_ns + PATIENT_SILENCE_NS;
                let is_second_try =
                    conn.is_some_and(|it| it.is_reconnect && sent_ns < it.dialed_ns + PATIENT_SILENCE_NS);
                if now.boot_ns < patient_until_ns && (is_second_try || self.has_increment(key)) {
                    self.requests.extend_timeout(id, patient_until_ns);
                    continue;
                }
                self.close_conn(now, key, Cause::TimedOut);
            }
            self.fail_request(now, id, Cause::TimedOut);
        }
    }

    /// Returns whether the replies on `key` have only begun to trickle. If the store's link is narrow, other replicas
    /// have taken over. If that of the client is, the requests return and must get their time.
    fn may_leave_slow_store(&mut self, now: Now, key: ConnKey) -> bool {
        let store = self.conns.table.get(&key).and_then(|conn| conn.store).filter(|_| !self.has_increment(key));
        let Some(reach) = store.and_then(|store| self.conns.stores.get_mut(&store)) else { return false };
        now.boot_ns >= std::mem::replace(&mut reach.may_trickle_until_ns, now.boot_ns + TRICKLE_PATIENCE_NS)
    }

    /// Returns whether closing `key` would lose an increment. The other connections to its store close with it.
    fn has_increment(&self, key: ConnKey) -> bool {
        let store = self.conns.table.get(&key).and_then(|conn| conn.store);
        let ids = store.into_iter().flat_map(|store| self.conns.open_to(store)).flat_map(|(_, conn)| &conn.in_flight);
        let mut requests = ids.filter_map(|&id| self.requests.table.get(id));
        requests.any(|request| matches!(&request.kind, RequestKind::Eventual(batch) if batch.is_increment()))
    }

    /// Closes the connections whose connect or handshake has timed out.
    pub(super) fn expire_connects(&mut self, now: Now) {
        let mut seeds = 0;
        while let Some(key) = self.conns.expired_connect(now) {
            seeds += usize::from(self.conns.table.get(&key).is_some_and(|conn| conn.is_seed));
            self.close_conn(now, key, Cause::TimedOut);
        }
        if seeds > 0 {
            // With a map, the seeds and the nodes alternate.
            let candidates = self.map.current.as_ref().map_or(self.config.seeds.len(), |map| 2 * map.nodes.len());
            self.conns.on_seeds_expired(seeds, candidates);
        }
    }

    /// Tells the driver to close a connection, and handles it as lost.
    pub(super) fn close_conn(&mut self, now: Now, key: ConnKey, cause: Cause) {
        if let Some(conn) = self.conns.table.get(&key) {
            if cause == Cause::TimedOut {
                let is_first_failure = |store: &StoreId| self.conns.stores.get(store).is_none_or(|it| it.failures == 0);
                if let Some(store) = conn.store.filter(is_first_failure) {
                    self.suspect_silent_node(now, store);
                }
                self.conns.record_error(self.calls, key, ConnectionError::TimedOut);
            }
            self.conns.actions.close.push(key);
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
        for other in node.store_ids().filter(|other| *other != store) {
            // A store with a request in flight answers it, or times out by itself.
            if self.conns.open_to(other).any(|(_, conn)| !conn.in_flight.is_empty()) {
                continue;
            }
            self.conns.changed.push(other);
            let is_open = self.conns.open_to(other).next().is_some();
            let reach = self.conns.stores.entry(other).or_default();
            reach.failures = reach.failures.max(1);
            for key in reach.all().filter(|_| is_open).collect::<Vec<_>>() {
                self.conns.close(key);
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
        let mut lost = conn.in_flight;
        for other in others {
            lost.extend(self.conns.table.get(&other).into_iter().flat_map(|conn| &conn.in_flight));
            self.conns.close(other);
        }
        // The low half of an ID is its slot in the table of requests.
        lost.sort_unstable_by_key(|&id| id as u32);
        lost.into_iter().for_each(|id| self.fail_request(now, id, cause));
    }

    /// Handles a request that timed out or lost its connection. Its keys are retried, and writes keep their tokens.
    fn fail_request(&mut self, now: Now, id: u64, cause: Cause) {
        let Some(request) = self.requests.finish(self.conns, id) else { return };
        match request.kind {
            RequestKind::Map => return self.on_map_failure(now),
            RequestKind::Probe => return self.eventual.on_probe_end(self.conns, now, &request, Err(cause)),
            RequestKind::Eventual(mut batch) => {
                self.eventual_replies().fail_batch(now, &mut batch, (request.sent_ns, request.store), cause)
            }
            RequestKind::Status(store, call, part) => {
                self.calls.record_attempt(call, 0, cause, false);
                self.status_calls.push(store, call, part);
                return;
            }
            RequestKind::Query(s, pending) => {
                self.queries().fail_query(now, s, *pending, (request.sent_ns, request.store), cause)
            }
            RequestKind::Read(parts) | RequestKind::Write(parts) => {
                self.retries().fail_parts(now, parts, (request.sent_ns, request.store), cause)
            }
        }
        self.stats.lost += 1;
    }

    /// Handles a failed map request, and closes the connections that it should have tested.
    pub(super) fn on_map_failure(&mut self, now: Now) {
        for key in self.map.on_request_failed(now, self.rng.next_u64()) {
            self.close_conn(now, key, Cause::TimedOut);
        }
    }
}
