//! Lists the moves that lead from a pool's replicas to its target.

use super::stores::{Placed, Stores, Totals};
use super::target::{Members, ShardTarget, Target};
use super::{Move, Obstacle, Reason, Replica};
use crate::space::Watermark;
use ringkv_wire::ids::StoreId;
use smallvec::SmallVec;
use std::borrow::Cow;

/// The position of a move in the plan. The lowest rank comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    is_data_pool: bool,
    /// The least urgent reason among the shard's moves so far, so that sorting keeps those moves in order.
    reason: Reason,
    live_replicas: usize,
}

/// Returns the moves of a pool. `store_totals` counts the replicas of all pools, and is updated for these moves.
pub fn list(target: &Target, store_totals: &mut Totals, obstacles: &mut Vec<Obstacle>) -> Vec<(Rank, Move)> {
    let mut stores = Stores::new(target, store_totals);
    let mut moves = Vec::new();
    let mut no_quorum = Vec::new();
    let mut no_spare = Vec::new();
    let mut no_space = Vec::new();
    let mut placed = Vec::with_capacity(target.shards.len());
    let mut by_room = Vec::from_iter((0..target.nodes.list.len()).filter(|&node| target.nodes.open[node]));
    by_room.sort_by_key(|&node| target.nodes.disks.room(node, Watermark::Low));
    for (at, entry) in target.shards.iter().enumerate() {
        let shard = entry.input.id;
        let live_replicas = entry.live_replicas;
        let mut rank = Rank { is_data_pool: !target.pool.meta, reason: Reason::Cancel, live_replicas };
        if let from @ Some(_) = target.nodes.failed_destination(entry.input) {
            moves.push((rank, Move { shard, from, to: None, reason: Reason::Cancel, bytes: 0 }));
        }
        if entry.is_deferred || defers_removals(target, entry) {
            continue;
        }
        if is_in_place(target, at) {
            let rank = Rank { reason: Reason::Balance, ..rank };
            let is_live = live_replicas == entry.replicas.len();
            placed.extend(is_live.then(|| Placed { shard: entry.input, rank, replicas: Cow::from(&*entry.replicas) }));
            continue;
        }
        let mut diff = Diff::new(target, entry);
        let mut has_quorum = entry.movable;
        while let (true, Some(step)) = (has_quorum, diff.next_step()) {
            has_quorum = diff.keeps_quorum(&step);
            if has_quorum {
                let (from, to) = diff.take(&step, &mut stores);
                let bytes = if to.is_some() { entry.input.bytes } else { 0 };
                rank.reason = rank.reason.max(step.reason);
                moves.push((rank, Move { shard, from, to, reason: step.reason, bytes }));
            }
        }
        if !has_quorum {
            no_quorum.push(shard);
        } else if !diff.leaving.is_empty() || diff.size() < usize::from(target.pool.replicas) {
            if lacks_space(target, at, &by_room) { no_space.push(shard) } else { no_spare.push(shard) }
        }
        if has_quorum && diff.leaving.is_empty() && diff.staying.iter().all(|replica| target.nodes.is_live(replica)) {
            let rank = Rank { reason: Reason::Balance, ..rank };
            placed.push(Placed { shard: entry.input, rank, replicas: diff.staying.to_vec().into() });
        }
    }
    moves.extend(stores.balance(&mut placed));
    let pool = target.pool.id;
    obstacles.extend((!no_quorum.is_empty()).then_some(Obstacle::NoQuorum { pool, shards: no_quorum }));
    obstacles.extend((!no_spare.is_empty()).then_some(Obstacle::NoSpareNode { pool, shards: no_spare }));
    obstacles.extend((!no_space.is_empty()).then_some(Obstacle::NoSpace { pool, shards: no_space }));
    moves
}

/// Returns whether the budget leaves the surplus replicas of a healthy shard to a later plan.
fn defers_removals(target: &Target, entry: &ShardTarget) -> bool {
    let surplus = entry.replicas.len().saturating_sub(target.pool.replicas.into());
    let is_healthy = entry.live_replicas == entry.replicas.len() && entry.evicted.is_empty();
    surplus > 0 && is_healthy && !target.nodes.budget.admits_removals(surplus)
}

/// Returns whether `shard` has all its replicas, and keeps them.
fn is_in_place(target: &Target, shard: usize) -> bool {
    let entry = &target.shards[shard];
    let counts = [entry.replicas.len(), entry.intact.len(), entry.members.len()];
    entry.movable && target.dropped[shard] == 0 && counts == [usize::from(target.pool.replicas); 3]
}

/// Returns whether disk space keeps an open node from hosting `shard`. `by_room` lists those nodes, the fullest first.
fn lacks_space(target: &Target, shard: usize, by_room: &[usize]) -> bool {
    let entry = &target.shards[shard];
    let fullest = by_room.iter().take(entry.members.len() + entry.intact.len() + 1);
    let mut candidates = fullest.chain(&entry.evicted).chain(entry.intact.iter().map(|(node, _)| node));
    candidates.any(|&node| {
        target.nodes.open[node] && !target.fits(shard, node, Watermark::Low) && !entry.members.contains(&node)
    })
}

