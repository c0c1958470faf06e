//! The cluster map, which lists the nodes, keyspaces, pools and shards, and routes keys to shards.

pub use super::node::{NodeInfo, NodeProfile, NodeState, StoreReset};
pub use super::shard::{ReplicaInfo, ReplicaRole, ShardInfo, ShardState};
pub use super::shard_list::ShardList;

use crate::access::Security;
use crate::address::Address;
use crate::eventual::history::{OwnerHistory, PastOwners};
use crate::eventual::{EventualPool, EventualSetting};
use crate::ids::{ClusterId, KeyspaceId, NodeId, ShardId, StoreId};
use crate::limits::VERSION;
use crate::protocol::Feature;
use crate::ring::hash::{Routing, key_hash, position};
use crate::ring::placement;
use crate::ring::size_limits::SizeLimits;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The ID of the pool whose only shard is [`ShardId::META`]. It has no keyspaces.
pub const META_POOL: u8 = 0;
/// The ID of the pool that is created with the cluster. No later pool gets this ID.
pub const DEFAULT_POOL: u8 = 1;
/// The replica count of the default pool, unless the founder chooses another.
pub const REPLICAS_DEFAULT: u8 = 3;
/// The name of the keyspace that is created with the cluster.
pub const DEFAULT_KEYSPACE: &str = "default";

/// One version of the cluster map. A published map is immutable; an update replaces it as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMap {
    /// The active protocol version, which all nodes support. It never falls. A client's copy of the map has the
    /// version of the client's connection instead, if that is lower.
    pub version: u16,
    /// The cluster ID.
    pub cluster: ClusterId,
    /// Version of the map, starting at 1.
    pub epoch: u64,
    /// The settings that apply to all nodes.
    pub settings: ClusterSettings,
    /// The ID of the next node that joins. A lower ID that the map does not list belongs to a removed node.
    pub next_node: NodeId,
    /// The ID of the next keyspace. A lower ID that the map does not list belongs to a dropped keyspace.
    pub next_keyspace: KeyspaceId,
    /// The ID of the pool that was created last.
    pub last_pool: u8,
    /// The log of a new strong shard begins after this index. It is 0 unless the cluster was restored or recovered.
    pub first_index: u64,
    /// The steady time at which the last complete backup ended, Unix ms.
    pub last_backup_ms: Option<u64>,
    /// The cluster from which this one was recovered, or restored in full.
    pub predecessor: Option<ClusterId>,
    /// The IDs of the most recent admin requests that changed the map, oldest first. They make a retry harmless.
    pub requests: Vec<u64>,
    /// The nodes, sorted by ID.
    pub nodes: Vec<NodeInfo>,
    /// The keyspaces, sorted by ID.
    pub keyspaces: Vec<KeyspaceInfo>,
    /// The pools, sorted by ID.
    pub pools: Vec<PoolInfo>,
    /// The shards, sorted by ID. A shard that is splitting is listed beside its children.
    pub shards: ShardList,
    /// The tokens and the trust state, if the cluster is secured.
    pub security: Option<Arc<Security>>,
    /// The size limits. A client's copy has only those of the keyspaces whose usage its token may see.
    pub size_limits: SizeLimits,
    /// The eventual shards whose owners have changed.
    pub owner_histories: BTreeMap<ShardId, OwnerHistory>,
}

/// The settings that apply to all nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The time for which a node must be down before its replicas are rebuilt elsewhere, ms. Default: 10 minutes.
    pub replace_after_ms: u64,
    /// The rate at which one node receives the data of new replicas; 0 means no limit. A new cluster has
    /// [`ClusterSettings::MOVE_RATE_AUTO`].
    pub move_bytes_per_s: u64,
    /// Whether the operator has paused replica moves.
    pub paused: bool,
    /// Whether strong shards split without a command. Default: true.
    pub auto_split: bool,
    /// The mean shard size above which a pool splits automatically, bytes. Default: 64 GiB.
    pub split_bytes: u64,
}

impl ClusterSettings {
    /// The move rate that follows a node's size: 8 MiB/s per store, and at least 64 MiB/s. A release that does not know
    /// this value takes it as 64 MiB/s.
    pub const MOVE_RATE_AUTO: u64 = (64 << 20) + 1;

