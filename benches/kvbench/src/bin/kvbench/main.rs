//! The `kvbench` command: measures throughput and latency of a ringkv cluster, Redis or etcd.

// These macros panic on a closed pipe.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use indicatif::{ProgressBar, ProgressStyle};
use kvbench::{
    Bench, Connector, NullConnector, Recorder, RedisConnector, Report, RunOptions, SecondReport, ThreadConfig, Watcher,
    Workload, thousands,
};
use ringkv::Client;
use ringkv::internal::{ClientExt, Endpoint};
use ringkv_process::{errln, log};
use ringkv_wire::ring::topology::ClusterMap;
use serde_json::Value;

mod args;
mod audit_command;
mod fleet;
mod help;
mod output;
mod quorums;
mod soak;
mod suite;

use args::{Args, Command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
/// The keyspace of a run that names none.
const OWN_KEYSPACE: &str = "kvbench";
/// The shortest time limit for creating it.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);
/// The shortest connect timeout of a run with `--history`.
const HISTORY_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

#[expect(unsafe_code, reason = "sets an option of mimalloc")]
fn main() -> ExitCode {
    // Never return memory to the kernel: a purge stalls a worker for milliseconds, which would be measured as target
    // latency.
    // SAFETY: no other thread exists yet, so nothing reads the option concurrently.
    unsafe { libmimalloc_sys::mi_option_set_default(libmimalloc_sys::mi_option_purge_delay, -1) };
    if help::is_summary_requested() {
        return output::print(help::SUMMARY).map_or(ExitCode::from(2), |()| ExitCode::SUCCESS);
    }
    let _flush_on_exit = log::start(log::Settings::default(), log::Settings::default(), log::Level::Warn);
    ringkv_process::raise_open_files_limit();
    match run_command(&ringkv_process::arguments::parse()) {
        Ok(has_passed) => ExitCode::from(u8::from(!has_passed)),
        Err(error) => {
            errln!("kvbench: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Runs the benchmark, the suite, a soak run, a fleet or a step of an audit. Returns whether it has passed.
fn run_command(args: &Args) -> anyhow::Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    match &args.command {
        Some(Command::Suite(args)) => return runtime.block_on(suite::run(args)),
        Some(Command::Soak(args)) => return runtime.block_on(soak::run(args)),
        Some(Command::Fleet(args)) => return runtime.block_on(fleet::run(args)),
        Some(Command::Hollow { spec }) => return runtime.block_on(fleet::hollow::run(spec)).map(|()| true),
        Some(Command::Audit(command)) => return runtime.block_on(audit_command::run(command)),
        None => {}
    }
    let errors = measure(args, &runtime)?;
    if errors > 0 {
        let reason = kvbench::last_error().map(|error| format!("; the last error was: {error}"));
        errln!("kvbench: operations on {errors} keys failed{}", reason.unwrap_or_default());
    }
    Ok(errors == 0)
}

/// Runs the benchmark, writes the results, and returns the number of failed keys.
fn measure(args: &Args, runtime: &tokio::runtime::Runtime) -> anyhow::Result<u64> {
    // Check the input and output paths first, so that a bad path does not waste a run.
    output::check_paths(&[&args.history, &args.json, &args.svg, &args.hgrm])?;
    let old = args.compare.as_deref().map(output::read).transpose()?;
    if let (Some((old_name, old)), Some(with)) = (&old, &args.with) {
        let (new_name, new) = output::read(with)?;
        output::print(&kvbench::report::compare::compare((old_name, old), (&new_name, &new)).to_string())?;
        return Ok(0);
    }
    let workload = args.workload()?;
    let thread_config = args.thread_config()?;
    let spec = RunSpec { args, workload, thread_config, recorder: args.history.is_some().then(Arc::default) };
    let mut report = runtime.block_on(run(&spec))?;
    report
        .conditions
        .extra
        .extend(args.conditions.iter().map(|(name, text)| (name.clone(), Value::from(text.as_str()))));
    output::write_results(args, &report, spec.recorder.as_deref(), old)?;
    let absent: u64 = report.phases.iter().map(|phase| phase.errors.absent).sum();
    if absent > 0 {
        errln!("kvbench: {absent} reads found no key; run the phase `load` first, with the same --keys and --keyspace");
    }
    if spec.workload.phases.iter().any(|phase| phase.kind.uses_accounts()) {
        let wrong: u64 = report.phases.iter().map(|phase| phase.errors.wrong).sum();
        if wrong > 0 {
            errln!("kvbench: {wrong} reads of all accounts found a total other than 0");
        }
    }
    Ok(report.errors())
}

/// The parsed configuration of one run.
struct RunSpec<'a> {
    args: &'a Args,
    workload: Workload,
    thread_config: ThreadConfig,
    recorder: Option<Arc<Recorder>>,
}

async fn run(spec: &RunSpec<'_>) -> anyhow::Result<Report> {
    let Some(target) = spec.args.target.as_deref() else { return run_ringkv(spec).await };
    let (mut report, server_info) = match target {
        "null" => {
            check_phases::<NullConnector>(&spec.workload)?;
            let connector = NullConnector(spec.workload.prefix.clone(), spec.workload.value_bytes);
            (run_on(&connector, spec).await?, BTreeMap::new())
        }
        url if url.starts_with("redis://") => {
            check_phases::<RedisConnector>(&spec.workload)?;
            let connector = RedisConnector::new(url, spec.args.timeout())?;
            let server_info = connector.server_info().await?;
            (run_on(&connector, spec).await?, server_info)
        }
        url if url.starts_with("etcd://") => etcd(url, spec).await?,
        other => bail!("unknown target {other}; expected `redis://HOST:PORT`, `etcd://HOST:PORT` or `null`"),
    };
    report.conditions.extra.extend(server_info.into_iter().map(|(name, text)| (name, Value::from(text))));
    report.conditions.extra.insert("target".to_owned(), Value::from(target));
    Ok(report)
}

/// Checks that the target can run every phase.
fn check_phases<S: Connector>(workload: &Workload) -> anyhow::Result<()> {
    for phase in &workload.phases {
        if let Some(reason) = S::refusal(phase.kind) {
            bail!("cannot run the phase {} on this target: {reason}; leave the phase out", phase.kind.name());
        }
    }
    Ok(())
}

type TargetReport = (Report, BTreeMap<String, String>);

#[cfg(feature = "etcd")]
async fn etcd(url: &str, spec: &RunSpec<'_>) -> anyhow::Result<TargetReport> {
    check_phases::<kvbench::EtcdConnector>(&spec.workload)?;
    let connector = kvbench::EtcdConnector::new(url.trim_start_matches("etcd://"), spec.args.timeout());
    let server_info = connector.server_info().await?;
    Ok((run_on(&connector, spec).await?, server_info))
}

#[cfg(not(feature = "etcd"))]
async fn etcd(_url: &str, _spec: &RunSpec<'_>) -> anyhow::Result<TargetReport> {
    bail!(
        "this kvbench was built without etcd; install protobuf-compiler and libprotobuf-dev, then run \
         `cargo build --profile dist -p kvbench --features etcd`"
    )
}

/// Connects to the run's keyspace. Returns its name, the builder for the workers' clients, and one client.
async fn connect(args: &Args) -> anyhow::Result<(String, ringkv::Builder, Client)> {
    let endpoint = Endpoint::choose(args.url.as_deref(), &args.seeds)?;
    let timeout = endpoint.call_timeout.filter(|_| args.timeout_ms.is_none()).unwrap_or(args.timeout());
    // A history is recorded to test faults, and the first fault can come before the clients have connected.
    let connect_timeout = if args.history.is_some() { timeout.max(HISTORY_CONNECT_TIMEOUT) } else { timeout };
    let builder = endpoint
        .builder(endpoint.credential(args.credential_file.as_deref())?)
        .connect_timeout(endpoint.connect_timeout.unwrap_or(connect_timeout))
        .call_timeout(timeout)
        .connections(args.connections.into())
        .spin(Duration::from_micros(args.spin_us))
        .read_level(args.read_level.unwrap_or_default());
    let builder = args.rack.iter().fold(builder, ringkv::Builder::rack);
    // The keyspace of RINGKV_URL belongs to an application, so only a flag can choose it.
    let chosen = args.keyspace.as_deref().or(args.url.as_ref().and(endpoint.keyspace.as_deref()));
    open_keyspace(&endpoint, builder, chosen, timeout).await
}

/// Connects to the `chosen` keyspace, or else to kvbench's own, which is created if it is absent.
async fn open_keyspace(
    endpoint: &Endpoint,
    builder: ringkv::Builder,
    chosen: Option<&str>,
    timeout: Duration,
) -> anyhow::Result<(String, ringkv::Builder, Client)> {
    let explain = |error| anyhow!(endpoint.explain(&error));
    if chosen.is_none() {
        let client = builder.clone().connect().await.map_err(explain)?;
        let created = client.create_keyspace(OWN_KEYSPACE).if_absent().timeout(timeout.max(CREATE_TIMEOUT)).await;
        let remedy = "a token needs `admin` on it; --url can name an existing keyspace instead";
        created.with_context(|| format!("cannot create the keyspace {OWN_KEYSPACE} ({remedy})"))?;
    }
    let keyspace = chosen.unwrap_or(OWN_KEYSPACE);
    let builder = builder.keyspace(keyspace);
    Ok((keyspace.to_owned(), builder.clone(), builder.connect().await.map_err(explain)?))
}

async fn run_ringkv(spec: &RunSpec<'_>) -> anyhow::Result<Report> {
    let level = spec.args.read_level.unwrap_or_default();
    if level.allows_stale() && spec.recorder.is_some() {
        anyhow::bail!("a history of reads at level {level} is not linearizable; omit --history or --read-level");
    }
    let (keyspace, builder, client) = connect(spec.args).await?;
    let map = client.map().await.context("fetching the cluster map")?;
    let eventual = quorums::eventual_connector(spec.args, keyspace.clone(), &map, &builder)?;
    let mut report = match (&eventual, &spec.recorder) {
        (Some(_), _) if spec.args.shared_client => bail!("--shared-client needs a strong keyspace"),
        (None, _) if spec.args.shared_client => {
            drop(client);
            let ThreadConfig { threads, pin, .. } = &spec.thread_config;
            run_with(Bench::start_shared(&builder, *threads, pin).await.context("connecting")?, spec).await?
        }
        (Some(connector), _) => {
            drop(client);
            connector.check(&spec.workload)?;
            run_on(connector, spec).await?
        }
        (None, Some(recorder)) if spec.args.watch => run_watched(client, &builder, spec, recorder).await?,
        (None, _) => {
            drop(client);
            run_on(&builder, spec).await?
        }
    };
    let connections_per_store = report.conditions.clients * usize::from(spec.args.connections);
    report.conditions.extra.extend(cluster_info(&map, &keyspace, connections_per_store));
    match &eventual {
        Some(connector) => report.conditions.extra.extend(quorums::conditions(connector)),
        None => drop(report.conditions.extra.insert("read_level".to_owned(), Value::from(level.to_string()))),
    }
    report.conditions.extra.insert("spin_us".to_owned(), Value::from(spec.args.spin_us));
    report.conditions.extra.insert("keyspace".to_owned(), Value::from(keyspace.as_str()));
    if let Some(recorder) = &spec.recorder {
        // The versions of two keys are comparable only if no split has separated them, so the shards are those at the
        // end of the run. Without that map, the history names no shards.
        if let Ok(map) = async { builder.connect().await?.map().await }.await {
            let keyspace = map.keyspace(&keyspace).map(|keyspace| keyspace.id);
            recorder.assign_shards(|key| Some(u64::from(map.shard_of(keyspace?, key)?.id.0)));
        }
        report.history = Some(recorder.summary());
    }
    Ok(report)
}

/// Runs the workload while `client` watches its keys.
async fn run_watched(
    client: Client,
    builder: &ringkv::Builder,
    spec: &RunSpec<'_>,
    recorder: &Arc<Recorder>,
) -> anyhow::Result<Report> {
    let mut watcher = Watcher::start(client, &spec.workload.prefix, recorder.clone()).await?;
    let mut report = tokio::select! {
        report = run_on(builder, spec) => report?,
        error = watcher.follow() => return Err(error),
    };
    let resumptions = watcher.finish().await?;
    report.conditions.extra.insert("watch_resumptions".to_owned(), Value::from(resumptions));
    Ok(report)
}

/// Starts the worker threads, connects them through `connector`, and runs the workload.
async fn run_on<S: Connector>(connector: &S, spec: &RunSpec<'_>) -> anyhow::Result<Report> {
    run_with(Bench::start(connector, &spec.thread_config).await.context("connecting")?, spec).await
}

async fn run_with(bench: Bench, spec: &RunSpec<'_>) -> anyhow::Result<Report> {
    let bar = progress_bar();
    let on_second = spec.args.per_second.then(|| {
        let bar = bar.clone();
        let to_stderr = output::is_json_on_stdout(spec.args);
        let print_second = move |name: &str, rate: Option<f64>, second: &SecondReport| {
            let line = format_second(name, rate, second);
            // A failure to print progress must not end the run.
            bar.suspend(|| if to_stderr { errln!("{line}") } else { drop(output::print(&format!("{line}\n"))) });
        };
        Box::new(print_second) as kvbench::SecondCallback
    });
    let probe_dir = Some(spec.args.probe_dir.clone());
    let history = spec.recorder.clone();
    let options = RunOptions { probe_dir, progress: Some(bar), on_second, history };
    let report = bench.run(&spec.workload, &options).await;
    bench.shutdown();
    Ok(report?)
}

/// Formats one second's results as a line.
fn format_second(name: &str, rate: Option<f64>, second: &SecondReport) -> String {
    let rate = rate.map(|rate| format!(" of {}", thousands(rate))).unwrap_or_default();
    let [p50, p99, max] = [second.p50_us, second.p99_us, second.max_us].map(kvbench::micros);
    let errors = if second.errors > 0 { format!("  {} errors", second.errors) } else { String::new() };
    format!(
        "{:6.1} s  {name:<7} {:>11}{rate} keys/s  p50 {p50:>8}  p99 {p99:>8}  max {max:>8}{errors}",
        second.second,
        thousands(second.keys_per_s)
    )
}

/// Describes the cluster and the shards of `keyspace`. `connections_per_store` is the maximum across all clients.
fn cluster_info(map: &ClusterMap, keyspace: &str, connections_per_store: usize) -> BTreeMap<String, Value> {
    let stores: usize = map.nodes.iter().map(|node| usize::from(node.stores)).sum();
    let pool = map.keyspace(keyspace).map(|info| info.pool);
    let counts = [
        ("nodes", map.nodes.len()),
        ("stores", stores),
        ("shards", map.serving_shards().filter(|shard| Some(shard.id.pool()) == pool).count()),
        ("connections_at_most", connections_per_store * stores),
    ];
    counts.map(|(name, count)| (name.to_owned(), Value::from(count))).into()
}

fn progress_bar() -> ProgressBar {
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("{msg:<32} {wide_bar} {percent}% {eta} left") {
        bar.set_style(style);
    }
    bar
}
