//! The checks of the shard counts: pure functions of the map.

use std::collections::BTreeMap;

use ringkv_wire::ring::topology::META_POOL;

use super::finding::Reporter;
use super::finding::Severity::{Note, Warning};
use crate::health::notes::{PAIR_REMEDY, is_pair};
use crate::text::count;
use crate::{ClusterMap, StoreId};

/// Above this many replicas, a store spends a noticeable part of its core on heartbeats and small batches.
const STORE_REPLICAS_ADVISED_MAX: usize = 64;

/// Reports pools that have 2 replicas or leave stores without one, and stores with too many replicas.
pub fn check(map: &ClusterMap, mut out: Reporter<'_>) {
    let stores: usize = map.active_nodes().map(|node| usize::from(node.stores)).sum();
    for pool in map.data_pools() {
        if is_pair(map, pool) {
            out.add(Warning, "A pool has 2 replicas, and tolerates no failure.", PAIR_REMEDY)
                .on(format!("pool {}", pool.id), "a majority is both replicas");
        }
        let shards = map.shard_count(pool.id);
        let replicas = shards * usize::from(map.wanted_replicas(pool));
        let finding = match pool.eventual {
            _ if replicas >= stores => continue,
            Some(_) => out.add(
                Warning,
                "An eventual pool has too few shards to use all stores, and its shards cannot split.",
                "If the pool needs more capacity, create a keyspace with more --shards, and copy the keys.",
            ),
            None => out.add(
                Note,
                "A pool has too few shards to use all stores.",
                "If the pool needs more capacity, run `kvctl pool split POOL`.",
            ),
        };
        let observed = format!("{} with {} for {stores} stores", count(shards, "shard"), count(replicas, "replica"));
        finding.on(format!("pool {}", pool.id), observed);
    }
    let mut hosted: BTreeMap<StoreId, usize> = BTreeMap::new();
    for replica in map.serving_shards().filter(|shard| shard.id.pool() != META_POOL).flat_map(|shard| shard.wanted()) {
        *hosted.entry(replica.store).or_default() += 1;
    }
    for (store, replicas) in hosted.into_iter().filter(|&(_, replicas)| replicas > STORE_REPLICAS_ADVISED_MAX) {
        let problem = format!("A store has over {STORE_REPLICAS_ADVISED_MAX} replicas, so each write costs more CPU.");
        let remedy = "Add nodes, or let keyspaces share a pool. Shards cannot be merged.";
        out.add(Warning, &problem, remedy).on(store, count(replicas, "replica"));
    }
}
