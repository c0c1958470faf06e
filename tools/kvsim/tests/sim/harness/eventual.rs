//! Blocking calls on the eventual keyspace, and faults by node ID, which is how the map names the owners.

use super::{Harness, TIMEOUT_MS};
use bytes::Bytes;
use futures_util::future::join_all;
use kvsim::checker::eventual::find_divergence;
use kvsim::workload::Caller;
use kvsim::workload::eventual::{EventualKey, Read, create_keyspace};
use kvsim::world::net::Machine;
use kvsim::world::rng::{SimRng, Stream};
use ringkv_session::scan::ScanSpec;
use ringkv_session::{Command as Call, KeyRange};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::log::Phase;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::eventual::status::{EventualStatus, ReplicaStatus};
use ringkv_wire::ids::{KeyspaceId, NodeId, StoreId};
use ringkv_wire::msg::admin::Command;
use ringkv_wire::ring::topology::{ShardInfo, ShardState};

/// The name of the keyspace.
pub const NAME: &str = "carts";
/// Time after which the connections over a cut link have closed and gossip has noticed, in virtual milliseconds.
pub const DETECTION_MS: u64 = 8_000;
/// Time that replicas have to converge after a fault, in virtual milliseconds.
const CONVERGENCE_MS: u64 = 30_000;

/// Returns an update that adds a sibling.
pub fn blind_put(value: &str) -> Update {
    Update::Replace(Some(Bytes::from(value.to_owned())), Context::none())
}

impl Harness {
    /// Creates a keyspace, and waits until the client knows it.
    pub fn create(&self, name: &str, resolve: Resolve, replicas: u8) -> KeyspaceId {
        self.admin(create_keyspace(name, resolve, replicas, 1));
        self.refresh_map(&self.caller);
        self.cluster.map().keyspace(name).expect("the keyspace must exist").id
    }

    /// Waits until `caller` has the newest map.
    pub fn refresh_map(&self, caller: &Caller) {
        let client = caller.client.clone();
        let min_epoch = self.cluster.map().epoch;
        self.run(async move { client.call(Call::RefreshMap { min_epoch }, TIMEOUT_MS / 2, None).await });
    }

    /// Starts another client, which has the newest map.
    pub fn new_caller(&self, machine: Machine) -> Caller {
        let caller = self.clients.new_caller(machine, Some(1_000));
        self.refresh_map(&caller);
        caller
    }

    pub fn key(&self, name: &str) -> EventualKey {
        self.caller.eventual(self.keyspace, name)
    }

    /// Returns the keys `prefix` followed by a number below `count`.
    pub fn keys(&self, prefix: &str, count: usize) -> Vec<EventualKey> {
        (0..count).map(|n| self.key(&format!("{prefix}{n}"))).collect()
    }

    #[track_caller]
    pub fn read(&self, key: &EventualKey) -> Read {
        let key = key.clone();
        self.run(async move { key.get().await }).expect("the read must succeed")
    }

    /// Reads the siblings or the elements of `key`.
    #[track_caller]
    pub fn values(&self, key: &EventualKey) -> Vec<Bytes> {
        self.read(key).object.values()
    }

    /// Scans the keys `k0` to `k99` with the options of `key`. Returns their values, or `None` if the scan fails.
    pub fn scan(&self, key: &EventualKey) -> Option<Vec<Bytes>> {
        let key = key.clone();
        let spec = ScanSpec { page_size: 7, ..ScanSpec::new(KeyRange::all()) };
        let rows = self.run(async move { key.scan(100, spec, &SimRng::new(1, Stream::Eventual, 0)).await })?;
        Some(rows.into_iter().map(|row| row.value).collect())
    }

    /// Applies `update`, and returns the number of its copies.
    #[track_caller]
    pub fn update(&self, key: &EventualKey, update: Update) -> u8 {
        self.update_all([(key.clone(), update)])
    }

    /// Applies the updates concurrently, and returns the lowest number of copies.
    #[track_caller]
    pub fn update_all(&self, updates: impl IntoIterator<Item = (EventualKey, Update)>) -> u8 {
        let calls = join_all(updates.into_iter().map(|(key, update)| async move { key.update(update).await }));
        let results: Result<Vec<_>, _> = self.run(calls).into_iter().collect();
        results.expect("the writes must succeed").iter().map(|written| written.copies).min().unwrap_or(0)
    }

    /// Adds a sibling, and returns the number of its copies.
    #[track_caller]
    pub fn add_sibling(&self, key: &EventualKey, value: &str) -> u8 {
        self.update(key, blind_put(value))
    }

    /// Reads `key`, and replaces what it has read by `value` or by nothing.
    #[track_caller]
    pub fn replace(&self, key: &EventualKey, value: Option<&'static str>) -> u8 {
        self.update(key, Update::Replace(value.map(Bytes::from), self.read(key).context))
    }

