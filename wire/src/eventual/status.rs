//! The `eventual` field of a store's status reply.

use super::log::Phase;
use crate::ids::{ReplicaId, ShardId};
use crate::store_status::nullable;
use serde::{Deserialize, Serialize};

/// The eventual replicas and the hints of one store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventualStatus {
    /// The number of objects that the store holds as hints for other replicas.
    pub hints: u64,
    /// Their size.
    pub hint_bytes: u64,
    /// The replicas, sorted by shard.
    pub replicas: Vec<ReplicaStatus>,
}

/// One eventual replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: ShardId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's [`Actor`](super::clock::Actor).
    pub actor: u64,
    /// The stage of the replica's life.
    pub phase: Phase,
    /// Whether the store's map lists the replica. If not, it waits until the owners have pulled its objects.
    pub is_listed: bool,
    /// The number of objects, including tombstones.
    pub objects: u64,
    /// The number of tombstones.
    pub tombstones: u64,
    /// The size of all keys and objects.
    pub bytes: u64,
    /// The root of the Merkle tree. Replicas with the same objects have the same root.
    pub root: u64,
    /// The replica has every write that any other owner had this many ms ago. It is 0 for a sole owner, and `None`
    /// until the replica has pulled from every other owner since it opened and since the owners last changed.
    #[serde(deserialize_with = "nullable")]
    pub agreed_ms: Option<u64>,
    /// The largest difference between the wall clocks of this node and of another owner's node, ms.
    pub clock_skew_ms: u64,
    /// The reason why the replica must be rebuilt, if there is one.
    #[serde(deserialize_with = "nullable")]
    pub damage: Option<String>,
}
