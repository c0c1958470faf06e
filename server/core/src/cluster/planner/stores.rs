//! Chooses the store of each new replica, and evens out the stores within each node.
//!
//! Both prefer the store number that the shard has on its other nodes. The stores with one number then share their
//! shards only with each other, so a store has few peers, and its messages form large batches.

use super::budget::{STEPS_PER_MOVE, STEPS_PER_REPLICA};
use super::held::Held;
use super::moves::Rank;
use super::nodes::Nodes;
use super::target::Target;
use super::{Cluster, Move, Reason, Replica, Shard};
use crate::space::Watermark;
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::placement::is_below_share;
use std::borrow::Cow;
use std::cmp::Reverse;

/// A shard whose replicas are all live once the moves between nodes have finished.
pub struct Placed<'a> {
    pub shard: &'a Shard,
    /// The rank of its further moves.
    pub rank: Rank,
    pub replicas: Cow<'a, [Replica]>,
}

/// The number of replicas of all pools, by node and store number.
pub struct Totals(Vec<Vec<usize>>);

impl Totals {
    pub fn new(cluster: &Cluster, nodes: &Nodes) -> Totals {
        let mut totals = Totals(nodes.list.iter().map(|node| vec![0; node.stores.into()]).collect());
        for shard in cluster.shards() {
            nodes.expected_replicas(shard).iter().for_each(|replica| totals.count(nodes, replica, 1));
        }
        totals
    }

    pub fn count(&mut self, nodes: &Nodes, replica: &Replica, change: isize) {
        if let Some(node) = nodes.host(replica) {
            let total = &mut self.0[node][usize::from(replica.store.store)];
            *total = total.saturating_add_signed(change);
        }
    }
}

/// The replica counts of the stores.
pub struct Stores<'a> {
    target: &'a Target<'a>,
    pub totals: &'a mut Totals,
    /// (store number, replicas of this pool) of each working store, by node.
    counts: Vec<Vec<(u16, usize)>>,
}

