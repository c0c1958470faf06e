//! What each step does, and what it waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use ringkv_admin::{Admin, Builder};
use ringkv_net::admin::{self, AdminError};
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::msg::admin::{AdminReply, Command, PlanReport, SettingsChange};
use ringkv_wire::ring::topology::{ClusterSettings, DEFAULT_POOL};
use tokio::time::sleep;

use super::{Sample, Step, confirmed_by, status_json};
use crate::fleet::data_node::{self, Load};
use crate::fleet::founding::META_NODES;
use crate::fleet::hollow::{PROGRESS_INTERVAL, Progress, STATUS_FILE};
use crate::fleet::processes::{Fleet, Part, zone_name};

/// The pause between two requests for a plan, which cost the meta leader CPU time.
const PLAN_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time after which a silent node counts as dead. The cluster still waits for three missed reports.
const REPLACE_AFTER_MS: u64 = 1_000;
/// The time limit of a snapshot, and of the wait for a healthy cluster.
const PATIENCE: Duration = Duration::from_secs(60);
const CONCURRENT_COMMANDS: usize = 8;
/// After the moves, each node must have this share of the mean number of replicas in its zone.
const BALANCE_PERCENT_MIN: u64 = 80;

/// One step in progress.
pub struct Script<'a> {
    fleet: &'a mut Fleet,
    /// The real node that led before the step.
    leader: u32,
    /// The results that only this step has.
    pub figures: BTreeMap<&'static str, u64>,
    /// The failures after which the run can go on.
    pub failures: Vec<String>,
    /// What the step waits for, for the message after a timeout.
    pub awaited: &'static str,
    /// The meta group's term before the first stores report. Earlier elections belong to the start of the real nodes.
    pub founding_term: Option<u64>,
}

