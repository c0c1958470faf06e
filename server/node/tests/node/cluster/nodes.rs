//! Test harness: a cluster of `kvnode` processes on loopback.
//!
//! The process with the number `n` has the name `n{n}`. For the founding nodes, the number is also the node ID.

use super::raw::RawConn;
use ringkv::blocking::Client;
use ringkv_net::Dialer;
use ringkv_net::admin::{self, AdminError};
use ringkv_wire::address::Address;
use ringkv_wire::frame::Kind;
use ringkv_wire::hello::ANY_STORE;
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::msg::admin::{AdminReply, Command, InitOptions, PlanReport, SettingsChange};
use ringkv_wire::msg::node::{decode_map_reply, decode_status_reply};
use ringkv_wire::ring::topology::{ClusterMap, ShardState};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// Upper bound for any wait in these tests, long enough for a slow machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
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
        let (io_backend, memory, store) = ("auto", "", "segment_mib = 4");
        ClusterSpec { nodes: 3, replicas: 3, stores: 1, shards: 2, replace_after_ms: None, io_backend, memory, store }
    }
}

/// The node processes of one test. Dropping the cluster kills them.
pub struct Cluster {
    pub spec: ClusterSpec,
    /// The seeds of the nodes that boot from now on.
    pub seeds: Vec<String>,
    /// The hard limit on open files of the nodes that boot from now on.
    pub open_files: Option<u32>,
    dir: tempfile::TempDir,
    /// The middle bytes of this cluster's loopback addresses. They are random, so tests do not compete for ports.
    subnet: [u8; 2],
    moved: BTreeMap<u32, SocketAddr>,
    children: BTreeMap<u32, Child>,
}

impl Cluster {
    /// Chooses the directories and addresses, but starts no node.
    pub fn plan(spec: ClusterSpec) -> Cluster {
        let (dir, subnet) = (tempfile::tempdir().unwrap(), [rand::random_range(64..255), rand::random()]);
        let config = format!("[gossip]\ninterval_ms = 100\nfanout = 2\n[store]\n{}", spec.store);
        std::fs::write(dir.path().join("node.toml"), config).unwrap();
        let (moved, children) = Default::default();
        let mut cluster = Cluster { spec, seeds: Vec::new(), open_files: None, dir, subnet, moved, children };
        cluster.seeds = (1..=spec.nodes).map(|node| cluster.address(node).to_string()).collect();
        cluster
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
        self.children.keys().for_each(|&node| self.wait_for_log(node, "all stores are open"));
    }

    pub fn address(&self, node: u32) -> SocketAddr {
        let usual = ([127, self.subnet[0], self.subnet[1], node as u8], 21_400).into();
        self.moved.get(&node).copied().unwrap_or(usual)
    }

    /// Gives the node a new address, which takes effect at its next boot.
    pub fn set_address(&mut self, node: u32, address: SocketAddr) {
        self.moved.insert(node, address);
    }

    pub fn data_dir(&self, node: u32) -> PathBuf {
        self.dir.path().join(format!("n{node}"))
    }

    pub fn boot(&mut self, node: u32) {
        self.boot_with(node, &[]);
    }

