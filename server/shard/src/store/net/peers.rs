//! Outbound links to other stores.
//!
//! A store has a control link for Raft messages and a bulk link for snapshots and meta messages to each peer, so that a
//! snapshot never delays a heartbeat. After the handshake, a link carries data in one direction; the peer replies over
//! its own links. A link that is down or congested drops messages, and the senders retry.
//!
//! The links to the stores that share a shard with this one are always kept. Any other link is opened by its first
//! message and closed when it has been idle.

use crate::host::{ConnId, Host};
use crate::store::Store;
use crate::store::cluster::Exit;
use crate::store::net::has_entries;
use bytes::Bytes;
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Link, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::limits;
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::ring::topology::{ClusterMap, NodeState};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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
/// A link that is not kept is closed after one to two such periods without a message, ns.
const IDLE_NS: u64 = 15_000_000_000;

#[derive(Default)]
enum LinkState {
    /// The first connection attempt is due.
    #[default]
    New,
    Down {
        retry_ns: u64,
    },
    Opening {
        conn: ConnId,
    },
    Up {
        conn: ConnId,
    },
}

#[derive(Default)]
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
    /// A message was offered to the link in the current idle period.
    is_used: bool,
    /// The epoch of the newest map that the current connection has carried.
    sent_epoch: u64,
    /// The address of the last connection attempt.
    address: Option<Address>,
}

/// The links to all peers.
pub(crate) struct PeerLinks {
    by_peer: BTreeMap<(StoreId, Link), PeerLink>,
    /// Time of the next connection attempt, boot ns.
    next_connect_ns: u64,
    /// End of the current idle period, boot ns.
    idle_check_ns: u64,
    /// The stores that share a shard with this one.
    peers: BTreeSet<StoreId>,
    map: Arc<ClusterMap>,
}

impl PeerLinks {
    pub(super) fn new(map: Arc<ClusterMap>) -> PeerLinks {
        PeerLinks { by_peer: BTreeMap::new(), next_connect_ns: 0, idle_check_ns: 0, peers: BTreeSet::new(), map }
    }

    /// Opens the links to `peers`, and closes those to the stores that `map` does not list.
    pub(super) fn set_map<H: Host>(&mut self, host: &H, map: Arc<ClusterMap>, peers: BTreeSet<StoreId>) {
        self.close_where(host, |peer, _| map.address(peer).is_none());
        self.map = map;
        for (&peer, link) in peers.iter().flat_map(|peer| [(peer, Link::Control), (peer, Link::Bulk)]) {
            self.get_or_open(peer, link);
        }
        self.peers = peers;
    }