impl<'a> Script<'a> {
    pub fn new(fleet: &'a mut Fleet, leader: u32) -> Script<'a> {
        let awaited = "the step has ended";
        Script { fleet, leader, figures: BTreeMap::new(), failures: Vec::new(), awaited, founding_term: None }
    }

    /// Runs `step`, and returns the number of hollow stores once all are confirmed.
    pub async fn run(&mut self, step: Step) -> anyhow::Result<usize> {
        let cpu_s = self.data_node_cpu_s();
        match step {
            Step::Found => self.found().await?,
            Step::Idle | Step::IdleAgain => sleep(Duration::from_secs(self.fleet.args.idle_seconds.into())).await,
            Step::Keyspaces => self.create_keyspaces().await,
            Step::Join => self.join().await?,
            Step::Rebalance => self.rebalance().await?,
            Step::KillNode => self.kill_node().await?,
            Step::KillZone => self.kill_zone().await?,
            Step::RestartZone => self.restart().await?,
            Step::ColdStart => {
                (1..=u32::from(META_NODES)).for_each(|node| self.fleet.meta.kill(node));
                self.fleet.data.iter_mut().for_each(|data| data.kill(1));
                self.fleet.groups.iter_mut().for_each(|group| group.process = None);
                self.restart().await?;
            }
            Step::Snapshot => {
                let outcome = self.snapshot().await;
                self.failures.extend(outcome.err().map(|error| format!("{error:#}")));
            }
            Step::Status => self.survey("status", &[0]).await?,
            // The doctor rightly warns that the real nodes share a machine.
            Step::Doctor => self.survey("doctor", &[0, 1]).await?,
            Step::CanStop => self.survey("node can-stop --rack zone1", &[0]).await?,
            Step::KillLeader => self.fleet.meta.kill(self.leader),
        }
        let confirmed = self.await_confirmation().await?;
        self.check_load(step).await?;
        let earlier_s = if step == Step::ColdStart { 0.0 } else { cpu_s };
        self.figures.insert("data_node_cpu_ms", (1e3 * (self.data_node_cpu_s() - earlier_s)) as u64);
        Ok(confirmed)
    }

    fn data_node_cpu_s(&self) -> f64 {
        let process = self.fleet.data.as_ref().and_then(|data| data.node(1).process());
        process.and_then(|process| process.cpu_seconds().ok()).unwrap_or(0.0)
    }

    /// Waits until the load has read all keys again. Only a cold start may fail its calls.
    async fn check_load(&mut self, step: Step) -> anyhow::Result<()> {
        self.awaited = "the data node has served all keys of the load";
        let load = self.fleet.load.as_ref().context("the load has not started")?;
        let rounds = load.totals().rounds + data_node::KEYS;
        while load.totals().rounds < rounds {
            sleep(PROGRESS_INTERVAL).await;
        }
        let totals = std::mem::take(&mut *load.totals());
        self.figures.insert("longest_call_ms", totals.longest_call.as_millis() as u64);
        let problems = totals.error.filter(|_| step != Step::ColdStart).into_iter().chain(totals.wrong_value);
        self.failures.extend(problems.map(|problem| format!("the load has failed: {problem}")));
        Ok(())
    }

    async fn found(&mut self) -> anyhow::Result<()> {
        let map = self.fleet.found().await?;
        let shards = map.shard_count(DEFAULT_POOL) as u64;
        self.figures.insert("shards", shards);
        self.figures.insert("data_tib", self.fleet.data_bytes() >> 40);
        // Thousands of stores that redial nodes without a map would leave the seed no CPU time to deliver it.
        let preferred = map.shard(ShardId::META).and_then(|shard| shard.stores().next());
        self.founding_term = Some(self.await_meta_leader(preferred.context("the map has no meta group")?.node).await?);
        self.fleet.start_groups(|group| group.part == Part::Founder)?;
        self.await_confirmation().await?;
        let status = status_json(self.fleet, 1).await?;
        std::fs::write(self.fleet.meta.dir().join(STATUS_FILE), status)?;
        self.await_rest().await?;
        self.add_data_node(self.fleet.data_bytes() / shards).await?;
        self.await_rest().await
    }

    /// Lets the real data node join, creates its keyspace, and starts the load.
    async fn add_data_node(&mut self, shard_bytes: u64) -> anyhow::Result<()> {
        self.fleet.data = Some(data_node::prepare(self.fleet, shard_bytes)?);
        self.fleet.start_real_nodes()?;
        self.await_all("the map lists the data node", |group| group.has_data_node).await?;
        self.await_health().await?;
        let create = format!("keyspace create {} --replicas 1 --shards {}", data_node::NAME, data_node::SHARDS);
        // A node that has just started may not receive replicas yet, and a hollow store cannot hand a shard over.
        loop {
            self.kvctl(&create, &[0]).await?;
            let builder = Admin::builder().seeds(self.fleet.seeds()).credential(self.fleet.credential.clone());
            let mut admin = builder.connect().await?;
            let node = admin.node(data_node::NAME)?.id;
            let pool = admin.map.keyspaces.iter().find(|it| it.name == data_node::NAME).map(|it| it.pool);
            let shards = admin.map.shards.iter().filter(|shard| Some(shard.id.pool()) == pool);
            if shards.flat_map(|shard| shard.stores()).all(|store| store.node == node) {
                break;
            }
            admin.drop_keyspace(data_node::NAME).await?;
        }
        let client = self.client().await?.keyspace(data_node::NAME).await?;
        self.fleet.load = Some(Load::start(client));
        Ok(())
    }

    async fn client(&self) -> ringkv::Result<ringkv::Client> {
        ringkv::Client::builder().seeds(self.fleet.seeds()).credential(self.fleet.credential.clone()).connect().await
    }

    /// Waits until all real nodes have the first map and `node` leads them, and returns its term.
    async fn await_meta_leader(&mut self, node: NodeId) -> anyhow::Result<u64> {
        self.awaited = "the real nodes have the first map, and their preferred leader";
        loop {
            let sample = Sample::take(self.fleet).await;
            if sample.statuses.len() == usize::from(META_NODES) && sample.leader() == Some(node.0) {
                return Ok(sample.term());
            }
            self.fleet.progress()?;
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    async fn create_keyspaces(&mut self) {
        let commands = Vec::from_iter((0..CONCURRENT_COMMANDS).map(|number| format!("keyspace create fleet{number}")));
        let outcomes = join_all(commands.iter().map(|command| self.kvctl(command, &[0]))).await;
        self.figures.insert("succeeded", outcomes.iter().flatten().count() as u64);
        self.failures.extend(outcomes.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
    }

    async fn join(&mut self) -> anyhow::Result<()> {
        self.fleet.start_groups(|group| group.part == Part::Joiner)?;
        self.await_confirmation().await?;
        let progress = self.fleet.progress()?;
        let epochs = BTreeSet::from_iter(progress.iter().flat_map(|group| &group.join_epochs));
        self.figures.insert("joins", self.fleet.args.joins().into());
        self.figures.insert("epochs_with_joins", epochs.len() as u64);
        let unknown = progress.iter().find_map(|group| group.unknown_join.as_ref());
        self.failures.extend(unknown.map(|cause| format!("a join has had an unknown outcome: {cause}")));
        Ok(())
    }

    async fn rebalance(&mut self) -> anyhow::Result<()> {
        self.await_rest().await?;
        let progress = self.fresh_progress().await?;
        let percent = progress.iter().map(|group| group.emptiest_node_percent).min().unwrap_or(0);
        self.figures.insert("emptiest_node_percent", percent);
        ensure!(percent >= BALANCE_PERCENT_MIN, "a node has only {percent}% of its share of the replicas");
        Ok(())
    }

    async fn kill_node(&mut self) -> anyhow::Result<()> {
        self.fleet.groups.iter_mut().filter(|group| group.part == Part::Victim).for_each(|group| group.process = None);
        self.set_replace_after(REPLACE_AFTER_MS).await?;
        self.await_all("the map lists the node as dead", |group| group.dead_nodes > 0).await?;
        self.set_replace_after(ClusterSettings::default().replace_after_ms).await?;
        self.await_all("the dead node has no replicas", |group| group.dead_replicas == 0).await?;
        let dead = self.fleet.progress()?.iter().map(|group| group.dead_nodes).max().unwrap_or(0);
        ensure!(dead == 1, "the map lists {dead} nodes as dead, but only one was killed");
        self.await_rest().await
    }

    async fn kill_zone(&mut self) -> anyhow::Result<()> {
        let follower = if self.leader == 3 { 2 } else { 3 };
        let zone = zone_name(follower);
        self.fleet.meta.kill(follower);
        self.fleet.groups.iter_mut().filter(|group| group.zone == zone).for_each(|group| group.process = None);
        let killed = self.fleet.killed_nodes();
        self.figures.insert("nodes_down", killed as u64);
        self.await_all("gossip calls the zone down", |group| group.fewest_down >= killed).await?;
        self.await_plan("the meta leader calls the zone down", |plan| plan.down.len() >= killed).await?;
        self.survey("status", &[1]).await
    }

    /// Starts the nodes that were killed, except the one that the step `kill-node` has lost.
    async fn restart(&mut self) -> anyhow::Result<()> {
        let is_victim_dead = self.fleet.args.steps.is_empty() || self.fleet.args.steps.contains(&Step::KillNode);
        self.fleet.start_real_nodes()?;
        self.fleet.start_groups(|group| group.spec.boot > 0 && !(group.part == Part::Victim && is_victim_dead))?;
        self.await_confirmation().await?;
        let killed = self.fleet.killed_nodes();
        self.await_all("gossip calls the zone alive", |group| group.most_down <= killed).await?;
        self.await_rest().await?;
        self.await_health().await
    }

    async fn await_health(&mut self) -> anyhow::Result<()> {
        self.awaited = "the cluster is healthy";
        let builder = Admin::builder().seeds(self.fleet.seeds()).credential(self.fleet.credential.clone());
        builder.connect().await?.wait_until_healthy(PATIENCE).await?;
        Ok(())
    }

    async fn snapshot(&mut self) -> anyhow::Result<()> {
        let client = self.client().await?;
        let snapshot = client.snapshot().timeout(PATIENCE).await;
        let progress = self.fresh_progress().await?;
        let rounds = BTreeSet::from_iter(progress.iter().flat_map(|group| &group.pins));
        self.figures.insert("rounds", rounds.len() as u64);
        self.figures.insert("longest_hold_ms", progress.iter().map(|group| group.longest_hold_ms).max().unwrap_or(0));
        Ok(snapshot?.release().await?)
    }

    /// Runs a command of kvctl that asks the stores, and counts the bytes of their replies.
    async fn survey(&mut self, command: &str, codes: &[i32]) -> anyhow::Result<()> {
        self.awaited = "kvctl has ended";
        let sent = |progress: Vec<Progress>| progress.iter().map(|group| group.status_bytes).sum::<u64>();
        let before = sent(self.fresh_progress().await?);
        let outcome = self.kvctl(command, codes).await;
        self.failures.extend(outcome.err().map(|error| format!("{error:#}")));
        let bytes = sent(self.fresh_progress().await?) - before;
        self.figures.insert("status_bytes_per_store", bytes / self.fleet.running_stores() as u64);
        Ok(())
    }

    /// Runs kvctl and saves its output. Fails unless it exits with one of the `codes`.
    async fn kvctl(&self, command: &str, codes: &[i32]) -> anyhow::Result<()> {
        let mut kvctl = tokio::process::Command::new(self.fleet.args.program("kvctl")?);
        // The environment may name another cluster.
        kvctl.env_clear().args(self.fleet.kvctl_flags()).args(command.split(' ')).kill_on_drop(true);
        let output = kvctl.output().await.context("cannot run kvctl")?;
        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        let name = format!("kvctl-{}-{}-down.log", command.replace(' ', "-"), self.fleet.killed_nodes());
        std::fs::write(self.fleet.meta.dir().join(&name), &text)?;
        let is_expected = output.status.code().is_some_and(|code| codes.contains(&code));
        let first_line = text.lines().next().unwrap_or_default();
        ensure!(is_expected, "`kvctl {command}` has ended with {}: {first_line} (see {name})", output.status);
        Ok(())
    }

    async fn call(&self, command: Command) -> Result<AdminReply, AdminError> {
        admin::call(&self.fleet.dialer(), &self.fleet.seeds(), rand::random(), command, Builder::COMMAND_TIMEOUT).await
    }

    async fn set_replace_after(&self, ms: u64) -> anyhow::Result<()> {
        let change = SettingsChange { replace_after_ms: Some(ms), ..SettingsChange::default() };
        self.call(Command::Configure(change)).await.map(drop).context("cannot change the replacement delay")
    }

    /// Returns a progress that each group has written after this call began.
    async fn fresh_progress(&mut self) -> anyhow::Result<Vec<Progress>> {
        let old = self.fleet.progress()?;
        self.poll(|new| new.iter().zip(&old).all(|(new, old)| new.sequence > old.sequence + 1)).await
    }

    async fn poll(&mut self, is_done: impl Fn(&[Progress]) -> bool) -> anyhow::Result<Vec<Progress>> {
        loop {
            let progress = self.fleet.progress()?;
            if is_done(&progress) {
                return Ok(progress);
            }
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    async fn await_all(&mut self, what: &'static str, is_done: impl Fn(&Progress) -> bool) -> anyhow::Result<()> {
        self.awaited = what;
        self.poll(|progress| progress.iter().all(&is_done)).await.map(drop)
    }

    async fn await_confirmation(&mut self) -> anyhow::Result<usize> {
        self.awaited = "one meta leader has confirmed the reports of all stores";
        let stores = self.fleet.running_stores();
        let nodes = Vec::from_iter(self.fleet.meta.running().map(|node| node.number));
        self.poll(|progress| nodes.iter().any(|&node| confirmed_by(progress, node) == stores)).await.map(|_| stores)
    }

    /// Asks for plans while no data shard is moving, until one satisfies `is_done`.
    async fn await_plan(&mut self, what: &'static str, is_done: impl Fn(&PlanReport) -> bool) -> anyhow::Result<()> {
        loop {
            self.await_all("all shards have settled", |group| group.unsettled_shards == 0).await?;
            self.awaited = what;
            match self.call(Command::Plan(Vec::new())).await.context("cannot get a plan")? {
                AdminReply::Plan(plan) if is_done(&plan) => return Ok(()),
                _ => sleep(PLAN_INTERVAL).await,
            }
        }
    }

    async fn await_rest(&mut self) -> anyhow::Result<()> {
        let is_at_rest = |plan: &PlanReport| plan.is_at_rest() && plan.obstacles.is_empty();
        self.await_plan("no move and no obstacle is left", is_at_rest).await
    }
}
