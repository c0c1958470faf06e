//! A testbed cluster, and helpers that run `kvctl` on it.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ringkv::blocking::Client;
use ringkv_testbed::{TIMEOUT, eventually, files_under, fresh_program};
use serde_json::Value;

/// The number of nodes that a test can start.
const NODES_MAX: u16 = 9;

/// Returns the path of `kvctl` for a test of the demo, which starts the `kvnode` beside it.
pub fn kvctl_with_fresh_kvnode() -> PathBuf {
    fresh_program("kvnode", env!("CARGO_BIN_EXE_kvctl")).with_file_name("kvctl")
}

/// Nodes that are named `db1`, `db2` and so on. Dropping the cluster kills them.
pub struct Cluster {
    processes: ringkv_testbed::Cluster,
    /// The number of founding nodes, which are the seeds of all nodes and of kvctl.
    founders: u32,
    /// The credential file of kvctl and of the clients, in a secured cluster.
    pub credential: Option<PathBuf>,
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

/// The exit code and output of a `kvctl` run.
#[derive(Debug)]
pub struct Output {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Runs `command` to its end.
    pub fn of(command: &mut Command) -> Output {
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Output { code: output.status.code().unwrap(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Returns the lines of standard output that are JSON objects with the given `kind`.
    pub fn of_kind(&self, kind: &str) -> Vec<Value> {
        self.objects().into_iter().filter(|object| object["kind"] == kind).collect()
    }

    pub fn objects(&self) -> Vec<Value> {
        json_lines(&self.stdout)
    }

    /// Parses standard output. The result is null unless that is JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }
}

impl Cluster {
    /// Returns a cluster whose nodes are not running yet.
    pub fn new(founders: u32, stores: u16) -> Cluster {
        let kvnode = fresh_program("kvnode", env!("CARGO_BIN_EXE_kvctl"));
        let mut processes = ringkv_testbed::Cluster::new(kvnode, tempfile::tempdir().unwrap(), NODES_MAX).unwrap();
        // A new store fills two WAL segments with zeros, which with the default size takes most of its start.
        processes.set_config("[gossip]\ninterval_ms = 100\n[store]\nsegment_mib = 4\n").unwrap();
        processes.set_flag("--stores", stores.to_string());
        processes.set_flag("--io-backend", "epoll");
        processes.set_flag("--seeds", "");
        for number in 1..=NODES_MAX.into() {
            let node = processes.node_mut(number);
            node.name = format!("db{number}");
            node.data_dir.set_file_name(&node.name);
        }
        Cluster { processes, founders, credential: None }
    }

    /// Starts nodes with one store each, and founds a cluster with these flags. The default is 8 shards.
    pub fn founded(nodes: u32, flags: &str) -> Cluster {
        let mut cluster = Cluster::new(nodes, 1);
        (1..=nodes).for_each(|node| cluster.start(node));
        let shards = if flags.contains("--shards") { "" } else { "--shards 8" };
        cluster.ok(&format!("cluster init --nodes {nodes} {shards} {flags}"));
        cluster
    }

    /// Founds a cluster of three nodes that reach each other through relays. Clients do too if `relays_clients` is set.
    /// The relays run for as long as the returned runtime exists.
    pub fn relayed(relays_clients: bool) -> (Cluster, ringkv_testbed::Relays, tokio::runtime::Runtime) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut relays = ringkv_testbed::Relays::default();
        let mut cluster = Cluster::new(3, 1);
        runtime.block_on(async { cluster.route_through(&mut relays) }).unwrap();
        let addresses = [1, 2, 3].map(|node| cluster.node(node).relay.unwrap().to_string());
        for (node, relay) in (1..).zip(&addresses) {
            let for_clients = if relays_clients { relay.clone() } else { cluster.address(node) };
            cluster.start_with(node, &["--seeds", &addresses.join(","), "--advertise-client", &for_clients]);
        }
        cluster.ok("cluster init --nodes 3 --shards 8");
        (cluster, relays, runtime)
    }

    /// Starts a node without seeds, which founds a cluster by itself.
    pub fn single() -> Cluster {
        let mut cluster = Cluster::new(1, 1);
        cluster.start_with(1, &[]);
        cluster.wait("status", 0, |_| true);
        cluster
    }

    pub fn address(&self, node: u32) -> String {
        self.node(node).address.to_string()
    }

    pub fn seeds(&self) -> String {
        (1..=self.founders).map(|node| self.address(node)).collect::<Vec<_>>().join(",")
    }

    /// Returns the builder of a client that waits long enough for a slow machine.
    pub fn client_builder(&self) -> ringkv::Builder {
        let credential = self.credential.as_ref().map(|path| ringkv::Credential::from_file(path).unwrap());
        let builder = ringkv::Client::builder().seeds(self.seeds().split(',')).credential(credential);
        builder.connect_timeout(TIMEOUT).call_timeout(TIMEOUT)
    }

    pub fn client(&self) -> Client {
        self.client_builder().connect_blocking().unwrap()
    }

    /// Returns the path of `name` in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    /// Starts a node that joins, or waits for `cluster init`.
    pub fn start(&mut self, node: u32) {
        self.start_with(node, &["--seeds", &self.seeds()]);
    }

    pub fn start_with(&mut self, node: u32, flags: &[&str]) {
        self.start_under(&[], node, flags);
    }

    /// Starts a node through `env` and the words of `wrapper`, each of whose programs must execute the next in place.
    pub fn start_under(&mut self, wrapper: &[&str], node: u32, flags: &[&str]) {
        self.wrapper = wrapper.iter().map(ToString::to_string).collect();
        self.processes.start_with(node, flags).unwrap();
    }

    /// Returns the kvctl command with the words of `line` as its arguments.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env("RINGKV_SEEDS", self.seeds()).args(line.split_whitespace()).stdin(Stdio::null());
        command.env_remove("RINGKV_URL").env("XDG_CONFIG_HOME", self.dir()).env("XDG_STATE_HOME", self.dir());
        command.envs(self.credential.iter().map(|path| ("RINGKV_CREDENTIAL_FILE", path)));
        command
    }

    pub fn run(&self, line: &str) -> Output {
        Output::of(&mut self.command(line))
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
        eventually(|| {
            let output = self.run(&format!("{line} --json"));
            if output.code == code && is_done(&output.json()) {
                return Ok(output.json());
            }
            // Only the last error is displayed, so these commands run once.
            Err(std::fmt::from_fn(move |f| {
                write!(f, "{}{}\n{}", output.stderr, self.run(line).stdout, self.run("moves").stdout)
            }))
        })
    }

    /// Waits until the cluster is healthy, and the nodes have these numbers of replicas, in the order of their IDs.
    #[track_caller]
    pub fn wait_for_replicas(&self, replicas: &[u64]) {
        self.wait("node list", 0, |list| column(&list["nodes"], "replicas") == replicas);
        self.ok("moves --wait --timeout 60s");
        self.wait("status", 0, |_| true);
    }

    /// Returns the rows of `keyspace list` without the sizes and the rates, which follow with a delay.
    pub fn keyspaces(&self) -> Value {
        let mut rows = self.json("keyspace list")["keyspaces"].take();
        for row in rows.as_array_mut().unwrap() {
            row.as_object_mut().unwrap().retain(|field, _| !field.ends_with("_per_s") && !field.starts_with("size_"));
        }
        rows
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

/// Runs `test` while another thread repeats `step`. A panic of either fails the test.
pub fn beside(mut step: impl FnMut() + Send, test: impl FnOnce()) {
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let order = std::sync::atomic::Ordering::SeqCst;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(order) {
                step();
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(test));
        is_over.store(true, order);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

pub fn json_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{line}: {e}"))).collect()
}

/// Returns one field of each object in an array.
pub fn column(objects: &Value, field: &str) -> Vec<Value> {
    objects.as_array().into_iter().flatten().map(|object| object[field].clone()).collect()
}

/// Returns the total size of the tables under `dir`.
pub fn table_bytes(dir: &Path) -> u64 {
    let tables = files_under(dir).into_iter().filter(|(path, _)| path.extension().is_some_and(|it| it == "sst"));
    tables.map(|(_, metadata)| metadata.len()).sum()
}
