//! `kvctl plan`: asks the meta leader for the moves that assumed commands would cause.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;

use bytesize::ByteSize;
use ringkv_admin::overview::SMALL_NODES_MAX;
use ringkv_wire::ids::{Incarnation, NodeId};
use ringkv_wire::msg::admin::{Command, PlanReport};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, NodeProfile};
use serde::Serialize;
use serde_json::json;

use crate::ClusterArgs;
use crate::manage::keyspace::{others_in_pool, parse_replicas};
use crate::manage::moves;
use crate::monitor::scope::short_table;
use crate::output::print_result;

/// Arguments of `kvctl plan`.
#[derive(Debug, clap::Args)]
pub struct PlanArgs {
    /// Assume that this node is drained: its ID (4 or n4), name or address. May be repeated.
    #[arg(long, value_name = "NODE")]
    drain: Vec<String>,
    /// Assume that N nodes join, at most 100. Each has weight 100, and as many stores as the newest node.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    add_nodes: Option<u8>,
    /// The rack of the added nodes [default: none].
    #[arg(long, value_name = "NAME", requires = "add_nodes")]
    rack: Option<String>,
    /// Assume that this keyspace, with the rest of its pool, gets the replica count of --replicas.
    #[arg(long, value_name = "NAME", requires = "replicas")]
    keyspace: Option<String>,
    /// The assumed replica count of --keyspace, from 1 to 9.
    #[arg(long, short = 'n', value_name = "N", requires = "keyspace", value_parser = parse_replicas)]
    replicas: Option<u8>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

/// The effect of all moves on one node. The counts include the meta group.
#[derive(Debug, Default, Serialize)]
struct NodeChange {
    node: u32,
    name: String,
    replicas: usize,
    gains: usize,
    loses: usize,
    receives_bytes: u64,
}

/// Runs `kvctl plan`.
pub async fn run(args: PlanArgs) -> anyhow::Result<ExitCode> {
    let mut admin = args.cluster.connect().await?;
    // The nodes join first, because the other commands may be refused without them.
    let joins = unused_profiles(&admin.map, args.rack.unwrap_or_default()).take(args.add_nodes.unwrap_or(0).into());
    let mut assumed: Vec<Command> = joins.map(Command::Join).collect();
    let mut parts = Vec::new();
    if let Some((name, replicas)) = args.keyspace.zip(args.replicas) {
        let others = others_in_pool(&admin.map, &name).join(", ");
        parts.extend((!others.is_empty()).then(|| format!("The change also applies to these keyspaces: {others}.")));
        assumed.push(Command::AlterKeyspace { name, replicas, whole_pool: true });
    }
    for text in &args.drain {
        assumed.push(Command::Drain(admin.node(text)?.id));
    }
    let report = admin.plan(assumed).await?;
    let changes = node_changes(&admin.map, &report);
    parts.push(moves::describe(&report));
    if report.moves().next().is_some() {
        parts.push(changes_table(&changes));
    }
    parts.push("This is only a plan. Nothing has changed.".to_owned());
    let mut json = moves::to_json(&report);
    json["nodes"] = json!(changes);
    print_result(&args.cluster, json, parts.join("\n\n"));
    Ok(ExitCode::SUCCESS)
}

/// Returns profiles whose names, addresses and incarnations no node has. A match would replace that node.
fn unused_profiles(map: &ClusterMap, rack: String) -> impl Iterator<Item = NodeProfile> {
    let stores = map.nodes.last().map_or(1, |node| node.stores);
    let profiles = (1..).filter_map(move |number| {
        let node = NodeInfo::new(NodeId(0), format!("new-{number}.invalid:7400").parse().ok()?, stores);
        Some(NodeProfile { incarnation: Incarnation(number), rack: rack.clone(), ..node.profile() })
    });
    profiles.filter(|new| {
        !map.nodes.iter().any(|n| n.name == new.name || n.address == new.address || n.incarnation == new.incarnation)
    })
}

fn node_changes(map: &ClusterMap, report: &PlanReport) -> Vec<NodeChange> {
    let mut changes: BTreeMap<NodeId, NodeChange> = map.nodes.iter().map(|n| (n.id, NodeChange::default())).collect();
    for replica in map.shards.iter().flat_map(|shard| shard.previous()) {
        changes.entry(replica.store.node).or_default().replicas += 1;
    }
    for step in report.moves() {
        if let Some(from) = step.from {
            changes.entry(from.node).or_default().loses += 1;
        }
        if let Some(change) = step.to.map(|to| changes.entry(to.node).or_default()) {
            change.gains += 1;
            change.receives_bytes = change.receives_bytes.saturating_add(step.bytes);
        }
    }
    let named = |(id, change): (NodeId, NodeChange)| NodeChange {
        node: id.0,
        name: map.node(id).map_or("(new)", |node| &node.name).to_owned(),
        ..change
    };
    changes.into_iter().map(named).collect()
}

fn changes_table(changes: &[NodeChange]) -> String {
    let mut changes = Vec::from_iter(changes);
    if changes.len() > SMALL_NODES_MAX {
        changes.sort_by_key(|change| Reverse(change.gains + change.loses));
    }
    let mut rows = Vec::new();
    for NodeChange { node, name, replicas, gains, loses, receives_bytes } in changes {
        let after = (replicas + gains).saturating_sub(*loses);
        let receives = ByteSize(*receives_bytes);
        let cells = [&NodeId(*node) as &dyn ToString, name, replicas, gains, loses, &after, &receives];
        rows.push(Vec::from(cells.map(ToString::to_string)));
    }
    short_table(["node", "name", "replicas now", "gains", "loses", "replicas after", "receives"], rows)
}
