//! `kvbench soak`: a long run on data that is far larger than the memory.
//!
//! [`load`] writes and verifies the keys, [`sampler`] measures the nodes, and [`report`] presents the samples.
//! `docs/project/benchmarking.md` describes the method.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytesize::ByteSize;
use ringkv::Client;
use ringkv_admin::Admin;
use ringkv_admin::wait::repeat;
use ringkv_process::errln;
use ringkv_process::signals::ShutdownSignals;
use ringkv_testbed::Cluster;
use ringkv_wire::ids::ShardId;
use ringkv_wire::msg::admin::{Command, InitOptions};
use tokio::time::{Instant, sleep, sleep_until};

use crate::output;

mod load;
mod report;
mod sampler;

use load::Load;
use report::Report;

/// The longest time for a call, or for a node to join.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest wait for the moves of a join, or for a split.
const REST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The interval at which a run checks its progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts three nodes, fills them, and then overwrites, deletes and reads random keys for a long time
///
/// Meanwhile a node is killed and restarted, a fourth one joins, and a shard splits. Each read is verified, and so is
/// every key at the end. The results are a Markdown table on standard output.
///
/// Exit code: 0 if every call succeeded and every key is right, 1 if not or if the run was interrupted, 2 if the run
/// could not start.
#[derive(Debug, clap::Args)]
pub struct SoakArgs {
    /// Starts one node with one shard instead, and runs until the data is overwritten once and the second node has
    /// taken one half of the split. The defaults become 16GiB of data and 512MiB of memory.
    #[arg(long, conflicts_with = "minutes")]
    one_shard: bool,
    /// Live data of each node, in records of 1 KiB. The run needs 6 times as much disk space, or 3 times with
    /// --one-shard, and 1.5 GiB for each of --stores.
    #[arg(long, default_value = "4GiB", default_value_if("one_shard", "true", "16GiB"), value_name = "SIZE")]
    data: ByteSize,
    /// Memory budget of each node. The default allows at most 3 stores.
    #[arg(long, default_value = "256MiB", default_value_if("one_shard", "true", "512MiB"), value_name = "SIZE")]
    memory: ByteSize,
    /// Stores of each node, each on its own thread.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    stores: u16,
    /// Duration without the filling and the last verification. The run also lasts until the split has ended.
    #[arg(long, default_value_t = 30.0, value_name = "N")]
    minutes: f64,
    /// Directory in which the nodes get a temporary folder. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIR")]
    dir: PathBuf,
    /// Directory of kvnode [default: that of kvbench].
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Writes all samples to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Writes charts of the throughput, the sorted runs, the disk use, the memory and the descriptors to this file.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// Runs the soak and writes its results. Returns whether it has passed.
pub async fn run(args: &SoakArgs) -> anyhow::Result<bool> {
    ensure!((0.01..=100_000.0).contains(&args.minutes), "--minutes must be from 0.01 to 100000");
    ensure!(args.data >= ByteSize::mib(1), "--data must be at least 1MiB");
    output::check_paths(&[&args.json, &args.svg])?;
    // The handlers come before the first file, so that no signal can leave one behind.
    let mut signals = ShutdownSignals::listen(false).context("cannot install a signal handler")?;
    let cluster = RefCell::new(start_cluster(args).await?);
    let mut report = Report::new(args);
    let outcome = tokio::select! {
        outcome = soak(args, &cluster, &mut report) => {
            outcome.inspect_err(|_| errln!("{}", cluster.borrow().log_tails()))
        }
        signal = signals.next() => Err(anyhow!("interrupted by {signal} before all keys were verified")),
    };
    if let Err(error) = outcome {
        report.failure = Some(format!("{error:#}"));
    }
    drop(cluster);
    // Each output is attempted even if another fails, because a run is expensive to repeat.
    let printed = output::print(&report.text()).context("writing to standard output");
    let json = args.json.iter().try_for_each(|path| output::write(path, |to| Ok(serde_json::to_writer(to, &report)?)));
    let svg = args.svg.iter().try_for_each(|path| output::write(path, |to| report.write_svg(to)));
    printed.and(json).and(svg).map(|()| report.failure.is_none())
}

async fn start_cluster(args: &SoakArgs) -> anyhow::Result<Cluster> {
    let unusable = || format!("cannot create a folder in {}; choose another --dir", args.dir.display());
    let space = rustix::fs::statvfs(&args.dir).with_context(unusable)?;
    let free = ByteSize(space.f_bavail.saturating_mul(space.f_frsize));
    // The default reserve follows the size of the file system, of which the run may have only a small part.
    let reserve_mib = 256 * u64::from(args.stores);
    // A replica has up to twice its data, and one that moves is on two nodes.
    let disk_bytes_per_byte = if args.one_shard { 3 } else { 6 };
    let needed = ByteSize(args.data.0.saturating_mul(disk_bytes_per_byte).saturating_add((6 * reserve_mib) << 20));
    ensure!(
        free >= needed,
        "the run needs {needed} of disk space, but {free} are free; change --dir, --data or --stores"
    );
    let kvnode = match &args.bin_dir {
        Some(dir) => dir.join("kvnode"),
        None => std::env::current_exe().context("cannot locate kvbench; pass --bin-dir")?.with_file_name("kvnode"),
    };
    let dir = tempfile::Builder::new().prefix("kvbench-soak-").tempdir_in(&args.dir).with_context(unusable)?;
    let mut cluster = Cluster::new(kvnode, dir, if args.one_shard { 1 } else { 3 })?;
    cluster.options.ignores_terminal = true;
    cluster.set_config(&format!("[store]\ndisk_reserve_mib = {reserve_mib}\n"))?;
    cluster.set_flag("--memory", format!("{}MiB", args.memory.0 >> 20));
    ["--stores", "--cores"].into_iter().for_each(|flag| cluster.set_flag(flag, args.stores.to_string()));
    cluster.start_all()?;
    for address in cluster.addresses() {
        crate::suite::wait_for_listener(&address.to_string(), || cluster.check_running()).await?;
    }
    let options = match args.one_shard {
        true => InitOptions { replicas: Some(1), shards: Some(1), ..InitOptions::default() },
        false => InitOptions::default(),
    };
    Ok(tokio::task::spawn_blocking(move || cluster.found(options).map(|_| cluster)).await??)
}

async fn soak(args: &SoakArgs, cluster: &RefCell<Cluster>, report: &mut Report) -> anyhow::Result<()> {
    let seeds = cluster.borrow().addresses();
    let client = Client::builder().seeds(&seeds).connect_timeout(CALL_TIMEOUT).call_timeout(CALL_TIMEOUT).connect();
    let load = Load::new(client.await?, args.data.0);
    let admins = Admin::builder().seeds(&seeds).timeout(CALL_TIMEOUT);
    let mut operator = admins.connect().await?;
    let observer = admins.connect().await?;
    errln!("kvbench: writing {}", args.data);
    load.fill().await?;

    errln!("kvbench: overwriting, deleting and reading");
    let start = Instant::now();
    let duration = Duration::from_secs_f64(args.minutes * 60.0);
    let reach = async |percent: u32, event: &'static str| {
        if args.one_shard {
            while load.overwritten_percent() < u64::from(percent) {
                sleep(POLL_INTERVAL).await;
            }
        } else {
            sleep_until(start + duration * percent / 100).await;
        }
        let minute = start.elapsed().as_secs_f64() / 60.0;
        errln!("kvbench: {event} at minute {minute:.1}");
        report.events.push((minute, event));
    };
    let script = async {
        disturb(cluster, &mut operator, reach).await?;
        load.stop();
        anyhow::Ok(())
    };
    let sampling = sampler::run((cluster, observer), &load, (start, duration), &mut report.samples);
    tokio::select! {
        ended = async { tokio::try_join!(script, load.churn()) } => ended.map(drop)?,
        Err(error) = sampling => return Err(error),
    }

