//! Fair ingress: each iteration processes all peer input, but only a limited amount of client input.
//!
//! Client input beyond `ingress_bytes` is deferred to later iterations, in arrival order. Otherwise heartbeats and
//! votes would queue behind the requests of thousands of clients, and followers would start needless elections.

use crate::host::{Host, NetEvent};
use crate::store::env::Env;
use crate::store::net::Net;
use ringkv_wire::hello::Role;
use std::collections::VecDeque;

/// Maximum deferred input, in multiples of one iteration's budget. The excess is processed at once. Iterations then
/// take longer, which slows the clients down.
const BACKLOG_ITERATIONS_MAX: usize = 256;

/// The queue of deferred client input.
#[derive(Default)]
pub(super) struct Ingress {
    /// An empty vector, kept between iterations to reuse its allocation.
    scratch: Vec<NetEvent>,
    /// Deferred events, oldest first.
    deferred: VecDeque<NetEvent>,
    bytes: usize,
}

impl Ingress {
    fn push(&mut self, event: NetEvent) {
        self.bytes += event_cost(&event);
        self.deferred.push_back(event);
    }

    fn pop(&mut self) -> Option<NetEvent> {
        let event = self.deferred.pop_front()?;
        self.bytes -= event_cost(&event);
        Some(event)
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

    /// Queues a client's event, or returns a peer's event, which never waits.
    pub(crate) fn defer_client_event(&mut self, event: NetEvent) -> Option<NetEvent> {
        if self.is_peer_event(&event) {
            return Some(event);
        }
        self.ingress.push(event);
        None
    }

    /// Moves one budget of deferred input to `events`, and more if the backlog would exceed its maximum.
    pub(crate) fn take_deferred(&mut self, env: &Env<impl Host>, events: &mut Vec<NetEvent>) {
        let budget_bytes = env.config.limits.ingress_bytes;
        let backlog_bytes_max = (budget_bytes * BACKLOG_ITERATIONS_MAX).min(env.buffer_bytes() / 4);
        let left = self.ingress.bytes.saturating_sub(budget_bytes).min(backlog_bytes_max);
        while self.ingress.bytes > left
            && let Some(event) = self.ingress.pop()
        {
            events.push(event);
        }
    }

    /// Returns whether client input is deferred. The next iteration must then run without waiting.
    pub(crate) fn has_deferred_input(&self) -> bool {
        !self.ingress.deferred.is_empty()
    }

    /// Returns whether `event` belongs to a peer. Data on an unknown connection counts as client input, because that
    /// connection's `Opened` event may still be deferred.
    fn is_peer_event(&mut self, event: &NetEvent) -> bool {
        match event {
            NetEvent::Opened { hello, inbound, .. } => !inbound || hello.role == Role::Store,
            NetEvent::Received { conn, .. } | NetEvent::Closed { conn } => {
                self.conns.is_peer(*conn) || self.links.is_link(*conn)
            }
        }
    }
}
