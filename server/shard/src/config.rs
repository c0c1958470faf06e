//! What a store is told at its start, and how it is told to stop and asked how it is.

use ringkv_storage::error::StorageError;
use ringkv_storage::sst::block::compression::Compression;
use ringkv_storage::wal::store_identity;
use ringkv_wire::ids::{Incarnation, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// What a store is told at its start.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Which store it is.
    pub id: StoreId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    /// Its folder below the disk's root, for instance `store-0000`.
    pub dir: String,
    /// The store has had a log before: finding none is damage, not a first boot.
    pub initialized: bool,
    /// Memory and file sizes.
    pub limits: StoreLimits,
}

impl StoreConfig {
    /// Binds the log to this directory's life: another cluster's, node's or incarnation's log does not open here.
    pub fn wal_identity(&self) -> [u8; 16] {
        store_identity(self.id, self.incarnation)
    }
}

/// Memory and file sizes of one store.
#[derive(Clone, Copy, Debug)]
pub struct StoreLimits {
    /// All memtables together: above it the largest is flushed, and writers wait the longer the more it gets meanwhile. See
    /// [`Budgets::memory_bytes`].
    pub memtable_bytes: usize,
    /// Indexes and filters of all tables, and the block cache, which gets what they leave.
    pub cache_bytes: usize,
    /// Smallest table that merges aim at.
    pub table_bytes: u64,
    /// How tables of the last level are made smaller.
    pub compression: Compression,
    /// One log segment.
    pub segment_bytes: u64,
    /// Log that is kept: for followers that come back, and for what memtables hold. Memtables that need older log are flushed.
    pub wal_retention_bytes: u64,
    /// One shard's session table.
    pub session_bytes: usize,
    /// Tables are read and checked at this rate, bytes per second; 0: not at all.
    pub scrub_bytes_per_s: u64,
    /// Unanswered requests of one connection.
    pub in_flight_requests: usize,
    /// What one turn looks at of what clients sent, bytes; the rest waits for the next one, and peers are heard between them.
    pub ingress_bytes: usize,
}

impl StoreLimits {
    /// Most that memtables take, with those being flushed and memory kept for the next ones: beyond it writes are refused.
    pub fn memtable_bytes_max(&self) -> usize {
        self.memtable_bytes / 2 * 5
    }

    /// What a store takes for its data, in all.
    pub fn memory_bytes(&self) -> usize {
        self.memtable_bytes_max() + self.cache_bytes
    }

    /// Log that is worth keeping beside memtables of so many bytes: twice as much, since a log that may hold less than they do
    /// flushes them before they are full. (An entry takes about as much in both; those of the tree that is flushed next are the
    /// oldest of the log.)
    pub fn wal_retention_for(memtable_bytes: usize) -> u64 {
        2 * memtable_bytes as u64
    }
}

impl Default for StoreLimits {
    fn default() -> StoreLimits {
        StoreLimits {
            memtable_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            table_bytes: 8 << 20,
            compression: Compression::Lz4,
            segment_bytes: 32 << 20,
            wal_retention_bytes: StoreLimits::wal_retention_for(64 << 20),
            session_bytes: 8 << 20,
            scrub_bytes_per_s: 4 << 20,
            in_flight_requests: 4096,
            ingress_bytes: 256 << 10,
        }
    }
}

/// Why a store ended.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// Its files cannot be used.
    #[error("store {store}: {source}")]
    Storage {
        /// The store.
        store: StoreId,
        /// What is wrong.
        source: StorageError,
    },
    /// What its files say does not fit the map.
    #[error("store {store}: {what}")]
    Config {
        /// The store.
        store: StoreId,
        /// What does not fit.
        what: String,
    },
}
