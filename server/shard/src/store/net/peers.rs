//! Outbound links to other stores.
//!
//! A store has three links to each peer (see [`Link`]), so that payload never delays a heartbeat or a vote, and large
//! transfers do not delay small appends. After the greetings, only the replies to appends and reports come back over a
//! link; the peer sends all else over its own links. A link that is down drops messages, and the senders retry.
//!
//! The links to the stores that share a shard with this one are always kept. Any other link is opened by its first
//! message and closed when it has been idle. A store can have thousands of those, so each frequent job has a work list.
//! A list may name a link that has closed or needs nothing.

mod handler;
mod health;

use self::health::Suspicion;
use crate::config::StoreConfig;
use crate::host::{ConnId, IdMap, SharedHost};
use crate::store::net::link_output::LinkOutput;
use ringkv_core::link_health::reconnect_delay_ns;
use ringkv_core::spreading;
use ringkv_wire::address::Address;
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::hello::{Hello, Link, Role};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Interval at which a link with queued messages checks whether the host's backlog has shrunk, ns.
const QUEUE_POLL_NS: u64 = 2_000_000;
/// The links to each peer.
const LINKS: [Link; 3] = [Link::Control, Link::Append, Link::Bulk];
/// A link that is not kept is closed after one to two such periods without a message, ns.
const IDLE_NS: u64 = 15_000_000_000;
/// The bytes of cluster maps that a store sends to its peers per periodic tick. Each recipient costs a copy, and a map
/// of 2 MiB for each of 8,192 stores would exhaust the memory. A peer that is left out compares epochs again.
const MAP_BUDGET_BYTES: usize = 16 << 20;

type LinkKey = (StoreId, Link);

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
    /// The time of the last connection attempt, boot ns.
    dialed_ns: u64,
    /// Set while the link is suspect because it has broken.
    suspicion: Option<Suspicion>,
    /// Whether the link has broken again while it was suspect.
    has_failed_probe: bool,
    output: LinkOutput,
    /// Whether the link is in `PeerLinks::unsent`.
    is_unsent: bool,
    /// A message was offered to the link in the current idle period.
    is_used: bool,
    /// The epoch of the newest map that the current connection has carried.
    sent_epoch: u64,
    /// The address of the last connection attempt.
    address: Option<Address>,
    /// The address that gossip announced at that time.
    announced: Option<Address>,
}

impl PeerLink {
    #[inline]
    fn mark_unsent(&mut self, key: LinkKey, unsent: &mut Vec<LinkKey>) {
        if !std::mem::replace(&mut self.is_unsent, true) {
            unsent.push(key);
        }
    }
}

/// The links to all peers.
pub(crate) struct PeerLinks {
    by_peer: BTreeMap<LinkKey, PeerLink>,
    /// The links that are opening or established.
    by_conn: IdMap<ConnId, LinkKey>,
    /// The work list of the links with output.
    unsent: Vec<LinkKey>,
    /// The work list of the connection attempts, by their boot time.
    dials: BTreeSet<(u64, LinkKey)>,
    /// The work list of the links that are opening, or established at another address than that in the map.
    unsettled: BTreeSet<LinkKey>,
    /// The work list of the links with a suspicion.
    suspects: BTreeSet<LinkKey>,
    /// The opening links that await the peer's greeting, each with its peer.
    greetings: BTreeMap<ConnId, (StoreId, Decoder)>,
    /// The opening links whose greeting is accepted, with the peer's epoch. A starting store does not use them yet.
    accepted: BTreeMap<ConnId, u64>,
    /// The established links, each with its peer and the decoder of its replies.
    replies: IdMap<ConnId, (StoreId, Decoder)>,
    /// Time of the next attempt to send queued messages, boot ns.
    next_send_ns: u64,
    /// End of the current idle period, boot ns.
    idle_check_ns: u64,
    /// The stores that share a shard with this one.
    peers: BTreeSet<StoreId>,
    /// The stores for which heartbeats, their probes or the reports to the meta leader show a stalled link.
    stalled: BTreeSet<StoreId>,
    map: Arc<ClusterMap>,
    /// Whether `map` is that of a large cluster.
    is_large: bool,
    /// The bytes of maps sent since the last periodic tick.
    sent_map_bytes: usize,
}

