//! The production [`StoreFactory`], which runs a `ringkv_shard` store on a host.

use crate::boot::facts::SharedFacts;
use crate::cluster::SharedMap;
use crate::error::Exclusion;
use crate::gossip::GossipHandle;
use crate::host::NodeHost;
use crate::host::core_thread::{RunningStore, StoreFactory};
use crate::memory::NodeMemory;
use ringkv_core::clock::Source;
use ringkv_shard::config::{StoreConfig, StoreError, StoreLimits};
use ringkv_shard::data_dir::store_dir;
use ringkv_shard::handle::{StoreHandle, Transition};
use ringkv_shard::node_context::{MemoryAdvice, NodeContext};
use ringkv_storage::util::lock;
use ringkv_wire::address::Address;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use ringkv_wire::store_status::host::Facts;
use ringkv_wire::store_status::{DiskUse, GossipView, MemoryUse};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use tokio::sync::mpsc::UnboundedSender;

/// The settings shared by all stores of a node.
#[derive(Clone, Debug)]
pub struct NodeStoreFactory {
    /// What the node states about itself.
    pub profile: NodeProfile,
    /// The address at which the node's stores reach each other.
    pub local_address: Address,
    /// The map with which the node starts. It lists the node.
    pub map: Arc<ClusterMap>,
    /// The stores below this number have created their files, so a missing file is corruption and not a first boot.
    pub initialized_stores: u16,
    /// Memory and file sizes of each store.
    pub limits: StoreLimits,
    /// Receives the number of each store when it has opened.
    pub opened_tx: UnboundedSender<u16>,
    /// The state that the stores share.
    pub context: StoreContext,
}

/// The production [`NodeContext`]. Each call holds a lock only to clone or replace small values.
#[derive(Clone, Debug)]
pub struct StoreContext {
    /// Announces failed stores, and provides the node's view of the other nodes.
    pub gossip: GossipHandle,
    /// The node's newest map.
    pub map: SharedMap,
    /// The node's memory budget.
    pub memory: Arc<NodeMemory>,
    /// The facts about the node's machine.
    pub facts: SharedFacts,
    /// The latest disk items of each store.
    pub disk_use: Arc<Mutex<BTreeMap<u16, DiskUse>>>,
}

impl NodeContext for StoreContext {
    fn announced_address(&self, node: NodeId) -> Option<Address> {
        self.gossip.view().announced_address(node).cloned()
    }

    fn clock_source(&self) -> Source {
        self.facts.clock_source()
    }

    fn on_steady_time(&self, wall_ms: u64) {
        ringkv_net::tls::set_steady_time(wall_ms / 1_000);
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.gossip.view().is_down(node, self.map.get().node(node).map_or(0, |info| info.stores))
    }

    fn newest_map(&self) -> Option<Arc<ClusterMap>> {
        Some(self.map.get())
    }

    fn on_map(&self, map: &Arc<ClusterMap>) {
        self.map.offer(map);
    }

    fn lacks_descriptors(&self) -> bool {
        crate::host::listener::has_accept_failed()
    }

    fn gossip_status(&self) -> Option<GossipView> {
        Some(self.gossip.view().status())
    }

    fn host_status(&self) -> Option<Facts> {
        Some(self.facts.current())
    }

    fn dropped_log_lines(&self) -> u64 {
        ringkv_process::log::dropped_lines()
    }

    fn advise_memory(&self, store: u16, cache_bytes: usize) -> MemoryAdvice {
        self.memory.advise(store, cache_bytes)
    }

    fn share_disk_use(&self, store: u16, own: &DiskUse) -> Vec<DiskUse> {
        let mut all = lock(&self.disk_use);
        all.insert(store, DiskUse { items: own.items.clone(), ..DiskUse::default() });
        all.iter().filter(|(other, _)| **other != store).map(|(_, disk)| disk.clone()).collect()
    }

    fn memory_status(&self) -> Option<MemoryUse> {
        Some(self.memory.status())
    }
}

/// Frees a store whose task is dropped before it ends. The store and its handle refer to each other until then.
struct DetachOnDrop(StoreHandle);

impl Drop for DetachOnDrop {
    fn drop(&mut self) {
        self.0.detach();
    }
}

impl StoreFactory for NodeStoreFactory {
    fn build(&self, host: NodeHost, store: u16) -> RunningStore {
        let handle = StoreHandle::new();
        let config = StoreConfig {
            id: StoreId { node: self.context.map.membership().node, store },
            profile: self.profile.clone(),
            local_address: self.local_address.clone(),
            map: self.map.clone(),
            dir: store_dir(store, 0),
            initialized: store < self.initialized_stores,
            limits: self.limits,
        };
        let opened = self.opened_tx.clone();
        let gossip = self.context.gossip.clone();
        let context = self.context.clone();
        handle.on_transition(move |transition| match transition {
            Transition::Opened => {
                gossip.set_store_failed(store, false);
                // The receiver is gone if the node is already shutting down.
                let _ = opened.send(store);
            }
            Transition::Failed => gossip.set_store_failed(store, true),
            Transition::Reopening => {}
        });
        handle.set_context(Rc::new(self.context.clone()));
        let task = ringkv_shard::store::run(Rc::new(host), config, handle.clone());
        let detach = DetachOnDrop(handle.clone());
        let run = async move {
            let _detach = detach;
            match task.await {
                Ok(()) => {}
                // The supervisor reports the removal once, for all stores.
                Err(StoreError::Removed { store }) => context.map.exclude(Exclusion::Removed(store.node)),
                Err(error @ StoreError::Copy { .. }) => context.map.exclude(Exclusion::Superseded(error.to_string())),
                Err(StoreError::Version(mismatch)) => context.map.exclude(Exclusion::Version(mismatch)),
                Err(StoreError::Storage { ref source, .. }) if let Some(path) = source.displaced_path() => {
                    context.map.exclude(Exclusion::Displaced(path.to_owned()));
                }
                Err(error) => {
                    context.gossip.set_store_failed(store, true);
                    return Err(error.to_string());
                }
            }
            Ok(())
        };
        let facts = self.context.facts.clone();
        let measured = handle.clone();
        let stop = move || {
            facts.record_shutdown();
            handle.shutdown();
        };
        RunningStore { run: Box::pin(run), stop: Box::new(stop), measure: Box::new(move || measured.metrics()) }
    }
}
