//! Divides the tables of a store among the disk items. The sum is exact, and the shares are estimates.

use crate::store::eventual::Leaderless;
use crate::store::shard_state::{ShardState, Shards};
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::store_status::{DiskItem, DiskUse, ReplicaSize};
use std::collections::BTreeMap;

/// The usual size of a tombstone with its key. A replica counts its tombstones, but not their bytes.
const TOMBSTONE_BYTES: u64 = 96;
/// An upper estimate of what a table adds to each object.
const ENTRY_OVERHEAD_BYTES: u64 = 24;

/// Adds the tables and the replicas of `shards` to `disk`.
pub(super) fn add(shards: &Shards, map: &ClusterMap, disk: &mut DiskUse) {
    // A parent and its children have hard links to the same tables, which count once.
    let mut linked = BTreeMap::new();
    let mut owned_bytes = 0;
    let has_tables = |shard| shards.tree(shard).is_some_and(|state| state.tree.levels().table_bytes() > 0);
    for state in shards.iter() {
        let children = map.pool(state.shard.pool()).and_then(|pool| state.shard.children(pool.shard_bits));
        let is_replaced = children.into_iter().flatten().any(has_tables);
        let bytes = if is_replaced { 0 } else { add_strong(state, map, disk) };
        if is_replaced || state.tree.rewriter().has_inherited_tables() {
            linked.extend(state.tree.levels().tables().list().into_iter().map(|table| (table.id, table.bytes)));
            owned_bytes += bytes;
        }
    }
    disk.add(DiskItem::SplitTables, linked.values().sum::<u64>().saturating_sub(owned_bytes));
    shards.eventual.values().for_each(|state| add_eventual(state, map, disk));
}

/// Adds a Raft replica, and returns the table bytes that it owns.
fn add_strong(state: &ShardState, map: &ClusterMap, disk: &mut DiskUse) -> u64 {
    let mut sizes = state.tree.estimator().table_bytes_by_keyspace();
    let table_bytes: u64 = sizes.values().sum();
    if state.shard == ShardId::META {
        disk.add(DiskItem::Metadata, table_bytes);
        return table_bytes;
    }
    sizes.retain(|&id, _| !map.is_dropped(id.owner()));
    let mut rest = Rest { bytes: table_bytes, disk };
    rest.take(DiskItem::DroppedData, table_bytes - sizes.values().sum::<u64>());
    rest.take(DiskItem::DeadData, state.tree.levels().dead_bytes());
    let bytes = rest.bytes + state.tree.memtables().bytes() as u64;
    rest.take(DiskItem::ChangeLogs, sizes.range(KeyspaceId::CHANGE_LOGS..).map(|(_, bytes)| bytes).sum());
    rest.take(DiskItem::Metadata, state.replica.status().session_bytes as u64);
    rest.take(DiskItem::LiveKeys, u64::MAX);

    let size = |id: KeyspaceId| sizes.get(&id).unwrap_or(&0) + state.tree.estimator().unflushed_bytes(id);
    let in_pool = map.keyspaces.iter().filter(|info| info.pool == state.shard.pool());
    let largest_keyspace = largest(in_pool.map(|info| (info.id, size(info.id) + size(info.id.change_log()))));
    disk.replicas.push(ReplicaSize { shard: state.shard, bytes, largest_keyspace });
    table_bytes
}

fn add_eventual(state: &ShardState<Leaderless>, map: &ClusterMap, disk: &mut DiskUse) {
    let held = state.replica.journal().state();
    let mut rest = Rest { bytes: state.tree.levels().table_bytes(), disk };
    // The tree finds overwritten values only when its load is light. The size of the objects limits the live data.
    let live_bytes_max = held.bytes + held.bytes / 4 + held.objects * ENTRY_OVERHEAD_BYTES;
    rest.take(DiskItem::DeadData, state.tree.levels().dead_bytes().max(rest.bytes.saturating_sub(live_bytes_max)));
    if state.shard == ShardId::HINTS {
        return rest.take(DiskItem::Hints, u64::MAX);
    } else if !state.replica.replica().is_some_and(|replica| replica.is_listed()) {
        return rest.take(DiskItem::UnlistedReplicas, u64::MAX);
    }
    let stored_ratio = rest.bytes as f64 / held.bytes.max(1) as f64;
    let stored = |bytes: u64| (bytes as f64 * stored_ratio).ceil() as u64;
    let sizes = || held.keyspaces.iter().filter_map(|&id| Some((id, state.keyspace_bytes(id)?)));
    let dropped_bytes = sizes().filter(|&(id, _)| map.is_dropped(id)).map(|(_, bytes)| bytes).sum();
    rest.take(DiskItem::DroppedData, stored(dropped_bytes));
    let bytes = live_bytes_max.min(rest.bytes + state.tree.memtables().bytes() as u64);
    let tombstone_bytes = match held.bytes.checked_div(held.objects) {
        Some(mean_bytes) if held.tombstones < held.objects => held.tombstones * mean_bytes.min(TOMBSTONE_BYTES),
        _ => held.bytes,
    };
    rest.take(DiskItem::Tombstones, stored(tombstone_bytes));
    rest.take(DiskItem::LiveKeys, u64::MAX);
    let largest_keyspace = largest(sizes().filter(|&(id, _)| !map.is_dropped(id)));
    disk.replicas.push(ReplicaSize { shard: state.shard, bytes, largest_keyspace });
}

fn largest(sizes: impl Iterator<Item = (KeyspaceId, u64)>) -> Option<KeyspaceId> {
    sizes.filter(|&(_, bytes)| bytes > 0).max_by_key(|&(_, bytes)| bytes).map(|(id, _)| id)
}

/// The table bytes of one tree that no item has yet.
struct Rest<'a> {
    bytes: u64,
    disk: &'a mut DiskUse,
}

impl Rest<'_> {
    fn take(&mut self, item: DiskItem, bytes_max: u64) {
        let bytes = self.bytes.min(bytes_max);
        self.bytes -= bytes;
        self.disk.add(item, bytes);
    }
}
