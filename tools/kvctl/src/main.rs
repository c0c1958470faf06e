//! `kvctl`: the command-line client and administration tool for ringkv, with a demo and offline tools for a store's
//! files.

// These macros panic on a closed pipe.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod backup;
mod cli;
mod cluster_args;
mod data;
mod demo;
mod manage;
mod monitor;
mod offline;
mod output;
#[cfg(test)]
#[expect(dead_code, reason = "the tests of the library use the other helpers")]
#[path = "../../../client/admin/src/scene.rs"]
mod scene;
mod security;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use ringkv::Outcome;
use ringkv::internal::{Detail, ErrorExt};
use ringkv_admin::health::REACH_REMEDY;
use ringkv_net::admin::AdminError;
use ringkv_process::{arguments, errln, journal, log};
use ringkv_wire::status::Status;

use cli::{context, shell};
use cluster_args::ClusterArgs;
use data::kv::lock::launcher;
use data::{inspect, kv, scan, watch};
use manage::{cluster, compact, keyspace, moves, node, plan, repair, split, verify};
use monitor::scope::Scope;
use monitor::{dashboard, disk, doctor, ring, status};
use security::{tls, token};
use tokio::signal::unix::{SignalKind, signal};

/// Exit code of a command that the cluster or kvctl refused. Nothing has changed.
const EXIT_REFUSED: u8 = 1;
/// Exit code for invalid arguments and for a cluster that cannot be reached. Nothing has changed.
const EXIT_FAILED: u8 = 2;
/// Exit code of a wait that ended before the moves did.
const EXIT_UNFINISHED: u8 = 3;
/// Exit code of a write whose condition failed. Nothing has changed.
const EXIT_CONDITION_FAILED: u8 = 4;
/// Exit code of a command or write that may or may not have been applied.
const EXIT_UNKNOWN: u8 = 5;
/// Exit code of a write to an eventual keyspace that is stored, but on fewer than W nodes.
const EXIT_UNDERREPLICATED: u8 = 8;
/// Exit code of a command that the credential does not permit. Nothing has changed.
const EXIT_DENIED: u8 = 9;
/// Exit code after Ctrl-C, as in a shell.
const EXIT_INTERRUPTED: u8 = 130;

const EXIT_CODES: &str = "\
Exit codes, unless a command's help says otherwise:
  0    done
  1    refused; nothing has changed
  2    invalid arguments, or the cluster cannot be reached; nothing has changed
  3    the wait ended before the moves did; they go on
  4    a condition failed; nothing has changed
  5    outcome unknown: the command may or may not have been applied
  8    a write to an eventual keyspace is stored, but on fewer than W nodes; do not repeat it
  9    access denied: the credential is refused, or lacks a right; nothing has changed
  130  a wait was interrupted with Ctrl-C; the moves go on";