impl PeerLinks {
    pub(super) fn new(map: Arc<ClusterMap>) -> PeerLinks {
        PeerLinks {
            by_peer: BTreeMap::new(),
            by_conn: IdMap::default(),
            unsent: Vec::new(),
            dials: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            suspects: BTreeSet::new(),
            greetings: BTreeMap::new(),
            accepted: BTreeMap::new(),
            replies: IdMap::default(),
            next_send_ns: u64::MAX,
            idle_check_ns: 0,
            peers: BTreeSet::new(),
            stalled: BTreeSet::new(),
            is_large: false,
            map,
            sent_map_bytes: 0,
        }
    }

    /// Opens the links to `peers`, and closes those to the stores that `map` does not list.
    pub(super) fn set_map(
        &mut self,
        host: &SharedHost,
        map: Arc<ClusterMap>,
        peers: BTreeSet<StoreId>,
        is_large: bool,
    ) {
        self.close_where(host, |peer, _| map.address(peer).is_none() || map.is_expelled(peer.node));
        self.unsettled = self.by_peer.keys().copied().collect();
        self.is_large = is_large;
        self.map = map;
        for (&peer, link) in peers.iter().flat_map(|peer| LINKS.map(|link| (peer, link))) {
            self.get_or_open(peer, link);
        }
        self.peers = peers;
    }

