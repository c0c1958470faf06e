//! The ring of a pool in a large cluster, as the share of each rack. A drawing would show few of its shards.

use std::collections::BTreeMap;

use super::{NodeShare, POSITIONS, PoolRing, percent};
use crate::monitor::scope::{rack_cell, short_table};
use crate::output::{count, names, or_dash};

/// Returns a title and a table of the racks.
pub fn describe(ring: &PoolRing) -> String {
    let mut shards = count(ring.shards.len(), if ring.eventual { "eventual shard" } else { "shard" });
    let leaderless = ring.shards.iter().filter(|shard| shard.leader.is_none() && !ring.eventual).count();
    if leaderless > 0 {
        shards += &format!(", {leaderless} without a leader");
    }
    let mut racks: BTreeMap<&str, Vec<&NodeShare>> = BTreeMap::new();
    ring.nodes.iter().for_each(|node| racks.entry(&node.rack).or_default().push(node));
    let header = ["rack", "nodes", "positions held", "replicas", "per node", "leaders", "per node"];
    let table = short_table(header, racks.iter().map(|(rack, nodes)| row(ring, rack, nodes)));
    format!("pool {}: {shards}; keyspaces: {}\n\n{table}", ring.pool, names(&ring.keyspaces))
}

fn row(ring: &PoolRing, rack: &str, nodes: &[&NodeShare]) -> Vec<String> {
    let sum = |field: fn(&NodeShare) -> u64| nodes.iter().copied().map(field).sum::<u64>();
    let has_leaders = !ring.eventual;
    vec![
        rack_cell(rack),
        nodes.len().to_string(),
        percent(sum(|node| node.positions), POSITIONS),
        sum(|node| node.replicas).to_string(),
        or_dash(range(nodes, |node| node.replicas)),
        or_dash(has_leaders.then(|| sum(|node| node.leaders))),
        or_dash(range(nodes, |node| node.leaders).filter(|_| has_leaders)),
    ]
}

/// Describes the lowest and the highest value of `field`, each with a node that has it.
fn range(nodes: &[&NodeShare], field: fn(&NodeShare) -> u64) -> Option<String> {
    // A meta-only node would always be the lowest.
    let is_for_data = |share: &NodeShare| share.weight > 0 || share.replicas > 0;
    let values = || nodes.iter().filter(|share| is_for_data(share)).map(|share| (field(share), share.node));
    let (low, low_node) = values().min()?;
    let (high, high_node) = values().max()?;
    Some(if low == high { low.to_string() } else { format!("{low} (n{low_node}) to {high} (n{high_node})") })
}
