//! `kvctl ring`: draws the hash ring of each pool, and shows each node's share of it.

mod drawing;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::process::ExitCode;

use comfy_table::Table;
use ringkv_admin::health::Health;
use ringkv_admin::{NodeId, Survey};
use ringkv_wire::ring::topology::{ClusterMap, NodeInfo, PoolInfo, ReplicaRole};
use serde::Serialize;

use super::scope::{HINT, Scope, rack_cell};
use crate::ClusterArgs;
use crate::output::table;

/// The number of positions on the ring.
const POSITIONS: u64 = 1 << 32;
const UNHEALTHY: &str = "The cluster is not healthy; `kvctl status` gives the causes.";

/// The ring of one pool.
#[derive(Debug, Serialize)]
struct PoolRing {
    pool: u8,
    /// Whether the pool's shards are eventual. They have no leaders.
    eventual: bool,
    keyspaces: Vec<String>,
    /// All nodes, in the order of the map.
    nodes: Vec<NodeShare>,
    /// The pool's shards, in the order of their positions.
    shards: Vec<ShardRange>,
}

#[derive(Debug, Serialize)]
struct NodeShare {
    node: u32,
    name: String,
    map_state: String,
    address: String,
    rack: String,
    weight: u16,
    /// The number of positions of which the node holds a replica.
    positions: u64,
    replicas: u64,
    /// The number of shards that the node leads now.
    leaders: u64,
}

#[derive(Debug, Serialize)]
struct ShardRange {
    shard: String,
    /// The first position.
    start: u32,
    /// The last position.
    end: u32,
    /// The node of each replica that holds the shard's data.
    nodes: Vec<u32>,
    /// The nodes to which a move is copying the shard.
    joining: Vec<u32>,
    /// The node that leads the shard now, if any.
    leader: Option<u32>,
}

/// Runs `kvctl ring`.
pub async fn show(args: &ClusterArgs, scope: &Scope) -> anyhow::Result<ExitCode> {
    let Survey { map, health, .. } = args.connect().await?.survey().await?;
    let chosen = scope.nodes(&map)?;
    let pools = map.data_pools();
    let pools: Vec<PoolRing> = pools.map(|pool| PoolRing::new(&map, pool, &health)).collect();
    if args.json {
        crate::print_or_exit(format_args!("{:#}", serde_json::json!({"positions": POSITIONS, "pools": pools})));
        return Ok(ExitCode::SUCCESS);
    }
    let color = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let is_summary = scope.summarizes(&map);
    let describe = |pool: &PoolRing| match is_summary {
        true => summary::describe(pool),
        false => format!("{}\n\n{}", drawing::draw(pool, color), pool.table(&chosen).trim_fmt()),
    };
    let mut parts = Vec::from_iter(pools.iter().map(describe));
    if is_summary {
        if !health.problems.is_empty() {
            parts.insert(0, UNHEALTHY.to_owned());
        }
        parts.push(HINT.to_owned());
    }
    crate::print_or_exit(parts.join("\n\n"));
    let moving = pools.iter().flat_map(|pool| &pool.shards).filter(|shard| !shard.joining.is_empty()).count();
    if moving > 0 {
        crate::print_or_exit(format_args!("\nShards that are moving: {moving}. `kvctl moves` shows the progress."));
    }
    if !health.problems.is_empty() && !is_summary {
        crate::print_or_exit(format_args!("\n{UNHEALTHY}"));
    }
    Ok(ExitCode::SUCCESS)
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1}%", 100.0 * part as f64 / whole.max(1) as f64)
}

