//! The planner's input: the nodes, their health, and the current replicas of every shard.

use super::{Move, Reason};
use ringkv_wire::ids::{NodeId, Position, ShardId, StoreId};
use ringkv_wire::ring::placement::{range_start, shard_table};
use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
use std::collections::{BTreeMap, BTreeSet};

/// The state of a cluster. The lists may be in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The nodes. The planner ignores a node whose ID occurs earlier in the list.
    pub nodes: Vec<Node>,
    /// The pools.
    pub pools: Vec<Pool>,
}

/// A node and its health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node ID.
    pub id: NodeId,
    /// The rack name. A node with an empty name forms a rack of its own.
    pub rack: String,
    /// Relative share of the replicas for each store. The standard weight is 100, and 0 drains the node.
    pub weight: u16,
    /// The number of stores, which are numbered from 0.
    pub stores: u16,
    /// The stores that have failed for good. Their replicas are rebuilt, and they receive none.
    pub failed_stores: BTreeSet<u16>,
    /// Whether the node should host replicas.
    pub state: NodeState,
    /// Whether the node is unreachable now. An active node that is down keeps its replicas and receives none.
    pub down: bool,
    /// Whether the node receives no replicas for now, although it is up.
    pub closed: bool,
    /// The node's disk space. `None` counts as unlimited.
    pub disk: Option<Disk>,
}

/// The disk space of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The space that is free or that the node frees on demand, less what the moves in progress will still write.
    pub usable_bytes: u64,
    /// The reserve, from which the [watermarks](crate::space::Watermark) follow.
    pub reserve_bytes: u64,
    /// The space that the moves in progress will free.
    pub leaving_bytes: u64,
    /// The space that the splits in progress may need for a while. It delays moves, and causes none.
    pub promised_bytes: u64,
    /// Whether the node has recently been short of space. It then receives no replicas for the balance.
    pub was_crowded: bool,
}

/// Whether a node should host replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node hosts its share of the replicas.
    Active,
    /// The operator has asked to move all replicas off the node.
    Draining,
    /// The node has been down for so long that its replicas are rebuilt on other nodes.
    Evacuating,
}

/// A pool and its shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The pool ID.
    pub id: u8,
    /// Whether the pool stores the cluster's metadata. Its moves come before all others.
    pub meta: bool,
    /// Whether the pool's shards are replicated without a leader, instead of by Raft.
    pub eventual: bool,
    /// The number of replicas that each shard should have, at least 1.
    pub replicas: u8,
    /// The shards. Their IDs are unique in the cluster.
    pub shards: Vec<Shard>,
}

/// A shard and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The shard ID.
    pub id: ShardId,
    /// First position of the shard's hash range.
    pub start: Position,
    /// The size of one replica.
    pub bytes: u64,
    /// The replicas, as they were before the move in progress.
    pub replicas: Vec<Replica>,
    /// The move in progress, if any.
    pub moving: Option<Moving>,
}

/// One replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The store that hosts the replica.
    pub store: StoreId,
    /// Whether the store has lost the replica's data. The store itself may still receive new replicas.
    pub lost: bool,
}

/// A move that has started and not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moving {
    /// The store whose replica will be removed, if any.
    pub from: Option<StoreId>,
    /// The replica that is being added, if any.
    pub to: Option<Replica>,
}

impl Cluster {
    /// Changes the replicas as if `moves` had finished, in order. Moves of unknown shards are ignored.
    pub fn apply(&mut self, moves: &[Move]) {
        let shards = self.pools.iter_mut().flat_map(|pool| &mut pool.shards);
        let mut shards: BTreeMap<ShardId, &mut Shard> = shards.map(|shard| (shard.id, shard)).collect();
        for step in moves {
            let Some(shard) = shards.get_mut(&step.shard) else { continue };
            // A shard's next move starts only after the move in progress has finished or was cancelled.
            let earlier = shard.moving.take();
            let this = Moving::from(step);
            if step.reason != Reason::Cancel {
                earlier.filter(|earlier| *earlier != this).inspect(|earlier| earlier.finish(&mut shard.replicas));
                this.finish(&mut shard.replicas);
            }
        }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.pools.iter().flat_map(|pool| &pool.shards)
    }
}

impl Node {
    /// Returns a healthy, active node with `stores` stores, weight 100 and no rack.
    pub fn new(id: NodeId, stores: u16) -> Node {
        let rack = String::new();
        let failed_stores = BTreeSet::new();
        let state = NodeState::Active;
        Node { id, rack, weight: 100, stores, failed_stores, state, down: false, closed: false, disk: None }
    }

    pub(super) fn total_weight(&self) -> u32 {
        u32::from(self.weight) * u32::from(self.stores)
    }

    pub(super) fn is_up(&self) -> bool {
        !self.down && self.state != NodeState::Evacuating
    }

    /// Returns whether the node should host replicas, even if it is down now.
    pub(super) fn is_eligible(&self) -> bool {
        self.state == NodeState::Active && self.weight > 0 && self.working_stores().next().is_some()
    }

    pub(super) fn working_stores(&self) -> impl Iterator<Item = u16> {
        (0..self.stores).filter(|store| !self.failed_stores.contains(store))
    }
}

impl From<&NodeInfo> for Node {
    /// Describes a node of the cluster map as healthy and active.
    fn from(info: &NodeInfo) -> Node {
        let stores = info.stores;
        Node { rack: info.rack.clone(), weight: info.weight, ..Node::new(info.id, stores) }
    }
}

impl Pool {
    /// Returns a new data pool with empty shards, placed on `nodes` by [`shard_table`].
    ///
    /// # Panics
    /// If `info.shard_bits` is greater than 24.
    pub fn place(nodes: &[NodeInfo], info: &PoolInfo) -> Pool {
        let shards = (0..).zip(shard_table(nodes, info)).map(|(range, stores)| {
            Shard::new(ShardId::new(info.id, range), range_start(range, info.shard_bits), stores)
        });
        let eventual = info.eventual.is_some();
        Pool { id: info.id, meta: false, eventual, replicas: info.replicas, shards: shards.collect() }
    }

    /// Returns how many of a shard's `replicas` must be live for a move: a majority, or 1 in an eventual pool.
    pub fn quorum(&self, replicas: usize) -> usize {
        if self.eventual { 1 } else { replicas / 2 + 1 }
    }
}

impl Shard {
    /// Returns an empty shard with an intact replica on each of `stores` and no move in progress.
    pub fn new(id: ShardId, start: Position, stores: impl IntoIterator<Item = StoreId>) -> Shard {
        let replicas = stores.into_iter().map(|store| Replica { store, lost: false }).collect();
        Shard { id, start, bytes: 0, replicas, moving: None }
    }
}

impl Moving {
    pub(super) fn finish(&self, replicas: &mut Vec<Replica>) {
        // If a store is listed with both a lost and an intact replica, the lost one leaves first.
        let on_source = (0..replicas.len()).filter(|&at| Some(replicas[at].store) == self.from);
        if let Some(at) = on_source.min_by_key(|&at| !replicas[at].lost) {
            replicas.remove(at);
        }
        replicas.extend(self.to);
    }
}

impl From<&Move> for Moving {
    /// Describes a move that has just started.
    fn from(step: &Move) -> Moving {
        Moving { from: step.from, to: step.to.map(|store| Replica { store, lost: false }) }
    }
}
