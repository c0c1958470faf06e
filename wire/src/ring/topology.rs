//! The cluster map, which lists the nodes, keyspaces, pools and shards, and routes keys to shards.

use crate::address::Address;
use crate::ids::{ClusterId, Generation, KeyspaceId, NodeId, Position, ShardId, StoreId};
use crate::ring::hash::{Routing, key_hash, position};
use crate::ring::placement;
use std::ops::Range;

/// One version of the cluster map. A published map is immutable; an update replaces it as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMap {
    /// The cluster ID.
    pub cluster: ClusterId,
    /// Version of the map, starting at 1.
    pub epoch: u64,
    /// The nodes, sorted by ID.
    pub nodes: Vec<NodeInfo>,
    /// The keyspaces, sorted by ID.
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The pools, sorted by ID.
    pub pools: Vec<PoolInfo>,
    /// The shards, sorted by (pool, start).
    pub shards: Vec<ShardInfo>,
}

/// A node and its stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node ID.
    pub id: NodeId,
    /// The address at which other nodes reach this node. Its listener passes each connection to the requested store.
    pub address: Address,
    /// The address at which clients reach this node, if it differs from `address`.
    pub client_address: Option<Address>,
    /// Relative share of the replicas. The standard weight is 100.
    pub weight: u16,
    /// The rack name, or empty for none. The replicas of a shard go to distinct racks where possible.
    pub rack: String,
    /// The number of stores. They are numbered from 0.
    pub stores: u16,
}

impl NodeInfo {
    /// Returns a node with the standard weight, no rack and no separate client address.
    pub fn new(id: NodeId, address: Address, stores: u16) -> NodeInfo {
        NodeInfo { id, address, client_address: None, weight: 100, rack: String::new(), stores }
    }

    /// Returns the IDs of the node's stores.
    pub fn store_ids(&self) -> impl Iterator<Item = StoreId> + use<> {
        let node = self.id;
        (0..self.stores).map(move |store| StoreId { node, store })
    }
}

/// A node in the operator's member list: the input of [`ClusterMap::from_members`].
pub type Member = NodeInfo;

/// A keyspace: a named namespace of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// The keyspace ID, starting at 1.
    pub id: KeyspaceId,
    /// The name, at most 255 bytes.
    pub name: String,
    /// ID of the pool that stores the keyspace.
    pub pool: u8,
    /// Selects the part of a key that is hashed.
    pub routing: Routing,
}

/// A pool: a set of shards that covers the ring. Its keyspaces share one replication factor and placement rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    /// The pool ID.
    pub id: u8,
    /// Number of replicas of each shard.
    pub replicas: u8,
    /// Base-2 logarithm of the pool's initial number of shards.
    pub shard_bits: u8,
}

/// A shard. It owns the hash range from `start` to the start of the pool's next shard, or to the end of the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardInfo {
    /// The shard ID.
    pub id: ShardId,
    /// The shard's generation.
    pub generation: Generation,
    /// First position of the hash range.
    pub start: Position,
    /// The stores that host the replicas. The first one is the preferred leader.
    pub replicas: Vec<StoreId>,
}

/// A compact index of a map's hash ranges, for fast key-to-shard lookups. Built by [`ClusterMap::shard_locator`].
#[derive(Clone, Debug, Default)]
pub struct ShardLocator {
    /// Each keyspace, with the index range of its pool's shards in `starts`.
    keyspaces: Vec<(KeyspaceId, Routing, Range<usize>)>,
    /// Start position of every shard, in map order.
    starts: Vec<u32>,
}

