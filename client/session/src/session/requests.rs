//! The requests in flight, of all kinds: their IDs, their attempt timeouts and their share of a connection's windows.

use super::eventual::EventualBatch;
use super::queries::PendingQuery;
use crate::call::CallId;
use crate::call::queued_key::ShardBatch;
use crate::config::SessionConfig;
use crate::conns::coalesce::Coalescer;
use crate::conns::{Conn, ConnKey, Conns};
use crate::slab::Slab;
use crate::stats::SessionStats;
use bytes::Bytes;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits::CLOCK_READING_NS;
use ringkv_wire::msg::client::{StatusHeader, StatusRequest};
use ringkv_wire::protocol::Feature;
use ringkv_wire::status::Status;
use std::collections::{BTreeSet, VecDeque};

/// A request in flight.
#[derive(Debug)]
pub(crate) struct Request {
    pub conn: ConnKey,
    /// The store at the other end of `conn`, if it is known.
    pub store: StoreId,
    pub sent_ns: u64,
    /// The bytes that the connection had received by then.
    pub received_bytes: u64,
    /// The attempt timeout. A request outlives it only while the driver does not poll.
    pub deadline_ns: u64,
    bytes: usize,
    /// The index of the request in [`Conn::in_flight`].
    place: usize,
    pub kind: RequestKind,
}

#[derive(Debug)]
pub(crate) enum RequestKind {
    /// One part per shard of the target store. Each part is removed when its reply arrives.
    Read(VecDeque<ShardBatch>),
    Write(VecDeque<ShardBatch>),
    /// A query, with the index of its shard unless it goes to given stores.
    Query(Option<usize>, Box<PendingQuery>),
    Eventual(Box<EventualBatch>),
    /// A map request that only checks whether the connection works.
    Probe,
    Map,
    Status(StoreId, CallId, StatusRequest),
}

impl RequestKind {
    /// Returns the count of requests in flight on `conn` to which this request belongs. A long poll has none.
    fn window<'c>(&self, conn: &'c mut Conn) -> Option<&'c mut usize> {
        match self {
            RequestKind::Query(..) => (self.wait_ms() == 0).then_some(&mut conn.queries),
            // A coordinator may wait for other nodes, and must not fill the window of the strong requests meanwhile.
            RequestKind::Eventual(_) | RequestKind::Probe => Some(&mut conn.queries),
            _ => Some(&mut conn.requests),
        }
    }

    /// Returns whether the request counts in the [`QueryWindow`](crate::conns::query_window::QueryWindow).
    fn is_short_query(&self) -> bool {
        matches!(self, RequestKind::Query(..)) && self.wait_ms() == 0
    }

    /// Returns the longest time for which the store holds the request on purpose, by this client's clock, ms.
    fn wait_ms(&self) -> u64 {
        match self {
            // The store's clock may be as much slower as a lease allows.
            RequestKind::Query(_, pending) => pending.wait_ms() / 4 * 5,
            RequestKind::Eventual(batch) => batch.wait_ms,
            _ => 0,
        }
    }

    /// Returns the coalescer of `conn` that tracks this request, and the number of keys that have no reply yet.
    fn coalescer_and_keys<'c>(&self, conn: &'c mut Conn) -> Option<(&'c mut Coalescer, usize)> {
        match self {
            RequestKind::Read(parts) => Some((&mut conn.reads, parts.iter().map(|part| part.items.len()).sum())),
            RequestKind::Write(parts) => Some((&mut conn.writes, parts.iter().map(|part| part.items.len()).sum())),
            RequestKind::Eventual(batch) if batch.is_write() => Some((&mut conn.writes, batch.op_count())),
            RequestKind::Eventual(batch) => Some((&mut conn.reads, batch.op_count())),
            RequestKind::Query(..) | RequestKind::Probe | RequestKind::Map | RequestKind::Status(..) => None,
        }
    }
}

