//! `kvctl doctor`: gathers facts about the nodes or about this machine, checks them, and prints the findings.
//!
//! This file does all the I/O. The checks are pure functions: [`machine`] checks one machine, whether it runs a node or
//! only kvctl, [`cluster`], [`clocks`] and [`balance`] compare the nodes, and [`shards`] judges the shard counts.

mod balance;
mod clocks;
mod cluster;
mod finding;
mod machine;
mod render;
mod shards;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use ringkv::{NodeId, StoreId};
use ringkv_machine::Machine;
use ringkv_machine::facts::{self, wall_ms};
use ringkv_machine::probe::Probes;
use ringkv_wire::access::Right;
use ringkv_wire::ring::topology::NodeInfo;
use ringkv_wire::store_status::host::Facts;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::admin::{self, Admin};
use crate::monitor::status::Survey;
use crate::monitor::status::health::ShardState;
use crate::output::print_result;
use crate::{ClusterArgs, EXIT_FAILED};
use clocks::Offset;
use finding::{Check, Findings, Severity};
use machine::Subject;

pub const EXIT_CODES: &str = "\
Exit codes:
  0  no findings, or only notes
  1  warnings
  2  invalid arguments, or no seed answers; this machine was checked instead
  3  errors";

/// The data directory of a `kvnode` without arguments.
const DEFAULT_DATA_DIR: &str = "ringkv-data";
/// The time after which the checks of this machine count as stuck, for example on a lost NFS server.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The readings of each node's clock. The one with the shortest round trip is used.
const CLOCK_SAMPLES: usize = 3;
/// The most nodes whose clocks are read at a time. More would lengthen the round trips.
const CLOCK_READERS_MAX: usize = 8;

/// Arguments of `kvctl doctor`.
#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// Check only this machine, as a node that is started from this shell would find it.
    #[arg(long, conflicts_with = "seeds")]
    local: bool,
    /// The data directory on this machine. It need not exist. Without --local, both the cluster and this machine are
    /// checked [default: ringkv-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl DoctorArgs {
    /// Returns the connection options, unless only this machine is checked.
    pub(crate) fn cluster_args(&self) -> Option<&ClusterArgs> {
        (!self.local).then_some(&self.cluster)
    }
}

/// The machines that were examined, and the findings about them.
#[derive(Debug, Default)]
struct Report {
    subjects: Vec<Subject>,
    findings: Findings,
    /// Whether a seed was asked, and none has answered.
    is_unreachable: bool,
}

/// Runs `kvctl doctor`.
pub async fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let mut report = Report::default();
    if let Some(cluster) = args.cluster_args() {
        match Admin::connect(cluster).await {
            Ok(admin) => examine_cluster(admin.require(Right::Monitor)?, cluster, &mut report).await?,
            Err(error) if matches!(error.downcast_ref(), Some(ringkv::AdminError::Denied(_))) => return Err(error),
            Err(error) => {
                cluster::no_seed_answers(&format!("{error:#}"), &mut report.findings);
                report.is_unreachable = true;
            }
        }
    }
    if args.local || args.data_dir.is_some() || report.is_unreachable {
        let facts = local_facts(args.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into())).await?;
        report.subjects.push(Subject::this_machine(facts));
    }
    report.subjects.iter().for_each(|subject| machine::check(subject, &mut report.findings));
    print_result(&args.cluster, render::json(&report), render::text(&report));
    Ok(ExitCode::from(match report.findings.worst() {
        _ if report.is_unreachable => EXIT_FAILED,
        None | Some(Severity::Note) => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Error) => 3,
    }))
}

