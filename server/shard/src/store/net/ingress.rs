//! Fair ingress: each iteration processes all peer input, but only a limited amount of client input.
//!
//! Client input beyond the iteration's [`mod@slice`] is deferred to later iterations, in which the connections
//! alternate. Otherwise a lone read would wait for the whole burst of another client, and heartbeats and votes for the
//! requests of thousands. The slice can end after any message, and after any part of a read. A connection or a tenant
//! with much deferred input is not read until it has been worked off.
//!
//! In a store that several tenants use, input also waits for room in its tenant's window. An iteration then
//! spends only about 1 ms on it, because a small request can be costly.

mod lanes;

use self::lanes::Lanes;
use crate::host::{ConnId, NetEvent, SharedHost};
use crate::store::env::Env;
use crate::store::net::{Net, ReplyTo};
use crate::store::slice::{self, Budget};
use ringkv_core::share::Tenant;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::client::{ReadRequest, RequestHeader};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum deferred input, in multiples of one iteration's budget. The excess is processed at once. Iterations then
/// take longer, which slows the clients down.
const BACKLOG_ITERATIONS_MAX: usize = 256;
/// The deferred input of one tenant above which its connections are paused, in the same unit.
const PAUSE_ITERATIONS: usize = 4;
/// The input of one quantum, and the input that is expected of a resumed connection.
const QUANTUM_BYTES: usize = 16 << 10;
/// The time after which an iteration of a shared store takes no further client input, ns.
const SHARED_INPUT_NS: u64 = 1_000_000;

/// The parts of a read request that the store has yet to handle.
pub(crate) struct ReadParts {
    pub(crate) reply_to: ReplyTo,
    pub(crate) parts: std::vec::IntoIter<ReadRequest>,
    /// The size of the message, which the parts keep in memory.
    pub(crate) message_bytes: usize,
}

/// Input of a client that has waited for its quantum.
pub(crate) enum Deferred {
    Event(NetEvent),
    /// A slice has ended before these parts, and before the messages in the connection's decoder.
    Rest(ConnId, Option<ReadParts>),
}

/// The queue of deferred client input.
#[derive(Default)]
pub(super) struct Ingress {
    /// An empty vector, kept between iterations to reuse its allocation.
    scratch: Vec<NetEvent>,
    deferred: Lanes<Deferred>,
    budget: Budget,
    /// The rest of the message being handled. It moves to `deferred` before any other input is handled.
    unread: Option<ReadParts>,
    /// The connections that are paused until their own deferred input is gone.
    behind: BTreeSet<ConnId>,
    /// The deferred bytes that this iteration has taken, and the time at which it took the first, boot ns.
    taken: (usize, u64),
    /// The connections that are paused because of their tenant.
    paused: BTreeSet<ConnId>,
    /// The paused connections of each tenant, in the order in which they resume.
    resume_order: BTreeMap<Tenant, VecDeque<ConnId>>,
    /// The start of the last iteration before which no input waited, boot ns.
    caught_up_ns: u64,
}

impl Ingress {
    /// Returns whether input of `conn` waits here, or may wait in its socket because of a pause.
    pub(super) fn holds_input_of(&self, conn: ConnId) -> bool {
        self.deferred.bytes_of(conn) > 0 || self.paused.contains(&conn)
    }