    /// Returns the move rate of each of `receivers` stores on a node with `stores`, or `None` if there is no limit.
    pub fn move_share(&self, stores: u16, receivers: usize) -> Option<u64> {
        let share = |node_rate: u64| node_rate.div_ceil(receivers.max(1) as u64);
        match self.move_bytes_per_s {
            0 => None,
            // One core must not get more work on a large node than on a small one.
            ClusterSettings::MOVE_RATE_AUTO => Some(share(u64::from(stores.max(8)) * (8 << 20)).min(64 << 20)),
            rate => Some(share(rate)),
        }
    }
}

impl Default for ClusterSettings {
    fn default() -> ClusterSettings {
        ClusterSettings {
            replace_after_ms: 600_000,
            move_bytes_per_s: 64 << 20,
            paused: false,
            auto_split: true,
            split_bytes: 64 << 30,
        }
    }
}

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
    /// Set if the shards record the keyspace's changes, so that clients can watch it.
    pub watch: Option<WatchSetting>,
    /// Set if the keyspace is eventual instead of strong. Its pool is then eventual too, and its keys are routed whole.
    pub eventual: Option<EventualSetting>,
}

/// The setting of a watched keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchSetting {
    /// The epoch of the map that turned the watch on. It tells the change logs from those of an earlier period.
    pub since_epoch: u64,
    /// The time for which a change is kept, ms.
    pub retention_ms: u64,
}

/// A pool: a set of shards that covers the ring. Its keyspaces share one replication factor and placement rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    /// The pool ID.
    pub id: u8,
    /// Number of replicas of each shard, if the cluster has that many nodes; see [`ClusterMap::wanted_replicas`].
    pub replicas: u8,
    /// Base-2 logarithm of the pool's initial number of shards.
    pub shard_bits: u8,
    /// Set if the pool's shards are replicated without a leader, instead of by Raft.
    pub eventual: Option<EventualPool>,
}

impl PoolInfo {
    /// Returns the shards with which the map of `epoch` creates this pool on `nodes`.
    ///
    /// # Panics
    /// If `shard_bits` is greater than 24.
    pub fn place(&self, nodes: &[NodeInfo], epoch: u64) -> Vec<ShardInfo> {
        let shard = |(range, stores)| {
            ShardInfo::new(ShardId::new(self.id, range), placement::range_start(range, self.shard_bits), epoch, stores)
        };
        (0..).zip(placement::shard_table(nodes, self)).map(shard).collect()
    }
}

/// A compact index of a map's hash ranges, for fast key-to-shard lookups. Built by [`ClusterMap::shard_locator`].
#[derive(Clone, Debug, Default)]
pub struct ShardLocator {
    /// Each keyspace, with the index range of its pool's shards in `starts`.
    keyspaces: Vec<(KeyspaceId, Routing, Range<usize>)>,
    /// Start position of every serving shard, sorted by pool and position.
    starts: Vec<u32>,
    /// The index of each of these shards in the map.
    indexes: Vec<u32>,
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
        Some(self.indexes[ranges.start + after.checked_sub(1)?] as usize)
    }
}

