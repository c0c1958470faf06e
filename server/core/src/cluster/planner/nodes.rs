//! The nodes of a cluster, indexed for planning. The planner identifies a node by its index in ID order.

use super::budget::Budget;
use super::disks::Disks;
use super::{Node, NodeState, Pool, Replica, Shard};
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::placement::Ring;
use std::borrow::Cow;
use std::cell::OnceCell;

/// The ring only breaks ties here, so a higher weight gets no more virtual nodes. This bounds the ring's memory.
const RING_WEIGHT_MAX: u16 = 1_000;

/// A larger sum of weights is scaled down for the ring. This bounds the time to build it.
const RING_TOTAL_WEIGHT_MAX: usize = 32_000;

pub struct Nodes<'a> {
    /// The nodes, sorted by ID.
    pub list: Vec<&'a Node>,
    ids: Vec<NodeId>,
    /// Whether each node should host replicas.
    pub eligible: Vec<bool>,
    /// Whether each node can receive a replica now: it is eligible, up and not closed.
    pub open: Vec<bool>,
    ring: OnceCell<Ring>,
    pub budget: Budget,
    pub disks: Disks,
}

impl<'a> Nodes<'a> {
    pub fn new(nodes: &'a [Node], budget: Budget) -> Nodes<'a> {
        let mut list: Vec<&Node> = nodes.iter().collect();
        list.sort_by_key(|node| node.id);
        list.dedup_by_key(|node| node.id);
        let eligible = list.iter().map(|node| node.is_eligible()).collect();
        let open = list.iter().map(|node| node.is_eligible() && node.is_up() && !node.closed).collect();
        let ids = list.iter().map(|node| node.id).collect();
        Nodes { disks: Disks::new(&list), list, ids, eligible, open, ring: OnceCell::new(), budget }
    }

    pub fn ring(&self) -> &Ring {
        self.ring.get_or_init(|| {
            let weight = |node: &Node| usize::from(node.weight.min(RING_WEIGHT_MAX));
            let total: usize = self.list.iter().map(|node| weight(node)).sum();
            let divisor = total.div_ceil(RING_TOTAL_WEIGHT_MAX).max(1);
            Ring::from_weights(self.list.iter().map(|node| (node.id, weight(node).div_ceil(divisor) as u16)))
        })
    }

    /// Returns the open nodes that the moves planned so far leave above the high watermark.
    pub fn crowded(&self) -> impl Iterator<Item = usize> {
        (0..self.list.len()).filter(|&node| self.open[node] && self.disks.final_room(node) < 0)
    }

    #[inline]
    pub fn index(&self, id: NodeId) -> Option<usize> {
        // IDs are consecutive until a node is removed.
        let guess = id.0.checked_sub(self.ids.first()?.0)? as usize;
        if self.ids.get(guess) == Some(&id) { Some(guess) } else { self.ids.binary_search(&id).ok() }
    }

    /// Returns the node of `replica`, or `None` if the replica has to be rebuilt.
    #[inline]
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
    pub fn expected_replicas<'s>(&self, shard: &'s Shard) -> Cow<'s, [Replica]> {
        let mut replicas = Cow::from(&shard.replicas);
        if let (Some(moving), None) = (shard.moving, self.failed_destination(shard)) {
            moving.finish(replicas.to_mut());
        }
        replicas
    }
}
