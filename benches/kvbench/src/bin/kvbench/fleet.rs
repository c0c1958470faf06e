//! `kvbench fleet`: the control plane of a large cluster, on one machine.
//!
//! Three real nodes host the meta group, and a real [`data_node`] serves a load. [`hollow`] processes play all other
//! nodes, as in Kubernetes' Kubemark.
//! [`processes`] starts them, [`steps`] disturbs and measures them, and [`report`] presents the results.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use clap::value_parser;
use ringkv_process::errln;
use ringkv_process::signals::ShutdownSignals;

use crate::output;

mod connection;
mod data_node;
mod founding;
pub mod hollow;
mod processes;
mod report;
mod steps;

use processes::Fleet;
use report::{Report, Run};
use steps::Step;

/// With fewer nodes, a zone has no disk space for the replicas of a dead one.
const ZONE_NODES_MIN: u16 = 3;

/// Runs the control plane of a large cluster on this machine, and measures its meta leader
///
/// Three real nodes host the meta group, and a fourth one serves a checked load. All other nodes are hollow: they speak
/// the real protocol and report 128 GiB of user data per store, but store nothing. The run creates keyspaces, adds
/// nodes, kills a node, a zone and all nodes, takes a snapshot, runs kvctl, and kills the meta leader. It prints a
/// Markdown table.
///
/// Exit code: 0 if every step succeeded with all stores confirmed, the load was served, and the meta group had no
/// needless election, 1 if not, 2 if the run could not start. A failed run keeps the logs.
#[derive(Debug, Clone, clap::Args)]
pub struct FleetArgs {
    /// Hollow nodes that found the cluster, at least 3 per zone.
    #[arg(long, default_value_t = 256, value_name = "N", value_parser = value_parser!(u16).range(9..=2048))]
    nodes: u16,
    /// Stores of each hollow node.
    #[arg(long, default_value_t = 32, value_name = "N", value_parser = value_parser!(u16).range(1..=256))]
    stores: u16,
    /// Zones, which the nodes name as their racks.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = value_parser!(u16).range(3..=16))]
    zones: u16,
    /// Nodes that join at once [default: a tenth of --nodes, and at least one per zone].
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=256))]
    joins: Option<u16>,
    /// Secures the cluster.
    #[arg(long)]
    tls: bool,
    /// The steps after the founding [default: all]. They run in the order of the possible values.
    #[arg(long, value_delimiter = ',', value_name = "STEP,..")]
    steps: Vec<Step>,
    /// Duration of the step `idle`.
    #[arg(long, default_value_t = 15, value_name = "S", value_parser = value_parser!(u16).range(1..))]
    idle_seconds: u16,
    /// Time limit of each step.
    #[arg(long, default_value_t = 180, value_name = "S")]
    step_seconds: u16,
    /// Keeps the cluster running until Ctrl-C, for kvctl and its live page. `--steps found` skips the other steps.
    #[arg(long)]
    keep: bool,
    /// Directory in which the nodes get a temporary folder.
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of kvnode and kvctl [default: that of kvbench].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Writes all results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Plots the meta leader's CPU time and memory by the number of stores. Adds short runs with 1/8, 1/4 and 1/2 of
    /// the nodes, as far as those are at least 9.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

impl FleetArgs {
    fn joins(&self) -> u16 {
        self.joins.unwrap_or((self.nodes / 10).max(self.zones))
    }

    fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = match &self.bin_dir {
            Some(dir) => dir.join(name),
            None => std::env::current_exe().context("cannot locate kvbench; pass --bin-dir")?.with_file_name(name),
        };
        ensure!(path.is_file(), "{} does not exist; build it, or pass --bin-dir", path.display());
        Ok(path)
    }

    /// Returns the options of each run, the smallest first.
    fn runs(&self) -> Vec<FleetArgs> {
        let sizes = [8, 4, 2].into_iter().map(|divisor| self.nodes / divisor);
        let plotted = sizes.filter(|&nodes| self.svg.is_some() && nodes >= ZONE_NODES_MIN * self.zones);
        let short = |nodes| FleetArgs { nodes, steps: vec![Step::Idle, Step::KillLeader], ..self.clone() };
        plotted.map(short).chain([self.clone()]).collect()
    }
}

/// Runs the fleets and writes their results. Returns whether all have passed.
pub async fn run(args: &FleetArgs) -> anyhow::Result<bool> {
    ensure!(args.nodes >= ZONE_NODES_MIN * args.zones, "--nodes must be at least {ZONE_NODES_MIN} times --zones");
    output::check_paths(&[&args.json, &args.svg])?;
    args.program("kvnode").and(args.program("kvctl"))?;
    let mut signals = ShutdownSignals::listen(false).context("cannot install a signal handler")?;
    let dir = tempfile::Builder::new().prefix("kvbench-fleet-").tempdir_in(&args.dir);
    let dir = dir.with_context(|| format!("cannot create a folder in {}; choose another --dir", args.dir.display()))?;

    let mut report = Report::new(args);
    let last = tokio::select! {
        last = run_all(args, dir.path(), &mut report) => last,
        signal = signals.next() => Err(anyhow!("interrupted by {signal}")),
    };
    report.failures.extend(last.as_ref().err().map(|error| format!("{error:#}")));
    // Each output is attempted even if another fails, because a run is expensive to repeat.
    let printed = output::print(&report.text()).context("writing to standard output");
    let json = args.json.iter().try_for_each(|path| output::write(path, |to| Ok(serde_json::to_writer(to, &report)?)));
    let svg = args.svg.iter().try_for_each(|path| output::write(path, |to| report.write_svg(to)));

    if let Some(mut fleet) = last.ok().flatten().filter(|_| args.keep) {
        fleet.start_real_nodes()?;
        errln!("kvbench: the cluster runs until Ctrl-C; try `kvctl {} status`", fleet.kvctl_flags().join(" "));
        signals.next().await;
    }
    if !report.failures.is_empty() {
        let kept = dir.keep();
        errln!("kvbench: the logs are in {}", kept.display());
    }
    printed.and(json).and(svg).map(|()| report.failures.is_empty())
}

/// Runs one fleet after another, and returns the last one.
async fn run_all(args: &FleetArgs, dir: &Path, report: &mut Report) -> anyhow::Result<Option<Fleet>> {
    let mut last = None;
    for args in args.runs() {
        drop(last.take());
        report.runs.push(Run { nodes: args.nodes, ..Run::default() });
        let dir = dir.join(format!("{}-nodes", args.nodes));
        let fleet = last.insert(Fleet::new(args, dir)?);
        steps::run(fleet, report).await;
    }
    Ok(last)
}
