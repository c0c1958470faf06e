//! Inbound connections from clients and peers: handshake, decoding, replies and per-connection limits.
//!
//! Each connection has a frame decoder and an output buffer. Replies and rejections are encoded directly into that
//! buffer. The limits below, and those in `buffers`, bound the memory that slow or misbehaving clients can use.
//! `access` accepts or rejects the handshake, and carries out the decisions of access control.

mod access;
mod buffers;
mod peers;
mod replies;

use crate::host::{ConnId, IdMap, SharedHost};
use crate::metrics::Operation;
use crate::store::handlers::NetHandler;
use crate::store::net::ReplyTo;
use crate::store::net::shared_frames::{Insertions, SharedFrames};
use bytes::Bytes;
use ringkv_core::access::{Principal, authorize};
use ringkv_core::client_clock::ClientClock;
use ringkv_core::share::{Shares, Tenant};
use ringkv_wire::codec::WireError;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{Link, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::status::Status;
use std::collections::BTreeSet;

/// Maximum bytes of partially received messages on one connection.
const PARTIAL_BYTES_MAX: usize = 2 * limits::MESSAGE_BYTES_MAX;
/// Unsent bytes on one connection above which the requests for large replies are rejected as busy.
const BACKLOG_BUSY_BYTES: usize = 8 << 20;
/// The same for all requests. It leaves room for small replies behind the largest one.
const BACKLOG_BYTES_MAX: usize = 2 * BACKLOG_BUSY_BYTES + limits::MESSAGE_BYTES_MAX;

/// Maximum capacity reserved in advance for a connection's output buffer.
const OUT_RESERVE_BYTES_MAX: usize = 256 << 10;
/// Size at which a reply stops accepting further parts. This leaves room for a last part of the maximum size.
const COALESCED_REPLY_BYTES: usize = 64 << 10;

/// A transfer counts as running while its connection has received bytes within this time, ns.
const RECEIVING_NS: u64 = 500_000_000;

/// The most refusals that one report of a client counts for, so that no counter overflows.
const REPORTED_REFUSALS_MAX: u64 = 1 << 24;

/// An inbound connection with a valid hello.
struct Conn {
    role: Role,
    principal: Principal,
    tenant: Tenant,
    /// The negotiated protocol version.
    version: u16,
    /// The remote store. Meaningful only if `role` is `Role::Store`.
    peer: StoreId,
    link: Link,
    /// Whether the remote store's greeting was accepted.
    is_accepted: bool,
    /// Whether a meta message has arrived, which shows that the remote store has established its link and reads it.
    has_carried_meta: bool,
    /// Whether the connection has closed, and that event waits behind its deferred input.
    has_left: bool,
    /// Time at which the store answered the hello, boot ns.
    opened_ns: u64,
    /// Time at which bytes last arrived, boot ns.
    received_ns: u64,
    clock: ClientClock,
    decoder: Decoder,
    /// This connection's contribution to `Conns::client_partial_bytes` or `Conns::peer_partial_bytes`.
    partial_bytes: usize,
    /// The output that precedes `out`.
    shared: SharedFrames,
    out: Vec<u8>,
    /// The unfinished reply at the end of `out`, which accepts further parts: its kind, message id and start offset.
    open_reply: Option<(Kind, u64, usize)>,
    /// Size of the last output, used to reserve capacity for the next.
    last_out_bytes: usize,
    /// Number of unanswered requests. Each part of a read or a write counts separately.
    in_flight: usize,
    progress: buffers::Progress,
}

/// All inbound connections of a store.
#[derive(Default)]
pub(crate) struct Conns {
    open: IdMap<ConnId, Conn>,
    /// The connections of stores. The meta leader has one of each store, so no frequent job may visit them all.
    of_stores: BTreeSet<(StoreId, ConnId)>,
    /// The other connections.
    of_clients: BTreeSet<ConnId>,
    /// For each peer, the connection that has delivered its latest appends.
    append_conns: IdMap<StoreId, ConnId>,
    /// Connections with output in this iteration.
    unsent: Vec<ConnId>,
    /// Upper bound on the unsent bytes of all connections. It is recomputed only above half of its limit.
    total_backlog_bytes: usize,
    /// Bytes of read replies buffered in this iteration.
    iteration_reply_bytes: usize,
    /// The tenants of those two. They are known only above half of the limit.
    reply_bytes: Shares,
    /// Bytes reserved for the partially received messages of clients, at their full length.
    client_partial_bytes: Shares,
    /// The same for peers. Raft's flow control bounds it.
    peer_partial_bytes: usize,
    /// The bound on `total_backlog_bytes`, and twice the bound on `client_partial_bytes`.
    buffer_bytes: usize,
    refusals: buffers::Refusals,
    /// The IDs of the requests that the connection being decoded has lost for lack of memory.
    discarded: Vec<u64>,
    /// Time of the next search for connections whose token has expired, boot ns.
    next_credential_check_ns: u64,
    /// The epoch of the map against which the connections of stores were last checked.
    checked_epoch: u64,
}

/// A message that has passed access control and the limits of its connection.
pub(crate) struct Inbound {
    pub(crate) kind: Kind,
    pub(crate) body: Bytes,
    pub(crate) reply_to: ReplyTo,
    /// The sender, if `kind` is one that only stores may send.
    pub(crate) peer: StoreId,
    pub(crate) link: Link,
}

impl Conn {
    fn is_receiving(&self, now: Now) -> bool {
        now.boot_ns < self.received_ns + RECEIVING_NS
    }

    fn buffered_bytes(&self) -> usize {
        self.shared.bytes() + self.out.len()
    }

    /// Returns the output buffer, ready for a new frame. The first use in an iteration adds the connection to `unsent`.
    fn out(&mut self, conn: ConnId, unsent: &mut Vec<ConnId>) -> &mut Vec<u8> {
        self.finish_open_reply();
        if self.buffered_bytes() == 0 {
            self.out.reserve(self.last_out_bytes.min(OUT_RESERVE_BYTES_MAX));
            unsent.push(conn);
        }
        &mut self.out
    }

    /// Completes the frame of the open reply, or removes the frame if it is empty.
    fn finish_open_reply(&mut self) {
        let Some((kind, id, start)) = self.open_reply.take() else { return };
        if self.out.len() == start + frame::FRAME_HEADER_BYTES {
            return self.out.truncate(start);
        }
        if self.out.len() - start > limits::FRAME_BYTES_MAX {
            return self.shared.finish((kind, id), start, &mut self.out, Insertions::default());
        }
        frame::finish(kind, id, start, &mut self.out);
    }
}

impl Conns {
    /// Returns [`ClientClock::unpaused_ns`] for a read of `conn`.
    #[inline]
    pub(crate) fn unpaused_ns(&self, conn: ConnId, since_ns: u64, now_ns: u64) -> u64 {
        self.open.get(&conn).map_or(u64::MAX, |open| open.clock.unpaused_ns(since_ns, now_ns))
    }

    /// Returns [`ClientClock::waited_ns`] for a request of `conn`.
    pub(super) fn waited_ns(&self, conn: ConnId, now_ns: u64) -> u64 {
        self.open.get(&conn).map_or(0, |open| open.clock.waited_ns(now_ns))
    }

    /// Returns the buffer for encoding one reply, and counts the request as answered. Returns `None` if the connection
    /// is closed.
    pub(crate) fn reply_buffer(&mut self, conn: ConnId) -> Option<&mut Vec<u8>> {
        let open = self.open.get_mut(&conn)?;
        open.in_flight = open.in_flight.saturating_sub(1);
        Some(open.out(conn, &mut self.unsent))
    }

    /// Like [`Conns::reply_buffer`], for one part of a read. Consecutive parts of the same request share one message.
    pub(crate) fn read_reply_buffer(&mut self, conn: ConnId, id: u64) -> Option<&mut Vec<u8>> {
        self.part_reply_buffer(conn, Kind::ReadReply, id)
    }

    /// Completes the message of the last [`Conns::read_reply_buffer`], which has left out `insertions`.
    pub(crate) fn finish_reply_with(&mut self, conn: ConnId, insertions: Insertions) {
        if let Some(open) = self.open.get_mut(&conn)
            && let Some((kind, id, start)) = open.open_reply.take()
        {
            open.shared.finish((kind, id), start, &mut open.out, insertions);
        }
    }

    /// Sends `message` back over the connection on which the appends of `peer` arrive. TCP's acknowledgments then share
    /// the segments of both directions. Returns `false` if that connection has closed.
    pub(super) fn send_append_reply(&mut self, peer: StoreId, message: &PeerMessage) -> bool {
        let conn = self.append_conns.get(&peer).copied();
        conn.and_then(|conn| self.part_reply_buffer(conn, Kind::Peer, 0)).map(|out| message.encode(out)).is_some()
    }

    fn part_reply_buffer(&mut self, conn: ConnId, kind: Kind, id: u64) -> Option<&mut Vec<u8>> {
        let open = self.open.get_mut(&conn)?;
        open.in_flight = open.in_flight.saturating_sub(1);
        let can_coalesce = |&(open_kind, open_id, start): &(Kind, u64, usize)| {
            (open_kind, open_id) == (kind, id) && open.out.len() - start < COALESCED_REPLY_BYTES
        };
        if !open.open_reply.as_ref().is_some_and(can_coalesce) {
            let start = frame::begin(open.out(conn, &mut self.unsent));
            open.open_reply = Some((kind, id, start));
        }
        Some(&mut open.out)
    }

    /// Counts `more` additional replies as outstanding, because a request has several parts or a reply was rolled back.
    #[inline]
    pub(crate) fn add_in_flight(&mut self, conn: ConnId, more: usize) {
        if more > 0
            && let Some(open) = self.open.get_mut(&conn)
        {
            open.in_flight += more;
        }
    }

    /// Takes a request that another limit covers out of the count. Call [`Conns::add_in_flight`] before its reply.
    pub(crate) fn remove_in_flight(&mut self, conn: ConnId) {
        if let Some(open) = self.open.get_mut(&conn) {
            open.in_flight = open.in_flight.saturating_sub(1);
        }
    }

    /// Passes this iteration's output to the host. The host closes connections whose remote side stops reading.
    pub(crate) fn send_buffered(&mut self, host: &SharedHost) {
        self.iteration_reply_bytes = 0;
        for conn in self.unsent.drain(..) {
            let Some(open) = self.open.get_mut(&conn) else { continue };
            open.finish_open_reply();
            if open.buffered_bytes() > 0 {
                open.last_out_bytes = open.out.len();
                self.total_backlog_bytes += open.buffered_bytes();
                open.progress.queued_bytes += open.buffered_bytes() as u64;
                open.shared.send(host, conn, &mut open.out);
            }
        }
        if self.total_backlog_bytes > self.buffer_bytes / 2 {
            self.reply_bytes = self.clients().map(|(conn, open)| (open.tenant, host.backlog_bytes(*conn))).collect();
            self.total_backlog_bytes = self.reply_bytes.total();
        } else if self.reply_bytes.total() > 0 {
            self.reply_bytes = Shares::default();
        }
    }

    /// Returns the reply bytes of `conn` that are buffered here or in the host.
    pub(crate) fn unsent_bytes(&self, host: &SharedHost, conn: ConnId) -> usize {
        host.backlog_bytes(conn) + self.open.get(&conn).map_or(0, Conn::buffered_bytes)
    }

    /// Returns the sender of the connection's messages, or `None` if the connection is closed.
    pub(crate) fn principal(&self, conn: ConnId) -> Option<&Principal> {
        self.open.get(&conn).map(|open| &open.principal)
    }

    pub(crate) fn is_open(&self, conn: ConnId) -> bool {
        self.open.contains_key(&conn)
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    fn clients(&self) -> impl Iterator<Item = (&ConnId, &Conn)> {
        self.of_clients.iter().filter_map(|conn| self.open.get_key_value(conn))
    }

    /// Returns the boot time at which the clock of `conn` started, or 0 if the connection has closed.
    pub(crate) fn opened_ns(&self, conn: ConnId) -> u64 {
        self.open.get(&conn).map_or(0, |open| open.opened_ns)
    }

    /// Sends a progress message to each client that is uploading a large request, or whose input `is_held`. With
    /// `to_waiting`, also sends one to each client that awaits a reply.
    pub(super) fn report_progress(&mut self, now: Now, to_waiting: bool, is_held: impl Fn(ConnId) -> bool) {
        let waits = |&(&conn, open): &(&ConnId, &Conn)| {
            let is_uploading = open.decoder.has_partial_message() && open.is_receiving(now);
            is_uploading || is_held(conn) || (to_waiting && open.in_flight > 0)
        };
        let waiting = Vec::from_iter(self.clients().filter(waits).map(|(&conn, _)| conn));
        for &conn in &waiting {
            if let Some(open) = self.open.get_mut(&conn) {
                frame::encode(Kind::Progress, waiting.len() as u64, &[], open.out(conn, &mut self.unsent));
            }
        }
    }

    pub(super) fn mark_left(&mut self, conn: ConnId) {
        self.open.entry(conn).and_modify(|open| open.has_left = true);
    }

    /// Returns the remote store of `conn` if its greeting was accepted.
    pub(crate) fn accepted_peer(&self, conn: ConnId) -> Option<StoreId> {
        self.open.get(&conn).filter(|open| open.is_accepted).map(|open| open.peer)
    }

    pub(super) fn accept(&mut self, conn: ConnId) {
        self.open.entry(conn).and_modify(|open| open.is_accepted = true);
    }

    /// Returns the tenant of `conn` if that is the open connection of a client.
    pub(super) fn client_tenant(&self, conn: ConnId) -> Option<Tenant> {
        self.open.get(&conn).filter(|open| open.role != Role::Store).map(|open| open.tenant)
    }

    /// Returns the largest number of unanswered requests, and of unsent bytes, on any connection.
    pub(crate) fn max_queue_depths(&self, host: &SharedHost) -> (usize, usize) {
        let each =
            self.open.iter().map(|(conn, open)| (open.in_flight, host.backlog_bytes(*conn) + open.buffered_bytes()));
        each.fold((0, 0), |max, each| (max.0.max(each.0), max.1.max(each.1)))
    }

    pub(super) fn close_all(&self, host: &SharedHost) {
        self.open.keys().for_each(|&conn| host.close(conn));
    }

    fn insert(&mut self, conn: ConnId, open: Conn) {
        if open.role == Role::Store {
            self.of_stores.insert((open.peer, conn));
        } else {
            self.of_clients.insert(conn);
        }
        self.open.insert(conn, open);
    }

    fn remove(&mut self, conn: ConnId) {
        self.set_partial_bytes(conn, 0);
        let Some(open) = self.open.remove(&conn) else { return };
        self.of_clients.remove(&conn);
        self.of_stores.remove(&(open.peer, conn));
        if self.append_conns.get(&open.peer) == Some(&conn) {
            self.append_conns.remove(&open.peer);
        }
    }
}

impl NetHandler<'_> {
    /// Passes `bytes` to the connection's decoder. The caller then takes all messages from [`Self::next_message`].
    pub(crate) fn on_received(&mut self, now: Now, conn: ConnId, bytes: Bytes) {
        let Some(open) = self.net.conns.open.get_mut(&conn) else {
            self.counters.received_after_close += 1;
            return;
        };
        open.received_ns = now.boot_ns;
        open.progress.received_bytes += bytes.len() as u64;
        open.decoder.feed_shared(bytes);
        if open.partial_bytes > limits::FRAME_BYTES_MAX {
            let conns = &self.net.conns;
            self.announce_large_input(now, conns.client_partial_bytes.total() + conns.peer_partial_bytes);
        }
    }

    /// Returns the next complete message of `conn` that the store should handle. Messages are decoded one at a time,
    /// because the reply to one counts toward the limits for the next.
    pub(crate) fn next_message(&mut self, now: Now, conn: ConnId) -> Option<Inbound> {
        loop {
            let conns = &mut self.net.conns;
            let Some(open) = conns.open.get_mut(&conn) else {
                conns.discarded.clear();
                return None;
            };
            let room_bytes = match open.role {
                Role::Store => usize::MAX,
                _ => buffers::room_for_request(&conns.client_partial_bytes, open.tenant, conns.buffer_bytes),
            };
            match open.decoder.next_within(room_bytes, |_, id| conns.discarded.push(id)) {
                Ok(None) if open.partial_bytes == open.decoder.reserved_bytes() && conns.discarded.is_empty() => {
                    return None;
                }
                Ok(None) => break,
                Ok(Some(message)) => {
                    if let Some(inbound) = self.admit(now, conn, message) {
                        return Some(inbound);
                    }
                }
                Err(error) => {
                    tracing::warn!(
                        "closed a connection from {}, which sent an invalid frame: {error}; check its ringkv release \
                         and the network",
                        self.env.remote_name(conn)
                    );
                    self.counters.bad_frames += 1;
                    self.net.conns.remove(conn);
                    self.env.host.close(conn);
                }
            }
        }
        self.end_decoding(now, conn);
        None
    }

    /// Accounts for the partial and the discarded messages of `conn`, before another connection is decoded.
    pub(crate) fn end_decoding(&mut self, now: Now, conn: ConnId) {
        self.net.conns.update_partial_bytes(conn);
        for id in std::mem::take(&mut self.net.conns.discarded) {
            let tenant = self.net.conns.client_tenant(conn).unwrap_or_default();
            let op = Operation::Other;
            self.refuse_for_memory(ReplyTo { conn, tenant, charge: 0, id, part: None, received_ns: now.boot_ns, op });
        }
    }

    /// Checks the sender's rights and the connection's limits. Returns `None` if the message needs no handler.
    fn admit(&mut self, now: Now, conn: ConnId, message: Message) -> Option<Inbound> {
        let open = self.net.conns.open.get_mut(&conn)?;
        if open.principal.token().is_some_and(|token| token.has_expired(now.wall_ms)) {
            self.close_invalid_conns(now);
            return None;
        }
        let op = match message.kind {
            Kind::Read => Operation::Read,
            Kind::Write => Operation::Write,
            _ => Operation::Other,
        };
        let reply_to =
            ReplyTo { conn, tenant: open.tenant, charge: 0, id: message.id, part: None, received_ns: now.boot_ns, op };
        if let Err(denial) = authorize(&self.env.map, &open.principal, open.role, &message) {
            self.deny(reply_to, message.kind, denial);
            return None;
        }
        if message.kind == Kind::Clock {
            open.clock.on_reading(message.id, now.boot_ns);
            return None;
        }
        if message.kind == Kind::Refusals {
            self.counters.refused_by_clients += message.id.min(REPORTED_REFUSALS_MAX);
            return None;
        }
        // Nobody would get the reply.
        if open.has_left && message.kind == Kind::Read {
            return None;
        }
        // Raft's flow control limits the messages of peers, so they do not count as in flight.
        if message.kind.is_between_stores() {
            if open.is_accepted == (message.kind == Kind::Greeting) {
                let peer = open.peer;
                let got = message.kind as u64;
                self.close_malformed(conn, peer, "greeting", WireError::InvalidValue { what: "message kind", got });
                return None;
            }
            open.has_carried_meta |= message.kind == Kind::Meta;
            if message.kind == Kind::Peer && open.link != Link::Control {
                self.net.conns.append_conns.insert(open.peer, conn);
            }
        } else {
            self.counters.requests += 1;
            // Monitoring does not make a store shared.
            if !matches!(message.kind, Kind::Map | Kind::Status) {
                self.net.windows.observe(now.boot_ns, open.tenant);
            }
            open.in_flight += 1;
            // The handlers of these kinds know the size of the reply, and refuse only a large one.
            let checks_backlog = matches!(message.kind, Kind::Read | Kind::Write | Kind::Query | Kind::Eventual);
            let backlog_bytes_max = if checks_backlog { BACKLOG_BYTES_MAX } else { BACKLOG_BUSY_BYTES };
            if open.in_flight > self.env.config.limits.in_flight_requests
                || self.env.host.backlog_bytes(conn) + open.buffered_bytes() > backlog_bytes_max
            {
                self.replies().reject(reply_to, Status::Busy);
                return None;
            }
        }
        Some(Inbound { kind: message.kind, body: message.body, reply_to, peer: open.peer, link: open.link })
    }

    /// Closes the connection of a `peer` that has sent an invalid message of the kind `what`.
    pub(crate) fn close_malformed(&mut self, conn: ConnId, peer: StoreId, what: &str, error: WireError) {
        tracing::warn!(
            "closed a connection from {}, which sent an invalid {what} message: {error}; run the same ringkv release \
             on all nodes",
            self.env.node_name(peer.node)
        );
        self.counters.bad_frames += 1;
        self.env.host.close(conn);
    }

    /// Closes a connection or a link, and ignores whatever has already arrived on it.
    pub(crate) fn close(&mut self, now: Now, conn: ConnId) {
        self.env.host.close(conn);
        self.on_closed(now, conn);
    }

    /// Closes all connections and links on which a greeting of `peer` was accepted.
    pub(crate) fn disconnect(&mut self, now: Now, peer: StoreId) {
        let inbound = self.net.conns.of_store(peer).filter(|(_, open)| open.is_accepted);
        let conns = Vec::from_iter(inbound.map(|(&conn, _)| conn).chain(self.net.links.accepted_conns(peer)));
        conns.into_iter().for_each(|conn| self.close(now, conn));
        self.net.links.retry_now(peer);
    }

    pub(crate) fn on_closed(&mut self, now: Now, conn: ConnId) {
        self.net.conns.remove(conn);
        self.net.links.on_closed(now, conn, self.env.host.random());
    }
}
