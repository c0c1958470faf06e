//! The last phase of a run: an operator copies disks, puts old ones back, or recovers from a lost majority.
//!
//! Some of these accidents lose writes whatever the product does, so the checker's single history ends before them.
//! This phase judges the cluster from outside instead, by its status, its replicas' digests and a [`Ledger`].

mod ledger;
mod online;
mod probe;
mod transactions;

pub use ledger::Ledger;

use self::ledger::Write;
use self::transactions::Pair;
use super::{MS, Simulation};
use crate::plan::Feature;
use crate::world::admin::AdminClient;
use crate::world::cluster::Cluster;
use crate::world::rng::{SimRng, Stream};
use ringkv_admin::health::{Cause, Health, Verdict};
use ringkv_shard::data_dir::{DIVERGED_SUFFIX, store_dir};
use ringkv_storage::disk::remove_dir_all;
use ringkv_wire::msg::admin::Command;
use ringkv_wire::msg::recovery::Fate;
use ringkv_wire::ring::hash::Routing;
use ringkv_wire::ring::topology::{ReplicaInfo, ShardInfo, ShardState};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The time that the cluster has for each repair, in seconds.
const REPAIR_S: u64 = 90;

/// An operator's action on the disks of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accident {
    /// Copies of one or all disks start on other machines.
    Copies,
    /// Copies of all disks, or of all but one, form a cluster behind a partition, which then heals.
    PartitionedCopies,
    /// A node restarts from an older copy, while the others run or restart.
    Rollback,
    /// The same, but at most a node that has missed the later writes is running. The others return afterwards.
    UnwitnessedRollback,
    /// Some nodes are lost, and the others go through an offline recovery.
    Recovery,
    /// Copies from different moments are made a separate cluster.
    Fork,
    /// Two of five or more nodes are lost, and their shards are recovered while the cluster serves.
    OnlineRecovery,
}

impl Accident {
    /// Each accident that suits any cluster, with its counter.
    pub const ALL: [(Accident, &str); 6] = [
        (Accident::Copies, "accident_copies"),
        (Accident::PartitionedCopies, "accident_partitioned_copies"),
        (Accident::Rollback, "accident_rollbacks"),
        (Accident::UnwitnessedRollback, "accident_unwitnessed_rollbacks"),
        (Accident::Recovery, "accident_recoveries"),
        (Accident::Fork, "accident_forks"),
    ];

    /// Lets the accident happen to a settled cluster. Returns the number of acknowledged writes that it has cost.
    ///
    /// # Errors
    /// Describes the first guarantee that the cluster has broken.
    pub async fn run(self, cluster: Rc<Cluster>, rng: SimRng) -> Result<usize, String> {
        let scene = Scene::start(cluster, rng).await?;
        let result = match self {
            Accident::Copies | Accident::PartitionedCopies => scene.copies(self != Accident::Copies).await,
            Accident::Rollback => scene.rollback().await,
            Accident::UnwitnessedRollback => scene.unwitnessed_rollback().await,
            Accident::Recovery => scene.recovery().await,
            Accident::Fork => scene.fork().await,
            Accident::OnlineRecovery => scene.online_recovery().await,
        };
        scene.members.iter().for_each(|&n| scene.staging.kill(n, false));
        result.map_err(|problem| format!("{self:?}: {problem}"))
    }
}

impl Simulation {
    /// Runs one accident.
    pub(super) fn check_accident(&self) -> bool {
        let cluster = self.cluster.clone();
        let map = self.cluster.map();
        let finished = Rc::new(Cell::new(false));
        let rng = SimRng::new(cluster.plan.seed, Stream::Plan, 64);
        let done = finished.clone();
        // A shard with fewer than 3 replicas has no majority without the copied node, and needs a recovery.
        let first = if map.shards.iter().all(|shard| map.tolerates_loss(shard)) { 0 } else { 4 };
        let online = (Accident::OnlineRecovery, "accident_online_recoveries");
        let (accident, counter) =
            if cluster.plan.has(Feature::LostNodes) { online } else { *rng.pick(&Accident::ALL[first..]) };
        cluster.checker.count(counter);
        (0..cluster.plan.workload.clients).for_each(|n| self.clients.kill(n));
        self.cluster.exec.spawn(self.harness_group, async move {
            match accident.run(cluster.clone(), rng).await {
                Ok(lost) => (0..lost).for_each(|_| cluster.checker.count("accident_losses_reported")),
                Err(problem) => cluster.checker.report_violation(problem),
            }
            done.set(true);
        });
        let deadline_ns = self.cluster.exec.now_ns() + 10 * REPAIR_S * 1_000 * MS;
        self.expect_by(deadline_ns, 0, || (!finished.get()).then(|| format!("{accident:?} timed out")))
    }
}

