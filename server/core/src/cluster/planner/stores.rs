//! Chooses the store of each new replica, and evens out the stores within each node.
//!
//! Both prefer the store number that the shard has on its other nodes. The stores with one number then share their
//! shards only with each other, so a store has few peers, and its messages form large batches.

use super::moves::Rank;
use super::target::Target;
use super::{Move, Reason, Replica, Shard};
use crate::space::Watermark;
use ringkv_wire::ids::StoreId;
use ringkv_wire::ring::placement::is_below_share;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A shard whose replicas are all live once the moves between nodes have finished.
pub struct Placed<'a> {
    pub shard: &'a Shard,
    /// The rank of its further moves.
    pub rank: Rank,
    pub replicas: Vec<Replica>,
}

/// The replica counts of the stores.
pub struct Stores<'a> {
    target: &'a Target<'a>,
    /// The replicas of all pools.
    pub totals: &'a mut BTreeMap<StoreId, usize>,
    /// The replicas of this pool on each working store, by node.
    counts: Vec<BTreeMap<u16, usize>>,
}

impl<'a> Stores<'a> {
    pub fn new(target: &'a Target<'a>, totals: &'a mut BTreeMap<StoreId, usize>) -> Stores<'a> {
        let of_node = |node: usize| {
            target.nodes.list[node].working_stores().map(|store| (store, target.store_load(node, store))).collect()
        };
        Stores { target, totals, counts: (0..target.nodes.list.len()).map(of_node).collect() }
    }

    fn id(&self, node: usize, store: u16) -> StoreId {
        StoreId { node: self.target.nodes.list[node].id, store }
    }

    /// Returns the store numbers of the `replicas` on other nodes that have as many stores as `node`.
    fn numbers_elsewhere(&self, node: usize, replicas: &[Replica]) -> impl Iterator<Item = u16> {
        let nodes = self.target.nodes;
        let is_alike = move |other: usize| other != node && nodes.list[other].stores == nodes.list[node].stores;
        replicas.iter().filter(move |replica| nodes.host(replica).is_some_and(is_alike)).map(|it| it.store.store)
    }

    /// Returns a store of `node` that has the number of one of `replicas`, and room for another replica.
    fn aligned(&self, node: usize, replicas: &[Replica]) -> Option<u16> {
        let counts = &self.counts[node];
        let has_room = |&count: &usize| is_below_share(count, counts.values().copied(), self.target.load[node]);
        self.numbers_elsewhere(node, replicas).filter(|store| counts.get(store).is_some_and(has_room)).min()
    }

    /// Returns the store of `node` that has the fewest replicas of this pool, then of all pools.
    fn emptiest(&self, node: usize) -> Option<u16> {
        let total = |store| self.totals.get(&self.id(node, store)).copied().unwrap_or(0);
        self.counts[node].iter().min_by_key(|&(&store, &count)| (count, total(store))).map(|(&store, _)| store)
    }

    fn count(&mut self, node: usize, store: u16, change: isize) -> StoreId {
        let id = self.id(node, store);
        for count in [self.counts[node].entry(store).or_default(), self.totals.entry(id).or_default()] {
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
    /// they wait while a node is down.
    pub fn balance(&mut self, shards: &mut [Placed]) -> Vec<(Rank, Move)> {
        let target = self.target;
        let mut moves = Vec::new();
        if target.nodes.open != target.nodes.eligible {
            return moves;
        }
        let is_uneven = |node: usize| {
            let counts = || self.counts[node].values();
            counts().max().zip(counts().min()).is_some_and(|(most, least)| most - least > 1)
        };
        let open = (0..self.counts.len()).filter(|&node| target.nodes.open[node]);
        let uneven = Vec::from_iter(open.filter(|&node| is_uneven(node)));
        let mut held = BTreeMap::<StoreId, Vec<usize>>::new();
        for (at, placed) in shards.iter().enumerate().filter(|_| !uneven.is_empty()) {
            placed.replicas.iter().for_each(|replica| held.entry(replica.store).or_default().push(at));
        }
        for node in uneven {
            while let Some((at, from, to)) = self.next_move(node, shards, &held) {
                let from = self.count(node, from, -1);
                let to = self.count(node, to, 1);
                held.entry(from).or_default().retain(|&other| other != at);
                held.entry(to).or_default().push(at);
                let Placed { shard, rank, replicas } = &mut shards[at];
                replicas.iter_mut().filter(|replica| replica.store == from).for_each(|replica| replica.store = to);
                let from = Some(from);
                let to = Some(to);
                let reason = Reason::Balance;
                moves.push((*rank, Move { shard: shard.id, from, to, reason, bytes: shard.bytes }));
            }
        }
        moves
    }

    /// Returns the index of a shard that should leave the fullest store of `node`, that store, and its destination.
    fn next_move(
        &self,
        node: usize,
        shards: &[Placed],
        held: &BTreeMap<StoreId, Vec<usize>>,
    ) -> Option<(usize, u16, u16)> {
        let counts = &self.counts[node];
        let emptiest = self.emptiest(node)?;
        let sources = counts.keys().filter_map(|&store| Some((store, held.get(&self.id(node, store))?)));
        let (from, candidates) = sources.filter(|(_, held)| !held.is_empty()).max_by_key(|(store, _)| counts[store])?;
        let is_gain = |to: &u16| counts[to] + 1 < counts[&from];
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
