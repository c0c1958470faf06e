//! The demo scenario: found a cluster, load, benchmark, kill a leader during writes, verify, and restart the killed
//! node. The steps of `membership` and a second verification follow.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use kvload::{Distribution, Phase, PhaseKind, RunOptions, Workload};
use ringkv::{Client, NodeId, ShardId, StoreId};
use ringkv_admin::Admin;
use ringkv_testbed::{Cluster, Signal};
use ringkv_wire::msg::admin::{InitOptions, SettingsChange};
use ringkv_wire::store_status::{Role, StoreStatus};
use tokio::time::sleep;

use super::DemoArgs;
use super::input::Input;
use super::prober::{PROBE_INTERVAL, Probers, key_of_each_shard};
use super::progress::Progress;
use super::summary::{FailoverTimes, Summary, millis};
use super::writers::{CALLERS, WriteOutcomes, Writers, check};

/// Maximum time to wait for leaders, at startup and after the kill.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for the restarted node to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// Duration of the writes before the kill, and again after the failover.
const WRITE_DURATION: Duration = Duration::from_millis(1_500);
/// Duration of each benchmark phase.
const BENCH_SECONDS: f64 = 2.0;
/// Number of keys that the benchmark loads.
const BENCH_KEYS: u64 = 20_000;
/// Keys per batched call.
const BATCH: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// State shared by the steps.
pub(super) struct Demo<'a> {
    pub cluster: &'a mut Cluster,
    pub client: Client,
    pub admin: Admin,
    pub probe_keys: BTreeMap<ShardId, Bytes>,
    pub progress: &'a Progress,
    pub summary: Summary,
}

/// Runs all steps on a newly started cluster.
pub async fn run_steps(
    cluster: &mut Cluster,
    input: &Input,
    args: &DemoArgs,
    progress: &Progress,
) -> anyhow::Result<Summary> {
    let mut demo = connect_cluster(cluster, args, progress).await?;
    demo.load(input).await?;
    demo.measure().await?;
    let mut written = demo.kill(args.replicas > 3).await?;
    demo.verify(input, &written).await?;
    demo.restart_victim().await?;
    written.extend(demo.change_membership().await?);
    demo.verify(input, &written).await?;
    Ok(demo.summary)
}

/// Founds the cluster, connects to it, and waits until every shard has accepted a write.
pub(super) async fn connect_cluster<'a>(
    cluster: &'a mut Cluster,
    args: &DemoArgs,
    progress: &'a Progress,
) -> anyhow::Result<Demo<'a>> {
    progress.line(&format!("\n  ringkv: {} nodes on this machine, {} replicas per shard\n", args.nodes, args.replicas));
    progress.set_status("waiting for leaders");
    let started = Instant::now();
    // The demo follows the same shards from its start to its end.
    let settings = SettingsChange { auto_split: Some(false), ..SettingsChange::default() };
    let options = InitOptions {
        nodes: Some(args.nodes.into()),
        replicas: Some(args.replicas),
        settings,
        ..InitOptions::default()
    };
    let founder = crate::manage::cluster::found(&super::cluster::args(cluster), options)
        .await
        .context("cannot found the demo's cluster")?;
    let admin = crate::manage::cluster::wait_until_ready(&founder).await?;
    let client = Client::builder().seeds(cluster.addresses()).connect_timeout(ELECTION_TIMEOUT).connect().await;
    let client = client.context("cannot connect to the demo's nodes")?;
    let map = client.map().await?;
    let keyspace = map.keyspace("default").context("keyspace `default` does not exist")?.id;
    let probe_keys = key_of_each_shard(&map, keyspace)?;
    let first_write: Vec<_> = probe_keys.values().map(|key| (key.clone(), Bytes::from_static(b"0"))).collect();
    for reply in client.put_many(first_write).await {
        cluster.check_running()?;
        reply.context("the first write to a shard failed")?;
    }
    let seeds = cluster.addresses();
    let ports = seeds.first().map(|first| first.port()).zip(seeds.last().map(|last| last.port()));
    let (first, last) = ports.unwrap_or_default();
    let summary = Summary {
        nodes: args.nodes,
        replicas: args.replicas,
        shards: probe_keys.len(),
        io_backend: super::cluster::io_backend(cluster),
        ..Summary::default()
    };
    let elapsed = started.elapsed().as_secs_f64();
    let message = format!(
        "ports {first}-{last}, I/O backend {}; all {} shards have a leader after {elapsed:.1} s",
        summary.io_backend, summary.shards
    );
    progress.step_ok("started", &message);
    Ok(Demo { cluster, client, admin, probe_keys, progress, summary })
}

