//! `kvctl demo`: runs a local cluster through a load, a benchmark, a leader failure, growth and the loss of a node.
//!
//! The nodes are child processes on loopback (`cluster`). `steps` and `membership` contain the default scenario, and
//! `kills` the repeated failover measurement of `--kills`. `cart` is the scenario of a network partition.
//! `ui` runs a cluster that a visitor controls from the live page.

mod cart;
mod cluster;
mod direct;
mod input;
mod kills;
mod membership;
mod prober;
mod progress;
mod steps;
mod summary;
mod ui;
mod writers;

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::{Args, ValueEnum};
use ringkv_storage::disk::private;
use ringkv_testbed::{Cluster, Node};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;

use input::Input;
use progress::Progress;

/// Arguments of `kvctl demo`.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Run another scenario instead.
    #[arg(value_enum, conflicts_with_all = ["nodes", "replicas", "input", "kills", "keep", "ui", "port"])]
    scenario: Option<Scenario>,
    /// Run a cluster under a light load until Ctrl-C, and serve a page on which you can use and break it.
    #[arg(long, conflicts_with_all = ["input", "kills", "keep"])]
    ui: bool,
    /// The port of that page, on 127.0.0.1. 0 selects a free one [default: 7480, or a free one if that is in use].
    #[arg(long, requires = "ui", conflicts_with_all = ["input", "kills", "keep"])]
    port: Option<u16>,
    /// Number of nodes to start on this machine. The demo later adds one and destroys one. With --ui, 3 to 9 nodes, and
    /// 4 by default.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=15))]
    #[arg(default_value_if("ui", "true", "4"))]
    nodes: u16,
    /// Replicas per shard. With more than 3, the demo kills the leader of the shard that holds the marker key `key`
    /// instead of the busiest leader.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    replicas: u8,
    /// I/O backend of the nodes.
    #[arg(long, value_enum, default_value_t = IoBackend::Auto)]
    io_backend: IoBackend,
    /// File of key<TAB>value lines to load [default: the Apache license text].
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Write the results to this file as JSON. `-` or no file selects standard output and moves the progress lines to
    /// standard error. With --ui, one line has the page's URL, and a last one the verdict.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    json: Option<PathBuf>,
    /// Measure failover time instead: kill and restart the busiest leader N times, and report how long it took until
    /// every shard accepted writes again.
    #[arg(long, value_name = "N", conflicts_with_all = ["input", "keep"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: Option<u32>,
    /// Leave the cluster running, and print commands to try.
    #[arg(long)]
    keep: bool,
    /// Empty directory for the nodes' data and logs [default: a new one in ../ringkv-demo, seen from kvctl's
    /// folder, or else in the temporary directory].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Cut one of three nodes off, write to a shopping cart on both sides, and merge the writes afterwards.
    Cart,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IoBackend {
    /// The fastest backend that works on this machine.
    Auto,
    /// io_uring.
    Glommio,
    /// Ordinary system calls.
    Epoll,
}

impl IoBackend {
    fn name(self) -> &'static str {
        match self {
            IoBackend::Auto => "auto",
            IoBackend::Glommio => "glommio",
            IoBackend::Epoll => "epoll",
        }
    }
}

