//! `kvbench suite`: starts ringkv and its peers, and runs the standard benchmarks on each in turn.
//!
//! [`plan`] lists the rows, [`servers`] owns the processes, [`load`] measures one row, and [`tables`] and [`chart`]
//! present the [`results`]. `docs/project/benchmarking.md` describes the method.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use ringkv_process::errln;
use tokio::signal::unix::{SignalKind, signal};

use crate::output;

mod cgroup;
mod chart;
mod experiments;
mod external;
mod load;
mod machine;
mod plan;
mod process;
mod results;
mod servers;
mod tables;

use experiments::memory::Data;
use experiments::targets::TargetRow;
use external::External;
use machine::Machine;
use plan::{Case, Dataset, Group, Stage, System};
use results::{Results, Sample};
pub use servers::wait_for_listener;
use servers::{Servers, Setup};

/// Starts ringkv, Valkey, Kvrocks and etcd with three durable copies, and runs the standard benchmarks on each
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
    /// Rows of the group `targets`, separated by commas [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "ROW")]
    rows: Vec<TargetRow>,
    /// Data of the group `memory`, separated by commas [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    data: Vec<Data>,
    /// Systems to measure, separated by commas [default: all].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SYSTEM")]
    systems: Vec<System>,
    /// Measures this running cluster, such as `ringkv://db1,db2`, instead of local nodes. The run overwrites keys in
    /// the URL's keyspace, or else in `kvbench`. The default groups are then goals, rates and ycsb, and a peer
    /// runs only if --systems names it.
    #[arg(long)]
    url: Option<String>,
    /// File with the credential for --url [default: $RINGKV_CREDENTIAL_FILE, or else $RINGKV_CREDENTIAL].
    #[arg(long, value_name = "FILE", requires = "url")]
    credential_file: Option<PathBuf>,
    /// Uses 1% of the data and short runs. This checks the set-up; its figures are not comparable.
    #[arg(long)]
    quick: bool,
    /// Measured time of each run, in seconds [default: 1.5; 0.3 with --quick].
    #[arg(long, value_name = "S")]
    seconds: Option<f64>,
    /// Runs of each row, whose median is reported [default: 3; 1 with --quick].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    runs: Option<u8>,
    /// Directory in which the servers get a temporary folder. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of kvnode, kvctl and kvproxy [default: that of kvbench].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The other kvnode of the groups `cpu`, `stores` and `memory` [default for `cpu`: the same program, which shows
    /// the noise]. The group `stores`, and the row `client-cpu` of the group `targets`, use the kvbench beside it.
    #[arg(long, value_name = "FILE")]
    baseline_kvnode: Option<PathBuf>,
    /// Fails the group `costs` if instructions or allocations exceed their budgets in this file by more than 10%.
    #[arg(long, value_name = "FILE", conflicts_with = "quick")]
    budgets: Option<PathBuf>,
    /// Writes the measured costs to the file of --budgets, instead of checking them.
    #[arg(long, requires = "budgets")]
    update_budgets: bool,
    /// Writes all measurements to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Writes a chart of the standard groups and of `stores` to this file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// Runs the suite and writes its results. Returns whether every row was measured.