    /// Resumes as many connections of each tenant as its deferred input has room for.
    fn resume(&mut self, host: &SharedHost, pause_bytes: usize) {
        self.resume_order.retain(|&tenant, conns| {
            let count = pause_bytes.saturating_sub(self.deferred.bytes().of(tenant)).div_ceil(QUANTUM_BYTES);
            for conn in conns.drain(..count.min(conns.len())) {
                self.paused.remove(&conn);
                host.pause_input(conn, self.behind.contains(&conn));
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

    /// Starts an iteration. Returns whether it may process `events` in their order while its slice lasts, without
    /// [`Net::defer_client_event`]. With `has_write_work`, the input leaves half of the slice to the later stages.
    pub(crate) fn begin_input(&mut self, env: &Env, now: Now, events: &[NetEvent], has_write_work: bool) -> bool {
        let slice = env.config.limits.ingress_bytes;
        let is_behind = self.has_deferred_input();
        self.ingress.budget.begin_input(if has_write_work { slice / 2 } else { slice }, is_behind);
        self.windows.tick(now.boot_ns);
        self.ingress.taken.0 = 0;
        let budget_bytes = if self.windows.is_shared() { QUANTUM_BYTES } else { env.config.limits.ingress_bytes };
        let is_idle = self.ingress.deferred.is_empty() && self.ingress.resume_order.is_empty();
        if is_idle {
            self.ingress.caught_up_ns = now.boot_ns;
        }
        is_idle && self.windows.all_have_room() && events.iter().map(event_cost).sum::<usize>() <= budget_bytes
    }

    /// Returns whether a request of `conn` has waited beyond its deadline, so that its caller has left.
    ///
    /// The store must have been behind for that long too, because the clock of a paused client falls back.
    #[inline]
    pub(crate) fn is_overdue(&self, now: Now, conn: ConnId, header: &RequestHeader) -> bool {
        let allowed_ns = u64::from(header.deadline_ms) * 1_000_000;
        now.boot_ns.saturating_sub(self.ingress.caught_up_ns) >= allowed_ns
            && self.conns.waited_ns(conn, now.boot_ns) >= allowed_ns
    }

    /// Counts work for a client toward the slice. Replies count by themselves.
    #[inline]
    pub(crate) fn spend(&mut self, cost: usize) {
        self.ingress.budget.spend(cost);
    }

    /// Returns the cost of the buffered replies.
    #[inline]
    pub(crate) fn output_cost(&self) -> usize {
        self.conns.unsent_count() * slice::SEND_COST + self.conns.iteration_reply_bytes()
    }

    /// Returns the cost of this iteration's client input, with that of the replies that are still buffered.
    pub(crate) fn input_cost(&self) -> usize {
        self.ingress.budget.spent() + self.output_cost()
    }

    #[inline]
    pub(crate) fn is_slice_spent(&self) -> bool {
        self.ingress.budget.is_spent_with(self.output_cost())
    }

    /// Prefers to end a slice between two messages, because a reply in two pieces costs both sides more.
    #[inline]
    pub(crate) fn end_slice_if_nearly_spent(&mut self) {
        self.ingress.budget.end_if_nearly_spent(self.output_cost());
    }

    /// Returns whether the further input of `conn` must wait for its next quantum.
    #[inline]
    pub(crate) fn must_wait(&self, conn: ConnId) -> bool {
        self.ingress.unread.is_some() || (self.is_slice_spent() && self.conns.client_tenant(conn).is_some())
    }

    /// Keeps the rest of a read whose connection [must wait](Net::must_wait).
    pub(crate) fn defer_read(&mut self, read: ReadParts) {
        self.ingress.unread = Some(read);
    }

    /// Queues the remaining input of `conn`, which [must wait](Net::must_wait).
    pub(crate) fn defer_rest(&mut self, conn: ConnId) {
        let read = self.ingress.unread.take();
        let bytes = self.conns.undecoded_bytes(conn) + read.as_ref().map_or(0, |read| read.message_bytes);
        if let Some(tenant) = self.conns.client_tenant(conn).filter(|_| bytes > 0) {
            self.ingress.deferred.put_back(conn, tenant, bytes, Deferred::Rest(conn, read));
        }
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
        if is_closed {
            self.conns.mark_left(conn);
        }
        // The host can apply backpressure only to the input that it has not delivered.
        if ingress.deferred.bytes_of(conn) >= QUANTUM_BYTES && ingress.behind.insert(conn) {
            env.host.pause_input(conn, true);
        }
        ingress.deferred.push(conn, tenant, event_cost(&event), Deferred::Event(event));
        let is_behind = ingress.deferred.bytes().of(tenant) > env.config.limits.ingress_bytes * PAUSE_ITERATIONS;
        if is_behind && !is_closed && ingress.paused.insert(conn) {
            ingress.resume_order.entry(tenant).or_default().push_back(conn);
            env.host.pause_input(conn, true);
        }
        None
    }

    /// Returns the next deferred input, while the iteration has budget or the backlog exceeds its maximum.
    pub(crate) fn next_deferred(&mut self, env: &Env) -> Option<Deferred> {
        let is_slice_spent = self.is_slice_spent();
        let budget_bytes = env.config.limits.ingress_bytes;
        let Ingress { deferred, taken, behind, paused, .. } = &mut self.ingress;
        let now_ns = if self.windows.is_shared() { env.host.boot_ns() } else { 0 };
        taken.1 = if taken.0 == 0 { now_ns } else { taken.1 };
        let next = if deferred.bytes().total() > (budget_bytes * BACKLOG_ITERATIONS_MAX).min(env.buffer_bytes() / 4) {
            deferred.pop_among(|_| true)
        } else if !is_slice_spent && taken.0 < budget_bytes && now_ns < taken.1 + SHARED_INPUT_NS {
            deferred.pop_among(|tenant| self.windows.has_room(tenant))
        } else {
            None
        };
        let Some((conn, input)) = next else {
            self.ingress.resume(&env.host, budget_bytes * PAUSE_ITERATIONS);
            return None;
        };
        taken.0 += if let Deferred::Event(event) = &input { event_cost(event) } else { 1 };
        if deferred.bytes_of(conn) == 0 && behind.remove(&conn) {
            env.host.pause_input(conn, paused.contains(&conn));
        }
        Some(input)
    }

    #[inline]
    pub(crate) fn has_queued_input(&self) -> bool {
        !self.ingress.deferred.is_empty()
    }

    /// Returns whether deferred or paused input could go on. The next iteration must then run without waiting.
    #[inline]
    pub(crate) fn has_deferred_input(&self) -> bool {
        let mut tenants = self.ingress.deferred.bytes().iter().map(|(tenant, _)| tenant);
        tenants.any(|tenant| self.windows.has_room(tenant))
            || self.ingress.resume_order.keys().any(|&tenant| self.windows.has_room(tenant))
    }
}
