//! Replica placement by consistent hashing with bounded loads. The result is a pure function of the nodes and the pool.
//!
//! 1. Consistent hashing (Karger et al. 1997) with virtual nodes (Dynamo §4.2) proposes the nodes of each shard.
//! 2. Replicas move until every node holds exactly its quota (Mirrokni et al. 2018, with a load factor of 1). Each move
//!    follows a shortest augmenting path, so few replicas leave their proposed node.
//! 3. Each replica is assigned to one store of its node, where possible with the same number on all nodes of the shard.
//! 4. The preferred leaders are spread evenly over the stores.

mod leaders;
mod paths;

pub use leaders::balance_leaders;

use crate::ids::{NodeId, Position, StoreId};
use crate::limits;
use crate::ring::hash::{key_hash, position};
use crate::ring::topology::{NodeInfo, PoolInfo};
use paths::{Edge, PathSearch};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The hash ring: the virtual nodes (tokens) of all nodes, sorted by position.
pub struct Ring {
    /// (position, node ID, index in the node list). The node ID breaks ties between equal positions.
    tokens: Vec<(Position, NodeId, usize)>,
    nodes: usize,
}

impl Ring {
    /// Builds the ring. Each node gets `150 * weight / 100` tokens, and at least 1, unless it has weight 0 or no
    /// stores.
    ///
    /// Token `i` of a node is at the position of the `xxh3_64` hash of the node ID and `i`, both little-endian `u32`.
    pub fn new(nodes: &[NodeInfo]) -> Ring {
        Ring::from_weights(nodes.iter().map(|node| (node.id, if node.stores == 0 { 0 } else { node.weight })))
    }

    /// Builds the same ring as [`Ring::new`] from the ID and the weight of each node.
    pub fn from_weights(weights: impl ExactSizeIterator<Item = (NodeId, u16)>) -> Ring {
        let mut tokens = Vec::new();
        let nodes = weights.len();
        for (index, (id, weight)) in weights.enumerate().filter(|(_, (_, weight))| *weight > 0) {
            for i in 0..(limits::VIRTUAL_NODES * u32::from(weight) / 100).max(1) {
                let hash = key_hash(crate::ids::KeyspaceId(id.0), &i.to_le_bytes());
                tokens.push((position(hash), id, index));
            }
        }
        tokens.sort_unstable();
        Ring { tokens, nodes }
    }

    /// Returns each node's index once, in clockwise order from `from`. A token exactly at `from` comes first.
    pub fn successors(&self, from: Position) -> impl Iterator<Item = usize> + '_ {
        let mut seen = vec![false; self.nodes];
        self.token_owners(from).filter(move |&node| !std::mem::replace(&mut seen[node], true))
    }

    /// Returns the first node of [`Ring::successors`] for which `accept` is true, without allocating.
    pub fn first_successor(&self, from: Position, accept: impl Fn(usize) -> bool) -> Option<usize> {
        self.token_owners(from).find(|&node| accept(node))
    }

    /// Returns the node index of each token, clockwise from `from`.
    fn token_owners(&self, from: Position) -> impl Iterator<Item = usize> {
        let start = self.tokens.partition_point(|t| t.0 < from);
        let (before, after) = self.tokens.split_at(start);
        after.iter().chain(before).map(|t| t.2)
    }

    /// Returns (position, node index) of every token, clockwise from 0. A token owns the positions after the previous
    /// token, up to and including its own.
    pub fn tokens(&self) -> impl Iterator<Item = (Position, usize)> + '_ {
        self.tokens.iter().map(|&(token, _, index)| (token, index))
    }
}

pub(super) fn is_usable(node: &NodeInfo) -> bool {
    node.weight > 0 && node.stores > 0
}

/// Returns the first position of hash range number `range` in a pool of 2^`shard_bits` shards.
pub fn range_start(range: u32, shard_bits: u8) -> Position {
    Position(u32::try_from(u64::from(range) << (32 - u32::from(shard_bits))).unwrap_or(0))
}

