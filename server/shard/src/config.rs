//! The configuration of a store, its resource limits, and the errors that prevent it from opening.

use ringkv_storage::error::StorageError;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::wal::store_identity;
use ringkv_wire::address::Address;
use ringkv_wire::ids::StoreId;
use ringkv_wire::protocol::VersionMismatch;
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::sync::Arc;

/// The configuration of one store. It does not change while the store runs.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The id of this store.
    pub id: StoreId,
    /// The node's current settings. The store asks the meta leader to copy them into the cluster map.
    pub profile: NodeProfile,
    /// The address at which the stores of this node reach each other. The advertised address may not work from here.
    pub local_address: Address,
    /// A committed cluster map that lists this node. The store uses the map in its own files unless this one is newer.
    pub map: Arc<ClusterMap>,
    /// The store's directory, relative to the disk's root, for example `store-0000`. It is also the prefix of the
    /// store's map files and of its directories after a reset.
    pub dir: String,
    /// Whether the store has been opened before. If so, missing map files mean that its state is lost.
    pub initialized: bool,
    /// Memory, file size and queue limits.
    pub limits: StoreLimits,
}

impl StoreConfig {
    /// Returns the identity that binds the WAL to this store and incarnation. A WAL with another identity is rejected.
    pub fn wal_identity(&self) -> [u8; 16] {
        store_identity(self.id, self.profile.incarnation)
    }
}

/// The memory, file size and queue limits of one store.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// Budget for all memtables together. Above it, the store flushes the largest memtable and throttles writes
    /// increasingly. See [`StoreLimits::memtable_bytes_max`] for the hard limit. Default: 64 MiB.
    pub memtable_bytes: usize,
    /// Budget for the indexes and filters of all tables and for the block cache, which gets the remainder. Default: 64
    /// MiB.
    pub cache_bytes: usize,
    /// Bound on each kind of request in progress: unsent replies, and writes that are not committed yet. Half as much
    /// is allowed for partly received requests, and for the results of disk reads. One request may exceed each bound.
    /// Further requests are rejected as busy. Default: 256 MiB.
    pub buffer_bytes: usize,
    /// Minimum target size of the tables that compaction writes. Default: 8 MiB.
    pub table_bytes: u64,
    /// Compression of the tables in the last level. Default: LZ4.
    pub compression: Compression,
    /// Size of one WAL segment. Default: 32 MiB.
    pub segment_bytes: u64,
    /// Amount of WAL kept for lagging followers and unflushed memtables. A memtable that needs older WAL is flushed.
    /// Default: 128 MiB.
    pub wal_retention_bytes: u64,
    /// Space on the file system that writes leave free. Default: [`ringkv_core::space::default_reserve_bytes`].
    pub disk_reserve_bytes: Option<u64>,
    /// Budget for the session table of each shard. Default: 8 MiB.
    pub session_bytes: usize,
    /// Rate at which the scrubbers of all stores of the node together read and verify tables; 0 disables them. A store
    /// reads faster if a pass would take over 7 days. Default: 4 MiB/s.
    pub scrub_bytes_per_s: u64,
    /// Maximum number of unanswered requests per connection. Further requests are rejected as busy. Default: 4,096.
    pub in_flight_requests: usize,
    /// Client input processed per event-loop iteration, in which lookups, replies and applying count as bytes too. The
    /// rest is deferred, so that peers and other clients are served in between. Default: 256 KiB.
    pub ingress_bytes: usize,
    /// The most stores to which the meta leader opens links and sends maps itself. In a larger cluster, the maps
    /// [spread from node to node](ringkv_core::spreading). Default: 256.
    pub small_stores_max: usize,
}

impl StoreLimits {
    /// Returns the disk space that a store needs to go on writing: two WAL segments and one flush.
    pub fn working_disk_bytes(&self) -> u64 {
        2 * self.segment_bytes + self.memtable_bytes as u64
    }

    /// Returns the hard limit on memtable memory, 2.5 times the budget. Above it, writes are rejected. The limit
    /// includes memtables that are being flushed and memory kept for reuse.
    pub fn memtable_bytes_max(&self) -> usize {
        self.memtable_bytes / 2 * 5
    }

    /// Returns the total memory budget for data: the hard memtable limit plus the cache.
    pub fn memory_bytes(&self) -> usize {
        self.memtable_bytes_max() + self.cache_bytes
    }

    /// Returns a suitable WAL retention for a memtable budget: twice the budget.
    ///
    /// An entry takes about the same space in the WAL and in a memtable, and the next tree to be flushed holds the
    /// oldest entries. A smaller retention would force flushes before the memtables are full.
    pub fn wal_retention_for(memtable_bytes: usize) -> u64 {
        2 * memtable_bytes as u64
    }
}

impl Default for StoreLimits {
    fn default() -> StoreLimits {
        StoreLimits {
            memtable_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            buffer_bytes: 256 << 20,
            table_bytes: 8 << 20,
            compression: Compression::Lz4,
            segment_bytes: 32 << 20,
            wal_retention_bytes: StoreLimits::wal_retention_for(64 << 20),
            disk_reserve_bytes: None,
            session_bytes: 8 << 20,
            scrub_bytes_per_s: 4 << 20,
            in_flight_requests: 4096,
            ingress_bytes: 256 << 10,
            small_stores_max: ringkv_core::spreading::SMALL_STORES_MAX,
        }
    }
}

/// The reason why a store could not be opened, or has stopped for good.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store's files are unreadable or unwritable.
    #[error("store {store}: {source}")]
    Storage {
        /// The store that failed to open.
        store: StoreId,
        /// The underlying storage error.
        source: StorageError,
    },
    /// The store's files contradict the cluster map, or are corrupt and have no replica on another node.
    #[error("store {store}: {what}")]
    Config {
        /// The store that failed to open.
        store: StoreId,
        /// A description of the mismatch.
        what: String,
    },
    /// The store's node does not support the active protocol version of the cluster.
    #[error(transparent)]
    Version(#[from] VersionMismatch),
    /// Another copy of the node's data directory runs, or has gone further at another address.
    #[error(
        "node {witness} knows another copy of the data directory of node {}, which is running or has newer data; to \
         make a separate cluster of copies, run `kvctl recover fork`; to add this machine to the cluster, start it \
         with an empty directory",
        .store.node
    )]
    Copy {
        /// The store that has stopped.
        store: StoreId,
        /// The node that has refused it.
        witness: ringkv_wire::ids::NodeId,
    },
    /// The store's node was removed from the cluster.
    #[error("node {} was removed from the cluster; delete its data directory to join again as a new node", .store.node)]
    Removed {
        /// The store that has stopped.
        store: StoreId,
    },
}
