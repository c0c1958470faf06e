//! Placement at the cluster sizes of `docs/deploy/sizing.md`, and the controller in large clusters.

mod batches;
mod growth;
mod idle;

use crate::meta::model::profile;
use ringkv_core::meta;
use ringkv_wire::ids::{ClusterId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::admin::InitOptions;
use ringkv_wire::ring::topology::{ClusterMap, DEFAULT_POOL, ShardInfo};
use std::collections::{BTreeMap, BTreeSet};

fn data_shards(map: &ClusterMap) -> impl Iterator<Item = &ShardInfo> {
    map.shards.iter().filter(|shard| shard.id.pool() == DEFAULT_POOL)
}

/// Checks that `stores` stores host 8 to 16 data replicas each, and share them with at most 32 peers.
fn assert_store_bounds(map: &ClusterMap, stores: usize) {
    let mut hosted: BTreeMap<StoreId, (usize, BTreeSet<StoreId>)> = BTreeMap::new();
    for (shard, store) in data_shards(map).flat_map(|shard| shard.stores().map(move |store| (shard, store))) {
        let (replicas, peers) = hosted.entry(store).or_default();
        *replicas += 1;
        peers.extend(shard.stores().filter(|&peer| peer != store));
    }
    assert_eq!(hosted.len(), stores);
    for (store, (replicas, peers)) in hosted {
        assert!((8..=16).contains(&replicas) && peers.len() <= 32, "{store}: {replicas} replicas, peers {peers:?}");
    }
}

#[test]
fn default_shard_count_gives_each_store_8_to_16_replicas_and_at_most_32_peers() {
    for (nodes, stores, shards, map_kib) in
        [(3, 1, 16, 2), (3, 8, 64, 5), (8, 16, 512, 36), (32, 32, 4096, 282), (256, 32, 32_768, 2253)]
    {
        let profiles: Vec<_> = (1..=nodes).map(|number| profile(number, stores)).collect();
        let map = meta::found(ClusterId([7; 16]), &profiles, &InitOptions::default()).unwrap();
        assert_eq!(data_shards(&map).count(), shards);
        assert_store_bounds(&map, nodes as usize * usize::from(stores));
        let mut bytes = Vec::new();
        map.encode(&mut bytes);
        assert_eq!(bytes.len().div_ceil(1024), map_kib);
        assert!(bytes.len() < MESSAGE_BYTES_MAX / 4, "a message must also hold the map after two splits");
        assert!(ClusterMap::decode(bytes.into()).unwrap() == map);
    }
}
