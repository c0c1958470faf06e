//! What a turn takes in: all that peers say, and so much of clients that the turn soon ends. Else heartbeats and votes of all shards would wait
//! behind whatever thousands of clients ask at once, and leaders be taken for dead.

use crate::host::{Host, NetEvent};
use crate::store::Store;
use crate::store::net::Net;
use ringkv_wire::hello::Role;
use ringkv_wire::ids::Now;
use std::collections::VecDeque;

/// No more than so many turns' worth waits: turns are as long as they must be then, and clients feel it, who wait for answers.
const BACKLOG_ITERATIONS_MAX: usize = 256;

/// What clients sent and the store has not looked at yet.
#[derive(Default)]
pub(super) struct Ingress {
    /// Empty between turns: its memory is used again.
    scratch: Vec<NetEvent>,
    /// Oldest first.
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

/// Its bytes; one for an event without any, which takes its time too.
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

    /// Of a connection that is not known yet the first event is still waiting, or it is the one that tells of it.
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

    /// Looks at these events, or leaves some of them to the next turns.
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
        let left = self.net.ingress.bytes.saturating_sub(budget_bytes).min(budget_bytes * BACKLOG_ITERATIONS_MAX);
        while self.net.ingress.bytes > left {
            let Some(event) = self.net.ingress.pop() else { return };
            self.on_net_event(now, event);
        }
        self.counters.ingress_deferred += u64::from(self.net.has_deferred_input());
    }
}
