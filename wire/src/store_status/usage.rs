//! The size and the load of each keyspace, as far as one store knows them.

use super::text;
use crate::ids::{KeyspaceId, ShardId};
use serde::{Deserialize, Serialize};

/// The reply to [`StatusRequest::Usage`](crate::msg::client::StatusRequest::Usage).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// The sizes in the strong shards that the store leads, and in its established eventual replicas.
    pub sizes: Vec<KeyspaceSize>,
    /// Whether some of those are missing, because the store is measuring them for the first time.
    pub is_measuring: bool,
    /// The keyspaces that clients have used at this store.
    pub loads: Vec<KeyspaceLoad>,
}

/// The size of one keyspace in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceSize {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The shard.
    #[serde(with = "text")]
    pub shard: ShardId,
    /// An estimate of the live keys and values in one replica, before compression. It includes the change log.
    pub bytes: u64,
}

/// The load of one keyspace during the last 5 to 10 s.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyspaceLoad {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The keys that were read.
    pub reads_per_s: f64,
    /// The keys that were written.
    pub writes_per_s: f64,
}
