//! The `kvproxy` binary: parses the command line, then runs the proxy or one of its subcommands.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::{Args, Parser, Subcommand};
use kvproxy::cluster::{Cluster, Coordination, MultiKey, PipelineOrder, Settings, Users, clock};
use kvproxy::limits::Limits;
use kvproxy::listener::{self, Backend, Global};
use kvproxy::metrics::Metrics;
use kvproxy::ring::credentials::CredentialArgs;
use kvproxy::ring::{OnServerDown, Router, servers, show};
use kvproxy::scrape;
use kvproxy::tls::Acceptor;
use kvproxy::workers::{Worker, new_runtime};
use ringkv::internal::Endpoint;
use ringkv_process::signals::{self, ShutdownSignals};
use ringkv_process::{errln, listen_async, log, stream};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
/// The default of `--timeout-ms`. It is below the 5 s after which redis-py sends a command again.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Redis protocol proxy for a ringkv cluster, or for independent Redis servers on a consistent-hash ring.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print each server's share of the ring, and the keys that a join or leave would move compared with `hash % N`.
    Ring(RingArgs),
    /// Copy the strings of a running Redis server, with their TTLs, into a cluster, and list the keys of other types.
    ///
    /// Existing keys are overwritten. The exit code is 1 if a key was not copied.
    Import(ImportArgs),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    /// Addresses of one or more nodes of a ringkv cluster, separated by commas
    /// [default: $RINGKV_SEEDS, or else 127.0.0.1:7400].
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
    seeds: Vec<String>,
    /// The cluster as a URL, such as `ringkv://db1,db2/shop` [default: $RINGKV_URL, which overrides $RINGKV_SEEDS].
    #[arg(long, conflicts_with = "seeds")]
    url: Option<String>,
    /// File with the credential for a secured cluster [default: $RINGKV_CREDENTIAL_FILE, or else the credential in
    /// $RINGKV_CREDENTIAL].
    #[arg(long, value_name = "FILE")]
    credential_file: Option<PathBuf>,
    /// Keyspace of database 0. Database N is the keyspace `dbN` if this is `default`, and otherwise `KEYSPACE.dbN`
    /// [default: that of the URL, or else `default`].
    #[arg(long)]
    keyspace: Option<String>,
}

#[derive(Debug, Args)]
struct ImportArgs {
    /// The Redis server, which may also be a URL: `redis://USER:PASSWORD@HOST:PORT`. With `/N` at the end of the URL,
    /// only database N is copied.
    #[arg(long, value_name = "HOST:PORT")]
    redis: String,
    /// Accept a server that may lack keys: one node of a Redis Cluster, or a replica that is not synchronized.
    #[arg(long)]
    allow_partial: bool,
    #[command(flatten)]
    credentials: CredentialArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Args)]
