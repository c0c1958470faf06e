//! Fair ingress: each iteration processes all peer input, but only a limited amount of client input.
//!
//! Client input beyond `ingress_bytes` is deferred to later iterations, in which the tenants take turns. Otherwise
//! heartbeats and votes would queue behind the requests of thousands of clients, and followers would start needless
//! elections. The connections of a tenant with much deferred input are not read until it has been worked off.
//!
//! In a store that several tenants use, input also waits for room in its tenant's window. An iteration then
//! spends only about 1 ms on it, because a small request can be costly.

use crate::host::{ConnId, NetEvent, SharedHost};
use crate::store::env::Env;
use crate::store::net::Net;
use ringkv_core::share::{FairQueue, Tenant};
use ringkv_wire::ids::Now;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum deferred input, in multiples of one iteration's budget. The excess is processed at once. Iterations then
/// take longer, which slows the clients down.
const BACKLOG_ITERATIONS_MAX: usize = 256;
/// The deferred input of one tenant above which its connections are paused, in the same unit.
const PAUSE_ITERATIONS: usize = 4;
/// The input of one tenant's turn, and the input that is expected of a resumed connection.
const TURN_BYTES: usize = 16 << 10;
/// The time after which an iteration of a shared store takes no further client input, ns.
const SHARED_INPUT_NS: u64 = 1_000_000;

/// The queue of deferred client input.
#[derive(Default)]
pub(super) struct Ingress {
    /// An empty vector, kept between iterations to reuse its allocation.
    scratch: Vec<NetEvent>,
    deferred: FairQueue<NetEvent, TURN_BYTES>,
    /// The deferred bytes that this iteration has taken, and the time at which it took the first, boot ns.
    taken: (usize, u64),
    paused: BTreeSet<ConnId>,
    /// The paused connections of each tenant, in the order in which they resume.
    resume_order: BTreeMap<Tenant, VecDeque<ConnId>>,
}

impl Ingress {
    /// Resumes as many connections of each tenant as its deferred input has room for.
    fn resume(&mut self, host: &SharedHost, pause_bytes: usize) {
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
    pub(crate) fn take_events(&mut self, host: &SharedHost) -> Vec<NetEvent> {
        let mut events = std::mem::take(&mut self.ingress.scratch);
        host.take_events(&mut events);
        events
    }

    pub(crate) fn recycle_events(&mut self, events: Vec<NetEvent>) {
        self.ingress.scratch = events;
    }

    /// Starts an iteration. Returns whether it may process all `events` in their order, without
    /// [`Net::defer_client_event`].
    pub(crate) fn begin_input(&mut self, env: &Env, now: Now, events: &[NetEvent]) -> bool {
        self.windows.tick(now.boot_ns);
        self.ingress.taken.0 = 0;
        let budget_bytes = if self.windows.is_shared() { TURN_BYTES } else { env.config.limits.ingress_bytes };
        let is_idle = self.ingress.deferred.is_empty() && self.ingress.resume_order.is_empty();
        is_idle && self.windows.all_have_room() && events.iter().map(event_cost).sum::<usize>() <= budget_bytes
    }

    /// Queues a client's event. Returns a handshake, or an event of a peer or a closed connection, which never waits.
    pub(crate) fn defer_client_event(&mut self, env: &Env, event: NetEvent) -> Option<NetEvent> {
        let (NetEvent::Received { conn, .. } | NetEvent::Closed { conn }) = event else { return Some(event) };
        let ingress = &mut self.ingress;
        let is_closed = matches!(event, NetEvent::Closed { .. });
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

    /// Returns the next deferred event, while the iteration has budget or the backlog exceeds its maximum.
    pub(crate) fn next_deferred(&mut self, env: &Env) -> Option<NetEvent> {
        let budget_bytes = env.config.limits.ingress_bytes;
        let Ingress { deferred, taken, .. } = &mut self.ingress;
        let now_ns = if self.windows.is_shared() { env.host.boot_ns() } else { 0 };
        taken.1 = if taken.0 == 0 { now_ns } else { taken.1 };
        let event = if deferred.costs().total() > (budget_bytes * BACKLOG_ITERATIONS_MAX).min(env.buffer_bytes() / 4) {
            deferred.pop()
        } else if taken.0 < budget_bytes && now_ns < taken.1 + SHARED_INPUT_NS {
            deferred.pop_among(|tenant| self.windows.has_room(tenant))
        } else {
            None
        };
        match &event {
            Some(event) => taken.0 += event_cost(event),
            None => self.ingress.resume(&env.host, budget_bytes * PAUSE_ITERATIONS),
        }
        event
    }

    /// Returns whether deferred or paused input could go on. The next iteration must then run without waiting.
    #[inline]
    pub(crate) fn has_deferred_input(&self) -> bool {
        let mut tenants = self.ingress.deferred.costs().iter().map(|(tenant, _)| tenant);
        tenants.any(|tenant| self.windows.has_room(tenant))
            || self.ingress.resume_order.keys().any(|&tenant| self.windows.has_room(tenant))
    }
}