    errln!("kvbench: verifying every key");
    report.verified_keys = load.verify_all().await?;
    operator.wait_until_healthy(CALL_TIMEOUT).await?;
    Ok(())
}

/// Restarts a node, adds one and splits a shard, and returns at the end of the run. The events begin after the second
/// sixth of the run, with which the report compares the last one. `reach` waits for a percentage of the run, and
/// records an event.
async fn disturb(
    cluster: &RefCell<Cluster>,
    admin: &mut Admin,
    mut reach: impl AsyncFnMut(u32, &'static str),
) -> anyhow::Result<()> {
    let nodes = cluster.borrow().nodes().len();
    let victim = nodes.min(2) as u32;
    reach(35, "restart").await;
    cluster.borrow_mut().kill(victim);
    cluster.borrow_mut().start(victim)?;
    admin.wait_until_healthy(REST_TIMEOUT).await?;
    reach(35, "recovery").await;

    reach(42, "join").await;
    let number = cluster.borrow_mut().add()?;
    cluster.borrow_mut().start(number)?;
    let has_joined = async || admin.survey().await.is_ok_and(|survey| survey.map.nodes.len() > nodes);
    ensure!(repeat(CALL_TIMEOUT, POLL_INTERVAL, has_joined, |it| *it).await, "the new node has not joined");
    admin.wait_until_healthy(REST_TIMEOUT).await?;
    admin.wait_until_at_rest(REST_TIMEOUT).await?;

    reach(60, "split").await;
    let shard = admin.map.shards.last().context("the cluster has no shard")?.id;
    admin.apply(Command::Split(shard)).await?;
    errln!("kvbench: waiting until the shard's tables are rewritten, and the replicas have moved");
    admin.wait_until_at_rest(REST_TIMEOUT).await?;
    while host_count(admin) <= nodes {
        // The plan omits a move for balance while the destination is briefly silent or slow.
        let is_planned =
            async || admin.plan(Vec::new()).await.is_ok_and(|plan| !plan.is_at_rest()) || host_count(admin) > nodes;
        ensure!(repeat(CALL_TIMEOUT, POLL_INTERVAL, is_planned, |it| *it).await, "no shard has moved to the new node");
        admin.wait_until_at_rest(REST_TIMEOUT).await?;
    }
    reach(60, "rest").await;
    reach(100, "end").await;
    Ok(())
}

/// Returns the number of nodes that have a replica of a shard with data.
fn host_count(admin: &Admin) -> usize {
    let shards = admin.map.shards.iter().filter(|shard| shard.id != ShardId::META);
    shards.flat_map(|shard| shard.stores()).map(|store| store.node).collect::<BTreeSet<_>>().len()
}
