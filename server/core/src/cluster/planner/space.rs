//! Takes replicas off the nodes that are above the high watermark.
//!
//! A node gives replicas away above the high watermark, and receives them only below the low one. The gap keeps a
//! replica from moving back and forth. A replica moves only into room that exists now, so no move waits for another.

use super::budget::STEPS_PER_MOVE;
use super::nodes::Nodes;
use super::target::Target;
use crate::space::Watermark;
use std::cmp::Reverse;

/// A shard, by its indexes in the targets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    bytes: i128,
    pool: usize,
    shard: usize,
}

/// Changes the targets of all pools, after their repairs and before their balancing.
pub fn respect_watermarks(nodes: &Nodes, targets: &mut [Target]) {
    targets.iter_mut().for_each(repair_small_shards);
    let mut crowded = Vec::from_iter(nodes.crowded());
    if crowded.len() == nodes.open.iter().filter(|&&is_open| is_open).count() {
        return;
    }
    crowded.sort_by_key(|&node| nodes.disks.final_room(node));
    for node in crowded.into_iter().take_while(|_| nodes.budget.admits()) {
        unload(nodes, targets, node);
    }
}

/// Places the missing replicas of small shards up to the high watermark. The space between the watermarks is for the
/// growth of the data, so a large replica is not worth a part of it.
fn repair_small_shards(target: &mut Target) {
    let disks = target.nodes.list.iter().filter_map(|node| node.disk);
    let small_bytes = disks.map(|disk| disk.reserve_bytes / 8).max().unwrap_or(0);
    for shard in 0..target.shards.len() {
        let entry = &target.shards[shard];
        let is_short = entry.movable && entry.members.len() < target.pool.replicas.into();
        if is_short && target.bytes(shard) <= small_bytes.into() && target.nodes.budget.admits() {
            target.fill(shard, Watermark::High);
        }
    }
}

/// Moves the replicas that fit elsewhere off `node`, until it is below the high watermark. The largest go first,
/// because that takes the fewest moves.
///
/// If a large replica has to stay, all others leave, however small they are. Only its shard then refuses writes.
fn unload(nodes: &Nodes, targets: &mut [Target], node: usize) {
    let mut items = Vec::new();
    for (pool, target) in targets.iter().enumerate().filter(|(_, target)| !target.pool.meta) {
        let movable = target.held[node].all().filter(|&shard| target.shards[shard].movable);
        items.extend(movable.map(|shard| Item { bytes: target.bytes(shard), pool, shard }));
    }
    items.sort_unstable_by_key(|&item| Reverse(item));
    for Item { pool, shard, .. } in items {
        if nodes.disks.final_room(node) >= 0 || !nodes.budget.admits() {
            return;
        }
        let target = &mut targets[pool];
        let entry = &target.shards[shard];
        let is_in_allowed_rack = |to| target.racks.has_vacancy(&entry.members, Some(node), to);
        // Keeping a replica that waits for its successor would only make the one on `node` wait instead.
        let is_new = |to| entry.store_on(to).is_none();
        if let Some(to) = target.emptiest(shard, Watermark::Low, is_in_allowed_rack, is_new) {
            target.evict(shard, node, to);
            nodes.budget.spend(STEPS_PER_MOVE);
        }
    }
}
