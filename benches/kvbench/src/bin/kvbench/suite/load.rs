//! Loads a dataset, and measures one case on it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use kvbench::{
    Bench, Errors, EventualConnector, LoadMode, Phase, PhaseKind, PhaseReport, RedisConnector, Report, RunOptions,
    Sharded, ThreadConfig, Workload,
};
use ringkv::Credential;
use ringkv::eventual::Resolve;
use ringkv_admin::wait::repeat;
use ringkv_testbed::Process;

use super::machine::Machine;
use super::plan::{Access, Case, Dataset, Load, System};
use super::process::{POLL_INTERVAL, STEP_TIMEOUT, run_to_end};
use super::results::Sample;
use super::servers::{Servers, Setup};

pub const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time for the load of a dataset, in seconds.
const FILL_SECONDS_MAX: f64 = 300.0;
/// The size of a batch during a load. etcd accepts requests of up to 1.5 MiB.
const FILL_BATCH_BYTES: usize = 128 << 10;
/// The most bytes in flight during a load.
const FILL_WINDOW_BYTES: usize = 4 << 20;
/// The longest wait for background work before or after a run. After a load, the suite also waits 1 s per 8 MiB.
pub const IDLE_WAIT: Duration = Duration::from_secs(3);
/// The length of the warm-up, as a share of the measured time.
pub const WARMUP_SHARE: f64 = 0.15;
const EVENTUAL_KEYSPACE: &str = "eventual";
const ACCOUNT_PREFIX: &str = "a";

/// The way in which a load reaches its keys.
#[derive(Clone, Copy)]
pub enum Route<'a> {
    /// The system's usual client.
    Usual,
    /// Pipelines of Redis commands to this address.
    Pipeline(&'a str),
    /// The keyspace of [`fill_eventual`], with R = 1.
    Eventual { write_quorum: u8 },
    /// Valkey, with a WAITAOF after each put.
    WaitAof,
}

/// Writes every key of `dataset`, and waits for the compactions that follow.
pub async fn fill(machine: &Machine, servers: &mut Servers, dataset: Dataset) -> anyhow::Result<()> {
    write_all(machine, servers, Route::Usual, dataset).await?;
    settle_after_load(machine, servers, dataset).await
}

/// Sets as many accounts to 0 as `dataset` has keys.
pub async fn open_accounts(machine: &Machine, servers: &mut Servers, dataset: Dataset) -> anyhow::Result<()> {
    wait_until_serving(machine, servers, Route::Usual, dataset.value_bytes).await?;
    check_total(machine, servers, dataset, &[Phase { kind: PhaseKind::Load, keys: dataset.keys, seconds: None }])
        .await?;
    settle_after_load(machine, servers, dataset).await
}

/// Runs the phases `before` on the accounts, and fails unless their total is then 0.
pub async fn check_total(
    machine: &Machine,
    servers: &Servers,
    dataset: Dataset,
    before: &[Phase],
) -> anyhow::Result<()> {
    let phases = [before, &[Phase { kind: PhaseKind::Total, keys: 1, seconds: None }]].concat();
    let prefix = ACCOUNT_PREFIX.to_owned();
    let workload = Workload { keys: dataset.keys, prefix, batch: 128, phases, ..Workload::default() };
    let bench = connect(machine, servers, Route::Usual, 1).await?;
    run(&bench, &workload).await.context("in the check of the accounts' total")?;
    bench.shutdown();
    Ok(())
}

async fn settle_after_load(machine: &Machine, servers: &mut Servers, dataset: Dataset) -> anyhow::Result<()> {
    // After a bulk load, etcd 3.4 reads several times more slowly until it restarts.
    if servers.system == System::Etcd {
        servers.restart_peers(machine, Setup::Usual(System::Etcd), dataset).await?;
        wait_until_serving(machine, servers, Route::Usual, dataset.value_bytes).await?;
    }
    servers.wait_until_idle(Duration::from_secs(dataset.bytes() >> 23)).await
}

/// Creates a last-writer-wins keyspace, and writes every key of `dataset` to all three replicas.
pub async fn fill_eventual(machine: &Machine, servers: &Servers, dataset: Dataset) -> anyhow::Result<()> {
    let create = format!("keyspace create {EVENTUAL_KEYSPACE} --mode eventual --resolve lww --replicas 3");
    servers.kvctl(machine, &create).await?;
    write_all(machine, servers, Route::Eventual { write_quorum: 3 }, dataset).await
}

