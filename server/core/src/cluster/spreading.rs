//! How maps spread in a large cluster, where a copy for each store would cost gigabytes per epoch.
//!
//! The stores of a node share their newest map, so a node needs one copy. The first store that has saved it offers its
//! epoch to a few peers, and those that lack the map ask for it (rumor mongering, Demers et al., 1987). The reports and
//! the periodic comparisons of epochs find the nodes that the offers have missed. All times are boot times.

use super::meta::report_interval_ns;
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

/// The number of peers to which a node offers a new map.
pub const OFFERS: usize = 3;
/// The most stores for which a connection in each direction, and a map for each store, cost little.
pub const SMALL_STORES_MAX: usize = 256;
/// The time in which the stores of a node are expected to take a map from one of them, ns.
const SHARING_NS: u64 = 5_000_000_000;
/// The time for which a store awaits a map before it asks another store, ns.
const REQUEST_NS: u64 = 1_000_000_000;
/// The first delay of [`reconnect_delay_ns`].
const RECONNECT_MIN_NS: u64 = 20_000_000;

/// Returns the number of stores that `map` lists.
pub fn store_count(map: &ClusterMap) -> usize {
    map.nodes.iter().map(|node| usize::from(node.stores)).sum()
}

/// Returns whether the cluster has more than `small_stores_max` stores, which is usually [`SMALL_STORES_MAX`].
pub fn is_large(map: &ClusterMap, small_stores_max: usize) -> bool {
    store_count(map) > small_stores_max
}

/// Returns the jittered backoff after `failures` earlier ones, for a link of a large cluster between stores without a
/// common shard. It grows fast, because all stores lose their link to the meta leader at once. It stays below the
/// interval of the reports, so that a meta leader which has just restarted takes no store for silent.
pub fn reconnect_delay_ns(map: &ClusterMap, failures: u32, random: u64) -> u64 {
    let longest_ns = report_interval_ns(map) / 5 * 4;
    let half_ns = (RECONNECT_MIN_NS << (2 * failures.min(4))).min(longest_ns) / 2;
    half_ns + random % half_ns
}

/// What one store knows about the spread of its current map. In a small cluster it allows everything.
#[derive(Debug, Default)]
pub struct Spreading {
    is_large: bool,
    /// The time until which each node needs no further copy.
    supplied_until_ns: BTreeMap<NodeId, u64>,
    next_request_ns: u64,
}

impl Spreading {
    /// Starts with a `map` that a store of the node `own` has just saved.
    pub fn new(map: &ClusterMap, small_stores_max: usize, own: NodeId, now_ns: u64) -> Spreading {
        let supplied_until_ns = BTreeMap::from([(own, now_ns + SHARING_NS)]);
        Spreading { is_large: is_large(map, small_stores_max), supplied_until_ns, next_request_ns: 0 }
    }

    /// Returns whether the map [is large](is_large).
    pub fn is_large(&self) -> bool {
        self.is_large
    }

    /// Returns whether a store of `node` that has an older map should get a copy.
    pub fn needs_copy(&self, node: NodeId, now_ns: u64) -> bool {
        !self.is_large || self.supplied_until_ns.get(&node).is_none_or(|&until_ns| now_ns >= until_ns)
    }

    /// Records that a copy is on its way to the member `node`.
    pub fn on_sent(&mut self, node: NodeId, now_ns: u64) {
        self.supplied_until_ns.insert(node, now_ns + SHARING_NS);
    }

    /// Records that a store of the member `node` has the map. Only the first one counts, so that a store which stays
    /// behind its siblings gets its own copy.
    pub fn on_current(&mut self, node: NodeId, now_ns: u64) {
        self.supplied_until_ns.entry(node).or_insert(now_ns + SHARING_NS);
    }

    /// Returns whether the store may ask for a newer map now, and records that it does.
    pub fn take_request(&mut self, now_ns: u64) -> bool {
        let may_ask = !self.is_large || now_ns >= self.next_request_ns;
        if may_ask {
            self.next_request_ns = now_ns + REQUEST_NS;
        }
        may_ask
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reporter::Reporter;
    use ringkv_wire::ids::{ClusterId, ShardId};
    use ringkv_wire::msg::meta::MetaMessage;
    use ringkv_wire::ring::topology::{META_POOL, NodeInfo, PoolInfo};

    fn map_of(nodes: u32) -> ClusterMap {
        let node = |id| NodeInfo::new(NodeId(id), format!("kv-{id}:7400").parse().unwrap(), 32);
        let nodes = Vec::from_iter((1..=nodes).map(node));
        let pool = PoolInfo { id: META_POOL, replicas: 3, shard_bits: 0, eventual: None };
        ClusterMap::from_members(ClusterId([7; 16]), &nodes, &[], &[pool])
    }

    #[test]
    fn epoch_of_a_map_is_read_without_decoding() {
        let map = MetaMessage::Map(ClusterMap { epoch: 77, ..map_of(3) }.into());
        for (message, epoch) in [(map, Some(77)), (MetaMessage::Epoch(u64::MAX), None)] {
            let mut body = Vec::new();
            message.encode(&mut body);
            assert_eq!(MetaMessage::map_epoch(&body), epoch);
        }
    }

    #[test]
    fn search_for_the_meta_leader_asks_the_other_meta_replicas_despite_outdated_hints() {
        let map = map_of(9);
        let replicas = Vec::from_iter(map.shard(ShardId::META).unwrap().stores());
        let dead = replicas[0];
        let mut reporter = Reporter::default();
        reporter.on_leader_hint(0, &map, dead, Some(dead));
        let mut asked = Vec::new();
        for _ in 0..3 {
            asked.extend(reporter.tick(reporter.next_report_ns(), &map, true, || 5));
            reporter.on_leader_hint(0, &map, replicas[1], Some(dead));
        }
        assert_eq!(asked, [dead, dead, replicas[1], dead, replicas[2]]);
    }

    #[test]
    fn node_gets_a_second_copy_only_if_a_store_stays_behind() {
        for (nodes, is_small) in [(8, true), (9, false), (32, false)] {
            let mut spreading = Spreading::new(&map_of(nodes), SMALL_STORES_MAX, NodeId(1), 0);
            spreading.on_sent(NodeId(2), 0);
            spreading.on_current(NodeId(3), 0);
            spreading.on_current(NodeId(3), SHARING_NS - 1);
            let needs = |now_ns| [1, 2, 3, 4].map(|id| spreading.needs_copy(NodeId(id), now_ns));
            assert_eq!(needs(SHARING_NS - 1), [is_small, is_small, is_small, true]);
            assert_eq!(needs(SHARING_NS), [true; 4]);
            assert_eq!([0, 1, REQUEST_NS].map(|now_ns| spreading.take_request(now_ns)), [true, is_small, true]);
        }
    }

    #[test]
    fn dead_meta_leader_is_dialed_at_most_twelve_times_in_fifteen_seconds() {
        let map = map_of(256);
        assert!((0..12).map(|failures| reconnect_delay_ns(&map, failures, 0)).sum::<u64>() > 15_000_000_000);
    }

    #[test]
    fn backoff_is_shorter_than_the_interval_of_the_reports() {
        for map in [9, 32, 64, 256].map(map_of) {
            let delays = (0..100).map(|n| reconnect_delay_ns(&map, u32::MAX, ringkv_wire::splitmix::mix(n)));
            assert!(delays.max().unwrap() < report_interval_ns(&map));
        }
    }
}
