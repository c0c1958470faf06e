//! The [`NodeContext`] trait: a store's access to its node's gossip view and shared cluster map.

use ringkv_wire::address::Address;
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// The state that the stores of one node share, as seen by one store.
///
/// The store calls these methods inside its event loop, so they must not block or use the store's handle. A store
/// without a context serves normally, but it never declares a node dead while it leads the meta group.
pub trait NodeContext {
    /// Returns the address that `node` has announced by gossip since this node started. It overrides the map's address.
    fn announced_address(&self, node: NodeId) -> Option<Address>;

    /// Returns whether gossip has declared `node` down, or `node` has announced that all its stores have failed.
    fn is_down(&self, node: NodeId) -> bool;

    /// Returns the newest committed map that the node has, from any of its stores or from a seed. The store polls it
    /// about twice per second.
    fn newest_map(&self) -> Option<Arc<ClusterMap>>;

    /// Called with the store's map when the store opens, and with each newer map once that map is durable.
    fn on_map(&self, map: &Arc<ClusterMap>);

    /// Returns the `gossip` field of the store's status reply.
    fn gossip_status(&self) -> Option<serde_json::Value>;

    /// Returns the number of lines that the node's log has dropped, for the status reply. The default is 0.
    fn dropped_log_lines(&self) -> u64 {
        0
    }
}