/// Writes every key of `dataset`.
pub async fn write_all(machine: &Machine, servers: &Servers, route: Route<'_>, dataset: Dataset) -> anyhow::Result<()> {
    let Dataset { keys, value_bytes, .. } = dataset;
    let batch = (FILL_BATCH_BYTES / value_bytes).clamp(1, 128);
    let tasks = (FILL_WINDOW_BYTES / (batch * value_bytes)).clamp(1, 64);
    let phases = vec![Phase { kind: PhaseKind::Load, keys, seconds: Some(FILL_SECONDS_MAX) }];
    let workload = Workload { keys, value_bytes, batch, tasks, phases, ..Workload::default() };
    wait_until_serving(machine, servers, route, value_bytes).await?;
    let bench = connect(machine, servers, route, 1).await?;
    let loaded = run(&bench, &workload).await?.keys;
    bench.shutdown();
    ensure!(loaded == keys, "only {loaded} of {keys} keys were written in {FILL_SECONDS_MAX} s");
    Ok(())
}

/// Waits until the first key can be written. A server may listen before it serves, for example during an election.
pub async fn wait_until_serving(
    machine: &Machine,
    servers: &Servers,
    route: Route<'_>,
    value_bytes: usize,
) -> anyhow::Result<()> {
    // A client may choose any server for a call, so the write is repeated.
    let phases = vec![Phase { kind: PhaseKind::Load, keys: 16, seconds: None }];
    let workload = Workload { keys: 1, value_bytes, tasks: 16, phases, ..Workload::default() };
    let attempt = async || run(&connect(machine, servers, route, 1).await?, &workload).await;
    repeat(STEP_TIMEOUT, POLL_INTERVAL, attempt, Result::is_ok).await.map(drop)
}

/// Warms up, and then measures `case` for `seconds`. Each `seed` gives another sequence of keys, so that a row does not
/// read the keys that an earlier row has brought into a cache.
pub async fn measure(
    machine: &Machine,
    servers: &Servers,
    case: &Case,
    seconds: f64,
    seed: u64,
) -> anyhow::Result<Sample> {
    let Case { dataset, load } = *case;
    let mut proxy = None;
    let mut pipeline_address = None;
    match load.access {
        Access::CachedBlock => {
            servers.kvctl(machine, "compact").await?;
            servers.wait_until_idle(IDLE_WAIT).await?;
        }
        Access::Pipeline(threads) if servers.system == System::Ringkv => {
            let (_, port) = proxy.insert(servers.start_proxy(machine, &["--threads", &threads.to_string()]).await?);
            pipeline_address = Some(port.address().to_string());
        }
        Access::Pipeline(_) => pipeline_address = servers.addresses.first().cloned(),
        _ => {}
    }
    let (proxy, _port) = proxy.unzip();
    let route = match load.access {
        Access::Eventual => Route::Eventual { write_quorum: 1 },
        Access::WaitAof => Route::WaitAof,
        _ => pipeline_address.as_deref().map_or(Route::Usual, Route::Pipeline),
    };
    let bench = connect(machine, servers, route, load.clients).await?;
    run(&bench, &workload(dataset, load, seconds * WARMUP_SHARE, 2 * seed)).await.context("in the warm-up")?;
    let cpu_seconds = || anyhow::Ok((servers.cpu_seconds()?, proxy.as_ref().map(Process::cpu_seconds).transpose()?));
    let before = cpu_seconds()?;
    let report = run_with_probe(machine, &bench, &workload(dataset, load, seconds, 2 * seed + 1)).await?;
    if load.kind.writes() {
        // The cost of a write includes lagging replicas and compactions.
        servers.wait_until_idle(IDLE_WAIT).await?;
    }
    let after = cpu_seconds()?;
    bench.shutdown();
    servers.check_replicas().await?;
    if load.access == Access::Memtable {
        let flushed = servers.metric("ringkv_flush_written_bytes_total").await?;
        ensure!(flushed < dataset.bytes() as f64 / 10.0, "the nodes have flushed their memtables; use fewer --seconds");
    }
    Ok(Sample::new(&report, after.0 - before.0, after.1.zip(before.1).map(|(after, before)| after - before)))
}

/// Lets the kvbench `program`, which may be of another build, warm up and measure `case` on ringkv. The case is a
/// closed loop of single calls from one client. Fails if any call fails or returns a wrong result.
pub async fn run_program(
    machine: &Machine,
    program: &Path,
    servers: &Servers,
    case: &Case,
    seconds: f64,
    seed: u64,
) -> anyhow::Result<PhaseReport> {
    let Case { dataset, load } = case;
    // On a tmpfs, the program's fdatasync probe does not compete with the servers for their disk.
    let mut line = format!(
        "{} --url ringkv://{}/default --keys {} --value-bytes {} --tasks {} --pin {} --seed {seed} \
         --seconds {seconds} --warmup {} --timeout-ms {} --probe-dir /dev/shm --json -",
        load.kind.name(),
        servers.addresses.join(","),
        dataset.keys,
        dataset.value_bytes,
        load.callers,
        machine.load_cpu,
        seconds * WARMUP_SHARE,
        CALL_TIMEOUT.as_millis(),
    );
    if let PhaseKind::Mixed { reads_percent } = load.kind {
        line += &format!(" --reads-percent {reads_percent}");
    }
    let json = run_to_end(program, &line.split(' ').collect::<Vec<_>>()).await?;
    let mut report: Report = serde_json::from_str(&json).context("cannot read the report of kvbench")?;
    report.phases.pop().context("kvbench has reported no phase")
}