    /// Starts a node. The `flags` replace the usual ones.
    pub fn boot_with(&mut self, node: u32, flags: &[&str]) {
        let path = |name: &str| self.dir.path().join(name).display().to_string();
        let usual = [
            ["--config", &path("node.toml")],
            ["--data-dir", &path(&format!("n{node}"))],
            ["--listen", &self.address(node).to_string()],
            ["--seeds", &self.seeds.join(",")],
            ["--name", &format!("n{node}")],
            ["--stores", &self.spec.stores.to_string()],
            ["--io-backend", self.spec.io_backend],
            ["--memory", self.spec.memory],
            ["--cores", "1"],
            ["--pin", "none"],
        ]
        .map(|pair| pair.map(str::to_owned));
        let usual = usual.iter().filter(|[flag, value]| !value.is_empty() && !flags.contains(&flag.as_str()));
        let log = std::fs::File::options().create(true).append(true).open(path(&format!("n{node}.log"))).unwrap();
        let ulimit = self.open_files.map_or(String::new(), |files| format!("ulimit -n {files};"));
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &format!("{ulimit} exec \"$0\" \"$@\""), env!("CARGO_BIN_EXE_kvnode")]);
        command.arg("--exit-on-stdin-close").args(usual.flatten()).args(flags);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        assert!(self.children.insert(node, child).is_none(), "node {node} is already running");
    }

    fn signal(&self, node: u32, signal: Signal) {
        kill_process(Pid::from_child(&self.children[&node]), signal).unwrap();
    }

    pub fn pause(&self, node: u32) {
        self.signal(node, Signal::STOP);
    }

    pub fn resume(&self, node: u32) {
        self.signal(node, Signal::CONT);
    }

    pub fn kill(&mut self, node: u32) {
        self.signal(node, Signal::KILL);
        self.wait_for_exit(node);
    }

    /// Sends SIGTERM, and returns the node's exit code.
    pub fn terminate(&mut self, node: u32) -> Option<i32> {
        self.signal(node, Signal::TERM);
        self.wait_for_exit(node)
    }

    /// Returns the exit code, or `None` if a signal ended the node.
    pub fn wait_for_exit(&mut self, node: u32) -> Option<i32> {
        let child = self.children.get_mut(&node).unwrap();
        let status = eventually(|| child.try_wait().unwrap().ok_or(format!("node {node} is running")));
        self.children.remove(&node);
        status.code()
    }

    pub fn alive(&mut self, node: u32) -> bool {
        self.children.get_mut(&node).is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// Returns the log of all boots of the node.
    pub fn log(&self, node: u32) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("n{node}.log"))).unwrap_or_default()
    }

    pub fn wait_for_log(&self, node: u32, text: &str) {
        eventually(|| self.log(node).contains(text).then_some(()).ok_or(format!("node {node} has not logged {text}")));
    }

    fn running(&self) -> Vec<Address> {
        self.children.keys().map(|&node| self.address(node).into()).collect()
    }

    /// Sends a command through any running node.
    pub fn admin(&self, command: Command) -> Result<AdminReply, AdminError> {
        call(&self.running(), rand::random(), command)
    }

    pub fn moves(&self) -> PlanReport {
        match self.admin(Command::Plan(Vec::new())) {
            Ok(AdminReply::Plan(report)) => report,
            other => panic!("{other:?}"),
        }
    }

    fn request(&self, node: u32, kind: Kind, body: &[u8]) -> Option<bytes::Bytes> {
        let mut conn = RawConn::connect(self.address(node), StoreId::new(0, ANY_STORE), ClientId([9; 16])).ok()?;
        Some(conn.request(kind, body).ok()?.body)
    }

    /// Returns the status report of a store of the node, if it answers.
    pub fn status(&self, node: u32) -> Option<serde_json::Value> {
        serde_json::from_str(&decode_status_reply(self.request(node, Kind::Status, &[])?).ok()?.1).ok()
    }

    /// Returns the newest map of the running nodes. Waits until one of them answers.
    pub fn map(&self) -> ClusterMap {
        let map_of = |&node: &u32| decode_map_reply(self.request(node, Kind::Map, &[0; 8])?).ok()?.1;
        eventually(|| self.children.keys().filter_map(map_of).max_by_key(|map| map.epoch).ok_or("no node has a map"))
    }

    /// Waits for a map that `done` accepts.
    pub fn wait_for_map(&self, done: impl Fn(&ClusterMap) -> bool) -> ClusterMap {
        eventually(|| {
            let map = self.map();
            if done(&map) { Ok(map) } else { Err(format!("the map is {map:?}")) }
        })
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
        let builder = ringkv::Client::builder().seeds(self.running().iter().map(Address::to_string));
        Client::connect(builder.connect_timeout(TEST_TIMEOUT).call_timeout(TEST_TIMEOUT)).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            let logs = (1..10).map(|node| (node, self.log(node))).filter(|(_, log)| !log.is_empty());
            logs.for_each(|(node, log)| eprintln!("--- log of node {node}:\n{log}"));
        }
    }
}

/// Sends a command with the request ID `id` through `seeds`, and retries until it has a definite reply.
pub fn call(seeds: &[Address], id: u64, command: Command) -> Result<AdminReply, AdminError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(admin::call(&Dialer::new(Duration::from_secs(2)), seeds, id, command, TEST_TIMEOUT))
}

/// Returns the reason for which a command was refused.
pub fn refusal(result: Result<AdminReply, AdminError>) -> String {
    match result {
        Err(AdminError::Refused(reason)) => reason,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

/// Repeats `attempt` until it succeeds. Panics with its last error after [`TEST_TIMEOUT`].
#[track_caller]
pub fn eventually<T, E: std::fmt::Display>(mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let (start, mut pause) = (Instant::now(), Duration::from_millis(5));
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(state) => assert!(start.elapsed() < TEST_TIMEOUT, "timed out: {state}"),
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}

/// Writes keys that start with `prefix`, enough of them to reach every shard.
pub fn put_keys(client: &Client, prefix: &str) {
    for result in client.put_many((0..KEYS).map(|n| (format!("{prefix}{n}"), n.to_string()))) {
        result.unwrap();
    }
}

/// Checks that every key of [`put_keys`] has its value.
pub fn assert_keys(client: &Client, prefix: &str) {
    for n in 0..KEYS {
        assert_eq!(client.get(format!("{prefix}{n}")).unwrap().as_deref(), Some(n.to_string().as_bytes()), "{n}");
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
