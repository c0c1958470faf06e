//! Takes replicas off the nodes that are above the high watermark, and makes room for large replicas.
//!
//! A node gives replicas away above the high watermark, and receives them only below the low one. The gap keeps a
//! replica from moving back and forth. Finding the best placement would be bin packing, so the choices are greedy.

use super::budget::{STEPS_PER_MOVE, STEPS_PER_REPLICA};
use super::disks::{RackRooms, UNLIMITED_BYTES};
use super::nodes::Nodes;
use super::target::{ShardTarget, Target};
use crate::space::Watermark;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of replicas that one plan examines in order to make room. It bounds the time for a full cluster.
/// A cheaper search then finds room for one more replica, so those that fit nowhere cannot hide it from every plan.
pub const EXAMINED_MAX: usize = 20_000;

/// A shard, by its indexes in the targets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Item {
    bytes: i128,
    pool: usize,
    shard: usize,
}

/// Returns whether a replica of `small_bytes` may leave for one of `large_bytes`. Replicas of about the same size could
/// displace each other in turn.
fn may_displace(small_bytes: i128, large_bytes: i128) -> bool {
    small_bytes < large_bytes / 4 * 3
}

/// Returns the room to expect from moving `bytes` of replicas. Sizes are estimates. The margin shrinks as the replicas
/// leave, so a later plan does not give up halfway.
fn expected_room(bytes: i128) -> i128 {
    bytes * 3 / 4
}

/// The room that a node can get by giving away its replicas of up to `item_bytes`.
struct Clearance {
    item_bytes: i128,
    room_bytes: i128,
}

struct Packer<'t, 'a> {
    nodes: &'a Nodes<'a>,
    targets: &'t mut [Target<'a>],
    /// The number of replicas that may still be examined in order to make room.
    budget: usize,
    /// Whether this plan makes no more room.
    is_done: bool,
    /// The clearances of each node that was tried after the end of the budget, in ascending order.
    clearances: BTreeMap<usize, Vec<Clearance>>,
    /// For each node, a size from which on no room can be made, as far as that is known.
    limits_bytes: Vec<i128>,
    /// The same limits by rack, unless they have changed.
    rack_limits: Option<RackRooms>,
}

/// Changes the targets of all pools, after their repairs and before their balancing.
pub fn respect_watermarks<'a>(nodes: &'a Nodes<'a>, targets: &mut [Target<'a>], budget: usize) {
    let mut packer = Packer {
        nodes,
        targets,
        budget,
        is_done: budget == 0,
        clearances: BTreeMap::new(),
        limits_bytes: vec![UNLIMITED_BYTES; nodes.list.len()],
        rack_limits: None,
    };
    packer.place_missing();
    let mut crowded = Vec::from_iter(nodes.crowded());
    if crowded.len() == nodes.open.iter().filter(|&&is_open| is_open).count() {
        return;
    }
    crowded.sort_by_key(|&node| nodes.disks.final_room(node, Watermark::High));
    for &node in &crowded {
        packer.unload(node, Watermark::Low, |packer, item| packer.destination(item, node, Watermark::Low));
    }
    for &node in &crowded {
        packer.unload(node, Watermark::High, |packer, item| packer.make_room(item, Some(node)));
    }
    // Refused writes are worse than a destination that may soon have to give a replica away itself.
    for &node in &crowded {
        packer.unload(node, Watermark::Reserve, |packer, item| packer.destination(item, node, Watermark::High));
    }
}

impl Packer<'_, '_> {
    fn item(&self, pool: usize, shard: usize) -> Item {
        Item { bytes: self.targets[pool].bytes(shard), pool, shard }
    }

    /// Returns the data shards that can leave `node`.
    fn items_on(&self, node: usize) -> impl Iterator<Item = Item> {
        let data_pools = self.targets.iter().enumerate().filter(|(_, target)| !target.pool.meta);
        data_pools.flat_map(move |(pool, target)| {
            let held = target.held[node].all().filter(|&shard| target.shards[shard].movable);
            held.map(move |shard| self.item(pool, shard))
        })
    }