/// Returns a workload of `load` on `dataset` that lasts for `seconds`.
pub fn workload(dataset: Dataset, load: Load, seconds: f64, seed: u64) -> Workload {
    Workload {
        keys: dataset.keys,
        prefix: if load.kind.uses_accounts() { ACCOUNT_PREFIX.to_owned() } else { Workload::default().prefix },
        value_bytes: dataset.value_bytes,
        batch: load.batch,
        tasks: load.callers,
        seed,
        load_mode: load.rate.map_or(LoadMode::Closed, |rate| LoadMode::Rate(rate.into())),
        phases: vec![Phase { kind: load.kind, keys: u64::MAX / 2, seconds: Some(seconds) }],
        ..Workload::default()
    }
}

/// Starts the thread of the load, and connects its clients.
pub async fn connect(machine: &Machine, servers: &Servers, route: Route<'_>, clients: usize) -> anyhow::Result<Bench> {
    connect_with_timeout(machine, servers, route, clients, CALL_TIMEOUT).await
}

/// Like [`connect`], for calls to ringkv with `timeout`.
pub async fn connect_with_timeout(
    machine: &Machine,
    servers: &Servers,
    route: Route<'_>,
    clients: usize,
    timeout: Duration,
) -> anyhow::Result<Bench> {
    let threads = ThreadConfig { threads: 1, clients, pin: vec![machine.load_cpu] };
    let addresses = servers.addresses.join(",");
    let credential = servers.credential_file.as_ref().map(Credential::from_file).transpose()?;
    let builder = match &machine.external {
        Some(external) => external.builder.clone(),
        None => ringkv::Client::builder().seeds(&servers.addresses).credential(credential),
    };
    let builder = builder.connect_timeout(CALL_TIMEOUT).call_timeout(timeout);
    match (servers.system, route) {
        (System::Ringkv, Route::Usual) => Bench::start(&builder, &threads).await,
        (System::ValkeyGroups, _) => {
            let primaries: anyhow::Result<_> = servers.addresses.iter().map(|address| redis(address, route)).collect();
            Bench::start(&Sharded(primaries?), &threads).await
        }
        (_, Route::Eventual { write_quorum }) => {
            let connector = EventualConnector {
                builder: builder.keyspace(EVENTUAL_KEYSPACE),
                keyspace: EVENTUAL_KEYSPACE.to_owned(),
                resolve: Resolve::Lww,
                read_quorum: 1,
                write_quorum,
                is_strict: false,
            };
            Bench::start(&connector, &threads).await
        }
        #[cfg(feature = "etcd")]
        (System::Etcd, _) => Bench::start(&kvbench::EtcdConnector::new(&addresses, CALL_TIMEOUT), &threads).await,
        (_, Route::Pipeline(address)) => Bench::start(&redis(address, route)?, &threads).await,
        _ => Bench::start(&redis(&addresses, route)?, &threads).await,
    }
}

fn redis(address: &str, route: Route<'_>) -> anyhow::Result<RedisConnector> {
    let mut connector = RedisConnector::new(&format!("redis://{address}"), CALL_TIMEOUT)?;
    connector.uses_pipelines = matches!(route, Route::Pipeline(_));
    connector.waits_for_replica = matches!(route, Route::WaitAof);
    Ok(connector)
}

/// Runs `workload`, and returns the report of its last phase. Fails if any call fails or returns a wrong result.
pub async fn run(bench: &Bench, workload: &Workload) -> anyhow::Result<PhaseReport> {
    run_with(bench, workload, &RunOptions::default()).await
}

/// Like [`run`]. Beside writes to local servers, also measures the disk's own latency, which depends on the CPU load.
pub async fn run_with_probe(machine: &Machine, bench: &Bench, workload: &Workload) -> anyhow::Result<PhaseReport> {
    let uses_disk = machine.external.is_none() && workload.phases.iter().any(|phase| phase.kind.writes());
    let probe_dir = uses_disk.then(|| machine.dir.path().to_owned());
    run_with(bench, workload, &RunOptions { probe_dir, ..RunOptions::default() }).await
}

async fn run_with(bench: &Bench, workload: &Workload, options: &RunOptions) -> anyhow::Result<PhaseReport> {
    let mut phases = bench.run(workload, options).await?.phases;
    let mut errors = Errors::default();
    phases.iter().for_each(|phase| errors.add(&phase.errors));
    ensure!(errors.absent + errors.wrong == 0, "{} keys were absent, and {} were wrong", errors.absent, errors.wrong);
    let cause = || kvbench::last_error().unwrap_or_else(|| "unknown".to_owned());
    ensure!(errors.total() == 0, "calls on {} keys failed; the last error was: {}", errors.total(), cause());
    Ok(phases.pop().unwrap_or_default())
}
