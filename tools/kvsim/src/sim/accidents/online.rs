//! Two nodes are destroyed, and the operator recovers their shards while the cluster serves.
//!
//! The scene first makes the worst case likely: the third replica of a shard misses writes and elections, and a split,
//! a move or a new pool is under way. Each shard has a [`Probe`], which judges it as an application would.

use super::probe::Probe;
use super::transactions::{Pair, await_unlocking};
use super::{MS, REPAIR_S, Scene, admin, is_healthy, settle};
use crate::world::cluster::{Cluster, KEYSPACE};
use futures_util::future::{join, join_all};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{AdminReply, Command};
use ringkv_wire::msg::recovery::{Fate, RecoveryReport};
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_KEYSPACE, NodeState, ReplicaRole, ShardState};
use std::cell::Cell;

/// The time after which a group has a leader if and only if it has a majority.
const ELECTION_BOUND_NS: u64 = 10_000 * MS;

/// A recovery that the cluster has applied.
struct Recovery {
    report: RecoveryReport,
    /// A map with the pools of the report.
    map: ClusterMap,
    /// The first round of the ledger that a survivor may have missed.
    first_round: usize,
}

impl Recovery {
    /// Returns the fate of the keys of `shard`, which may have split since, or may be the child of a later split.
    fn fate(&self, shard: ShardId) -> Fate {
        let range = self.map.hash_range(shard);
        let overlaps = |other: ShardId| {
            let other_range = self.map.hash_range(other);
            other.pool() == shard.pool() && other_range.start() <= range.end() && range.start() <= other_range.end()
        };
        let fates = self.report.shards.iter().filter(|it| overlaps(it.shard)).map(|it| it.fate);
        fates.max_by_key(|&fate| fate == Fate::Lost).unwrap_or(Fate::Intact)
    }

    /// Returns whether `shard` may lack what it has acknowledged in `round`.
    fn may_lose(&self, shard: ShardId, round: usize) -> bool {
        match self.fate(shard) {
            Fate::Lost => true,
            Fate::Intact if self.map.eventual_pool(shard).is_none() => false,
            _ => round >= self.first_round,
        }
    }
}

impl Scene {
    pub(super) async fn online_recovery(&self) -> Result<usize, String> {
        let cluster = &self.cluster;
        let probes = self.start_probes().await?;
        // Every replica must have the earlier writes.
        settle(cluster, is_healthy).await?;
        let first_round = self.ledger.rounds();
        let lost = self.destroy_two_nodes(&probes).await?;
        if has_lost_meta_group(cluster, &lost).await {
            cluster.checker.count("accident_recoveries");
            let survives = |&n: &usize| cluster.nodes[n].id().is_some_and(|id| !lost.contains(&id));
            let survivors = Vec::from_iter(self.members.iter().copied().filter(survives));
            return self.recover_offline(&survivors, first_round).await;
        }

        let has_recovered = Cell::new(false);
        let operator = async {
            let report = self.recover_online(&lost).await;
            has_recovered.set(true);
            self.interrupt_restarts(report.as_ref().map_err(String::clone)?).await;
            report
        };
        let (report, _) = join(operator, join_all(probes.iter().map(|probe| probe.write_until(&has_recovered)))).await;
        let recovery = Recovery { report: report?, map: ClusterMap::clone(&cluster.map()), first_round };

        let fate_of = |probe: &Probe| recovery.fate(probe.shard(&recovery.map));
        let results = join_all(probes.iter().map(|probe| probe.check(fate_of(probe)))).await;
        results.into_iter().collect::<Result<(), _>>()?;
        await_unlocking(cluster).await?;
        self.expect_eviction(&lost, &recovery.report).await?;

        let missing = self.ledger.lost_in(cluster).await?;
        if let Some(write) = missing.iter().find(|write| !recovery.may_lose(write.shard, write.round)) {
            return Err(format!("{write:?} is lost, although the report is {:?}", recovery.report));
        }
        let may_tear = |pair: &Pair| pair.shards.iter().any(|&shard| recovery.may_lose(shard, pair.round));
        self.ledger.pairs.check(cluster, may_tear).await?;
        // The client from before the loss must find every shard again.
        self.ledger.write_all().await.map(|()| missing.len())
    }

