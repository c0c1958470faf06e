//! The events of outbound links: dials, hellos, greetings and replies.

use super::LinkState;
use crate::host::ConnId;
use crate::store::handlers::NetHandler;
use crate::store::handlers::event::{Event, Exit};
use crate::store::shard_state::ReplicaKey;
use bytes::Bytes;
use ringkv_wire::codec::WireError;
use ringkv_wire::frame::{Decoder, Kind};
use ringkv_wire::hello::{HandshakeStatus, Hello, Link};
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::peer::PeerMessage;
use ringkv_wire::protocol::check_member;

/// The time from a dial within which the peer's greeting must follow its hello, ns.
const GREETING_TIMEOUT_NS: u64 = 15_000_000_000;
/// The time per earlier failure for which a dial may wait at another address than the announced one, ns.
const OLD_ADDRESS_WAIT_NS: u64 = 200_000_000;
/// The largest greeting that a store reads.
const GREETING_BYTES_MAX: usize = 1 << 20;

/// The messages that have come back over a link.
pub(crate) struct Replies {
    pub(crate) peer: StoreId,
    pub(crate) raft: Vec<PeerMessage>,
    /// The bodies of the meta messages.
    pub(crate) meta: Vec<Bytes>,
}

impl NetHandler<'_> {
    /// Connects the links that are due.
    pub(crate) fn connect_links(&mut self, now: Now) {
        let config = &self.env.config;
        let context = &self.env.context;
        let announced = |peer: StoreId| context.as_ref()?.announced_address(peer.node);
        self.net.links.tick(now, &self.env.host, config, announced);
    }

    /// Closes the connections to addresses that their nodes no longer advertise. Over such a connection, a node could
    /// lead shards although no client can reach it. Also abandons an attempt if gossip announces another address,
    /// because it could take seconds to time out.
    pub(crate) fn close_outdated_links(&mut self, now: Now) {
        for (peer, link) in std::mem::take(&mut self.net.links.unsettled) {
            let Some(peer_link) = self.net.links.by_peer.get(&(peer, link)) else { continue };
            let announced = || self.env.context.as_ref()?.announced_address(peer.node);
            let address = &peer_link.address;
            let (conn, may_be_outdated) = match peer_link.state {
                LinkState::Up { conn } => (conn, address.as_ref() != self.env.map.address(peer)),
                LinkState::Opening { conn } => {
                    let has_answered =
                        self.net.links.awaits_greeting(conn) || self.net.links.accepted.contains_key(&conn);
                    let wait_ns = u64::from(peer_link.failures) * OLD_ADDRESS_WAIT_NS;
                    let is_late = !has_answered && now.boot_ns > peer_link.dialed_ns + wait_ns;
                    (conn, announced().is_some_and(|new| is_late || Some(new) != peer_link.announced))
                }
                LinkState::New | LinkState::Down { .. } => continue,
            };
            if may_be_outdated || matches!(peer_link.state, LinkState::Opening { .. }) {
                self.net.links.unsettled.insert((peer, link));
            }
            let is_overdue =
                self.net.links.awaits_greeting(conn) && now.boot_ns > peer_link.dialed_ns + GREETING_TIMEOUT_NS;
            if is_overdue || (peer.node != self.env.config.id.node && may_be_outdated && *address != announced()) {
                self.env.host.close(conn);
            }
        }
    }

    /// Handles the peer's reply to this store's hello. Returns the peer if it has accepted the hello.
    pub(crate) fn on_link_opened(&mut self, now: Now, conn: ConnId, hello: &Hello) -> Option<StoreId> {
        let Some((peer, peer_link)) = self.net.links.find_by_conn(conn) else {
            self.env.host.close(conn);
            return None;
        };
        if hello.status == HandshakeStatus::Accepted && hello.from == peer {
            self.net.links.greetings.insert(conn, (peer, Decoder::new(GREETING_BYTES_MAX)));
            return Some(peer);
        }
        let failures = peer_link.failures;
        let is_listed = peer_link.address.as_ref() == self.env.map.address(peer);
        // Gossip may have led to a copy of the cluster. A node that is really excluded loses its other links too.
        let is_binding = hello.cluster == self.env.map.cluster
            && (is_listed || (failures > 0 && !self.net.links.has_listed_peer(self.env.config.id)));
        if hello.status == HandshakeStatus::Removed && is_binding {
            self.events.push(Event::Exit(Exit::Removed));
        }
        if hello.status == HandshakeStatus::Outdated
            && is_binding
            && let Err(mismatch) = check_member(self.env.config.profile.versions, hello.versions.0)
        {
            self.events.push(Event::Exit(Exit::Version(mismatch)));
            self.env.host.close(conn);
            return None;
        }
        // A new node is expected at the address of a replaced one, and a founder waits a few seconds for its cluster.
        let is_expected = self.env.map.node(peer.node).is_some_and(|node| node.state.is_obsolete())
            || (hello.status == HandshakeStatus::NoCluster && failures < 16);
        if !is_expected {
            self.env.log_failed_link(peer, hello);
        }
        self.env.host.close(conn);
        // The closing of any other link counts as a failed dial, after which a starting store no longer waits for it.
        if hello.status == HandshakeStatus::Starting {
            self.on_closed(now, conn);
        }
        None
    }

    /// Takes the `bytes` that have arrived on a link. Returns the peer and its greeting once that is complete.
    pub(crate) fn take_greeting(&mut self, now: Now, conn: ConnId, bytes: Bytes) -> Option<(StoreId, Bytes)> {
        let (_, decoder) = self.net.links.greetings.get_mut(&conn)?;
        decoder.feed(&bytes);
        let message = decoder.next().transpose()?.ok().filter(|message| message.kind == Kind::Greeting);
        let (peer, _) = self.net.links.greetings.remove(&conn)?;
        if message.is_none() {
            self.counters.bad_frames += 1;
            self.close(now, conn);
        }
        Some((peer, message?.body))
    }

    /// Takes the `bytes` that have arrived on an established link. Returns the complete replies.
    pub(crate) fn take_replies(&mut self, now: Now, conn: ConnId, bytes: Bytes) -> Option<Replies> {
        let &mut (peer, ref mut decoder) = self.net.links.replies.get_mut(&conn)?;
        decoder.feed_shared(bytes);
        let mut all = Vec::new();
        let mut meta = Vec::new();
        while let Some(frame) = decoder.next().transpose() {
            let replies = frame.and_then(|frame| match frame.kind {
                Kind::Peer => PeerMessage::decode_all(frame.body),
                Kind::Meta => {
                    meta.push(frame.body);
                    Ok(Vec::new())
                }
                kind => Err(WireError::InvalidValue { what: "message kind", got: kind as u64 }),
            });
            match replies {
                Ok(replies) if all.is_empty() => all = replies,
                Ok(replies) => all.extend(replies),
                Err(error) => {
                    self.close_malformed(conn, peer, "Raft", error);
                    self.on_closed(now, conn);
                    break;
                }
            }
        }
        Some(Replies { peer, raft: all, meta })
    }

    /// Sends votes and acknowledgments whose state is durable.
    ///
    /// A deleted replica sends nothing, because its deletion may have discarded the records that were still queued.
    pub(crate) fn send_synced_messages(&mut self, messages: Vec<(StoreId, Link, PeerMessage)>) {
        for (to, link, message) in messages {
            if self.shards.slot_of(ReplicaKey { shard: message.shard, id: message.from }).is_none() {
                continue;
            }
            // A store whose own link is not established may still turn out to be a rolled-back copy.
            let goes_back = link == Link::Append && self.net.links.is_link_up(to, Link::Control);
            if !(goes_back && self.net.conns.send_append_reply(to, &message)) {
                self.net.links.send(to, Link::Control, message);
            }
        }
    }
}
