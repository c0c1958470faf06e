//! `kvbench suite`: starts ringkv and its peers in turn, and runs the standard benchmarks on each.
//!
//! [`plan`] lists the rows, [`servers`] owns the processes, [`load`] measures one row, and [`tables`] and [`chart`]
//! present the [`results`]. `docs/project/benchmarking.md` describes the method.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use ringkv_process::errln;
use tokio::signal::unix::{SignalKind, signal};

use crate::output;

mod chart;
mod experiments;
mod load;
mod machine;
mod plan;
mod process;
mod results;
mod servers;
mod tables;

use machine::Machine;
use plan::{Case, Dataset, Group, Stage, System};
use results::{Measurement, Results, Sample};
use servers::{Servers, Setup};

/// Starts ringkv, Valkey, Kvrocks and etcd in turn, and runs the standard benchmarks on each
///
/// The servers share one CPU, and the load uses another. The results are Markdown tables on standard output. A peer
/// that is not on PATH is skipped.
///
/// Exit code: 0 if every row was measured, 1 if a row failed or the run was interrupted, 2 if the suite could not run.
#[derive(Debug, clap::Args)]
pub struct SuiteArgs {
    /// Groups to run, separated by commas [default: all except the experiments].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "GROUP")]
    groups: Vec<Group>,
    /// Systems to measure, separated by commas [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SYSTEM")]
    systems: Vec<System>,
    /// Uses 1% of the data and short runs. This checks the set-up; its figures are not comparable.
    #[arg(long)]
    quick: bool,
    /// Measured time of each row, in seconds [default: 2; 0.3 with --quick].
    #[arg(long, value_name = "S")]
    seconds: Option<f64>,
    /// Directory in which the servers get a temporary folder. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of kvnode, kvctl and kvproxy [default: that of kvbench].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The other kvnode of the group `cpu` [default: the same program, which shows the noise].
    #[arg(long, value_name = "FILE")]
    baseline_kvnode: Option<PathBuf>,
    /// Writes all measurements to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Writes a chart of the standard groups to this file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// Runs the suite and writes its results. Returns whether every row was measured.
pub async fn run(args: &SuiteArgs) -> anyhow::Result<bool> {
    let seconds = args.seconds.unwrap_or(if args.quick { 0.3 } else { 2.0 });
    ensure!((0.01..=3600.0).contains(&seconds), "--seconds must be from 0.01 to 3600");
    output::check_paths(&[&args.json, &args.svg])?;
    // The handlers come before the first file, so that no signal can leave one behind.
    let listen = |kind| signal(kind).context("cannot install a signal handler");
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut hangup = listen(SignalKind::hangup())?;

    let is_experiment = |group: &Group| group.experiment_dataset(args.quick).is_some();
    let mut groups = or_all(&args.groups);
    groups.retain(|group| !is_experiment(group) || args.groups.contains(group));
    let experiments: Vec<_> = groups.iter().copied().filter(is_experiment).collect();
    ensure!(args.baseline_kvnode.is_none() || groups.contains(&Group::Cpu), "--baseline-kvnode needs --groups cpu");
    let rows = plan::rows(&groups, args.quick);
    let machine = Machine::prepare(args, plan::largest_dataset_bytes(&groups, args.quick))?;
    let mut results = Results::new(&machine, rows, seconds, args.quick);
    for system in or_all(&args.systems) {
        match machine.version(system).await {
            Ok(version) => results.systems.push((system, version)),
            Err(error) if system == System::Ringkv => return Err(error),
            Err(error) => {
                errln!("kvbench: skipping {system}: {error:#}");
                results.skipped.push((system, format!("{error:#}")));
            }
        }
    }
    let stages = plan::stages(&results.rows, &results.measured_systems());
    let steps = experiments.len() + stages.iter().map(|stage| 1 + stage.cases.len()).sum::<usize>();
    ensure!(steps > 0, "no row applies to an installed system; check --groups and --systems");

    let (started, bar) = (Instant::now(), progress_bar(steps));
    let mut suite = Suite { machine: &machine, results: &mut results, bar: &bar };
    let is_complete = tokio::select! {
        () = suite.run(&stages, &experiments) => true,
        _ = interrupt.recv() => false,
        _ = terminate.recv() => false,
        _ = hangup.recv() => false,
    };
    bar.finish_and_clear();
    drop(machine);
    (results.interrupted, results.elapsed_s) = (!is_complete, started.elapsed().as_secs_f64());
    write_results(args, &results)?;
    Ok(is_complete && results.failures().next().is_none() && results.failed_experiments.is_empty())
}

fn or_all<T: ValueEnum + PartialEq>(chosen: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| chosen.is_empty() || chosen.contains(value)).cloned().collect()
}

