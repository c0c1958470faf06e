//! The nodes of a cluster, indexed for planning. The planner identifies a node by its index in ID order.

use super::disks::Disks;
use super::{Node, NodeState, Pool, Replica, Shard};
use crate::space::Watermark;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::placement::Ring;

/// The ring only breaks ties here, so a higher weight gets no more virtual nodes. This bounds the ring's memory.
const RING_WEIGHT_MAX: u16 = 1_000;

pub struct Nodes<'a> {
    /// The nodes, sorted by ID.
    pub list: Vec<&'a Node>,
    /// Whether each node should host replicas.
    pub eligible: Vec<bool>,
    /// Whether each node can receive a replica now: it is eligible and up.
    pub open: Vec<bool>,
    pub ring: Ring,
    pub disks: Disks,
}

impl<'a> Nodes<'a> {
    pub fn new(nodes: &'a [Node]) -> Nodes<'a> {
        let mut list: Vec<&Node> = nodes.iter().collect();
        list.sort_by_key(|node| node.id);
        list.dedup_by_key(|node| node.id);
        let eligible = list.iter().map(|node| node.is_eligible()).collect();
        let open = list.iter().map(|node| node.is_eligible() && node.is_up()).collect();
        let ring = Ring::from_weights(list.iter().map(|node| (node.id, node.weight.min(RING_WEIGHT_MAX))));
        Nodes { disks: Disks::new(&list), list, eligible, open, ring }
    }

    /// Returns the open nodes that the moves planned so far leave above the high watermark.
    pub fn crowded(&self) -> impl Iterator<Item = usize> {
        (0..self.list.len()).filter(|&node| self.open[node] && self.disks.final_room(node, Watermark::High) < 0)
    }

    pub fn index(&self, id: NodeId) -> Option<usize> {
        self.list.binary_search_by_key(&id, |node| node.id).ok()
    }

    /// Returns the node of `replica`, or `None` if the replica has to be rebuilt.
    pub fn host(&self, replica: &Replica) -> Option<usize> {
        let index = self.index(replica.store.node)?;
        let node = self.list[index];
        let store = replica.store.store;
        let store_works = store < node.stores && !node.failed_stores.contains(&store);
        (!replica.lost && store_works && node.state != NodeState::Evacuating).then_some(index)
    }

    /// Returns whether `replica` can vote now.
    pub fn is_live(&self, replica: &Replica) -> bool {
        self.host(replica).is_some_and(|node| self.list[node].is_up())
    }

    pub fn has_quorum(&self, pool: &Pool, replicas: &[Replica]) -> bool {
        replicas.iter().filter(|replica| self.is_live(replica)).count() >= pool.quorum(replicas.len())
    }

    /// Returns the destination of the shard's move in progress, if that move can never finish.
    pub fn failed_destination(&self, shard: &Shard) -> Option<StoreId> {
        shard.moving?.to.filter(|to| self.host(to).is_none()).map(|to| to.store)
    }

    /// Returns the replicas that `shard` will have when its move in progress has finished or was cancelled.
    pub fn expected_replicas(&self, shard: &Shard) -> Vec<Replica> {
        let mut replicas = shard.replicas.clone();
        if let (Some(moving), None) = (shard.moving, self.failed_destination(shard)) {
            moving.finish(&mut replicas);
        }
        replicas
    }
}
