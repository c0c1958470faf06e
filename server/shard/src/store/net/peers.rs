//! Outbound links to peers, which are the stores that share a shard with this one.
//!
//! Each peer has a control link for Raft messages and a bulk link for snapshots, so that a snapshot never delays a
//! heartbeat. After the handshake, a link carries data in one direction; the peer replies over its own links. A link
//! that is down or congested drops messages, and the senders retry.

use crate::config::StoreConfig;
use crate::host::{ConnId, Host};
use crate::store::Store;
use crate::store::net::has_entries;
use bytes::Bytes;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Link, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::peer::PeerMessage;
use std::collections::BTreeMap;

/// Initial reconnect backoff, ns. It doubles with each failure.
const RETRY_MIN_NS: u64 = 20_000_000;
/// Maximum reconnect backoff, ns.
const RETRY_MAX_NS: u64 = 500_000_000;
/// A link that keeps failing logs one rejected handshake in this many attempts, which is about one in 6 s.
const FAILURES_PER_WARNING: u32 = 16;
/// Unsent bytes above which a control link drops messages with entries, which Raft resends. This bounds the delay of
/// votes and heartbeats.
const CONTROL_BACKLOG_BYTES: usize = 1 << 20;
/// Unsent bytes above which a bulk link drops all messages.
const BULK_BACKLOG_BYTES: usize = 16 << 20;

enum LinkState {
    Down { retry_ns: u64 },
    Opening { conn: ConnId },
    Up { conn: ConnId },
}

struct PeerLink {
    state: LinkState,
    failures: u32,
    /// The host's backlog exceeded the link's limit at the last check.
    congested: bool,
    /// The frames of this iteration.
    out: Vec<u8>,
    /// Offset in `out` of the unfinished frame, which accepts further Raft messages.
    open_frame: Option<usize>,
    /// Size of the last output. The next buffer reserves twice as much.
    last_out_bytes: usize,
}

/// The links to all peers.
pub(crate) struct PeerLinks {
    by_peer: BTreeMap<(StoreId, Link), PeerLink>,
    /// Time of the next connection attempt, boot ns.
    next_connect_ns: u64,
    /// Peers that have accepted a handshake from this store, and have therefore recorded its incarnation.
    accepted_by: Vec<StoreId>,
    peers: Vec<StoreId>,
}

impl PeerLinks {
    pub(super) fn new(peers: &[StoreId], now: Now) -> PeerLinks {
        let peer_link = || PeerLink {
            state: LinkState::Down { retry_ns: now.boot_ns },
            failures: 0,
            congested: false,
            out: Vec::new(),
            open_frame: None,
            last_out_bytes: 0,
        };
        let by_peer =
            peers.iter().flat_map(|&p| [((p, Link::Control), peer_link()), ((p, Link::Bulk), peer_link())]).collect();
        PeerLinks { by_peer, next_connect_ns: now.boot_ns, accepted_by: Vec::new(), peers: peers.to_vec() }
    }

    pub(super) fn has_peer(&self, peer: StoreId) -> bool {
        self.peers.contains(&peer)
    }

    /// Returns whether every peer has accepted a link from this store since it was opened.
    pub(super) fn is_accepted_by_all(&self) -> bool {
        self.peers.iter().all(|peer| self.accepted_by.contains(peer))
    }

    /// Returns whether the control link to `peer` is established.
    pub(crate) fn is_up(&self, peer: StoreId) -> bool {
        self.by_peer
            .get(&(peer, Link::Control))
            .is_some_and(|peer_link| matches!(peer_link.state, LinkState::Up { .. }))
    }