pub async fn run(args: &SuiteArgs) -> anyhow::Result<bool> {
    let seconds = args.seconds.unwrap_or(if args.quick { 0.3 } else { 1.5 });
    ensure!((0.01..=3600.0).contains(&seconds), "--seconds must be from 0.01 to 3600");
    output::check_paths(&[&args.json, &args.svg, &args.budgets])?;
    let (groups, experiments) = choose_groups(args)?;
    let external = match &args.url {
        Some(url) => Some(External::connect(url, args.credential_file.as_deref()).await?),
        None => None,
    };
    // The handlers come before the first file, so that no signal can leave one behind.
    let listen = |kind| signal(kind).context("cannot install a signal handler");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hangup = listen(SignalKind::hangup())?;

    let rows = plan::rows(&groups, args.quick).into_iter();
    let rows = rows.filter(|row| external.is_none() || row.case.fits_any_cluster()).collect();
    let machine =
        Machine::prepare(args, plan::largest_dataset_bytes(&groups, &or_all(&args.data), args.quick), external)?;
    let runs = args.runs.unwrap_or(if args.quick { 1 } else { 3 });
    let mut results = Results::new(&machine, rows, seconds, runs, args.quick);
    let is_alone = args.url.is_some() && args.systems.is_empty();
    for system in or_all(if is_alone { &[System::Ringkv] } else { &args.systems }) {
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
    let steps = experiments.len() + stages.iter().map(|stage| stage.systems.len() + stage.cases.len()).sum::<usize>();
    ensure!(
        steps > 0,
        "no row applies to an installed system; check --groups and --systems (some groups exclude --url)"
    );

    let started = Instant::now();
    let bar = progress_bar(steps);
    let mut suite = Suite { args, machine: &machine, results: &mut results, bar: &bar };
    let is_complete = tokio::select! {
        () = suite.run(&stages, &experiments) => true,
        _ = interrupt.recv() => false,
        _ = terminate.recv() => false,
        _ = hangup.recv() => false,
    };
    bar.finish_and_clear();
    drop(machine);
    results.interrupted = !is_complete;
    results.elapsed_s = started.elapsed().as_secs_f64();
    write_results(args, &results)?;
    Ok(is_complete && results.failures().next().is_none() && results.failed_experiments.is_empty())
}

/// Returns the groups to run, and the experiments among them.
fn choose_groups(args: &SuiteArgs) -> anyhow::Result<(Vec<Group>, Vec<Group>)> {
    let is_experiment = |group: &Group| group.experiment_dataset(args.quick).is_some();
    let mut groups =
        or_all(if args.url.is_some() && args.groups.is_empty() { &external::GROUPS } else { &args.groups });
    groups.retain(|group| !is_experiment(group) || args.groups.contains(group));
    let experiments: Vec<_> = groups.iter().copied().filter(is_experiment).collect();
    let has_targets = groups.contains(&Group::Targets);
    let uses_baseline = has_targets || [Group::Cpu, Group::Stores, Group::Memory].iter().any(|it| groups.contains(it));
    ensure!(
        args.baseline_kvnode.is_none() || uses_baseline,
        "--baseline-kvnode needs --groups cpu, stores, memory or targets"
    );
    ensure!(args.rows.is_empty() || has_targets, "--rows needs --groups targets");
    ensure!(args.data.is_empty() || groups.contains(&Group::Memory), "--data needs --groups memory");
    ensure!(args.budgets.is_none() || groups.contains(&Group::Costs), "--budgets needs --groups costs");
    ensure!(args.url.is_none() || experiments.is_empty(), "an experiment starts its own nodes; omit --url");
    Ok((groups, experiments))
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
    args: &'a SuiteArgs,
    machine: &'a Machine,
    results: &'a mut Results,
    bar: &'a ProgressBar,
}

impl Suite<'_> {
    async fn run(&mut self, stages: &[Stage], experiments: &[Group]) {
        for stage in stages {
            self.run_stage(stage).await;
        }
        for &group in experiments {
            if let Err(error) = self.run_experiment(group).await {
                self.bar.suspend(|| errln!("kvbench: the experiment failed: {error:#}"));
                self.results.failed_experiments.push((group.title(), format!("{error:#}")));
            }
        }
    }

    /// Loads all systems, which then alternate in each row, so that a change of the machine's speed affects them all.
    async fn run_stage(&mut self, stage: &Stage) {
        let mut started = Vec::new();
        for &system in &stage.systems {
            self.begin_step(format!("{system}: loading {}", stage.dataset));
            let servers = self.start_and_load(Setup::Usual(system), stage.dataset).await;
            started.push(servers.map_err(|error| format!("{error:#}")));
        }
        for (row, case) in stage.cases.iter().enumerate() {
            self.begin_step(format!("{}; {}", stage.dataset, case.load));
            let systems = stage.systems.iter().enumerate().filter(|(_, system)| case.applies_to(**system));
            for (run, (at, &system)) in
                (0..self.results.runs).flat_map(|run| std::iter::repeat(run).zip(systems.clone()))
            {
                if self.results.outcome(system, case).is_some_and(Result::is_err) {
                    continue;
                }
                // The wait fails only for a server that has exited, and the run of that server reports the cause.
                join_all(started.iter().flatten().map(|servers| servers.wait_until_idle(load::IDLE_WAIT))).await;
                let seed = (row as u64) << 8 | u64::from(run);
                let outcome = match &mut started[at] {
                    Ok(servers) => self.measure(servers, case, seed).await.map_err(|error| format!("{error:#}")),
                    Err(cause) => Err(cause.clone()),
                };
                if let Err(cause) = &outcome {
                    self.bar.suspend(|| errln!("kvbench: the row failed on {system}: {cause}"));
                }
                self.results.add_run(system, *case, outcome);
            }
        }
    }

    /// Advances the progress bar. Without a terminal, prints a line instead.
    fn begin_step(&self, step: String) {
        self.bar.inc(1);
        if self.bar.is_hidden() {
            let elapsed = self.bar.elapsed().as_secs();
            let total = self.bar.length().unwrap_or_default();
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

    async fn measure(&self, servers: &mut Servers, case: &Case, seed: u64) -> anyhow::Result<Sample> {
        servers.check_running()?;
        let sample = load::measure(self.machine, servers, case, self.results.seconds, seed).await;
        // The exit of a server explains the failed calls, so it is reported first.
        servers.check_running().and(sample)
    }
}
