//! Test harness: the settings of a testbed cluster, and queries of its map and status.
//!
//! The process with the number `n` has the name `n{n}`. For the founding nodes, the number is also the node ID.

use super::raw::connect;
use ringkv::blocking::Client;
use ringkv::internal::per_key;
use ringkv_net::admin::AdminError;
use ringkv_testbed::{Node, TIMEOUT, eventually, wait_for};
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::ANY_STORE;
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, Command, InitOptions, PlanReport, SettingsChange};
use ringkv_wire::msg::node::{decode_map_reply, decode_status_reply};
use ringkv_wire::ring::topology::{ClusterMap, ShardState};
use ringkv_wire::store_status::StoreStatus;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};

/// The number of nodes that a test can boot.
const NODES_MAX: u16 = 9;
/// The number of keys that [`put_keys`] writes.
const KEYS: usize = 200;

/// The settings of a test cluster.
#[derive(Clone, Copy)]
pub struct ClusterSpec {
    /// The number of founding nodes. They are the seeds of every node.
    pub nodes: u32,
    pub replicas: u8,
    pub stores: u16,
    pub shards: u32,
    pub replace_after_ms: Option<u64>,
    pub io_backend: &'static str,
    /// The value of `--memory`, or empty for the default.
    pub memory: &'static str,
    /// The keys of the `[store]` table.
    pub store: &'static str,
}

impl Default for ClusterSpec {
    fn default() -> ClusterSpec {
        let io_backend = "auto";
        let memory = "";
        let store = "segment_mib = 4";
        ClusterSpec { nodes: 3, replicas: 3, stores: 1, shards: 2, replace_after_ms: None, io_backend, memory, store }
    }
}

/// The node processes of one test. Dropping the cluster kills them.
pub struct Cluster {
    pub spec: ClusterSpec,
    /// The seeds of the nodes that boot from now on.
    pub seeds: Vec<String>,
    processes: ringkv_testbed::Cluster,
}

impl Deref for Cluster {
    type Target = ringkv_testbed::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.processes
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.processes
    }
}

impl Cluster {
    /// Chooses the directories and addresses, but starts no node.
    pub fn plan(spec: ClusterSpec) -> Cluster {
        let kvnode = env!("CARGO_BIN_EXE_kvnode");
        let dir = tempfile::tempdir().unwrap();
        let mut processes = ringkv_testbed::Cluster::new(kvnode, dir, NODES_MAX).unwrap();
        processes.set_config(&format!("[gossip]\ninterval_ms = 100\nfanout = 2\n[store]\n{}", spec.store)).unwrap();
        processes.set_flag("--stores", spec.stores.to_string());
        processes.set_flag("--io-backend", spec.io_backend);
        processes.set_flag("--memory", spec.memory);
        // These tests cover the default, with which a store may spin before it sleeps.
        processes.set_flag("--spin-us", "");
        let seeds = (1..=spec.nodes).map(|node| processes.node(node).address.to_string()).collect();
        Cluster { spec, seeds, processes }
    }

    /// Starts the founding nodes and founds the cluster.
    pub fn start(spec: ClusterSpec) -> Cluster {
        let mut cluster = Cluster::plan(spec);
        (1..=spec.nodes).for_each(|node| cluster.boot(node));
        cluster.init();
        cluster
    }

    pub fn init_command(&self) -> Command {
        let ClusterSpec { nodes, replicas, shards, replace_after_ms, .. } = self.spec;
        let settings = SettingsChange { replace_after_ms, ..SettingsChange::default() };
        Command::Init(InitOptions {
            nodes: Some(nodes),
            replicas: Some(replicas),
            shards: Some(shards),
            settings,
            admin_token: None,
        })
    }

    /// Founds the cluster, and waits until every running node has opened its stores.
    pub fn init(&self) {
        self.admin(self.init_command()).unwrap();
        self.running().for_each(|node| self.wait_for_log(node.number, "all stores are open"));
    }

    pub fn address(&self, node: u32) -> SocketAddr {
        self.node(node).address
    }