/// A healthy cluster that the checker no longer follows.
pub struct Scene {
    cluster: Rc<Cluster>,
    staging: Rc<Cluster>,
    rng: SimRng,
    /// The machines of the running members, in random order.
    members: Vec<usize>,
    /// The writes of the phase.
    pub ledger: Ledger,
}

fn admin(cluster: &Cluster) -> AdminClient {
    AdminClient::new(cluster.tool_host(cluster.net.add_machine(), cluster.exec.new_group()), cluster.seeds())
}

/// Waits until the status is `expected`, no replica moves, and all replicas of each shard are equal.
///
/// # Errors
/// Describes the problem that remains after 90 s.
pub async fn settle(cluster: &Cluster, expected: impl Fn(&Health) -> bool) -> Result<Health, String> {
    let admin = admin(cluster);
    let deadline_ns = cluster.exec.now_ns() + REPAIR_S * 1_000 * MS;
    loop {
        cluster.exec.sleep(1_000 * MS).await;
        let map = cluster.map();
        let mut health = admin.survey(&map).await.health;
        // The clocks stay as the earlier faults have left them.
        health.problems.retain(|cause, _| !matches!(cause, Cause::ClockJump | Cause::ClockSkew));
        let problem = match map.shards.iter().find(|shard| shard.state != ShardState::Settled) {
            _ if !expected(&health) => Some(format!("the status is: {}", health.summary().unwrap_or("healthy".into()))),
            Some(shard) => Some(format!("{} does not settle", shard.id)),
            None => find_difference(cluster).await,
        };
        match problem {
            None => return Ok(health),
            Some(problem) if cluster.exec.now_ns() >= deadline_ns => return Err(problem),
            Some(_) => {}
        }
    }
}

fn is_healthy(health: &Health) -> bool {
    health.verdict() == Verdict::Healthy
}

async fn find_difference(cluster: &Cluster) -> Option<String> {
    let map = cluster.map();
    let mut first = BTreeMap::new();
    let mut digests = Vec::new();
    let mut differs = |shard, hash| *first.entry(shard).or_insert(hash) != hash;
    for view in cluster.views() {
        if view.map != map {
            return Some(format!("{} has another map, of epoch {}", view.id, view.map.epoch));
        }
        if view.eventual.hints > 0 {
            return Some(format!("{} has not delivered its hints", view.id));
        }
        if let Some(replica) = view.eventual.replicas.iter().find(|it| differs(it.shard, (0, it.root))) {
            return Some(format!("the objects of {} differ", replica.shard));
        }
        digests.extend(view.shards.iter().map(|it| (it.shard, cluster.digest(view.id, it.shard))));
    }
    for (shard, digest) in digests {
        let digest = if let Some((_, digest)) = digest { digest.await.ok() } else { None };
        if digest.is_none_or(|digest| differs(shard, (digest.index, digest.tree))) {
            return Some(format!("the replicas of {shard} differ"));
        }
    }
    None
}