struct ServeArgs {
    /// Redis servers, separated by commas. The default weight is 100; a weight of 200 gets twice as many keys.
    /// A server may also be a URL: `redis://USER:PASSWORD@HOST:PORT`.
    // The servers are parsed later, because clap would print an invalid value with its password.
    #[arg(long, value_name = "HOST:PORT[*WEIGHT]", conflicts_with_all = ["seeds", "url", "credential_file", "keyspace"])]
    redis: Vec<String>,
    #[command(flatten)]
    credentials: CredentialArgs,
    /// What happens to the keys of a Redis server that is down.
    #[arg(long, value_enum, default_value_t = OnServerDown::Reroute, value_name = "ACTION", requires = "redis")]
    on_server_down: OnServerDown,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// In front of a secured cluster, give the rights of the proxy's own credential to clients that send no AUTH.
    #[arg(long, conflicts_with = "redis")]
    allow_anonymous: bool,
    /// Time after which a command gets an error, in milliseconds. Keep it 1 s below the timeout of clients that retry
    /// [default: 4000].
    #[arg(long, value_name = "MS", conflicts_with = "redis")]
    timeout_ms: Option<u64>,
    /// The order in which the commands of one connection take effect.
    #[arg(long, value_enum, default_value_t = PipelineOrder::Strict, value_name = "ORDER", conflicts_with = "redis")]
    pipeline_order: PipelineOrder,
    /// The guarantee of MGET, MSET, EXISTS, TOUCH, DEL and UNLINK outside MULTI.
    #[arg(long, value_enum, default_value_t = MultiKey::Atomic, value_name = "MODE", conflicts_with = "redis")]
    multi_key: MultiKey,
    /// Refuse EVAL, EVALSHA and SCRIPT.
    #[arg(long, conflicts_with = "redis")]
    no_scripts: bool,
    /// Number of threads that serve clients. Each has its own connections to the cluster, so more threads send smaller
    /// batches [default: 2 with at least 4 CPUs, and otherwise 1].
    #[arg(long, value_name = "N", conflicts_with = "redis", value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: Option<u16>,
    /// Address on which to accept clients.
    #[arg(long, default_value = "127.0.0.1:6380", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Accept clients only by TLS 1.3, with tls.crt and tls.key from this folder. Changes need no restart.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Allow non-loopback addresses for --metrics, and for --listen without --tls-dir or without a secured cluster.
    #[arg(long)]
    insecure: bool,
    /// Serve Prometheus metrics over HTTP on this address.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Maximum number of concurrent client connections.
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    max_connections: usize,
    /// Disconnect a client that neither sends a complete command nor reads a reply for this many seconds. With 0, a
    /// client that has logged in may stay silent between commands for any time.
    #[arg(long, default_value_t = 0, value_name = "S")]
    idle_timeout_s: u32,
    /// Size of one client's unread replies at which its next commands wait, in MiB.
    #[arg(long, default_value_t = 64, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    output_buffer_mib: u32,
    /// Budget for the requests and replies buffered for all clients together, in MiB. The default is 25% of the
    /// cgroup's limit or of the RAM, and at most 512.
    #[arg(long, default_value_t = default_total_buffer_mib(), value_name = "MIB")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    total_buffer_mib: u32,
    /// Maximum time to wait for clients to receive their replies after SIGTERM or SIGINT, in seconds.
    #[arg(long, default_value_t = 10, value_name = "S")]
    drain_timeout_s: u64,
    #[command(flatten)]
    log: log::Settings,
}

#[derive(Debug, Args)]
struct RingArgs {
    /// Redis servers, separated by commas, each with an optional weight (default 100).
    #[arg(long, required = true, value_name = "HOST:PORT[*WEIGHT]")]
    redis: Vec<String>,
    /// Server whose join is simulated. The default is a new server of weight 100.
    #[arg(long, value_name = "HOST:PORT[*WEIGHT]")]
    join: Option<String>,
    /// Also list every virtual node.
    #[arg(long)]
    tokens: bool,
    /// Print JSON instead of tables.
    #[arg(long)]
    json: bool,
}

/// The budget is soft, so the default leaves room for the copies of large values.
fn default_total_buffer_mib() -> u32 {
    let machine = ringkv_process::machine::Machine::detect();
    ((machine.cgroup_limit_bytes().unwrap_or(machine.ram_bytes()) / 4) >> 20).clamp(1, 512) as u32
}

fn main() -> ExitCode {
    let cli: Cli = ringkv_process::arguments::parse();
    if let Some(command) = cli.command {
        let is_complete = match command {
            Command::Ring(args) => print_ring(args).map(|()| true),
            Command::Import(args) => import(args),
        };
        let is_complete = is_complete.inspect_err(|error| errln!("kvproxy: {error:#}"));
        return ExitCode::from(is_complete.map_or(2, |is_complete| u8::from(!is_complete)));
    }
    signals::ignore_nonfatal();
    let _flush_on_exit = log::start(cli.serve.log, log::Settings::default(), log::Level::Info);
    log::abort_on_panic();
    let served = serve(cli.serve).inspect_err(|error| log::fatal(format_args!("{error:#}")));
    ExitCode::from(if served.is_ok() { 0 } else { 2 })
}

fn print_ring(args: RingArgs) -> anyhow::Result<()> {
    let joining = args.join.as_deref().map(str::parse).transpose()?;
    let report = show::report(&servers::parse_list(&args.redis.join(","))?, joining, args.tokens)?;
    if args.json {
        print_line(serde_json::to_string_pretty(&report)?)
    } else {
        print_line(report)
    }
    Ok(())
}

