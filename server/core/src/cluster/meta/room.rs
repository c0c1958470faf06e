//! The disk space that each node has for new replicas.

use super::health::Reports;
use ringkv_wire::ids::{NodeId, ShardId};
use ringkv_wire::ring::topology::META_POOL;
use std::collections::{BTreeMap, BTreeSet};

/// The spare bytes of each node that reports them, less what its running moves will still write.
pub(super) struct Room(BTreeMap<NodeId, u64>);

impl Room {
    pub fn new(reports: &Reports) -> Room {
        let mut room = Room(BTreeMap::new());
        for (store, bytes) in reports.spare_bytes() {
            room.0.entry(store.node).and_modify(|least| *least = bytes.min(*least)).or_insert(bytes);
        }
        for (store, shard) in reports.arrivals() {
            let incoming = reports.stores.get(&store).and_then(|it| it.report.incoming.iter().find(|it| it.0 == shard));
            let bytes = reports.sizes().get(&shard).unwrap_or(&0).saturating_sub(incoming.map_or(0, |it| it.1));
            room.0.entry(store.node).and_modify(|left| *left = left.saturating_sub(bytes));
        }
        room
    }

    /// Takes `bytes` for a replica of `shard` on `node`, if `margin_bytes` then remain. The meta group always fits.
    pub fn take(&mut self, node: NodeId, shard: ShardId, bytes: u64, margin_bytes: u64) -> bool {
        let Some(left) = self.0.get_mut(&node).filter(|_| shard != ShardId::META) else { return true };
        let fits = *left >= bytes.saturating_add(margin_bytes);
        *left -= if fits { bytes } else { 0 };
        fits
    }

    /// Returns each node with each data pool whose largest shard does not fit on it.
    pub fn shortages(&self, sizes: &BTreeMap<ShardId, u64>) -> BTreeSet<(NodeId, u8)> {
        let mut largest: BTreeMap<u8, u64> = BTreeMap::new();
        for (shard, &bytes) in sizes.iter().filter(|(shard, _)| shard.pool() != META_POOL) {
            largest.entry(shard.pool()).and_modify(|most| *most = bytes.max(*most)).or_insert(bytes);
        }
        let pairs = self.0.iter().flat_map(|node| largest.iter().map(move |pool| (node, pool)));
        pairs.filter(|((_, left), (_, bytes))| left <= bytes).map(|((&node, _), (&pool, _))| (node, pool)).collect()
    }
}