    /// Sets the hard limit on open files of the nodes that boot from now on.
    pub fn limit_open_files(&mut self, files: u32) {
        self.wrapper = vec!["sh".into(), "-c".into(), format!("ulimit -n {files}; exec \"$0\" \"$@\"")];
    }

    pub fn boot(&mut self, node: u32) {
        self.boot_with(node, &[]);
    }

    /// Starts a node. The `flags` replace the usual ones.
    pub fn boot_with(&mut self, node: u32, flags: &[&str]) {
        self.processes.set_flag("--seeds", self.seeds.join(","));
        self.start_with(node, flags).unwrap();
    }

    pub fn moves(&self) -> PlanReport {
        match self.admin(Command::Plan(Vec::new())) {
            Ok(AdminReply::Plan(report)) => report,
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, node: u32, kind: Kind, body: &[u8]) -> Option<bytes::Bytes> {
        let mut conn = connect(self.address(node), StoreId::new(0, ANY_STORE), ClientId([9; 16])).ok()?;
        Some(conn.request(kind, body).ok()?.body)
    }

    /// Returns the status report of a store of the node, if it answers.
    pub fn status(&self, node: u32) -> Option<StoreStatus> {
        serde_json::from_str(&decode_status_reply(self.request(node, Kind::Status, &[])?).ok()?.1).ok()
    }

    /// Returns the newest map of the running nodes. Waits until one of them answers.
    pub fn map(&self) -> ClusterMap {
        let map_of = |node: &Node| decode_map_reply(self.request(node.number, Kind::Map, &[0; 8])?).ok()?.1;
        eventually(|| self.running().filter_map(map_of).max_by_key(|map| map.epoch).ok_or("no node has a map"))
    }

    /// Waits for a map that `done` accepts.
    pub fn wait_for_map(&self, done: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
        wait_for(|| self.map(), done)
    }

    /// Waits for a map that `done` accepts and that leaves nothing to move.
    pub fn settle(&self, done: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
        eventually(|| {
            let map = self.wait_for_map(|map| done(map) && map.shards.iter().all(|s| s.state == ShardState::Settled));
            let moves = self.moves();
            if moves.epoch == map.epoch && moves.pending.is_empty() { Ok(map) } else { Err(format!("{moves:?}")) }
        })
    }

    /// Connects the real client through the running nodes.
    pub fn client(&self) -> Client {
        let builder = ringkv::Client::builder().seeds(self.running().map(|node| node.address));
        builder.connect_timeout(TIMEOUT).call_timeout(TIMEOUT).connect_blocking().unwrap()
    }
}

/// Returns the reason for which a command was refused.
pub fn refusal(result: Result<AdminReply, AdminError>) -> String {
    match result {
        Err(AdminError::Refused(reason)) => reason,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

/// Writes keys that start with `prefix`, enough of them to reach every shard.
pub fn put_keys(client: &Client, prefix: &str) {
    for result in per_key(client.put_many((0..KEYS).map(|n| (format!("{prefix}{n}"), n.to_string()))).wait()) {
        result.unwrap();
    }
}

/// Checks that every key of [`put_keys`] has its value.
pub fn assert_keys(client: &Client, prefix: &str) {
    for n in 0..KEYS {
        assert_eq!(
            client.get(format!("{prefix}{n}")).wait().unwrap().as_deref(),
            Some(n.to_string().as_bytes()),
            "{n}"
        );
    }
}

/// Returns the number of replicas of data shards on the node with the ID `node`.
pub fn replicas_on(map: &ClusterMap, node: u32) -> usize {
    let data_shards = map.shards.iter().filter(|shard| shard.id != ringkv_wire::ids::ShardId::META);
    data_shards.flat_map(|shard| shard.stores()).filter(|store| store.node.0 == node).count()
}

/// Returns the ID and the name of each node.
pub fn names(map: &ClusterMap) -> Vec<(u32, &str)> {
    map.nodes.iter().map(|node| (node.id.0, node.name.as_str())).collect()
}