fn write_results(args: &SuiteArgs, results: &Results) -> anyhow::Result<()> {
    // Each output is attempted even if another fails, because a run is expensive to repeat.
    let printed = output::print(&tables::render(results)).context("writing to standard output");
    let json = args
        .json
        .as_ref()
        .map_or(Ok(()), |path| output::write(path, |file| Ok(serde_json::to_writer_pretty(file, results)?)));
    let svg = args.svg.as_ref().map_or(Ok(()), |path| output::write(path, |file| chart::write(results, file)));
    printed.and(json).and(svg)
}

fn progress_bar(steps: usize) -> ProgressBar {
    let bar = ProgressBar::new(steps as u64);
    if let Ok(style) = ProgressStyle::with_template("{elapsed_precise} {bar:24} {pos}/{len} {wide_msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(std::time::Duration::from_secs(1));
    bar
}

/// A run in progress. Dropping one of its futures kills the servers.
struct Suite<'a> {
    machine: &'a Machine,
    results: &'a mut Results,
    bar: &'a ProgressBar,
}

impl Suite<'_> {
    async fn run(&mut self, stages: &[Stage], experiments: &[Group]) {
        for stage in stages {
            self.begin_step(format!("{}: loading {}", stage.system, stage.dataset));
            let servers = self.start_and_load(Setup::Usual(stage.system), stage.dataset).await;
            let mut servers = servers.map_err(|error| format!("{error:#}"));
            for case in &stage.cases {
                self.begin_step(format!("{}: {}; {}", stage.system, stage.dataset, case.load));
                let outcome = match &mut servers {
                    Ok(servers) => self.measure(servers, case).await.map_err(|error| format!("{error:#}")),
                    Err(cause) => Err(cause.clone()),
                };
                if let Err(cause) = &outcome {
                    self.bar.suspend(|| errln!("kvbench: the row failed: {cause}"));
                }
                self.results.measurements.push(Measurement { system: stage.system, case: *case, outcome });
            }
        }
        for &group in experiments {
            if let Err(error) = self.run_experiment(group).await {
                self.bar.suspend(|| errln!("kvbench: the experiment failed: {error:#}"));
                self.results.failed_experiments.push((group.title(), format!("{error:#}")));
            }
        }
    }

    /// Advances the progress bar. Without a terminal, prints a line instead.
    fn begin_step(&self, step: String) {
        self.bar.inc(1);
        if self.bar.is_hidden() {
            let (elapsed, total) = (self.bar.elapsed().as_secs(), self.bar.length().unwrap_or_default());
            errln!("[{elapsed:>4} s] {}/{total} {step}", self.bar.position());
        }
        self.bar.set_message(step);
    }

    async fn start_and_load(&self, setup: Setup, dataset: Dataset) -> anyhow::Result<Servers> {
        let started = Servers::start(self.machine, setup, dataset).await;
        let mut servers = started.context("the servers did not start")?;
        let loaded = load::fill(self.machine, &mut servers, dataset).await;
        servers.check_running().and(loaded).context("the data was not loaded")?;
        Ok(servers)
    }

    async fn measure(&self, servers: &mut Servers, case: &Case) -> anyhow::Result<Sample> {
        servers.check_running()?;
        let seed = self.results.measurements.len() as u64;
        let sample = load::measure(self.machine, servers, case, self.results.seconds, seed).await;
        // The exit of a server explains the failed calls, so it is reported first.
        servers.check_running().and(sample)
    }
}
