//! `kvsim ring`: reports the initial placement of a pool, and the planner's moves after a join, a drain and a death.

use super::{cpu_ns, print_line};
use anyhow::ensure;
use clap::{Args, value_parser};
use comfy_table::{Table, TableStyle};
use ringkv_core::planner::{self, Cluster, Node, NodeState, Pool};
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::topology::{NodeInfo, PoolInfo};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;

const SHARDS_MAX: u32 = 16_384;

/// The default shard count gives each store at least this many replicas, up to [`SHARDS_MAX`] shards.
const REPLICAS_PER_STORE: u32 = 8;

/// Arguments of `kvsim ring`.
#[derive(Debug, Args)]
pub struct RingArgs {
    /// Number of nodes, all of the same weight.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=1000))]
    nodes: u32,
    /// Number of stores per node.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u16).range(1..=256))]
    stores: u16,
    /// Number of racks, to which the nodes are assigned in turn [default: no racks].
    #[arg(long, value_parser = value_parser!(u32).range(1..=1000))]
    racks: Option<u32>,
    /// Number of shards, a power of two up to 16384 [default: enough for 8 replicas per store].
    #[arg(long, value_parser = parse_shards)]
    shards: Option<u32>,
    /// Number of replicas per shard.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=7))]
    replicas: u8,
    /// Print the report as one JSON object.
    #[arg(long)]
    json: bool,
}

fn parse_shards(text: &str) -> Result<u32, String> {
    let shards = text.parse().ok().filter(|&shards: &u32| shards.is_power_of_two() && shards <= SHARDS_MAX);
    shards.ok_or_else(|| format!("expected a power of two from 1 to {SHARDS_MAX}"))
}

impl RingArgs {
    fn shards(&self) -> u32 {
        let replicas = self.nodes * u32::from(self.stores) * REPLICAS_PER_STORE;
        self.shards.unwrap_or(replicas.div_ceil(self.replicas.into()).next_power_of_two().clamp(16, SHARDS_MAX))
    }

    fn node(&self, id: u32) -> NodeInfo {
        // Placement ignores the addresses.
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let rack = self.racks.map_or_else(String::new, |racks| format!("rack{}", (id - 1) % racks));
        NodeInfo { rack, ..NodeInfo::new(NodeId(id), address.into(), self.stores) }
    }
}

/// One change to the initial cluster, and the state after the planner's moves.
struct Row {
    event: &'static str,
    moves: usize,
    /// The number of replicas that the changed node gained or lost. No plan with this result has fewer moves.
    minimum: usize,
    /// The lowest and the highest replica count of an active node.
    per_node: [usize; 2],
    /// The lowest and the highest replica count of a store on an active node.
    per_store: [usize; 2],
    plan_cpu_ms: u64,
    obstacles: Vec<String>,
}

/// Prints the report. Each change starts from the initial placement.
pub fn ring(args: &RingArgs) -> anyhow::Result<ExitCode> {
    let rows = rows(args)?;
    let shards = args.shards();
    let RingArgs { nodes, stores, racks, replicas, .. } = args;
    if args.json {
        let events: Vec<Value> = rows.iter().map(row_json).collect();
        print_line(json!({
            "nodes": nodes, "stores": stores, "racks": racks, "shards": shards, "replicas": replicas, "events": events,
        }));
        return Ok(ExitCode::SUCCESS);
    }
    let racks = racks.map_or("none".to_owned(), |racks| racks.to_string());
    print_line(format!("nodes: {nodes}, stores per node: {stores}, racks: {racks}, shards: {shards} x {replicas}"));
    print_line(table(&rows));
    for row in &rows {
        row.obstacles.iter().for_each(|obstacle| print_line(format!("{}: {obstacle}", row.event)));
    }
    Ok(ExitCode::SUCCESS)
}

