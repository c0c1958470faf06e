//! The production [`StoreFactory`], which runs a `ringkv_shard` store on a host.

use crate::gossip::GossipHandle;
use crate::host::core_thread::{RunningStore, StoreFactory};
use ringkv_shard::config::{StoreConfig, StoreLimits};
use ringkv_shard::handle::StoreHandle;
use ringkv_shard::host::Host;
use ringkv_wire::ids::{Incarnation, NodeId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;
use tokio::sync::mpsc::UnboundedSender;

/// The settings shared by all stores of a node.
#[derive(Clone, Debug)]
pub struct NodeStoreFactory {
    /// The ID of this node.
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    /// Whether every store has created its WAL. If so, a missing WAL is corruption and not a first boot.
    pub initialized: bool,
    /// Memory and file sizes of each store.
    pub limits: StoreLimits,
    /// Receives the number of each store when it has opened.
    pub opened_tx: UnboundedSender<u16>,
    /// Announces failed stores, and provides the node's view for status replies.
    pub gossip: GossipHandle,
}

impl StoreFactory for NodeStoreFactory {
    fn build<H: Host>(&self, host: H, store: u16) -> RunningStore {
        let handle = StoreHandle::new();
        let config = StoreConfig {
            id: StoreId { node: self.node, store },
            incarnation: self.incarnation,
            map: self.map.clone(),
            dir: format!("store-{store:04}"),
            initialized: self.initialized,
            limits: self.limits,
        };
        let opened = self.opened_tx.clone();
        handle.on_open(move || {
            // The receiver is gone if the node is already shutting down.
            let _ = opened.send(store);
        });
        let [for_view, for_failure, for_exit] = [(); 3].map(|()| self.gossip.clone());
        handle.set_gossip_view(move || serde_json::to_value(&*for_view.view()).unwrap_or_default());
        handle.on_failure(move || for_failure.report_failed_store(store));
        let task = ringkv_shard::store::run(host, config, handle.clone());
        RunningStore {
            run: Box::pin(async move {
                task.await.inspect_err(|_| for_exit.report_failed_store(store)).map_err(|e| e.to_string())
            }),
            stop: Box::new(move || handle.shutdown()),
        }
    }
}