/// Returns the replicas of each shard of `pool`, by range index. The first replica of a shard is its preferred leader.
///
/// Each shard gets `pool.replicas` distinct nodes, or all usable nodes if there are fewer. The nodes are in distinct
/// racks if there are enough racks. Replica counts follow total weight by the Sainte-Laguë method, as far as those
/// constraints allow. The stores of a node differ by at most 1 replica, and leaders are balanced to within 1.
///
/// # Panics
/// If `pool.shard_bits` is greater than 24.
pub fn shard_table(nodes: &[NodeInfo], pool: &PoolInfo) -> Vec<Vec<StoreId>> {
    assert!(pool.shard_bits <= 24, "a pool has at most 2^24 shards");
    let shards = 1usize << pool.shard_bits;
    let usable = nodes.iter().filter(|n| is_usable(n)).count();
    let replicas = usize::from(pool.replicas).min(usable);
    if replicas == 0 {
        return vec![Vec::new(); shards];
    }
    let racks = Racks::new(nodes.iter().map(|node| (node.rack.as_str(), is_usable(node))), replicas);
    let ring = Ring::new(nodes);
    let mut chosen: Vec<Vec<usize>> = (0..shards)
        .map(|range| initial_replicas(&ring, &racks, range_start(range as u32, pool.shard_bits), replicas))
        .collect();
    let quota = quotas(nodes, &racks, shards, replicas);
    balance_to_quotas(&mut chosen, &ring, &racks, &quota, pool.shard_bits);
    let mut table = assign_stores(&chosen, nodes, pool.id);
    balance_leaders(&mut table);
    table
}

/// Returns the number of replicas that [`shard_table`] gives each node, without placing them.
pub(super) fn replica_counts(nodes: &[NodeInfo], pool: &PoolInfo) -> Vec<usize> {
    let replicas = usize::from(pool.replicas).min(nodes.iter().filter(|node| is_usable(node)).count());
    let racks = Racks::new(nodes.iter().map(|node| (node.rack.as_str(), is_usable(node))), replicas);
    quotas(nodes, &racks, 1 << pool.shard_bits, replicas)
}

/// The rack rule: the rack of each node, and the maximum number of replicas of one shard in a rack.
///
/// The methods identify a node by its index in the list given to [`Racks::new`], and panic on any other index.
pub struct Racks {
    of_node: Vec<usize>,
    count: usize,
    max_per_rack: usize,
}

impl Racks {
    /// Derives the rule for shards with `replicas` replicas. `nodes` yields each node's rack name, and whether the node
    /// can host replicas.
    pub fn new<'a>(nodes: impl Iterator<Item = (&'a str, bool)>, replicas: usize) -> Racks {
        let mut names = BTreeMap::new();
        let mut sizes: Vec<usize> = Vec::new();
        let mut of_node = Vec::new();
        for (name, usable) in nodes {
            let next_rack = sizes.len();
            // A node without a rack name forms a rack of its own.
            let rack = if name.is_empty() { next_rack } else { *names.entry(name).or_insert(next_rack) };
            if rack == next_rack {
                sizes.push(0);
            }
            sizes[rack] += usize::from(usable);
            of_node.push(rack);
        }
        // Use the smallest per-rack limit that still leaves space for all replicas.
        let capacity = |max_per_rack: usize| sizes.iter().map(|&size| size.min(max_per_rack)).sum::<usize>();
        let max_per_rack = (1..=replicas).find(|&max_per_rack| capacity(max_per_rack) >= replicas).unwrap_or(replicas);
        Racks { of_node, count: sizes.len(), max_per_rack }
    }

    /// Returns the number of the rack of `node`. Rack numbers are less than the number of nodes.
    #[inline]
    pub fn of(&self, node: usize) -> usize {
        self.of_node[node]
    }

    /// Returns the number of racks.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the maximum number of replicas of one shard in a rack.
    pub fn max_per_rack(&self) -> usize {
        self.max_per_rack
    }

    /// Returns whether node `add` may join the nodes in `shard`, after node `removed` has left.
    #[inline]
    pub fn allows(&self, shard: &[usize], removed: Option<usize>, add: usize) -> bool {
        self.has_vacancy(shard, removed, add) && !shard.contains(&add)
    }

    /// Returns whether the rack of node `add` may take another replica of `shard`, after node `removed` has left.
    #[inline]
    pub fn has_vacancy(&self, shard: &[usize], removed: Option<usize>, add: usize) -> bool {
        let rack = self.of_node[add];
        let in_rack = shard.iter().filter(|&&n| Some(n) != removed && self.of_node[n] == rack).count();
        in_rack < self.max_per_rack
    }
}