fn rows(args: &RingArgs) -> anyhow::Result<Vec<Row>> {
    let RingArgs { nodes, replicas, .. } = *args;
    ensure!(nodes >= replicas.into(), "cannot place {replicas} replicas on {nodes} nodes; lower --replicas");
    let infos: Vec<NodeInfo> = (1..=nodes).map(|id| args.node(id)).collect();
    let pool =
        Pool::place(&infos, &PoolInfo { id: 1, replicas, shard_bits: args.shards().ilog2() as u8, eventual: None });
    let initial = Cluster { nodes: infos.iter().map(Node::from).collect(), pools: vec![pool] };
    let mut joined = initial.clone();
    let mut drained = initial.clone();
    let mut dead = initial.clone();
    joined.nodes.push(Node::from(&args.node(nodes + 1)));
    drained.nodes[0].state = NodeState::Draining;
    dead.nodes[0].state = NodeState::Evacuating;
    let events = [("initial", initial, 1), ("join", joined, nodes + 1), ("drain", drained, 1), ("death", dead, 1)];
    Ok(events.into_iter().map(|(event, cluster, changed)| measure(event, cluster, NodeId(changed))).collect())
}

fn measure(event: &'static str, mut cluster: Cluster, changed: NodeId) -> Row {
    let before = store_counts(&cluster);
    let started_ns = cpu_ns();
    let plan = planner::plan(&cluster);
    let plan_cpu_ms = cpu_ns().saturating_sub(started_ns) / 1_000_000;
    cluster.apply(&plan.moves);
    let after = store_counts(&cluster);
    let active = || cluster.nodes.iter().filter(|node| node.state == NodeState::Active).map(|node| &after[&node.id]);
    let total = |stores: &Vec<usize>| stores.iter().sum::<usize>();
    Row {
        event,
        moves: plan.moves.len(),
        minimum: total(&before[&changed]).abs_diff(total(&after[&changed])),
        per_node: min_max(active().map(total)),
        per_store: min_max(active().flatten().copied()),
        plan_cpu_ms,
        obstacles: plan.obstacles.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the number of replicas on each store of each node.
fn store_counts(cluster: &Cluster) -> BTreeMap<NodeId, Vec<usize>> {
    let mut counts: BTreeMap<_, _> = cluster.nodes.iter().map(|node| (node.id, vec![0; node.stores.into()])).collect();
    for replica in cluster.pools.iter().flat_map(|pool| &pool.shards).flat_map(|shard| &shard.replicas) {
        let StoreId { node, store } = replica.store;
        counts.entry(node).and_modify(|stores| stores[usize::from(store)] += 1);
    }
    counts
}

fn min_max(counts: impl Iterator<Item = usize> + Clone) -> [usize; 2] {
    [counts.clone().min().unwrap_or(0), counts.max().unwrap_or(0)]
}

fn row_json(row: &Row) -> Value {
    let range = |[min, max]: [usize; 2]| json!({ "min": min, "max": max });
    json!({
        "event": row.event, "moves": row.moves, "minimum": row.minimum,
        "replicas_per_node": range(row.per_node), "replicas_per_store": range(row.per_store),
        "plan_cpu_ms": row.plan_cpu_ms, "obstacles": row.obstacles,
    })
}

fn table(rows: &[Row]) -> Table {
    let mut table = Table::new();
    table.load_style(TableStyle::new());
    table.set_header(["event", "moves", "minimum", "replicas per node", "replicas per store", "planning CPU"]);
    let range = |[min, max]: [usize; 2]| if min == max { min.to_string() } else { format!("{min} to {max}") };
    for row in rows {
        table.add_row([
            row.event.to_owned(),
            row.moves.to_string(),
            row.minimum.to_string(),
            range(row.per_node),
            range(row.per_store),
            format!("{} ms", row.plan_cpu_ms),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_nodes_can_grow_and_cannot_shrink() {
        let args = RingArgs { nodes: 3, stores: 8, racks: None, shards: None, replicas: 3, json: false };
        let summary = |row: &Row| (row.event, row.moves, row.minimum, row.per_store, row.obstacles.len());
        assert_eq!(
            rows(&args).unwrap().iter().map(summary).collect::<Vec<_>>(),
            [
                ("initial", 0, 0, [8, 8], 0),
                ("join", 48, 48, [6, 6], 0),
                ("drain", 0, 0, [8, 8], 1),
                ("death", 0, 0, [8, 8], 1)
            ]
        );
        assert!(rows(&RingArgs { nodes: 2, ..args }).is_err());
    }
}
