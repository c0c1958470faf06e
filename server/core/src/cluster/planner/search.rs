//! Finds the paths along which the `balance` module moves replicas.
//!
//! The rack rule or a full disk often puts the emptiest node out of reach. Proving that takes a search of everything
//! that the source can reach, so [`Reach`] keeps the result for the following moves.

use super::budget::STEPS_PER_REPLICA;
use super::target::{Level, Members, Target};
use crate::space::Watermark;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Clone, Copy, PartialEq)]
pub enum Hops {
    Free,
    All,
}

/// One shard changes from one node to another.
#[derive(Clone, Copy)]
pub struct Hop {
    pub shard: usize,
    pub from: usize,
    pub to: usize,
}

/// What the searches that missed their goals have shown.
pub struct Reach {
    /// A lower bound for the levels that each node can reach.
    bounds: Vec<Level>,
    /// Sets that no useful path leaves, each with one flag per node.
    closed_sets: Vec<Vec<bool>>,
}

impl Reach {
    pub fn new(nodes: usize) -> Reach {
        Reach { bounds: vec![0; nodes], closed_sets: Vec::new() }
    }

    /// Returns the lowest level that `source` may be able to reach.
    pub fn goal(&self, target: &Target, source: usize, hops: Hops) -> Level {
        let set = self.closed_sets.iter().rfind(|set| set[source]);
        let may_receive = |node| hops == Hops::Free || target.room_for_balance(node) > target.smallest_bytes;
        let emptiest = target.by_level.iter().find(|&&(_, node)| set.is_none_or(|set| set[node]) && may_receive(node));
        emptiest.map_or(Level::MAX, |&(level, _)| level.max(self.bounds[source]))
    }

    /// Forgets the sets that `hop` enters, because its shard can leave them again. Hops from full nodes keep the sets,
    /// or each would need a search. A set that is too small only leaves some moves to the next plan.
    pub fn record_hop(&mut self, target: &Target, hop: Hop) {
        if target.has_room(hop.from, target.bytes(hop.shard), Watermark::Low) {
            self.closed_sets.retain(|set| set[hop.from] || !set[hop.to]);
        }
    }
}

/// Returns a path from `source` to a node at the start of `levels`, or else to the emptiest node that it finds. Only
/// a node below the end of `levels` improves the balance.
pub fn find_path(target: &Target, source: usize, hops: Hops, levels: Range<Level>, reach: &mut Reach) -> Vec<Hop> {
    if passable(target, source, hops).next().is_none() {
        return Vec::new();
    }
    let mut search = Search::new(target, source);
    if let Some(node) = search.run(hops, &levels, &reach.bounds) {
        return search.path_to(node);
    }
    let emptiest = search.reached.iter().copied().min_by_key(|&node| target.level(node)).unwrap_or(source);
    let lowest = target.level(emptiest).min(levels.end);
    for &node in search.reached.iter().chain([&source]) {
        reach.bounds[node] = reach.bounds[node].max(lowest);
    }
    if lowest < levels.end {
        let set = (0..target.held.len()).map(|node| node == source || search.last_hop[node].is_some());
        reach.closed_sets.push(set.collect());
    }
    search.path_to(emptiest)
}

/// Returns the shards that `node` may be able to pass on by such `hops`.
fn passable(target: &Target, node: usize, hops: Hops) -> impl Iterator<Item = usize> {
    let held = &target.held[node];
    let intact = held.intact().filter(move |&shard| hops == Hops::All || target.dropped[shard] > 0);
    held.on(None).iter().copied().chain(intact).filter(|&shard| target.shards[shard].movable)
}

/// The nodes of one rack that may be unreached. One check of the rack rule or of a size covers them all.
#[derive(Clone, Default)]
struct Unreached {
    nodes: Members,
    /// The largest room of those nodes.
    room_bytes: i128,
}

/// A 0-1 breadth-first search, which reaches each node with the fewest hops that are not free.
struct Search<'a> {
    target: &'a Target<'a>,
    source: usize,
    /// The last hop of the path to each node that was reached.
    last_hop: Vec<Option<Hop>>,
    unreached: Vec<Unreached>,
    /// The largest room in `unreached`.
    room_bytes: i128,
    /// The nodes that were reached, in order, without the source.
    reached: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(target: &'a Target<'a>, source: usize) -> Search<'a> {
        let nodes = target.held.len();
        target.nodes.budget.spend(2 * nodes);
        let mut unreached = vec![Unreached::default(); target.racks.count()];
        for &(_, node) in &target.by_level {
            let rack = &mut unreached[target.racks.of(node)];
            let room_bytes = target.room_for_balance(node);
            if room_bytes > target.smallest_bytes {
                rack.nodes.push(node);
                rack.room_bytes = rack.room_bytes.max(room_bytes);
            }
        }
        unreached.retain(|rack| !rack.nodes.is_empty());
        Search { target, source, last_hop: vec![None; nodes], unreached, room_bytes: i128::MAX, reached: Vec::new() }
    }

    /// Returns the first node that it reaches at the start of `levels`.
    fn run(&mut self, hops: Hops, levels: &Range<Level>, bounds: &[Level]) -> Option<usize> {
        let target = self.target;
        let mut free = VecDeque::from([self.source]);
        let mut paid = VecDeque::from([self.source]);
        loop {
            let may_pay = hops == Hops::All && !self.unreached.is_empty();
            let next_paid = || paid.pop_front().filter(|_| may_pay).map(|node| (node, Hops::All));
            let (from, kind) = free.pop_front().map(|node| (node, Hops::Free)).or_else(next_paid)?;
            let path = self.path_to(from);
            target.nodes.budget.spend(target.load[from]);
            for shard in passable(target, from, kind) {
                let known = self.reached.len();
                self.expand(shard, from, kind, &path);
                for &node in &self.reached[known..] {
                    if target.level(node) <= levels.start {
                        return Some(node);
                    }
                    // All fruitless searches of a pass together thus examine each node only once.
                    if bounds[node] < levels.end {
                        free.push_back(node);
                        paid.push_back(node);
                    }
                }
            }
        }
    }

    /// Reaches the nodes to which `from` can pass `shard`, after the hops of `path`.
    fn expand(&mut self, shard: usize, from: usize, hops: Hops, path: &[Hop]) {
        let target = self.target;
        let entry = &self.target.shards[shard];
        target.nodes.budget.spend(STEPS_PER_REPLICA);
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
        for &(node, _) in entry.intact.iter().filter(|(node, _)| target.dropped[shard] > 0 && target.nodes.open[*node])
        {
            reach(node);
        }
        let bytes = target.bytes(shard);
        let may_copy = hops == Hops::All || entry.store_on(from).is_none();
        if !may_copy || bytes >= self.room_bytes {
            return;
        }
        target.nodes.budget.spend(self.unreached.len());
        self.unreached.retain_mut(|rack| {
            if bytes < rack.room_bytes && target.racks.has_vacancy(&others, None, rack.nodes[0]) {
                target.nodes.budget.spend(2 * rack.nodes.len());
                rack.nodes.retain(|node| !reach(*node));
                rack.room_bytes = rack.nodes.iter().map(|&node| target.room_for_balance(node)).max().unwrap_or(0);
            }
            !rack.nodes.is_empty()
        });
        self.room_bytes = self.unreached.iter().map(|rack| rack.room_bytes).max().unwrap_or(0);
    }

    fn path_to(&self, node: usize) -> Vec<Hop> {
        let mut path: Vec<Hop> = std::iter::successors(self.last_hop[node], |hop| self.last_hop[hop.from]).collect();
        path.reverse();
        path
    }
}