impl Demo<'_> {
    /// Writes the input and the marker `key=10`, then reads the input back and compares it.
    async fn load(&mut self, input: &Input) -> anyhow::Result<()> {
        self.progress.set_status("loading");
        let started = Instant::now();
        for chunk in input.pairs.chunks(BATCH) {
            for reply in self.client.put_many(chunk.to_vec()).await {
                reply.context("cannot load the input")?;
            }
        }
        self.client.put("key", "10").await.context("cannot write key=10")?;
        let (count, elapsed) = (input.pairs.len(), started.elapsed().as_secs_f64());
        let keys = kvload::thousands(count as f64);
        self.progress.step_ok("loaded", &format!("{keys} keys in {elapsed:.1} s: {}, plus key=10", input.title));
        self.summary.input_keys = count as u64;

        self.progress.set_status("reading back");
        let started = Instant::now();
        let checked = check(&self.client, &input.pairs).await?;
        self.summary.input_mismatches = checked.mismatches();
        let elapsed = started.elapsed().as_secs_f64();
        if checked.mismatches() > 0 {
            self.progress.step_failed(
                "read back",
                &format!("{} of {keys} keys do not match the input: {checked:?}", checked.mismatches()),
            );
        } else if input.is_license && self.license_matches(input).await {
            let message = format!("{keys} keys in {elapsed:.1} s; the reassembled lines match the license text");
            self.progress.step_ok("read back", &message);
        } else {
            self.progress.step_ok("read back", &format!("{keys} keys in {elapsed:.1} s; all match the input"));
        }
        Ok(())
    }

    async fn license_matches(&self, input: &Input) -> bool {
        let names = input.pairs.iter().map(|(key, _)| key).filter(|key| key.starts_with(b"line/"));
        let lines = self.client.get_many(names).await;
        let lines: Vec<Bytes> =
            lines.into_iter().filter_map(|line| line.ok().flatten()).map(|value| value.value).collect();
        Input::matches_license(lines.iter().map(|line| line.as_ref()))
    }

    /// Runs a short benchmark with load, put and get phases.
    async fn measure(&mut self) -> anyhow::Result<()> {
        self.progress.set_status("benchmarking");
        let phase = |kind, keys| Phase { kind, keys, seconds: Some(BENCH_SECONDS) };
        let load = Workload {
            keys: BENCH_KEYS,
            prefix: "bench/".to_owned(),
            value_bytes: 100,
            batch: BATCH,
            tasks: 16,
            distribution: Some(Distribution::Zipfian { theta: 0.99 }),
            phases: vec![phase(PhaseKind::Load, BENCH_KEYS)],
            ..Workload::default()
        };
        let options = RunOptions { probe_dir: Some(self.cluster.dir().to_owned()), ..RunOptions::default() };
        let loaded = kvload::run(&self.client, &load, &options).await?;
        // A slow machine may not load all keys in time. The later phases use only the keys that were loaded.
        let keys = loaded.phases.iter().map(|phase| phase.keys).sum::<u64>().max(1);
        let phases = vec![phase(PhaseKind::Put, u64::MAX / 2), phase(PhaseKind::Get, u64::MAX / 2)];
        let mut report = kvload::run(&self.client, &Workload { keys, phases, ..load }, &options).await?;
        report.phases.splice(0..0, loaded.phases);
        // If the load had errors, some keys may be absent legitimately.
        let load_failed = report.phases.first().is_some_and(|load| load.errors.total() > 0);
        let wrong_values: u64 = report.phases.iter().map(|phase| phase.errors.wrong).sum();
        let absent: u64 = report.phases.iter().map(|phase| phase.errors.absent).sum();
        self.summary.bench_mismatches = if load_failed { wrong_values } else { wrong_values + absent };
        let record = |text: String| serde_json::Value::from(text);
        report.conditions.extra.extend([
            (
                "servers".to_owned(),
                record(format!("{} nodes on the same CPUs, not pinned, spin 0", self.summary.nodes)),
            ),
            ("io_backend".to_owned(), record(self.summary.io_backend.clone())),
            ("shards".to_owned(), record(self.summary.shards.to_string())),
        ]);
        self.progress.step_ok(
            "measured",
            &format!("{BATCH} keys per call, 100-byte values, all nodes and the client on one machine:"),
        );
        self.progress.details(&report.to_string());
        self.summary.bench = Some(report);
        Ok(())
    }

    /// Kills a leader while writes are in flight and measures the failover of its shards. Returns the outcomes of the
    /// writes.
    async fn kill(&mut self, kill_key_leader: bool) -> anyhow::Result<WriteOutcomes> {
        self.progress.set_status("writing");
        let probers = Probers::start(&self.client, &self.probe_keys, PROBE_INTERVAL);
        let writers = Writers::start(&self.client, "write", Duration::ZERO);
        let started = Instant::now();
        sleep(WRITE_DURATION).await;
        let (victim, led) = self.pick_victim(kill_key_leader).await?;
        let rate = writers.acknowledged() as f64 / started.elapsed().as_secs_f64();
        let killed = self.kill_node(victim)?;
        let message = format!(
            "node {victim} with SIGKILL; it led {} of {} shards, and {CALLERS} writers were writing {} keys/s",
            led.len(),
            self.summary.shards,
            kvload::thousands(rate),
        );
        self.progress.step_ok("killed", &message);
        self.progress.set_status("waiting for new leaders");
        while !probers.all_acked_since(&led, killed) && killed.elapsed() < ELECTION_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
        let marker = self.client.get("key").await.context("cannot read `key` after the kill")?;
        self.summary.key = marker.map(|value| String::from_utf8_lossy(&value.value).into_owned());
        sleep(WRITE_DURATION).await;
        let written = writers.stop().await?;
        let probed = probers.stop().await?;
        self.summary.killed_node = victim.0;
        self.summary.stale_reads = probed.values().map(|probed| probed.stale_reads).sum();
        let times = led.iter().map(|shard| {
            let time = probed.get(shard).and_then(|probed| probed.failover_time(&(killed..Instant::now())));
            (shard.to_string(), time)
        });
        self.summary.failover_ms = FailoverTimes::new(times);
        self.report_failover();
        Ok(written)
    }

    fn report_failover(&self) {
        let failover = &self.summary.failover_ms;
        let times = format!("median {:.0} ms, max {:.0} ms", failover.median, failover.max);
        let marker = self.summary.key.as_deref().unwrap_or("no value");
        if failover.unrecovered.is_empty() {
            self.progress
                .step_ok("failover", &format!("its shards accept writes again: {times}; `key` holds {marker}"));
        } else {
            self.progress
                .step_failed("failover", &format!("{} shards elected no new leader", failover.unrecovered.len()));
        }
        let mut shards: Vec<(&String, &f64)> = failover.shards.iter().collect();
        shards.sort_by_key(|(shard, _)| shard.parse::<ShardId>().ok());
        for (shard, ms) in shards {
            let width = (ms / failover.max.max(1.0) * 30.0).round() as usize;
            self.progress.details(&format!("{shard:<6} {} {ms:.0} ms", "\u{2588}".repeat(width.max(1))));
        }
    }

    /// Chooses the node to kill, and returns it with the shards that it leads.
    ///
    /// This is the node that leads the most shards, with ties broken by write count. With `kill_key_leader`, it is the
    /// leader of the shard that holds `key`.
    pub(super) async fn pick_victim(&self, kill_key_leader: bool) -> anyhow::Result<(NodeId, Vec<ShardId>)> {
        let statuses = self.statuses().await?;
        let map = self.client.map().await?;
        let keyspace = map.keyspace("default").context("keyspace `default` does not exist")?.id;
        let key_shard = map.shard_of(keyspace, b"key").map(|shard| shard.id);
        let leads_key = |status: &StoreStatus| {
            status.shards.iter().any(|shard| shard.role == Role::Leader && Some(shard.shard) == key_shard)
        };
        let candidates = statuses.values().filter(|status| !kill_key_leader || leads_key(status));
        let victim =
            candidates.max_by_key(|status| (status.leader_count(), status.writes())).context("no leader to kill")?;
        let leads = |id: &ShardId| victim.shards.iter().any(|shard| shard.role == Role::Leader && shard.shard == *id);
        Ok((victim.node, self.probe_keys.keys().copied().filter(leads).collect()))
    }

    /// Kills node `id`. Returns the time just after the signal was sent, because reaping the process takes a while.
    pub(super) fn kill_node(&mut self, id: NodeId) -> anyhow::Result<Instant> {
        let number = self.number(id)?;
        self.cluster.node(number).signal(Signal::KILL);
        let killed = Instant::now();
        self.cluster.kill(number);
        Ok(killed)
    }

    /// Returns the number of the process that is node `id`.
    pub(super) fn number(&self, id: NodeId) -> anyhow::Result<u32> {
        let address = self.admin.map.node(id).and_then(|node| node.address.socket_addr());
        let node = self.cluster.nodes().iter().find(|node| Some(node.address) == address);
        Ok(node.with_context(|| format!("no process has the address of {id}"))?.number)
    }

    async fn statuses(&self) -> anyhow::Result<BTreeMap<StoreId, StoreStatus>> {
        let mut statuses = BTreeMap::new();
        let map = &self.admin.map;
        for (store, reply) in self.admin.statuses(map, map.stores().collect()).await {
            let status = reply.map_err(|error| anyhow!("cannot get the status of store {store}: {error}"))?;
            statuses.insert(store, status);
        }
        Ok(statuses)
    }

    /// Checks that every acknowledged write is readable and that no rejected write took effect. Writes with an unknown
    /// outcome are only counted.
    async fn verify(&mut self, input: &Input, written: &WriteOutcomes) -> anyhow::Result<()> {
        self.progress.set_status("verifying");
        let started = Instant::now();
        let input_check = check(&self.client, &input.pairs).await?;
        let acked_check = check(&self.client, &written.acknowledged).await?;
        let unknown_check = check(&self.client, &written.unknown).await?;
        let rejected_check = check(&self.client, &written.rejected).await?;
        // the extra key is key=10
        self.summary.acknowledged = (input.pairs.len() + written.acknowledged.len()) as u64 + 1;
        let marker_check = check(&self.client, &[("key".into(), "10".into())]).await?;
        // The second verification must not erase a failure of the first.
        let lost = input_check.mismatches() + acked_check.mismatches() + marker_check.mismatches();
        self.summary.lost = self.summary.lost.max(lost);
        self.summary.unknown = written.unknown.len() as u64;
        self.summary.rejected_applied =
            self.summary.rejected_applied.max(rejected_check.matching + rejected_check.different);
        let acknowledged = kvload::thousands(self.summary.acknowledged as f64);
        let elapsed = started.elapsed().as_secs_f64();
        let others = match (written.unknown.len(), written.rejected.len()) {
            (0, 0) => "every write was acknowledged".to_owned(),
            (unknown, rejected) => {
                format!(
                    "{unknown} writes had an unknown outcome ({} of them were applied), {rejected} were rejected",
                    unknown_check.matching
                )
            }
        };
        if lost == 0 {
            self.progress.step_ok(
                "verified",
                &format!("{acknowledged} acknowledged keys in {elapsed:.1} s: none lost; {others}"),
            );
        } else {
            let message = format!(
                "{lost} of {acknowledged} acknowledged keys are LOST: input {input_check:?}, writes {acked_check:?}"
            );
            self.progress.step_failed("verified", &message);
        }
        if self.summary.stale_reads > 0 {
            self.progress
                .step_failed("verified", &format!("{} reads returned a stale value", self.summary.stale_reads));
        }
        Ok(())
    }

    async fn restart_victim(&mut self) -> anyhow::Result<()> {
        self.progress.set_status("restarting the node");
        let victim = NodeId(self.summary.killed_node);
        let elapsed = self.restart(victim).await?;
        self.summary.catch_up_ms = millis(elapsed);
        self.progress.step_ok("restarted", &format!("node {victim} caught up in {:.1} s", elapsed.as_secs_f64()));
        Ok(())
    }

    /// Restarts a killed node and waits until it has applied all committed entries. Returns the time that this took.
    pub(super) async fn restart(&mut self, victim: NodeId) -> anyhow::Result<Duration> {
        let restarted = Instant::now();
        self.cluster.start(self.number(victim)?)?;
        loop {
            self.cluster.check_running()?;
            match self.apply_lag(victim.0).await {
                Ok(0) => return Ok(restarted.elapsed()),
                lag if restarted.elapsed() > CATCH_UP_TIMEOUT => {
                    bail!("node {victim} did not catch up within {CATCH_UP_TIMEOUT:?}; lag in entries: {lag:?}");
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the number of entries, over all shards of `node`, that are committed on some replica but not yet applied
    /// on `node`.
    async fn apply_lag(&self, node: u32) -> anyhow::Result<u64> {
        let statuses = self.statuses().await?;
        let mut lag = 0;
        for own in statuses.values().filter(|status| status.node.0 == node) {
            for shard in &own.shards {
                let others =
                    statuses.values().flat_map(|status| &status.shards).filter(|other| other.shard == shard.shard);
                let committed = others.map(|other| other.commit).max().unwrap_or_default();
                lag += committed.saturating_sub(shard.applied);
            }
        }
        Ok(lag)
    }
}
