//! Queries to given stores. A pin stays on its stores when its shard moves or splits, so the map cannot route to it.

use super::{PendingQuery, UNREADABLE_ATTEMPTS};
use crate::conns::query_window::WINDOW_MAX;
use crate::conns::{ConnKey, ConnState};
use crate::error::Error;
use crate::session::discovery::Refresh;
use crate::session::handlers::{QueryHandler, QueryReplyHandler};
use crate::session::requests::{Request, RequestKind};
use crate::session::retry::{RetryDecision, retry_decision};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::client::RequestHeader;
use ringkv_wire::msg::query::{QueryKind, QueryRequest};
use ringkv_wire::status::Status;

impl QueryHandler<'_> {
    /// Sends a query to the first of its stores that is reachable.
    pub(super) fn send_to_stores(&mut self, now: Now, mut pending: PendingQuery) {
        let call = pending.call;
        let ready_ns = pending.ready_ns;
        let stores = pending.stores.get_or_insert_default();
        stores.retain(|store| self.map.current.as_ref().is_none_or(|map| !map.is_expelled(store.node)));
        let Some(&first) = stores.first() else {
            return self.calls.fail(call, 0, Error::SnapshotLost { shard: pending.query.shard });
        };
        if ready_ns > now.boot_ns {
            return self.queries.wait(pending, ready_ns);
        }
        self.calls.progress(call, 0).into_iter().for_each(|progress| progress.set_store(first));
        for _ in 0..stores.len() {
            let store = stores[0];
            match self.pool().ensure_connected(now, store) {
                ConnState::Open(key) => return self.send_to_store(now, pending, store, key),
                ConnState::Connecting if !self.conns.is_failing(store) => break,
                // The caller asks all stores at once, and does without those that are down.
                ConnState::Down(_) if pending.query.kind == QueryKind::Pin => {
                    return self.calls.fail_with(call, 0, Error::Rejected);
                }
                _ => stores.rotate_left(1),
            }
        }
        let awaited = stores.first().copied().filter(|&store| self.conns.is_awaited(store));
        self.queries.wait_for_connection(pending, now, self.conns, awaited);
    }

    fn send_to_store(&mut self, now: Now, pending: PendingQuery, store: StoreId, key: ConnKey) {
        if self.conns.table.get(&key).is_none_or(|conn| conn.queries >= WINDOW_MAX) {
            return self.queries.wait(pending, u64::MAX);
        }
        let attempt = self.calls.progress(pending.call, 0).map_or(0, |progress| progress.begin_attempt(store));
        self.stats.retries += u64::from(attempt > 0);
        let shard = pending.query.shard;
        let deadline_ms = self.config.remaining_ms(now, pending.deadline_ns);
        let listed = self.map.current.as_ref().and_then(|map| map.shard(shard));
        let generation = listed.map(|info| info.generation).unwrap_or_default();
        let header = RequestHeader { shard, generation, epoch: self.map.epoch(), deadline_ms, attempt };
        let mut body = Vec::new();
        QueryRequest { header, level: pending.level, min_index: 0, query: pending.query.clone() }.encode(&mut body);
        let request = Request::new(key, now, RequestKind::Query(None, Box::new(pending)));
        self.requests.send(self.config, self.conns, now, request, Kind::Query, &body);
    }
}

impl QueryReplyHandler<'_> {
    /// Handles the rejection of a query by the first of its stores.
    pub(super) fn on_store_refusal(&mut self, now: Now, mut pending: PendingQuery, status: Status) {
        let stores = pending.stores.get_or_insert_default();
        let decision = retry_decision(status);
        if status == Status::PinLost {
            stores.remove(0);
            return self.queries.retry(self.rng, now, pending, true);
        }
        let attempts_max = UNREADABLE_ATTEMPTS as usize * stores.len();
        let is_exhausted = status == Status::Unreadable && pending.failures as usize + 1 >= attempts_max;
        if is_exhausted || decision == RetryDecision::GiveUp {
            return self.calls.fail_with(pending.call, 0, Error::Rejected);
        }
        if decision == RetryDecision::RefreshMap {
            self.map.refresh(Refresh::Urgent);
        }
        self.queries.try_next_store(self.rng, now, pending);
    }
}
