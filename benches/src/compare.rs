//! `enginebench compare`: runs the same workloads on ringkv's embedded database and on other embedded engines.
//!
//! A *trial* is one workload on one engine, in a child process. A *run* is one pass over all trials.

mod args;
mod engine;
mod meters;
mod metrics;
mod trial;
mod workload;

pub use args::Args;

use crate::report::Report;
use anyhow::{Context, Result, ensure};
use engine::Engine;
use kvbench::report::chart::{self, Axis, Plot, Series};
use kvbench::report::figures::Figure;
use kvbench::report::format::{count, distinct};
use metrics::{METRICS, Metric, TrialMetrics};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::json;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use trial::{Compression, Trial};
use workload::Workload;

/// Runs all trials in `scratch` and prints the report. If a trial fails, the earlier results are still printed.
pub fn run(args: &Args, scratch: &Path, mut report: Report) -> Result<()> {
    writeln!(io::stdout(), "{}.\n", conditions(args))?;
    let mut trials = Vec::new();
    let result = run_trials(args, scratch, &report, &mut trials);
    // The sort is stable, so the ratios pair the trials of one run.
    trials.sort_by_key(|trial| (trial.workload, trial.engine));
    for trial in &trials {
        report.figures.extend(METRICS.iter().filter_map(|metric| {
            let (row, unit) = metric.name.split_once("; ").unwrap_or((metric.name, ""));
            Some(Figure::new(trial.workload.title(), row, trial.engine.name(), (metric.extract)(trial)?, unit))
        }));
    }
    report.print()?;
    if let Some(dir) = &args.svg {
        let written = METRICS.iter().try_for_each(|metric| write_chart(&trials, metric, &conditions(args), dir));
        written.with_context(|| format!("cannot write the charts to {}", dir.display()))?;
    }
    result
}

fn run_trials(args: &Args, scratch: &Path, report: &Report, done: &mut Vec<TrialMetrics>) -> Result<()> {
    let engines = args.engines()?;
    let workloads = args.workloads();
    for run in 1..=args.runs {
        for (workload, engine) in trial_order(&workloads, &engines, run) {
            let label = format!("run {run} of {}, {engine}: {}", args.runs, workload.title());
            let trial = args.trial(engine, workload, &data_dir(scratch, engine, workload));
            let metrics = prepare_and_run(args, &trial, &label).context(label)?;
            let parameters = json!({
                "run": run,
                "entries": trial.entries,
                "compression": trial.compression,
                "write_buffer_bytes": trial.write_buffer_bytes,
                "cache_bytes": trial.cache_bytes,
            });
            report.append_json(&[parameters, json!(metrics)])?;
            done.push(metrics);
            if is_last_user_of_dir(workload, &workloads) {
                fs::remove_dir_all(&trial.dir).context("cannot remove the data of a trial")?;
            }
        }
    }
    Ok(())
}

/// Returns the trials of one run, grouped by workload. The engine order rotates from run to run to cancel order
/// effects.
fn trial_order(workloads: &[Workload], engines: &[Engine], run: u64) -> Vec<(Workload, Engine)> {
    let mut engines = engines.to_vec();
    let first = run as usize % engines.len();
    engines.rotate_left(first);
    workloads.iter().flat_map(|workload| engines.iter().map(|engine| (*workload, *engine))).collect()
}

/// Returns the data directory of a trial. Workloads that need existing data share the directory of `load-random`.
fn data_dir(scratch: &Path, engine: Engine, workload: Workload) -> PathBuf {
    let workload = if workload.needs_data() { Workload::LoadRandom } else { workload };
    scratch.join(format!("{engine}-{workload:?}"))
}

/// Returns whether the data directory can be removed after `workload`, because no later workload uses it.
fn is_last_user_of_dir(workload: Workload, workloads: &[Workload]) -> bool {
    let shares = |workload: Workload| workload == Workload::LoadRandom || workload.needs_data();
    !shares(workload) || !workloads.iter().any(|later| *later > workload && shares(*later))
}

/// Runs a trial. If it needs data that no earlier trial has written, an unreported `load-random` trial runs first.
fn prepare_and_run(args: &Args, trial: &Trial, label: &str) -> Result<TrialMetrics> {
    if !trial.dir.exists() {
        fs::create_dir(&trial.dir).context("cannot create the data folder")?;
        if trial.workload.needs_data() {
            let load = args.trial(trial.engine, Workload::LoadRandom, &trial.dir);
            run_in_child(&load, &format!("{label}: loading"))?;
        }
    }
    run_in_child(trial, label)
}

