//! A 3-node ringkv cluster inside the test process.

use crate::harness::Proxy;
use ringkv::internal::ClientExt;
use ringkv_testbed::{TIMEOUT, admin_call, wait_until};
use ringkv_testing::TestCluster;
use ringkv_wire::msg::admin::{Command, InitOptions};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

pub struct Cluster {
    pub nodes: TestCluster,
    pub seeds: Vec<String>,
}

impl Cluster {
    pub fn start() -> Cluster {
        let nodes = TestCluster::start(3).unwrap();
        Cluster { seeds: nodes.seeds(), nodes }
    }

    /// Sends `command` to the first node, and requires it to succeed.
    pub fn admin(&self, command: Command) {
        admin_call(&[self.seeds[0].parse().unwrap()], rand::random(), command).unwrap();
    }

    /// Returns a cluster that overlapping tests share. It stops when the last of them ends.
    pub fn shared() -> Arc<Cluster> {
        static SHARED: Mutex<Weak<Cluster>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let cluster = shared.upgrade().unwrap_or_else(|| Arc::new(Cluster::start()));
        *shared = Arc::downgrade(&cluster);
        cluster
    }

    pub fn client(&self) -> ringkv::blocking::Client {
        let builder = ringkv::Client::builder().seeds(&self.seeds).connect_timeout(TIMEOUT).call_timeout(TIMEOUT);
        builder.connect_blocking().unwrap()
    }

    /// Returns the index of the log entry that has last written `key` in `keyspace`.
    pub fn last_entry(&self, keyspace: &str, key: &str) -> u64 {
        self.client().keyspace(keyspace).wait().unwrap().get(key).wait().unwrap().unwrap().version >> 10
    }

    /// Like [`Cluster::proxy`], with a new keyspace, which keeps a test apart from the others on a shared cluster.
    pub fn proxy_for_new_keyspace(&self, name: &str, extra_args: &[&str]) -> Proxy {
        self.nodes.create_keyspace(name).unwrap();
        self.proxy(&[&["--keyspace", name], extra_args].concat())
    }

    /// Waits until all nodes know the keyspace. The proxy looks for it in the map of the first seed that answers.
    pub fn wait_for_keyspace(&self, name: &str) {
        let knows_keyspace =
            |seed: &String| ringkv::Client::builder().seeds([seed]).keyspace(name).connect_blocking().is_ok();
        wait_until("all nodes know the keyspace", || self.seeds.iter().all(knows_keyspace));
    }

    pub fn proxy(&self, extra_args: &[&str]) -> Proxy {
        Proxy::for_cluster(&self.seeds, extra_args)
    }
}

/// Three `kvnode` processes with one replica of each shard, so that a test can stop some shards and keep the others.
pub struct Unreplicated {
    pub nodes: ringkv_testbed::Cluster,
    pub seeds: [String; 1],
    map: Arc<ClusterMap>,
}

impl Unreplicated {
    pub fn start() -> Unreplicated {
        let kvnode = ringkv_testbed::fresh_program("kvnode", env!("CARGO_BIN_EXE_kvproxy"));
        let mut nodes = ringkv_testbed::Cluster::new(kvnode, tempfile::tempdir().unwrap(), 3).unwrap();
        nodes.start_all().unwrap();
        nodes.found(InitOptions { nodes: Some(3), replicas: Some(1), shards: Some(8), ..Default::default() }).unwrap();
        let seeds = [nodes.node(1).address.to_string()];
        let client = ringkv::Client::builder().seeds(&seeds).connect_timeout(TIMEOUT).connect_blocking().unwrap();
        Unreplicated { map: client.map().wait().unwrap(), nodes, seeds }
    }

    /// Returns whether the node with this `number` has `key`.
    pub fn is_on(&self, number: u32, key: &str) -> bool {
        let shard = self.map.shard_of(self.map.keyspace("default").unwrap().id, key.as_bytes()).unwrap();
        let owner = self.map.nodes.iter().find(|node| shard.stores().any(|store| store.node == node.id)).unwrap();
        owner.address.to_string() == self.nodes.node(number).address.to_string()
    }

    /// Returns a key that starts with `prefix`, and that the node with this `number` has.
    pub fn key_on(&self, number: u32, prefix: &str) -> String {
        (0..).map(|at| format!("{prefix}{at}")).find(|key| self.is_on(number, key)).unwrap()
    }
}
