//! The store's network layer, on top of the byte streams that the host provides.
//!
//! - `ingress` limits the client input of each iteration.
//! - `inbound` handles handshakes, decodes requests and encodes replies.
//! - `peers` maintains the outbound links to other stores.
//! - `admission` decides whether a peer, or this store, may take part in the cluster.
//!
//! Output is buffered during an iteration and passed to the host at its end, in one send per connection.

pub(super) mod admission;
mod inbound;
mod ingress;
mod peers;

use self::inbound::Conns;
use self::ingress::Ingress;
use self::peers::PeerLinks;
use crate::config::StoreConfig;
use crate::host::{ConnId, Host};
use bytes::Bytes;
use ringkv_wire::ids::{Now, ShardId, StoreId};
use ringkv_wire::msg::peer::PeerBody;

/// The connections of a store and their buffered input and output.
pub(super) struct Net {
    /// Inbound connections, from clients and from peers.
    pub(super) conns: Conns,
    /// Outbound links to peers.
    pub(super) links: PeerLinks,
    ingress: Ingress,
    /// The cluster map, encoded once for all map replies.
    map_bytes: Bytes,
}

impl Net {
    pub(super) fn new(config: &StoreConfig, peers: &[StoreId], now: Now) -> Net {
        let mut map_bytes = Vec::new();
        config.map.encode(&mut map_bytes);
        Net {
            conns: Conns::default(),
            links: PeerLinks::new(peers, now),
            ingress: Ingress::default(),
            map_bytes: Bytes::from(map_bytes),
        }
    }

    /// Passes the output of this iteration to the host, peer messages first.
    pub(super) fn send_buffered<H: Host>(&mut self, host: &H) {
        self.links.send_buffered(host);
        self.conns.send_buffered(host);
    }
}

/// The destination of a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    pub(super) conn: ConnId,
    /// The request's message id, which the reply echoes.
    pub(super) id: u64,
    /// For a part of a read, the shard that the part addresses.
    pub(super) part: Option<ShardId>,
    /// Start of the iteration that processed the request, boot ns.
    pub(super) received_ns: u64,
}

impl ReplyTo {
    /// Returns the time that the request has spent in the store, microseconds.
    pub(super) fn elapsed_us(&self, now: Now) -> u32 {
        u32::try_from(now.boot_ns.saturating_sub(self.received_ns) / 1_000).unwrap_or(u32::MAX)
    }
}

/// Returns whether `body` is an `Append` that carries entries. Backpressure drops only these messages.
pub(super) fn has_entries(body: &PeerBody) -> bool {
    matches!(body, PeerBody::Append { entries, .. } if !entries.is_empty())
}