/// Command-line client, administration tool, demo and offline inspection tool for ringkv.
#[derive(Debug, Parser)]
#[command(version, subcommand_required = true, arg_required_else_help = true, after_long_help = EXIT_CODES)]
#[command(args = cli::global_options(), help_template = cli::help_template())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster through a leader failure, growth and the loss of a node, in less than a minute.
    ///
    /// Starts nodes on loopback, and loads a text. During writes, it then kills and restarts the busiest leader, adds a
    /// node, and destroys another for good. It waits until the cluster has rebuilt the lost replicas, and verifies
    /// every acknowledged write. Exit code: 0 if all checks pass, 1 if one fails, 2 if the demo cannot run. To measure
    /// throughput and latency, use `kvbench`.
    ///
    /// `kvctl demo cart` shows eventual keyspaces during a network partition instead, in a few seconds.
    ///
    /// `kvctl demo --ui` serves a live page with a console, fault buttons and guided scenarios, until Ctrl-C. It exits
    /// with 1 if an acknowledged write was lost.
    Demo(demo::DemoArgs),
    /// Run commands over one connection, with history and completion.
    #[command(after_help = shell::HELP)]
    Shell(kv::KeyspaceArgs),
    /// Save the URLs of clusters under names, and choose the one that commands use by default.
    ///
    /// The contexts are in $XDG_CONFIG_HOME/ringkv/contexts.toml, or else in ~/.config/ringkv/contexts.toml.
    Context(context::ContextArgs),
    #[command(flatten)]
    Key(kv::KeyCommand),
    /// Show what each replica holds for a key, with its version vector, and whether the replicas agree.
    ///
    /// The command repairs nothing. A dot, such as n1/0:2048, names a write by the replica that made it. In a strong
    /// keyspace, the command shows the value and the log index that each replica has applied.
    #[command(after_long_help = inspect::EXIT_CODES)]
    Inspect(kv::KeyArgs),
    /// Show the health of the shards, stores and meta group, with the cause of each problem and its remedy.
    ///
    /// A move, a split, a drain, paused moves and a down node without replicas are reported, but are no faults.
    ///
    /// Exit code: 0 if all is well, 1 if every shard serves reads and writes but a replica, a store or the meta group
    /// needs attention, 2 if this machine reaches too few of the running nodes to tell, 3 if a shard is
    /// unavailable or refuses writes.
    Status {
        #[command(flatten)]
        sections: status::StatusSections,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Serve a live, read-only page that shows the cluster in a browser, until Ctrl-C.
    ///
    /// The page shows the ring, leaders, lag, moves, gossip, hot keys, throughput, latency and events. The command
    /// starts even if no seed answers, and outlasts the loss of any node. A node counts as down once it has not
    /// answered for --timeout-ms, which is 1000 by default here.
    ///
    /// Exit code: 0 after Ctrl-C or SIGTERM, 2 if it cannot start.
    Dashboard(dashboard::DashboardArgs),
    /// Check the kernel, io_uring, limits, disks, clocks, versions, balance and health, and say what to do.
    ///
    /// The command checks every node of the cluster. With --local, or if no seed answers, it checks this machine. It
    /// changes nothing, apart from temporary files in the data directory of this machine.
    #[command(after_long_help = doctor::EXIT_CODES)]
    Doctor(doctor::DoctorArgs),
    /// Show how full each node's disk is, what holds its space, and how to free the largest item.
    ///
    /// The usable space includes the surplus WAL and the ballast. With less of it than the low watermark, a node
    /// receives no replicas. With less than the high watermark, replicas leave. At the reserve, writes fail.
    Disk {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Print the writes to a key, a prefix or a range as JSON lines, until Ctrl-C.
    ///
    /// A line has the type `put`, `delete`, `expire` or `cursor`. Pass the last cursor to --cursor to resume without a
    /// gap. The keyspace must record its changes; see `kvctl keyspace alter --watch`.
    #[command(after_help = watch::EXIT_CODES)]
    Watch(watch::WatchArgs),
    /// Draw the hash ring, and show each node's share of its positions, replicas and leaders.
    Ring {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Found a cluster, or show and change its settings.
    Cluster(Group<cluster::ClusterCommand>),
    /// Show and rotate the certificates of a secured cluster, or create some for `kvnode --tls-dir`.
    Tls(Group<tls::TlsCommand>),
    /// Create, list, alter and drop keyspaces.
    Keyspace(Group<keyspace::KeyspaceCommand>),
    /// Split single shards, such as one that is large or busy.
    Shard(Group<split::ShardCommand>),
    /// Split all shards of a pool, so that it can use more stores.
    Pool(Group<split::PoolCommand>),
    /// List, restart, drain and remove nodes, or ask whether they can stop. A node joins by its seeds or a join token.
    Node(Group<node::NodeCommand>),
    /// Create, list and revoke the tokens with which clients use a secured cluster.
    Token(Group<token::TokenCommand>),
    /// Show the replica moves and bytes that a change would cause, without making it.
    ///
    /// The options can be combined. Without any, the command shows the moves that the cluster needs as it is. A change
    /// that the cluster would refuse is refused here too, with exit code 1.
    Plan(plan::PlanArgs),
    /// Show the replica moves in progress, wait for them, or pause and resume them.
    ///
    /// The cluster is at rest when no move and no split is running or pending.
    #[command(after_long_help = EXIT_CODES)]
    Moves(moves::MovesArgs),
    /// Return the disk space of deleted and overwritten data now, on every replica.
    ///
    /// Each store flushes its replicas, compacts them fully and shrinks its WAL, while it keeps serving. This rewrites
    /// up to all data. An idle cluster returns most of the space by itself within a minute.
    #[command(after_long_help = compact::EXIT_CODES)]
    Compact(compact::CompactArgs),
    /// Check now that the replicas of every shard hold the same data.
    ///
    /// Each store reads all its data, while it keeps serving. The cluster also does this slowly by itself, and replaces
    /// a replica that differs from the majority.
    #[command(after_long_help = verify::EXIT_CODES)]
    Verify(verify::VerifyArgs),
    #[command(flatten)]
    Scan(scan::ScanCommand),
    /// Back up a running cluster to a directory or to S3, and restore a whole cluster or one keyspace.
    #[command(after_long_help = backup::HELP)]
    Backup(Group<backup::BackupCommand>),
    /// Inspect the write-ahead log of a stopped node's store.
    #[command(subcommand)]
    Wal(offline::wal::WalCommand),
    /// Inspect SSTables offline.
    #[command(subcommand)]
    Sst(offline::sst::SstCommand),
    /// Make the replicas of eventual keyspaces equal now; or with --store, salvage a corrupt shard of a stopped node.
    ///
    /// Each replica compares its Merkle tree with those of the others, and pulls what it lacks. The cluster also does
    /// this by itself every few seconds. The command starts it at once, and waits until it is complete.
    #[command(after_long_help = repair::EXIT_CODES)]
    Repair(repair::RepairArgs),
    /// Make shards serve again whose majority is lost for good, in a running cluster or on its stopped survivors.
    ///
    /// This can lose acknowledged writes. If the missing nodes can return with their data, restart them instead.
    #[command(subcommand, after_long_help = offline::recover::EXIT_CODES)]
    Recover(offline::recover::RecoverCommand),
}

/// A subcommand with subcommands of its own, all of which connect to a cluster.
#[derive(Debug, Args)]
#[command(after_long_help = EXIT_CODES)]
struct Group<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl Command {
    /// Returns the connection options, unless the command works without a running cluster.
    fn cluster_args(&self) -> Option<&ClusterArgs> {
        match self {
            Command::Cluster(Group { command: cluster::ClusterCommand::Init { security, .. }, .. })
                if security.credential_path().is_some() =>
            {
                None
            }
            Command::Node(Group { command: node::NodeCommand::Join { .. }, .. })
            | Command::Tls(Group {
                command: tls::TlsCommand::Generate { .. } | tls::TlsCommand::Repin { .. }, ..
            }) => None,
            Command::Key(command) => Some(&command.target().cluster),
            Command::Status { cluster, .. }
            | Command::Disk { cluster, .. }
            | Command::Ring { cluster, .. }
            | Command::Cluster(Group { cluster, .. })
            | Command::Tls(Group { cluster, .. })
            | Command::Keyspace(Group { cluster, .. })
            | Command::Shard(Group { cluster, .. })
            | Command::Pool(Group { cluster, .. })
            | Command::Token(Group { cluster, .. })
            | Command::Node(Group { cluster, .. }) => Some(cluster),
            Command::Scan(command) => Some(command.cluster_args()),
            Command::Dashboard(args) => Some(&args.cluster),
            Command::Shell(args) => Some(&args.cluster),
            Command::Plan(args) => Some(&args.cluster),
            Command::Moves(args) => Some(&args.cluster),
            Command::Compact(args) => Some(&args.cluster),
            Command::Verify(args) => Some(&args.cluster),
            Command::Watch(args) => Some(&args.target.cluster),
            Command::Inspect(args) => Some(&args.target.cluster),
            Command::Repair(args) => args.cluster_args(),
            Command::Doctor(args) => args.cluster_args(),
            Command::Backup(Group { command, cluster }) => command.needs_cluster().then_some(cluster),
            Command::Context(_) | Command::Demo(_) | Command::Wal(_) | Command::Sst(_) => None,
            Command::Recover(command) => command.cluster_args(),
        }
    }
}

fn main() -> ExitCode {
    ringkv_process::raise_open_files_limit();
    // The first pass refuses secrets, and handles the options that need no command.
    let _: Cli = arguments::parse();
    let command = cli::parse(std::env::args_os().skip(1)).unwrap_or_else(|error| arguments::exit(&error));
    // Other commands end with their error, while a watch outlasts an outage.
    let level = if matches!(command, Command::Watch(_)) { log::Level::Info } else { log::Level::Error };
    let _flush_on_exit = log::start(log::Settings::default(), log::Settings::default(), level);
    let threads = if let Command::Backup(group) = &command { group.command.threads() } else { 2 };
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            errln!("kvctl: cannot start the async runtime: {error}");
            return ExitCode::from(EXIT_FAILED);
        }
    };
    let result = runtime.block_on(run(command));
    // A name lookup that is still running must not delay the exit.
    runtime.shutdown_background();
    report(result)
}

