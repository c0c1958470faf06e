//! Spreads the preferred leaders of a pool evenly over its stores.

use super::paths::{Edge, PathSearch};
use crate::ids::StoreId;

/// Moves a preferred leader to the front of each shard, so that every store leads `1 / replicas` of the shards that it
/// hosts, rounded up or down. All shards must have the same number of replicas, at least 1.
pub fn balance_leaders(table: &mut [Vec<StoreId>]) {
    let replicas = table.first().map_or(1, Vec::len);
    let key = |store: &StoreId| u64::from(store.node.0) << 16 | u64::from(store.store);
    let mut by_store = Vec::from_iter(table.iter().flatten().map(key).enumerate());
    by_store.sort_unstable_by_key(|&(_, key)| key);
    let mut hosts = vec![0; by_store.len()];
    let mut loads = Vec::new();
    for on_store in by_store.chunk_by(|a, b| a.1 == b.1) {
        on_store.iter().for_each(|&(at, _)| hosts[at] = loads.len());
        loads.push(on_store.len());
    }
    let mut led = vec![Vec::new(); loads.len()];
    (0..table.len()).for_each(|range| led[hosts[range * replicas]].push(range));
    let mut leaders = Leaders { table, replicas, hosts, led };
    // Pass 1 brings every store down to its maximum, and pass 2 up to its minimum. Both are feasible, because the
    // fractional assignment of load / replicas to each store satisfies both bounds.
    leaders.approach(&Vec::from_iter(loads.iter().map(|load| load.div_ceil(replicas))));
    leaders.approach(&Vec::from_iter(loads.iter().map(|load| load / replicas)));
}

/// The leaders of a pool. A store is identified by its index in ID order.
struct Leaders<'a> {
    table: &'a mut [Vec<StoreId>],
    replicas: usize,
    /// The stores of `table`, row by row.
    hosts: Vec<usize>,
    /// The range indexes that each store leads.
    led: Vec<Vec<usize>>,
}

impl Leaders<'_> {
    /// Passes leaderships along augmenting paths, from the stores above their `shares` to those below.
    fn approach(&mut self, shares: &[usize]) {
        let mut search = PathSearch::new(shares.len());
        // No path leaves the stores of a failed search, so the later searches skip them.
        let mut is_exhausted = vec![false; shares.len()];
        for (start, &share) in shares.iter().enumerate() {
            while self.led[start].len() > share && !is_exhausted[start] {
                search.restart(start);
                match self.find_below_share(&mut search, shares, &is_exhausted) {
                    Some(end) => search.path_to(end).into_iter().for_each(|edge| self.apply(edge)),
                    None => search.reached.iter().for_each(|&store| is_exhausted[store] = true),
                }
            }
        }
    }

    fn find_below_share(&self, search: &mut PathSearch, shares: &[usize], is_exhausted: &[bool]) -> Option<usize> {
        while let Some(from) = search.next_vertex() {
            for &range in &self.led[from] {
                for &to in &self.hosts[range * self.replicas..][1..self.replicas] {
                    if !is_exhausted[to] && search.follow(Edge { from, to, range }) && self.led[to].len() < shares[to] {
                        return Some(to);
                    }
                }
            }
        }
        None
    }

    fn apply(&mut self, Edge { from, to, range }: Edge) {
        let hosts = &mut self.hosts[range * self.replicas..][..self.replicas];
        let slot = hosts.iter().position(|&store| store == to).unwrap_or(0);
        hosts.swap(0, slot);
        self.table[range].swap(0, slot);
        self.led[from].retain(|&other| other != range);
        self.led[to].push(range);
    }
}
