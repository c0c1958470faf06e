//! The target placement of one pool: the nodes that should host each shard.
//!
//! [`Target::new`] makes only the changes that are required, and chooses greedily. The `balance` module improves the
//! choices afterwards.

use super::budget::{STEPS_PER_MOVE, Urgency};
use super::held::Held;
use super::nodes::Nodes;
use super::{Pool, Replica, Shard};
use crate::space::Watermark;
use ringkv_wire::ring::placement::{Racks, fullness};
use smallvec::SmallVec;
use std::borrow::Cow;

/// The indexes of the nodes that host one shard.
pub type Members = SmallVec<usize, 5>;

/// The [`fullness`] of a node, which initial placement also uses.
pub type Level = u64;

pub struct ShardTarget<'a> {
    pub input: &'a Shard,
    /// A copy of the size in `input`, which saves the searches a cache miss.
    bytes: u64,
    /// The replicas after the move in progress.
    pub replicas: Cow<'a, [Replica]>,
    /// (node, store number) of each replica that may stay. Such a node can be a member without copying data.
    pub intact: SmallVec<(usize, u16), 3>,
    pub members: Members,
    /// The nodes that the shard leaves for their disk space.
    pub evicted: SmallVec<usize, 2>,
    /// Whether the shard has the live quorum that a change of its replicas needs, and is not deferred.
    pub movable: bool,
    /// Whether the budget leaves the shard's required changes to a later plan.
    pub is_deferred: bool,
    /// The number of `replicas` that can vote now.
    pub live_replicas: usize,
}

impl ShardTarget<'_> {
    /// Returns the store of `node` that already has the shard's data.
    pub fn store_on(&self, node: usize) -> Option<u16> {
        self.intact.iter().find(|(host, _)| *host == node).map(|&(_, store)| store)
    }
}

pub struct Target<'a> {
    pub nodes: &'a Nodes<'a>,
    pub pool: &'a Pool,
    pub racks: Racks,
    /// The shards, in ring order. The other fields refer to them by index.
    pub shards: Vec<ShardTarget<'a>>,
    /// The shards of each node.
    pub held: Vec<Held>,
    /// For each shard, the number of intact replicas that are no members.
    pub dropped: Vec<u32>,
    /// The size of the smallest shard.
    pub smallest_bytes: i128,
    levels: Vec<Level>,
    /// The number of shards of each node.
    pub load: Vec<usize>,
    /// The open nodes with any disk space to spare, the emptiest first.
    pub by_level: Vec<(Level, usize)>,
}