impl Request {
    pub fn new(conn: ConnKey, now: Now, kind: RequestKind) -> Request {
        Request {
            conn,
            store: StoreId::default(),
            sent_ns: now.boot_ns,
            received_bytes: 0,
            deadline_ns: 0,
            bytes: 0,
            place: 0,
            kind,
        }
    }
}

/// A reply's header, its sender, and the send time of its request.
pub(super) struct ReplyMeta {
    pub header: StatusHeader,
    pub conn: ConnKey,
    pub from: Option<StoreId>,
    pub sent_ns: u64,
}

impl ReplyMeta {
    /// Adds the keys of a successful reply to the latency breakdown.
    pub fn record_latency(&self, stats: &mut SessionStats, now: Now, keys: usize, queued_ns: u64) {
        if self.header.status == Status::Ok {
            let keys = keys as u64;
            let stages = &mut stats.stages;
            let round_trip_ns = now.boot_ns.saturating_sub(self.sent_ns);
            stages.keys += keys;
            stages.queued_ns += queued_ns;
            stages.round_trip_ns += keys * round_trip_ns;
            stages.store_ns += keys * round_trip_ns.min(u64::from(self.header.store_us) * 1_000);
        }
    }
}

/// The requests in flight, by their IDs.
pub(super) struct Requests {
    pub table: Slab<Request>,
    /// Attempt timeouts as (deadline in ns, request ID), earliest first.
    timeouts: BTreeSet<(u64, u64)>,
    /// A buffer that the senders of queries and eventual requests reuse for their bodies.
    pub scratch: Vec<u8>,
}

impl Requests {
    pub fn new() -> Requests {
        Requests { table: Slab::new(), timeouts: BTreeSet::new(), scratch: Vec::new() }
    }

    /// Returns the number of requests in flight.
    pub fn count(&self) -> usize {
        self.timeouts.len()
    }

    /// Returns the time of the next attempt timeout, or `u64::MAX`.
    pub fn due_ns(&self) -> u64 {
        self.timeouts.first().map_or(u64::MAX, |&(due_ns, _)| due_ns)
    }

    /// Returns the connections with a request that has waited at least half as long as any other, without long polls.
    pub fn slowest_conns(&self, now_ns: u64) -> BTreeSet<ConnKey> {
        let is_poll = |request: &Request| matches!(request.kind, RequestKind::Query(..)) && request.kind.wait_ms() > 0;
        let waiting = || self.table.iter().map(|(_, request)| request).filter(|request| !is_poll(request));
        let first_ns = waiting().map(|request| request.sent_ns).min().unwrap_or(now_ns);
        waiting().filter(|request| request.sent_ns <= first_ns.midpoint(now_ns)).map(|request| request.conn).collect()
    }

    /// Returns the request whose attempt timeout has passed first, with its ID. The caller extends or finishes it.
    pub fn next_expired(&mut self, now: Now) -> Option<(u64, &Request)> {
        loop {
            let &(_, id) = self.timeouts.first().filter(|&&(due_ns, _)| due_ns <= now.boot_ns)?;
            if let Some(request) = self.table.get(id) {
                return Some((id, request));
            }
            self.timeouts.pop_first();
        }
    }

    /// Moves the attempt timeout of request `id` to `deadline_ns`.
    pub fn extend_timeout(&mut self, id: u64, deadline_ns: u64) {
        let Some(request) = self.table.get_mut(id) else { return };
        self.timeouts.remove(&(request.deadline_ns, id));
        request.deadline_ns = deadline_ns;
        self.timeouts.insert((deadline_ns, id));
    }

    /// Encodes a request into its connection's output buffer, records it as in flight, and starts its attempt timeout.
    pub fn send(
        &mut self,
        config: &SessionConfig,
        conns: &mut Conns,
        now: Now,
        request: Request,
        kind: Kind,
        body: &[u8],
    ) {
        let key = request.conn;
        let Some((id, out)) = self.begin(config, conns, now, request, body.len()) else { return };
        let is_first = out.is_empty();
        out.reserve(body.len() + frame::FRAME_HEADER_BYTES * body.len().div_ceil(frame::FRAME_BODY_BYTES_MAX));
        frame::encode(kind, id, body, out);
        conns.with_output.extend(is_first.then_some(key));
    }

