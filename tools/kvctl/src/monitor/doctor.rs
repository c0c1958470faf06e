//! `kvctl doctor`: gathers facts about the nodes or about this machine, checks them, and prints the findings.
//!
//! [`ringkv_admin::doctor`] has the checks.

mod render;
mod summary;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use ringkv_admin::doctor::{Report, Severity};
use ringkv_admin::overview::is_large;
use ringkv_process::machine::Machine;
use ringkv_process::machine::facts;
use ringkv_process::machine::probe::Probes;
use ringkv_wire::store_status::host::Facts;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::scope::Scope;
use crate::output::print_result;
use crate::{ClusterArgs, EXIT_FAILED};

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

/// Arguments of `kvctl doctor`.
#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// Check only this machine, as a node that is started from this shell would find it.
    #[arg(long, conflicts_with_all = ["seeds", "url", "use_context", "rack", "node", "all"])]
    local: bool,
    /// The data directory on this machine. It need not exist. Without --local, both the cluster and this machine are
    /// checked [default: ringkv-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl DoctorArgs {
    /// Returns the connection options, unless only this machine is checked.
    pub(crate) fn cluster_args(&self) -> Option<&ClusterArgs> {
        (!self.local).then_some(&self.cluster)
    }
}

/// Runs `kvctl doctor`.
pub async fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let mut report = Report::default();
    let mut map = None;
    if let Some(cluster) = args.cluster_args() {
        match cluster.connect().await {
            Ok(mut admin) => {
                let chosen = args.scope.nodes(&admin.map)?;
                report = admin.diagnose().await?;
                if !args.scope.is_default() {
                    report.keep_nodes(&chosen);
                }
                map = Some(admin.map);
            }
            Err(error) if matches!(error.downcast_ref(), Some(ringkv_net::admin::AdminError::Denied(_))) => {
                return Err(error);
            }
            Err(error) => report = Report::unreachable(&format!("{error:#}")),
        }
    }
    if args.local || args.data_dir.is_some() || report.is_unreachable {
        let facts = local_facts(args.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into())).await?;
        report.check_this_machine(facts);
    }
    let text = match map {
        Some(map) if args.scope.is_default() && is_large(&map) => summary::text(&report, &map),
        _ => render::text(&report, !args.scope.is_default()),
    };
    print_result(&args.cluster, render::json(&report), text);
    Ok(ExitCode::from(match report.findings.worst() {
        _ if report.is_unreachable => EXIT_FAILED,
        None | Some(Severity::Note) => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Error) => 3,
    }))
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
        let probes = Probes::run(ringkv_storage::disk::files::supports_direct_io(existing));
        let mut facts = facts::collect(&Machine::detect(), existing, &probes);
        facts::measure_fsync(&mut facts.disk, existing);
        facts
    };
    Ok(timeout(LOCAL_TIMEOUT, tokio::task::spawn_blocking(collect)).await.ok().context(stuck)??)
}
