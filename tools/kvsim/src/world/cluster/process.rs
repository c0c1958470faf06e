//! The process of a node: it joins the cluster if it has no ID, and then runs gossip and the stores.

use super::context::SimContext;
use super::node::{parse_store_path, store_dir};
use super::{Cluster, StoreResult};
use crate::checker::StoreRun;
use crate::report::events::Event;
use crate::world::admin::AdminClient;
use crate::world::executor::TaskGroup;
use crate::world::host::{HostParts, VirtualHost};
use crate::world::rng::{SimRng, Stream};
use ringkv_shard::config::{StoreConfig, StoreError};
use ringkv_shard::handle::{StoreHandle, Transition};
use ringkv_shard::host::HostExt;
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

/// Pause before a joining node repeats a refused request or asks another seed for the map.
const JOIN_RETRY_NS: u64 = 200_000_000;

/// One process lifetime of a store.
#[derive(Clone)]
pub(super) struct RunningStore {
    pub run: StoreRun,
    pub handle: StoreHandle,
    pub result: Rc<RefCell<Option<StoreResult>>>,
}

impl Cluster {
    /// Starts node `n`'s process, powering its machine on if necessary. Does nothing if the process is running or the
    /// node is disabled.
    pub fn start(&self, n: usize) {
        let node = &self.nodes[n];
        if node.is_up() || !node.enabled.get() {
            return;
        }
        self.exec.add_to_trace(0x5741_0000 + n as u64);
        self.record(n, Event::Started);
        self.net.set_up(node.machine, true);
        let group = self.exec.new_group();
        node.process.set(Some(group));
        node.starts.set(node.starts.get() + 1);
        let membership = node.data_dir.borrow().membership.clone();
        match membership {
            Some((id, map)) => self.serve(n, group, id, &map),
            None => self.exec.spawn(group, self.shared().join(n, group)),
        }
    }

    /// Repeats `Join` until it is applied, and then fetches maps until one lists the node's incarnation.
    async fn join(self: Rc<Cluster>, n: usize, group: TaskGroup) {
        let profile = self.nodes[n].profile.borrow().clone();
        let admin = AdminClient::new(self.node_host(n, group, self.tool_rng()), self.seeds());
        // The meta leader may refuse a wiped node until its predecessor has been silent for a while.
        while admin.call(Command::Join(profile.clone())).await.is_err() {
            self.exec.sleep(JOIN_RETRY_NS).await;
        }
        loop {
            if let Some(map) = admin.fetch_map().await.map(Arc::new)
                && let Some(own) = map.nodes.iter().find(|node| node.incarnation == profile.incarnation)
            {
                self.set_membership(n, own.id, map.clone());
                self.record(n, Event::Joined(n));
                return self.serve(n, group, own.id, &map);
            }
            self.exec.sleep(JOIN_RETRY_NS).await;
        }
    }

    /// Gives node `n` its ID, and forwards the WAL writes that its disk makes durable to the checker.
    pub(super) fn set_membership(&self, n: usize, id: NodeId, map: Arc<ClusterMap>) {
        self.nodes[n].data_dir.borrow_mut().membership = Some((id, map));
        let checker = self.checker.clone();
        self.nodes[n].disk().set_sync_observer(Rc::new(move |path, offset, bytes| {
            if let Some((store, reset_epoch, rest)) = parse_store_path(path)
                && let Some(file) = rest.strip_prefix("log/")
            {
                checker.on_wal_synced((StoreId { node: id, store }, reset_epoch), file, offset, bytes);
            }
        }));
    }

    pub(super) fn node_host(&self, n: usize, group: TaskGroup, rng: SimRng) -> VirtualHost {
        let exec = self.exec.clone();
        let net = self.net.clone();
        let node = &self.nodes[n];
        let machine = node.machine;
        let clock = node.clock.clone();
        let disk = node.disk();
        VirtualHost::new(HostParts { exec, net, machine, group, clock, disk, rng })
    }

    fn serve(&self, n: usize, group: TaskGroup, id: NodeId, map: &Arc<ClusterMap>) {
        let node = &self.nodes[n];
        if node.clock.is_wrong() && self.is_observed() {
            self.checker.mark_clocks_wrong();
        }
        let context = SimContext::start(self, n, group, id, map);
        let profile = node.profile.borrow().clone();
        let mut ports = Vec::new();
        for store in 0..profile.stores {
            let stream = ((n as u64 + 1) << 8 | u64::from(store)) << 20 | u64::from(node.starts.get());
            let host = self.node_host(n, group, SimRng::new(self.plan.seed, Stream::Store, stream));
            ports.push((store, host.port()));
            let config = StoreConfig {
                id: StoreId { node: id, store },
                profile: profile.clone(),
                local_address: node.listen.get().into(),
                map: map.clone(),
                dir: store_dir(store, 0),
                initialized: node.data_dir.borrow().initialized.contains(&store),
                limits: self.plan.limits,
            };
            let running = self.run_store(n, host, config, context.clone());
            node.stores.borrow_mut().push(running);
        }
        self.net.listen(node.listen.get(), group, ports);
    }

    fn run_store(&self, n: usize, host: VirtualHost, config: StoreConfig, context: Rc<SimContext>) -> RunningStore {
        let store = config.id;
        let cluster = self.shared();
        let run = (store, self.nodes[n].starts.get());
        let handle = StoreHandle::new();
        let settings = config.clone();
        handle.set_context(context.clone());
        if self.is_observed() {
            let checker = self.checker.clone();
            handle.set_observer(checker.on_store_start(run, &config));
            host.set_send_hook(Rc::new(move |to, bytes| checker.on_send(store, to, bytes)));
        }
        handle.on_transition(move |transition| match transition {
            Transition::Opened => {
                cluster.nodes[n].data_dir.borrow_mut().initialized.insert(store.store);
                cluster.events.store_opened(store);
                context.set_store_failed(store.store, false);
            }
            Transition::Failed => context.set_store_failed(store.store, true),
            Transition::Reopening => drop(cluster.checker.on_store_start(run, &settings)),
        });
        let running = RunningStore { run, handle: handle.clone(), result: Rc::default() };
        let cluster = self.shared();
        let ended = running.result.clone();
        let future = (self.runner)(host.clone(), config, handle);
        host.spawn(async move {
            let result = future.await;
            cluster.events.store_exited(store, result.is_ok());
            if let Some(error) = result.as_ref().err().filter(|error| !cluster.is_expected_exit(error)) {
                cluster.checker.report_violation(format!("store exited unexpectedly: {error}"));
            }
            *ended.borrow_mut() = Some(result);
        });
        running
    }

    /// Returns whether the node's removal or its release explains a store's exit.
    fn is_expected_exit(&self, error: &StoreError) -> bool {
        match error {
            StoreError::Storage { .. } | StoreError::Config { .. } => false,
            StoreError::Copy { .. } => !self.is_observed(),
            StoreError::Version(mismatch) => mismatch.active == self.map().version,
            StoreError::Removed { store } => self.map().is_expelled(store.node),
        }
    }
}
