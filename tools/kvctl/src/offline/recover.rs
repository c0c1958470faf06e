//! `kvctl recover`: makes the survivors of a cluster serve again after a majority is lost for good.
//!
//! `online` leaves the work to the meta leader. Without a meta group, each stopped survivor describes its replicas in a
//! *survey*. The plan is a pure function of all surveys, so every survivor computes the same new cluster map, and
//! writes it to its own files. The stores do the rest when they start. See `docs/design/accidents.md`.

mod files;
mod online;
mod report;
mod survey;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use serde_json::json;

use super::data_dir::LockMode;
use crate::cluster_args::ClusterArgs;
use files::NodeFiles;
use report::Summary;
use survey::SurveyFile;

/// The help text for the exit codes.
pub const EXIT_CODES: &str = "Exit codes:
  0  The survey is written, the recovery is applied, or the cluster needs none.
  1  The cluster needs a recovery, but --accept-loss is missing. Nothing was changed.
  2  The command failed.
`recover online` also has the exit codes of the other commands on a cluster, such as 3 if its wait has ended.";

/// The steps of a recovery.
#[derive(Debug, Subcommand)]
pub enum RecoverCommand {
    /// Show what the loss of some nodes costs; with --accept-loss, recover their shards while the cluster serves.
    ///
    /// This needs a majority of the meta group, which survives two of five or more nodes. It changes only the shards
    /// that cannot elect a leader. No node and no client restarts. Otherwise use `survey` and `apply`.
    Online(Box<online::OnlineArgs>),
    /// Describe the replicas of one stopped node in a file. Run this on every surviving node.
    ///
    /// The file holds the cluster map, and thus the keys of a secured cluster. Protect it like a data directory.
    Survey {
        /// The node's data directory.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The file to create.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Do not read the tables. The survey is then fast, but the recovery may keep a corrupt replica and delete an
        /// intact one.
        #[arg(long)]
        no_verify: bool,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Show what a recovery may lose; with --accept-loss, apply it to one stopped node.
    ///
    /// Run this on every surviving node, with the same surveys. A node without a survey counts as lost, and cannot
    /// return with its data.
    Apply {
        /// The node's data directory.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The surveys of all surviving nodes.
        #[arg(required = true, value_name = "SURVEY")]
        surveys: Vec<PathBuf>,
        /// Change the node's files. This cannot be undone.
        #[arg(long)]
        accept_loss: bool,
        /// Make a separate cluster even if no majority is lost. This is `recover fork` for copies on several machines.
        #[arg(long)]
        fork: bool,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Turn copies of a cluster's data directories into a separate cluster, for example for staging.
    ///
    /// The copies get a new cluster ID, so they and the originals refuse each other. They keep the data, the tokens and
    /// the CA. Never run this on the originals. If it is interrupted, make new copies.
    Fork {
        /// The copies: one data directory for each node.
        #[arg(required = true, value_name = "DIR")]
        data_dirs: Vec<PathBuf>,
        /// Go on although the copy of a node is missing, or a shard has no majority.
        #[arg(long)]
        accept_loss: bool,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
}

impl RecoverCommand {
    pub fn cluster_args(&self) -> Option<&ClusterArgs> {
        if let RecoverCommand::Online(args) = self { Some(&args.cluster) } else { None }
    }
}

/// Runs `kvctl recover`.
pub async fn run(command: RecoverCommand) -> anyhow::Result<ExitCode> {
    match command {
        RecoverCommand::Online(args) => online::run(*args).await,
        RecoverCommand::Survey { data_dir, out, no_verify, json } => {
            write_survey(&data_dir, &out, !no_verify, json).await
        }
        RecoverCommand::Apply { data_dir, surveys, accept_loss, fork, json } => {
            let surveys = surveys.iter().map(|path| SurveyFile::read(path)).collect::<Result<_, _>>()?;
            apply(&data_dir, surveys, (accept_loss, fork), json).await
        }
        RecoverCommand::Fork { data_dirs, accept_loss, json } => fork(&data_dirs, accept_loss, json).await,
    }
}

async fn fork(data_dirs: &[PathBuf], accept_loss: bool, as_json: bool) -> anyhow::Result<ExitCode> {
    let nodes: Vec<_> =
        data_dirs.iter().map(|dir| NodeFiles::lock(dir, LockMode::Exclusive)).collect::<Result<_, _>>()?;
    let mut surveys = Vec::new();
    for files in &nodes {
        surveys.push(SurveyFile::take(files, true).await?);
    }
    let plan = survey::plan(&surveys, true)?;
    let missing =
        Vec::from_iter(plan.old.nodes.iter().filter(|it| !plan.survivors.contains(&it.id)).map(|it| &*it.name));
    let state = if (plan.is_needed() || !missing.is_empty()) && !accept_loss {
        report::State::Proposed
    } else {
        report::State::Applied
    };
    for files in nodes.iter().filter(|_| state == report::State::Applied) {
        files.apply(&plan).await.context("the fork is incomplete; remove the cause, and make new copies")?;
    }
    crate::print_best_effort(match state {
        _ if as_json => format!("{:#}", Summary::offline(&plan).json(state)),
        report::State::Proposed if !missing.is_empty() => format!(
            "{}\n\nNothing was changed, because no copy of {} was given. Pass all copies, or add --accept-loss and \
             delete the others.",
            Summary::offline(&plan).text(),
            missing.join(", ")
        ),
        report::State::Proposed => report::offline_text(&plan, state),
        _ => format!("The copies are now cluster {}. Start them with their own addresses and seeds.", plan.map.cluster),
    });
    Ok(state.exit_code().into())
}

async fn write_survey(data_dir: &Path, out: &Path, verify: bool, as_json: bool) -> anyhow::Result<ExitCode> {
    let survey = SurveyFile::take(&NodeFiles::lock(data_dir, LockMode::Shared)?, verify).await?;
    survey.write(out)?;
    let node = survey.node;
    let replicas = survey.replicas.len();
    let file = out.display();
    if as_json {
        let corrupt_stores = &survey.corrupt_stores;
        crate::print_best_effort(json!({ "node": node, "replicas": replicas, "corrupt_stores": corrupt_stores }));
    } else {
        let replicas = crate::output::count(replicas, "replica");
        crate::print_best_effort(format_args!("node {node} has {replicas}; copy {file} to every surviving node"));
    }
    Ok(ExitCode::SUCCESS)
}

async fn apply(
    data_dir: &Path,
    surveys: Vec<SurveyFile>,
    (accept_loss, is_fork): (bool, bool),
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let files = NodeFiles::lock(data_dir, if accept_loss { LockMode::Exclusive } else { LockMode::Shared })?;
    let node = files.node;
    let dir = data_dir.display();
    let own = surveys.iter().find(|survey| survey.node == node);
    let own = own.with_context(|| format!("none of the surveys is that of node {node} in {dir}; add its survey"))?;
    let plan = survey::plan(&surveys, is_fork)?;
    let is_applied = files.cluster == plan.map.cluster;
    if !is_applied {
        if files.cluster != plan.old.cluster {
            bail!("{dir} belongs to cluster {}, but the surveys to {}; take new ones", files.cluster, plan.old.cluster);
        }
        // A node that has run may have longer logs, so the plan could keep the wrong replica.
        ensure!(
            files.boots() == own.boots,
            "node {node} has run since its survey, so nothing was changed; stop all survivors, and survey them again"
        );
    }
    let state = match (is_applied, plan.is_needed() || plan.has_copies, accept_loss) {
        (true, ..) => report::State::Applied,
        (false, false, _) => report::State::NotNeeded,
        (false, true, false) => report::State::Proposed,
        (false, true, true) => {
            let applied = files.apply(&plan).await;
            applied.context("the recovery is incomplete; remove the cause, and run the same command again")?;
            report::State::Applied
        }
    };
    crate::print_best_effort(if as_json {
        format!("{:#}", Summary::offline(&plan).json(state))
    } else {
        report::offline_text(&plan, state)
    });
    Ok(state.exit_code().into())
}