impl Scene {
    /// Restarts the members of the settled `cluster` without the checker, and makes some writes.
    ///
    /// # Errors
    /// Fails if the cluster does not become healthy again.
    pub async fn start(cluster: Rc<Cluster>, rng: SimRng) -> Result<Scene, String> {
        let mut members = Vec::from_iter(cluster.map().nodes.iter().filter_map(|node| cluster.index_of(node.id)));
        members.retain(|&n| cluster.nodes[n].is_up());
        members.sort_by_cached_key(|_| rng.next_u64());
        cluster.end_observation();
        members.iter().for_each(|&n| cluster.start(n));
        settle(&cluster, is_healthy).await?;
        let staging = cluster.staging(rng.ratio(1, 2));
        // Even a client that has the seeds of the copies must stay with the originals.
        let ledger = Ledger::new(&cluster, [cluster.seeds(), staging.seeds()].concat());
        ledger.write_all().await?;
        // An acknowledged transaction needs further entries. No accident may cost those of the first round.
        ledger.pairs.check(&cluster, |_| false).await?;
        Ok(Scene { cluster, staging, rng, members, ledger })
    }

    async fn pause(&self, low_ms: u64, high_ms: u64) {
        self.cluster.exec.sleep(self.rng.between(low_ms, high_ms) * MS).await;
    }

    fn kill(&self, nodes: &[usize]) {
        tracing::info!(target: "kvsim", "accident: killing the machines {nodes:?}");
        nodes.iter().for_each(|&n| self.cluster.kill(n, self.rng.ratio(1, 2)));
    }

    async fn start_each(&self, nodes: &[usize]) {
        for &n in nodes {
            self.cluster.start(n);
            self.pause(0, 500).await;
        }
    }

    async fn create(&self, name: &str, replicas: Option<u8>, shards: Option<u32>) -> Result<(), String> {
        let name = name.into();
        let routing = Routing::Whole;
        let command = Command::CreateKeyspace { name, routing, replicas, shards, watch_ms: None, eventual: None };
        admin(&self.cluster).call(command).await
    }

    /// Waits until lost writes are the only problem, and ends their report. Returns the status from before.
    async fn remove_kept_files(&self) -> Result<Health, String> {
        let cluster = &self.cluster;
        let health = settle(cluster, |health| health.problems.keys().all(|cause| *cause == Cause::LostWrites)).await?;
        for (node, store) in cluster.nodes.iter().flat_map(|node| (0..node.store_count()).map(move |it| (node, it))) {
            let folder = store_dir(store, 0) + DIVERGED_SUFFIX;
            remove_dir_all(&node.disk(), &folder).await.map_err(|error| error.to_string())?;
        }
        Ok(health)
    }

    async fn expect_no_loss(&self, cluster: &Rc<Cluster>) -> Result<usize, String> {
        settle(cluster, is_healthy).await?;
        self.ledger.pairs.check(cluster, |_| false).await?;
        self.ledger.lost_in(cluster).await?.first().map_or(Ok(0), |write| Err(format!("{write:?} is lost")))
    }

    async fn copies(&self, is_partitioned: bool) -> Result<usize, String> {
        let cluster = &self.cluster;
        let staging = &self.staging;
        let before = self.cluster.map();
        // A cluster of copies keeps dialing the original of a node that it lacks.
        let fewest = if is_partitioned { self.members.len() - 1 } else { 1 };
        let copied = &self.members[..if self.rng.ratio(1, 2) { self.members.len() } else { fewest }];
        let set_cut = |is_cut| cluster.set_cut_from(staging.nodes.iter().map(|node| node.machine), is_cut);
        set_cut(is_partitioned);
        self.ledger.prepare_parts().await;
        copied.iter().for_each(|&n| staging.restore(n, cluster.image(n)));
        let gap_ms = *self.rng.pick(&[0, 300, 4_000]);
        for &n in copied {
            staging.start(n);
            self.pause(0, gap_ms).await;
        }
        for second in 0..if is_partitioned { 16 } else { 8 } {
            set_cut(is_partitioned && second < 8);
            self.ledger.refresh_map().await;
            self.ledger.write_all().await?;
            self.pause(1_000, 1_000).await;
            copied.iter().filter(|&&n| staging.is_exiting(n)).for_each(|&n| staging.kill(n, false));
            // The links of a restarted original are new, and gossip may suggest the copies' addresses.
            if second == 11 {
                cluster.kill(self.members[0], false);
                cluster.start(self.members[0]);
            }
        }
        let has_replicas = |n: usize| cluster.nodes[n].id().is_some_and(|id| before.replica_count(id) > 0);
        if let Some(n) = copied.iter().find(|&&n| !is_partitioned && has_replicas(n) && staging.nodes[n].is_up()) {
            return Err(format!("the copy of machine {n} is not refused"));
        }
        let after = cluster.map();
        let is_unchanged =
            before.nodes.iter().zip(&after.nodes).all(|(a, b)| (&a.address, &a.resets) == (&b.address, &b.resets));
        if !is_unchanged || self.members.iter().any(|&n| cluster.is_exiting(n)) {
            return Err("a copy has displaced an original".into());
        }
        copied.iter().for_each(|&n| staging.kill(n, false));
        self.expect_no_loss(cluster).await
    }

