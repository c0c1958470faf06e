//! The words with which a store's log names peers and clients, and explains a failed handshake.

use crate::host::ConnId;
use crate::store::env::Env;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{NodeId, StoreId};

impl Env {
    /// Returns `node n2 (db2 at 10.0.0.2:7400)`, with the parts that the map has.
    pub(crate) fn node_name(&self, id: NodeId) -> String {
        match self.map.node(id) {
            Some(node) if node.name == node.address.to_string() => format!("node {id} at {}", node.address),
            Some(node) => format!("node {id} ({} at {})", node.name, node.address),
            None => format!("node {id}"),
        }
    }

    /// Returns the IP address of an inbound connection. It has no port, so that reconnects log the same text.
    pub(crate) fn remote_name(&self, conn: ConnId) -> String {
        self.host.remote_ip(conn).map_or_else(|| "an unknown address".to_owned(), |ip| ip.to_string())
    }

    /// Logs why this store rejects `hello` with `status`.
    pub(crate) fn log_rejected_hello(&self, conn: ConnId, hello: &Hello, status: HandshakeStatus) {
        let sender = if hello.role == Role::Store { "a node" } else { "a client" };
        let own = self.config.id;
        let cause = match status {
            HandshakeStatus::WrongCluster => format!(
                "it belongs to cluster {}, but this node belongs to cluster {}; correct the seeds or the DNS records \
                 that it uses",
                hello.cluster, self.map.cluster
            ),
            // The stores of a node stop one by one, and a store that fails logs its own error.
            HandshakeStatus::WrongStore if hello.target.node == own.node => return,
            HandshakeStatus::WrongStore => format!(
                "it asked for {}, but this is node {}; unless this node replaces that one, correct the DNS record or \
                 the port forwarding",
                self.node_name(hello.target.node),
                own.node
            ),
            HandshakeStatus::Removed => {
                "it is a node that was removed or evicted from the cluster; stop that process".to_owned()
            }
            // The client retries, and the store is about to get the newer map.
            HandshakeStatus::NewToken => return,
            HandshakeStatus::Outdated => format!(
                "it is {}, which supports protocol versions up to {}, but the cluster uses version {}; upgrade it",
                self.node_name(hello.from.node),
                hello.versions.1,
                self.newest_map().version
            ),
            status => status.to_string(),
        };
        tracing::warn!("rejected {sender} at {}: {cause}", self.remote_name(conn));
    }

    /// Logs why `reply` does not open a link to `peer`.
    pub(crate) fn log_failed_link(&self, peer: StoreId, reply: &Hello) {
        let cause = match reply.status {
            // A node that is starting accepts a later attempt.
            HandshakeStatus::Starting => return,
            HandshakeStatus::UnsupportedVersion => {
                "the two nodes have no protocol version in common; upgrade the older one".to_owned()
            }
            status if status.is_denial() => {
                "it does not accept this node's key or certificate; if this lasts, compare the TLS settings".to_owned()
            }
            HandshakeStatus::WrongCluster => format!(
                "the node at that address belongs to cluster {}, not to cluster {}; start the right node there, or \
                 correct the DNS record",
                reply.cluster, self.map.cluster
            ),
            HandshakeStatus::NoCluster => {
                "the node at that address has no cluster yet; if this lasts, check its --data-dir and --seeds"
                    .to_owned()
            }
            HandshakeStatus::Removed => {
                "the cluster has removed this node; delete the data directory to join again".to_owned()
            }
            HandshakeStatus::Busy => "it has too many connections; see `kvctl status`".to_owned(),
            // The node is stopping, or gossip reports its failed store.
            _ if reply.from.node == peer.node => return,
            _ => format!(
                "that address leads to another node, {}; correct the DNS record or the port forwarding",
                reply.from.node
            ),
        };
        tracing::warn!("cannot connect to {}: {cause}", self.node_name(peer.node));
    }
}