    /// Like [`Self::send`], but passes slices of a large `body` to the driver instead of a copy.
    pub fn send_shared(
        &mut self,
        config: &SessionConfig,
        conns: &mut Conns,
        now: Now,
        request: Request,
        kind: Kind,
        body: Bytes,
    ) {
        let key = request.conn;
        let Some((id, out)) = self.begin(config, conns, now, request, body.len()) else { return };
        let mut parts = Vec::from_iter((!out.is_empty()).then(|| std::mem::take(out).into()));
        frame::encode_shared(kind, id, &mut [body], &mut parts);
        conns.with_output.retain(|&other| other != key);
        conns.actions.send.extend(parts.into_iter().map(|part| (key, part)));
    }

    /// Records a request as in flight. Returns its ID and the output buffer of its connection.
    fn begin<'c>(
        &mut self,
        config: &SessionConfig,
        conns: &'c mut Conns,
        now: Now,
        mut request: Request,
        body_bytes: usize,
    ) -> Option<(u64, &'c mut Vec<u8>)> {
        let conn = conns.table.get_mut(&request.conn)?;
        request.store = conn.store.unwrap_or_default();
        // This client's clock shows the store a pause of its own, which outdates its leases, and a request's wait.
        if now.boot_ns >= conn.reading_until_ns && conn.supports(Feature::ClockReadings) {
            conns.with_output.extend(conn.out.is_empty().then_some(request.conn));
            frame::encode(Kind::Clock, now.boot_ns.saturating_sub(conn.dialed_ns), &[], &mut conn.out);
            conn.reading_until_ns = now.boot_ns + CLOCK_READING_NS;
        }
        if let Some(in_flight) = request.kind.window(conn) {
            *in_flight += 1;
            request.bytes = body_bytes;
            conn.bytes += body_bytes;
        }
        conn.query_window.in_flight += usize::from(request.kind.is_short_query());
        // Extend the timeout by the time to transmit all of the connection's bytes in flight at 20 Mbit/s.
        let timeout_ms = config.attempt_timeout_ms.max(conn.timeout_ns / 1_000_000) + request.kind.wait_ms();
        let timeout_ms = match &request.kind {
            RequestKind::Query(_, pending) => pending.timeout_factor() * timeout_ms + pending.work_ms(),
            _ => timeout_ms,
        };
        request.deadline_ns = now.boot_ns + timeout_ms * 1_000_000 + conn.bytes as u64 * 400;
        let due_ns = request.deadline_ns;
        request.received_bytes = conn.received_bytes;
        request.place = conn.in_flight.len();
        let id = self.table.insert(request);
        conn.in_flight.push(id);
        self.timeouts.insert((due_ns, id));
        if let Some(request) = self.table.get(id)
            && let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn)
        {
            coalescer.on_sent(now.boot_ns, id, keys);
        }
        Some((id, &mut conn.out))
    }

    /// Removes a completed or failed request, and releases its share of the connection's windows.
    ///
    /// The caller must pass the unanswered parts of a read or a write to `Shards::on_finished`.
    pub fn finish(&mut self, conns: &mut Conns, id: u64) -> Option<Request> {
        let request = self.table.remove(id)?;
        self.timeouts.remove(&(request.deadline_ns, id));
        if let Some(conn) = conns.table.get_mut(&request.conn) {
            request.kind.window(conn).into_iter().for_each(|in_flight| *in_flight -= 1);
            conn.query_window.in_flight -= usize::from(request.kind.is_short_query());
            conn.bytes -= request.bytes;
            conn.in_flight.swap_remove(request.place);
            if let Some(moved) = conn.in_flight.get(request.place).and_then(|&moved| self.table.get_mut(moved)) {
                moved.place = request.place;
            }
            if let Some((coalescer, keys)) = request.kind.coalescer_and_keys(conn) {
                coalescer.on_finished(id, keys);
            }
        }
        Some(request)
    }
}