    async fn rollback(&self) -> Result<usize, String> {
        let n = self.members[0];
        let others = &self.members[1..];
        // A store that has the only replica of a shard is not reset, and reports that shard.
        let has_cache = self.rng.ratio(1, 3);
        if has_cache {
            self.create("cache", Some(1), Some(4)).await?;
            settle(&self.cluster, is_healthy).await?;
        }
        self.ledger.prepare_parts().await;
        let image = self.cluster.image(n);
        if self.rng.ratio(1, 2) {
            self.create("later", Some(3), Some(2)).await?;
        }
        self.ledger.write_all().await?;
        self.pause(1_000, 2_000).await;
        self.ledger.prepare_parts().await;
        // Only the saved positions can show the rollback then, because each shard gets a new leader.
        self.kill(if self.rng.ratio(1, 2) { &self.members } else { &self.members[..1] });
        self.cluster.restore(n, image);
        self.start_each(&[others, &[n]].concat()).await;
        self.ledger.write_all().await?;
        if has_cache {
            self.remove_kept_files().await?;
        }
        self.expect_no_loss(&self.cluster).await
    }

    async fn unwitnessed_rollback(&self) -> Result<usize, String> {
        let cluster = &self.cluster;
        let (pair, witnesses) = self.members.split_at(2);
        self.kill(&pair[1..]);
        self.ledger.prepare_parts().await;
        let image = cluster.image(pair[0]);
        let imaged_epoch = cluster.map().epoch;
        let first_round = self.ledger.rounds();
        if self.rng.ratio(1, 2) {
            self.create("undone", None, None).await?;
        }
        self.ledger.write_all().await?;
        self.pause(1_000, 1_500).await;
        self.ledger.prepare_parts().await;
        let is_older = |replica: &ReplicaInfo| replica.id.0 <= imaged_epoch;
        let has_moved = |shard: &ShardInfo| shard.replicas.iter().any(is_older) && !shard.replicas.iter().all(is_older);
        let undoes_move = cluster.map().shards.iter().any(has_moved);
        self.kill(&self.members);
        cluster.restore(pair[0], image);
        self.start_each(if self.rng.ratio(1, 4) { &pair[..1] } else { pair }).await;
        self.ledger.write_some(5_000).await;
        self.pause(1_000, 1_500).await;
        self.kill(&pair[..self.rng.below(3) as usize]);
        self.start_each(&[witnesses, &pair[1..]].concat()).await;
        self.pause(0, 4_000).await;
        cluster.start(pair[0]);
        // The two histories of a moved shard have different voters, and neither may have a majority. The shard then
        // stops, and the operator follows the guide.
        if undoes_move && settle(cluster, |health| !health.problems.contains_key(&Cause::NoLeader)).await.is_err() {
            self.kill(&self.members);
            cluster.recover(&self.members, false).await?;
            self.start_each(&self.members).await;
        }
        let health = self.remove_kept_files().await?;
        let mut lost = self.ledger.lost_in(cluster).await?;
        // W = 1 does not survive the loss of its disk while the other owner is down.
        let is_only_on_old_disk = |write: &Write| {
            let map = cluster.map();
            let mut owners = map.shard(write.shard).into_iter().flat_map(|shard| shard.stores());
            let has_no_witness = owners.all(|it| cluster.index_of(it.node).is_some_and(|n| pair.contains(&n)));
            write.has_one_copy && write.round == first_round && has_no_witness
        };
        lost.retain(|write| !is_only_on_old_disk(write));
        let is_reported = |shard| health.problems.values().any(|problem| problem.shards.contains(&shard));
        // A Raft shard keeps one of the two histories, and eventual replicas can merge both.
        let is_unavoidable = |write: &Write| {
            let loses_both = lost.iter().any(|other| other.shard == write.shard && other.round != write.round);
            write.round >= first_round && !loses_both && cluster.map().eventual_pool(write.shard).is_none()
        };
        if let Some(write) = lost.iter().find(|write| !is_unavoidable(write) || !is_reported(write.shard)) {
            return Err(format!("{write:?} is lost; the status is {:?}", health.summary()));
        }
        settle(cluster, is_healthy).await?;
        let may_lose = |pair: &Pair| pair.round >= first_round && pair.shards.iter().any(|&shard| is_reported(shard));
        self.ledger.pairs.check(cluster, may_lose).await.map(|()| lost.len())
    }

