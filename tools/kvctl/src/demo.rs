//! `kvctl demo`: runs a local cluster through a load, a leader failure, growth and the loss of a node.
//!
//! Every variant has the same parts. A script in `scenarios` uses the `runner` to act on the `cluster` of child
//! processes, and to send requests through the `console`. The `transcript` renders its steps for the terminal, for
//! `--json` or for the live page (`ui`). The `checker` writes meanwhile, and verifies every acknowledged write.

mod checker;
mod cluster;
mod console;
mod pace;
mod runner;
mod scenarios;
mod transcript;
mod ui;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use ringkv_files::Output;
use ringkv_process::build;
use ringkv_storage::disk::private;
use ringkv_testbed::{Cluster, Node};
use rustix::fs::{FlockOperation, flock};
use tokio::net::TcpListener;

use crate::output::strings;
use cluster::{Demo, NODES_MAX, Processes};
use runner::Runner;
use scenarios::tour::Input;
use scenarios::{cart, kills, tour};
use transcript::Transcript;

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

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum IoBackend {
    /// The fastest backend that works on this machine.
    Auto,
    /// io_uring.
    Glommio,
    /// Ordinary system calls.
    Epoll,
}

/// A variant of the demo, with whatever can be refused before a node starts.
enum Variant {
    Tour(Input),
    Kills(u32),
    Cart,
    Page(TcpListener),
}

/// The result of a variant that has run to its end.
struct Ending {
    passed: bool,
    /// The last lines for the terminal.
    verdict: String,
    /// The text for `--json`.
    json: String,
}

/// Runs the demo. Returns exit code 0 if every check passes, 1 if one fails, and 130 if a signal ends it early.
///
/// Returns an error (exit code 2) if the demo could not run to its end.
pub async fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    let DemoArgs { nodes, replicas, .. } = args;
    ensure!(nodes >= u16::from(replicas), "--replicas {replicas} needs at least as many nodes, but --nodes is {nodes}");
    ensure!(replicas >= 3, "--replicas must be at least 3: a smaller group cannot survive the loss of its leader");
    ensure!(!args.ui || usize::from(nodes) <= NODES_MAX, "--ui runs at most {NODES_MAX} nodes, but --nodes is {nodes}");
    let variant = match (args.scenario, args.kills, &args.input) {
        _ if args.ui => Variant::Page(ui::bind(args.port)?),
        (Some(Scenario::Cart), ..) => Variant::Cart,
        (_, Some(kills), _) => Variant::Kills(kills),
        (.., Some(path)) => Variant::Tour(Input::read(path)?),
        _ => Variant::Tour(Input::license()),
    };
    // SIGHUP keeps its default effect, so that the demo ends with its terminal. The nodes then end too.
    let stop = crate::listen_for_stop()?;
    let kvnode = cluster::kvnode_path()?;
    let (dir, _lock) = data_dir(&args)?;
    let out = Transcript::for_terminal(args.json.as_deref() == Some(Path::new("-")));
    if let Some(note) = build_note() {
        out.line(&format!("\n  {note}"));
    }
    let processes = Arc::new(Mutex::new(Processes::start(&args, kvnode, &dir)?));
    let result = run_variant(variant, &args, &processes, &out, stop).await;
    out.remove_spinner();
    if let Ok(Some(ending)) = &result {
        out.line(&format!("\n  {}\n", ending.verdict));
    }

    if args.keep && matches!(result, Ok(Some(_))) {
        out.line(&keep_instructions(&lock(&processes).cluster));
        // Dropping the processes would kill them.
        std::mem::forget(processes);
    } else {
        lock(&processes).stop();
        match result {
            Ok(Some(Ending { passed: true, .. }) | None) => remove_files(&args, &dir),
            _ => out.line(&format!("  {}\n", keep_files(&dir))),
        }
    }
    let Some(ending) = result? else {
        out.line("\n  Interrupted. The nodes are stopped, and their files are removed.");
        return Ok(ExitCode::from(crate::EXIT_INTERRUPTED));
    };
    // The page has written a first line at its start.
    write_json(&args, &ending.json, args.ui)?;
    Ok(ExitCode::from(u8::from(!ending.passed)))
}

