//! The [`NodeContext`] trait: a store's access to its node's gossip view, cluster map and memory.

use ringkv_core::clock::Source;
use ringkv_wire::address::Address;
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::host::Facts;
use ringkv_wire::store_status::{DiskUse, GossipView, MemoryUse};
use std::sync::Arc;

/// What a store must do to keep its node within the memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryAdvice {
    /// The most bytes that the store's block cache may use.
    pub cache_bytes_max: usize,
    /// Whether the node is close to its budget even so. The store then works on one large request at a time.
    pub is_short: bool,
}

impl Default for MemoryAdvice {
    fn default() -> MemoryAdvice {
        MemoryAdvice { cache_bytes_max: usize::MAX, is_short: false }
    }
}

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

    /// Returns what the kernel tells about the machine's clocks. The store polls it several times per second.
    fn clock_source(&self) -> Source;

    /// Called several times per second with the store's steady clock, as Unix time in ms.
    fn on_steady_time(&self, _wall_ms: u64) {}

    /// Returns whether the node has recently been unable to accept a connection, so that new clients cannot reach it.
    fn lacks_descriptors(&self) -> bool {
        false
    }

    /// Returns the `gossip` field of the store's status reply.
    fn gossip_status(&self) -> Option<GossipView> {
        None
    }

    /// Returns the `host` field of the store's status reply: the node's release, and facts about its machine.
    fn host_status(&self) -> Option<Facts> {
        None
    }

    /// Returns the number of lines that the node's log has dropped, for the status reply. The default is 0.
    fn dropped_log_lines(&self) -> u64 {
        0
    }

    /// Takes the bytes that the block cache of `store` has allocated, and returns the advice for that store. A busy
    /// store calls this every 5 ms.
    fn advise_memory(&self, _store: u16, _cache_bytes: usize) -> MemoryAdvice {
        MemoryAdvice::default()
    }

    /// Takes the disk items of `store`, and returns the latest ones of each other store of the node.
    fn share_disk_use(&self, _store: u16, _own: &DiskUse) -> Vec<DiskUse> {
        Vec::new()
    }

    /// Returns the `node_memory` field of the store's status reply.
    fn memory_status(&self) -> Option<MemoryUse> {
        None
    }
}
