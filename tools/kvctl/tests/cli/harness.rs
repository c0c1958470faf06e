//! A cluster of `kvnode` processes on loopback, and helpers that run `kvctl` on it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

/// The time after which a test gives up waiting.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Nodes that are named `db1`, `db2` and so on. Dropping the cluster kills them.
pub struct Cluster {
    dir: tempfile::TempDir,
    /// A random loopback address, so that tests which run at the same time never share a port.
    host: String,
    /// The number of founding nodes, which are the seeds of all nodes and of kvctl.
    founders: u16,
    stores: u16,
    nodes: BTreeMap<u16, Child>,
    /// The credential file of kvctl and of the clients, in a secured cluster.
    pub credential: Option<PathBuf>,
    /// The I/O backend of the nodes that start next.
    pub io_backend: &'static str,
}

/// The exit code and output of a `kvctl` run.
#[derive(Debug)]
pub struct Output {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Parses standard output. The result is null unless that is JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }
}

impl Cluster {
    /// Returns a cluster whose nodes are not running yet.
    pub fn new(founders: u16, stores: u16) -> Cluster {
        let random = || format!("127.77.{}.{}", rand::random::<u8>(), rand::random_range(1..255));
        let is_free = |host: &String| TcpListener::bind((&**host, 7401)).and(UdpSocket::bind((&**host, 7401))).is_ok();
        let host = std::iter::repeat_with(random).take(100).find(is_free).expect("port 7401 is in use");
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("node.toml"), "[gossip]\ninterval_ms = 100\n").unwrap();
        Cluster { dir, host, founders, stores, nodes: BTreeMap::new(), credential: None, io_backend: "epoll" }
    }

    /// Starts nodes with one store each, and founds a cluster of 8 shards with these further flags.
    pub fn founded(nodes: u16, flags: &str) -> Cluster {
        let mut cluster = Cluster::new(nodes, 1);
        (1..=nodes).for_each(|node| cluster.start(node));
        cluster.ok(&format!("cluster init --nodes {nodes} --shards 8 {flags}"));
        cluster
    }

    pub fn address(&self, node: u16) -> String {
        format!("{}:{}", self.host, 7400 + node)
    }

    pub fn seeds(&self) -> String {
        (1..=self.founders).map(|node| self.address(node)).collect::<Vec<_>>().join(",")
    }

    /// Returns the builder of a client that waits long enough for a slow machine.
    pub fn client_builder(&self) -> ringkv::Builder {
        let credential = self.credential.as_ref().map(|path| ringkv::Credential::from_file(path).unwrap());
        let builder = ringkv::Client::builder().seeds(self.seeds().split(',')).credential(credential);
        builder.connect_timeout(PATIENCE).call_timeout(PATIENCE)
    }

    /// Returns the path of `name` in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub fn log(&self, node: u16) -> String {
        fs::read_to_string(self.data_dir(node).with_extension("log")).unwrap()
    }

    pub fn data_dir(&self, node: u16) -> PathBuf {
        self.dir.path().join(format!("db{node}"))
    }

    /// Starts a node that joins, or waits for `cluster init`.
    pub fn start(&mut self, node: u16) {
        self.start_with(node, &["--seeds", &self.seeds()]);
    }

    pub fn start_with(&mut self, node: u16, flags: &[&str]) {
        self.start_under(&[], node, flags);
    }

    /// Starts a node through `env` and the words of `wrapper`, each of whose programs must execute the next in place.
    pub fn start_under(&mut self, wrapper: &[&str], node: u16, flags: &[&str]) {
        let kvnode = Path::new(env!("CARGO_BIN_EXE_kvctl")).with_file_name("kvnode");
        let mut command = Command::new(if wrapper.is_empty() { &kvnode } else { Path::new("env") });
        command.args(wrapper).args((!wrapper.is_empty()).then_some(&kvnode));
        command.arg("--data-dir").arg(self.data_dir(node)).arg("--config").arg(self.dir.path().join("node.toml"));
        command.args(["--name", &format!("db{node}"), "--listen", &self.address(node), "--exit-on-stdin-close"]);
        command.args(["--stores", &self.stores.to_string(), "--cores", "1", "--pin", "none", "--spin-us", "0"]);
        let log = File::options().create(true).append(true).open(self.data_dir(node).with_extension("log")).unwrap();
        let child =
            command.args(["--io-backend", self.io_backend]).args(flags).stdin(Stdio::piped()).stderr(log).spawn();
        self.nodes.insert(node, child.expect("cannot start kvnode; run `cargo build -p kvnode` first"));
    }

    pub fn kill(&mut self, node: u16) {
        let mut child = self.nodes.remove(&node).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Shuts `node` down gracefully.
    pub fn stop(&mut self, node: u16) {
        self.nodes.get_mut(&node).unwrap().stdin = None;
        self.wait_for_exit(node);
    }

    /// Waits until the process of `node` has exited by itself.
    pub fn wait_for_exit(&mut self, node: u16) {
        let start = Instant::now();
        while self.nodes.get_mut(&node).unwrap().try_wait().unwrap().is_none() {
            assert!(start.elapsed() < PATIENCE, "db{node} is still running");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns the kvctl command with the words of `line` as its arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env("RINGKV_SEEDS", self.seeds()).args(line.split_whitespace()).stdin(Stdio::null());
        command.envs(self.credential.iter().map(|path| ("RINGKV_CREDENTIAL_FILE", path)));
        command
    }

    pub fn run(&self, line: &str) -> Output {
        let output = self.command(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Output { code: output.status.code().unwrap(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout
    }

    /// Runs a command that must succeed, with `--json`.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json"))).unwrap()
    }

    /// Runs a command that must exit with `code`, and write all of `words` to standard error.
    #[track_caller]
    pub fn fails(&self, line: &str, code: i32, words: &[&str]) {
        let output = self.run(line);
        assert!(output.code == code && words.iter().all(|word| output.stderr.contains(word)), "{line}: {output:?}");
    }

    /// Repeats a command with `--json` until it exits with `code` and `is_done` accepts its output.
    #[track_caller]
    pub fn wait(&self, line: &str, code: i32, is_done: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let output = self.run(&format!("{line} --json"));
            if output.code == code && is_done(&output.json()) {
                return output.json();
            }
            assert!(
                start.elapsed() < PATIENCE,
                "{}{}\n{}",
                output.stderr,
                self.run(line).stdout,
                self.run("moves").stdout
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits until the cluster is healthy, and the nodes have these numbers of replicas, in the order of their IDs.
    #[track_caller]
    pub fn wait_for_replicas(&self, replicas: &[u64]) {
        self.wait("node list", 0, |list| column(&list["nodes"], "replicas") == replicas);
        self.ok("moves --wait --timeout 60s");
        self.wait("status", 0, |_| true);
    }

    /// Writes enough keys to reach most shards.
    pub fn put_keys(&self) {
        (0..16).for_each(|key| drop(self.ok(&format!("put key{key} value{key}"))));
    }

    #[track_caller]
    pub fn check_keys(&self) {
        (0..16).for_each(|key| assert_eq!(self.ok(&format!("get key{key}")), format!("value{key}")));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (&node, child) in &mut self.nodes {
            let _already_exited = child.kill();
            let _reaped = child.wait();
            if std::thread::panicking() {
                let log = fs::read_to_string(self.dir.path().join(format!("db{node}.log"))).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("db{node}:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
            }
        }
    }
}

/// Returns one field of each object in an array.
pub fn column(objects: &Value, field: &str) -> Vec<Value> {
    objects.as_array().into_iter().flatten().map(|object| object[field].clone()).collect()
}

/// Returns the total size of the tables under `dir`.
pub fn table_bytes(dir: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => table_bytes(&entry.path()),
        Ok(metadata) if entry.path().extension().is_some_and(|extension| extension == "sst") => metadata.len(),
        _ => 0,
    };
    std::fs::read_dir(dir).unwrap().flatten().map(bytes).sum()
}

/// Repeats `is_done` until it returns true.
#[track_caller]
pub fn eventually(what: &str, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < PATIENCE, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
