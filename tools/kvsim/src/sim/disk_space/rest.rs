//! The checks while the data and the running nodes are constant, so that every change is the cluster's own action.

use super::{MS, Phase, used_bytes};
use ringkv_admin::health::Cause;
use ringkv_core::meta::report_interval_ns;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ShardInfo, ShardState};
use std::collections::{BTreeMap, BTreeSet};

/// The time after the last change of the data within which the moves must end.
const MOVES_BOUND_NS: u64 = 180_000 * MS;
const POLL_NS: u64 = 250 * MS;
/// How often a shard may enter or leave one node. A replica that has left for lack of space may return once, and the
/// node that has taken it meanwhile may have given that shard to a new node before.
const CHANGES_MAX: u32 = 3;
/// A disk is filled if less than this share of its reserve is free. Transfers and compactions must leave a quarter.
const FILLED_DIVISOR: u64 = 8;

impl Phase {
    /// Waits until no replica has moved for `quiet_ns`, and every shard that has a placement accepts writes.
    pub(super) async fn rest(&self, quiet_ns: u64) -> Result<(), String> {
        let exec = &self.cluster.exec;
        let started_ns = exec.now_ns();
        let with_reserve = Vec::from_iter(self.machines_with(self.plan.reserve_bytes));
        let mut changes = BTreeMap::new();
        let mut map = self.cluster.map();
        let mut moved_ns = started_ns;
        loop {
            exec.sleep(POLL_NS).await;
            // Until each store has reported again, the planner cannot know what the last step has written.
            let knows_sizes = exec.now_ns() > started_ns + report_interval_ns(&map) + POLL_NS;
            for next in self.cluster.checker.maps() {
                if next.epoch > map.epoch {
                    if self.check_moves(&map, &next, knows_sizes, &mut changes)? {
                        moved_ns = exec.now_ns();
                    }
                    map = next;
                }
            }
            let with_space = Vec::from_iter(self.machines_with(self.plan.reserve_bytes / FILLED_DIVISOR));
            if let Some(n) = with_reserve.iter().find(|n| !with_space.contains(n)) {
                return Err(format!("the cluster has filled the disk of node{} by itself", n + 1));
            }
            let is_quiet = exec.now_ns() >= moved_ns + quiet_ns;
            let problem =
                if is_quiet { self.find_unfinished(&map, moved_ns).await } else { Some("the moves do not end".into()) };
            match problem {
                None => break,
                Some(problem) if exec.now_ns() > started_ns + MOVES_BOUND_NS + quiet_ns => return Err(problem),
                Some(_) => {}
            }
        }
        self.count_situations();
        Ok(())
    }

    /// Returns the machines that have at least `free_bytes`.
    fn machines_with(&self, free_bytes: u64) -> impl Iterator<Item = usize> {
        let nodes = &self.cluster.nodes;
        (0..nodes.len()).filter(move |&n| used_bytes(&nodes[n]) + free_bytes <= self.plan.disk_bytes[n])
    }

    /// Checks the difference between two consecutive maps, and adds it to `changes`. Returns whether a replica moved.
    fn check_moves(
        &self,
        old: &ClusterMap,
        new: &ClusterMap,
        knows_sizes: bool,
        changes: &mut BTreeMap<(ShardId, NodeId), u32>,
    ) -> Result<bool, String> {
        let before = listed_replicas(old);
        let after = listed_replicas(new);
        for &(shard, node) in before.symmetric_difference(&after) {
            let count = changes.entry((shard, node)).or_default();
            *count += 1;
            if *count > CHANGES_MAX {
                return Err(format!("{shard} moves back and forth at {node}"));
            }
        }
        for &(shard, node) in after.difference(&before).filter(|(shard, _)| *shard != ShardId::META) {
            if knows_sizes && self.is_overfilled(new, node) {
                return Err(format!("{shard} moves to {node}, which has no space for it"));
            }
        }
        Ok(before != after)
    }

    /// Returns whether the live data that `map` wants on `node` reaches into its reserve.
    fn is_overfilled(&self, map: &ClusterMap, node: NodeId) -> bool {
        let sizes = self.live_bytes();
        let hosted = map.shards.iter().filter(|shard| shard.wanted().any(|replica| replica.store.node == node));
        let bytes: u64 = hosted.filter_map(|shard| sizes.get(&shard.id)).sum();
        self.cluster.index_of(node).is_some_and(|n| bytes + self.plan.reserve_bytes > self.plan.disk_bytes[n])
    }

    /// Returns whether the status names a lack of space.
    async fn is_lack_of_space_named(&self, map: &ClusterMap) -> bool {
        let problems = self.admin.survey(map).await.health.problems;
        [Cause::DiskFull, Cause::NoSpace].iter().any(|cause| problems.contains_key(cause))
    }

    /// Describes a shard that still has to finish a move, to be repaired, or to accept a write after `since_ns`.
    async fn find_unfinished(&self, map: &ClusterMap, since_ns: u64) -> Option<String> {
        let placeable = self.placeable();
        let mut demanded = placeable.shards;
        // A shard that needs others to make room may wait for the operator, but only if the status asks for space.
        if !placeable.without_room.is_empty() && !self.is_lack_of_space_named(map).await {
            demanded.extend(placeable.without_room);
        }
        let running = self.cluster.nodes.iter().filter(|node| node.is_up()).count();
        let replicas = running.min(self.cluster.plan.replicas.into());
        let is_active = |node| map.node(node).is_some_and(|it| it.state == NodeState::Active);
        let is_down = |node| self.cluster.index_of(node).is_some_and(|n| !self.cluster.nodes[n].is_up());
        let find_problem = |shard: &ShardInfo| {
            let id = shard.id;
            // A move may wait for a node that is down.
            if shard.state != ShardState::Settled && !shard.stores().any(|store| is_down(store.node)) {
                Some(format!("the move of {id} does not end"))
            } else if !demanded.contains(&id) {
                None
            } else if shard.previous().filter(|replica| is_active(replica.store.node)).count() < replicas {
                Some(format!("{id} lacks a replica although a placement exists"))
            } else {
                let has_served = self.served_ns.borrow().get(&id).is_some_and(|&at_ns| at_ns >= since_ns);
                (!has_served).then(|| format!("{id} refuses writes at times although a placement exists"))
            }
        };
        map.shards.iter().find_map(find_problem)
    }

    /// Counts the situations in which the checks have demanded something that replica counts alone would not achieve.
    fn count_situations(&self) {
        let checker = &self.cluster.checker;
        let placeable = self.placeable();
        let maps = checker.maps();
        let was_too_small = |map: &ClusterMap| map.nodes.iter().any(|node| self.is_overfilled(map, node.id));
        let is_refusing = self.served_ns.borrow().len() < self.live_bytes().len();
        if placeable.is_complete && maps.iter().any(|map| was_too_small(map)) {
            checker.count("space_placements_needed");
        }
        if is_refusing && !placeable.shards.is_empty() {
            checker.count("space_tags_isolated");
        }
    }
}

fn listed_replicas(map: &ClusterMap) -> BTreeSet<(ShardId, NodeId)> {
    map.shards.iter().flat_map(|shard| shard.stores().map(|store| (shard.id, store.node))).collect()
}
