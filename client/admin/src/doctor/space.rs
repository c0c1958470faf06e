//! The checks that compare the sizes of the replicas with the disks.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytesize::ByteSize;
use ringkv_wire::ring::topology::{NodeInfo, NodeState, ShardInfo};
use ringkv_wire::store_status::ReplicaSize;

use super::balance::replica_sizes;
use super::cluster::reports;
use super::finding::Reporter;
use super::finding::Severity::Warning;
use crate::disk::{DiskItem, DiskState, DiskUse, NodeDisk};
use crate::text::names;
use crate::{ClusterMap, NodeId, ShardId, Survey};

/// A shard below this fraction of a disk's used space is not what fills that disk.
const USED_SHARE_DIVISOR: u64 = 10;

/// Reports the nodes above the high watermark, and the shards that outgrow the disks.
pub fn check(survey: &Survey, mut out: Reporter<'_>) {
    let mut disks = survey.disks();
    disks.retain(|&id, _| survey.map.node(id).is_some_and(|node| node.state == NodeState::Active));
    for (node, disk) in disks.iter().filter(|(_, disk)| disk.state == DiskState::AboveHigh) {
        let problem = "A disk is above its high watermark. Only the replicas that fit on other nodes can leave it.";
        out.add(Warning, problem, &disk.remedies().join(" ")).on(node, disk.summary());
    }
    // The largest replica stands for its shard, because a replica on a full disk may be behind.
    let mut replicas = Vec::from_iter(disks.values().flat_map(|disk| &disk.usage.replicas));
    replicas.sort_by_key(|replica| (replica.shard, Reverse(replica.bytes)));
    replicas.dedup_by_key(|replica| replica.shard);
    let mut roomiest = Vec::from_iter(disks.values().map(|disk| &disk.usage));
    roomiest.sort_by_cached_key(|disk| Reverse(capacity_bytes(disk)));
    for replica in replicas {
        let Some(shard) = survey.map.shard(replica.shard) else { continue };
        // Even the best placement of N replicas needs the disk with the Nth most room.
        let Some(disk) = roomiest.iter().take(shard.wanted().count()).next_back() else { continue };
        let is_short = |disk: &NodeDisk| disk.state > DiskState::Ok;
        let is_on_short_disk = shard.stores().any(|store| disks.get(&store.node).is_some_and(is_short));
        let capacity_bytes = capacity_bytes(disk);
        let limit_bytes = if is_on_short_disk { capacity_bytes / 2 } else { capacity_bytes / 4 * 3 };
        let used_bytes = disk.total_bytes.saturating_sub(disk.free_bytes);
        if replica.bytes > limit_bytes.max(used_bytes / USED_SHARE_DIVISOR) {
            report_large_shard(&survey.map, replica, capacity_bytes, &mut out);
        }
    }
}

/// Returns the size at which a replica would reach the reserve, if it were the only one on the disk.
fn capacity_bytes(disk: &DiskUse) -> u64 {
    let tables =
        [DiskItem::LiveKeys, DiskItem::DeadData, DiskItem::DroppedData, DiskItem::ChangeLogs, DiskItem::Tombstones];
    let sizes = tables.into_iter().map(|item| disk.bytes(item)).chain([disk.free_bytes, disk.reclaimable_bytes]);
    sizes.fold(0, u64::saturating_add).saturating_sub(disk.reserve_bytes)
}

fn report_large_shard(map: &ClusterMap, replica: &ReplicaSize, capacity_bytes: u64, out: &mut Reporter<'_>) {
    let problem = "A shard outgrows the disks. Each of its replicas must fit on one node.";
    let remedy = match map.eventual_pool(replica.shard) {
        Some(_) => "Use larger disks, shrink the keyspace, or copy it to one with more --shards and add nodes.",
        None => {
            "Use larger disks, or shrink the keyspace. If many of its keys share a hash tag or a routed prefix, spread \
             them, because no split divides those. Otherwise add nodes, and run `kvctl shard split SHARD`."
        }
    };
    let keyspace = replica.largest_keyspace.and_then(|id| map.keyspace_by_id(id));
    let keyspace = keyspace.map(|info| format!("; its largest keyspace is {}", info.name)).unwrap_or_default();
    let observed = format!("has {}, and the disks can hold {}", ByteSize(replica.bytes), ByteSize(capacity_bytes));
    out.add(Warning, problem, remedy).on(replica.shard, observed + &keyspace);
}

/// Warns if the replicas of a node that dies would not fit below the low watermarks of the other nodes.
pub fn rebuild_room(survey: &Survey, mut out: Reporter<'_>) {
    let spare_bytes = |node: &NodeInfo| match NodeDisk::of(node, &survey.replies) {
        Some(disk) => disk.usage.usable_bytes().saturating_sub(disk.usage.low_watermark_bytes),
        None => reports(survey, node).find_map(|status| status.spare_bytes).unwrap_or(u64::MAX),
    };
    let room = BTreeSet::from_iter(survey.map.active_nodes().map(|node| (spare_bytes(node), node.id)));
    for node in survey.map.active_nodes() {
        let mut replicas: Vec<(ShardId, u64)> = match NodeDisk::of(node, &survey.replies) {
            Some(disk) => disk.usage.replicas.iter().map(|replica| (replica.shard, replica.bytes)).collect(),
            None => reports(survey, node).flat_map(replica_sizes).collect(),
        };
        replicas.sort_by_key(|&(_, bytes)| Reverse(bytes));
        let mut room = room.clone();
        replicas.retain(|&(shard, bytes)| survey.map.shard(shard).is_some_and(|it| !place(it, bytes, &mut room)));
        if !replicas.is_empty() {
            let problem = "If a node dies, the others lack the disk space to rebuild its replicas.";
            let remedy = "Add a node, enlarge the disks, or free the largest items of `kvctl disk`.";
            let size = ByteSize(replicas.iter().map(|&(_, bytes)| bytes).fold(0, u64::saturating_add));
            let shards = names(replicas.iter().map(|(shard, _)| shard));
            out.add(Warning, problem, remedy).on(node.id, format!("{size} would not fit, in shards {shards}"));
        }
    }
}

/// Takes `bytes` from the node with the most `room` that has no replica of `shard`. Returns false if they do not fit.
/// A shard that is on all nodes is not rebuilt, so it needs no room.
fn place(shard: &ShardInfo, bytes: u64, room: &mut BTreeSet<(u64, NodeId)>) -> bool {
    let roomiest = room.iter().rfind(|(_, node)| shard.stores().all(|store| store.node != *node));
    let Some(&(most_bytes, node)) = roomiest else { return true };
    let fits = bytes <= most_bytes;
    if fits {
        room.remove(&(most_bytes, node));
        room.insert((most_bytes - bytes, node));
    }
    fits
}
