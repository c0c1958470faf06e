//! HEADER NEEDED.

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

/// Where an answer goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    /// The connection.
    pub(super) conn: ConnId,
    /// The message id to echo.
    pub(super) id: u64,
    /// The shard whose part of a read is to be answered.
    pub(super) part: Option<ShardId>,
    /// When the turn began that took the request in, boot ns.
    pub(super) received_ns: u64,
}

impl ReplyTo {
    /// How long the store has had the request, us.
    pub(super) fn elapsed_us(&self, now: Now) -> u32 {
        u32::try_from(now.boot_ns.saturating_sub(self.received_ns) / 1_000).unwrap_or(u32::MAX)
    }
}

/// Returns whether `body` is an `Append` that carries entries. Backpressure drops only these messages.
pub(super) fn has_entries(body: &PeerBody) -> bool {
    matches!(body, PeerBody::Append { entries, .. } if !entries.is_empty())
}