impl ClusterMap {
    /// Builds a map of epoch 1 whose shards are all new. It has a meta group only if `pools` includes [`META_POOL`].
    ///
    /// [`placement::shard_table`] places the replicas. The order of the input lists does not matter. The map is not
    /// secured, and has the highest version that all members support.
    ///
    /// # Panics
    /// If two members, keyspaces or pools have the same ID, or a keyspace refers to a missing pool. The caller must
    /// validate its configuration first.
    pub fn from_members(
        cluster: ClusterId,
        members: &[NodeInfo],
        keyspaces: &[KeyspaceInfo],
        pools: &[PoolInfo],
    ) -> ClusterMap {
        let mut nodes = members.to_vec();
        let mut keyspaces = keyspaces.to_vec();
        let mut pools = pools.to_vec();
        nodes.sort_by_key(|n| n.id);
        keyspaces.sort_by_key(|k| k.id);
        pools.sort_by_key(|p| p.id);
        assert!(nodes.is_sorted_by(|a, b| a.id < b.id), "duplicate node ID");
        assert!(keyspaces.is_sorted_by(|a, b| a.id < b.id), "duplicate keyspace ID");
        assert!(pools.is_sorted_by(|a, b| a.id < b.id), "duplicate pool ID");
        assert!(keyspaces.iter().all(|k| pools.iter().any(|p| p.id == k.pool)), "a keyspace refers to a missing pool");
        ClusterMap {
            version: nodes.iter().map(|node| node.versions.1).fold(VERSION, u16::min),
            security: None,
            size_limits: SizeLimits::default(),
            owner_histories: BTreeMap::new(),
            cluster,
            epoch: 1,
            settings: ClusterSettings::default(),
            next_node: NodeId(nodes.last().map_or(0, |node| node.id.0).saturating_add(1)),
            next_keyspace: KeyspaceId(keyspaces.last().map_or(0, |keyspace| keyspace.id.0).saturating_add(1)),
            last_pool: pools.last().map_or(META_POOL, |pool| pool.id),
            first_index: 0,
            last_backup_ms: None,
            predecessor: None,
            requests: Vec::new(),
            shards: pools.iter().flat_map(|pool| pool.place(&nodes, 1)).collect(),
            nodes,
            keyspaces,
            pools,
        }
    }

    /// Returns whether the active version permits `feature`.
    pub fn has_feature(&self, feature: Feature) -> bool {
        self.version >= feature.version()
    }

    /// Returns the pool with this ID.
    pub fn pool(&self, id: u8) -> Option<&PoolInfo> {
        self.pools.iter().find(|pool| pool.id == id)
    }

    /// Returns the replica count of a new keyspace that names none: that of the default pool, or [`REPLICAS_DEFAULT`]
    /// if that pool was deleted.
    pub fn default_replicas(&self) -> u8 {
        self.pool(DEFAULT_POOL).map_or(REPLICAS_DEFAULT, |pool| pool.replicas)
    }

    /// Returns the state of the pool of `shard`, if that pool exists and is eventual.
    pub fn eventual_pool(&self, shard: ShardId) -> Option<EventualPool> {
        self.pool(shard.pool())?.eventual
    }

    /// Returns the earlier sets of owners with which the quorums of `shard` must overlap.
    pub fn past_owners(&self, shard: ShardId) -> &[PastOwners] {
        self.owner_histories.get(&shard).map_or(&[], |history| &history.past)
    }

    /// Returns the number of replicas that each shard of `pool` should have now: the pool's replica count, or the
    /// number of nodes if that is lower. A single node therefore needs one replica.
    ///
    /// The meta group also shrinks when nodes drain, but not below the size of a data shard.
    pub fn wanted_replicas(&self, pool: &PoolInfo) -> u8 {
        let hosts = || self.nodes.iter().filter(|node| pool.id == META_POOL || !node.meta_only);
        let count = |states: &[NodeState]| hosts().filter(|node| states.contains(&node.state)).count();
        let mut nodes = count(&[NodeState::Active, NodeState::Dead, NodeState::Draining]);
        if pool.id == META_POOL {
            let data = self.data_pools().map(|pool| usize::from(pool.replicas));
            nodes = count(&[NodeState::Active, NodeState::Dead]).max(data.max().unwrap_or(0).min(nodes));
        }
        nodes.min(pool.replicas.into()).max(1) as u8
    }

