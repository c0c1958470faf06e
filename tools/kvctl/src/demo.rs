//! `kvctl demo`: the life of a small cluster in less than a minute.

mod cluster;
mod input;
mod kills;
mod prober;
mod progress;
mod steps;
mod summary;
mod writers;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::{Args, ValueEnum};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;

use cluster::{Cluster, ClusterConfig};
use input::Input;
use progress::Progress;

/// What the demo shows.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Nodes to start, all on this machine.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=15))]
    nodes: u16,
    /// Replicas of each shard. With more than three the demo kills the leader of the key `key`, which it has set to 10.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=15))]
    replicas: u8,
    /// How the nodes do their I/O.
    #[arg(long, value_enum, default_value_t = IoBackend::Auto)]
    host: IoBackend,
    /// Lines of key<TAB>value to load [default: the Apache licence].
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Writes the outcome here as JSON; `-` is standard output, the story then goes to standard error.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Instead of the tale: kills the busiest leader so many times, one after the other, starts it again each time, and tells
    /// how long it took until every shard was served again.
    #[arg(long, value_name = "N", conflicts_with_all = ["input", "keep"], value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: Option<u32>,
    /// Leaves the cluster running, and says what to try.
    #[arg(long)]
    keep: bool,
    /// Where the nodes keep their data [default: a folder of its own beside the build's output].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IoBackend {
    /// The fastest that works here.
    Auto,
    /// io_uring.
    Glommio,
    /// Ordinary system calls.
    Plain,
}

impl IoBackend {
    fn name(self) -> &'static str {
        match self {
            IoBackend::Auto => "auto",
            IoBackend::Glommio => "glommio",
            IoBackend::Plain => "plain",
        }
    }
}

/// Runs the demo. Exit code 0 only when nothing was lost and everything healed, 1 when not, 2 when it could not be shown.
pub async fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    if u16::from(args.replicas) > args.nodes {
        bail!("{} replicas need as many nodes, there are {}", args.replicas, args.nodes);
    }
    if args.replicas < 3 {
        bail!("with fewer than 3 replicas nothing survives the loss of a leader");
    }
    let input = args.input.as_deref().map_or_else(|| Ok(Input::licence()), Input::read)?;
    let (dir, _lock) = data_dir(&args)?;
    let progress = Progress::start(args.json.as_deref() == Some(Path::new("-")));
    let config = ClusterConfig {
        nodes: args.nodes,
        replicas: args.replicas,
        io_backend: args.host.name().to_owned(),
        dir: dir.clone(),
        keep: args.keep,
    };
    let mut cluster = Cluster::start(config)?;
    if let Some(kills) = args.kills {
        return kills::run(cluster, kills, &args, progress).await;
    }
    let result = tokio::select! {
        result = steps::run_steps(&mut cluster, &input, &args, &progress) => result,
        // Nodes that are to be kept would live on, and nobody was told where.
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    progress.finish();
    let mut summary = match result {
        Ok(summary) => summary,
        Err(error) => {
            let liveness = cluster.check_alive();
            cluster.stop();
            progress.line(&format!("\n  The data and logs of the nodes are in {}", dir.display()));
            liveness?;
            return Err(error);
        }
    };
    if !args.keep {
        summary.ended_badly = cluster.stop();
    }
    summary.seconds = progress.elapsed_secs();
    progress.line(&format!("\n{}\n", summary.verdict()));
    if args.keep {
        progress.line(&keep_instructions(&cluster));
        cluster.detach();
    } else if summary.passed() {
        let _best_effort = fs::remove_dir_all(&dir);
    } else {
        progress.line(&format!("  The data and logs of the nodes are in {}\n", dir.display()));
    }
    write_json(&args, &summary)?;
    Ok(if summary.passed() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Writes what came out where `--json` wants it.
fn write_json(args: &DemoArgs, result: &impl Serialize) -> anyhow::Result<()> {
    let Some(path) = args.json.as_deref() else { return Ok(()) };
    let text = serde_json::to_string_pretty(result)?;
    if path == Path::new("-") {
        crate::print_or_exit(text);
        return Ok(());
    }
    fs::write(path, text + "\n").with_context(|| format!("writing {}", path.display()))
}

/// Held by a demo in its folder as long as it runs.
const LOCK_FILE: &str = "demo-runs";

/// An empty folder for this cluster, locked. Folders of demos that were interrupted are removed.
fn data_dir(args: &DemoArgs) -> anyhow::Result<(PathBuf, File)> {
    let dir = match &args.data_dir {
        Some(dir) => dir.clone(),
        None => {
            let demos = crate::build_dir().join("ringkv-demo");
            remove_stale_dirs(&demos);
            demos.join(format!("{}-{}", if args.keep { "kept" } else { "run" }, std::process::id()))
        }
    };
    fs::create_dir_all(&dir).with_context(|| format!("making {}", dir.display()))?;
    if fs::read_dir(&dir)?.next().is_some() {
        bail!("{} is not empty", dir.display());
    }
    let lock = File::create(dir.join(LOCK_FILE))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    Ok((dir, lock))
}

/// Removes what demos left behind that run no more, in this process's container or another one; not those that were to be kept.
fn remove_stale_dirs(demos: &Path) {
    let Ok(entries) = fs::read_dir(demos) else { return };
    for entry in entries.flatten() {
        let runs = entry.file_name().to_str().is_some_and(|name| name.starts_with("run-"));
        let Some(lock) = File::open(entry.path().join(LOCK_FILE)).ok().filter(|_| runs) else { continue };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
            let _best_effort = fs::remove_dir_all(entry.path());
        }
    }
}

/// What to try with a cluster that was left running.
fn keep_instructions(cluster: &Cluster) -> String {
    let seeds: Vec<String> = cluster.seeds().iter().map(ToString::to_string).collect();
    let exe = std::env::current_exe().map_or_else(|_| "kvctl".to_owned(), |exe| exe.display().to_string());
    let first = seeds.first().cloned().unwrap_or_default();
    format!(
        "  The nodes keep running, their data and logs are in {}. Try:\n\n    \
         {exe} status --seeds {}\n    \
         {exe} get --seeds {first} line/0001\n    \
         {exe} put --seeds {first} greeting hello\n    \
         kill -9 {}        # one of them; `status` shows the others taking over\n    \
         kill {}        # ends all of them\n",
        cluster.dir().display(),
        seeds.join(","),
        cluster.pids().first().cloned().unwrap_or_default(),
        cluster.pids().join(" "),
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
        fs::create_dir(demos.path().join("run-somebody's")).unwrap();
        remove_stale_dirs(demos.path());
        let mut left: Vec<_> = fs::read_dir(demos.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        left.sort();
        assert_eq!(left, ["kept-1", "run-2", "run-somebody's"]);
    }
}
