//! Checks that a cluster has reached the state that its map describes.
//!
//! Every shard must have settled with its wanted replica count. The Raft configurations, the replicas of the stores and
//! the files on the disks must be exactly those of the map.

use crate::world::cluster::{Cluster, Node, store_dir};
use ringkv_shard::handle::StoreView;
use ringkv_shard::host::StoreDisk;
use ringkv_storage::disk::fault::block_on;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_wire::ids::{MemberId, ReplicaId, ShardId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeState, ShardInfo, ShardState};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Describes the first difference between the newest map and the cluster. Stores that are down are not examined.
pub fn find_unsettled(cluster: &Cluster) -> Option<String> {
    let map = cluster.map();
    let views = cluster.views();
    let stores = || {
        let members = cluster.nodes.iter().filter(|node| node.is_up());
        let members = members.filter_map(|node| Some((node, map.node(node.id()?)?)));
        members.flat_map(|(node, info)| info.store_ids().map(move |store| (node, store)))
    };
    let found = map.shards.iter().find_map(|shard| check_shard(cluster, &map, shard));
    let found = found.or_else(|| stores().find_map(|(_, store)| check_replicas(cluster, &map, store, &views)));
    found.or_else(|| stores().find_map(|(node, store)| check_node(node, &map, store)))
}

fn check_shard(cluster: &Cluster, map: &ClusterMap, shard: &ShardInfo) -> Option<String> {
    let wanted = map.pool(shard.id.pool()).map_or(0, |pool| usize::from(map.wanted_replicas(pool)));
    let usable = shard.replicas.iter().filter(|replica| !map.is_lost(replica)).map(|replica| replica.store.node);
    let nodes: BTreeSet<_> = usable.filter(|id| map.node(*id).is_some_and(|n| n.state == NodeState::Active)).collect();
    if shard.state != ShardState::Settled || nodes.len() != wanted || shard.replicas.len() != wanted {
        let replicas: Vec<String> = shard.replicas.iter().map(|r| format!("{} {:?}", r.member(), r.role)).collect();
        let id = shard.id;
        let state = shard.state;
        let active = nodes.len();
        let replicas = replicas.join(", ");
        return Some(format!("{id} is {state:?} on {active} active nodes and wants {wanted} replicas: {replicas}"));
    }
    if map.eventual_pool(shard.id).is_some() {
        return None;
    }
    let config = cluster.checker.committed_config(shard.id).unwrap_or_default();
    let listed: BTreeSet<MemberId> = shard.replicas.iter().map(|replica| replica.member()).collect();
    let is_final = config.outgoing.is_empty() && config.learners.is_empty();
    let matches = is_final && config.voters.iter().copied().collect::<BTreeSet<_>>() == listed;
    (!matches).then(|| format!("{} is listed as settled on {listed:?}, but has committed {config:?}", shard.id))
}

fn listed_replicas(map: &ClusterMap, store: StoreId) -> Vec<(ShardId, ReplicaId)> {
    map.shards.iter().filter_map(|shard| Some((shard.id, map.replica_on(shard, store)?.id))).collect()
}

fn check_replicas(cluster: &Cluster, map: &ClusterMap, store: StoreId, views: &[StoreView]) -> Option<String> {
    let Some(view) = views.iter().find(|view| view.id == store && !view.awaiting_reset && !view.failed) else {
        return Some(format!("{store} is not serving"));
    };
    if view.map.epoch != map.epoch {
        return Some(format!("{store} has epoch {} instead of {}", view.map.epoch, map.epoch));
    }
    let listed = listed_replicas(map, store);
    let eventual = view.eventual.replicas.iter().map(|status| (status.shard, status.replica));
    let mut hosted: Vec<_> = view.shards.iter().map(|shard| (shard.shard, shard.replica)).chain(eventual).collect();
    hosted.sort();
    let mut durable = cluster.checker.durable_replicas(store, map.reset_epoch(store)).unwrap_or_else(|| listed.clone());
    durable.retain(|(shard, _)| *shard != ShardId::HINTS);
    (hosted != listed || durable != listed)
        .then(|| format!("{store} hosts {hosted:?} and its WAL holds {durable:?}, but the map lists {listed:?}"))
}

fn check_node(node: &Node, map: &ClusterMap, store: StoreId) -> Option<String> {
    if map.address(store) != Some(&node.address()) {
        return Some(format!("the map lacks the address {} of {store}", node.address()));
    }
    if map.node(store.node).is_some_and(|info| info.stores < node.store_count()) {
        return Some(format!("the map lacks the added stores of {}", store.node));
    }
    let prefix = store_dir(store.store, 0);
    let dir = store_dir(store.store, map.reset_epoch(store));
    let paths = node.disk().paths();
    let is_expected = |path: &str| {
        [format!("{dir}/"), format!("{prefix}.map."), format!("{prefix}.ballast")].iter().any(|it| path.starts_with(it))
    };
    if let Some(path) = paths.iter().find(|path| path.starts_with(&prefix) && !is_expected(path)) {
        return Some(format!("{store} has the stray file {path}"));
    }
    if node.is_corrupt() {
        return None;
    }
    // An engine on a copy of the disk reads the manifest, and deletes the tables that the manifest does not list.
    let copy = node.disk().fork(1);
    copy.heal();
    copy.set_latency_model(Rc::new(|_| Box::pin(std::future::ready(()))));
    let trees = block_on(async {
        let engine = Engine::open(StoreDisk::boxed(copy.clone()), &dir, EngineOptions::default()).await.ok()?;
        engine.purge_obsolete_files().await;
        Some(engine.shards())
    });
    let Some(trees) = trees else { return Some(format!("the manifest of {store} is unreadable")) };
    let listed = listed_replicas(map, store);
    let is_stray = |tree: &&ShardId| **tree != ShardId::HINTS && listed.iter().all(|(shard, _)| shard != *tree);
    if let Some(shard) = trees.iter().find(is_stray) {
        return Some(format!("{store} has a stray tree of {shard}"));
    }
    let kept = copy.paths();
    let mut tables = paths.iter().filter(|path| path.starts_with(&format!("{dir}/tables/")));
    let orphan = tables.find(|path| !path.ends_with(".sst") || !kept.contains(path))?;
    Some(format!("{store} has the stray file {orphan}"))
}
