//! `kvctl compact`: asks every store to remove its dead data, and waits for them.

use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use ringkv_admin::wait::{Compaction, CompactionState, CompactionTotals};
use ringkv_process::errln;
use serde_json::json;

use super::wait::{self, Progress};
use crate::ClusterArgs;
use crate::cli::times::parse_duration;
use crate::output::{count, or_dash, print_result, table, word};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    every replica is compacted
  1    --node names no node; nothing has changed
  2    invalid arguments, or the cluster cannot be reached; nothing has changed
  3    the wait timed out; the stores go on
  4    a node could not be reached, or a replica could not be compacted; the others are compacted
  130  the wait was interrupted with Ctrl-C; the stores go on";

/// The arguments of `kvctl compact`.
#[derive(Debug, Args)]
pub struct CompactArgs {
    /// Compact only this node, given by ID, name or address. Repeat it or use commas for several [default: all nodes].
    #[arg(long = "node", value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Stop waiting after this time, for example 10m [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `kvctl compact`.
pub async fn run(args: CompactArgs) -> anyhow::Result<ExitCode> {
    let admin = args.cluster.connect().await?;
    let chosen = args.nodes.iter().map(|text| Ok(admin.node(text)?.id)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut compaction = Compaction::new(&admin, &chosen)?;
    let mut progress = Progress::new();
    let show = move |compaction: &Compaction, text: &str| {
        let totals = compaction.totals();
        progress.show(totals.replicas_compacted, totals.replicas, text);
    };
    let result = wait::start(args.timeout).observe(&mut compaction, show).await;
    print(&args.cluster, &compaction);
    wait::conclude(result, "the stores that have received the request go on")
}

fn print(args: &ClusterArgs, compaction: &Compaction) {
    let results = compaction.nodes();
    let CompactionTotals { replicas_compacted, bytes_before, bytes_after, .. } = compaction.totals();
    let mut rows = table(["node", "name", "state", "replicas", "before", "after"]);
    for node in &results {
        let replicas = node.bytes_before.map(|_| format!("{} of {}", node.replicas_compacted, node.replicas));
        let [before, after] = [node.bytes_before, node.bytes_after].map(|bytes| or_dash(bytes.map(ByteSize)));
        rows.add_row([node.node.to_string(), node.name.clone(), word(node.state), or_dash(replicas), before, after]);
    }
    let unreachable: Vec<_> =
        results.iter().filter(|node| node.state == CompactionState::Unreachable).map(|node| node.node).collect();
    let json = json!({
        "complete": results.iter().all(|node| node.state == CompactionState::Done),
        "replicas_compacted": replicas_compacted,
    "bytes_before": bytes_before,
    "bytes_after": bytes_after,
        "unreachable": unreachable,
        "nodes": results,
    });
    let replicas = count(replicas_compacted, "replica");
    let before = ByteSize(bytes_before);
    let after = ByteSize(bytes_after);
    let text =
        format!("{}\nCompacted {replicas}. Tables and WALs took {before}, and now take {after}.", rows.trim_fmt());
    print_result(args, json, text);
    for node in &results {
        node.problems.iter().for_each(|problem| errln!("kvctl: node {} ({}): {problem}", node.node, node.name));
    }
}