    /// Returns the same shards, the largest first. Those need the fewest moves.
    fn movable_on(&self, node: usize) -> Vec<Item> {
        let mut items = Vec::from_iter(self.items_on(node));
        items.sort_unstable_by_key(|&item| Reverse(item));
        items
    }

    /// Finds room for the replicas that a repair or a drain could not place. The smallest come first, so that as many
    /// shards as possible get their copies.
    fn place_missing(&mut self) {
        let mut missing = Vec::new();
        for (pool, target) in self.targets.iter().enumerate() {
            let is_short = |entry: &ShardTarget| entry.movable && entry.members.len() < target.pool.replicas.into();
            let short = (0..target.shards.len()).filter(|&shard| is_short(&target.shards[shard]));
            missing.extend(short.map(|shard| self.item(pool, shard)));
        }
        missing.sort_unstable();
        // The space between the watermarks is for the growth of the data. Only a small replica is worth a part of it.
        let disks = self.nodes.list.iter().filter_map(|node| node.disk);
        let small_bytes = disks.map(|disk| disk.reserve_bytes / 8).max().unwrap_or(0);
        for item in missing.into_iter().take_while(|_| self.nodes.budget.admits()) {
            match self.make_room(item, None) {
                Some(node) => self.targets[item.pool].add(item.shard, node),
                None if item.bytes <= small_bytes.into() => self.targets[item.pool].fill(item.shard, Watermark::High),
                None => {}
            }
        }
    }

    /// Moves replicas to the nodes that `find` returns, until `node` is below `goal`.
    ///
    /// If a large replica has to stay, all others leave, however small they are. Only its shard then refuses writes.
    fn unload(&mut self, node: usize, goal: Watermark, find: impl Fn(&mut Self, Item) -> Option<usize>) {
        let nodes = self.nodes;
        let goes_on = || nodes.disks.final_room(node, goal) < 0 && nodes.budget.admits();
        if !goes_on() {
            return;
        }
        for item in self.movable_on(node).into_iter().take_while(|_| goes_on()) {
            if let Some(to) = find(self, item) {
                self.targets[item.pool].evict(item.shard, node, to);
                nodes.budget.spend(STEPS_PER_MOVE);
            }
        }
    }

    /// Returns the node with the fewest replicas that can take `item` in place of `from`, and stays below `limit`.
    fn destination(&self, Item { pool, shard, .. }: Item, from: usize, limit: Watermark) -> Option<usize> {
        let target = &self.targets[pool];
        let entry = &target.shards[shard];
        // Keeping a replica that waits for its successor would only make the one on `from` wait instead.
        let is_new = |to| entry.store_on(to).is_none();
        target.emptiest(shard, limit, |to| target.racks.has_vacancy(&entry.members, Some(from), to), is_new)
    }

    /// Returns a node that can take `item` in place of `from`, after it has planned the moves that make room there.
    fn make_room(&mut self, item: Item, from: Option<usize>) -> Option<usize> {
        if self.is_done {
            return None;
        }
        let target = &self.targets[item.pool];
        let entry = &target.shards[item.shard];
        let by_rack = || RackRooms::new(&target.racks, &self.nodes.open, |node| self.limits_bytes[node]);
        let rack_limits = self.rack_limits.get_or_insert_with(by_rack);
        if !rack_limits.may_fit(item.bytes, |node| target.racks.has_vacancy(&entry.members, from, node)) {
            return None;
        }
        let is_allowed = |&node: &usize| {
            let may_fit = self.nodes.open[node] && item.bytes < self.limits_bytes[node];
            may_fit && entry.store_on(node).is_none() && target.racks.allows(&entry.members, from, node)
        };
        let mut candidates = Vec::from_iter((0..self.nodes.list.len()).filter(is_allowed));
        self.nodes.budget.spend(self.nodes.list.len() + STEPS_PER_REPLICA * candidates.len());
        // A node from which replicas are already leaving thus remains the choice of the next plan.
        candidates.sort_by_key(|&node| Reverse(self.nodes.disks.final_room(node, Watermark::Low)));
        candidates.into_iter().find(|&node| {
            let may_try = !self.is_done && (self.budget > 0 || self.can_clear(node, item.bytes));
            may_try && self.clear(node, item.bytes)
        })
    }