/// Runs the import, and returns whether it has copied all keys.
fn import(args: ImportArgs) -> anyhow::Result<bool> {
    let (server, database) = kvproxy::import::split_database(&args.redis);
    let server = server.parse().ok().context(
        "invalid --redis (not shown, because it may contain a password): expected host:port or \
         redis://[user:password@]host[:port][/database]; reach a server that requires TLS through a tunnel",
    )?;
    let servers = args.credentials.apply(vec![server])?;
    let Target { endpoint, credential, keyspace } = Target::choose(&args.cluster)?;
    let runtime = new_runtime()?;
    let report = runtime.block_on(async {
        let connected = endpoint.builder(credential).keyspace(&keyspace).connect().await;
        let client = connected.map_err(|error| anyhow!(endpoint.explain(&error)))?;
        kvproxy::import::run(&servers[0], database, args.allow_partial, client, keyspace, print_line).await
    });
    runtime.shutdown_background();
    report.inspect(|report| print_line(report)).map(|report| report.is_complete())
}

/// The cluster behind the proxy.
struct Target {
    endpoint: Endpoint,
    credential: Option<ringkv::Credential>,
    /// The keyspace of database 0.
    keyspace: String,
}

impl Target {
    fn choose(args: &ClusterArgs) -> ringkv::Result<Target> {
        let endpoint = Endpoint::choose(args.url.as_deref(), &args.seeds)?;
        let keyspace = args.keyspace.as_deref().or(endpoint.keyspace.as_deref()).unwrap_or("default").to_owned();
        Ok(Target { credential: endpoint.credential(args.credential_file.as_deref())?, endpoint, keyspace })
    }
}

fn serve(args: ServeArgs) -> anyhow::Result<()> {
    let cluster = args.redis.is_empty().then(|| Target::choose(&args.cluster)).transpose()?;
    // Only the tokens of a secured cluster can authenticate clients.
    let has_tokens = cluster.as_ref().is_some_and(|cluster| cluster.credential.is_some());
    let unprotected = (args.tls_dir.is_none() || !has_tokens || args.allow_anonymous).then_some(args.listen);
    for address in [unprotected, args.metrics].into_iter().flatten() {
        let safe = address.ip().is_loopback() || args.insecure;
        ensure!(
            safe,
            "{address} is not a loopback address, and has no encryption or no authentication; give the Redis \
             listener --tls-dir and a secured cluster without --allow-anonymous, or pass --insecure"
        );
    }
    let args = ServeArgs { max_connections: fit_file_limit(args.max_connections, args.threads.unwrap_or(1)), ..args };
    let runtime = new_runtime()?;
    let result = LocalSet::new().block_on(&runtime, run_until_signal(args, cluster));
    // A name lookup that is still running must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Runs the proxy. The first signal starts a graceful shutdown, and the second one ends it.
async fn run_until_signal(args: ServeArgs, cluster: Option<Target>) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen(false).context("cannot install the signal handlers")?;
    let stop = Notify::new();
    let second_signal = async {
        signals.next().await;
        stop.notify_one();
        signals.next().await
    };
    tokio::select! {
        result = run(args, cluster, stop.notified()) => result,
        signal = second_signal => {
            tracing::warn!("{signal} during shutdown; exiting immediately, so clients may miss their replies");
            Ok(())
        }
    }
}

async fn run(args: ServeArgs, cluster: Option<Target>, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let mib = |mib: u32| mib as usize * (1 << 20);
    let limits = Limits {
        max_connections: args.max_connections,
        idle_timeout: (args.idle_timeout_s > 0).then(|| Duration::from_secs(args.idle_timeout_s.into())),
        output_bytes: mib(args.output_buffer_mib),
        total_bytes: mib(args.total_buffer_mib),
        drain_timeout: Duration::from_secs(args.drain_timeout_s),
    };
    let (metrics, registry) = Metrics::new();
    let requires_login = cluster.as_ref().is_some_and(|cluster| cluster.credential.is_some()) && !args.allow_anonymous;
    let tls = args.tls_dir.clone().map(Acceptor::new).transpose()?;
    let global = Global::new(limits, metrics.clone(), tls, requires_login);
    // Ring mode has one thread, so that all clients agree on which servers are up and therefore on where a key lives.
    let workers = if let Some(cluster) = cluster {
        start_cluster_workers(&args, cluster, limits, &metrics, &global).await?
    } else {
        let servers = args.credentials.apply(servers::parse_list(&args.redis.join(","))?)?;
        let router = Router::start(&servers, args.on_server_down, &metrics).await?;
        vec![Worker::local(Backend::Ring(router), global.clone())]
    };
    let mut addresses = String::new();
    if let Some(address) = args.metrics {
        let listener = listen_async(address).with_context(|| format!("cannot listen on {address}"))?;
        addresses = format!("metrics at http://{}/metrics\n", listener.local_addr()?);
        spawn_local(scrape::serve(listener, Rc::new(registry)));
    }
    let listener = listen_async(args.listen).with_context(|| format!("cannot listen on {}", args.listen))?;
    stream::print_detached(format!("{addresses}listening on {}\n", listener.local_addr()?));
    listener::serve(listener, &global, &workers, stop).await;
    Ok(())
}

