//! The parent process: runs every trial in a child process, interleaving the engines, and reports the results.

use crate::args::Args;
use crate::cleanup::ScratchDir;
use crate::engine::Engine;
use crate::error::Error;
use crate::metrics::TrialMetrics;
use crate::report::json::JsonLines;
use crate::report::{Report, bars, number::format_short, table};
use crate::trial::{ChildMessage, Compression, Trial};
use crate::workload::Workload;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Runs all trials and prints the report. If a trial fails, the results collected before it are still printed.
///
/// # Errors
/// The error of the first failed trial, or an error from writing the output files.
pub fn run(args: &Args) -> Result<(), Error> {
    let (engines, workloads) = (args.engines()?, args.workloads());
    let mut report = Report::default();
    let result = run_trials(args, &engines, &workloads, &mut report);
    if !report.workloads().is_empty() {
        print!("{}", table::tables(&report));
        println!("{}", conditions(args));
    }
    if let Some(dir) = &args.svg {
        bars::write(&report, &conditions(args), dir)?;
    }
    result
}

fn run_trials(args: &Args, engines: &[Engine], workloads: &[Workload], report: &mut Report) -> Result<(), Error> {
    let scratch = ScratchDir::new(&args.dir)?;
    let mut lines = args.json.as_deref().map(|path| JsonLines::open(path, scratch.path())).transpose()?;
    let total = args.runs * (workloads.len() * engines.len()) as u64;
    let mut started = 0;
    for run in 1..=args.runs {
        for (workload, engine) in trial_order(workloads, engines, run) {
            started += 1;
            let label = format!("{started}/{total}: run {run} of {}, {workload}, {engine}", args.runs);
            let trial = args.trial(engine, workload, &data_dir(&scratch, engine, workload));
            let metrics = prepare_and_run(args, &trial, &label)?;
            if let Some(lines) = &mut lines {
                lines.add(run, &trial, &metrics)?;
            }
            report.add(metrics);
            if is_last_user_of_dir(workload, workloads) {
                remove(&trial.dir)?;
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
fn data_dir(scratch: &ScratchDir, engine: Engine, workload: Workload) -> PathBuf {
    let workload = if workload.needs_data() { Workload::LoadRandom } else { workload };
    scratch.join(&format!("{engine}-{workload}"))
}

/// Returns whether the data directory can be removed after `workload`, because no later workload uses it.
fn is_last_user_of_dir(workload: Workload, workloads: &[Workload]) -> bool {
    let shares = |workload: Workload| workload == Workload::LoadRandom || workload.needs_data();
    !shares(workload) || !workloads.iter().any(|later| *later > workload && shares(*later))
}

/// Runs a trial. If it needs data that no earlier trial has written, an unreported `load-random` trial runs first.
fn prepare_and_run(args: &Args, trial: &Trial, label: &str) -> Result<TrialMetrics, Error> {
    if !trial.dir.exists() {
        fs::create_dir(&trial.dir).map_err(Error::file("create", &trial.dir))?;
        if trial.workload.needs_data() {
            let load = args.trial(trial.engine, Workload::LoadRandom, &trial.dir);
            run_in_child(&load, &format!("{label}: loading"))?;
        }
    }
    run_in_child(trial, label)
}

/// Runs a trial in a child process, then syncs the file system so that its dirty pages do not slow the next trial.
fn run_in_child(trial: &Trial, label: &str) -> Result<TrialMetrics, Error> {
    let program = std::env::current_exe().map_err(Error::file("locate", Path::new("the current executable")))?;
    let text = serde_json::to_string(trial).expect("a trial serializes to JSON");
    let mut command = Command::new(&program);
    let mut child = command
        .args(["trial", &text])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(Error::file("start", &program))?;
    let progress = progress(label, trial.calls());
    let mut last = Ok(None);
    for line in child.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines()) {
        let text = line.map_err(Error::file("read the output of", &program))?;
        match serde_json::from_str(&text) {
            Ok(ChildMessage::Progress(calls)) => progress.set_position(calls),
            Ok(ChildMessage::Finished(metrics)) => last = Ok(Some(*metrics)),
            Ok(ChildMessage::Failed(reason)) => last = Err(Error::ChildFailed(reason)),
            Err(_) => last = Err(Error::InvalidMessage { text }),
        }
    }
    progress.finish_and_clear();
    let status = child.wait().map_err(Error::file("wait for", &program))?;
    sync(&trial.dir)?;
    let no_result = Error::ChildExited { engine: trial.engine, workload: trial.workload, status };
    last?.filter(|_| status.success()).ok_or(no_result)
}

/// Writes all dirty data of the file system that contains `dir` to disk (`syncfs`).
fn sync(dir: &Path) -> Result<(), Error> {
    let synced = File::open(dir).and_then(|file| Ok(rustix::fs::syncfs(&file)?));
    synced.map_err(Error::file("sync", dir))
}

fn remove(dir: &Path) -> Result<(), Error> {
    let parent = dir.parent().unwrap_or(dir).to_owned();
    fs::remove_dir_all(dir).map_err(Error::file("remove", dir))?;
    sync(&parent)
}

/// Creates the progress bar of a trial. It is drawn only if stderr is a terminal.
fn progress(label: &str, calls: u64) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{msg} {wide_bar} {percent}% {eta}").expect("the progress bar template is valid");
    let bar = ProgressBar::with_draw_target(Some(calls), ProgressDrawTarget::stderr_with_hz(4));
    bar.with_style(style).with_message(label.to_owned())
}

/// Describes the benchmark parameters in one line, for the tables and charts.
fn conditions(args: &Args) -> String {
    let compression = match args.compression {
        Compression::None => "no compression",
        Compression::Lz4 => "LZ4, half of each value zeros",
    };
    let runs = if args.runs == 1 { "1 run".to_owned() } else { format!("{} runs", args.runs) };
    let [entries, overwritten] = [args.entries, args.overwrite_entries].map(|count| format_short(count as f64));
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
        let (workloads, engines) = ([Workload::LoadRandom, Workload::Scan], [Engine::Fjall, Engine::Lmdb]);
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
