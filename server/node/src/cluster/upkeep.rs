//! The background tasks of a member: they fetch newer maps from the seeds, and save the node's copy of the map.
//!
//! The stores normally learn each map from their peers. The seeds help a node whose peers have all been replaced.

use crate::cluster::SharedMap;
use crate::cluster::seeds::{Probe, SeedState, Seeds, loopback_mistake};
use crate::config::Config;
use crate::data_dir::{DataDir, saved_map};
use crate::error::Exclusion;
use crate::tls::Tls;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::topology::ClusterMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The time between two surveys of the seeds.
const SURVEY_INTERVAL: Duration = Duration::from_secs(30);
/// How long the stores get to learn a map of which gossip has heard, before the node asks its seeds.
const CATCH_UP_TIME: Duration = Duration::from_secs(2);

/// Starts the tasks on `runtime`. They run until it is dropped, and their failures are only logged.
pub fn start_upkeep(runtime: &Handle, config: &Config, dir: &DataDir, map: &SharedMap, tls: Option<&Tls>) {
    tls.inspect(|tls| tls.start_following(runtime, map, config.local_address()));
    runtime.spawn(save_maps(dir.path().to_owned(), map.get(), map.subscribe()));
    runtime.spawn(report_missing_stores(map.membership().node, dir.identity().stores, map.subscribe()));
    if !config.seeds.is_empty() {
        let seeds = Seeds::new(config.seeds.clone(), Tls::dialer(tls));
        runtime.spawn(follow_seeds(seeds, config.advertise.clone(), map.clone()));
    }
}

/// Logs the remedy if the map lists more than `stores` stores, as it does for a directory from before a growth.
async fn report_missing_stores(node: NodeId, stores: u16, mut maps: watch::Receiver<Arc<ClusterMap>>) {
    let listed = |map: &Arc<ClusterMap>| map.node(node).map_or(0, |node| node.stores);
    if let Ok(count) = maps.wait_for(|map| listed(map) > stores).await.map(|map| listed(&map)) {
        tracing::error!("the node runs {stores} stores, but the cluster lists more; restart with --stores {count}");
    }
}

/// Saves each map that changes the nodes, their addresses or their stores, by which a new store finds its peers.
/// The node also needs the current protocol version and security state before its stores open.
async fn save_maps(dir: PathBuf, mut saved: Arc<ClusterMap>, mut maps: watch::Receiver<Arc<ClusterMap>>) {
    while maps.changed().await.is_ok() {
        let map = maps.borrow_and_update().clone();
        let [new, old] =
            [&map, &saved].map(|map| map.nodes.iter().map(|node| (node.id, &node.address, node.stores, node.key)));
        if new.eq(old) && (map.version, &map.security) == (saved.version, &saved.security) {
            continue;
        }
        let dir = dir.clone();
        match tokio::task::spawn_blocking(move || saved_map::write(&dir, &map).map(|()| map)).await {
            Ok(Ok(map)) => saved = map,
            Ok(Err(e)) => tracing::warn!("{e}; the node keeps its older copy, and tries again with the next map"),
            // The runtime is shutting down.
            Err(_) => return,
        }
    }
}

async fn follow_seeds(seeds: Seeds, advertised: Address, map: SharedMap) {
    let cluster = map.membership().cluster;
    let mut heard_epochs = map.heard_epochs();
    let mut logged = None;
    loop {
        let probes = seeds.survey().await;
        let mistake = foreign_seeds(&probes, cluster).or_else(|| loopback_mistake(&probes, &advertised));
        if let Some(mistake) = mistake.as_ref().filter(|_| mistake != logged) {
            tracing::error!("{mistake}");
        }
        logged = mistake;
        if probes.iter().any(|probe| probe.state == SeedState::HasRemoved(cluster)) {
            return map.exclude(Exclusion::Removed(map.membership().node));
        }
        let address_in = |it: &ClusterMap| it.node(map.membership().node).map(|node| node.address.clone());
        let is_listed = address_in(&map.get()).as_ref() == Some(&advertised);
        if let Some(newer) = seeds.fetch_newer(&probes, cluster, map.get().epoch).await {
            match address_in(&newer).filter(|other| is_listed && *other != advertised) {
                Some(other) => tracing::error!(
                    "ignored the map of a seed, which lists this node at {other}; if that is a copy of the cluster, \
                     correct --seeds"
                ),
                None => map.offer(&Arc::new(newer)),
            }
        }
        let stores_stay_behind = async {
            while heard_epochs.changed().await.is_ok() {
                let epoch = *heard_epochs.borrow_and_update();
                tokio::time::sleep(CATCH_UP_TIME).await;
                if map.get().epoch < epoch {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(SURVEY_INTERVAL, stores_stay_behind).await;
    }
}

/// Describes the mistake if a seed belongs to another cluster than `own`.
fn foreign_seeds(probes: &[Probe], own: ClusterId) -> Option<String> {
    let foreign: Vec<&Probe> = probes.iter().filter(|probe| probe.cluster().is_some_and(|id| id != own)).collect();
    let ignored = if foreign.len() == probes.len() { "all its seeds" } else { "that seed" };
    let first = foreign.first()?;
    Some(format!("{first}, but this node belongs to cluster {own}; the node ignores {ignored}; correct --seeds"))
}
