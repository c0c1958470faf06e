//! Tests of `kvctl status`, `ring` and `node list` on three `kvnode` processes. Build `kvnode` first.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Three nodes on loopback. Dropping the cluster kills them.
struct Cluster {
    dir: tempfile::TempDir,
    /// Random, so that a node drops the gossip of another test's cluster that used its port before.
    id: String,
    addresses: Vec<String>,
    nodes: [Option<Child>; 3],
}

impl Cluster {
    fn new() -> Cluster {
        // The ports are below the ephemeral range, and each node may use a block of two.
        let binds = |port| TcpListener::bind(("127.0.0.1", port)).and(UdpSocket::bind(("127.0.0.1", port))).is_ok();
        let is_free = |first: &u16| (*first..first + 6).all(binds);
        let first = std::iter::repeat_with(|| rand::random_range(10_000..30_000)).find(is_free).unwrap();
        let addresses = (0..3).map(|at| format!("127.0.0.1:{}", first + 2 * at)).collect();
        let id = format!("{:032x}", rand::random_range(1..u128::MAX));
        Cluster { dir: tempfile::tempdir().unwrap(), id, addresses, nodes: [None, None, None] }
    }

    fn start(&mut self, node: usize, extra_args: &[&str]) {
        let kvnode = Path::new(env!("CARGO_BIN_EXE_kvctl")).with_file_name("kvnode");
        let mut command = Command::new(kvnode);
        command.arg("--data-dir").arg(self.dir.path().join(node.to_string()));
        command.args(["--node-id", &node.to_string(), "--listen", &self.addresses[node - 1]]);
        command.args(["--cluster", &self.id, "--exit-on-stdin-close"]);
        command.args(["--pin", "none", "--io-backend", "epoll"]).args(extra_args);
        for (address, id) in self.addresses.iter().zip(1..) {
            command.args(["--member", &format!("{id}@{address}")]);
        }
        let child = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn();
        self.nodes[node - 1] = Some(child.expect("cannot start kvnode; run `cargo build -p kvnode` first"));
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut child) = self.nodes[node - 1].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Runs kvctl with node 1 as its seed, and returns its exit code and standard output.
    fn kvctl(&self, args: &[&str]) -> (i32, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env("RINGKV_SEEDS", &self.addresses[0]).args(args).args(["--timeout-ms", "1000"]);
        let output = command.output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    }

    /// Waits until `node list` has the exit code `code` and shows the nodes in `states`. Returns the nodes' JSON.
    fn wait_for_nodes(&self, code: i32, states: [&str; 3]) -> Value {
        let start = Instant::now();
        loop {
            let (got, text) = self.kvctl(&["node", "list", "--json"]);
            let nodes = serde_json::from_str::<Value>(&text).unwrap_or_default()["nodes"].clone();
            if got == code && (0..3).all(|at| nodes[at]["state"] == states[at]) {
                return nodes;
            }
            assert!(start.elapsed() < Duration::from_secs(60), "not {states:?}: exit code {got}: {text}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until all 16 shards are in `state` for exactly these `causes`. Returns the exit code and the JSON.
    fn wait_for(&self, state: &str, causes: &[&str]) -> (i32, Value) {
        let start = Instant::now();
        loop {
            let (code, text) = self.kvctl(&["status", "--json"]);
            let status: Value = serde_json::from_str(&text).unwrap_or_default();
            let found = status["problems"].as_array().into_iter().flatten().map(|problem| &problem["cause"]);
            if status["summary"][state] == 16 && found.eq(causes) {
                return (code, status);
            }
            assert!(start.elapsed() < Duration::from_secs(60), "not {state}: {:#}", status["problems"]);
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (1..=3).for_each(|node| self.kill(node));
    }
}

#[test]
fn status_fails_if_every_store_answers_but_no_shard_has_a_leader() {
    let mut cluster = Cluster::new();
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    // Its peers reject node 3, so no store is ever admitted.
    cluster.start(3, &["--replicas", "4"]);
    let (code, status) = cluster.wait_for("unavailable", &["other_settings", "not_admitted", "no_quorum"]);
    assert_eq!((code, &status["health"], &status["problems"][0]["stores"]), (3, &json!("failing"), &json!(["n3/0"])));
    let (code, text) = cluster.kvctl(&["status"]);
    assert!(code == 3 && text.starts_with("FAILING") && text.contains("s1.15") && text.contains("remedy"), "{text}");
}

#[test]
fn status_and_ring_follow_the_loss_and_return_of_nodes() {
    let mut cluster = Cluster::new();
    (1..=3).for_each(|node| cluster.start(node, &[]));
    assert_eq!(cluster.wait_for("available", &[]).0, 0);
    cluster.kill(3);
    let (code, status) = cluster.wait_for("under_replicated", &["no_answer"]);
    assert_eq!((code, &status["problems"][0]["stores"]), (1, &json!(["n3/0"])));

    let (code, text) = cluster.kvctl(&["ring", "--json"]);
    let dead = &serde_json::from_str::<Value>(&text).unwrap()["pools"][0]["nodes"][2];
    assert_eq!((code, &dead["replicas"], &dead["leaders"]), (0, &json!(16), &json!(0)), "{text}");

    cluster.kill(2);
    assert_eq!(cluster.wait_for("unavailable", &["no_answer", "no_quorum"]).0, 3);
    (2..=3).for_each(|node| cluster.start(node, &[]));
    assert_eq!(cluster.wait_for("available", &[]).0, 0);
}

#[test]
fn node_list_follows_the_loss_and_return_of_a_node() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.kvctl(&["node", "list"]).0, 2);
    let config = cluster.dir.path().join("node.toml");
    std::fs::write(&config, "[gossip]\ninterval_ms = 100\n").unwrap();
    let args = ["--config", config.to_str().unwrap()];
    (1..=3).for_each(|node| cluster.start(node, &args));
    let last = &cluster.wait_for_nodes(0, ["alive"; 3])[2];
    assert_eq!((&last["replicas"], &last["boot"], &last["views"]), (&json!(16), &json!(1), &json!({"alive": 2})));

    cluster.kill(3);
    let last = &cluster.wait_for_nodes(1, ["alive", "alive", "down"])[2];
    assert!(last["answers"] == false && last["phi"].is_number(), "{last}");
    let (code, text) = cluster.kvctl(&["node", "list", "--counters"]);
    assert!(code == 1 && text.contains("n3 does not answer") && text.contains("dropped_corrupt"), "{text}");

    cluster.start(3, &args);
    assert_eq!(cluster.wait_for_nodes(0, ["alive"; 3])[2]["boot"], 2);
}
