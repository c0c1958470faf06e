//! Loads a dataset, and measures one case on it.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvbench::{Bench, Phase, PhaseKind, PhaseReport, RedisConnector, RunOptions, ThreadConfig, Workload};
use tokio::time::sleep;

use super::machine::Machine;
use super::plan::{Access, Case, Dataset, System};
use super::process::{PATIENCE, POLL_INTERVAL, Process};
use super::results::Sample;
use super::servers::Servers;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time for the load of a dataset, in seconds.
const FILL_SECONDS_MAX: f64 = 300.0;
/// The size of a batch during a load. etcd accepts requests of up to 1.5 MiB.
const FILL_BATCH_BYTES: usize = 128 << 10;
/// The most bytes in flight during a load.
const FILL_WINDOW_BYTES: usize = 4 << 20;
/// The longest wait for background work before a row. After a load, the suite also waits 1 s per 32 MiB.
const IDLE_WAIT: Duration = Duration::from_secs(3);
/// The length of the warm-up, as a share of the measured time.
const WARMUP_SHARE: f64 = 0.15;

/// Writes every key of `dataset`, and waits for the compactions that follow.
pub async fn fill(machine: &Machine, servers: &mut Servers, dataset: Dataset) -> anyhow::Result<()> {
    let Dataset { keys, value_bytes, .. } = dataset;
    let batch = (FILL_BATCH_BYTES / value_bytes).clamp(1, 128);
    let tasks = (FILL_WINDOW_BYTES / (batch * value_bytes)).clamp(1, 64);
    let phases = vec![Phase { kind: PhaseKind::Load, keys, seconds: Some(FILL_SECONDS_MAX) }];
    let workload = Workload { keys, value_bytes, batch, tasks, phases, ..Workload::default() };
    wait_until_serving(machine, servers, value_bytes).await?;
    let bench = connect(machine, servers, None, 1).await?;
    let loaded = run(&bench, &workload).await?.keys;
    bench.shutdown();
    ensure!(loaded == keys, "only {loaded} of {keys} keys were written in {FILL_SECONDS_MAX} s");
    // After a bulk load, etcd 3.4 reads several times more slowly until it restarts.
    if servers.system == System::Etcd {
        servers.restart().await?;
        wait_until_serving(machine, servers, value_bytes).await?;
    }
    servers.wait_until_idle(Duration::from_secs(dataset.bytes() >> 25)).await
}

/// Waits until the first key can be written. A server may listen before it serves, for example during an election.
async fn wait_until_serving(machine: &Machine, servers: &Servers, value_bytes: usize) -> anyhow::Result<()> {
    // A client may choose any server for a call, so the write is repeated.
    let phases = vec![Phase { kind: PhaseKind::Load, keys: 16, seconds: None }];
    let workload = Workload { keys: 1, value_bytes, tasks: 16, phases, ..Workload::default() };
    let (bench, deadline) = (connect(machine, servers, None, 1).await?, Instant::now() + PATIENCE);
    while let Err(error) = run(&bench, &workload).await {
        ensure!(Instant::now() < deadline, "{error:#}");
        sleep(POLL_INTERVAL).await;
    }
    bench.shutdown();
    Ok(())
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
    let (mut proxy, mut pipeline_address) = (None, None);
    match load.access {
        Access::CachedBlock => servers.kvctl(machine, "compact").await?,
        Access::Pipeline(threads) if servers.system == System::Ringkv => {
            (proxy, pipeline_address) = Some(servers.start_proxy(machine, threads).await?).unzip();
        }
        Access::Pipeline(_) => pipeline_address = servers.addresses.first().cloned(),
        Access::Plain | Access::Memtable => {}
    }
    let workload = |seconds, seed| Workload {
        keys: dataset.keys,
        value_bytes: dataset.value_bytes,
        batch: load.batch,
        tasks: load.callers,
        seed,
        phases: vec![Phase { kind: load.kind, keys: u64::MAX / 2, seconds: Some(seconds) }],
        ..Workload::default()
    };
    servers.wait_until_idle(IDLE_WAIT).await?;
    let bench = connect(machine, servers, pipeline_address.as_deref(), load.clients).await?;
    run(&bench, &workload(seconds * WARMUP_SHARE, 2 * seed)).await.context("in the warm-up")?;
    let cpu_seconds = || anyhow::Ok((servers.cpu_seconds()?, proxy.as_ref().map(Process::cpu_seconds).transpose()?));
    let before = cpu_seconds()?;
    let report = run(&bench, &workload(seconds, 2 * seed + 1)).await?;
    let after = cpu_seconds()?;
    bench.shutdown();
    if load.access == Access::Memtable {
        let flushed = servers.metric("ringkv_flush_written_bytes_total").await?;
        ensure!(flushed < dataset.bytes() as f64 / 10.0, "the nodes have flushed their memtables; use fewer --seconds");
    }
    Ok(Sample::new(&report, after.0 - before.0, after.1.zip(before.1).map(|(after, before)| after - before)))
}

/// Starts the thread of the load, and connects its clients. They send pipelines to `pipeline_address` if it is given.
async fn connect(
    machine: &Machine,
    servers: &Servers,
    pipeline_address: Option<&str>,
    clients: usize,
) -> anyhow::Result<Bench> {
    let threads = ThreadConfig { threads: 1, clients, pin: vec![machine.load_cpu] };
    let addresses = servers.addresses.join(",");
    match (servers.system, pipeline_address) {
        (System::Ringkv, None) => {
            let builder = ringkv::Client::builder().seeds(&servers.addresses);
            Bench::start(&builder.connect_timeout(CALL_TIMEOUT).call_timeout(CALL_TIMEOUT), &threads).await
        }
        #[cfg(feature = "etcd")]
        (System::Etcd, _) => Bench::start(&kvbench::EtcdConnector::new(&addresses, CALL_TIMEOUT), &threads).await,
        _ => {
            let url = format!("redis://{}", pipeline_address.unwrap_or(&addresses));
            let mut connector = RedisConnector::new(&url, CALL_TIMEOUT)?;
            connector.pipelines_gets = pipeline_address.is_some();
            Bench::start(&connector, &threads).await
        }
    }
}

/// Runs the only phase of `workload`. Fails if any call fails or returns a wrong result.
async fn run(bench: &Bench, workload: &Workload) -> anyhow::Result<PhaseReport> {
    let report = bench.run(workload, &RunOptions::default()).await?.phases.pop().unwrap_or_default();
    let errors = report.errors;
    ensure!(errors.absent + errors.wrong == 0, "{} keys were absent, and {} were wrong", errors.absent, errors.wrong);
    let cause = || kvbench::last_error().unwrap_or_else(|| "unknown".to_owned());
    ensure!(errors.total() == 0, "calls on {} keys failed; the last error was: {}", errors.total(), cause());
    Ok(report)
}
