//! The measurements in a store's status. Totals count from the opening of the store, or the creation of a replica.

use super::text;
use crate::ids::{KeyspaceId, ShardId};
use serde::{Deserialize, Serialize};

/// Latency histograms that share their buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The inclusive upper bounds of the buckets. One more bucket holds the longer durations.
    pub bounds_us: Vec<u64>,
    /// Write requests with an atomic command.
    pub command: LatencyCounts,
    /// Reads of eventual keyspaces.
    pub eventual_read: LatencyCounts,
    /// Writes to eventual keyspaces.
    pub eventual_write: LatencyCounts,
    /// Reads of strong keyspaces.
    pub read: LatencyCounts,
    /// Pages of scans.
    pub scan: LatencyCounts,
    /// Durable writes of WAL batches.
    pub wal_fsync: LatencyCounts,
    /// Other writes to strong keyspaces.
    pub write: LatencyCounts,
}

/// One histogram of [`Latency`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyCounts {
    /// The observations of each bucket. The counts are not cumulative.
    pub counts: Vec<u64>,
    /// The sum of all observations.
    pub sum_us: u64,
}

/// The load of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLoad {
    /// The shard.
    #[serde(with = "text")]
    pub shard: ShardId,
    /// The keys that clients have read here.
    pub reads: u64,
    /// The keys that clients have written here. Only a leader or a coordinator counts a write.
    pub writes: u64,
    /// An estimate of the live keys.
    pub keys: u64,
}

/// One of the most used keys of the last 10 s.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotKey {
    /// The key's keyspace.
    pub keyspace: KeyspaceId,
    /// The key's shard.
    #[serde(with = "text")]
    pub shard: ShardId,
    /// The first 64 bytes of the key, in hexadecimal.
    pub key_hex: String,
    /// The length of the whole key.
    pub key_bytes: usize,
    /// The rate of reads.
    pub reads_per_s: f64,
    /// The rate of writes.
    pub writes_per_s: f64,
}

impl HotKey {
    /// Returns the first 64 bytes of the key.
    pub fn prefix(&self) -> Vec<u8> {
        crate::hex::decode(&self.key_hex).unwrap_or_default()
    }
}
