//! Summaries by node and by rack, for a cluster whose stores are too many to list.

use std::collections::{BTreeMap, BTreeSet};

use ringkv_wire::ring::topology::NodeInfo;

use crate::health::{Cause, ReplicaHealth, ShardHealth};
use crate::text::{count, names};
use crate::{ClusterMap, NodeId, StoreId, Survey};

/// The most nodes of a cluster that is not large.
pub const SMALL_NODES_MAX: usize = 16;
const SMALL_STORES_MAX: usize = 128;

/// Returns whether the cluster has over 16 nodes or over 128 stores.
pub fn is_large(map: &ClusterMap) -> bool {
    let stores = || map.nodes.iter().map(|node| usize::from(node.stores)).sum::<usize>();
    map.nodes.len() > SMALL_NODES_MAX || stores() > SMALL_STORES_MAX
}

/// Returns the nodes of each rack. The nodes without a rack have the empty name.
pub fn racks(map: &ClusterMap) -> BTreeMap<&str, Vec<&NodeInfo>> {
    let mut racks: BTreeMap<&str, Vec<&NodeInfo>> = BTreeMap::new();
    map.expected_nodes().for_each(|node| racks.entry(&node.rack).or_default().push(node));
    racks
}

/// Names the first few `stores`. In a large cluster, a whole rack or node stands for its stores, as in
/// `rack a (85 nodes) n2 n5/3`. Over 16 nodes of one rack are only counted, as in `rack a (84 of 85 nodes)`.
pub fn places(map: &ClusterMap, stores: &BTreeSet<StoreId>) -> String {
    if !is_large(map) {
        return names(stores);
    }
    let whole = map.nodes.iter().filter(|node| node.store_ids().all(|store| stores.contains(&store)));
    let whole = BTreeSet::from_iter(whole.map(|node| node.id));
    let mut unnamed = whole.clone();
    let mut places = Vec::new();
    for (rack, nodes) in racks(map) {
        let included = nodes.iter().filter(|node| whole.contains(&node.id)).count();
        let is_whole = included == nodes.len();
        if !rack.is_empty() && (is_whole || included > SMALL_NODES_MAX) {
            let part = if is_whole { String::new() } else { format!("{included} of ") };
            places.push(format!("rack {rack} ({part}{})", count(nodes.len(), "node")));
            nodes.iter().for_each(|node| _ = unnamed.remove(&node.id));
        }
    }
    places.extend(unnamed.iter().map(ToString::to_string));
    places.extend(stores.iter().filter(|store| !whole.contains(&store.node)).map(ToString::to_string));
    names(places)
}

/// The totals over the stores of one or more nodes. The counts leave out the meta group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The number of stores.
    pub stores: usize,
    /// The number of those that have answered.
    pub answering: usize,
    /// The number of replicas in the map.
    pub replicas: usize,
    /// The number of shards that the stores lead.
    pub leaders: usize,
    /// The largest known lag of a replica.
    pub lag_entries_max: Option<u64>,
    /// The problems of the stores and of their replicas.
    pub problems: BTreeSet<Cause>,
}

impl Totals {
    /// Adds the totals of other nodes.
    #[must_use]
    pub fn merge(mut self, other: &Totals) -> Totals {
        self.stores += other.stores;
        self.answering += other.answering;
        self.replicas += other.replicas;
        self.leaders += other.leaders;
        self.lag_entries_max = self.lag_entries_max.max(other.lag_entries_max);
        self.problems.extend(&other.problems);
        self
    }

    /// Counts `replica` of `shard`, without its problem.
    pub fn add_replica(&mut self, shard: &ShardHealth, replica: &ReplicaHealth) {
        self.replicas += 1;
        self.leaders += usize::from(shard.leader == Some(replica.store));
        self.lag_entries_max = self.lag_entries_max.max(replica.lag_entries);
    }
}

impl Survey {
    /// Returns the totals of every node of the map.
    ///
    /// ```no_run
    /// # fn example(survey: &ringkv_admin::Survey) {
    /// for (node, totals) in survey.node_totals() {
    ///     println!("{node} leads {} shards", totals.leaders);
    /// }
    /// # }
    /// ```
    pub fn node_totals(&self) -> BTreeMap<NodeId, Totals> {
        let mut all = BTreeMap::new();
        for node in &self.map.nodes {
            let answering = node.store_ids().filter_map(|store| self.status(store)).count();
            let problems = node.store_ids().filter_map(|store| self.health.store_problem(store)).collect();
            all.insert(node.id, Totals { stores: node.stores.into(), answering, problems, ..Totals::default() });
        }
        for shard in &self.health.shards {
            for replica in &shard.replicas {
                all.entry(replica.store.node).or_default().add_replica(shard, replica);
            }
        }
        for (&cause, problem) in &self.health.problems {
            for store in &problem.stores {
                all.entry(store.node).or_default().problems.insert(cause);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests;
