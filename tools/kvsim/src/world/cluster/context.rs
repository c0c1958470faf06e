//! The simulator's [`NodeContext`]. It runs the production gossip state machine over the virtual network's datagrams.

use super::Cluster;
use crate::world::admin::AdminClient;
use crate::world::executor::TaskGroup;
use crate::world::host::VirtualHost;
use crate::world::net::{EventSink, Net};
use bytes::Bytes;
use ringkv_core::clock::Source;
use ringkv_core::gossip::{Event, Gossip, Identity, Output, Settings, State};
use ringkv_shard::host::{Host, HostExt};
use ringkv_shard::node_context::NodeContext;
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{Details, StoreSet};
use ringkv_wire::ids::NodeId;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

/// Number of datagrams that the socket of a paused node holds.
const SOCKET_DATAGRAMS_MAX: usize = 128;
/// Interval at which a node whose stores get no maps asks a seed.
const SEED_INTERVAL_NS: u64 = 2_000_000_000;

/// The state that the stores of one process share.
pub(super) struct SimContext {
    host: VirtualHost,
    gossip: RefCell<Gossip>,
    address: Address,
    failed_stores: RefCell<BTreeSet<u16>>,
    socket: RefCell<Vec<Bytes>>,
    newest_map: RefCell<Arc<ClusterMap>>,
    /// The highest epoch that another node has announced.
    heard_epoch: Cell<u64>,
}

impl SimContext {
    /// Starts the gossip task and the seed task of node `n` in the process `group`.
    pub fn start(cluster: &Cluster, n: usize, group: TaskGroup, id: NodeId, map: &Arc<ClusterMap>) -> Rc<SimContext> {
        let node = &cluster.nodes[n];
        node.data_dir.borrow_mut().boots += 1;
        let identity = Identity { cluster: map.cluster, node: id, boot: node.data_dir.borrow().boots };
        let details = Details::new(node.address());
        let mut gossip = Gossip::new(identity, details, Settings::default()).expect("the settings are valid");
        gossip.set_seeds(cluster.seeds());
        gossip.set_members(map.epoch, members(map));
        let context = Rc::new(SimContext {
            host: cluster.node_host(n, group, cluster.tool_rng()),
            gossip: RefCell::new(gossip),
            address: node.address(),
            failed_stores: RefCell::default(),
            socket: RefCell::default(),
            newest_map: RefCell::new(map.clone()),
            heard_epoch: Cell::new(0),
        });
        let receiver = context.clone();
        cluster.net.bind(node.listen.get(), group, Rc::new(move |bytes| receiver.on_datagram(bytes)));
        cluster.exec.spawn(group, context.clone().run_gossip(cluster.net.clone()));
        if !cluster.plan.static_map {
            let admin = AdminClient::new(cluster.node_host(n, group, cluster.tool_rng()), cluster.seeds());
            cluster.exec.spawn(group, context.clone().poll_seeds(admin));
        }
        context
    }

    /// Announces that `store` has failed, or has opened.
    pub fn set_store_failed(&self, store: u16, is_failed: bool) {
        self.failed_stores.borrow_mut().retain(|&other| other != store);
        self.failed_stores.borrow_mut().extend(is_failed.then_some(store));
        let failed_stores = StoreSet::new(self.failed_stores.borrow().iter().copied()).unwrap_or_default();
        self.gossip.borrow_mut().set_details(Details { failed_stores, ..Details::new(self.address.clone()) });
    }

    fn on_datagram(&self, bytes: Bytes) {
        let mut socket = self.socket.borrow_mut();
        if socket.len() < SOCKET_DATAGRAMS_MAX {
            socket.push(bytes);
        }
        self.host.wake();
    }

    async fn run_gossip(self: Rc<SimContext>, net: Net) {
        let mut out = Output::default();
        loop {
            let deadline_ns = self.gossip.borrow().next_deadline_ns();
            self.host.wait(deadline_ns).await;
            let mut gossip = self.gossip.borrow_mut();
            let now = self.host.now();
            self.socket.take().iter().for_each(|bytes| gossip.receive(now, bytes, &mut out));
            if now.boot_ns >= gossip.next_deadline_ns() {
                gossip.tick(now, self.host.random(), &mut out);
            }
            for (address, bytes) in out.datagrams.drain(..) {
                net.send_datagram(self.host.machine(), &address, bytes.into());
            }
            for event in out.events.drain(..) {
                match event {
                    Event::NewerEpoch(epoch) => self.heard_epoch.set(epoch),
                    Event::StateChanged(..) | Event::DetailsChanged(_) => {}
                }
            }
        }
    }

    /// Asks a seed for its map while the node lags behind the gossiped epoch or hears from no other node.
    async fn poll_seeds(self: Rc<SimContext>, admin: AdminClient) {
        loop {
            let heard_epoch = self.heard_epoch.get();
            self.host.exec().sleep(SEED_INTERVAL_NS).await;
            let alive = self.gossip.borrow().nodes(self.host.now()).filter(|node| node.state == State::Alive).count();
            let is_behind = heard_epoch > self.newest_map.borrow().epoch;
            if (is_behind || alive <= 1)
                && let Some(map) = admin.fetch_map().await
            {
                self.on_map(&Arc::new(map));
            }
        }
    }
}

fn members(map: &ClusterMap) -> impl Iterator<Item = (NodeId, Address)> {
    map.nodes.iter().map(|node| (node.id, node.address.clone()))
}

impl NodeContext for SimContext {
    fn announced_address(&self, node: NodeId) -> Option<Address> {
        let gossip = self.gossip.borrow();
        gossip.node(self.host.now(), node).filter(|status| status.boot > 0).map(|status| status.details.address.clone())
    }

    fn clock_source(&self) -> Source {
        self.host.clock().source()
    }

    fn is_down(&self, node: NodeId) -> bool {
        let stores = self.newest_map.borrow().node(node).map_or(usize::MAX, |node| node.stores.into());
        let gossip = self.gossip.borrow();
        let status = gossip.node(self.host.now(), node);
        status
            .is_some_and(|status| status.state == State::Down || status.details.failed_stores.iter().count() >= stores)
    }

    fn newest_map(&self) -> Option<Arc<ClusterMap>> {
        Some(self.newest_map.borrow().clone())
    }

    fn on_map(&self, map: &Arc<ClusterMap>) {
        if map.cluster == self.newest_map.borrow().cluster && map.epoch > self.newest_map.borrow().epoch {
            self.gossip.borrow_mut().set_members(map.epoch, members(map));
            self.newest_map.replace(map.clone());
        }
    }
}
