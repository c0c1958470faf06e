//! The demo's membership steps: during writes, a node joins, another is destroyed, and the cluster heals itself.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use ringkv::{ClusterMap, NodeId, ShardId};
use ringkv_admin::Survey;
use ringkv_admin::health::Verdict;
use ringkv_wire::msg::admin::{Command, SettingsChange};
use tokio::time::sleep;

use super::prober::Probers;
use super::steps::Demo;
use super::summary::millis;
use super::writers::{WriteOutcomes, Writers};
use crate::manage::moves;

/// The time after which the cluster replaces the destroyed node. It is set only then, so that the node which the demo
/// kills and restarts is never replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// Maximum time for the moves after one change.
const MOVES_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two calls of a writer or prober. It leaves CPU time for the moves on a small machine, and bounds
/// the number of keys that the demo must verify.
const LOAD_PAUSE: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number of replicas of data shards on `node`.
fn data_replicas(map: &ClusterMap, node: NodeId) -> usize {
    let shards = map.shards.iter().filter(|shard| shard.id != ShardId::META);
    shards.flat_map(|shard| shard.stores()).filter(|store| store.node == node).count()
}

impl Demo<'_> {
    /// Adds a node, destroys another, and waits for the repair. Returns the outcomes of the writes made meanwhile.
    pub(super) async fn change_membership(&mut self) -> anyhow::Result<WriteOutcomes> {
        let probers = Probers::start(&self.client, &self.probe_keys, LOAD_PAUSE);
        let writers = Writers::start(&self.client, "move", LOAD_PAUSE);
        let added = self.grow(&writers).await?;
        let (victim, destroyed) = self.destroy(added).await?;
        self.heal(victim, destroyed).await?;
        self.summary.stale_reads += probers.stop().await?.values().map(|probed| probed.stale_reads).sum::<u64>();
        writers.stop().await
    }

    async fn grow(&mut self, writers: &Writers) -> anyhow::Result<NodeId> {
        let (started, number) = (Instant::now(), super::cluster::add(self.cluster, None)?);
        self.cluster.start(number)?;
        let address = self.cluster.node(number).address;
        let find = |map: &ClusterMap| Some(map.nodes.iter().find(|n| n.address.socket_addr() == Some(address))?.id);
        self.wait_for_moves("adding a node", |map| find(map).is_some_and(|id| data_replicas(map, id) > 0)).await?;
        let added = find(&self.admin.map).context("the added node has left the map")?;
        let (moved, elapsed) = (data_replicas(&self.admin.map, added), started.elapsed());
        (self.summary.added_node, self.summary.moved_replicas, self.summary.grow_ms) =
            (added.0, moved, millis(elapsed));
        let message = format!(
            "node {added} joined and received {moved} of {} replicas in {:.1} s, while {} keys were written",
            self.summary.shards * usize::from(self.summary.replicas),
            elapsed.as_secs_f64(),
            kvload::thousands(writers.acknowledged() as f64),
        );
        self.progress.step_ok("added", &message);
        Ok(added)
    }

    /// Destroys the fullest node other than `added`. Returns it, and the time of its death.
    async fn destroy(&mut self, added: NodeId) -> anyhow::Result<(NodeId, Instant)> {
        let change = SettingsChange { replace_after_ms: Some(REPLACE_AFTER.as_millis() as u64), ..Default::default() };
        self.admin.apply(Command::Configure(change)).await.context("cannot shorten the replacement delay")?;
        let map = &self.admin.map;
        let others =
            map.nodes.iter().filter(|node| node.id != added).map(|node| (data_replicas(map, node.id), node.id));
        let (replicas, victim) = others.max().context("no node to destroy")?;
        let destroyed = Instant::now();
        self.cluster.destroy(self.number(victim)?)?;
        (self.summary.destroyed_node, self.summary.rebuilt_replicas) = (victim.0, replicas);
        let message = format!("node {victim} and its disk, with {replicas} replicas; it will not come back");
        self.progress.step_ok("destroyed", &message);
        Ok((victim, destroyed))
    }

    async fn heal(&mut self, victim: NodeId, destroyed: Instant) -> anyhow::Result<()> {
        self.wait_for_moves("rebuilding its replicas", |map| map.replica_count(victim) == 0).await?;
        // The map is only the plan. The leaders' own reports show that every shard has its replicas.
        loop {
            let health = Survey::take(&self.admin).await.health;
            if health.verdict() == Verdict::Healthy {
                break;
            }
            if destroyed.elapsed() > MOVES_TIMEOUT {
                bail!("the cluster is not healthy after the repair: {:?}", health.problems);
            }
        }
        let elapsed = destroyed.elapsed();
        self.summary.heal_ms = millis(elapsed);
        self.admin.apply(Command::Remove(victim)).await.context("cannot remove the destroyed node")?;
        let message = format!(
            "all {} shards have {} replicas again after {:.1} s (with --replace-after {REPLACE_AFTER:?}; default: 10m)",
            self.summary.shards,
            self.summary.replicas,
            elapsed.as_secs_f64(),
        );
        self.progress.step_ok("healed", &message);
        Ok(())
    }

    /// Waits until the cluster is at rest with a map that satisfies `is_done`.
    async fn wait_for_moves(&mut self, activity: &str, is_done: impl Fn(&ClusterMap) -> bool) -> anyhow::Result<()> {
        let started = Instant::now();
        self.progress.set_status(activity);
        loop {
            self.cluster.check_running()?;
            let state = match self.admin.plan(Vec::new()).await {
                Ok(report) if report.is_at_rest() && is_done(&self.admin.map) => return Ok(()),
                Ok(report) => {
                    self.progress.set_status(&format!("{activity}: {} moves left", report.moves().count()));
                    moves::describe(&report)
                }
                Err(error) => format!("{error:#}"),
            };
            if started.elapsed() > MOVES_TIMEOUT {
                bail!("{activity} did not finish within {MOVES_TIMEOUT:?}: {state}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
