//! Fair ingress: each iteration processes all peer input, but only a limited amount of client input.
//!
//! Client input beyond `ingress_bytes` is deferred to later iterations, in which the tenants take turns. Otherwise
//! heartbeats and votes would queue behind the requests of thousands of clients, and followers would start needless
//! elections. The connections of a tenant with much deferred input are not read until it has been worked off.

use crate::host::{ConnId, Host, NetEvent};
use crate::store::env::Env;
use crate::store::net::Net;
use ringkv_core::share::{FairQueue, Tenant};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum deferred input, in multiples of one iteration's budget. The excess is processed at once. Iterations then
/// take longer, which slows the clients down.
const BACKLOG_ITERATIONS_MAX: usize = 256;
/// The deferred input of one tenant above which its connections are paused, in the same unit.
const PAUSE_ITERATIONS: usize = 4;
/// The input of one tenant's turn, and the input that is expected of a resumed connection.
const TURN_BYTES: usize = 16 << 10;

/// The queue of deferred client input.
#[derive(Default)]
pub(super) struct Ingress {
    /// An empty vector, kept between iterations to reuse its allocation.
    scratch: Vec<NetEvent>,
    deferred: FairQueue<NetEvent, TURN_BYTES>,
    paused: BTreeSet<ConnId>,
    /// The paused connections of each tenant, in the order in which they resume.
    resume_order: BTreeMap<Tenant, VecDeque<ConnId>>,
}

impl Ingress {
    /// Resumes as many connections of each tenant as its deferred input has room for.
    fn resume(&mut self, host: &impl Host, pause_bytes: usize) {
        self.resume_order.retain(|&tenant, conns| {
            let count = pause_bytes.saturating_sub(self.deferred.costs().of(tenant)).div_ceil(TURN_BYTES);
            for conn in conns.drain(..count.min(conns.len())) {
                self.paused.remove(&conn);
                host.pause_input(conn, false);
            }
            !conns.is_empty()
        });
    }
}

/// Returns the event's cost against the budget: its bytes, and at least 1.
fn event_cost(event: &NetEvent) -> usize {
    if let NetEvent::Received { bytes, .. } = event { bytes.len().max(1) } else { 1 }
}

impl Net {
    /// Takes all pending events from the host. Return the emptied vector with [`Net::recycle_events`].
    pub(crate) fn take_events<H: Host>(&mut self, host: &H) -> Vec<NetEvent> {
        let mut events = std::mem::take(&mut self.ingress.scratch);
        host.take_events(&mut events);
        events
    }

    pub(crate) fn recycle_events(&mut self, events: Vec<NetEvent>) {
        self.ingress.scratch = events;
    }

    /// Returns whether this iteration may process all `events` in their order, without [`Net::defer_client_event`].
    pub(crate) fn fits_ingress_budget(&self, env: &Env<impl Host>, events: &[NetEvent]) -> bool {
        !self.has_deferred_input() && events.iter().map(event_cost).sum::<usize>() <= env.config.limits.ingress_bytes
    }

    /// Queues a client's event. Returns a handshake, or an event of a peer or a closed connection, which never waits.
    pub(crate) fn defer_client_event(&mut self, env: &Env<impl Host>, event: NetEvent) -> Option<NetEvent> {
        let (NetEvent::Received { conn, .. } | NetEvent::Closed { conn }) = event else { return Some(event) };
        let (ingress, is_closed) = (&mut self.ingress, matches!(event, NetEvent::Closed { .. }));
        if is_closed && ingress.paused.remove(&conn) {
            ingress.resume_order.values_mut().for_each(|conns| conns.retain(|paused| *paused != conn));
        }
        let Some(tenant) = self.conns.client_tenant(conn) else { return Some(event) };
        ingress.deferred.push(tenant, event_cost(&event), event);
        let is_behind = ingress.deferred.costs().of(tenant) > env.config.limits.ingress_bytes * PAUSE_ITERATIONS;
        if is_behind && !is_closed && ingress.paused.insert(conn) {
            ingress.resume_order.entry(tenant).or_default().push_back(conn);
            env.host.pause_input(conn, true);
        }
        None
    }

    /// Moves one budget of deferred input to `events`, and more if the backlog would exceed its maximum.
    pub(crate) fn take_deferred(&mut self, env: &Env<impl Host>, events: &mut Vec<NetEvent>) {
        let (budget_bytes, deferred) = (env.config.limits.ingress_bytes, &mut self.ingress.deferred);
        let backlog_bytes_max = (budget_bytes * BACKLOG_ITERATIONS_MAX).min(env.buffer_bytes() / 4);
        let left = deferred.costs().total().saturating_sub(budget_bytes).min(backlog_bytes_max);
        while deferred.costs().total() > left
            && let Some(event) = deferred.pop()
        {
            events.push(event);
        }
        self.ingress.resume(&env.host, budget_bytes * PAUSE_ITERATIONS);
    }

    /// Returns whether client input is deferred or paused. The next iteration must then run without waiting.
    pub(crate) fn has_deferred_input(&self) -> bool {
        !self.ingress.deferred.is_empty() || !self.ingress.resume_order.is_empty()
    }
}