/// Prints the error of a command, if it has failed, and returns its exit code.
fn report(result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
        let failure = error.downcast_ref::<ringkv::Error>().and_then(ErrorExt::failure);
        let remedy = match failure.is_some_and(|failure| failure.unreachable_leader.is_some()) {
            true => format!(". If this machine is outside the cluster's network: {REACH_REMEDY}"),
            false => causes.find_map(journal::sandbox_remedy).unwrap_or_default().to_owned(),
        };
        journal::print_error(format_args!("kvctl: {error:#}{remedy}"));
        ExitCode::from(exit_code(&error))
    })
}

/// Returns an error for a command that kvctl refuses by itself.
fn refused(reason: String) -> anyhow::Error {
    AdminError::Refused(reason).into()
}

fn exit_code(error: &anyhow::Error) -> u8 {
    if let Some(unfinished) = error.downcast_ref::<manage::wait::Unfinished>() {
        return unfinished.exit_code;
    }
    match (error.downcast_ref::<AdminError>(), error.downcast_ref::<ringkv::Error>()) {
        (Some(AdminError::Refused(_)), _) => EXIT_REFUSED,
        (Some(AdminError::Denied(_)), _) => EXIT_DENIED,
        (Some(AdminError::OutcomeUnknown(_)), _) => EXIT_UNKNOWN,
        (_, Some(error)) if error.is_condition_failed() => EXIT_CONDITION_FAILED,
        (_, Some(error)) if matches!(error.detail(), Some(Detail::Aborted(_) | Detail::Contended)) => EXIT_REFUSED,
        (_, Some(error)) if matches!(error.status(), Some(Status::ObjectFull | Status::Overflow)) => EXIT_REFUSED,
        (_, Some(error)) if error.outcome() != Outcome::NotApplied => EXIT_UNKNOWN,
        (_, Some(error)) if error.kind() == ringkv::ErrorKind::OverLimit => EXIT_REFUSED,
        (_, Some(error)) if error.kind() == ringkv::ErrorKind::AccessDenied => EXIT_DENIED,
        _ => EXIT_FAILED,
    }
}