/// Starts the workers of cluster mode, each with its own client.
async fn start_cluster_workers(
    args: &ServeArgs,
    Target { endpoint, credential, keyspace }: Target,
    limits: Limits,
    metrics: &Metrics,
    global: &Arc<Global>,
) -> anyhow::Result<Vec<Worker>> {
    let timeout = args.timeout_ms.map(Duration::from_millis).or(endpoint.call_timeout).unwrap_or(TIMEOUT);
    let metrics = metrics.clone();
    let coordination = Coordination::new();
    let allow_anonymous = args.allow_anonymous;
    let settings = Settings {
        max_reply_bytes: limits.output_bytes,
        timeout,
        order: args.pipeline_order,
        multi_key: args.multi_key,
        allows_scripts: !args.no_scripts,
    };
    let connect = async move || {
        let builder = endpoint.builder(credential.clone()).keyspace(&keyspace).call_timeout(timeout);
        let users = credential.map(|credential| Users::new(builder.clone(), credential, allow_anonymous));
        let client = builder.connect().await.map_err(|error| anyhow!(endpoint.explain(&error)))?;
        clock::follow(client.clone()).await;
        Ok(Backend::Cluster(Cluster::new(client, keyspace, settings, metrics, coordination, users)))
    };
    let has_spare_cpus = std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() >= 4);
    let mut workers = vec![Worker::local(connect.clone()().await?, global.clone())];
    for _ in 1..args.threads.unwrap_or(if has_spare_cpus { 2 } else { 1 }) {
        workers.push(Worker::spawn(connect.clone(), global.clone()).await?);
    }
    Ok(workers)
}

/// Raises the soft limit on open files to the hard limit, and returns how many of `connections` clients fit in it.
///
/// Up to 256 descriptors for each of `threads` stay free, so that clients cannot keep the proxy from its back end.
fn fit_file_limit(connections: usize, threads: u16) -> usize {
    let files = ringkv_process::raise_open_files_limit();
    let fitting = usize::try_from(files - (files / 2).min(256 * u64::from(threads))).unwrap_or(usize::MAX);
    if fitting < connections {
        tracing::warn!(
            "the limit of {files} open files allows only {fitting} of {connections} clients; raise `ulimit -n`"
        );
    }
    fitting.min(connections)
}

/// Prints a line to standard output. Unlike `println!`, it ignores errors such as a closed pipe.
fn print_line(line: impl std::fmt::Display) {
    use std::io::Write;
    let _ignored = writeln!(std::io::stdout(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn arguments_are_checked() {
        Cli::command().debug_assert();
        let parsed = |line: &str| Cli::try_parse_from(std::iter::once("kvproxy").chain(line.split_whitespace()));
        for bad in ["--on-server-down fail", "--redis a:1 --seeds b:1", "ring", "--redis a:1 --no-scripts", "import"] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        assert!(parsed("--threads 0").is_err() && parsed("--redis a:1 --threads 2").is_err());
        assert!(parsed("--multi-key per-key").is_ok() && parsed("--redis a:1 --multi-key atomic").is_err());
        for good in
            ["", "--redis a:1,b:2*50,c:3", "--seeds a:1,b:1 --listen 127.0.0.1:0", "ring --redis a:1 --join b:1 --json"]
        {
            assert!(parsed(good).is_ok(), "{good}");
        }
    }
}
