//! Balances a target by moving replicas from the fullest node to the emptiest node that it can reach.
//!
//! The rack rule can forbid a direct move, so a replica may travel along a path on which each node passes one shard to
//! the next. The placement is optimal when no path leads to an emptier node: these are the cost-reducing paths of
//! Harvey et al., "Semi-matchings for bipartite graphs and load balancing" (2003).
//!
//! A hop is *free* if it adds no copy to the plan: it redirects a replica that is copied anyway, or it keeps a replica
//! that was going to be dropped. The first pass uses only free hops, and the second pass uses all hops.

use super::budget::{STEPS_PER_MOVE, STEPS_PER_REPLICA};
use super::search::{Hop, Hops, Reach, find_path};
use super::target::{Level, Target};
use crate::space::Watermark;
use std::collections::BinaryHeap;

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
    let mut reach = Reach::new(target.held.len());
    let mut cursor = 0;
    while let Some((limit, source)) = sources.pop() {
        let goal = reach.goal(target, source, hops);
        if goal >= limit {
            continue;
        }
        if !target.nodes.budget.admits() {
            return;
        }
        let direct = if hops == Hops::All { direct_hop(target, source, goal, cursor) } else { None };
        if hops == Hops::All && direct.is_none() {
            target.nodes.disks.update_bounds(Watermark::Low, &target.racks, &target.nodes.open);
        }
        let path = direct.map_or_else(|| find_path(target, source, hops, goal..limit, &mut reach), |hop| vec![hop]);
        if path.last().is_none_or(|hop| target.level(hop.to) >= limit) {
            continue;
        }
        for hop in path {
            target.remove(hop.shard, hop.from);
            target.add(hop.shard, hop.to);
            target.nodes.budget.spend(STEPS_PER_MOVE);
            reach.record_hop(target, hop);
            cursor = hop.shard + 1;
        }
        sources.extend(as_source(target, source));
    }
}

/// Finds a shard that `from` can pass to a node at level `goal`. The search prefers the fullest store, and continues
/// around the ring from shard `cursor`, so that consecutive moves affect different shards and can run in parallel.
fn direct_hop(target: &Target, from: usize, goal: Level, cursor: usize) -> Option<Hop> {
    let shards = target.held[from].fullest_first().flat_map(|shards| {
        let (before, after) = shards.split_at(shards.partition_point(|&shard| shard < cursor));
        after.iter().chain(before)
    });
    shards.filter(|&&shard| target.shards[shard].movable).find_map(|&shard| {
        target.nodes.budget.spend(STEPS_PER_REPLICA);
        let is_in_allowed_rack = |to| target.racks.has_vacancy(&target.shards[shard].members, Some(from), to);
        let needs_room = !target.pool.meta && target.dropped[shard] == 0;
        if needs_room && !target.nodes.disks.may_fit(target.bytes(shard), Watermark::Low, is_in_allowed_rack) {
            return None;
        }
        let allowed =
            |to| target.racks.allows(&target.shards[shard].members, Some(from), to) && target.may_balance_to(shard, to);
        Some(Hop { shard, from, to: target.next_on_ring(shard, goal, allowed)? })
    })
}