async fn run(command: Command) -> anyhow::Result<ExitCode> {
    // Only the holder may read the credential file, which can be a pipe.
    if matches!(command, Command::Key(kv::KeyCommand::Lock(_))) && !launcher::is_holder() {
        return launcher::run().await;
    }
    if let Some(args) = command.cluster_args() {
        // A bad URL or credential file is an error of the arguments, also for a command that reports on the cluster.
        args.credential()?;
    }
    match command {
        // The demo has its own exit codes, so its error must not keep the type that `exit_code` looks for.
        Command::Demo(args) => demo::run(args).await.map_err(|error| anyhow::anyhow!("{error:#}")),
        Command::Shell(args) => Box::pin(shell::run(args)).await,
        Command::Context(args) => context::run(args),
        Command::Key(command) => command.run().await,
        Command::Status { cluster, sections } => status::show(&cluster, &sections).await,
        Command::Dashboard(args) => dashboard::run(args).await,
        Command::Doctor(args) => doctor::run(args).await,
        Command::Disk { scope, cluster } => disk::show(&cluster, &scope).await,
        Command::Ring { scope, cluster } => ring::show(&cluster, &scope).await,
        Command::Cluster(Group { command, cluster }) => cluster::run(command, &cluster).await,
        Command::Tls(Group { command, cluster }) => tls::run(command, &cluster).await,
        Command::Keyspace(Group { command, cluster }) => keyspace::run(command, &cluster).await,
        Command::Shard(Group { command, cluster }) => split::run_shard(command, &cluster).await,
        Command::Pool(Group { command, cluster }) => split::run_pool(command, &cluster).await,
        Command::Node(Group { command, cluster }) => node::run(command, &cluster).await,
        Command::Token(Group { command, cluster }) => token::run(command, &cluster).await,
        Command::Scan(command) => command.run().await,
        Command::Plan(args) => plan::run(args).await,
        Command::Moves(args) => moves::run(args).await,
        Command::Compact(args) => compact::run(args).await,
        Command::Verify(args) => verify::run(args).await,
        Command::Watch(args) => watch::run(args).await,
        Command::Backup(Group { command, cluster }) => backup::run(command, &cluster).await,
        Command::Wal(command) => offline::wal::run(command).await,
        Command::Sst(command) => offline::sst::run(command).await,
        Command::Inspect(args) => inspect::run(args).await,
        Command::Repair(args) => repair::run(args).await,
        Command::Recover(command) => offline::recover::run(command).await,
    }
}