fn run_in_child(trial: &Trial, label: &str) -> Result<TrialMetrics> {
    // The dirty pages and the deleted files of the previous trial must not slow this one.
    rustix::fs::syncfs(File::open(&trial.dir)?).context("cannot sync the file system")?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["trial", &serde_json::to_string(&(trial, label))?]).stderr(Stdio::inherit());
    let output = command.output().context("cannot start the trial's process")?;
    let status = output.status;
    ensure!(status.success(), "the trial failed ({status}); if memory or disk space ran out, use fewer --entries");
    serde_json::from_slice(&output.stdout).context("cannot parse the trial's result")
}

/// Runs the trial that the parent has passed as JSON, and writes its measurements to standard output.
pub fn run_as_child(parameters: &str) -> Result<()> {
    // Exit if the parent is killed, because the result would have no reader.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let (trial, label): (Trial, String) = serde_json::from_str(parameters)?;
    Ok(serde_json::to_writer(io::stdout(), &trial::run(&trial, &label)?)?)
}

/// Writes `<key>.svg` to `dir`, with a row per workload and a marker per trial, unless no trial has the metric.
fn write_chart(trials: &[TrialMetrics], metric: &Metric, conditions: &str, dir: &Path) -> io::Result<()> {
    let trials = trials.iter().filter(|trial| (metric.extract)(trial).is_some());
    let rows = distinct(trials.clone().map(|trial| trial.workload.title().to_owned()));
    if rows.is_empty() {
        return Ok(());
    }
    let row_of = |trial: &TrialMetrics| rows.iter().position(|row| row == trial.workload.title());
    let series = |engine: Engine| {
        let own = trials.clone().filter(|trial| trial.engine == engine);
        let points = own.filter_map(|trial| Some(((metric.extract)(trial)?, row_of(trial)? as f64)));
        Series { name: engine.to_string(), style: engine as usize, points: points.collect() }
    };
    let series = distinct(trials.clone().map(|trial| trial.engine)).into_iter().map(series).collect();
    let title = if metric.higher_is_better { "right is better" } else { "left is better" };
    let plot = Plot::Dots(rows, vec![(Axis { title, is_logarithmic: true, label: count }, series)]);
    fs::create_dir_all(dir)?;
    let file = File::create(dir.join(format!("{}.svg", metric.key)))?;
    chart::write("enginebench compare", conditions, &[(metric.name.to_owned(), plot)], file)
}

/// Describes the benchmark parameters in one line, for the tables and charts.
fn conditions(args: &Args) -> String {
    let compression = match args.compression {
        Compression::None => "no compression",
        Compression::Lz4 => "LZ4, half of each value zeros",
    };
    let runs = if args.runs == 1 { "1 run".to_owned() } else { format!("{} runs", args.runs) };
    let [entries, overwritten] = [args.entries, args.overwrite_entries].map(|entries| count(entries as f64));
    format!(
        "{entries} entries ({overwritten} overwritten {} times), 16 + 100 bytes, write buffer {} MiB, \
         cache {} MiB, {compression}, {runs}",
        args.overwrites, args.write_buffer_mib, args.cache_mib
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_order_rotates_between_runs() {
        let workloads = [Workload::LoadRandom, Workload::Scan];
        let engines = [Engine::Fjall, Engine::Lmdb];
        let [odd, even] = [1, 2].map(|run| trial_order(&workloads, &engines, run));
        assert_eq!(odd.first(), Some(&(Workload::LoadRandom, Engine::Lmdb)));
        assert_eq!(even.first(), Some(&(Workload::LoadRandom, Engine::Fjall)));
        assert_eq!(even.get(2), Some(&(Workload::Scan, Engine::Fjall)));
    }

    #[test]
    fn data_is_kept_until_its_last_workload() {
        let workloads = [Workload::LoadRandom, Workload::Scan, Workload::Mixed, Workload::Synced];
        let last: Vec<bool> = workloads.iter().map(|workload| is_last_user_of_dir(*workload, &workloads)).collect();
        assert_eq!(last, [false, false, true, true]);
    }
}