    /// Returns the link to `peer`, which is opened if necessary. Returns `None` if the map does not list `peer`.
    fn get_or_open(&mut self, peer: StoreId, link: Link) -> Option<&mut PeerLink> {
        let peer_link = match self.by_peer.entry((peer, link)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.map.address(peer)?;
                self.next_connect_ns = 0;
                entry.insert(PeerLink::default())
            }
        };
        peer_link.is_used = true;
        Some(peer_link)
    }

    /// Closes and forgets each link for which `should_close`, given its peer and whether it was used, is true.
    pub(super) fn close_where<H: Host>(&mut self, host: &H, should_close: impl Fn(StoreId, bool) -> bool) {
        self.by_peer.retain(|&(peer, _), peer_link| {
            let is_closed = should_close(peer, peer_link.is_used);
            if let (true, LinkState::Opening { conn } | LinkState::Up { conn }) = (is_closed, &peer_link.state) {
                host.close(*conn);
            }
            !is_closed
        });
    }

    /// Closes the idle links to the stores that share no shard with this one.
    pub(crate) fn close_idle<H: Host>(&mut self, now: Now, host: &H) {
        if now.boot_ns >= self.idle_check_ns {
            self.idle_check_ns = now.boot_ns + IDLE_NS;
            let peers = self.peers.clone();
            self.close_where(host, |peer, is_used| !is_used && !peers.contains(&peer));
            self.by_peer.values_mut().for_each(|peer_link| peer_link.is_used = false);
        }
    }

    /// Returns a random store that shares a shard with this one.
    pub(crate) fn pick_peer(&self, random: u64) -> Option<StoreId> {
        self.peers.iter().nth(random as usize % self.peers.len().max(1)).copied()
    }

    /// Returns whether the control link to `peer` is established.
    pub(crate) fn is_up(&self, peer: StoreId) -> bool {
        self.is_link_up(peer, Link::Control)
    }

    pub(super) fn is_link_up(&self, peer: StoreId, link: Link) -> bool {
        self.by_peer.get(&(peer, link)).is_some_and(|peer_link| matches!(peer_link.state, LinkState::Up { .. }))
    }

    /// Returns the time of the next connection attempt, boot ns.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.next_connect_ns
    }

    /// Connects the links that are down and whose backoff has ended.
    /// `nearer` may return a better address than the map's, given the peer and the link's failures.
    fn tick<H: Host>(&mut self, now: Now, host: &H, me: StoreId, nearer: impl Fn(StoreId, u32) -> Option<Address>) {
        if now.boot_ns < self.next_connect_ns {
            return;
        }
        self.next_connect_ns = u64::MAX;
        for (&(peer, link), peer_link) in &mut self.by_peer {
            let retry_ns = match peer_link.state {
                LinkState::New => 0,
                LinkState::Down { retry_ns } => retry_ns,
                LinkState::Opening { .. } | LinkState::Up { .. } => continue,
            };
            if retry_ns > now.boot_ns {
                self.next_connect_ns = self.next_connect_ns.min(retry_ns);
                continue;
            }
            let Some(address) = nearer(peer, peer_link.failures).or_else(|| self.map.address(peer).cloned()) else {
                continue;
            };
            let (cluster, epoch, to_peer) = (self.map.cluster, self.map.epoch, Hello::client(Default::default(), peer));
            let hello = Hello { cluster, role: Role::Store, link, from: me, epoch, ..to_peer };
            peer_link.state = LinkState::Opening { conn: host.connect(&address, hello) };
            peer_link.address = Some(address);
        }
    }

    /// Returns whether `conn` is an outbound link.
    pub(super) fn is_link(&mut self, conn: ConnId) -> bool {
        self.find_by_conn(conn).is_some()
    }

    fn find_by_conn(&mut self, conn: ConnId) -> Option<(StoreId, &mut PeerLink)> {
        let uses_conn = |peer_link: &PeerLink| match peer_link.state {
            LinkState::Opening { conn: c } | LinkState::Up { conn: c } => c == conn,
            LinkState::New | LinkState::Down { .. } => false,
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
        (peer_link.congested, peer_link.sent_epoch) = (false, 0);
        let retry_ns = now.boot_ns + wait / 2 + random % (wait / 2);
        peer_link.state = LinkState::Down { retry_ns };
        peer_link.open_frame = None;
        peer_link.out.clear();
        self.next_connect_ns = self.next_connect_ns.min(retry_ns);
    }

    /// Queues a Raft message. It is dropped if the link is down, or if it carries entries and the link is congested.
    pub(crate) fn send(&mut self, to: StoreId, message: &PeerMessage) {
        let Some(peer_link) = self.get_or_open(to, Link::Control) else { return };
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

    /// Queues a message on the bulk link. Returns `false` and drops the message if the link is down or congested. A
    /// link that is connecting for the first time keeps its messages.
    pub(crate) fn send_bulk(&mut self, to: StoreId, kind: Kind, body: &[u8]) -> bool {
        let Some(peer_link) = self.get_or_open(to, Link::Bulk) else { return false };
        if peer_link.failures > 0 || peer_link.congested || peer_link.out.len() > BULK_BACKLOG_BYTES {
            return false;
        }
        frame::encode(kind, 0, body, &mut peer_link.out);
        true
    }

    /// Queues `message`, which holds the current map, unless the connection has carried that map already.
    pub(super) fn send_map(&mut self, to: StoreId, message: &[u8]) {
        let epoch = self.map.epoch;
        let is_new = self.get_or_open(to, Link::Bulk).is_some_and(|peer_link| peer_link.sent_epoch < epoch);
        if is_new && self.send_bulk(to, Kind::Meta, message) {
            self.by_peer.entry((to, Link::Bulk)).and_modify(|peer_link| peer_link.sent_epoch = epoch);
        }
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
    /// Connects the links that are due.
    pub(crate) fn connect_links(&mut self, now: Now) {
        let (config, context) = (&self.config, &self.context);
        self.net.links.tick(now, &self.host, config.id, |peer, failures| {
            if peer.node == config.id.node {
                return Some(config.local_address.clone());
            }
            // Gossip is usually ahead of the map, but it falls behind if UDP is blocked. So the attempts alternate.
            context.as_ref().filter(|_| failures % 2 == 0)?.announced_address(peer.node)
        });
    }

    /// Closes the connections to addresses that their nodes no longer advertise. Over such a connection, a node could
    /// lead shards although no client can reach it.
    pub(crate) fn close_outdated_links(&self) {
        for (&(peer, _), peer_link) in &self.net.links.by_peer {
            let (LinkState::Up { conn }, address) = (&peer_link.state, peer_link.address.as_ref()) else { continue };
            let announced = || self.context.as_ref()?.announced_address(peer.node);
            if peer.node != self.config.id.node && address != self.map.address(peer) && address != announced().as_ref()
            {
                self.host.close(*conn);
            }
        }
    }

    /// Handles the peer's reply to this store's hello.
    pub(super) fn on_link_opened(&mut self, now: Now, conn: ConnId, hello: &Hello) {
        let Some((peer, peer_link)) = self.net.links.find_by_conn(conn) else { return self.host.close(conn) };
        if hello.status == HandshakeStatus::Accepted && hello.from == peer {
            (peer_link.state, peer_link.failures) = (LinkState::Up { conn }, 0);
            self.consensus.on_link_up(now, peer);
            return self.compare_epochs(peer, hello.epoch);
        }
        if hello.status == HandshakeStatus::Removed && hello.cluster == self.map.cluster {
            self.cluster.exit = Some(Exit::Removed);
        }
        // A new node is expected at the address of a replaced one, and a founder waits briefly for its cluster.
        let is_expected = self.map.node(peer.node).is_some_and(|node| node.state == NodeState::Replaced)
            || (hello.status == HandshakeStatus::NoCluster && peer_link.failures == 0);
        // Rate-limit this warning: the link is retried for as long as the peer's address leads to another node.
        if peer_link.failures % FAILURES_PER_WARNING == 0 && !is_expected {
            let (store, status, reached) = (self.config.id, hello.status, hello.from);
            tracing::warn!(%store, %peer, %reached, ?status, "peer handshake failed");
        }
        self.host.close(conn);
        self.net.links.on_closed(now, conn, self.host.random());
    }
}
