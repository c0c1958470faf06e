//! The graph of dependencies between transactions, and the search for a short cycle.
//!
//! The first nodes are the transactions. Auxiliary nodes stand for edges from each member of one set to each member of
//! another, which keeps the number of edges linear.

use super::{Dependency, Transaction};
use crate::history::Outcome;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

/// The number of transactions from which a breadth-first search looks for a shorter cycle.
const SEARCHES_MAX: usize = 8;

/// The kind of a dependency, and its key.
pub(super) type Label<'h> = (fn(String) -> Dependency, &'h str);

const REAL_TIME: Label<'static> = (|_| Dependency::RealTime, "");

pub(super) struct Graph<'h> {
    history: &'h [Transaction],
    /// The edges that leave each node. Those of an auxiliary node have no label of their own.
    edges: Vec<Vec<(usize, Label<'h>)>>,
}

impl<'h> Graph<'h> {
    /// Creates a graph with the order of real time, which is a chain of one auxiliary node per successful return.
    pub fn new(history: &'h [Transaction]) -> Graph<'h> {
        let returned = history.iter().enumerate().filter(|(_, it)| it.outcome == Outcome::Ok);
        let mut returns = Vec::from_iter(returned.filter_map(|(at, it)| Some((it.ret?.max(it.call), at))));
        returns.sort_unstable();
        let first = history.len();
        let mut graph = Graph { history, edges: Vec::new() };
        graph.edges.resize(first + returns.len() + 1, Vec::new());
        for (rank, &(_, at)) in returns.iter().enumerate() {
            [at, first + rank].into_iter().for_each(|from| graph.add(from, first + rank + 1, REAL_TIME));
        }
        for (at, it) in history.iter().enumerate() {
            graph.add(first + returns.partition_point(|&(ret, _)| ret < it.call), at, REAL_TIME);
        }
        graph
    }

    /// Adds an edge, unless both ends are the same.
    pub fn add(&mut self, from: usize, to: usize, label: Label<'h>) {
        self.edges[from].extend((from != to).then_some((to, label)));
    }

    /// Makes each of `sources` precede each of `targets` but itself.
    pub fn add_all(&mut self, sources: &[(usize, Label<'h>)], targets: &BTreeSet<usize>) {
        let hub = self.edges.len();
        let mut first_of_both = None;
        self.edges.push(targets.iter().map(|&to| (to, REAL_TIME)).collect());
        for &(from, label) in sources {
            match first_of_both {
                _ if !targets.contains(&from) => self.add(from, hub, label),
                // Two members of both sets are a cycle already.
                Some(first) => self.add(from, first, label),
                None => {
                    first_of_both = Some(from);
                    targets.iter().for_each(|&to| self.add(from, to, label));
                }
            }
        }
    }

    /// Returns the transactions of a short cycle, and the dependency that leaves each.
    pub fn short_cycle(&self) -> Option<(Vec<usize>, Vec<Dependency>)> {
        let cycle = Vec::from_iter(self.any_cycle()?.into_iter().filter(|&node| node < self.history.len()));
        // A cycle must go back in time somewhere. Its cause is most likely there.
        let mut steps = Vec::from_iter(cycle.iter().zip(cycle.iter().cycle().skip(1)));
        steps.sort_by_key(|&(&to, &from)| Reverse(self.history[from].call.saturating_sub(self.history[to].call)));
        let cycles = steps.iter().take(SEARCHES_MAX).filter_map(|&(&to, _)| self.shortest_cycle_through(to));
        Some(cycles.min_by_key(Vec::len)?.into_iter().map(|(at, (kind, key))| (at, kind(key.to_owned()))).unzip())
    }

    /// Returns the nodes of a cycle, against the direction of its edges. Kahn's algorithm removes each node that
    /// follows no cycle, so each other node has a predecessor that remains.
    fn any_cycle(&self) -> Option<Vec<usize>> {
        let mut incoming = vec![0_usize; self.edges.len()];
        self.edges.iter().flatten().for_each(|&(to, _)| incoming[to] += 1);
        let mut free = Vec::from_iter((0..incoming.len()).filter(|&node| incoming[node] == 0));
        while let Some(node) = free.pop() {
            for &(to, _) in &self.edges[node] {
                incoming[to] -= 1;
                free.extend((incoming[to] == 0).then_some(to));
            }
        }
        let mut predecessors = vec![None; incoming.len()];
        for from in (0..incoming.len()).filter(|&node| incoming[node] > 0) {
            self.edges[from].iter().for_each(|&(to, _)| predecessors[to] = Some(from));
        }
        let mut node = incoming.iter().position(|&count| count > 0)?;
        let mut path = Vec::new();
        while let Some(predecessor) = predecessors[node].take() {
            path.push(std::mem::replace(&mut node, predecessor));
        }
        Some(path.split_off(path.iter().position(|&other| other == node)?))
    }

    /// Returns the cycle through `start` with the fewest transactions. Auxiliary nodes do not count.
    fn shortest_cycle_through(&self, start: usize) -> Option<Vec<(usize, Label<'h>)>> {
        let mut reached_by = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while reached_by[start].is_none() {
            let from = queue.pop_front()?;
            for &(to, label) in &self.edges[from] {
                if reached_by[to].is_none() {
                    reached_by[to] = Some((from, label));
                    if to < self.history.len() { queue.push_back(to) } else { queue.push_front(to) }
                }
            }
        }
        let back = |&(node, _): &(usize, Label<'h>)| reached_by[node].filter(|_| node != start);
        let mut cycle = Vec::from_iter(std::iter::successors(reached_by[start], back));
        cycle.retain(|&(node, _)| node < self.history.len());
        cycle.reverse();
        Some(cycle)
    }
}