/// Founds the cluster and runs `variant`. Returns `None` if `stop` has come first.
async fn run_variant(
    variant: Variant,
    args: &DemoArgs,
    processes: &Arc<Mutex<Processes>>,
    out: &Transcript,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<Option<Ending>> {
    let mut stop = std::pin::pin!(stop);
    let setup = match variant {
        Variant::Tour(_) | Variant::Kills(_) => tour::SETUP,
        Variant::Cart => cart::SETUP,
        Variant::Page(_) => ui::SETUP,
    };
    out.set_status(&format!("starting {} nodes", args.nodes));
    let found = async {
        let demo = Demo::found(processes.clone(), args, setup).await;
        demo.map_err(|error| anyhow::anyhow!("{error:#}\n\n{}", lock(processes).cluster.log_tails()))
    };
    let Some(demo) = cluster::supervise(processes, &mut stop, found).await? else { return Ok(None) };
    let run = Runner { demo: &demo, out, key: cart::KEY.to_owned() };
    match variant {
        Variant::Tour(input) => cluster::supervise(processes, stop, tour::run(&run, args, &input)).await,
        Variant::Kills(kills) => cluster::supervise(processes, stop, kills::run(&run, args, kills)).await,
        Variant::Cart => cluster::supervise(processes, stop, cart::run(&run)).await,
        // The page outlasts the exit of a node, and a signal is its regular end.
        Variant::Page(listener) => ui::run(demo.clone(), args, listener, out, stop).await.map(Some),
    }
}

/// Returns a warning if this build is slow. The demo runs the `kvnode` beside this program, which is of the same build.
fn build_note() -> Option<&'static str> {
    (!build::SUITS_MEASUREMENTS).then_some("This build is not for measurements; use `cargo build --release`.")
}

/// Locks `mutex`, even after a panic in another task.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes `text` and a line break to the destination of `--json`, if that flag was given.
fn write_json(args: &DemoArgs, text: &str, appends: bool) -> anyhow::Result<()> {
    let Some(path) = args.json.as_deref() else { return Ok(()) };
    if path == Path::new("-") {
        if args.ui {
            crate::print_best_effort(text)
        } else {
            crate::print_or_exit(text)
        }
        return Ok(());
    }
    let line = format!("{text}\n");
    let written = if appends {
        ringkv_files::act_as_owner(path)
            .and_then(|_owner| File::options().append(true).open(path)?.write_all(line.as_bytes()))
    } else {
        // The page's first line has its token.
        Output::open(path).and_then(|output| output.file().write_all(line.as_bytes()).and_then(|()| output.finish()))
    };
    written.with_context(|| format!("cannot write {}", path.display()))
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
    ringkv_files::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    if fs::read_dir(&dir)?.next().is_some() {
        bail!("{} is not empty; pass an empty or new directory to --data-dir", dir.display());
    }
    private::restrict_dir(&dir, |_| true);
    ringkv_files::create_new(&dir.join(LOCK_FILE), "")?;
    let lock = File::options().append(true).open(dir.join(LOCK_FILE))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    Ok((dir, lock))
}

fn remove_files(args: &DemoArgs, dir: &Path) {
    let _best_effort = fs::remove_dir_all(dir);
    if let Some(demos) = dir.parent().filter(|_| args.data_dir.is_none()) {
        let _fails_unless_empty = fs::remove_dir(demos);
    }
}

/// Protects the directory of a failed demo from [`remove_stale_dirs`], and returns a sentence that names it.
fn keep_files(dir: &Path) -> String {
    let _best_effort = fs::remove_file(dir.join(LOCK_FILE));
    format!("Node data and logs are in {}", dir.display())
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
    let seeds = strings(cluster.addresses());
    let exe = std::env::current_exe().map_or_else(|_| "kvctl".to_owned(), |exe| exe.display().to_string());
    let pids = strings(cluster.nodes().iter().filter_map(Node::pid));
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