async fn examine_cluster(mut admin: Admin, args: &ClusterArgs, report: &mut Report) -> anyhow::Result<()> {
    let (survey, bad_seeds) = tokio::join!(Survey::take(&admin), bad_seeds(&admin, args));
    let offsets = read_clocks(&admin, &survey).await;
    // Only the meta leader plans. Without one, the request would wait for its whole timeout.
    let can_plan = survey.health.meta.as_ref().is_some_and(|meta| meta.state <= ShardState::UnderReplicated);
    let plan = if can_plan { admin.plan(Vec::new()).await.ok() } else { None };

    let Report { subjects, findings, .. } = report;
    *subjects = cluster::subjects(&survey);
    bad_seeds?.iter().for_each(|(seed, error)| cluster::bad_seed(seed, error, findings));
    cluster::check(&survey, subjects, findings);
    clocks::check(&offsets, findings);
    balance::check(&survey, plan.as_ref(), subjects, findings);
    shards::check(&survey.map, findings.of(Check::Shards));
    Ok(())
}

/// Returns each seed that is not the address of a member and does not answer, with its error.
async fn bad_seeds(admin: &Admin, args: &ClusterArgs) -> anyhow::Result<Vec<(String, String)>> {
    let (dialer, mut seeds) = (admin::dialer(args)?, admin::seed_addresses(args)?);
    for node in &admin.map.nodes {
        seeds.retain(|seed| seed != node.client_address.as_ref().unwrap_or(&node.address));
    }
    let ask = async |seed| {
        let error = match timeout(args.timeout(), ringkv_net::admin::fetch_map(&dialer, seed, admin.map.cluster)).await
        {
            Ok(result) => admin::cause(result.err()?),
            Err(_) => "no reply within the timeout".to_owned(),
        };
        Some((seed.to_string(), error))
    };
    Ok(join_all(seeds.iter().map(ask)).await.into_iter().flatten().collect())
}

/// Measures how far the clock of each node that has answered is ahead of this machine's.
async fn read_clocks(admin: &Admin, survey: &Survey) -> BTreeMap<NodeId, Offset> {
    let read_once = async |store| {
        let sent_ms = wall_ms();
        let text = admin.store_status(&survey.map, store).await.ok()?;
        let received_ms = wall_ms();
        let remote_ms = serde_json::from_str::<Value>(&text).ok()?["host"]["clock"]["wall_ms"].as_u64()?;
        Offset::new(sent_ms, remote_ms, received_ms)
    };
    let read = async |store: StoreId| {
        let mut samples = Vec::new();
        while samples.len() < CLOCK_SAMPLES
            && let Some(sample) = read_once(store).await
        {
            samples.push(sample);
        }
        Some((store.node, samples.into_iter().min_by_key(Offset::width_ms)?))
    };
    let answering = |node: &NodeInfo| node.store_ids().find(|id| survey.replies.get(id).is_some_and(Result::is_ok));
    let readings = stream::iter(survey.map.nodes.iter().filter_map(answering)).map(read);
    readings.buffer_unordered(CLOCK_READERS_MAX).filter_map(std::future::ready).collect().await
}

/// Collects the facts of this process, with the file system on which `data_dir` is or would be created.
async fn local_facts(data_dir: PathBuf) -> anyhow::Result<Facts> {
    // Under a low `ulimit -f`, the probes must fail instead of killing the process.
    let _handler = signal(SignalKind::from_raw(libc::SIGXFSZ)).context("cannot handle SIGXFSZ")?;
    let stuck = format!("the file system of {} does not respond; check its disk or its server", data_dir.display());
    let collect = move || {
        let dir = std::path::absolute(&data_dir).unwrap_or(data_dir);
        let is_missing = |dir: &&Path| dir.symlink_metadata().is_err_and(|e| e.kind() == std::io::ErrorKind::NotFound);
        let existing = dir.ancestors().find(|dir| !is_missing(dir)).unwrap_or(&dir);
        let mut facts = facts::collect(&Machine::detect(), existing, &Probes::run(existing));
        facts::measure_fsync(&mut facts.disk, existing);
        facts
    };
    Ok(timeout(LOCAL_TIMEOUT, tokio::task::spawn_blocking(collect)).await.ok().context(stuck)??)
}

#[cfg(test)]
mod tests;
