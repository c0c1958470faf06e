//! `kvctl`: the command-line client for ringkv, with a demo and offline tools for a store's files.

mod demo;
mod kv;
mod node;
mod offline;
mod ring;
mod status;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use tracing_subscriber::EnvFilter;

/// Command-line client, demo and offline inspection tool for ringkv.
#[derive(Debug, Parser)]
#[command(version, subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster through a leader failure, in less than a minute.
    ///
    /// Starts nodes on loopback, loads a text and runs a short benchmark. Then kills the busiest leader during writes,
    /// verifies every acknowledged write, and restarts the node. Exit code: 0 if all checks pass, 1 if one fails, 2 if
    /// the demo cannot run.
    Demo(demo::DemoArgs),
    /// Print the value of a key. Exits with 1 if the key is absent.
    Get {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Key to read.
        key: String,
    },
    /// Set a key.
    Put {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Key to set.
        key: String,
        /// Value to store; `-` reads it from standard input.
        value: String,
    },
    /// Delete a key.
    #[command(visible_alias = "delete")]
    Del {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Key to delete.
        key: String,
    },
    /// Show the health of the shards and stores, with the cause of each problem and its remedy.
    ///
    /// Exit code: 0 if all is well, 1 if every shard serves reads and writes but a replica or store needs attention, 2
    /// if the cluster cannot be reached, 3 if a shard is unavailable or refuses writes.
    Status {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Print JSON instead of tables, including each store's full report.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        sections: status::StatusSections,
    },
    /// Draw the hash ring, and show each node's share of its positions, replicas and leaders.
    Ring {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// Print JSON instead of the drawing.
        #[arg(long)]
        json: bool,
    },
    /// Inspect the cluster's nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Inspect the write-ahead log of a stopped node's store.
    #[command(subcommand)]
    Wal(offline::wal::WalCommand),
    /// Inspect SSTables offline.
    #[command(subcommand)]
    Sst(offline::sst::SstCommand),
    /// Report the data that a corrupt single-replica shard has lost and, with --accept-loss, rebuild it from its
    /// readable blocks.
    Repair(offline::repair::RepairArgs),
}

/// Connection arguments shared by the online subcommands.
#[derive(Debug, Clone, Args)]
struct ClusterArgs {
    /// Comma-separated addresses of one or more nodes [default: $RINGKV_SEEDS, or else 127.0.0.1:7400].
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", value_parser = parse_seed)]
    seeds: Vec<String>,
    /// Keyspace to use.
    #[arg(long, default_value = "default")]
    keyspace: String,
    /// Timeout for connecting and for each call, in milliseconds.
    #[arg(long, default_value_t = 5_000, value_name = "MS")]
    timeout_ms: u64,
}

fn main() -> ExitCode {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("error"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("kvctl: cannot start the async runtime: {error}");
            return ExitCode::from(2);
        }
    };
    match runtime.block_on(run(cli.command)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("kvctl: {error:#}");
            ExitCode::from(2)
        }
    }
}

async fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Demo(args) => demo::run(args).await,
        Command::Get { cluster, key } => kv::get(&cluster, key).await,
        Command::Put { cluster, key, value } => kv::put(&cluster, key, value).await,
        Command::Del { cluster, key } => kv::delete(&cluster, key).await,
        Command::Status { cluster, json, sections } => status::show(&cluster, json, &sections).await,
        Command::Ring { cluster, json } => ring::show(&cluster, json).await,
        Command::Node(command) => node::run(command).await,
        Command::Wal(command) => offline::wal::run(command).await,
        Command::Sst(command) => offline::sst::run(command).await,
        Command::Repair(args) => offline::repair::run(args).await,
    }
}

/// Prints a line of the command's main output, and exits if that fails.
///
/// A closed pipe, as in `kvctl sst dump | head`, exits with code 0. Any other error exits with code 2.
fn print_or_exit(line: impl std::fmt::Display) {
    if let Err(error) = writeln!(io::stdout(), "{line}") {
        if error.kind() == io::ErrorKind::BrokenPipe {
            std::process::exit(0);
        }
        eprintln!("kvctl: cannot write to standard output: {error}");
        std::process::exit(2);
    }
}

/// Prints a line and ignores errors. Used where a failed write must not abort the operation or change its exit code.
fn print_best_effort(line: impl std::fmt::Display) {
    let _best_effort = writeln!(io::stdout(), "{line}");
}

/// Validates a `HOST:PORT` seed. The host may be a name or an IP address.
fn parse_seed(text: &str) -> Result<String, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(_))) {
        Ok(text.to_owned())
    } else {
        Err("expected HOST:PORT, e.g. localhost:7400".to_owned())
    }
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
    let created = std::fs::File::create(&probe).is_ok();
    created && std::fs::remove_file(&probe).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parsed(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(std::iter::once("kvctl").chain(line.split_whitespace()))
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
            "demo --io-backend windows",
            "wal dump",
            "wal dump dir --shard seven",
            "sst stats",
            "repair --accept-loss",
            "wal verify dir --incarnation 12",
        ] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        for good in [
            "get key",
            "status",
            "ring --json",
            "node list --counters",
            "get --seeds 127.0.0.1:1,localhost:2,[::1]:3 key",
            "put --seeds 127.0.0.1:1 key -",
            "delete --seeds 127.0.0.1:1 key",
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