fn initial_replicas(ring: &Ring, racks: &Racks, from: Position, replicas: usize) -> Vec<usize> {
    let mut chosen = Vec::with_capacity(replicas);
    for node in ring.successors(from) {
        if racks.allows(&chosen, None, node) {
            chosen.push(node);
        }
        if chosen.len() == replicas {
            break;
        }
    }
    assert_eq!(chosen.len(), replicas);
    chosen
}

/// Returns the Sainte-Laguë quotient `(2 * replicas + 1) / total_weight`, with 38 fractional bits. The node with the
/// lowest value deserves the next replica.
pub fn fullness(replicas: usize, total_weight: u32) -> u64 {
    (2 * replicas as u64 + 1).saturating_mul(1 << 38) / u64::from(total_weight.max(1))
}

/// Returns whether a store with `count` replicas may take another one, so that the stores of its node differ by at most
/// 1 once they have `total` replicas. `counts` yields the replicas of each of those stores.
pub fn is_below_share(count: usize, counts: impl ExactSizeIterator<Item = usize>, total: usize) -> bool {
    // Every store takes `each` replicas, and `extra` stores take one more.
    let each = total / counts.len().max(1);
    let extra = total % counts.len().max(1);
    count < each || (count == each && counts.filter(|&other| other > each).count() < extra)
}

/// Apportions the replicas to the nodes by weight, with the Sainte-Laguë method. A node gets at most one replica per
/// shard, and a rack at most `max_per_rack` per shard.
fn quotas(nodes: &[NodeInfo], racks: &Racks, shards: usize, replicas: usize) -> Vec<usize> {
    let mut quota = vec![0usize; nodes.len()];
    let mut in_rack = vec![0usize; racks.count];
    // The smallest (2 * quota + 1) / weight comes first, and ties go to the lower index.
    let claim = |n: usize, quota: usize| Reverse((fullness(quota, nodes[n].total_weight()), n));
    let mut claims: BinaryHeap<_> = (0..nodes.len()).filter(|&n| is_usable(&nodes[n])).map(|n| claim(n, 0)).collect();
    let mut unassigned = shards * replicas;
    while unassigned > 0 {
        let Some(Reverse((_, next))) = claims.pop() else { unreachable!("the racks have capacity for every replica") };
        if quota[next] < shards && in_rack[racks.of_node[next]] < shards * racks.max_per_rack {
            quota[next] += 1;
            in_rack[racks.of_node[next]] += 1;
            unassigned -= 1;
            claims.push(claim(next, quota[next]));
        }
    }
    quota
}

/// Moves replicas from nodes above their quota to nodes below it.
fn balance_to_quotas(chosen: &mut [Vec<usize>], ring: &Ring, racks: &Racks, quota: &[usize], shard_bits: u8) {
    let mut held = vec![Vec::new(); quota.len()];
    for (range, shard) in chosen.iter().enumerate() {
        shard.iter().for_each(|&node| held[node].push(range));
    }
    let mut placement = Placement { chosen, racks, quota, held };
    let mut search = PathSearch::new(quota.len());
    for (over, &limit) in quota.iter().enumerate() {
        placement.move_directly(over, ring, shard_bits);
        while placement.held[over].len() > limit {
            let Some(path) = placement.augmenting_path(over, &mut search) else {
                unreachable!("the quotas are feasible, so an augmenting path exists")
            };
            path.into_iter().for_each(|edge| placement.apply(edge));
        }
    }
    assert!(placement.held.iter().map(Vec::len).eq(quota.iter().copied()));
}

/// The nodes of each shard while they are brought to their quotas.
struct Placement<'a> {
    chosen: &'a mut [Vec<usize>],
    racks: &'a Racks,
    quota: &'a [usize],
    /// The range indexes of each node, sorted.
    held: Vec<Vec<usize>>,
}

