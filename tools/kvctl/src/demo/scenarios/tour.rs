//! The default scenario: load keys, and then during writes kill and restart a leader, add a node, and destroy another.
//! The checker verifies the writes after the kill and at the end.

mod input;
mod summary;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use indicatif::HumanCount;
use ringkv::Outcome;
use ringkv::internal::per_key;
use ringkv_admin::health::Verdict;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{Command, SettingsChange};
use ringkv_wire::store_status::{Role, StoreStatus};
use tokio::time::sleep;

use crate::demo::checker::{Checker, Kind, Probes};
use crate::demo::cluster::{Action, Setup};
use crate::demo::console::direct::Target;
use crate::demo::runner::{Runner, data_replicas, repeat};
use crate::demo::{DemoArgs, Ending};
pub use input::Input;
pub use summary::millis;
use summary::{FailoverTimes, Summary};

/// The tour measures a cluster with the default settings.
pub const SETUP: Setup = Setup { shards: None, keyspaces: &[], call_timeout: None };
/// Maximum time for a failover, and for the restarted node to catch up.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Duration of the writes before the kill, and again after the failover.
const WRITE_DURATION: Duration = Duration::from_millis(1_500);
/// Keys per batched call.
const BATCH: usize = 64;
/// The number of concurrent writers during the faults, and the keys in each of their calls.
const WRITERS: usize = 8;
const WRITER_BATCH: u64 = 16;
/// A writer stops after this many calls, which bounds the checker's memory.
const WRITER_CALLS_MAX: usize = 12_500;
/// The shortest pause between two probes of a shard.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The pause between two calls of a writer or probe. It leaves CPU time for the moves on a small machine, and bounds
/// the number of keys that the demo must verify.
const LOAD_PAUSE: Duration = Duration::from_millis(50);
/// The time after which the cluster replaces the destroyed node. It is set only then, so that the node which the demo
/// kills and restarts is never replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(2);

/// Runs all steps on a newly founded cluster.
pub async fn run(run: &Runner<'_>, args: &DemoArgs, input: &Input) -> anyhow::Result<Ending> {
    let (tour, mut summary) = Tour::start(run, args).await?;
    tour.load(input, &mut summary).await?;
    let victim = tour.under_load(WRITERS, Duration::ZERO, tour.kill(&mut summary)).await?;
    tour.verify(&mut summary).await;
    run.out.set_status("restarting the node");
    let elapsed = tour.restart(victim).await?;
    summary.catch_up_ms = millis(elapsed);
    run.out.result(true, "restarted", &format!("node {victim} caught up in {:.1} s", elapsed.as_secs_f64()));
    let change_members = async {
        let added = tour.grow(&mut summary).await?;
        tour.destroy_and_heal(added, &mut summary).await
    };
    tour.under_load(WRITERS, LOAD_PAUSE, change_members).await?;
    tour.verify(&mut summary).await;
    if !args.keep {
        summary.unclean_exits = run.demo.processes().stop();
    }
    run.out.line("\n  To measure throughput and latency, use `kvbench`.");
    summary.seconds = run.out.elapsed_secs();
    Ok(Ending { passed: summary.passed(), verdict: summary.verdict(), json: serde_json::to_string_pretty(&summary)? })
}

/// The state that the steps share with the load.
pub struct Tour<'a> {
    run: &'a Runner<'a>,
    checker: Checker,
    pub probes: Probes,
    /// The keys whose writes were not acknowledged.
    failed: RefCell<Vec<(Bytes, Outcome)>>,
}

impl<'a> Tour<'a> {
    /// Waits until every shard has accepted a write. The summary describes the cluster.
    pub async fn start(run: &'a Runner<'a>, args: &DemoArgs) -> anyhow::Result<(Tour<'a>, Summary)> {
        let demo = run.demo;
        let nodes = args.nodes;
        let replicas = args.replicas;
        run.out.line(&format!("\n  ringkv: {nodes} nodes on this machine, {replicas} replicas per shard\n"));
        let probes = Probes::new(&demo.survey().map)?;
        for reply in per_key(demo.client.put_many(probes.keys.values().map(|key| (key.clone(), "0"))).await) {
            reply.context("the first write to a shard failed")?;
        }
        let cluster = &demo.processes().cluster;
        let first = cluster.node(1).address.port();
        let last = cluster.node(nodes.into()).address.port();
        // A node names the backend that it has selected in its startup log line.
        let log = cluster.log(1);
        let word = log.split("; I/O backend ").nth(1).and_then(|rest| rest.split([' ', '\n', ';']).next());
        let io_backend = word.unwrap_or("unknown").to_owned();
        let shards = probes.keys.len();
        let message = format!(
            "n1 to n{nodes} on ports {first}-{last}, with {}; all {shards} shards have a leader after {:.1} s",
            io_backend.replace("glommio", "io_uring"),
            run.out.elapsed_secs()
        );
        run.out.result(true, "started", &message);
        let checker = Checker::new(demo.clone(), demo.client.clone());
        let summary = Summary { nodes, replicas, shards, io_backend, ..Summary::default() };
        Ok((Tour { run, checker, probes, failed: RefCell::default() }, summary))
    }

