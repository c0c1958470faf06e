//! The options that choose between a summary of a large cluster and the details of some nodes.

use std::collections::BTreeSet;
use std::fmt::Display;

use anyhow::anyhow;
use ringkv_admin::overview::{SMALL_NODES_MAX, places};
use ringkv_admin::{AdminError, ClusterMap, NodeId, find_node, find_rack};
use ringkv_wire::ring::topology::NodeInfo;

use crate::output::{or_dash, table};

/// The last line of every summary.
pub const HINT: &str = "This is a summary. For details, pass --rack NAME, --node NODE or --all.";
/// The most rows of a table in a summary.
const ROWS_MAX: usize = SMALL_NODES_MAX;
/// The most notes or remarks in a summary.
const REMARKS_MAX: usize = 6;

// The nodes that a command shows in full.
#[derive(Debug, clap::Args)]
pub struct Scope {
    /// Show each node of this rack. May be repeated.
    #[arg(long, value_name = "NAME")]
    rack: Vec<String>,
    /// Show this node in full: its ID (4 or n4), name or address. May be repeated.
    #[arg(long, value_name = "NODE")]
    node: Vec<String>,
    /// Show all nodes in full, even in a large cluster.
    #[arg(long, conflicts_with_all = ["rack", "node"])]
    all: bool,
}

impl Scope {
    /// Returns whether none of the options was given.
    pub fn is_default(&self) -> bool {
        !self.all && self.rack.is_empty() && self.node.is_empty()
    }

    /// Returns whether racks were named, and no node.
    pub fn names_only_racks(&self) -> bool {
        !self.rack.is_empty() && self.node.is_empty()
    }

    /// Returns whether a command with one row per node shows a summary instead.
    pub fn summarizes(&self, map: &ClusterMap) -> bool {
        self.is_default() && map.nodes.len() > SMALL_NODES_MAX
    }

    /// Returns the nodes that were named, or all if none was.
    pub fn nodes(&self, map: &ClusterMap) -> anyhow::Result<BTreeSet<NodeId>> {
        // An unknown name is an invalid argument. The exit code of a refusal would mean that the cluster is degraded.
        let named = resolve(map, &self.rack, &self.node).map_err(|error| anyhow!("{error}"))?;
        Ok(if named.is_empty() { map.nodes.iter().map(|node| node.id).collect() } else { named })
    }
}

/// Returns the nodes of `racks`, and those with the IDs, names or addresses in `nodes`.
pub fn resolve(map: &ClusterMap, racks: &[String], nodes: &[String]) -> Result<BTreeSet<NodeId>, AdminError> {
    let mut found = BTreeSet::new();
    for rack in racks {
        found.extend(find_rack(map, rack)?);
    }
    for node in nodes {
        found.insert(find_node(map, node)?.id);
    }
    Ok(found)
}

/// Names some nodes of a large cluster. A whole rack stands for its nodes.
pub fn node_places(map: &ClusterMap, nodes: impl IntoIterator<Item = NodeId>) -> String {
    places(map, &nodes.into_iter().filter_map(|id| map.node(id)).flat_map(NodeInfo::store_ids).collect())
}

/// Returns the table cell for the name of a rack.
pub fn rack_cell(rack: &str) -> String {
    or_dash((!rack.is_empty()).then_some(rack))
}

/// Returns a table of the first few `rows`, and the number of the others.
pub fn short_table(header: impl IntoIterator<Item: Display>, rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = table(header);
    let mut rows = rows.into_iter().fuse();
    table.add_rows(rows.by_ref().take(ROWS_MAX));
    match rows.count() {
        0 => table.trim_fmt(),
        more => format!("{}\n and {more} more", table.trim_fmt()),
    }
}

/// Replaces all but the first few `remarks` by their number.
pub fn abridge(remarks: &mut Vec<String>) {
    if remarks.len() > REMARKS_MAX {
        let more = remarks.split_off(REMARKS_MAX - 1).len();
        remarks.push(format!("{more} more remarks are left out; --json has all."));
    }
}