    /// Returns the time of the next connection attempt, boot ns.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.next_connect_ns
    }

    /// Connects the links that are down and whose backoff has ended.
    pub(crate) fn tick<H: Host>(&mut self, now: Now, host: &H, config: &StoreConfig) {
        if now.boot_ns < self.next_connect_ns {
            return;
        }
        self.next_connect_ns = u64::MAX;
        for (&(peer, link), peer_link) in &mut self.by_peer {
            let LinkState::Down { retry_ns } = peer_link.state else { continue };
            let Some(address) = config.map.address(peer) else { continue };
            if retry_ns > now.boot_ns {
                self.next_connect_ns = self.next_connect_ns.min(retry_ns);
                continue;
            }
            let hello = Hello {
                cluster: config.map.cluster,
                role: Role::Store,
                link,
                from: config.id,
                incarnation: config.incarnation,
                epoch: config.map.epoch,
                settings: config.map.settings_digest(),
                ..Hello::client(Default::default(), peer)
            };
            peer_link.state = LinkState::Opening { conn: host.connect(address, hello) };
        }
    }

    /// Returns whether `conn` is an outbound link.
    pub(super) fn is_link(&mut self, conn: ConnId) -> bool {
        self.find_by_conn(conn).is_some()
    }

    fn find_by_conn(&mut self, conn: ConnId) -> Option<(StoreId, &mut PeerLink)> {
        let uses_conn = |peer_link: &PeerLink| match peer_link.state {
            LinkState::Opening { conn: c } | LinkState::Up { conn: c } => c == conn,
            LinkState::Down { .. } => false,
        };
        self.by_peer
            .iter_mut()
            .find(|(_, peer_link)| uses_conn(peer_link))
            .map(|(&(peer, _), peer_link)| (peer, peer_link))
    }

    /// Schedules a reconnect with jittered exponential backoff, if the closed connection was a link.
    pub(super) fn on_closed(&mut self, now: Now, conn: ConnId, random: u64) {
        let Some((_, peer_link)) = self.find_by_conn(conn) else { return };
        let wait = (RETRY_MIN_NS << peer_link.failures.min(5)).min(RETRY_MAX_NS);
        peer_link.failures = peer_link.failures.saturating_add(1);
        peer_link.congested = false;
        let retry_ns = now.boot_ns + wait / 2 + random % (wait / 2);
        peer_link.state = LinkState::Down { retry_ns };
        peer_link.open_frame = None;
        peer_link.out.clear();
        self.next_connect_ns = self.next_connect_ns.min(retry_ns);
    }

    /// Queues a Raft message. It is dropped if the link is down, or if it carries entries and the link is congested.
    pub(crate) fn send(&mut self, to: StoreId, message: &PeerMessage) {
        let Some(peer_link) = self.by_peer.get_mut(&(to, Link::Control)) else { return };
        // Also limit this iteration's output: when a peer returns, all of its shards need entries at once.
        let full = peer_link.congested || peer_link.out.len() > CONTROL_BACKLOG_BYTES;
        if !matches!(peer_link.state, LinkState::Up { .. }) || (full && has_entries(&message.body)) {
            return;
        }
        if peer_link
            .open_frame
            .is_some_and(|start| peer_link.out.len() - start + message.encoded_bytes() > limits::FRAME_BYTES_MAX)
        {
            peer_link.close_frame();
        }
        if peer_link.out.is_empty() {
            peer_link.out.reserve((2 * peer_link.last_out_bytes).min(limits::FRAME_BYTES_MAX));
        }
        peer_link.open_frame.get_or_insert_with(|| frame::begin(&mut peer_link.out));
        message.encode(&mut peer_link.out);
    }

    /// Queues a message on the bulk link. Returns `false` and drops the message if the link is down or congested.
    pub(crate) fn send_bulk(&mut self, to: StoreId, kind: Kind, body: &[u8]) -> bool {
        let Some(peer_link) = self.by_peer.get_mut(&(to, Link::Bulk)) else { return false };
        if !matches!(peer_link.state, LinkState::Up { .. })
            || peer_link.congested
            || peer_link.out.len() > BULK_BACKLOG_BYTES
        {
            return false;
        }
        frame::encode(kind, 0, body, &mut peer_link.out);
        true
    }

    /// Passes this iteration's output to the host, and updates each link's congestion flag.
    pub(super) fn send_buffered<H: Host>(&mut self, host: &H) {
        for (&(_, link), peer_link) in &mut self.by_peer {
            peer_link.close_frame();
            let LinkState::Up { conn } = peer_link.state else { continue };
            if !peer_link.out.is_empty() {
                peer_link.last_out_bytes = peer_link.out.len();
                host.send(conn, Bytes::from(std::mem::take(&mut peer_link.out)));
            } else if !peer_link.congested {
                continue;
            }
            let max = if link == Link::Bulk { BULK_BACKLOG_BYTES } else { CONTROL_BACKLOG_BYTES };
            peer_link.congested = host.backlog_bytes(conn) > max;
        }
    }
}

impl PeerLink {
    fn close_frame(&mut self) {
        if let Some(start) = self.open_frame.take() {
            frame::finish(Kind::Peer, 0, start, &mut self.out);
        }
    }
}

impl<H: Host> Store<H> {
    /// Handles the peer's reply to this store's hello.
    pub(super) fn on_link_opened(&mut self, now: Now, conn: ConnId, hello: &Hello) {
        let Some((peer, &mut PeerLink { failures, .. })) = self.net.links.find_by_conn(conn) else {
            self.host.close(conn);
            return;
        };
        let same_incarnation = self.admission.accepts(peer, hello.incarnation);
        if hello.status != HandshakeStatus::Accepted || hello.from != peer || !same_incarnation {
            // Rate-limit this warning: the link is retried for as long as the peer's address leads to another node.
            if failures % FAILURES_PER_WARNING == 0 {
                let (store, status, reached) = (self.config.id, hello.status, hello.from);
                tracing::warn!(%store, %peer, %reached, ?status, same_incarnation, "peer handshake failed");
            }
            self.host.close(conn);
            self.net.links.on_closed(now, conn, self.host.random());
            return;
        }
        if !self.admission.is_persisted(peer) {
            self.persist_peer(peer, hello.incarnation, conn);
        } else {
            self.mark_link_up(conn);
            self.consensus.on_link_up(now, peer);
        }
    }

    /// Marks a link as established, once the peer's incarnation is durable. Returns `false` if `conn` is not a link.
    pub(super) fn mark_link_up(&mut self, conn: ConnId) -> bool {
        let Some((peer, peer_link)) = self.net.links.find_by_conn(conn) else { return false };
        peer_link.state = LinkState::Up { conn };
        peer_link.failures = 0;
        if !self.net.links.accepted_by.contains(&peer) {
            self.net.links.accepted_by.push(peer);
        }
        self.maybe_admit();
        true
    }
}