/// Runs the demo. Returns exit code 0 if no data was lost and the cluster recovered, and 1 otherwise.
///
/// Returns an error (exit code 2) if the demo could not run to its end.
pub async fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    if args.scenario == Some(Scenario::Cart) {
        return cart::run(&args).await;
    }
    if u16::from(args.replicas) > args.nodes {
        bail!("--replicas {} needs at least as many nodes, but --nodes is {}", args.replicas, args.nodes);
    }
    if args.replicas < 3 {
        bail!("--replicas must be at least 3: a smaller group cannot survive the loss of its leader");
    }
    if args.ui {
        return ui::run(&args).await;
    }
    let input = args.input.as_deref().map_or_else(|| Ok(Input::license()), Input::read)?;
    let (dir, _lock) = data_dir(&args)?;
    let progress = Progress::start(args.json.as_deref() == Some(Path::new("-")));
    let mut cluster = cluster::plan(&args, &dir, &[])?;
    cluster.start_all()?;
    if let Some(kills) = args.kills {
        return kills::run(cluster, kills, &args, progress).await;
    }
    let result = tokio::select! {
        result = steps::run_steps(&mut cluster, &input, &args, &progress) => result,
        // With `--keep`, the nodes are in their own process groups and do not receive Ctrl-C. They must be stopped
        // here, because their PIDs have not been printed yet.
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    progress.finish();
    let mut summary = match result {
        Ok(summary) => summary,
        Err(error) => {
            let liveness = cluster.check_running();
            cluster.stop_all();
            progress.line(&format!("\n  {}", keep_files(&dir)));
            liveness?;
            return Err(error);
        }
    };
    if !args.keep {
        summary.unclean_exits = cluster.stop_all();
    }
    summary.seconds = progress.elapsed_secs();
    progress.line(&format!("\n{}\n", summary.verdict()));
    if args.keep {
        progress.line(&keep_instructions(&cluster));
        cluster.detach();
    } else if summary.passed() {
        let _best_effort = fs::remove_dir_all(&dir);
    } else {
        progress.line(&format!("  {}\n", keep_files(&dir)));
    }
    write_json(&args, &summary)?;
    Ok(if summary.passed() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Writes `result` to the destination of `--json`, if that flag was given.
fn write_json(args: &DemoArgs, result: &impl Serialize) -> anyhow::Result<()> {
    let Some(path) = args.json.as_deref() else { return Ok(()) };
    let text = serde_json::to_string_pretty(result)?;
    if path == Path::new("-") {
        crate::print_or_exit(text);
        return Ok(());
    }
    fs::write(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))
}

/// Lock file that a demo holds in its directory while it runs.
const LOCK_FILE: &str = "demo-runs";

/// Creates and locks an empty directory for the cluster. If the default location is used, directories of earlier demos
/// are removed first.
fn data_dir(args: &DemoArgs) -> anyhow::Result<(PathBuf, File)> {
    let dir = match &args.data_dir {
        Some(dir) => dir.clone(),
        None => {
            let demos = crate::build_dir().join("ringkv-demo");
            remove_stale_dirs(&demos);
            demos.join(format!("{}-{}", if args.keep { "kept" } else { "run" }, std::process::id()))
        }
    };
    private::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    if fs::read_dir(&dir)?.next().is_some() {
        bail!("{} is not empty; pass an empty or new directory to --data-dir", dir.display());
    }
    private::restrict_dir(&dir, |_| true);
    let lock = private_file().open(dir.join(LOCK_FILE))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    Ok((dir, lock))
}

/// Protects the directory of a failed demo from [`remove_stale_dirs`], and returns a sentence that names it.
fn keep_files(dir: &Path) -> String {
    let _best_effort = fs::remove_file(dir.join(LOCK_FILE));
    format!("Node data and logs are in {}", dir.display())
}

/// Returns the options that append to a file, and create it for its owner alone.
fn private_file() -> fs::OpenOptions {
    let mut options = File::options();
    options.create(true).append(true).mode(private::FILE_MODE);
    options
}

/// Removes the directories of demos that are no longer running, except those that failed or have `--keep`.
///
/// The test is the lock and not the PID in the name, because the demo may be running in another container.
fn remove_stale_dirs(demos: &Path) {
    let Ok(entries) = fs::read_dir(demos) else { return };
    for entry in entries.flatten() {
        let is_run = entry.file_name().to_str().is_some_and(|name| name.starts_with("run-"));
        let Some(lock) = File::open(entry.path().join(LOCK_FILE)).ok().filter(|_| is_run) else { continue };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
            let _best_effort = fs::remove_dir_all(entry.path());
        }
    }
}

/// Returns example commands for a cluster that was left running.
fn keep_instructions(cluster: &Cluster) -> String {
    let seeds: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let exe = std::env::current_exe().map_or_else(|_| "kvctl".to_owned(), |exe| exe.display().to_string());
    let pids: Vec<String> = cluster.nodes().iter().filter_map(Node::pid).map(|pid| pid.to_string()).collect();
    let first = seeds.first().cloned().unwrap_or_default();
    format!(
        "  The nodes are still running. Their data and logs are in {}. Try:\n\n    \
         {exe} status --seeds {}\n    \
         {exe} node list --seeds {first}\n    \
         {exe} plan --seeds {first} --add-nodes 1\n    \
         {exe} get --seeds {first} line/0001\n    \
         {exe} put --seeds {first} greeting hello\n    \
         kill -9 {}        # kill one node; `status` shows the failover\n    \
         kill {}        # stop all nodes\n",
        cluster.dir().display(),
        seeds.join(","),
        pids.first().cloned().unwrap_or_default(),
        pids.join(" "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_dead_demos_are_removed() {
        let demos = tempfile::tempdir().unwrap();
        let lock = |name: &str| {
            fs::create_dir(demos.path().join(name)).unwrap();
            File::create(demos.path().join(name).join(LOCK_FILE)).unwrap()
        };
        ["run-1", "kept-1"].into_iter().for_each(|name| drop(lock(name)));
        let running = lock("run-2");
        flock(&running, FlockOperation::NonBlockingLockExclusive).unwrap();
        fs::create_dir(demos.path().join("run-unrelated")).unwrap();
        remove_stale_dirs(demos.path());
        let mut left: Vec<_> = fs::read_dir(demos.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        left.sort();
        assert_eq!(left, ["kept-1", "run-2", "run-unrelated"]);
    }
}
