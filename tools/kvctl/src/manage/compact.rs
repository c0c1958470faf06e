//! `kvctl compact`: asks every store to remove its dead data, and waits for them.
//!
//! Each replica has its own files, so the command goes to the stores directly and needs no leader or meta group.

use std::cell::RefCell;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::Args;
use futures_util::future::join_all;
use indicatif::{ProgressBar, ProgressStyle};
use ringkv::StoreId;
use ringkv_process::errln;
use ringkv_wire::access::Right;
use ringkv_wire::msg::admin::CompactionReport;
use ringkv_wire::ring::topology::NodeInfo;
use serde::Serialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::admin::Admin;
use crate::manage::node::{find, label};
use crate::output::{count, or_dash, print_result, table};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_UNFINISHED};

/// Exit code if a node could not be reached or a replica could not be compacted.
const EXIT_INCOMPLETE: u8 = 4;

pub const EXIT_CODES: &str = "\
Exit codes:
  0    every replica is compacted
  1    --node names no node; nothing has changed
  2    invalid arguments, or the cluster cannot be reached; nothing has changed
  3    the wait timed out; the stores go on
  4    a node could not be reached, or a replica could not be compacted; the others are compacted
  130  the wait was interrupted with Ctrl-C; the stores go on";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most requests in flight to one node. A node reserves only a few connections for administration.
