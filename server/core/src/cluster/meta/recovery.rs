//! The recovery of single shards while the cluster serves. See `docs/design/accidents.md`.
//!
//! Only an operator's command starts it. The map shows which shards *may* have lost their majority. The controller asks
//! their surviving stores for descriptions, and the [planner](crate::recovery::online) decides from those. One epoch
//! evicts the lost nodes and holds the whole decision, so a new meta leader has nothing to finish.
//!
//! # Invariants
//!
//! - The map that restarts a shard also evicts the lost nodes, so that they cannot return and form a second majority.
//! - The plan uses only replicas that can run, as described after the lost nodes fell silent.
//! - The meta group is never restarted, nor is a shard that still has a leader.
//! - A restarted shard continues at a new first index.

use super::health::{Health, Reports};
use super::refusal::{Refusal, refuse};
use super::replicas::can_heal;
use super::tokens::eviction::{self, Risks, Sender};
use crate::recovery::online::{self, Outage};
use ringkv_wire::ids::{NodeId, ShardId, StoreId};
use ringkv_wire::msg::recovery::{Description, RecoveryReport, Replica};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeState, ReplicaInfo, ShardInfo, ShardState};
use std::collections::BTreeSet;

/// The cluster without the nodes that an operator has declared lost.
pub(super) struct Loss<'a> {
    pub nodes: &'a [NodeId],
    pub health: &'a Health,
    pub reports: &'a Reports,
}