impl ShardLocator {
    /// Returns the index in [`ClusterMap::shards`] of the shard that owns `key`, or `None` for an unknown keyspace.
    pub fn find(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<usize> {
        let (_, routing, ranges) = self.keyspaces.iter().find(|(id, ..)| *id == keyspace)?;
        let at = position(key_hash(keyspace, routing.routing_key(key))).0;
        let starts = self.starts.get(ranges.clone())?;
        // Hash ranges initially have equal sizes. Interpolation then finds the shard without a binary search.
        let guess = ((u64::from(at) * starts.len() as u64) >> 32) as usize;
        let guess_is_right = *starts.get(guess)? <= at && starts.get(guess + 1).is_none_or(|&next| at < next);
        let after = if guess_is_right { guess + 1 } else { starts.partition_point(|&start| start <= at) };
        Some(ranges.start + after.checked_sub(1)?)
    }
}

impl ClusterMap {
    /// Builds the map for a static member list, with epoch 1 and all shards in generation 1.
    ///
    /// [`placement::shard_table`] places the replicas. The order of the input lists does not matter.
    ///
    /// # Panics
    /// If two members, keyspaces or pools have the same ID, or a keyspace refers to a missing pool. The caller must
    /// validate its configuration first.
    pub fn from_members(
        cluster: ClusterId,
        members: &[Member],
        keyspaces: &[KeyspaceInfo],
        pools: &[PoolInfo],
    ) -> ClusterMap {
        let (mut nodes, mut keyspaces, mut pools) = (members.to_vec(), keyspaces.to_vec(), pools.to_vec());
        nodes.sort_by_key(|n| n.id);
        keyspaces.sort_by_key(|k| k.id);
        pools.sort_by_key(|p| p.id);
        assert!(nodes.is_sorted_by(|a, b| a.id < b.id), "duplicate node ID");
        assert!(keyspaces.is_sorted_by(|a, b| a.id < b.id), "duplicate keyspace ID");
        assert!(pools.is_sorted_by(|a, b| a.id < b.id), "duplicate pool ID");
        assert!(keyspaces.iter().all(|k| pools.iter().any(|p| p.id == k.pool)), "a keyspace refers to a missing pool");
        let mut shards = Vec::new();
        for pool in &pools {
            for (range, replicas) in placement::shard_table(&nodes, pool).into_iter().enumerate() {
                shards.push(ShardInfo {
                    id: ShardId::new(pool.id, range as u32),
                    generation: Generation(1),
                    start: placement::range_start(range as u32, pool.shard_bits),
                    replicas,
                });
            }
        }
        ClusterMap { cluster, epoch: 1, nodes, keyspaces, pools, shards }
    }

    /// Returns the keyspace named `name`.
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceInfo> {
        self.keyspaces.iter().find(|k| k.name == name)
    }

    /// Returns the shard that owns `key`, or `None` for an unknown keyspace.
    pub fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&ShardInfo> {
        let info = self.keyspaces.iter().find(|k| k.id == keyspace)?;
        let at = position(key_hash(keyspace, info.routing.routing_key(key)));
        let end = self.shards.partition_point(|s| (s.id.pool(), s.start) <= (info.pool, at));
        self.shards.get(end.checked_sub(1)?).filter(|s| s.id.pool() == info.pool)
    }

    /// Builds an index that is faster than [`ClusterMap::shard_of`] for looking up many keys.
    pub fn shard_locator(&self) -> ShardLocator {
        let ranges = |pool: u8| {
            let first = self.shards.partition_point(|shard| shard.id.pool() < pool);
            first..self.shards.partition_point(|shard| shard.id.pool() <= pool)
        };
        ShardLocator {
            keyspaces: self.keyspaces.iter().map(|info| (info.id, info.routing, ranges(info.pool))).collect(),
            starts: self.shards.iter().map(|shard| shard.start.0).collect(),
        }
    }

    /// Returns the last position (inclusive) of the hash range of `shards[index]`.
    pub fn range_end(&self, index: usize) -> Position {
        let next = self.shards.get(index + 1).zip(self.shards.get(index)).filter(|(n, s)| n.id.pool() == s.id.pool());
        Position(next.map_or(u32::MAX, |(next, _)| next.start.0 - 1))
    }

    /// Returns the shard with this ID.
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|s| s.id == id)
    }

    /// Returns the node with this ID.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.binary_search_by_key(&id, |n| n.id).ok().and_then(|at| self.nodes.get(at))
    }

    /// Returns the address at which other stores reach `store`, or `None` if the map has no such store.
    pub fn address(&self, store: StoreId) -> Option<&Address> {
        self.node_of(store).map(|node| &node.address)
    }

    /// Returns the address at which clients reach `store`, or `None` if the map has no such store.
    pub fn client_address(&self, store: StoreId) -> Option<&Address> {
        self.node_of(store).map(|node| node.client_address.as_ref().unwrap_or(&node.address))
    }

    fn node_of(&self, store: StoreId) -> Option<&NodeInfo> {
        self.node(store.node).filter(|node| store.store < node.stores)
    }

    /// Returns the shards that have a replica on `store`.
    pub fn shards_on(&self, store: StoreId) -> impl Iterator<Item = &ShardInfo> {
        self.shards.iter().filter(move |s| s.replicas.contains(&store))
    }

    /// Returns the number of replicas that a change to the map `newer` must copy between nodes: those on a node that
    /// has no replica of the same shard in this map.
    pub fn moved_replicas(&self, newer: &ClusterMap) -> usize {
        let moved = |shard: &ShardInfo| {
            let before = self.shard(shard.id).map_or(&[][..], |s| &s.replicas);
            shard.replicas.iter().filter(|r| before.iter().all(|b| b.node != r.node)).count()
        };
        newer.shards.iter().map(moved).sum()
    }
}