    async fn recovery(&self) -> Result<usize, String> {
        let survivors = &self.members[..self.rng.between(1, self.members.len().div_ceil(2) as u64) as usize];
        let first_round = self.ledger.rounds();
        self.pause(1_000, 2_000).await;
        self.ledger.prepare_parts().await;
        self.kill(&survivors[..1]);
        self.ledger.write_some(self.rng.between(1, 3_000)).await;
        self.ledger.prepare_parts().await;
        self.recover_offline(survivors, first_round).await
    }

    /// Stops all nodes, and recovers the cluster from `survivors`, which have all writes before `first_round`.
    async fn recover_offline(&self, survivors: &[usize], first_round: usize) -> Result<usize, String> {
        self.kill(&self.members);
        let plan = self.cluster.recover(survivors, false).await?;
        self.start_each(survivors).await;
        // Crashes interrupt the restart of the groups.
        self.kill(&survivors[..1]);
        self.start_each(survivors).await;
        settle(&self.cluster, |health| health.verdict() != Verdict::Failing).await?;
        let lost = self.ledger.lost_in(&self.cluster).await?;
        // The plan has no fate for a shard that has split since the write, only for its children.
        let fate_of = |write: &Write| plan.fates.get(&plan.map.shard_of(write.keyspace, &write.key)?.id);
        let unreported = lost.iter().find(|write| match fate_of(write) {
            Some(Fate::Lost) => false,
            Some(Fate::Intact) if plan.map.eventual_pool(write.shard).is_none() => true,
            _ => write.round < first_round,
        });
        unreported.map_or(Ok(()), |write| Err(format!("{write:?} is lost, although the plan is {:?}", plan.fates)))?;
        let is_lost = |shard| plan.fates.get(&shard) == Some(&Fate::Lost);
        let may_lose = |pair: &Pair| {
            pair.shards.iter().any(|shard| match plan.fates.get(shard) {
                Some(Fate::Lost) => true,
                Some(Fate::Intact) => false,
                None if plan.map.children_of(*shard).into_iter().flatten().any(is_lost) => true,
                _ => pair.round >= first_round,
            })
        };
        self.ledger.pairs.check(&self.cluster, may_lose).await?;
        Ledger::new(&self.cluster, self.cluster.seeds()).write_all().await.map(|()| lost.len())
    }

    async fn fork(&self) -> Result<usize, String> {
        let first_round = self.ledger.rounds();
        for &n in &self.members {
            self.ledger.prepare_parts().await;
            self.staging.restore(n, self.cluster.image(n));
            self.ledger.write_all().await?;
        }
        self.staging.recover(&self.members, true).await?;
        for &n in &self.members {
            self.staging.start(n);
            self.pause(0, 3_000).await;
        }
        settle(&self.staging, is_healthy).await?;
        if let Some(write) = self.ledger.lost_in(&self.staging).await?.iter().find(|write| write.round < first_round) {
            return Err(format!("the copies lack {write:?}"));
        }
        self.ledger.pairs.check(&self.staging, |pair| pair.round >= first_round).await?;
        self.expect_no_loss(&self.cluster).await
    }
}
