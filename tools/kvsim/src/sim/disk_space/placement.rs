//! A greedy search for a placement that leaves all nodes well below the low watermark. It shares no code with the
//! planner, and uses the live sizes that the writer knows.

use super::DiskSpacePlan;
use crate::world::cluster::Cluster;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The share of the space below the low watermark that live data may take. The rest allows for space amplification.
const LIVE_PERCENT: u64 = 75;
/// The WAL segments that a store needs without any retention: the active one and two spares.
const WAL_SEGMENTS: u64 = 3;

/// The shards for which the simulator knows a placement.
#[derive(Default)]
pub(super) struct Placeable {
    pub shards: BTreeSet<ShardId>,
    /// The further shards that have a placement only if other shards make room for them, which the cluster does not do.
    pub without_room: BTreeSet<ShardId>,
    /// Whether the two sets have all data shards.
    pub is_complete: bool,
}

/// A running member.
#[derive(Clone)]
struct Candidate<'a> {
    id: NodeId,
    rack: &'a str,
    room_bytes: u64,
}

/// Places all shards on the running members. If that fails, the largest shard keeps its present nodes to itself, and
/// the others are placed on the remaining nodes.
pub(super) fn search(cluster: &Cluster, plan: &DiskSpacePlan, sizes: &BTreeMap<ShardId, u64>) -> Placeable {
    let map = cluster.map();
    let wal_bytes = cluster.plan.stores as u64 * WAL_SEGMENTS * cluster.plan.limits.segment_bytes;
    let mut nodes = Vec::from_iter(map.nodes.iter().filter_map(|node| {
        let n = cluster.index_of(node.id).filter(|&n| cluster.nodes[n].is_up())?;
        let room_bytes = (plan.disk_bytes[n] - 2 * plan.reserve_bytes - wal_bytes) * LIVE_PERCENT / 100;
        Some(Candidate { id: node.id, rack: &node.rack, room_bytes })
    }));
    let replicas = nodes.len().min(cluster.plan.replicas.into());
    let racks = BTreeSet::from_iter(nodes.iter().map(|node| node.rack)).len();
    let per_rack_max = replicas.div_ceil(racks.max(1));
    let fit = |shards: &[ShardId], mut nodes: Vec<Candidate<'_>>| {
        shards.iter().all(|shard| place(&mut nodes, sizes[shard], replicas, per_rack_max))
    };
    let present = Present { map: &map, sizes, nodes: nodes.clone(), replicas, per_rack_max };
    let mut shards = Vec::from_iter(sizes.keys().copied());
    shards.sort_by_key(|shard| Reverse(sizes[shard]));
    let is_complete = fit(&shards, nodes.clone());
    if !is_complete {
        let largest = map.shard(shards.remove(0)).expect("the sizes are those of the map's shards");
        nodes.retain(|node| largest.stores().all(|store| store.node != node.id));
        if !fit(&shards, nodes) {
            return Placeable::default();
        }
    }
    let (without_room, shards) = shards.into_iter().partition(|&shard| present.needs_room(shard));
    Placeable { shards, without_room, is_complete }
}

/// The placement in the map.
struct Present<'a> {
    map: &'a ClusterMap,
    sizes: &'a BTreeMap<ShardId, u64>,
    nodes: Vec<Candidate<'a>>,
    replicas: usize,
    per_rack_max: usize,
}

impl Present<'_> {
    fn is_host(&self, node: &Candidate<'_>, shard: ShardId) -> bool {
        self.map.shard(shard).is_some_and(|shard| shard.wanted().any(|replica| replica.store.node == node.id))
    }

    /// Returns whether `node` has room for `bytes` beside its replicas.
    fn has_room(&self, node: &Candidate<'_>, bytes: u64) -> bool {
        let hosted = self.sizes.iter().filter(|(shard, _)| self.is_host(node, **shard));
        hosted.map(|(_, bytes)| bytes).sum::<u64>() + bytes <= node.room_bytes
    }

    /// Returns whether `shard` lacks a replica or has one on an overfilled node, and no other node has room for that.
    fn needs_room(&self, shard: ShardId) -> bool {
        let (hosts, others): (Vec<_>, Vec<_>) = self.nodes.iter().partition(|node| self.is_host(node, shard));
        let has_destination = |leaving: Option<NodeId>| {
            others.iter().any(|node| {
                let in_rack = hosts.iter().filter(|host| host.rack == node.rack && Some(host.id) != leaving).count();
                in_rack < self.per_rack_max && self.has_room(node, self.sizes[&shard])
            })
        };
        let cannot_be_repaired = hosts.len() < self.replicas && !has_destination(None);
        cannot_be_repaired || hosts.iter().any(|host| !self.has_room(host, 0) && !has_destination(Some(host.id)))
    }
}

/// Puts the replicas of one shard on the nodes with the most room. Returns whether all of them fit.
fn place(nodes: &mut [Candidate<'_>], bytes: u64, replicas: usize, per_rack_max: usize) -> bool {
    nodes.sort_by_key(|node| Reverse(node.room_bytes));
    let mut racks = Vec::new();
    for node in nodes {
        let in_rack = racks.iter().filter(|rack| **rack == node.rack).count();
        if racks.len() < replicas && in_rack < per_rack_max && node.room_bytes >= bytes {
            node.room_bytes -= bytes;
            racks.push(node.rack);
        }
    }
    racks.len() == replicas
}