/// Prints a line of the command's main output, and exits if that fails.
fn print_or_exit(line: impl std::fmt::Display) {
    exit_unless_written(writeln!(io::stdout(), "{line}"));
}

/// Exits if a write to standard output has failed.
///
/// A closed pipe, as in `kvctl sst dump | head`, exits with code 0. Any other error exits with code 2.
fn exit_unless_written(result: io::Result<()>) {
    if let Err(error) = result {
        if error.kind() == io::ErrorKind::BrokenPipe {
            std::process::exit(0);
        }
        errln!("kvctl: cannot write to standard output: {error}");
        std::process::exit(2);
    }
}

/// Prints a line and ignores errors. Used where a failed write must not abort the operation or change its exit code.
fn print_best_effort(line: impl std::fmt::Display) {
    let _best_effort = writeln!(io::stdout(), "{line}");
}

/// Reads a text file. The error names the file.
fn read_text(path: &std::path::Path) -> anyhow::Result<String> {
    anyhow::Context::with_context(std::fs::read_to_string(path), || format!("cannot read {}", path.display()))
}

/// Returns the build directory that contains this executable, usually `target`. Falls back to the temporary directory
/// if the build directory is not writable.
fn build_dir() -> PathBuf {
    let exe = std::env::current_exe().ok();
    let dir = exe.as_deref().and_then(|exe| exe.parent()?.parent()).map(PathBuf::from);
    dir.filter(|dir| is_writable(dir)).unwrap_or_else(std::env::temp_dir)
}

fn is_writable(dir: &std::path::Path) -> bool {
    let probe = dir.join(format!(".kvctl-{}", std::process::id()));
    let created = std::fs::File::create_new(&probe).is_ok();
    created && std::fs::remove_file(&probe).is_ok()
}

