//! Liveness probes, which tell a silent connection from a coordinator that waits for other replicas.
//!
//! An eventual request has a long timeout, so that a slow replica does not make it fail. A probe is a map request,
//! which a store answers at once. If nothing arrives within its attempt timeout, the session closes the connection.
//!
//! A call of any kind whose timeout is at most the attempt timeout could not fail over in time. If it leaves on an idle
//! connection, a probe with a shorter timeout follows it. A slow store answers the probe, and so keeps the call.

use super::Eventual;
use super::requests::IDLE_MAX_NS;
use crate::config::SessionConfig;
use crate::conns::{Conn, ConnKey, Conns};
use crate::error::Cause;
use crate::session::handlers::{EventualBatchHandler, EventualReplyHandler};
use crate::session::requests::{Request, RequestKind, Requests};
use ringkv_wire::frame::Kind;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::client::StatusHeader;
use ringkv_wire::msg::node;

/// The session probes a connection after it has waited in silence for the attempt timeout divided by this.
const SILENCE_DIVISOR: u64 = 8;

pub(super) fn silence_max_ns(config: &SessionConfig) -> u64 {
    config.attempt_timeout_ms.max(1) * 1_000_000 / SILENCE_DIVISOR
}

impl Eventual {
    /// Schedules a search for silent connections, because an eventual request is in flight.
    pub(super) fn schedule_probes(&mut self, config: &SessionConfig, now: Now) {
        let at_ns = now.boot_ns + silence_max_ns(config);
        self.probe_ns.get_or_insert(at_ns);
    }

    /// Handles the reply to a probe, or its failure. An unfit store names itself in the place of a leader.
    pub(in crate::session) fn on_probe_end(
        &mut self,
        conns: &mut Conns,
        now: Now,
        probe: &Request,
        result: Result<StatusHeader, Cause>,
    ) {
        match result {
            Ok(header) if header.leader.is_some() => self.owners.avoid_unfit_node(now, probe.store.node),
            Err(Cause::TimedOut) => self.owners.avoid_silent_node(now, probe.store.node),
            Ok(_) => self.owners.on_fit_node(probe.store.node),
            Err(_) => {}
        }
        if let Some(conn) = conns.table.get_mut(&probe.conn) {
            conn.has_probe = false;
            // The verdict is old if it has waited for a paused client.
            let answered_ns = now.boot_ns.min(probe.deadline_ns);
            conn.confirmed_until_ns = if result.is_ok() { answered_ns + IDLE_MAX_NS } else { 0 };
        }
    }
}

impl EventualBatchHandler<'_> {
    /// Probes the silent connections on which eventual requests wait, if a search is due.
    pub(super) fn probe_silent_connections(&mut self, now: Now) {
        if self.eventual.probe_ns.take_if(|at_ns| *at_ns <= now.boot_ns).is_none() {
            return;
        }
        let waiting =
            self.requests.table.iter().filter(|(_, request)| matches!(request.kind, RequestKind::Eventual(_)));
        for (key, sent_ns) in waiting.map(|(_, request)| (request.conn, request.sent_ns)).collect::<Vec<_>>() {
            let received_ns = self.conns.table.get(&key).map_or(0, |conn| conn.last_received_ns);
            if sent_ns.max(received_ns) + silence_max_ns(self.config) <= now.boot_ns {
                self.requests.probe(self.config, self.conns, now, key, self.map.epoch());
            }
            self.eventual.schedule_probes(self.config, now);
        }
    }

    /// Probes the idle connections on which this poll has sent requests, if a call has little time.
    #[inline]
    pub(in crate::session) fn probe_for_short_calls(&mut self, now: Now) {
        let left_ns = self.calls.next_deadline_ns().saturating_sub(now.boot_ns);
        if left_ns > self.config.attempt_timeout_ms * 1_000_000 {
            return;
        }
        let timeout_ns = (left_ns / 2).max(silence_max_ns(self.config));
        for at in 0..self.conns.with_output.len() {
            let key = self.conns.with_output[at];
            let is_idle = |conn: &&Conn| !conn.has_probe && conn.last_received_ns + IDLE_MAX_NS <= now.boot_ns;
            let Some(least_ns) = self.conns.table.get(&key).filter(is_idle).map(|conn| conn.timeout_ns) else {
                continue;
            };
            self.requests.probe(self.config, self.conns, now, key, self.map.epoch());
            if let Some(&probe) = self.conns.table.get(&key).and_then(|conn| conn.in_flight.last()) {
                self.requests.extend_timeout(probe, now.boot_ns + timeout_ns.max(least_ns));
            }
        }
    }
}

impl Requests {
    /// Sends a probe with the session's map `epoch`, unless the connection has one in flight.
    pub(in crate::session) fn probe(
        &mut self,
        config: &SessionConfig,
        conns: &mut Conns,
        now: Now,
        key: ConnKey,
        epoch: u64,
    ) {
        if conns.table.get_mut(&key).is_some_and(|conn| !std::mem::replace(&mut conn.has_probe, true)) {
            let mut body = Vec::new();
            node::encode_map_request(epoch, &mut body);
            self.send(config, conns, now, Request::new(key, now, RequestKind::Probe), Kind::Map, &body);
        }
    }
}

impl EventualReplyHandler<'_> {
    /// Withdraws the probe of a connection on which a reply has arrived. The blocking client does no I/O between calls,
    /// so a probe that outlived its call would time out at the start of the next one.
    ///
    /// The probe stays while operations are queued, because they may be waiting for its verdict.
    pub(super) fn cancel_probe(&mut self, key: ConnKey) {
        let is_unneeded =
            |conn: &&mut Conn| conn.has_probe && self.eventual.queues.values().all(|it| it.ops.is_empty());
        if let Some(conn) = self.conns.table.get_mut(&key).filter(is_unneeded) {
            conn.has_probe = false;
            let is_probe =
                |&id: &u64| self.requests.table.get(id).is_some_and(|it| matches!(it.kind, RequestKind::Probe));
            let probe = self.conns.table.get(&key).and_then(|conn| conn.in_flight.iter().copied().find(is_probe));
            probe.and_then(|id| self.requests.finish(self.conns, id));
        }
    }
}
