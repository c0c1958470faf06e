//! Fair ingress: each iteration processes all peer input, but only a limited amount of client input.
//!
//! Client input beyond `ingress_bytes` is deferred to later iterations, in arrival order. Otherwise heartbeats and
//! votes would queue behind the requests of thousands of clients, and followers would start needless elections.

use crate::host::{Host, NetEvent};
use crate::store::Store;
use crate::store::net::Net;
use ringkv_wire::hello::Role;
use ringkv_wire::ids::Now;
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
    /// Takes all pending events from the host. Pass them to `process_net_events`, which reuses the vector.
    pub(crate) fn take_events<H: Host>(&mut self, host: &H) -> Vec<NetEvent> {
        let mut events = std::mem::take(&mut self.ingress.scratch);
        host.take_events(&mut events);
        events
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

impl<H: Host> Store<H> {
    /// Processes all peer events, and as many client events as the ingress budget allows.
    pub(crate) fn process_net_events(&mut self, now: Now, mut events: Vec<NetEvent>) {
        self.dispatch_or_defer(now, &mut events);
        self.net.ingress.scratch = events;
    }

    fn dispatch_or_defer(&mut self, now: Now, events: &mut Vec<NetEvent>) {
        let budget_bytes = self.config.limits.ingress_bytes;
        if self.net.ingress.deferred.is_empty() && events.iter().map(event_cost).sum::<usize>() <= budget_bytes {
            return events.drain(..).for_each(|event| self.on_net_event(now, event));
        }
        for event in events.drain(..) {
            if self.net.is_peer_event(&event) {
                self.on_net_event(now, event);
            } else {
                self.net.ingress.push(event);
            }
        }
        // Process one budget of client input, and more if the backlog would exceed its maximum.
        let backlog_bytes_max = (budget_bytes * BACKLOG_ITERATIONS_MAX).min(self.buffer_bytes() / 4);
        let left = self.net.ingress.bytes.saturating_sub(budget_bytes).min(backlog_bytes_max);
        while self.net.ingress.bytes > left {
            let Some(event) = self.net.ingress.pop() else { return };
            self.on_net_event(now, event);
        }
        self.counters.ingress_deferred += u64::from(self.net.has_deferred_input());
    }
}
