//! The reported sizes of the shards. Running totals show without a pass over the shards that a split may be due.

use super::SINGLE_SPLIT_FACTOR;
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::topology::ClusterMap;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct PoolTotal {
    shards: u128,
    bytes: u128,
}

#[derive(Debug, Default)]
pub struct ShardSizes {
    pub bytes: BTreeMap<ShardId, u64>,
    /// The same without the change logs. Both children keep all of those, so they would cause one split after another.
    pub data_bytes: BTreeMap<ShardId, u64>,
    /// The largest size since the last recount.
    pub largest_bytes: u64,
    pools: BTreeMap<u8, PoolTotal>,
}

impl ShardSizes {
    /// Records a size. Returns whether it is the shard's first, or takes the shard or its pool past the split size.
    pub fn record(&mut self, shard: ShardId, all_bytes: u64, log_bytes: u64, split_bytes: u64) -> bool {
        self.largest_bytes = self.largest_bytes.max(all_bytes);
        self.bytes.insert(shard, all_bytes);
        let bytes = all_bytes.saturating_sub(log_bytes);
        let old = self.data_bytes.insert(shard, bytes);
        let pool = self.pools.entry(shard.pool()).or_default();
        let old_total = pool.bytes;
        pool.shards += u128::from(old.is_none());
        pool.bytes = old_total + u128::from(bytes) - u128::from(old.unwrap_or(0));
        let has_pool_passed = (old_total..pool.bytes).contains(&(pool.shards * u128::from(split_bytes)));
        has_pool_passed || old.is_none_or(|old| (old..bytes).contains(&split_bytes.saturating_mul(SINGLE_SPLIT_FACTOR)))
    }

    /// Forgets the shards that `map` does not list, and computes the totals anew.
    pub fn recount(&mut self, map: &ClusterMap) {
        self.bytes.retain(|&shard, _| map.shard(shard).is_some());
        self.data_bytes.retain(|shard, _| self.bytes.contains_key(shard));
        self.largest_bytes = self.bytes.values().copied().max().unwrap_or(0);
        self.pools.clear();
        for (shard, &bytes) in &self.data_bytes {
            let pool = self.pools.entry(shard.pool()).or_default();
            pool.shards += 1;
            pool.bytes += u128::from(bytes);
        }
    }
}