impl Placement<'_> {
    fn is_below_quota(&self, node: usize) -> bool {
        self.held[node].len() < self.quota[node]
    }

    fn apply(&mut self, Edge { from, to, range }: Edge) {
        let slot = self.chosen[range].iter().position(|&node| node == from);
        self.chosen[range][slot.unwrap_or(0)] = to;
        if let Ok(at) = self.held[from].binary_search(&range) {
            self.held[from].remove(at);
        }
        let at = self.held[to].partition_point(|&other| other < range);
        self.held[to].insert(at, range);
    }

    /// Moves the excess of `from` to the next nodes clockwise that are below their quotas. Later replica slots move
    /// first, so a shard tends to keep its first choice.
    fn move_directly(&mut self, from: usize, ring: &Ring, shard_bits: u8) {
        if self.held[from].len() <= self.quota[from] {
            return;
        }
        let below = Vec::from_iter((0..self.quota.len()).filter(|&node| self.is_below_quota(node)));
        let mut ranges = self.held[from].clone();
        ranges.sort_by_cached_key(|&range| Reverse(self.chosen[range].iter().position(|&node| node == from)));
        for range in ranges {
            if self.held[from].len() <= self.quota[from] {
                return;
            }
            let fits = |node| self.is_below_quota(node) && self.racks.allows(&self.chosen[range], Some(from), node);
            // A walk that finds nothing would visit every virtual node.
            if below.iter().any(|&node| fits(node))
                && let Some(to) = ring.first_successor(range_start(range as u32, shard_bits), fits)
            {
                self.apply(Edge { from, to, range });
            }
        }
    }

    /// Returns a shortest path from `start` to a node below its quota. Each edge moves one replica of one shard.
    fn augmenting_path(&self, start: usize, search: &mut PathSearch) -> Option<Vec<Edge>> {
        // One check of the rack rule covers all unreached nodes of a rack.
        let mut unreached = vec![Vec::new(); self.racks.count];
        (0..self.quota.len()).for_each(|node| unreached[self.racks.of(node)].push(node));
        let mut reached = Vec::new();
        search.restart(start);
        while let Some(from) = search.next_vertex() {
            for &range in &self.held[from] {
                let shard = &self.chosen[range];
                unreached.retain_mut(|nodes| {
                    if self.racks.has_vacancy(shard, Some(from), nodes[0]) {
                        reached.extend(nodes.extract_if(.., |node| !shard.contains(node)));
                    }
                    !nodes.is_empty()
                });
                reached.sort_unstable();
                for to in reached.drain(..) {
                    if search.follow(Edge { from, to, range }) && self.is_below_quota(to) {
                        return Some(search.path_to(to));
                    }
                }
            }
        }
        None
    }
}

/// Assigns each replica to a store of its node. A shard prefers the same store number on all its nodes, so that a store
/// has few peers and its messages form large batches.
fn assign_stores(chosen: &[Vec<usize>], nodes: &[NodeInfo], pool: u8) -> Vec<Vec<StoreId>> {
    let mut load = vec![0usize; nodes.len()];
    chosen.iter().flatten().for_each(|&node| load[node] += 1);
    let mut taken: Vec<Vec<usize>> = nodes.iter().map(|n| vec![0; usize::from(n.stores)]).collect();
    let mut table: Vec<Vec<Option<StoreId>>> = chosen.iter().map(|shard| vec![None; shard.len()]).collect();
    // The first pass tries only the preferred store, so that a displaced replica does not displace further ones.
    for tries in [1, usize::MAX] {
        for (range, (shard, stores)) in chosen.iter().zip(&mut table).enumerate() {
            for (&node, assigned) in shard.iter().zip(stores).filter(|(_, assigned)| assigned.is_none()) {
                let counts = &mut taken[node];
                // The offset spreads pools that have few shards.
                let first = (range + usize::from(pool)) % counts.len();
                let has_room = |&store: &usize| is_below_share(counts[store], counts.iter().copied(), load[node]);
                if let Some(store) = (first..counts.len()).chain(0..first).take(tries).find(has_room) {
                    counts[store] += 1;
                    *assigned = Some(StoreId { node: nodes[node].id, store: store as u16 });
                }
            }
        }
    }
    table.into_iter().map(|stores| stores.into_iter().flatten().collect()).collect()
}