    /// Returns whether `node` was a member and has been removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        node.0 != 0 && node < self.next_node && self.node(node).is_none()
    }

    /// Returns whether `node` has been removed or evicted, so that no member may talk to it.
    pub fn is_expelled(&self, node: NodeId) -> bool {
        self.node(node).map_or_else(|| self.is_removed(node), |info| info.state == NodeState::Evicted)
    }

    /// Returns the number of dropped keyspaces, which never falls from one map to the next.
    pub fn dropped_count(&self) -> u32 {
        self.next_keyspace.0.saturating_sub(self.keyspaces.len() as u32 + 1)
    }

    /// Returns whether `keyspace` existed and has been dropped.
    pub fn is_dropped(&self, keyspace: KeyspaceId) -> bool {
        keyspace.0 != 0 && keyspace < self.next_keyspace && self.keyspace_by_id(keyspace).is_none()
    }

    /// Returns the last reset of `store`, if it has had one.
    pub fn last_reset(&self, store: StoreId) -> Option<&StoreReset> {
        self.node(store.node)?.resets.iter().find(|reset| reset.store == store.store)
    }

    /// Returns the epoch of the last reset of `store`, or 0 if it has had none.
    pub fn reset_epoch(&self, store: StoreId) -> u64 {
        self.last_reset(store).map_or(0, |reset| reset.epoch)
    }

    /// Returns whether the store of `replica` was reset after the replica was placed. No store hosts a lost replica.
    pub fn is_lost(&self, replica: &ReplicaInfo) -> bool {
        replica.id.0 < self.reset_epoch(replica.store)
    }

    /// Returns whether `shard` has enough replicas to repair the loss of one: 3 with Raft, and 2 if it is eventual.
    pub fn tolerates_loss(&self, shard: &ShardInfo) -> bool {
        shard.previous().count().max(shard.wanted().count())
            > if self.eventual_pool(shard.id).is_some() { 1 } else { 2 }
    }

    /// Returns the replica of `shard` that `store` must host, if any.
    pub fn replica_on<'s>(&self, shard: &'s ShardInfo, store: StoreId) -> Option<&'s ReplicaInfo> {
        shard.replicas.iter().find(|replica| replica.store == store && !self.is_lost(replica))
    }

    /// Returns the keyspace named `name`.
    pub fn keyspace(&self, name: &str) -> Option<&KeyspaceInfo> {
        self.keyspaces.iter().find(|k| k.name == name)
    }

    /// Returns the keyspace with this ID.
    pub fn keyspace_by_id(&self, id: KeyspaceId) -> Option<&KeyspaceInfo> {
        self.keyspaces.binary_search_by_key(&id, |info| info.id).ok().map(|at| &self.keyspaces[at])
    }

    /// Returns the size limit of `keyspace` in bytes, if it has one.
    pub fn size_limit(&self, keyspace: &KeyspaceInfo) -> Option<u64> {
        self.size_limits.bytes.get(&keyspace.name).copied()
    }

    /// Returns whether `keyspace` has reached its size limit.
    #[inline]
    pub fn is_full(&self, keyspace: KeyspaceId) -> bool {
        self.size_limits.full.contains(&keyspace)
    }

    /// Returns the shard that owns `key`, or `None` for an unknown keyspace.
    pub fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&ShardInfo> {
        let info = self.keyspaces.iter().find(|k| k.id == keyspace)?;
        self.shard_at(info.pool, info.routing.position(keyspace, key))
    }

    /// Builds an index that is faster than [`ClusterMap::shard_of`] for looking up many keys.
    pub fn shard_locator(&self) -> ShardLocator {
        let serving = self.shards.iter().zip(0..).filter(|(shard, _)| shard.is_serving());
        let mut order: Vec<_> = serving.map(|(shard, index)| (shard.id.pool(), shard.start.0, index)).collect();
        order.sort_unstable();
        let ranges = |pool: u8| order.partition_point(|at| at.0 < pool)..order.partition_point(|at| at.0 <= pool);
        ShardLocator {
            keyspaces: self.keyspaces.iter().map(|info| (info.id, info.routing, ranges(info.pool))).collect(),
            starts: order.iter().map(|&(_, start, _)| start).collect(),
            indexes: order.iter().map(|&(.., index)| index).collect(),
        }
    }

    /// Returns the shard with this ID.
    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shard_index(id).map(|at| &self.shards[at])
    }

    /// Returns the index in [`ClusterMap::shards`] of the shard with this ID.
    pub fn shard_index(&self, id: ShardId) -> Option<usize> {
        self.shards.index_of(id)
    }

    /// Returns the node with this ID.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        // The IDs are consecutive until a node is removed.
        let guess = self.nodes.get(id.0.wrapping_sub(1) as usize).filter(|node| node.id == id);
        guess.or_else(|| self.nodes.get(self.nodes.binary_search_by_key(&id, |node| node.id).ok()?))
    }

    /// Returns the address at which other stores reach `store`, or `None` if the map has no such store.
    pub fn address(&self, store: StoreId) -> Option<&Address> {
        self.node_of(store).map(|node| &node.address)
    }

    /// Returns the address at which clients reach `store`, or `None` if the map has no such store. An evicted node has
    /// none either, because it must not see a client's token.
    pub fn client_address(&self, store: StoreId) -> Option<&Address> {
        self.node_of(store).filter(|node| node.state != NodeState::Evicted).map(NodeInfo::address_for_clients)
    }

    fn node_of(&self, store: StoreId) -> Option<&NodeInfo> {
        self.node(store.node).filter(|node| store.store < node.stores)
    }

    /// Returns whether `node` is *superseded*: it was replaced and has no replicas. The map lists it only so that it
    /// can deliver its writes to eventual keyspaces if it returns. Nothing waits for it.
    pub fn is_superseded(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|info| info.state == NodeState::Replaced) && self.replica_count(node) == 0
    }

    /// Returns the nodes that are not [superseded](ClusterMap::is_superseded).
    pub fn expected_nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().filter(|node| !self.is_superseded(node.id))
    }

    /// Returns the stores of the [expected nodes](ClusterMap::expected_nodes).
    pub fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.expected_nodes().flat_map(NodeInfo::store_ids)
    }

    /// Returns the number of replicas that the map lists on `node`, including that of the meta group.
    pub fn replica_count(&self, node: NodeId) -> usize {
        self.shards.on_node(node).len()
    }

    /// Returns the number of stores of `node` that can receive a joining replica at the same time. They share the
    /// node's move rate. The senders of Raft shards limit that number, whichever of the replicas lead.
    pub fn receiving_stores(&self, node: NodeId) -> usize {
        let mut receivers = BTreeSet::new();
        let mut senders = BTreeSet::new();
        let mut has_eventual = false;
        for shard in self.shards.on_node(node).filter(|shard| shard.state == ShardState::Moving) {
            for new in shard.replicas.iter().filter(|it| it.role == ReplicaRole::Joining && it.store.node == node) {
                receivers.insert(new.store);
                senders.extend(shard.previous().map(|it| it.store));
                has_eventual |= self.eventual_pool(shard.id).is_some();
            }
        }
        if has_eventual { receivers.len() } else { receivers.len().min(senders.len() * crate::limits::TRANSFERS_MAX) }
    }

    /// Returns the number of shards of `pool`. A shard that is splitting counts as its two children.
    pub fn shard_count(&self, pool: u8) -> usize {
        self.serving_shards().filter(|shard| shard.id.pool() == pool).count()
    }

    /// Returns the shards of all pools that are splitting.
    pub fn splitting_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().filter(|shard| shard.state == ShardState::Splitting).map(|shard| shard.id)
    }

    /// Returns the nodes in the state [`NodeState::Active`].
    pub fn active_nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().filter(|node| node.state == NodeState::Active)
    }

    /// Returns all pools but that of the meta group.
    pub fn data_pools(&self) -> impl Iterator<Item = &PoolInfo> {
        self.pools.iter().filter(|pool| pool.id != META_POOL)
    }

    /// Returns the keyspaces that `pool` stores.
    pub fn keyspaces_in(&self, pool: u8) -> impl Iterator<Item = &KeyspaceInfo> {
        self.keyspaces.iter().filter(move |keyspace| keyspace.pool == pool)
    }

    /// Returns whether any pool is eventual. A node can then hold writes after its replicas have left the map.
    pub fn has_eventual_pool(&self) -> bool {
        self.pools.iter().any(|pool| pool.eventual.is_some())
    }

    /// Returns the shards of which `store` must host a replica.
    pub fn shards_on(&self, store: StoreId) -> impl Iterator<Item = &ShardInfo> {
        self.shards.on_store(store).filter(move |s| self.replica_on(s, store).is_some())
    }
}
