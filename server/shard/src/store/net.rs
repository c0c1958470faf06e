//! The store's network layer, on top of the byte streams that the host provides.
//!
//! - `ingress` limits the client input of each iteration, and `windows` the requests that a tenant has in progress.
//! - `inbound` handles handshakes, checks rights, decodes requests and encodes replies.
//! - `peers` maintains the outbound links to other stores, and `link_output` buffers and queues their messages.
//! - `progress` keeps the timeouts of clients and peers from firing during large transfers.
//!
//! Output is buffered during an iteration and passed to the host at its end, in one send per connection.

mod inbound;
mod ingress;
mod link_output;
mod peers;
mod progress;
mod shared_frames;
mod windows;

pub(super) use self::inbound::{Conns, Inbound};
pub(super) use self::ingress::{Deferred, ReadParts};
pub(super) use self::peers::PeerLinks;
pub(super) use self::shared_frames::Insertions;

use self::ingress::Ingress;
use self::windows::Windows;
use crate::host::{ConnId, SharedHost};
use crate::metrics::Operation;
use ringkv_core::share::Tenant;
use ringkv_core::spreading::store_count;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{ShardId, StoreId};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The connections of a store and their buffered input and output.
pub(super) struct Net {
    /// Inbound connections, from clients and from peers.
    pub(super) conns: Conns,
    /// Outbound links to peers.
    pub(super) links: PeerLinks,
    ingress: Ingress,
    windows: Windows,
    /// The time of the last progress message to the peers, boot ns, and the bytes that it has announced.
    announcement: (u64, usize),
    map_message: MapMessage,
}

/// The cluster map as a meta message. It is encoded at its first use, which most stores of a large cluster never have.
struct MapMessage {
    map: Arc<ClusterMap>,
    encoded: OnceCell<Vec<u8>>,
}

impl MapMessage {
    fn new(map: Arc<ClusterMap>) -> MapMessage {
        MapMessage { map, encoded: OnceCell::new() }
    }

    fn bytes(&self) -> &[u8] {
        self.encoded.get_or_init(|| {
            let mut bytes = Vec::new();
            MetaMessage::Map(self.map.clone()).encode(&mut bytes);
            bytes
        })
    }
}

impl Net {
    /// Creates a network layer without links. The caller calls [`Net::set_map`] next.
    pub(super) fn new(map: Arc<ClusterMap>) -> Net {
        Net {
            conns: Conns::default(),
            links: PeerLinks::new(map.clone()),
            ingress: Ingress::default(),
            windows: Windows::default(),
            announcement: (0, 0),
            map_message: MapMessage::new(map),
        }
    }

    /// Follows a new map, in which `peers` share a shard with this store. Closes the connections of removed nodes,
    /// whose next handshake then tells them that they were removed.
    pub(super) fn set_map(
        &mut self,
        host: &SharedHost,
        map: Arc<ClusterMap>,
        peers: BTreeSet<StoreId>,
        is_large: bool,
    ) {
        self.conns.close_peers(host, |peer| map.is_expelled(peer.node));
        host.set_cluster_stores(store_count(&map));
        self.map_message = MapMessage::new(map.clone());
        self.links.set_map(host, map, peers, is_large);
    }

    /// Returns the encoded map with its secrets, which follows the first byte of its meta message.
    fn map_bytes(&self) -> &[u8] {
        self.map_message.bytes().get(1..).unwrap_or_default()
    }

    /// Sends the map to `peer`, unless the current connection has carried it already. Returns whether it is sent.
    pub(super) fn send_map(&mut self, peer: StoreId) -> bool {
        self.links.send_map(peer, self.map_message.bytes())
    }

    /// Like [`Net::send_map`], but does not open a connection.
    pub(super) fn send_map_if_linked(&mut self, peer: StoreId) {
        if self.links.is_link_up(peer, Link::Append) {
            self.send_map(peer);
        }
    }

    /// Returns the time at which this store has dialed or answered `conn`, boot ns.
    pub(super) fn began_ns(&mut self, conn: ConnId) -> u64 {
        self.links.dialed_ns(conn).unwrap_or_else(|| self.conns.opened_ns(conn))
    }

    /// Records that the greeting on `conn`, from a peer with a map of `epoch`, is accepted.
    pub(super) fn accept(&mut self, conn: ConnId, epoch: u64) {
        if self.conns.is_open(conn) { self.conns.accept(conn) } else { self.links.accept(conn, epoch) }
    }

    /// Counts a request that costs `bytes` toward the window of its tenant, until its reply.
    #[inline]
    pub(super) fn charge(&mut self, reply_to: ReplyTo, bytes: usize) -> ReplyTo {
        ReplyTo { charge: self.windows.charge(reply_to.tenant, bytes), ..reply_to }
    }

    /// Reports that a request is answered.
    #[inline]
    pub(super) fn release(&mut self, reply_to: ReplyTo) {
        self.windows.release(reply_to.received_ns, reply_to.tenant, reply_to.charge);
    }

    /// Closes all connections.
    pub(super) fn close(&mut self, host: &SharedHost) {
        self.conns.close_all(host);
        self.links.close_where(host, |_, _| true);
    }
}

/// The destination of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    pub(super) conn: ConnId,
    /// The tenant to which the request is charged, even after its connection has closed.
    pub(super) tenant: Tenant,
    /// The request's part of the tenant's window.
    pub(super) charge: u32,
    /// The request's message id, which the reply echoes.
    pub(super) id: u64,
    /// For a part of a read or a write, the shard that the part addresses.
    pub(super) part: Option<ShardId>,
    /// Start of the iteration that processed the request, boot ns.
    pub(super) received_ns: u64,
    /// The kind of the request, as far as it is decoded.
    pub(super) op: Operation,
}

impl ReplyTo {
    /// Returns the time that the request has spent in the store, microseconds.
    pub(super) fn elapsed_us(&self, now_ns: u64) -> u32 {
        u32::try_from(now_ns.saturating_sub(self.received_ns) / 1_000).unwrap_or(u32::MAX)
    }
}