impl PoolRing {
    /// Collects the ring of `pool`. `health` is the assessment of `map`, and supplies the leaders.
    fn new(map: &ClusterMap, pool: &PoolInfo, health: &Health) -> PoolRing {
        let in_pool = map.serving_shards().zip(health.groups()).filter(|(shard, _)| shard.id.pool() == pool.id);
        let ranges = in_pool.map(|(shard, health)| ShardRange {
            shard: shard.id.to_string(),
            start: shard.start.0,
            end: map.hash_range(shard.id).end().0,
            nodes: shard.previous().filter(|replica| !map.is_lost(replica)).map(|r| r.store.node.0).collect(),
            joining: shard.wanted().filter(|r| r.role == ReplicaRole::Joining).map(|r| r.store.node.0).collect(),
            leader: health.leader.map(|store| store.node.0),
        });
        let mut shards: Vec<ShardRange> = ranges.collect();
        shards.sort_by_key(|shard| shard.start);
        let mut by_holder: BTreeMap<u32, Vec<&ShardRange>> = BTreeMap::new();
        let mut leaders: BTreeMap<Option<u32>, u64> = BTreeMap::new();
        for shard in &shards {
            shard.nodes.iter().for_each(|&node| by_holder.entry(node).or_default().push(shard));
            *leaders.entry(shard.leader).or_default() += 1;
        }
        let share = |node: &NodeInfo| {
            let held = || by_holder.get(&node.id.0).into_iter().flatten();
            NodeShare {
                node: node.id.0,
                name: node.name.clone(),
                map_state: node.state.to_string(),
                address: node.address.to_string(),
                rack: node.rack.clone(),
                weight: node.weight,
                positions: held().map(|shard| u64::from(shard.end.saturating_sub(shard.start)) + 1).sum(),
                replicas: held().count() as u64,
                leaders: leaders.get(&Some(node.id.0)).copied().unwrap_or(0),
            }
        };
        let keyspaces = map.keyspaces_in(pool.id).map(|keyspace| keyspace.name.clone()).collect();
        let eventual = pool.eventual.is_some();
        PoolRing { pool: pool.id, eventual, keyspaces, nodes: map.nodes.iter().map(share).collect(), shards }
    }

    /// Builds a table with one row for each of the `chosen` nodes.
    fn table(&self, chosen: &BTreeSet<NodeId>) -> Table {
        let all_replicas = self.nodes.iter().map(|node| node.replicas).sum();
        let header = ["mark", "node", "name", "state", "rack", "weight", "positions held", "replicas", "leaders"];
        let mut table = table(header);
        for (at, node) in self.nodes.iter().enumerate().filter(|(_, it)| chosen.contains(&NodeId(it.node))) {
            let leaders = format!("{} ({})", node.leaders, percent(node.leaders, self.shards.len() as u64));
            table.add_row([
                drawing::mark(at).to_string(),
                format!("n{}", node.node),
                node.name.clone(),
                node.map_state.clone(),
                rack_cell(&node.rack),
                node.weight.to_string(),
                percent(node.positions, POSITIONS),
                format!("{} ({})", node.replicas, percent(node.replicas, all_replicas)),
                if self.eventual { "-".to_owned() } else { leaders },
            ]);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;
    use ringkv_wire::ids::StoreId;

    pub(super) fn ring(scene: &Scene) -> PoolRing {
        PoolRing::new(&scene.map, &scene.map.pools[0], &scene.survey().health)
    }

    #[test]
    fn shares_count_replicas_from_the_map_and_leaders_from_the_reports() {
        let mut scene = Scene::new(4, 3, 4);
        scene.kill(StoreId::new(4, 0));
        let ring = ring(&scene);
        let shares: Vec<_> = ring.nodes.iter().map(|node| (node.positions, node.replicas, node.leaders)).collect();
        assert_eq!(shares, [4, 4, 4, 0].map(|leaders| (POSITIONS / 4 * 3, 12, leaders)));
        let table = ring.table(&(1..=4).map(NodeId).collect()).to_string();
        assert!(table.contains("75.0%") && table.contains("12 (25.0%)") && table.contains("0 (0.0%)"), "{table}");
    }

    #[test]
    fn children_replace_their_parent_in_the_order_of_their_positions() {
        let mut scene = Scene::new(3, 3, 1);
        scene.start_split(scene.map.shards[0].id);
        let ring = ring(&scene);
        let ranges = Vec::from_iter(ring.shards.iter().map(|s| (&*s.shard, s.start >> 30, s.end >> 30)));
        assert_eq!(ranges, [("s1.4", 0, 0), ("s1.5", 1, 1), ("s1.1", 2, 3)]);
        assert_eq!(ring.nodes[0].positions, POSITIONS);
    }

    #[test]
    fn a_single_shard_covers_the_whole_ring() {
        assert_eq!(ring(&Scene::new(1, 1, 0)).nodes[0].positions, POSITIONS);
    }
}