    /// Returns the values that the replica on `node` holds for the key `name`. A read could repair that replica.
    pub fn stored(&self, node: NodeId, name: &str) -> Vec<Bytes> {
        let object = self.cluster.checker.stored_object(StoreId { node, store: 0 }, self.keyspace, name.as_bytes());
        object.map(|object| object.values()).unwrap_or_default()
    }

    /// Returns the keyspace's shard in the newest map.
    pub fn shard(&self) -> ShardInfo {
        self.cluster.map().shard_of(self.keyspace, b"key").expect("the keyspace must exist").clone()
    }

    /// Returns the nodes of the shard's owners, of which there must be `N`.
    #[track_caller]
    pub fn owners<const N: usize>(&self) -> [NodeId; N] {
        let nodes: Vec<NodeId> = self.shard().stores().map(|store| store.node).collect();
        nodes.try_into().expect("the shard must have that many owners")
    }

    pub fn is_owner(&self, node: NodeId) -> bool {
        self.shard().stores().any(|store| store.node == node)
    }

    /// Returns the nodes of the newest map that are not owners.
    pub fn other_nodes(&self) -> Vec<NodeId> {
        self.cluster.map().nodes.iter().map(|node| node.id).filter(|&id| !self.is_owner(id)).collect()
    }

    /// Returns the status of the store on `node`, which is empty while that store is not open.
    pub fn status(&self, node: NodeId) -> EventualStatus {
        self.cluster.views().into_iter().find(|view| view.id.node == node).map(|view| view.eventual).unwrap_or_default()
    }

    pub fn replica(&self, node: NodeId) -> Option<ReplicaStatus> {
        self.status(node).replicas.pop()
    }

    pub fn phase(&self, node: NodeId) -> Option<Phase> {
        self.replica(node).map(|replica| replica.phase)
    }

    /// Returns the number of hints on `node`.
    pub fn hints(&self, node: NodeId) -> u64 {
        self.status(node).hints
    }

    /// Returns the index of the machine of `node`.
    pub fn machine(&self, node: NodeId) -> usize {
        self.cluster.index_of(node).expect("the node must have a machine")
    }

    /// Powers `node` off.
    pub fn kill(&self, node: NodeId) {
        self.cluster.kill(self.machine(node), true);
    }

    /// Starts `node`, and waits until its store is open.
    pub fn start(&self, node: NodeId) {
        self.cluster.start(self.machine(node));
        self.wait_until("the store is open", || self.cluster.views().iter().any(|view| view.id.node == node));
    }

    pub fn power_cycle(&self, node: NodeId) {
        self.kill(node);
        self.start(node);
    }

    /// Cuts or heals the links between `machine` and all nodes except `spared`.
    pub fn set_cut(&self, machine: Machine, spared: NodeId, is_cut: bool) {
        self.cut(machine, (0..self.cluster.nodes.len()).filter(|&n| n != self.machine(spared)), is_cut);
    }

    /// Cuts or heals the links between `node` and all other nodes. Clients still reach it.
    pub fn set_isolated(&self, node: NodeId, is_isolated: bool) {
        self.set_cut(self.cluster.nodes[self.machine(node)].machine, node, is_isolated);
    }

    /// Cuts `node` off, and waits until its connections have closed. TCP would otherwise deliver later messages.
    pub fn isolate(&self, node: NodeId) {
        self.set_isolated(node, true);
        self.sleep(DETECTION_MS);
    }

    /// Waits until the owners are equal, and all hints and tombstones are gone. Asserts that this takes at most 30 s.
    #[track_caller]
    pub fn converge(&self) {
        let has_converged = self.poll(CONVERGENCE_MS, || find_divergence(&self.cluster).is_none());
        assert!(has_converged, "{:?}", find_divergence(&self.cluster));
    }

    /// Drains `node`, and returns the node that takes over its replica.
    pub fn drain(&self, node: NodeId) -> NodeId {
        let others = self.other_nodes();
        self.admin(Command::Drain(node));
        let newcomer = || self.shard().stores().map(|store| store.node).find(|node| others.contains(node));
        assert!(self.run_until(TIMEOUT_MS, || newcomer().is_some()), "the move must start");
        newcomer().expect("the move has started")
    }

    /// Waits until the other nodes have replaced the replica on `node`, which is cut off and has not heard of that.
    pub fn wait_for_evacuation(&self, node: NodeId) {
        let owners = self.shard().replicas.len();
        self.wait_until("the node is evacuated", || {
            let shard = self.shard();
            !self.is_owner(node) && shard.state == ShardState::Settled && shard.replicas.len() == owners
        });
    }
}