    /// Turns the change log on, perhaps adds a pool that tolerates no loss, and starts a probe on each shard.
    async fn start_probes(&self) -> Result<Vec<Probe>, String> {
        let mut keyspaces = vec![DEFAULT_KEYSPACE];
        if self.rng.ratio(1, 2) {
            self.create("cache", Some(self.rng.between(1, 2) as u8), Some(4)).await?;
            keyspaces.push("cache");
        }
        let mut probes = Vec::new();
        for name in keyspaces {
            let watch = Command::WatchKeyspace { name: name.to_owned(), retention_ms: Some(3_600_000) };
            admin(&self.cluster).call(watch).await?;
            probes.extend(Probe::on_each_shard(&self.cluster, &self.ledger.client, name).await?);
        }
        Ok(probes)
    }

    /// Returns the IDs of the destroyed nodes. All others run afterwards.
    async fn destroy_two_nodes(&self, probes: &[Probe]) -> Result<[NodeId; 2], String> {
        let cluster = &self.cluster;
        let map = cluster.map();
        let pool = map.keyspace_by_id(KEYSPACE).ok_or("the default keyspace is gone")?.pool;
        let shards = Vec::from_iter(map.serving_shards().filter(|shard| shard.id.pool() == pool));
        let target = *self.rng.pick(&shards);
        let mut nodes = Vec::from_iter(target.stores().filter_map(|store| cluster.index_of(store.node)));
        nodes.sort_by_cached_key(|_| self.rng.next_u64());
        let victims = &nodes[..2];
        let survivor = nodes[2];

        let is_lagging = self.rng.ratio(2, 3);
        if is_lagging {
            self.kill(&[survivor]);
            // Each restart takes the shard to a term that the survivor never sees.
            for &victim in &victims[..self.rng.below(3) as usize] {
                self.kill(&[victim]);
                self.start_each(&[victim]).await;
                self.pause(2_000, 3_000).await;
            }
        }
        join(self.ledger.write_some(3_000), join_all(probes.iter().map(|probe| probe.write_and_follow(3_000)))).await;
        self.start_change(target.id, cluster.nodes[survivor].id().ok_or("the survivor has no ID")?);
        self.pause(0, *self.rng.pick(&[30, 100, 300, 1_000])).await;
        self.ledger.prepare_parts().await;
        self.kill(victims);
        cluster.start(survivor);
        Ok([0, 1].map(|at| cluster.nodes[victims[at]].id().unwrap_or_default()))
    }

    /// Sends a command whose work the loss will interrupt, or none.
    fn start_change(&self, target: ShardId, survivor: NodeId) {
        let command = match self.rng.below(6) {
            0 | 1 => Command::Split(target),
            2 => Command::Drain(survivor),
            3 => Command::AlterKeyspace { name: DEFAULT_KEYSPACE.to_owned(), replicas: 4, whole_pool: true },
            4 => Command::CreateKeyspace {
                name: "later".to_owned(),
                routing: Routing::Whole,
                replicas: Some(3),
                shards: Some(2),
                watch_ms: None,
                eventual: None,
            },
            _ => return,
        };
        let admin = admin(&self.cluster);
        // The command may be refused, and a single attempt cannot outlive the recovery.
        self.cluster.exec.spawn(self.cluster.exec.new_group(), async move { drop(admin.ask(command).await) });
    }