    /// Returns the link to `peer`, which is opened if necessary. Returns `None` if `peer` is no member.
    fn get_or_open(&mut self, peer: StoreId, link: Link) -> Option<&mut PeerLink> {
        let peer_link = match self.by_peer.entry((peer, link)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.map.address(peer).filter(|_| !self.map.is_expelled(peer.node))?;
                self.dials.insert((0, (peer, link)));
                entry.insert(PeerLink::default())
            }
        };
        peer_link.is_used = true;
        peer_link.mark_unsent((peer, link), &mut self.unsent);
        Some(peer_link)
    }

    /// Closes and forgets each link for which `should_close`, given its peer and whether it was used, is true.
    pub(super) fn close_where(&mut self, host: &SharedHost, should_close: impl Fn(StoreId, bool) -> bool) {
        self.by_peer.retain(|&(peer, _), peer_link| {
            let is_closed = should_close(peer, peer_link.is_used);
            if let (true, LinkState::Opening { conn } | LinkState::Up { conn }) = (is_closed, &peer_link.state) {
                host.close(*conn);
                self.replies.remove(conn);
                self.by_conn.remove(conn);
            }
            !is_closed
        });
    }

    /// Closes the idle links to the stores that share no shard with this one.
    pub(crate) fn close_idle(&mut self, now: Now, host: &SharedHost) {
        if now.boot_ns >= self.idle_check_ns {
            self.idle_check_ns = now.boot_ns + IDLE_NS;
            let peers = self.peers.clone();
            self.close_where(host, |peer, is_used| !is_used && !peers.contains(&peer));
            self.by_peer.values_mut().for_each(|peer_link| peer_link.is_used = false);
        }
    }

    /// Returns the stores that share a shard with this one.
    pub(crate) fn peers(&self) -> &BTreeSet<StoreId> {
        &self.peers
    }

    /// Returns whether the cluster is large, and `store` shares no shard with this one.
    pub(crate) fn is_one_of_many(&self, store: StoreId) -> bool {
        self.is_large && !self.peers.contains(&store)
    }

    /// Returns whether all three links to `peer` are established.
    pub(crate) fn are_all_up(&self, peer: StoreId) -> bool {
        LINKS.into_iter().all(|link| self.is_link_up(peer, link))
    }

    /// Closes an established link, which then connects anew.
    pub(crate) fn reconnect(&mut self, now: Now, host: &SharedHost, peer: StoreId, link: Link) {
        if let Some(&PeerLink { state: LinkState::Up { conn }, .. }) = self.by_peer.get(&(peer, link)) {
            host.close(conn);
            self.on_closed(now, conn, host.random());
        }
    }

    /// Sends a store heartbeat or a probe. It is dropped if the link is not established or is congested.
    pub(crate) fn send_heartbeat(&mut self, to: StoreId, link: Link, body: &[u8]) {
        if let Some(output) = self.established_output((to, link)) {
            output.push_ahead(Kind::Heartbeat, body);
        }
    }

    /// Returns the output of an established link, which does not count as a use of it.
    fn established_output(&mut self, key: LinkKey) -> Option<&mut LinkOutput> {
        let peer_link = self.by_peer.get_mut(&key).filter(|it| matches!(it.state, LinkState::Up { .. }))?;
        peer_link.mark_unsent(key, &mut self.unsent);
        Some(&mut peer_link.output)
    }

    /// Returns a random store that shares a shard with this one.
    pub(crate) fn pick_peer(&self, random: u64) -> Option<StoreId> {
        self.peers.iter().nth(random as usize % self.peers.len().max(1)).copied()
    }

    pub(crate) fn is_link_up(&self, peer: StoreId, link: Link) -> bool {
        self.by_peer.get(&(peer, link)).is_some_and(|peer_link| matches!(peer_link.state, LinkState::Up { .. }))
    }

    /// Returns the time of the next attempt to connect or to send queued messages, boot ns.
    pub(crate) fn next_deadline_ns(&self) -> u64 {
        self.dials.first().map_or(u64::MAX, |&(due_ns, _)| due_ns).min(self.next_send_ns)
    }

    /// Connects the links that are down and whose backoff has ended.
    ///
    /// `announced` returns a peer's address from gossip.
    fn tick(
        &mut self,
        now: Now,
        host: &SharedHost,
        config: &StoreConfig,
        announced: impl Fn(StoreId) -> Option<Address>,
    ) {
        let me = config.id;
        let local = &config.local_address;
        let versions = config.profile.versions;
        while let Some(&(due_ns, (peer, link))) = self.dials.first()
            && due_ns <= now.boot_ns
        {
            self.dials.pop_first();
            let Some(peer_link) = self.by_peer.get_mut(&(peer, link)) else { continue };
            let retry_ns = match peer_link.state {
                LinkState::New => 0,
                LinkState::Down { retry_ns } => retry_ns,
                LinkState::Opening { .. } | LinkState::Up { .. } => continue,
            };
            if retry_ns > now.boot_ns {
                continue;
            }
            // Gossip is usually ahead of the map, but it falls behind if UDP is blocked. So an attempt uses the
            // announced address unless the previous attempt did.
            peer_link.announced = announced(peer);
            let untried = peer_link.announced.as_ref().filter(|&address| Some(address) != peer_link.address.as_ref());
            let address = if peer.node == me.node { Some(local) } else { untried.or(self.map.address(peer)) };
            let Some(address) = address.cloned() else { continue };
            let cluster = self.map.cluster;
            let epoch = self.map.epoch;
            let to_peer = Hello::client(Default::default(), peer);
            let hello = Hello { versions, cluster, role: Role::Store, link, from: me, epoch, ..to_peer };
            let conn = host.connect(&address, hello);
            self.by_conn.insert(conn, (peer, link));
            self.unsettled.insert((peer, link));
            peer_link.state = LinkState::Opening { conn };
            peer_link.address = Some(address);
            peer_link.dialed_ns = now.boot_ns;
        }
    }

    #[inline]
    pub(crate) fn awaits_greeting(&self, conn: ConnId) -> bool {
        self.greetings.contains_key(&conn)
    }

    #[inline]
    pub(crate) fn is_established(&self, conn: ConnId) -> bool {
        self.replies.contains_key(&conn)
    }

    pub(super) fn dialed_ns(&mut self, conn: ConnId) -> Option<u64> {
        self.find_by_conn(conn).map(|(_, peer_link)| peer_link.dialed_ns)
    }

    pub(super) fn accept(&mut self, conn: ConnId, epoch: u64) {
        self.accepted.insert(conn, epoch);
    }

    /// Establishes a link whose greeting is accepted. Returns its peer and that peer's epoch.
    pub(crate) fn establish_next(&mut self) -> Option<(StoreId, u64)> {
        let (conn, epoch) = self.accepted.pop_first()?;
        let (peer, link) = *self.by_conn.get(&conn)?;
        let peer_link = self.by_peer.get_mut(&(peer, link))?;
        peer_link.mark_unsent((peer, link), &mut self.unsent);
        peer_link.state = LinkState::Up { conn };
        peer_link.failures = 0;
        self.replies.insert(conn, (peer, Decoder::new(0)));
        self.retry_now(peer);
        Some((peer, epoch))
    }

    pub(super) fn accepted_conns(&self, peer: StoreId) -> impl Iterator<Item = ConnId> {
        LINKS.into_iter().filter_map(move |link| match self.by_peer.get(&(peer, link))?.state {
            LinkState::Up { conn } => Some(conn),
            LinkState::Opening { conn } => self.accepted.contains_key(&conn).then_some(conn),
            LinkState::New | LinkState::Down { .. } => None,
        })
    }

    /// Returns whether a link from `me` to another node is established at the address in the map.
    fn has_listed_peer(&self, me: StoreId) -> bool {
        let mut up = self.by_peer.iter().filter(|(_, peer_link)| matches!(peer_link.state, LinkState::Up { .. }));
        up.any(|((peer, _), peer_link)| peer.node != me.node && peer_link.address.as_ref() == self.map.address(*peer))
    }

    /// Returns the peer of the link `conn`, if that was dialed at the address in the map.
    pub(crate) fn dialed_at_listed_address(&mut self, conn: ConnId) -> Option<StoreId> {
        let (peer, address) = self.find_by_conn(conn).map(|(peer, peer_link)| (peer, peer_link.address.clone()))?;
        (address.as_ref() == self.map.address(peer)).then_some(peer)
    }

    fn find_by_conn(&mut self, conn: ConnId) -> Option<(StoreId, &mut PeerLink)> {
        let (peer, link) = *self.by_conn.get(&conn)?;
        Some((peer, self.by_peer.get_mut(&(peer, link))?))
    }

    /// Schedules a reconnect with jittered exponential backoff, if the closed connection was a link.
    pub(super) fn on_closed(&mut self, now: Now, conn: ConnId, random: u64) {
        self.greetings.remove(&conn);
        self.accepted.remove(&conn);
        self.replies.remove(&conn);
        let Some((peer, link)) = self.by_conn.remove(&conn) else { return };
        let is_one_of_many = self.is_one_of_many(peer);
        let Some(peer_link) = self.by_peer.get_mut(&(peer, link)) else { return };
        let delay_ns = match is_one_of_many {
            true => spreading::reconnect_delay_ns(&self.map, peer_link.failures, random),
            false => reconnect_delay_ns(peer_link.failures, random),
        };
        let retry_ns = now.boot_ns + delay_ns;
        peer_link.failures = peer_link.failures.saturating_add(1);
        peer_link.has_failed_probe = peer_link.suspicion.is_some();
        // A failed dial explains the break: the peer was down or unreachable.
        peer_link.suspicion = matches!(peer_link.state, LinkState::Up { .. }).then_some(Suspicion::Broken);
        peer_link.output = LinkOutput::default();
        peer_link.sent_epoch = 0;
        peer_link.state = LinkState::Down { retry_ns };
        self.dials.insert((retry_ns, (peer, link)));
        self.suspects.insert((peer, link));
    }

    /// Ends the backoff of the links to `peer`, which has turned out to be reachable. Its announced address counts as
    /// new again, because an attempt at an old address takes seconds to time out.
    pub(crate) fn retry_now(&mut self, peer: StoreId) {
        for link in LINKS {
            let Some(peer_link) = self.by_peer.get_mut(&(peer, link)) else { continue };
            peer_link.announced = None;
            if let LinkState::Down { retry_ns } = &mut peer_link.state {
                self.dials.remove(&(*retry_ns, (peer, link)));
                *retry_ns = 0;
                self.dials.insert((0, (peer, link)));
                peer_link.address = None;
            }
        }
    }

    /// Sends a Raft message. It is dropped if the link is not established.
    pub(crate) fn send(&mut self, to: StoreId, link: Link, message: PeerMessage) {
        if let Some(PeerLink { state: LinkState::Up { .. }, output, .. }) = self.get_or_open(to, link) {
            output.push_raft(message);
        }
    }

    /// Returns the output of a link that is established or is connecting for the first time.
    fn usable_output(&mut self, to: StoreId, link: Link) -> Option<&mut LinkOutput> {
        self.get_or_open(to, link).filter(|peer_link| peer_link.failures == 0).map(|peer_link| &mut peer_link.output)
    }

    /// Sends a snapshot message. It is dropped if the bulk link has failed.
    pub(crate) fn send_snapshot(&mut self, to: StoreId, body: &[u8]) {
        self.send_encoded(to, Link::Bulk, Kind::Snapshot, body);
    }

    /// Sends a message of any kind. It is dropped if the link has failed.
    pub(crate) fn send_encoded(&mut self, to: StoreId, link: Link, kind: Kind, body: &[u8]) {
        if let Some(output) = self.usable_output(to, link) {
            output.push_encoded(kind, body);
        }
    }

    /// Sends a meta message. Returns `false` and drops it if the append link has failed or is congested.
    pub(crate) fn send_meta(&mut self, to: StoreId, body: &[u8]) -> bool {
        self.usable_output(to, Link::Append).is_some_and(|output| output.push_ahead(Kind::Meta, body))
    }

    /// Tells the stores that share a shard with this one that it is about to process `bytes` bytes.
    pub(super) fn send_progress(&mut self, bytes: u64) {
        for peer in self.peers.clone() {
            if let Some(output) = self.established_output((peer, Link::Control)) {
                output.push_progress(bytes);
            }
        }
    }

    /// Sends `message`, which holds the current map, unless the connection has carried that map already or
    /// [`MAP_BUDGET_BYTES`] is used up. Returns whether it has sent the map.
    pub(super) fn send_map(&mut self, to: StoreId, message: &[u8]) -> bool {
        if self.sent_map_bytes >= MAP_BUDGET_BYTES {
            return false;
        }
        let epoch = self.map.epoch;
        let is_new = self.get_or_open(to, Link::Append).is_some_and(|peer_link| peer_link.sent_epoch < epoch);
        let is_sent = is_new && self.send_meta(to, message);
        if is_sent {
            self.by_peer.entry((to, Link::Append)).and_modify(|peer_link| peer_link.sent_epoch = epoch);
            self.sent_map_bytes += message.len();
        }
        is_sent
    }

    pub(crate) fn refill_map_budget(&mut self) {
        self.sent_map_bytes = 0;
    }

    /// Passes this iteration's output to the host.
    pub(crate) fn send_buffered(&mut self, now: Now, host: &SharedHost) {
        self.next_send_ns = u64::MAX;
        // The control link of a peer goes first. A link that was closed and opened again may be listed twice.
        self.unsent.sort_unstable();
        self.unsent.dedup();
        self.unsent.retain(|key| {
            let Some(peer_link) = self.by_peer.get_mut(key) else { return false };
            peer_link.is_unsent = false;
            // Any other link returns to the list when it is established.
            let LinkState::Up { conn } = peer_link.state else { return false };
            peer_link.output.send(host, conn);
            if peer_link.output.has_queue() {
                self.next_send_ns = now.boot_ns + QUEUE_POLL_NS;
            }
            peer_link.is_unsent = !peer_link.output.is_idle();
            peer_link.is_unsent
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::ids::{ClusterId, NodeId};
    use ringkv_wire::ring::topology::NodeInfo;

    #[test]
    fn large_map_goes_to_a_few_stores_per_tick() {
        let node = NodeInfo::new(NodeId(1), "kv-1:7400".parse().unwrap(), 32);
        let mut links = PeerLinks::new(Arc::new(ClusterMap::from_members(ClusterId([7; 16]), &[node], &[], &[])));
        for recipients in [8, 16] {
            (0..32).for_each(|store| _ = links.send_map(StoreId::new(1, store), &vec![0; 2 << 20]));
            assert_eq!(links.by_peer.values().filter(|link| link.sent_epoch == 1).count(), recipients);
            links.refill_map_budget();
        }
    }
}