/// The remaining difference between a shard's replicas and its target.
struct Diff<'a> {
    target: &'a Target<'a>,
    staying: SmallVec<Replica, 5>,
    leaving: SmallVec<Replica, 5>,
    /// The nodes that still have to receive a replica.
    joining: Members,
    /// The nodes that the shard leaves for their disk space.
    evicted: &'a [usize],
}

/// A move before its store is chosen.
struct Step {
    reason: Reason,
    /// An index in `Diff::leaving`.
    from: Option<usize>,
    /// A node in `Diff::joining`.
    to: Option<usize>,
}

impl<'a> Diff<'a> {
    fn new(target: &'a Target<'a>, entry: &'a ShardTarget) -> Diff<'a> {
        let mut joining = entry.members.clone();
        let (staying, leaving) = entry.replicas.iter().copied().partition(|replica| {
            let host = target.nodes.host(replica).filter(|&node| entry.store_on(node) == Some(replica.store.store));
            joining.iter().position(|&node| Some(node) == host).map(|at| joining.remove(at)).is_some()
        });
        Diff { target, staying, leaving, joining, evicted: &entry.evicted }
    }

    fn size(&self) -> usize {
        self.staying.len() + self.leaving.len()
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.staying.iter().chain(&self.leaving)
    }

    fn rack(&self, replica: &Replica) -> Option<usize> {
        self.target.nodes.index(replica.store.node).map(|node| self.target.racks.of(node))
    }

    fn on_node(&self, node: usize) -> usize {
        self.replicas().filter(|replica| replica.store.node == self.target.nodes.list[node].id).count()
    }

    fn reason_to_leave(&self, replica: &Replica) -> Reason {
        let Some(node) = self.target.nodes.host(replica) else { return Reason::Lost };
        let in_rack = self.replicas().filter(|other| self.rack(other) == self.rack(replica)).count();
        if !self.target.nodes.eligible[node] {
            Reason::Drain
        } else if self.evicted.contains(&node) {
            Reason::Space
        } else if in_rack > self.target.racks.max_per_rack() || self.on_node(node) > 1 {
            Reason::Rack
        } else {
            Reason::Balance
        }
    }

    /// Returns the most urgent step that is possible.
    fn next_step(&self) -> Option<Step> {
        let nodes = self.target.nodes;
        let wanted = usize::from(self.target.pool.replicas);
        if self.size() > wanted {
            // Removing the replicas that cannot vote first keeps the majority alive. A closed node may not vote either.
            let is_sound = |replica| nodes.host(replica).is_some_and(|node| !nodes.list[node].closed);
            let order =
                |&(_, replica): &(usize, _)| (nodes.is_live(replica), is_sound(replica), self.reason_to_leave(replica));
            let (from, replica) = self.leaving.iter().enumerate().min_by_key(order)?;
            return Some(Step {
                reason: self.reason_to_leave(replica).min(Reason::Surplus),
                from: Some(from),
                to: None,
            });
        }
        let sources = (0..self.leaving.len()).map(Some).chain((self.size() < wanted).then_some(None));
        let steps = sources.flat_map(|from| self.joining.iter().map(move |&to| (from, to))).filter_map(|(from, to)| {
            let old = from.map(|from| &self.leaving[from]);
            let same_node = old.is_some_and(|old| old.store.node == nodes.list[to].id);
            let same_rack = old.and_then(|old| self.rack(old)) == Some(self.target.racks.of(to));
            // Pairing a replica with a successor in its own rack keeps the rack rule between the steps.
            let in_rack = self.replicas().filter(|other| self.rack(other) == Some(self.target.racks.of(to))).count();
            let reason = old.map_or(Reason::Missing, |old| self.reason_to_leave(old));
            let order = (reason, !same_node, !same_rack, in_rack);
            (self.on_node(to) == usize::from(same_node)).then_some((order, Step { reason, from, to: Some(to) }))
        });
        steps.min_by_key(|(order, _)| *order).map(|(_, step)| step)
    }

    fn keeps_quorum(&self, step: &Step) -> bool {
        let is_live = |replica: &Replica| self.target.nodes.is_live(replica);
        let added = usize::from(step.to.is_some());
        let removed_live = usize::from(step.from.is_some_and(|from| is_live(&self.leaving[from])));
        let live = self.replicas().filter(|replica| is_live(replica)).count() + added - removed_live;
        live >= self.target.pool.quorum(self.size() + added - usize::from(step.from.is_some()))
    }

    /// Carries out `step`, and returns its source store and its destination store.
    fn take(&mut self, step: &Step, stores: &mut Stores) -> (Option<StoreId>, Option<StoreId>) {
        let from = step.from.map(|from| self.leaving.remove(from));
        if let Some(from) = &from {
            stores.totals.count(self.target.nodes, from, -1);
        }
        self.joining.retain(|node| Some(*node) != step.to);
        let to = step.to.and_then(|node| stores.assign(node, &self.staying));
        self.staying.extend(to.map(|store| Replica { store, lost: false }));
        debug_assert!(
            step.to.is_none_or(|node| self.on_node(node) == 1),
            "a node must get only one replica of a shard"
        );
        debug_assert!(
            self.target.nodes.has_quorum(self.target.pool, &Vec::from_iter(self.replicas().copied())),
            "a move must leave a live quorum"
        );
        (from.map(|from| from.store), to)
    }
}
