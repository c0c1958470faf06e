//! Tests of `kvctl status` and `kvctl ring` on three `kvnode` processes. Build `kvnode` first.

#![expect(clippy::unwrap_used, reason = "test code: a panic fails the test")]

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Three nodes on loopback. Dropping the cluster kills them.
struct Cluster {
    dir: tempfile::TempDir,
    addresses: Vec<String>,
    nodes: [Option<Child>; 3],
}

impl Cluster {
    fn new() -> Cluster {
        // The ports are below the ephemeral range, and each node may use a block of two.
        let is_free = |first: &u16| (*first..first + 6).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
        let first = std::iter::repeat_with(|| rand::random_range(10_000..30_000)).find(is_free).unwrap();
        let addresses = (0..3).map(|at| format!("127.0.0.1:{}", first + 2 * at)).collect();
        Cluster { dir: tempfile::tempdir().unwrap(), addresses, nodes: [None, None, None] }
    }

    fn start(&mut self, node: usize, extra_args: &[&str]) {
        let kvnode = Path::new(env!("CARGO_BIN_EXE_kvctl")).with_file_name("kvnode");
        let mut command = Command::new(kvnode);
        command.arg("--data-dir").arg(self.dir.path().join(node.to_string()));
        command.args(["--node-id", &node.to_string(), "--listen", &self.addresses[node - 1]]);
        command.args(["--cluster", "00112233445566778899aabbccddeeff", "--exit-on-stdin-close"]);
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