impl<'a> Stores<'a> {
    pub fn new(target: &'a Target<'a>, totals: &'a mut Totals) -> Stores<'a> {
        let of_node = |node: usize| {
            target.nodes.list[node].working_stores().map(|store| (store, target.store_load(node, store))).collect()
        };
        Stores { target, totals, counts: (0..target.nodes.list.len()).map(of_node).collect() }
    }

    fn id(&self, node: usize, store: u16) -> StoreId {
        StoreId { node: self.target.nodes.list[node].id, store }
    }

    fn position(&self, node: usize, store: u16) -> Option<usize> {
        self.counts[node].binary_search_by_key(&store, |&(number, _)| number).ok()
    }

    /// Returns the number of replicas of this pool on a store, if it works.
    fn load(&self, node: usize, store: u16) -> Option<usize> {
        Some(self.counts[node][self.position(node, store)?].1)
    }

    fn loads(&self, node: usize) -> impl ExactSizeIterator<Item = usize> {
        self.counts[node].iter().map(|&(_, count)| count)
    }

    /// Returns the store numbers of the `replicas` on other nodes that have as many stores as `node`.
    fn numbers_elsewhere(&self, node: usize, replicas: &[Replica]) -> impl Iterator<Item = u16> {
        let nodes = self.target.nodes;
        let is_alike = move |other: usize| other != node && nodes.list[other].stores == nodes.list[node].stores;
        replicas.iter().filter(move |replica| nodes.host(replica).is_some_and(is_alike)).map(|it| it.store.store)
    }

    /// Returns a store of `node` that has the number of one of `replicas`, and room for another replica.
    fn aligned(&self, node: usize, replicas: &[Replica]) -> Option<u16> {
        let has_room = |count| is_below_share(count, self.loads(node), self.target.load[node]);
        self.numbers_elsewhere(node, replicas).filter(|&store| self.load(node, store).is_some_and(has_room)).min()
    }

    /// Returns the store of `node` that has the fewest replicas of this pool, then of all pools.
    fn emptiest(&self, node: usize) -> Option<u16> {
        let order = |&&(store, count): &&(u16, usize)| (count, self.totals.0[node][usize::from(store)]);
        self.counts[node].iter().min_by_key(order).map(|&(store, _)| store)
    }

    fn count(&mut self, node: usize, store: u16, change: isize) -> StoreId {
        let id = self.id(node, store);
        self.totals.count(self.target.nodes, &Replica { store: id, lost: false }, change);
        if let Some(at) = self.position(node, store) {
            let (_, count) = &mut self.counts[node][at];
            *count = count.saturating_add_signed(change);
        }
        id
    }

    /// Returns the store of `node` for a new replica of the shard that keeps `replicas`.
    pub fn assign(&mut self, node: usize, replicas: &[Replica]) -> Option<StoreId> {
        debug_assert!(self.target.nodes.open[node], "only an eligible node that is up may receive a replica");
        let store = self.aligned(node, replicas).or_else(|| self.emptiest(node))?;
        Some(self.count(node, store, 1))
    }

    /// Returns the moves after which the stores of each node differ by at most 1 replica. Like the balancing of nodes,
    /// they wait while a node is down. They also wait until the moves between the nodes are all known.
    pub fn balance(&mut self, shards: &mut [Placed]) -> Vec<(Rank, Move)> {
        let target = self.target;
        let mut moves = Vec::new();
        if target.nodes.open != target.nodes.eligible || target.nodes.budget.has_refused() {
            return moves;
        }
        let is_uneven = |node: usize| {
            let counts = || self.loads(node);
            counts().max().zip(counts().min()).is_some_and(|(most, least)| most - least > 1)
        };
        let open = (0..self.counts.len()).filter(|&node| target.nodes.open[node]);
        let uneven = Vec::from_iter(open.filter(|&node| is_uneven(node)));
        let mut held = vec![Held::default(); self.counts.len()];
        for (at, placed) in shards.iter().enumerate().filter(|_| !uneven.is_empty()) {
            for replica in placed.replicas.iter() {
                if let Some(node) = target.nodes.host(replica).filter(|node| uneven.binary_search(node).is_ok()) {
                    held[node].insert(Some(replica.store.store), at);
                }
            }
        }
        for node in uneven {
            let held = &mut held[node];
            while let Some((at, from, to)) = self.next_move(node, shards, held) {
                if !target.nodes.budget.admits() {
                    return moves;
                }
                target.nodes.budget.spend(STEPS_PER_MOVE + 4 * STEPS_PER_REPLICA * held.on(Some(from)).len());
                held.remove(Some(from), at);
                held.insert(Some(to), at);
                let from = self.count(node, from, -1);
                let to = self.count(node, to, 1);
                let Placed { shard, rank, replicas } = &mut shards[at];
                replicas
                    .to_mut()
                    .iter_mut()
                    .filter(|replica| replica.store == from)
                    .for_each(|replica| replica.store = to);
                let from = Some(from);
                let to = Some(to);
                let reason = Reason::Balance;
                moves.push((*rank, Move { shard: shard.id, from, to, reason, bytes: shard.bytes }));
            }
        }
        moves
    }

    /// Returns the index of a shard that should leave the fullest store of `node`, that store, and its destination.
    fn next_move(&self, node: usize, shards: &[Placed], held: &Held) -> Option<(usize, u16, u16)> {
        let emptiest = self.emptiest(node)?;
        let sources = self.counts[node].iter().filter(|&&(store, _)| !held.on(Some(store)).is_empty());
        let &(from, most) = sources.max_by_key(|&&(_, count)| count)?;
        let candidates = held.on(Some(from));
        let is_gain = |&to: &u16| self.load(node, to).is_some_and(|count| count + 1 < most);
        let destination = |at: usize| self.aligned(node, &shards[at].replicas).filter(is_gain).unwrap_or(emptiest);
        let matches =
            |at: usize, store| self.numbers_elsewhere(node, &shards[at].replicas).filter(|it| *it == store).count();
        let order = |&(at, to): &(usize, u16)| (Reverse(matches(at, to)), matches(at, from), at);
        // The node holds both copies until the move ends.
        let fits = |&&at: &&usize| self.target.has_room(node, shards[at].shard.bytes.into(), Watermark::Low);
        let (at, to) = candidates.iter().filter(fits).map(|&at| (at, destination(at))).min_by_key(order)?;
        is_gain(&to).then_some((at, from, to))
    }
}
