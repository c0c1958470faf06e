//! Identifier newtypes, and the time value passed to protocol code.

use crate::codec::{Put, Reader, WireError};
use crate::hex;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Identifies a node, which is one server process. The cluster numbers its nodes from 1 and never reuses an ID.
/// 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u32);

/// Identifies a store: one WAL and the shard replicas that share it. A store is the unit of persistence in a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StoreId {
    /// The node that hosts the store.
    pub node: NodeId,
    /// The store's number in the node's data directory, starting at 0.
    pub store: u16,
}

/// Distinguishes the replicas of one shard that a store hosts over time. It is the epoch of the cluster map that placed
/// the replica, so a replica that is deleted and created again has a higher ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId(pub u64);

/// Identifies a member of a Raft group. Votes, acknowledgments and messages belong to a member, not to its store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MemberId {
    /// The store that hosts the replica.
    pub store: StoreId,
    /// The replica's ID.
    pub replica: ReplicaId,
}

/// Identifies a shard, which owns one hash range in one pool.
///
/// The top 8 bits are the pool ID. The low 24 bits are the *range index*: from 0 for the pool's initial shards, and
/// `2n` and `2n + 1` for the halves of the range with the heap number `n`. See [`ShardId::children`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId(pub u32);

/// Version of a shard's hash range and placement rule, starting at 1. A split creates new shards instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u32);

/// Identifies a keyspace. User keyspaces start at 1; keyspace 0 holds the store's internal data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyspaceId(pub u32);

/// One of the 2^32 positions on the hash ring. A key's position is the top 32 bits of its hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u32);

/// 128 random bits that identify a client for its lifetime.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub [u8; 16]);

/// 128 random bits that identify a cluster. All zeros means unknown.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

/// A random value created with a data directory. A repeated join with the same value gets the same node ID, and a WAL
/// opens only under the value that created it. 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// The current time. Protocol code receives it as an argument and never reads a clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Now {
    /// Nanoseconds since boot, including time spent suspended (`CLOCK_BOOTTIME`). Never decreases.
    pub boot_ns: u64,
    /// Wall-clock milliseconds since the Unix epoch. May jump in either direction.
    pub wall_ms: u64,
}

impl ShardId {
    /// The only shard of pool 0. Its Raft group, the *meta group*, replicates the cluster map.
    pub const META: ShardId = ShardId::new(0, 0);
    /// The ID under which a store's WAL and manifest list its hints. No map has such a shard.
    pub const HINTS: ShardId = ShardId::new(0, 1);

    /// Returns the ID of the shard with `range_index` in `pool`.
    ///
    /// # Panics
    /// If `range_index` is 2^24 or more.
    pub const fn new(pool: u8, range_index: u32) -> ShardId {
        assert!(range_index < 1 << 24, "a pool has at most 2^24 shards");
        ShardId(((pool as u32) << 24) | range_index)
    }
    /// Returns the ID of the shard's pool.
    pub const fn pool(self) -> u8 {
        (self.0 >> 24) as u8
    }
    /// Returns the shard's range index.
    pub const fn range_index(self) -> u32 {
        self.0 & 0x00ff_ffff
    }
}

impl KeyspaceId {
    /// User keyspaces have lower IDs. The IDs from here on hold change logs.
    pub const CHANGE_LOGS: KeyspaceId = KeyspaceId(1 << 31);

    /// Returns the keyspace in which a shard's tree holds the change records of this keyspace.
    pub const fn change_log(self) -> KeyspaceId {
        KeyspaceId(self.0 | KeyspaceId::CHANGE_LOGS.0)
    }

    /// Returns the keyspace whose change log this is, or this keyspace if it is no change log.
    pub const fn owner(self) -> KeyspaceId {
        KeyspaceId(self.0 & !KeyspaceId::CHANGE_LOGS.0)
    }
}

impl StoreId {
    /// Returns the ID of store number `store` on node `node`.
    pub const fn new(node: u32, store: u16) -> StoreId {
        StoreId { node: NodeId(node), store }
    }

    /// Appends the node ID and the store number, which take 6 bytes.
    pub fn encode(self, out: &mut Vec<u8>) {
        out.put_u32(self.node.0);
        out.put_u16(self.store);
    }

    /// Reads what [`StoreId::encode`] has written.
    pub fn decode(r: &mut Reader) -> Result<StoreId, WireError> {
        Ok(StoreId::new(r.u32()?, r.u16()?))
    }
}

impl ReplicaId {
    /// The ID of the replicas that the first cluster map places.
    pub const INITIAL: ReplicaId = ReplicaId(1);
}

impl MemberId {
    /// Returns the member on `store` with the ID [`ReplicaId::INITIAL`].
    pub const fn initial(store: StoreId) -> MemberId {
        MemberId { store, replica: ReplicaId::INITIAL }
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.store, self.replica.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}/{}", self.node.0, self.store)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}.{}", self.pool(), self.range_index())
    }
}

impl FromStr for StoreId {
    type Err = String;

    /// Parses a store ID as it is printed, such as `n1/0`.
    fn from_str(text: &str) -> Result<StoreId, String> {
        let parse = || {
            let (node, store) = text.strip_prefix('n')?.split_once('/')?;
            Some(StoreId::new(node.parse().ok()?, store.parse().ok()?))
        };
        parse().ok_or_else(|| format!("{text:?} is not a store ID such as n1/0"))
    }
}

impl FromStr for ShardId {
    type Err = String;

    /// Parses a shard ID as it is printed, such as `s1.7`.
    fn from_str(text: &str) -> Result<ShardId, String> {
        let parse = || {
            let (pool, index) = text.strip_prefix('s')?.split_once('.')?;
            Some(ShardId::new(pool.parse().ok()?, index.parse().ok().filter(|&index| index < 1 << 24)?))
        };
        parse().ok_or_else(|| format!("{text:?} is not a shard ID such as s1.7"))
    }
}

impl fmt::Debug for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}