impl<'a> Target<'a> {
    /// Keeps the replicas that may stay, drops those beyond the replica count or the rack limit, and fills the gaps.
    pub fn new(nodes: &'a Nodes<'a>, pool: &'a Pool) -> Target<'a> {
        let count = nodes.list.len();
        let racks = nodes.list.iter().zip(&nodes.eligible).map(|(node, &eligible)| (node.rack.as_str(), eligible));
        let mut target = Target {
            nodes,
            pool,
            racks: Racks::new(racks, usize::from(pool.replicas)),
            shards: Vec::with_capacity(pool.shards.len()),
            held: vec![Held::default(); count],
            dropped: vec![0; pool.shards.len()],
            smallest_bytes: pool.shards.iter().map(|shard| shard.bytes).min().unwrap_or(0).into(),
            levels: Vec::new(),
            load: vec![0; count],
            by_level: Vec::new(),
        };
        let mut shards: Vec<&Shard> = pool.shards.iter().collect();
        shards.sort_by_key(|shard| (shard.start, shard.id));
        shards.into_iter().for_each(|shard| target.push(shard));
        // Sorting the nodes only now saves an update of the order for each replica.
        target.levels = (0..count).map(|node| fullness(target.load[node], nodes.list[node].total_weight())).collect();
        target.by_level = (0..count)
            .filter(|&node| nodes.open[node] && (pool.meta || nodes.disks.room(node, Watermark::High) > 0))
            .map(|node| (target.level(node), node))
            .collect();
        target.by_level.sort_unstable();
        let irregular = Vec::from_iter((0..target.shards.len()).filter(|&shard| target.needs_change(shard)));
        irregular.iter().for_each(|&shard| target.change_or_defer(shard, Target::trim));
        for &shard in &irregular {
            target.change_or_defer(shard, |target, shard| target.fill(shard, Watermark::Low));
        }
        irregular.iter().for_each(|&shard| target.count_unreplaced(shard));
        target
    }

    fn needs_change(&self, shard: usize) -> bool {
        let ShardTarget { members, movable, .. } = &self.shards[shard];
        let obeys_racks = (1..members.len()).all(|at| self.racks.has_vacancy(&members[..at], None, members[at]));
        *movable && (members.len() != usize::from(self.pool.replicas) || !obeys_racks)
    }

    fn urgency(&self, shard: usize) -> Option<Urgency> {
        let entry = &self.shards[shard];
        let is_crowded = |&node: &usize| !self.has_room(node, 0, Watermark::High);
        let lost = entry.replicas.iter().filter(|replica| self.nodes.host(replica).is_none()).count();
        // The controller unlists a lost eventual replica, and a diverged one, before it plans the replacement.
        let missing = usize::from(self.pool.replicas).saturating_sub(entry.replicas.len());
        match lost + missing {
            0 => entry.members.iter().any(is_crowded).then_some(Urgency::Crowded),
            1 => Some(Urgency::OneLost),
            _ => Some(Urgency::SeveralLost),
        }
    }

    /// Applies `change` to `shard` if the budget allows it. A shard that has begun to change is always completed.
    fn change_or_defer(&mut self, shard: usize, change: impl Fn(&mut Self, usize)) {
        if self.shards[shard].is_deferred {
            return;
        }
        if self.dropped[shard] > 0 {
            return change(self, shard);
        }
        let urgency = self.urgency(shard);
        if !self.nodes.budget.admits_shard(urgency) {
            self.shards[shard].is_deferred = true;
            self.shards[shard].movable = false;
            return;
        }
        let members = self.shards[shard].members.len();
        change(self, shard);
        if self.shards[shard].members.len() != members {
            self.nodes.budget.count_shard(urgency);
        }
    }

    /// Counts the space of the dropped replicas of a shard that lacks members. They stay until they have successors.
    fn count_unreplaced(&self, shard: usize) {
        let entry = &self.shards[shard];
        if entry.members.len() < usize::from(self.pool.replicas) {
            let dropped = entry.intact.iter().filter(|(node, _)| !entry.members.contains(node));
            dropped.for_each(|&(node, _)| self.nodes.disks.remove(node, -self.bytes(shard)));
        }
    }

    /// Returns the space that a replica of `shard` takes. The meta group may use the reserve, so it does not count.
    pub fn bytes(&self, shard: usize) -> i128 {
        if self.pool.meta { 0 } else { self.shards[shard].bytes.into() }
    }

    /// Returns whether `node` stays below `limit` if it receives a copy of `bytes`.
    pub fn has_room(&self, node: usize, bytes: i128, limit: Watermark) -> bool {
        self.pool.meta || self.nodes.disks.room(node, limit) > bytes
    }

    /// Returns whether the disk space of `node` lets it become a member of `shard`.
    pub fn fits(&self, shard: usize, node: usize, limit: Watermark) -> bool {
        let entry = &self.shards[shard];
        let has_room = match entry.store_on(node) {
            Some(_) => self.has_room(node, 0, Watermark::High),
            None => self.has_room(node, self.bytes(shard), limit),
        };
        has_room && !entry.evicted.contains(&node)
    }

    /// Returns whether `node` may become a member of `shard` only to improve the balance.
    pub fn may_balance_to(&self, shard: usize, node: usize) -> bool {
        let was_crowded = self.nodes.list[node].disk.is_some_and(|disk| disk.was_crowded);
        self.pool.meta || (!was_crowded && self.fits(shard, node, Watermark::Low))
    }

    /// Returns the size from which on `node` takes no copy that only improves the balance.
    pub fn room_for_balance(&self, node: usize) -> i128 {
        match self.nodes.list[node].disk {
            _ if self.pool.meta => i128::MAX,
            Some(disk) if disk.was_crowded => 0,
            _ => self.nodes.disks.room(node, Watermark::Low),
        }
    }

    /// Returns the level of `node`. The node with the lowest level deserves the next replica.
    pub fn level(&self, node: usize) -> Level {
        self.levels[node]
    }

    /// Returns the level of `node` without one of its replicas. A move to any lower level improves the balance.
    pub fn level_after_removal(&self, node: usize) -> Option<Level> {
        Some(fullness(self.load[node].checked_sub(1)?, self.nodes.list[node].total_weight()))
    }

    /// Returns the number of shards that stay on a store.
    pub fn store_load(&self, node: usize, store: u16) -> usize {
        self.held[node].on(Some(store)).len()
    }

    /// Returns the first open node clockwise from `shard` that is at `level` and satisfies `accept`.
    pub fn next_on_ring(&self, shard: usize, level: Level, accept: impl Fn(usize) -> bool) -> Option<usize> {
        // A walk that finds nothing would visit every virtual node, and a single candidate needs no walk.
        let start = self.by_level.partition_point(|&(other, _)| other < level);
        let at_level = self.by_level[start..].iter().take_while(|&&(other, _)| other == level);
        let mut candidates = at_level.inspect(|_| self.nodes.budget.spend(1)).filter(|(_, node)| accept(*node));
        let &(_, first) = candidates.next()?;
        if candidates.next().is_none() {
            return Some(first);
        }
        let is_candidate = |node| {
            self.nodes.budget.spend(1);
            self.level(node) == level && self.nodes.open[node] && accept(node)
        };
        self.nodes.ring().first_successor(self.shards[shard].input.start, is_candidate)
    }

    pub fn add(&mut self, shard: usize, node: usize) {
        self.shards[shard].members.push(node);
        let store = self.shards[shard].store_on(node);
        self.held[node].insert(store, shard);
        self.dropped[shard] -= u32::from(store.is_some());
        self.set_load(node, self.load[node] + 1);
        self.count_bytes(shard, node, self.bytes(shard));
    }

    pub fn remove(&mut self, shard: usize, node: usize) {
        self.shards[shard].members.retain(|member| *member != node);
        let store = self.shards[shard].store_on(node);
        self.held[node].remove(store, shard);
        self.dropped[shard] += u32::from(store.is_some());
        self.set_load(node, self.load[node] - 1);
        self.count_bytes(shard, node, -self.bytes(shard));
    }

    /// Moves `shard` for the disk space of `from`. The balancing will not move it back.
    pub fn evict(&mut self, shard: usize, from: usize, to: usize) {
        self.remove(shard, from);
        self.add(shard, to);
        self.shards[shard].evicted.push(from);
    }

    fn count_bytes(&self, shard: usize, node: usize, change: i128) {
        match self.shards[shard].store_on(node) {
            Some(_) => self.nodes.disks.remove(node, -change),
            None => self.nodes.disks.add(node, change),
        }
    }

    fn set_load(&mut self, node: usize, load: usize) {
        let position = self.by_level.binary_search(&(self.level(node), node));
        self.load[node] = load;
        self.levels[node] = fullness(load, self.nodes.list[node].total_weight());
        if let Ok(position) = position {
            self.by_level.remove(position);
            let key = (self.level(node), node);
            self.by_level.insert(self.by_level.partition_point(|&other| other < key), key);
        }
    }

    fn push(&mut self, input: &'a Shard) {
        let nodes = self.nodes;
        let shard = self.shards.len();
        let replicas = nodes.expected_replicas(input);
        let mut live_replicas = 0;
        let mut intact = SmallVec::<(usize, u16), 3>::new();
        for replica in replicas.iter() {
            let Some(node) = nodes.host(replica) else { continue };
            live_replicas += usize::from(nodes.list[node].is_up());
            if nodes.eligible[node] {
                intact.push((node, replica.store.store));
            }
        }
        intact.sort_unstable();
        intact.dedup_by_key(|(node, _)| *node);
        let can_finish_move = input.moving.is_none() || nodes.has_quorum(self.pool, &input.replicas);
        let movable = can_finish_move && live_replicas >= self.pool.quorum(replicas.len());
        let mut members = Members::new();
        for &(node, store) in &intact {
            members.push(node);
            self.held[node].insert(Some(store), shard);
            self.load[node] += 1;
        }
        let evicted = SmallVec::new();
        self.shards.push(ShardTarget {
            input,
            bytes: input.bytes,
            replicas,
            intact,
            members,
            evicted,
            movable,
            is_deferred: false,
            live_replicas,
        });
    }

    /// Drops members until the shard obeys the rack limit and the replica count. A member that is down goes first, then
    /// a closed one, one that lacks disk space, and the member on the fullest store.
    fn trim(&mut self, shard: usize) {
        loop {
            let entry = &self.shards[shard];
            let in_rack = |node| entry.members.iter().filter(|&&m| self.racks.of(m) == self.racks.of(node)).count();
            let crowded = |node| in_rack(node) > self.racks.max_per_rack();
            let surplus = entry.members.len() > usize::from(self.pool.replicas);
            let urgency = |&node: &usize| {
                let info = self.nodes.list[node];
                let on_store = entry.store_on(node).map_or(0, |store| self.store_load(node, store));
                let store_level = fullness(on_store * usize::from(info.stores), info.total_weight());
                let lacks_space = !self.has_room(node, 0, Watermark::High);
                (crowded(node), info.down, info.closed, lacks_space, store_level, self.level(node))
            };
            let candidates = entry.members.iter().copied().filter(|&node| surplus || crowded(node));
            let Some(node) = candidates.max_by_key(urgency) else { return };
            self.remove(shard, node);
            // Removals are chosen for the whole pool, because choosing them in parts leaves an imbalance that only
            // copies can correct. `fill` must complete a replacement whatever it costs, so that is paid in advance.
            self.nodes.budget.spend(if surplus { 0 } else { 3 * STEPS_PER_MOVE });
        }
    }

    /// Returns whether `shard` would have too few copies. A draining replica still counts as a copy.
    fn lacks_copies(&self, shard: usize) -> bool {
        let entry = &self.shards[shard];
        let copies = entry.replicas.iter().filter_map(|replica| self.nodes.host(replica)).count();
        let new_copies = entry.members.iter().filter(|&&node| entry.store_on(node).is_none()).count();
        copies + new_copies < usize::from(self.pool.replicas)
    }

    /// Adds the emptiest allowed nodes until the shard has its replica count or no node is left.
    ///
    /// Only a shard that lacks copies may break the rack rule, or use a `limit` above the low watermark.
    pub fn fill(&mut self, shard: usize, limit: Watermark) {
        while self.shards[shard].members.len() < usize::from(self.pool.replicas) {
            let entry = &self.shards[shard];
            let lacks_copies = self.lacks_copies(shard);
            let limit = if lacks_copies { limit } else { Watermark::Low };
            let is_new = |node| entry.store_on(node).is_none();
            let found =
                self.emptiest(shard, limit, |node| self.racks.has_vacancy(&entry.members, None, node), |_| true);
            let Some(node) = found.or_else(|| lacks_copies.then(|| self.emptiest(shard, limit, |_| true, is_new))?)
            else {
                return;
            };
            self.add(shard, node);
            self.nodes.budget.spend(STEPS_PER_MOVE);
        }
    }

    /// Returns the node with the lowest level that is no member of `shard`, stays below `limit` with it, and satisfies
    /// both conditions. `is_in_allowed_rack` must depend only on the node's rack.
    pub fn emptiest(
        &self,
        shard: usize,
        limit: Watermark,
        is_in_allowed_rack: impl Fn(usize) -> bool,
        accept: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let Nodes { disks, budget, open, .. } = self.nodes;
        let entry = &self.shards[shard];
        let accept = |node| {
            is_in_allowed_rack(node) && !entry.members.contains(&node) && accept(node) && self.fits(shard, node, limit)
        };
        let needs_no_room = self.pool.meta || (self.dropped[shard] > 0 && entry.intact.iter().any(|it| accept(it.0)));
        if !needs_no_room && !disks.may_fit(self.bytes(shard), limit, &is_in_allowed_rack) {
            return None;
        }
        let position = self.by_level.iter().position(|&(_, node)| accept(node));
        budget.spend(2 * position.unwrap_or(self.by_level.len()));
        if position.is_none() {
            disks.update_bounds(limit, &self.racks, open);
        }
        self.next_on_ring(shard, self.by_level[position?].0, accept)
    }
}
