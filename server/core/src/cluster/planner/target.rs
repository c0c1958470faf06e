//! The target placement of one pool: the nodes that should host each shard.
//!
//! [`Target::new`] makes only the changes that are required, and chooses greedily. The `balance` module improves the
//! choices afterwards.

use super::nodes::Nodes;
use super::{Pool, Replica, Shard};
use crate::space::Watermark;
use ringkv_wire::ring::placement::{Racks, fullness};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// The indexes of the nodes that host one shard.
pub type Members = SmallVec<[usize; 5]>;

/// The [`fullness`] of a node, which initial placement also uses.
pub type Level = u64;

pub struct ShardTarget<'a> {
    pub input: &'a Shard,
    /// The replicas after the move in progress.
    pub replicas: Vec<Replica>,
    /// (node, store number) of each replica that may stay. Such a node can be a member without copying data.
    pub intact: SmallVec<[(usize, u16); 5]>,
    pub members: Members,
    /// The nodes that the shard leaves for their disk space.
    pub evicted: Members,
    /// Whether the shard has the live quorum that a change of its replicas needs.
    pub movable: bool,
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
    /// The shards of each node, by store. New replicas are under `None`, because their stores are chosen last.
    pub held: Vec<BTreeMap<Option<u16>, BTreeSet<usize>>>,
    /// The number of shards of each node.
    pub load: Vec<usize>,
    /// The open nodes with any disk space to spare, the emptiest first.
    pub by_level: BTreeSet<(Level, usize)>,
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
            held: vec![BTreeMap::new(); count],
            load: vec![0; count],
            by_level: BTreeSet::new(),
        };
        let mut shards: Vec<&Shard> = pool.shards.iter().collect();
        shards.sort_by_key(|shard| (shard.start, shard.id));
        shards.into_iter().for_each(|shard| target.push(shard));
        // Sorting the nodes only now saves an update of the order for each replica.
        target.by_level = (0..count)
            .filter(|&node| nodes.open[node] && (pool.meta || nodes.disks.room(node, Watermark::High) > 0))
            .map(|node| (target.level(node), node))
            .collect();
        let movable: Vec<usize> = (0..target.shards.len()).filter(|&shard| target.shards[shard].movable).collect();
        movable.iter().for_each(|&shard| target.trim(shard));
        movable.iter().for_each(|&shard| target.fill(shard, Watermark::Low));
        movable.iter().for_each(|&shard| target.count_unreplaced(shard));
        target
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
        if self.pool.meta { 0 } else { self.shards[shard].input.bytes.into() }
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

    /// Returns the level of `node`. The node with the lowest level deserves the next replica.
    pub fn level(&self, node: usize) -> Level {
        fullness(self.load[node], self.nodes.list[node].total_weight())
    }

    /// Returns the level of `node` without one of its replicas. A move to any lower level improves the balance.
    pub fn level_after_removal(&self, node: usize) -> Option<Level> {
        Some(fullness(self.load[node].checked_sub(1)?, self.nodes.list[node].total_weight()))
    }

    /// Returns the number of shards that stay on a store.
    pub fn store_load(&self, node: usize, store: u16) -> usize {
        self.held[node].get(&Some(store)).map_or(0, BTreeSet::len)
    }

    /// Returns the first open node clockwise from `shard` that is at `level` and satisfies `accept`.
    pub fn next_on_ring(&self, shard: usize, level: Level, accept: impl Fn(usize) -> bool) -> Option<usize> {
        // A walk that finds nothing would visit every virtual node, and a single candidate needs no walk.
        let mut candidates = self.by_level.range((level, 0)..=(level, usize::MAX)).filter(|(_, node)| accept(*node));
        let &(_, first) = candidates.next()?;
        if candidates.next().is_none() {
            return Some(first);
        }
        let is_candidate = |node| self.nodes.open[node] && self.level(node) == level && accept(node);
        self.nodes.ring.first_successor(self.shards[shard].input.start, is_candidate)
    }

    pub fn add(&mut self, shard: usize, node: usize) {
        self.shards[shard].members.push(node);
        self.held[node].entry(self.shards[shard].store_on(node)).or_default().insert(shard);
        self.set_load(node, self.load[node] + 1);
        self.count_bytes(shard, node, self.bytes(shard));
    }

    pub fn remove(&mut self, shard: usize, node: usize) {
        self.shards[shard].members.retain(|member| *member != node);
        self.held[node].entry(self.shards[shard].store_on(node)).or_default().remove(&shard);
        self.set_load(node, self.load[node] - 1);
        self.count_bytes(shard, node, -self.bytes(shard));
    }

    /// Moves `shard` for the disk space of `from`. The balancing will not move it back.
    pub fn evict(&mut self, shard: usize, from: usize, to: usize) {
        self.remove(shard, from);
        self.add(shard, to);
        self.shards[shard].evicted.push(from);
    }

    pub fn undo_eviction(&mut self, shard: usize, from: usize, to: usize) {
        self.remove(shard, to);
        self.add(shard, from);
        self.shards[shard].evicted.retain(|node| *node != from);
    }

    fn count_bytes(&self, shard: usize, node: usize, change: i128) {
        match self.shards[shard].store_on(node) {
            Some(_) => self.nodes.disks.remove(node, -change),
            None => self.nodes.disks.add(node, change),
        }
    }

    fn set_load(&mut self, node: usize, load: usize) {
        let is_open = self.by_level.remove(&(self.level(node), node));
        self.load[node] = load;
        if is_open {
            self.by_level.insert((self.level(node), node));
        }
    }

    fn push(&mut self, input: &'a Shard) {
        let nodes = self.nodes;
        let shard = self.shards.len();
        let replicas = nodes.expected_replicas(input);
        let movable = nodes.has_quorum(self.pool, &input.replicas) && nodes.has_quorum(self.pool, &replicas);
        let hosts = replicas.iter().filter_map(|replica| Some((nodes.host(replica)?, replica.store.store)));
        let mut intact: SmallVec<[(usize, u16); 5]> = hosts.filter(|&(node, _)| nodes.eligible[node]).collect();
        intact.sort_unstable();
        intact.dedup_by_key(|(node, _)| *node);
        let (members, evicted) = Default::default();
        self.shards.push(ShardTarget { input, replicas, intact: intact.clone(), members, evicted, movable });
        for (node, _) in intact {
            // An intact replica counts as removed as long as it is no member.
            nodes.disks.remove(node, self.bytes(shard));
            self.add(shard, node);
        }
    }

    /// Drops members until the shard obeys the rack limit and the replica count. A member that is down goes first, then
    /// one that lacks disk space, and then the member on the fullest store.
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
                (crowded(node), info.down, lacks_space, store_level, self.level(node))
            };
            let candidates = entry.members.iter().copied().filter(|&node| surplus || crowded(node));
            let Some(node) = candidates.max_by_key(urgency) else { return };
            self.remove(shard, node);
        }
    }

    /// Returns whether `shard` would have too few copies. A draining replica still counts as a copy.
    fn lacks_copies(&self, shard: usize) -> bool {
        let entry = &self.shards[shard];
        let stays = |node: &usize| !entry.evicted.contains(node);
        let copies = entry.replicas.iter().filter_map(|replica| self.nodes.host(replica)).filter(stays).count();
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
            let in_any_rack = |node| !entry.members.contains(&node) && entry.store_on(node).is_none();
            let found = self.emptiest(shard, limit, |node| self.racks.allows(&entry.members, None, node));
            let Some(node) = found.or_else(|| lacks_copies.then(|| self.emptiest(shard, limit, in_any_rack))?) else {
                return;
            };
            self.add(shard, node);
        }
    }

    /// Returns the node with the lowest level that satisfies `accept`, and stays below `limit` with `shard`.
    pub fn emptiest(&self, shard: usize, limit: Watermark, accept: impl Fn(usize) -> bool) -> Option<usize> {
        let accept = |node| accept(node) && self.fits(shard, node, limit);
        let &(level, _) = self.by_level.iter().find(|(_, node)| accept(*node))?;
        self.next_on_ring(shard, level, accept)
    }
}