    /// Returns whether `bytes` fit on `node` once its smallest replicas have left. It examines each node only once.
    fn can_clear(&mut self, node: usize, bytes: i128) -> bool {
        if !self.clearances.contains_key(&node) {
            let total_bytes = self.items_on(node).map(|item| item.bytes).sum();
            self.limits_bytes[node] = self.nodes.disks.final_room(node, Watermark::Low) + expected_room(total_bytes);
            self.rack_limits = None;
            if bytes >= self.limits_bytes[node] {
                return false;
            }
            let clearances = self.measure_clearances(node);
            let usable = clearances.iter().filter(|it| may_displace(it.item_bytes, it.room_bytes));
            self.limits_bytes[node] = usable.map(|it| it.room_bytes).max().unwrap_or(0);
            self.clearances.insert(node, clearances);
        }
        let clearances = &self.clearances[&node];
        let count = clearances.partition_point(|it| may_displace(it.item_bytes, bytes));
        clearances[..count].last().is_some_and(|it| it.room_bytes > bytes)
    }

    /// Moves all replicas off `node` that fit elsewhere, the smallest first, and then takes them back.
    fn measure_clearances(&mut self, node: usize) -> Vec<Clearance> {
        let disks = &self.nodes.disks;
        let initial_bytes = disks.final_room(node, Watermark::Low);
        let mut clearances = vec![Clearance { item_bytes: 0, room_bytes: initial_bytes }];
        let mut total_bytes = 0;
        let mut moved = Vec::new();
        for item in self.movable_on(node).into_iter().rev().filter(|item| item.bytes > 0) {
            moved.extend(self.try_evict(item, node).map(|to| (item, to)));
            total_bytes += item.bytes;
            let room_bytes = disks.final_room(node, Watermark::Low).min(initial_bytes + expected_room(total_bytes));
            clearances.push(Clearance { item_bytes: item.bytes, room_bytes });
        }
        for (item, to) in moved {
            self.targets[item.pool].undo_eviction(item.shard, node, to);
        }
        clearances
    }

    /// Moves `item` off `node` if it fits elsewhere below the low watermark. Returns its destination.
    fn try_evict(&mut self, item: Item, node: usize) -> Option<usize> {
        let to = self.destination(item, node, Watermark::Low)?;
        self.targets[item.pool].evict(item.shard, node, to);
        Some(to)
    }

    /// Moves smaller replicas off `node` until `bytes` fit there. If that is impossible, it changes nothing.
    fn clear(&mut self, node: usize, bytes: i128) -> bool {
        let disks = &self.nodes.disks;
        let has_room = || disks.final_room(node, Watermark::Low) > bytes;
        let mut items = self.movable_on(node);
        if self.budget == 0 {
            // The clearances hold for this order, and only until a replica has moved.
            items.reverse();
            self.is_done = true;
        }
        self.budget = self.budget.saturating_sub(items.len() + 1);
        items.retain(|item| item.bytes > 0 && may_displace(item.bytes, bytes));
        let expected_bytes = expected_room(items.iter().map(|item| item.bytes).sum());
        if disks.final_room(node, Watermark::Low) + expected_bytes <= bytes {
            return false;
        }
        let mut moved = Vec::new();
        for item in items.into_iter().take_while(|_| !has_room()) {
            moved.extend(self.try_evict(item, node).map(|to| (item, to)));
        }
        let is_cleared = has_room();
        for (item, to) in moved.into_iter().filter(|_| !is_cleared) {
            self.targets[item.pool].undo_eviction(item.shard, node, to);
        }
        is_cleared
    }
}