    /// Runs `steps` beside the probes and some `writers`, each of which waits for `pause` between its calls. Their last
    /// calls run to the end, so that every write has an outcome.
    pub async fn under_load<T>(&self, writers: usize, pause: Duration, steps: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let write = async |_: usize| {
            for _ in (0..WRITER_CALLS_MAX).take_while(|_| !is_done.get()) {
                let failed = self.checker.write(Kind::Strong, self.checker.generate(Kind::Strong, WRITER_BATCH)).await;
                self.failed.borrow_mut().extend(failed.into_iter().map(|((key, _), error)| (key, error.outcome())));
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
        };
        let probe = async |shard: ShardId| {
            while !is_done.get() {
                self.probes.probe(&self.run.demo.client, shard).await;
                sleep(pause.max(PROBE_INTERVAL)).await;
            }
        };
        let steps = async {
            let result = steps.await;
            is_done.set(true);
            result
        };
        tokio::join!(steps, join_all((0..writers).map(write)), join_all(self.probes.keys.keys().copied().map(probe))).0
    }

    /// Writes the input and the marker `key=10`, then reads them back.
    async fn load(&self, input: &Input, summary: &mut Summary) -> anyhow::Result<()> {
        self.run.out.set_status("loading");
        let started = Instant::now();
        let marker = [(Bytes::from("key"), Bytes::from("10"))];
        for pairs in input.pairs.chunks(BATCH).chain([&marker[..]]) {
            if let Some((_, error)) = self.checker.write(Kind::Strong, pairs.to_vec()).await.pop() {
                return Err(error).context("cannot load the input");
            }
        }
        summary.input_keys = input.pairs.len() as u64;
        let keys = HumanCount(summary.input_keys);
        let elapsed = started.elapsed().as_secs_f64();
        self.run.out.result(true, "loaded", &format!("{keys} keys in {elapsed:.2} s: {}", input.title));

        let (mismatches, elapsed) = self.read_back().await;
        summary.input_mismatches = mismatches;
        let message = match mismatches {
            0 => format!("{keys} keys in {elapsed:.2} s; all match the input"),
            _ => format!("{mismatches} of {keys} keys do not match the input"),
        };
        self.run.out.result(mismatches == 0, "read back", &message);
        Ok(())
    }

    /// Returns the number of acknowledged keys that are absent, different or unreadable, and the seconds of the reads.
    async fn read_back(&self) -> (u64, f64) {
        self.run.out.set_status("reading back");
        let started = Instant::now();
        self.checker.read_all().await;
        let verdict = self.checker.verdict();
        (verdict.acknowledged - verdict.verified, started.elapsed().as_secs_f64())
    }

    /// Kills a leader while writes are in flight, and measures the failover of its shards. Returns the node.
    async fn kill(&self, summary: &mut Summary) -> anyhow::Result<NodeId> {
        let out = self.run.out;
        let started = Instant::now();
        let before = self.checker.verdict().acknowledged;
        out.set_status("writing");
        sleep(WRITE_DURATION).await;
        let written = self.checker.verdict().acknowledged - before;
        let rate = HumanCount((written as f64 / started.elapsed().as_secs_f64()).round() as u64);
        let (victim, led) = self.kill_leader(summary.replicas > 3).await?;
        let share = format!("{} of {} shards", led.len(), summary.shards);
        let message =
            format!("node {victim} with SIGKILL; it led {share}, and {WRITERS} writers were writing {rate} keys/s");
        out.result(true, "killed", &message);
        out.set_status("waiting for new leaders");
        let times = self.wait_for_failover().await;
        let marker = self.run.demo.client.get("key").await.context("cannot read `key` after the kill")?;
        summary.key = marker.map(|value| String::from_utf8_lossy(&value.value).into_owned());
        summary.killed_node = victim.0;
        summary.failover_ms =
            FailoverTimes::new(led.iter().map(|shard| (shard.to_string(), times.get(shard).copied())));
        sleep(WRITE_DURATION).await;

        let FailoverTimes { median, max, unrecovered, .. } = &summary.failover_ms;
        let message = match unrecovered.len() {
            0 => {
                format!("its shards have new leaders; time until each accepted writes again (median {median:.0} ms):")
            }
            shards => format!("{shards} shards elected no new leader"),
        };
        out.result(unrecovered.is_empty(), "failover", &message);
        for (shard, time) in times.into_iter().filter(|(shard, _)| led.contains(shard)) {
            let shard = shard.to_string();
            let ms = millis(time);
            let width = (ms / max.max(1.0) * 30.0).round() as usize;
            out.details(&format!("shard {shard:<6} {} {ms:.0} ms", "\u{2588}".repeat(width.max(1))));
        }
        Ok(victim)
    }

    /// Kills the node that leads the most shards, with ties broken by write count, or with `of_marker` the leader of
    /// `key`. Returns the node, and the shards that it led.
    pub async fn kill_leader(&self, of_marker: bool) -> anyhow::Result<(NodeId, Vec<ShardId>)> {
        let statuses = self.statuses().await?;
        let survey = self.run.demo.survey();
        let marker_shard = Target::new(&survey.map, "default", "key".into())?.shard.id;
        let leads =
            |status: &StoreStatus, id: ShardId| status.shards.iter().any(|s| s.role == Role::Leader && s.shard == id);
        let candidates = statuses.iter().filter(|status| !of_marker || leads(status, marker_shard));
        let victim =
            candidates.max_by_key(|status| (status.leader_count(), status.writes())).context("no leader to kill")?;
        // The probes run on this task, so none is sent between these two lines.
        self.probes.begin_outage(Instant::now());
        self.run.demo.processes().kill(&victim.node.to_string())?;
        Ok((victim.node, self.probes.keys.keys().copied().filter(|&shard| leads(victim, shard)).collect()))
    }

    /// Returns the time from [`Tour::kill_leader`] until a write succeeded, for each shard that recovers in time.
    pub async fn wait_for_failover(&self) -> BTreeMap<ShardId, Duration> {
        repeat(RECOVERY_TIMEOUT, || ready(self.probes.have_recovered()), |&all| all).await;
        self.probes.end_outage()
    }

    /// Restarts a killed node and waits until it has applied all committed entries. Returns the time that this took.
    pub async fn restart(&self, node: NodeId) -> anyhow::Result<Duration> {
        let restarted = Instant::now();
        self.run.demo.act(Action::Restart { node: node.to_string() }).await?;
        let lag = repeat(RECOVERY_TIMEOUT, || self.apply_lag(node), |lag| matches!(lag, Ok(0))).await?;
        ensure!(lag == 0, "node {node} did not catch up within {RECOVERY_TIMEOUT:?}; it lags by {lag} entries");
        Ok(restarted.elapsed())
    }

    /// Returns the number of entries that are committed on some replica, but not yet applied on that of `node`.
    async fn apply_lag(&self, node: NodeId) -> anyhow::Result<u64> {
        let statuses = self.statuses().await?;
        let mut lag = 0;
        for own in statuses.iter().filter(|status| status.node == node).flat_map(|status| &status.shards) {
            let replicas = statuses.iter().flat_map(|status| &status.shards).filter(|other| other.shard == own.shard);
            lag += replicas.map(|replica| replica.commit).max().unwrap_or_default().saturating_sub(own.applied);
        }
        Ok(lag)
    }

    /// Asks every store now, because the dashboard's reports are too old for a measurement.
    async fn statuses(&self) -> anyhow::Result<Vec<StoreStatus>> {
        let admin = self.run.demo.admin();
        let replies = admin.statuses(&admin.map, admin.map.stores().collect()).await.into_iter();
        replies.map(|(store, reply)| reply.with_context(|| format!("cannot get the status of store {store}"))).collect()
    }

    /// Checks that every acknowledged write is readable and that no rejected write took effect. Writes with an unknown
    /// outcome are only counted.
    async fn verify(&self, summary: &mut Summary) {
        let (lost, elapsed) = self.read_back().await;
        let (unknown, unknown_applied) = self.count_failed(Outcome::Unknown).await;
        let (rejected, rejected_applied) = self.count_failed(Outcome::NotApplied).await;
        // The second verification must not erase a failure of the first.
        summary.lost = summary.lost.max(lost);
        summary.rejected_applied = summary.rejected_applied.max(rejected_applied);
        summary.acknowledged = self.checker.verdict().acknowledged;
        summary.unknown = unknown;
        summary.stale_reads = self.probes.stale_reads.get();
        let keys = format!("{} acknowledged keys", HumanCount(summary.acknowledged));
        let message = match (lost, unknown + rejected) {
            (0, 0) => format!("{keys} in {elapsed:.2} s: none lost; every write was acknowledged"),
            (0, _) => format!(
                "{keys} in {elapsed:.2} s: none lost; {unknown} writes had an unknown outcome ({unknown_applied} of \
                 them were applied), {rejected} were rejected"
            ),
            _ => {
                format!("{lost} of {keys} are LOST, of which {} could not be read", lost - self.checker.verdict().lost)
            }
        };
        self.run.out.result(lost == 0, "verified", &message);
        if summary.stale_reads > 0 {
            self.run.out.result(false, "verified", &format!("{} reads returned a stale value", summary.stale_reads));
        }
    }

    /// Returns the number of failed writes with this `outcome`, and how many of their keys exist.
    async fn count_failed(&self, outcome: Outcome) -> (u64, u64) {
        let keys: Vec<Bytes> =
            self.failed.borrow().iter().filter(|(_, its)| *its == outcome).map(|(key, _)| key.clone()).collect();
        let replies = per_key(self.run.demo.client.get_many(&keys).await);
        (keys.len() as u64, replies.into_iter().filter(|reply| matches!(reply, Ok(Some(_)))).count() as u64)
    }

    async fn grow(&self, summary: &mut Summary) -> anyhow::Result<NodeId> {
        let started = Instant::now();
        let before = self.checker.verdict().acknowledged;
        let added = self.run.join().await?;
        let moved = data_replicas(&self.run.demo.survey().map, added);
        let elapsed = started.elapsed();
        summary.added_node = added.0;
        summary.moved_replicas = moved;
        summary.grow_ms = millis(elapsed);
        let message = format!(
            "node {added} joined and received {moved} of {} replicas in {:.1} s, while {} keys were written",
            summary.shards * usize::from(summary.replicas),
            elapsed.as_secs_f64(),
            HumanCount(self.checker.verdict().acknowledged - before),
        );
        self.run.out.result(true, "added", &message);
        Ok(added)
    }

    /// Destroys the fullest node other than `added`, and waits until the cluster has rebuilt its replicas.
    async fn destroy_and_heal(&self, added: NodeId, summary: &mut Summary) -> anyhow::Result<()> {
        let run = self.run;
        let admin = self.run.demo.admin();
        let change = SettingsChange { replace_after_ms: Some(REPLACE_AFTER.as_millis() as u64), ..Default::default() };
        admin.apply(Command::Configure(change)).await.context("cannot shorten the replacement delay")?;
        let others = admin.map.nodes.iter().map(|node| node.id).filter(|&node| node != added);
        let fullest = others.map(|node| (data_replicas(&admin.map, node), node)).max();
        let (replicas, victim) = fullest.context("no node to destroy")?;
        let destroyed = Instant::now();
        run.demo.processes().destroy(&victim.to_string())?;
        summary.destroyed_node = victim.0;
        summary.rebuilt_replicas = replicas;
        let message = format!("node {victim} and its disk, with {replicas} replicas; it will not come back");
        run.out.result(true, "destroyed", &message);

        run.wait("the rebuilt replicas", |survey| (survey.map.replica_count(victim) == 0).then_some(())).await?;
        // The map is only the plan. The leaders' own reports show that every shard has its replicas.
        run.finish_moves(|survey| survey.health.verdict() == Verdict::Healthy).await?;
        let elapsed = destroyed.elapsed();
        summary.heal_ms = millis(elapsed);
        admin.apply(Command::Remove(victim)).await.context("cannot remove the destroyed node")?;
        let message = format!(
            "all {} shards have {} replicas again after {:.1} s",
            summary.shards,
            summary.replicas,
            elapsed.as_secs_f64(),
        );
        run.out.result(true, "healed", &message);
        let wait = REPLACE_AFTER.as_secs();
        run.out.details(&format!("The cluster first waited {wait} s for the node. By default, it waits 10 minutes."));
        Ok(())
    }
}