/// Installs handlers for SIGINT and SIGTERM at once. The future completes at the first of these signals.
fn listen_for_stop() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! { _ = interrupt.recv() => (), _ = terminate.recv() => () }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parsed(line: &str) -> Result<Command, clap::Error> {
        cli::parse(line.split_whitespace())
    }

    #[test]
    fn arguments_are_checked() {
        Cli::command().debug_assert();
        for bad in [
            "",
            "get --seeds nowhere key",
            "put --seeds 127.0.0.1:1 key",
            "demo --nodes 0",
            "demo --nodes 99",
            "demo cart --keep",
            "demo cart --ui",
            "demo --ui --keep",
            "demo --port 80",
            "demo --io-backend windows",
            "demo --replicas 10",
            "cluster init --replicas 0",
            "cluster init --shards 12",
            "cluster settings --replace-after 10",
            "cluster settings --move-rate 0",
            "keyspace create a --routing prefix:ab",
            "cluster settings --auto-split yes",
            "shard split",
            "token create app",
            "token create app --grant root",
            "token create app --grant read --ttl 10",
            "token recover",
            "shard split 7",
            "pool split default --shards 12",
            "keyspace alter a",
            "node drain 1 --cancel --no-wait",
            "node can-stop",
            "node restart db1",
            "node restart --print {name} -- true",
            "node can-stop 1 --wait 10",
            "doctor --local --seeds a:1",
            "plan --keyspace a",
            "plan --replicas 3",
            "moves --timeout 1s",
            "moves --watch --wait",
            "status --keyspace a",
            "backup prune dir",
            "backup create dir --part 1/2",
            "backup create dir --no-snapshot --require-snapshot",
            "backup restore dir --as copy",
            "backup prune dir --keep 0",
            "backup restore dir --backup yesterday",
            "wal dump",
            "wal dump dir --shard seven",
            "sst stats",
            "repair --accept-loss",
            "repair --accept-loss --keyspace a",
            "repair --store dir --seeds a:1",
            "get key -w 1",
            "put key 1 -r 1",
            "add key",
            "put key 1 --ttl 1M",
            "del",
            "del key --prefix a",
            "--seeds a:1 doctor --local",
            "--keyspace a status",
            "-c a get key --url ringkv://a",
            "--seeds",
            "wal verify dir --incarnation 12",
        ] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn valid_arguments_are_accepted() {
        for good in [
            "get key",
            "status",
            "--json --keyspace=get -c get put -- -key -value",
            "-cprod --timeout-ms 5 keyspace list",
            "--json demo cart",
            "del --start a --end b",
            "ring --json",
            "cluster init --nodes 3 --shards 16 --replace-after 1h30m --move-rate 64MiB/s --seeds a:1 --json",
            "cluster settings --move-rate unlimited --auto-split off --split-size 8GiB",
            "keyspace --seeds a:1 create a --routing prefix::",
            "node drain --cancel n4",
            "token create app --grant read:a,write:b --grant monitor --ttl 90d --credential-out f",
            "plan --drain 1 --drain db2 --add-nodes 2 --keyspace a --replicas 5",
            "moves --wait --timeout 1m",
            "moves pause --seeds a:1",
            "get --keyspace a key",
            "node list --counters",
            "compact --node 1,db2 --node n3 --timeout 10m --json",
            "get --seeds 127.0.0.1:1,localhost:2,[::1]:3 key",
            "put --seeds 127.0.0.1:1 key -",
            "delete --seeds 127.0.0.1:1 key",
            "demo --ui --port 0 --json",
            "demo --nodes 5 --replicas 5 --keep --json -",
            "wal dump dir --shard s1.7 --from 5 --limit 10 --json",
            "sst dump a.sst dir --values --limit 3",
            "repair --store dir --accept-loss --json",
            "wal verify dir --node 1 --store 0 --incarnation 00000000000000ff",
        ] {
            assert!(parsed(good).is_ok(), "{good}");
        }
    }
}
