//! Balances a target by moving replicas from the fullest node to the emptiest node that it can reach.
//!
//! The rack rule can forbid a direct move, so a replica may travel along a path on which each node passes one shard to
//! the next. The placement is optimal when no path leads to an emptier node: these are the cost-reducing paths of
//! Harvey et al., "Semi-matchings for bipartite graphs and load balancing" (2003).
//!
//! A hop is *free* if it adds no copy to the plan: it redirects a replica that is copied anyway, or it keeps a replica
//! that was going to be dropped. The first pass uses only free hops, and the second pass uses all hops.

use super::target::{Level, Members, Target};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

#[derive(Clone, Copy, PartialEq)]
enum Hops {
    Free,
    All,
}

/// One shard changes from one node to another.
#[derive(Clone, Copy)]
struct Hop {
    shard: usize,
    from: usize,
    to: usize,
}

pub fn balance(target: &mut Target) {
    run_pass(target, Hops::Free);
    // A balance among the remaining nodes would have to be undone when a node that is down returns.
    if target.nodes.open == target.nodes.eligible {
        run_pass(target, Hops::All);
    }
}

fn run_pass(target: &mut Target, hops: Hops) {
    let as_source = |target: &Target, node| Some((target.level_after_removal(node)?, node));
    let open = (0..target.held.len()).filter(|&node| target.nodes.open[node]);
    let mut sources: BinaryHeap<_> = open.filter_map(|node| as_source(target, node)).collect();
    // A lower bound for the levels that each node can reach. It saves repeated searches for unreachable nodes.
    let mut bounds: Vec<Level> = vec![0; target.held.len()];
    let mut cursor = 0;
    while let Some((limit, source)) = sources.pop() {
        let goal = target.by_level.first().map_or(Level::MAX, |&(lowest, _)| lowest.max(bounds[source]));
        if goal >= limit {
            continue;
        }
        let direct = if hops == Hops::All { direct_hop(target, source, goal, cursor) } else { None };
        let path = direct.map_or_else(|| Search::new(target, source).run(hops, goal, &mut bounds), |hop| vec![hop]);
        if path.last().is_none_or(|hop| target.level(hop.to) >= limit) {
            continue;
        }
        for hop in path {
            target.remove(hop.shard, hop.from);
            target.add(hop.shard, hop.to);
            cursor = hop.shard + 1;
        }
        sources.extend(as_source(target, source));
    }
}

/// Finds a shard that `from` can pass to a node at level `goal`. The search prefers the fullest store, and continues
/// around the ring from shard `cursor`, so that consecutive moves affect different shards and can run in parallel.
fn direct_hop(target: &Target, from: usize, goal: Level, cursor: usize) -> Option<Hop> {
    let mut stores: Vec<_> = target.held[from].iter().collect();
    stores.sort_by_key(|(store, shards)| (store.is_some(), Reverse(shards.len())));
    let shards = stores.into_iter().flat_map(|(_, shards)| shards.range(cursor..).chain(shards.range(..cursor)));
    shards.filter(|&&shard| target.shards[shard].movable).find_map(|&shard| {
        let allowed =
            |to| target.racks.allows(&target.shards[shard].members, Some(from), to) && target.may_balance_to(shard, to);
        Some(Hop { shard, from, to: target.next_on_ring(shard, goal, allowed)? })
    })
}

/// A 0-1 breadth-first search, which reaches each node with the fewest hops that are not free.
struct Search<'a> {
    target: &'a Target<'a>,
    source: usize,
    /// The last hop of the path to each node that was reached.
    last_hop: Vec<Option<Hop>>,
    /// The open nodes that may be unreached, by rack. One check of the rack rule then covers a whole rack.
    unreached: Vec<Vec<usize>>,
    /// The nodes that were reached, in order, without the source.
    reached: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(target: &'a Target<'a>, source: usize) -> Search<'a> {
        let mut unreached = vec![Vec::new(); target.held.len()];
        target.by_level.iter().for_each(|&(_, node)| unreached[target.racks.of(node)].push(node));
        unreached.retain(|rack| !rack.is_empty());
        Search { target, source, last_hop: vec![None; target.held.len()], unreached, reached: Vec::new() }
    }

    /// Returns a path to a node at level `goal`. If there is none, returns a path to the emptiest reachable node and
    /// records its level in `bounds`.
    fn run(mut self, hops: Hops, goal: Level, bounds: &mut [Level]) -> Vec<Hop> {
        let target = self.target;
        let mut free = VecDeque::from([self.source]);
        let mut paid = VecDeque::from([self.source]);
        loop {
            let next_paid = || paid.pop_front().filter(|_| hops == Hops::All).map(|node| (node, Hops::All));
            let Some((from, kind)) = free.pop_front().map(|node| (node, Hops::Free)).or_else(next_paid) else { break };
            let known = self.reached.len();
            let path = self.path_to(from);
            for &shard in target.held[from].values().flatten().filter(|&&shard| target.shards[shard].movable) {
                self.expand(shard, from, kind, &path);
            }
            for &node in &self.reached[known..] {
                if target.level(node) <= goal {
                    return self.path_to(node);
                }
                free.push_back(node);
                paid.push_back(node);
            }
        }
        let emptiest = self.reached.iter().copied().min_by_key(|&node| target.level(node)).unwrap_or(self.source);
        let lowest = target.level(emptiest).min(target.level(self.source));
        for &node in self.reached.iter().chain([&self.source]) {
            bounds[node] = bounds[node].max(lowest);
        }
        self.path_to(emptiest)
    }

    /// Reaches the nodes to which `from` can pass `shard`, after the hops of `path`.
    fn expand(&mut self, shard: usize, from: usize, hops: Hops, path: &[Hop]) {
        let target = self.target;
        let entry = &self.target.shards[shard];
        let after_path =
            |&node: &usize| path.iter().find(|hop| hop.shard == shard && hop.from == node).map_or(node, |hop| hop.to);
        let others: Members = entry.members.iter().filter(|&&node| node != from).map(after_path).collect();
        // Returns whether `to` has been reached, by this hop or an earlier one.
        let mut reach = |to: usize| {
            let is_new = to != self.source && self.last_hop[to].is_none();
            if is_new && !(target.racks.allows(&others, None, to) && target.may_balance_to(shard, to)) {
                return false;
            }
            if is_new {
                self.last_hop[to] = Some(Hop { shard, from, to });
                self.reached.push(to);
            }
            true
        };
        for &(node, _) in entry.intact.iter().filter(|(node, _)| target.nodes.open[*node]) {
            reach(node);
        }
        if hops == Hops::Free && entry.store_on(from).is_some() {
            return;
        }
        self.unreached.retain_mut(|nodes| {
            let rack = target.racks.of(nodes[0]);
            if others.iter().filter(|&&other| target.racks.of(other) == rack).count() < target.racks.max_per_rack() {
                nodes.retain(|&node| !reach(node));
            }
            !nodes.is_empty()
        });
    }

    fn path_to(&self, node: usize) -> Vec<Hop> {
        let mut path: Vec<Hop> = std::iter::successors(self.last_hop[node], |hop| self.last_hop[hop.from]).collect();
        path.reverse();
        path
    }
}
