//! The demo's cluster of `kvnode` child processes: its founding, and the view that the scenarios have of it.

mod actions;
mod processes;

use std::future::ready;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, bail};
use ringkv::Client;
use ringkv::eventual::Resolve;
use ringkv_admin::health::{Verdict, answers};
use ringkv_admin::{Admin, KeyspaceOptions, Survey};
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::msg::admin::{InitOptions, SettingsChange};

use super::runner::{STEP_TIMEOUT, repeat};
use super::{DemoArgs, lock};
use crate::ClusterArgs;
use crate::monitor::dashboard::Dashboard;
use crate::output::strings;
pub use actions::Action;
pub use processes::{Done, NODES_MAX, Processes};

/// What a variant of the demo needs of its cluster.
pub struct Setup {
    /// The shards of each pool, unless the cluster chooses the number.
    pub shards: Option<u32>,
    /// The keyspaces to create, each with its data type if it is eventual.
    pub keyspaces: &'static [(&'static str, Option<Resolve>)],
    /// The time limit of a call of [`Demo::client`], unless it is the client's default.
    pub call_timeout: Option<Duration>,
}

/// A cluster that has been founded.
pub struct Demo {
    /// Polls the nodes, also if no page is served.
    pub dashboard: Dashboard,
    /// A client of the keyspace `default`.
    pub client: Client,
    /// The addresses of the founding nodes.
    pub seeds: Vec<String>,
    admin: Admin,
    /// The survey at the start, for the case that the dashboard has none.
    first_survey: Arc<Survey>,
    processes: Arc<Mutex<Processes>>,
}

impl Demo {
    /// Founds a cluster of the waiting `processes`. Returns once it is healthy, and every store knows the keyspaces.
    pub async fn found(processes: Arc<Mutex<Processes>>, args: &DemoArgs, setup: Setup) -> anyhow::Result<Arc<Demo>> {
        let seeds = strings(lock(&processes).cluster.addresses());
        let timeout_ms = Some(STEP_TIMEOUT.as_millis() as u32);
        // The demo's cluster is unsecured, whatever credential the environment has.
        let target = ClusterArgs { seeds, timeout_ms, credential: None.into(), ..ClusterArgs::default() };
        // A script in the terminal follows the same shards from its start to its end.
        let settings = SettingsChange { auto_split: (!args.ui).then_some(false), ..SettingsChange::default() };
        let nodes = Some(args.nodes.into());
        let replicas = Some(args.replicas);
        let shards = setup.shards;
        let options = InitOptions { nodes, replicas, shards, settings, ..InitOptions::default() };
        let founder =
            crate::manage::cluster::found(&target, options).await.context("cannot found the demo's cluster")?;
        let mut admin = crate::manage::cluster::wait_until_ready(&founder).await?;
        let mut epoch = admin.map.epoch;
        for (name, resolve) in setup.keyspaces {
            let eventual = resolve.map(|resolve| EventualSetting { resolve, read_quorum: None, write_quorum: None });
            let options = KeyspaceOptions { replicas, shards, eventual, ..KeyspaceOptions::default() };
            epoch = admin.create_keyspace(name, options).await?;
        }

        let dashboard = Dashboard::start(target.seed_addresses()?);
        let is_ready = |survey: &Arc<Survey>| {
            let has_keyspaces = survey.replies.values().flatten().all(|status| status.epoch >= epoch);
            survey.map.epoch >= epoch && has_keyspaces && is_healthy(survey)
        };
        let survey = repeat(STEP_TIMEOUT, || ready(dashboard.survey().filter(is_ready)), Option::is_some).await;
        let first_survey = survey.context("the demo's cluster does not become healthy")?;
        lock(&processes).update(&first_survey);
        let mut client = Client::builder().seeds(&target.seeds).connect_timeout(STEP_TIMEOUT);
        if let Some(limit) = setup.call_timeout {
            client = client.call_timeout(limit);
        }
        let client = client.connect().await.context("cannot connect to the demo's nodes")?;
        Ok(Arc::new(Demo { dashboard, client, seeds: target.seeds, admin, first_survey, processes }))
    }

    /// Returns the newest map, and the stores' latest reports. They may be a few hundred ms old.
    pub fn survey(&self) -> Arc<Survey> {
        self.dashboard.survey().unwrap_or_else(|| self.first_survey.clone())
    }

    /// Returns an admin handle with the newest map.
    pub fn admin(&self) -> Admin {
        let mut admin = self.admin.clone();
        admin.map = self.survey().map.clone();
        admin
    }

    /// Locks the processes, and tells them of the nodes that have joined or left.
    pub fn processes(&self) -> MutexGuard<'_, Processes> {
        // The survey is taken under the lock, so that an older map never follows a newer one.
        let mut processes = lock(&self.processes);
        processes.update(&self.survey());
        processes
    }

    /// Returns whether the cluster is healthy, every node runs as a member, and no link is cut.
    pub fn is_intact(&self, survey: &Survey) -> bool {
        is_healthy(survey) && self.processes().is_intact()
    }
}

/// Returns whether every node answers, and no shard has a problem.
fn is_healthy(survey: &Survey) -> bool {
    survey.health.verdict() == Verdict::Healthy && survey.map.nodes.iter().all(|node| answers(node, &survey.replies))
}

/// The time for which a failure waits for a signal that may explain it.
const SIGNAL_DELAY_MAX: Duration = Duration::from_secs(2);

/// Runs `work` until `stop`, after which the result is `None`. Fails with a node's log if that node exits by itself.
pub async fn supervise<T>(
    processes: &Mutex<Processes>,
    stop: impl Future<Output = ()>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Option<T>> {
    let check = || ready(lock(processes).cluster.check_running());
    let mut stop = std::pin::pin!(stop);
    let result = tokio::select! {
        biased;
        () = &mut stop => return Ok(None),
        Err(exit) = repeat(Duration::MAX, check, Result::is_err) => Err(exit),
        // The exit of a node explains a failure better than the request that has noticed it.
        result = work => check().await.and(result).map(Some),
    };
    // Ctrl-C also stops the nodes, and a node can exit before the runtime has delivered this process's signal.
    let is_interrupted = result.is_err() && tokio::time::timeout(SIGNAL_DELAY_MAX, stop).await.is_ok();
    if is_interrupted { Ok(None) } else { result }
}

/// Returns the path of `kvnode`, which must be in the same directory as this executable.
pub fn kvnode_path() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("cannot find the path of the kvctl executable")?;
    let program = exe.with_file_name("kvnode");
    if !program.is_file() {
        bail!("{} not found; build it with `cargo build --release -p kvnode`", program.display());
    }
    Ok(program)
}