impl Loss<'_> {
    /// Evicts the lost nodes in `map`, whose epoch is the one being built, and recovers the shards that need it. After
    /// a refusal, the caller must discard `map`.
    pub fn recover(&self, map: &mut ClusterMap, sender: Sender) -> Result<RecoveryReport, Refusal> {
        self.evict(map, sender)?;
        let (_, wall_ms) = sender;
        let outage = self.outage(map, wall_ms)?;
        assert!(self.nodes.iter().all(|&node| map.is_expelled(node)), "a lost node must be unable to return");
        assert!(!outage.shards.contains(&ShardId::META), "the meta group cannot restart itself");
        let silent_nodes = Vec::from_iter(self.health.silent.iter().copied().filter(|&node| !map.is_expelled(node)));
        let mut unavailable = Vec::from_iter(Loss { nodes: &silent_nodes, ..*self }.suspects(map));
        unavailable.retain(|&id| !outage.shards.contains(&id) && map.shard(id).is_some_and(ShardInfo::is_serving));
        let old_first_index = map.first_index;
        let shards = online::plan(map, &outage).or_else(refuse)?;
        assert!(shards.is_empty() || map.first_index > old_first_index, "a restarted log needs a new first index");
        debug_assert!(shards.iter().all(|it| !map.is_expelled(it.store.node)), "a shard must restart on a member");
        self.check_leaders(map, &outage)?;
        if map.first_index != old_first_index {
            check_founders(map)?;
        }
        let stores = self.reports.stores.keys().copied();
        let corrupt_stores = stores.filter(|&store| self.awaits_reset(store) && !map.is_expelled(store.node)).collect();
        Ok(RecoveryReport { epoch: map.epoch - 1, shards, unavailable, silent_nodes, corrupt_stores })
    }

    /// Returns the stores whose descriptions [`Loss::recover`] needs.
    pub fn stores_to_ask(&self, map: &ClusterMap) -> BTreeSet<StoreId> {
        let shards = self.suspects(map).into_iter().filter_map(|id| map.shard(id));
        let strong = shards.filter(|shard| map.eventual_pool(shard.id).is_none());
        strong.flat_map(|shard| self.survivors(map, shard)).map(|replica| replica.store).collect()
    }

    fn evict(&self, map: &mut ClusterMap, sender: Sender) -> Result<(), Refusal> {
        // A new meta leader cannot yet tell a lost node from one whose first report is on its way.
        if !self.health.is_complete {
            return Err(Refusal::NotYet("the meta leader is waiting for the first report of a store".into()));
        }
        for &id in self.nodes {
            if map.is_expelled(id) {
                continue;
            }
            let Some(node) = map.node(id).map(NodeInfo::label) else {
                return refuse(format!("node {id} does not exist; `kvctl node list` shows the nodes"));
            };
            if !self.health.silent.contains(&id) {
                return Err(Refusal::NotYet(format!(
                    "{node} still reports, so it is not lost; stop it for good first"
                )));
            }
            eviction::evict(map, id, (Risks::DataLoss, false), sender, self.health)?;
        }
        Ok(())
    }

    /// Returns the replicas of `shard` that still have their data, and that can run.
    fn survivors<'s>(&'s self, map: &'s ClusterMap, shard: &'s ShardInfo) -> impl Iterator<Item = &'s ReplicaInfo> {
        shard.replicas.iter().filter(|replica| self.survives(map, shard, replica))
    }

    fn survives(&self, map: &ClusterMap, shard: &ShardInfo, replica: &ReplicaInfo) -> bool {
        let node = replica.store.node;
        // A damaged eventual replica can be salvaged, whereas a Raft replica that has diverged never runs again.
        let has_diverged = self.health.is_damaged(shard, replica) && map.eventual_pool(shard.id).is_none();
        let is_on_lost_node = self.nodes.contains(&node) || map.is_expelled(node);
        !(is_on_lost_node || map.is_lost(replica) || self.awaits_reset(replica.store) || has_diverged)
    }

    fn awaits_reset(&self, store: StoreId) -> bool {
        self.reports.stores.get(&store).is_some_and(|it| it.report.reset_token.is_some())
    }

    /// Returns the shards that may be unable to repair themselves.
    ///
    /// A Raft configuration has the previous replicas, the wanted ones, or both. A shard with a surviving majority of
    /// each can therefore elect a leader, even if some of those replicas are down or still empty.
    fn suspects(&self, map: &ClusterMap) -> BTreeSet<ShardId> {
        let mut suspects = BTreeSet::new();
        for shard in map.shards.iter().filter(|shard| shard.id != ShardId::META) {
            let survives = |replica: &ReplicaInfo| self.survives(map, shard, replica);
            let is_safe = can_heal(map, shard, survives);
            // A forming child gets its data from its parent, so it needs more than its own majority.
            let has_suspect_parent = map.parent_of(shard.id).is_some_and(|parent| suspects.contains(&parent));
            if !is_safe || (shard.state == ShardState::Forming && has_suspect_parent) {
                suspects.insert(shard.id);
            }
        }
        suspects
    }

    fn outage(&self, map: &ClusterMap, wall_ms: u64) -> Result<Outage, Refusal> {
        let shards = self.suspects(map);
        let asked_from_ns = self.reports.silent_from_ns(map.nodes.iter().filter(|node| map.is_expelled(node.id)));
        let mut replicas = Vec::new();
        for shard in shards.iter().filter_map(|&id| map.shard(id)) {
            // A forming child without data inherits the tables of its parent on the same store.
            let parent = map.parent_of(shard.id).filter(|parent| !shards.contains(parent)).and_then(|id| map.shard(id));
            for shard in parent.filter(|_| shard.state == ShardState::Forming).into_iter().chain([shard]) {
                for replica in self.survivors(map, shard) {
                    replicas.extend(self.describe(map, shard, replica, asked_from_ns)?);
                }
            }
        }
        let is_host = |node: &&NodeInfo| {
            node.state == NodeState::Active && node.weight > 0 && !self.health.down.contains(&node.id)
        };
        let stores = map.nodes.iter().filter(is_host).flat_map(NodeInfo::store_ids);
        let hosts = stores.filter(|store| !self.health.failed.contains(store));
        let hosts = hosts.map(|store| (store, map.shards_on(store).count())).collect();
        let outage = Outage { shards, replicas, hosts, time_us: wall_ms.saturating_mul(1_000) };
        debug_assert!(outage.replicas.iter().all(|it| !it.is_stopped), "a stopped replica cannot restart its shard");
        if outage.hosts.is_empty() && !outage.shards.is_empty() {
            return refuse("no active node is up that can host data; start or add one first");
        }
        Ok(outage)
    }

    /// Returns the state of a surviving `replica`, unless it can neither vote nor provide data.
    fn describe(
        &self,
        map: &ClusterMap,
        shard: &ShardInfo,
        replica: &ReplicaInfo,
        asked_from_ns: u64,
    ) -> Result<Option<Replica>, Refusal> {
        let ReplicaInfo { store, id, .. } = *replica;
        let node = map.node(store.node).map(NodeInfo::label).unwrap_or_default();
        let shard_id = shard.id;
        if self.health.silent.contains(&store.node) {
            return refuse(format!(
                "{node} is down, and has a replica of shard {shard_id}, which may be its best one; start that node, or \
                 name it as lost too"
            ));
        }
        let empty = Replica { shard: shard_id, store, id, ..Replica::default() };
        if map.eventual_pool(shard_id).is_some() {
            return Ok(Some(empty));
        }
        // An earlier description may lack entries that the lost nodes have committed since, or a newer configuration.
        let is_current = |it: &&Description| it.ticket.issued_ns >= asked_from_ns && it.epoch >= shard.revision;
        let Some(description) = self.reports.descriptions.get(&store).filter(is_current) else {
            return Err(Refusal::NotYet(format!(
                "store {store} on {node} has not described its replica of shard {shard_id} yet; if this lasts, see \
                 `kvctl status`, and repair that node or name it as lost too"
            )));
        };
        // A replica that its store has yet to create is empty, and will vote.
        let found = description.replicas.iter().find(|it| (it.shard, it.store, it.id) == (shard_id, store, id));
        Ok(Some(found.cloned().unwrap_or(empty)).filter(|found| !found.is_stopped))
    }

    /// Refuses to change a shard that has a leader. That leader may still commit, or else steps down soon.
    fn check_leaders(&self, map: &ClusterMap, outage: &Outage) -> Result<(), Refusal> {
        for Replica { shard, store, .. } in &outage.replicas {
            let is_changed = map.shard(*shard).is_none_or(|shard| shard.revision == map.epoch);
            if is_changed && self.reports.descriptions.get(store).is_some_and(|it| it.leading.contains(shard)) {
                return Err(Refusal::NotYet(format!("shard {shard} still has a leader, which store {store} reaches")));
            }
        }
        Ok(())
    }
}

/// Refuses to raise the first index while a shard is new, because its founders could then start different logs.
fn check_founders(map: &ClusterMap) -> Result<(), Refusal> {
    let is_strong = |shard: &&ShardInfo| shard.id != ShardId::META && map.eventual_pool(shard.id).is_none();
    match map.shards.iter().filter(is_strong).find(|shard| shard.state == ShardState::New) {
        Some(ShardInfo { id, .. }) => Err(Refusal::NotYet(format!(
            "shard {id} is still being created; if this lasts, start the nodes that are down, or drop its keyspaces"
        ))),
        None => Ok(()),
    }
}