const REQUESTS_PER_NODE_MAX: usize = 4;
/// The time between two progress lines, without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The arguments of `kvctl compact`.
#[derive(Debug, Args)]
pub struct CompactArgs {
    /// Compact only this node, given by ID, name or address. Repeat it or use commas for several [default: all nodes].
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Stop waiting after this time, for example 10m [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// The latest knowledge about one store.
struct StoreProgress {
    store: StoreId,
    report: Option<CompactionReport>,
    /// The reason why kvctl has given up on the store.
    error: Option<String>,
}

/// The result for one node. The sizes cover the stores that have answered, and are `None` if none has.
#[derive(Serialize)]
struct NodeResult {
    node: u32,
    name: String,
    /// `done`, `running`, `incomplete` or `unreachable`.
    state: &'static str,
    replicas: usize,
    replicas_compacted: usize,
    bytes_before: Option<u64>,
    bytes_after: Option<u64>,
    problems: Vec<String>,
}

/// Runs `kvctl compact`.
pub async fn run(args: CompactArgs) -> anyhow::Result<ExitCode> {
    let admin = Admin::connect(&args.cluster).await?.require(Right::Admin)?;
    let chosen = args.nodes.iter().map(|text| Ok(find(&admin.map, text)?.id)).collect::<anyhow::Result<Vec<_>>>()?;
    let nodes: Vec<&NodeInfo> =
        admin.map.nodes.iter().filter(|n| chosen.is_empty() || chosen.contains(&n.id)).collect();
    let start = |store| RefCell::new(StoreProgress { store, report: None, error: None });
    let stores: Vec<Vec<_>> = nodes.iter().map(|node| node.store_ids().map(start).collect()).collect();
    let results = || nodes.iter().zip(&stores).map(|(node, stores)| summarize(node, stores)).collect::<Vec<_>>();

    let (id, silence_max) = (ringkv_net::unique_id(), args.cluster.timeout());
    let follow_node = async |stores: &Vec<RefCell<StoreProgress>>| {
        let requests = Semaphore::new(REQUESTS_PER_NODE_MAX);
        join_all(stores.iter().map(|store| follow(&admin, id, silence_max, &requests, store))).await
    };
    let unfinished = tokio::select! {
        _ = join_all(stores.iter().map(follow_node)) => None,
        () = show_progress(&results) => None,
        () = sleep(args.timeout.unwrap_or_default()), if args.timeout.is_some() => Some(EXIT_UNFINISHED),
        _ = tokio::signal::ctrl_c() => Some(EXIT_INTERRUPTED),
    };

    let results = results();
    print(&args.cluster, &results);
    for (node, result) in nodes.iter().zip(&results) {
        result.problems.iter().for_each(|problem| errln!("kvctl: node {}: {problem}", label(node)));
    }
    if unfinished.is_some() {
        errln!("kvctl: stopped waiting; the stores that have received the request go on");
    }
    let is_complete = results.iter().all(|result| result.state == "done");
    Ok(ExitCode::from(unfinished.unwrap_or(if is_complete { 0 } else { EXIT_INCOMPLETE })))
}

/// Polls one store until it has finished, or has not answered for `silence_max`.
async fn follow(
    admin: &Admin,
    id: u64,
    silence_max: Duration,
    requests: &Semaphore,
    progress: &RefCell<StoreProgress>,
) {
    let (store, mut answered_at) = (progress.borrow().store, Instant::now());
    loop {
        let permit = requests.acquire().await;
        let reply = admin.compact_store(store, id).await;
        drop(permit);
        match reply {
            Ok(report) => {
                // A store that has restarted measures its size again.
                let bytes_before = progress.borrow().report.as_ref().unwrap_or(&report).bytes_before;
                let is_done = report.done;
                progress.borrow_mut().report = Some(CompactionReport { bytes_before, ..report });
                if is_done {
                    return;
                }
                answered_at = Instant::now();
            }
            Err(cause) if answered_at.elapsed() >= silence_max => return progress.borrow_mut().error = Some(cause),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn summarize(node: &NodeInfo, stores: &[RefCell<StoreProgress>]) -> NodeResult {
    let stores: Vec<_> = stores.iter().map(RefCell::borrow).collect();
    let reports = || stores.iter().filter_map(|store| store.report.as_ref());
    let sum = |field: fn(&CompactionReport) -> u64| reports().map(field).reduce(u64::saturating_add);
    let mut problems: Vec<String> = stores.iter().filter_map(|store| store.error.as_ref()).map(not_compacted).collect();
    problems.dedup();
    problems.extend(reports().flat_map(|report| report.skipped.clone()));
    let state = if stores.iter().all(|store| store.error.is_some()) {
        "unreachable"
    } else if stores.iter().any(|store| store.error.is_none() && store.report.as_ref().is_none_or(|r| !r.done)) {
        "running"
    } else if problems.is_empty() {
        "done"
    } else {
        "incomplete"
    };
    let compacted = |r: &CompactionReport| r.replicas.saturating_sub(r.replicas_left).saturating_sub(r.skipped.len());
    NodeResult {
        node: node.id.0,
        name: node.name.clone(),
        state,
        replicas: reports().map(|report| report.replicas).fold(0, usize::saturating_add),
        replicas_compacted: reports().map(compacted).fold(0, usize::saturating_add),
        bytes_before: sum(|report| report.bytes_before),
        bytes_after: sum(|report| report.bytes),
        problems,
    }
}

fn not_compacted(cause: &String) -> String {
    format!("not compacted: {cause}; run `kvctl compact --node` for it once it is back")
}

/// Returns the numbers of compacted replicas and of all replicas, and the bytes before and after.
fn totals(results: &[NodeResult]) -> [u64; 4] {
    let sum = |field: fn(&NodeResult) -> Option<u64>| results.iter().filter_map(field).fold(0, u64::saturating_add);
    [
        sum(|node| Some(node.replicas_compacted as u64)),
        sum(|node| Some(node.replicas as u64)),
        sum(|node| node.bytes_before),
        sum(|node| node.bytes_after),
    ]
}

/// Shows a progress bar on a terminal, and otherwise prints lines to standard error. It never returns.
async fn show_progress(results: &impl Fn() -> Vec<NodeResult>) {
    let style = ProgressStyle::with_template("{bar:24} {wide_msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::no_length().with_style(style).with_finish(indicatif::ProgressFinish::AndClear);
    let mut last_line = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let [compacted, replicas, before, now] = totals(&results());
        let text =
            format!("{compacted} of {replicas} replicas compacted; {} before, {} now", ByteSize(before), ByteSize(now));
        if bar.is_hidden() && last_line.elapsed() >= LINE_INTERVAL {
            errln!("{text}");
            last_line = Instant::now();
        }
        bar.set_length(replicas.max(1));
        bar.set_position(compacted);
        bar.set_message(text);
    }
}

fn print(args: &ClusterArgs, results: &[NodeResult]) {
    let mut rows = table(["node", "name", "state", "replicas", "before", "after"]);
    for node in results {
        let replicas = node.bytes_before.map(|_| format!("{} of {}", node.replicas_compacted, node.replicas));
        let [before, after] = [node.bytes_before, node.bytes_after].map(|bytes| or_dash(bytes.map(ByteSize)));
        rows.add_row([
            format!("n{}", node.node),
            node.name.clone(),
            node.state.into(),
            or_dash(replicas),
            before,
            after,
        ]);
    }
    let [compacted, _, before, after] = totals(results);
    let unreachable: Vec<u32> =
        results.iter().filter(|node| node.state == "unreachable").map(|node| node.node).collect();
    let json = json!({
        "complete": results.iter().all(|node| node.state == "done"),
        "replicas_compacted": compacted,
        "bytes_before": before,
        "bytes_after": after,
        "unreachable": unreachable,
        "nodes": results,
    });
    let (replicas, before, after) = (count(compacted as usize, "replica"), ByteSize(before), ByteSize(after));
    let text =
        format!("{}\nCompacted {replicas}. Tables and WALs took {before}, and now take {after}.", rows.trim_fmt());
    print_result(args, json, text);
}