    /// Acts as `kvctl recover online --accept-loss`, and repeats that as an operator would after a refusal.
    async fn recover_online(&self, lost: &[NodeId]) -> Result<RecoveryReport, String> {
        let cluster = &self.cluster;
        let admin = admin(cluster);
        self.pause(0, *self.rng.pick(&[100, 6_000, 20_000])).await;
        if let Some(shard) = cluster.map().shards.iter().find(|it| it.replicas[0].role == ReplicaRole::Survivor) {
            return Err(format!("Recovery: {} is recovered without a command", shard.id));
        }
        if self.rng.ratio(1, 4) {
            let evict = Command::Evict { node: lost[0], force: true, keep_tokens: false };
            // While the survivor is still starting, three of the five voters are down, and the refusal is right.
            match admin.call(evict.clone()).await {
                Err(reason) if reason.contains("start the nodes that are down") => {
                    self.pause(5_000, 5_000).await;
                    admin.call(evict).await?;
                }
                result => result?,
            }
        }
        let deadline_ns = cluster.exec.now_ns() + REPAIR_S * 1_000 * MS;
        let mut obstacle = None;
        while cluster.exec.now_ns() < deadline_ns {
            match admin.ask(Command::PlanRecovery { lost: lost.to_vec() }).await {
                Some(AdminReply::Recovery(report)) => {
                    let before = cluster.map();
                    match admin.call(Command::Recover { lost: lost.to_vec(), digest: report.digest() }).await {
                        Ok(()) => return Ok(count_cases(cluster, &before, report)),
                        Err(reason) => obstacle = Some(AdminReply::Refused(reason)),
                    }
                }
                reply => obstacle = reply.or(obstacle),
            }
            self.pause(100, 500).await;
        }
        Err(format!("Recovery: the command never succeeds: {obstacle:?}"))
    }

    /// Crashes a node whose replica is restarting, in half of the runs.
    async fn interrupt_restarts(&self, report: &RecoveryReport) {
        if report.shards.is_empty() || self.rng.ratio(1, 2) {
            return;
        }
        let nodes = Vec::from_iter(self.cluster.index_of(self.rng.pick(&report.shards).store.node));
        self.pause(0, 40).await;
        self.kill(&nodes);
        self.start_each(&nodes).await;
    }

    /// Checks that the cluster becomes healthy without the `lost` nodes, and that it refuses one that returns.
    async fn expect_eviction(&self, lost: &[NodeId], report: &RecoveryReport) -> Result<(), String> {
        let cluster = &self.cluster;
        let map = cluster.map();
        for node in map.nodes.iter().filter(|node| !lost.contains(&node.id)) {
            admin(cluster).call(Command::Activate(node.id)).await?;
        }
        let restore = Command::AlterKeyspace { name: DEFAULT_KEYSPACE.to_owned(), replicas: 3, whole_pool: true };
        admin(cluster).call(restore).await?;
        let returning = cluster.index_of(lost[1]).ok_or("a lost node has no machine")?;
        cluster.start(returning);
        self.pause(5_000, 5_000).await;
        if cluster.nodes[returning].is_up() && !cluster.knows_its_removal(returning) {
            return Err(format!("Recovery: the lost node {} has returned; the report is {report:?}", lost[1]));
        }
        cluster.kill(returning, false);
        settle(cluster, |health| is_healthy(health) && lost.iter().all(|&id| cluster.map().is_removed(id))).await?;
        Ok(())
    }
}

/// Returns whether the nodes that were just `lost` have taken the majority of the meta group, which a drain or a dead
/// node had begun to shrink before. Only an offline recovery can then help.
async fn has_lost_meta_group(cluster: &Cluster, lost: &[NodeId]) -> bool {
    let map = cluster.map();
    let Some(meta) = map.shard(ShardId::META) else { return false };
    let staying_nodes = map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
    let has_lost_two = meta.stores().filter(|store| lost.contains(&store.node)).count() == 2;
    let is_at_risk = staying_nodes < 5 && meta.wanted().count() < 5 && has_lost_two;
    if !is_at_risk {
        return false;
    }
    cluster.exec.sleep(ELECTION_BOUND_NS).await;
    let mut replicas = cluster.views().into_iter().flat_map(|view| view.shards);
    !replicas.any(|replica| replica.shard == ShardId::META && replica.leader.is_some())
}

/// Counts what the recovery of `report` has met in the map from `before`.
fn count_cases(cluster: &Cluster, before: &ClusterMap, report: RecoveryReport) -> RecoveryReport {
    for recovery in &report.shards {
        cluster.checker.count(if recovery.fate == Fate::Lost { "shards_restarted_empty" } else { "shards_salvaged" });
        match before.shard(recovery.shard).map(|shard| shard.state) {
            Some(ShardState::Forming) => cluster.checker.count("shards_recovered_in_split"),
            Some(ShardState::Moving | ShardState::New) => cluster.checker.count("shards_recovered_in_move"),
            _ => {}
        }
    }
    report
}
