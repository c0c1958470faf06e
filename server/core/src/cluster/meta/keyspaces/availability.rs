//! Chooses the nodes of a new pool, and checks that the shards of a new keyspace can serve it.

use crate::cluster::meta::health::{Health, Reports};
use crate::cluster::meta::refusal::Refusal;
use crate::cluster::meta::replicas::{has_majority, shards_of};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, ReplicaInfo, ReplicaRole, ShardInfo};
use std::collections::BTreeMap;

/// The ability of a node or a replica to take writes, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Good,
    /// It works, but it is unfit, or its disk is above the high watermark.
    Impaired,
    /// It has only just run out of space, and may reclaim some.
    JustFull,
    /// It has just joined or has missed the roll call, and may only be slow.
    Late,
    Full,
    Down,
    Failed,
}

impl Fitness {
    fn works(self) -> bool {
        self <= Fitness::Impaired
    }

    /// Returns whether it works, or may do so within seconds.
    fn may_work(self) -> bool {
        self <= Fitness::Late
    }

    fn problem(self) -> Option<&'static str> {
        match self {
            Fitness::Good | Fitness::Impaired => None,
            Fitness::JustFull | Fitness::Full => Some("has a full disk (free space on it, or add a node)"),
            Fitness::Failed => Some("has a failed store or replica (`kvctl status` has the remedy)"),
            Fitness::Late | Fitness::Down => Some("is down (restart it)"),
        }
    }
}

/// The fitness of all nodes at one moment.
pub struct Availability<'a> {
    health: &'a Health,
    nodes: BTreeMap<NodeId, Fitness>,
}

impl<'a> Availability<'a> {
    pub fn new(map: &ClusterMap, health: &'a Health, reports: &Reports) -> Availability<'a> {
        let worst = |node: &NodeInfo| node.store_ids().map(|store| store_fitness(store, health, reports)).max();
        let present = map.nodes.iter().filter(|node| !node.state.is_absent());
        Availability { health, nodes: present.filter_map(|node| Some((node.id, worst(node)?))).collect() }
    }

    fn of_node(&self, node: NodeId) -> Fitness {
        self.nodes.get(&node).copied().unwrap_or(Fitness::Down)
    }

    fn of_replica(&self, map: &ClusterMap, shard: &ShardInfo, replica: &ReplicaInfo) -> Fitness {
        let is_intact = !map.is_lost(replica) && !self.health.is_damaged(shard, replica);
        if is_intact { self.of_node(replica.store.node) } else { Fitness::Failed }
    }

    /// Returns the `hosts` on which a new pool starts: the good ones, and as many of the next best as `replicas` needs.
    pub fn choose(&self, hosts: &[NodeInfo], replicas: u8) -> Vec<NodeInfo> {
        let good = hosts.iter().filter(|node| self.of_node(node.id) == Fitness::Good).count();
        let mut chosen = hosts.to_vec();
        chosen.sort_by_key(|node| self.of_node(node.id));
        chosen.truncate(good.max(replicas.into()));
        chosen.sort_by_key(|node| node.id);
        chosen
    }

    /// Checks that each shard of `pool` has the working replicas for the default quorums of a keyspace.
    pub fn check(&self, map: &ClusterMap, pool: u8, eventual: Option<EventualSetting>) -> Result<(), Refusal> {
        let is_sound = |node: &NodeInfo| self.of_node(node.id).works() && node.resets.is_empty();
        let suspects = Vec::from_iter(map.nodes.iter().filter(|node| !is_sound(node)).map(|node| node.id));
        let is_suspect =
            |it: &ReplicaInfo| !self.health.damaged.is_empty() || suspects.binary_search(&it.store.node).is_ok();
        let find_stopped = |counts: fn(Fitness) -> bool| {
            shards_of(map, pool).iter().find(|shard| {
                !has_quorum(map, shard, eventual, |it| !is_suspect(it) || counts(self.of_replica(map, shard, it)))
            })
        };
        let Some(waiting) = find_stopped(Fitness::works) else { return Ok(()) };
        Err(match find_stopped(Fitness::may_work) {
            Some(stopped) => Refusal::Invalid(self.explain(map, stopped)),
            None => Refusal::NotYet(self.explain(map, waiting)),
        })
    }

    fn explain(&self, map: &ClusterMap, shard: &ShardInfo) -> String {
        let describe = |replica: &ReplicaInfo| {
            let problem = self.of_replica(map, shard, replica).problem()?;
            Some(format!("{} {problem}", map.node(replica.store.node)?.label()))
        };
        let mut problems = Vec::from_iter(shard.replicas.iter().filter_map(describe));
        if problems.is_empty() {
            problems.push("some are not built yet (see `kvctl moves`)".to_owned());
        }
        let pool = shard.id.pool();
        let hosts = super::hosts(map).iter().filter(|node| self.of_node(node.id).works()).count();
        let alternative = match map.pool(pool).map(|pool| usize::from(pool.replicas)) {
            _ if hosts == 0 => String::new(),
            Some(replicas) if hosts < replicas => {
                format!("; or ask for another pool with --replicas {hosts}, and no larger quorum")
            }
            _ => format!("; or ask for another pool with a value of --shards other than {}", map.shard_count(pool)),
        };
        format!(
            "nothing was created, because shard {} of pool {pool} has too few working replicas for the keyspace's \
             quorums: {}{alternative}",
            shard.id,
            problems.join(", and ")
        )
    }
}

fn store_fitness(store: StoreId, health: &Health, reports: &Reports) -> Fitness {
    let node = &store.node;
    let report = reports.stores.get(&store).map(|record| &record.report);
    if health.silent.contains(node) {
        Fitness::Down
    } else if health.full.contains(node) {
        Fitness::Full
    } else if health.failed.contains(&store) || report.is_some_and(|report| report.reset_token.is_some()) {
        Fitness::Failed
    } else if health.down.contains(node) && health.is_complete {
        Fitness::Down
    } else if health.down.contains(node) || reports.roll_call.is_missing(store) || report.is_none() {
        Fitness::Late
    } else if report.and_then(|report| report.space).is_some_and(|space| space.is_full) {
        Fitness::JustFull
    } else if health.crowded.contains(node) || health.unfit.contains(node) {
        Fitness::Impaired
    } else {
        Fitness::Good
    }
}

/// Returns whether the replicas for which `works` holds can serve both reads and writes.
fn has_quorum(
    map: &ClusterMap,
    shard: &ShardInfo,
    eventual: Option<EventualSetting>,
    works: impl Fn(&ReplicaInfo) -> bool,
) -> bool {
    let Some((setting, pool)) = eventual.zip(map.eventual_pool(shard.id)) else {
        return has_majority(shard.previous(), &works) && has_majority(shard.wanted(), &works);
    };
    let write_quorum = setting.write_quorum.unwrap_or(pool.majority_of(shard));
    let needed = pool.read_quorum(setting, shard).max(write_quorum);
    // A leaver cannot stand in for the last owner that stays.
    let staying = || shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Staying);
    let lacks_staying = staying().next().is_some() && !staying().any(&works);
    !lacks_staying && shard.counted_owners().filter(|replica| works(replica)).count() >= needed.into()
}
