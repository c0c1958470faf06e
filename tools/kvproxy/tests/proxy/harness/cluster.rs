//! A 3-node ringkv cluster on loopback.

use crate::harness::{Process, Proxy, TIMEOUT, binary_path, free_ports, wait_until};
use ringkv_net::{Dialer, admin};
use ringkv_wire::msg::admin::{self as message, InitOptions};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Three `kvnode` processes and their data directory.
pub struct Cluster {
    nodes: Vec<Process>,
    pub seeds: Vec<String>,
    dir: tempfile::TempDir,
}

impl Cluster {
    pub fn start() -> Cluster {
        let port = free_ports(3);
        let seeds = (0..3).map(|at| format!("127.0.0.1:{}", port + at)).collect();
        let mut cluster = Cluster { nodes: Vec::new(), seeds, dir: tempfile::tempdir().unwrap() };
        cluster.nodes = (0..3).map(|at| cluster.launch(at)).collect();
        cluster.admin(message::Command::Init(InitOptions { nodes: Some(3), ..InitOptions::default() }));
        cluster
    }

    /// Sends `command` to the first node, and requires it to succeed.
    pub fn admin(&self, command: message::Command) {
        let (dialer, first) = (Dialer::new(TIMEOUT), [self.seeds[0].parse().unwrap()]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(admin::call(&dialer, &first, rand::random(), command, TIMEOUT)).unwrap();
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
        ringkv::blocking::Client::connect(builder).unwrap()
    }

    /// Like [`Cluster::proxy`], with a new keyspace, which keeps a test apart from the others on a shared cluster.
    pub fn proxy_for_new_keyspace(&self, name: &str, extra_args: &[&str]) -> Proxy {
        self.client().create_keyspace(name).unwrap();
        self.wait_for_keyspace(name);
        self.proxy(&[&["--keyspace", name], extra_args].concat())
    }

    /// Waits until all nodes know the keyspace. The proxy looks for it in the map of the first seed that answers.
    pub fn wait_for_keyspace(&self, name: &str) {
        let knows_keyspace = |seed: &String| {
            ringkv::blocking::Client::connect(ringkv::Client::builder().seeds([seed]).keyspace(name)).is_ok()
        };
        wait_until("all nodes know the keyspace", || self.seeds.iter().all(knows_keyspace));
    }

    fn launch(&self, at: usize) -> Process {
        let mut command = Command::new(binary_path("kvnode"));
        command.arg("--data-dir").arg(self.dir.path().join(at.to_string())).args(["--listen", &self.seeds[at]]);
        command.args(["--seeds", &self.seeds.join(","), "--stores", "1", "--cores", "1"]);
        command.args(["--pin", "none", "--spin-us", "0", "--io-backend", "epoll"]);
        Process::start(command.env_remove("RUST_LOG").stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Kills node `at` with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        self.nodes[at].kill();
    }

    /// Restarts node `at`, which must have been killed.
    pub fn restart(&mut self, at: usize) {
        self.nodes[at] = self.launch(at);
    }

    /// Starts a proxy for this cluster, and waits until every shard accepts writes.
    pub fn proxy(&self, extra_args: &[&str]) -> Proxy {
        let seeds = self.seeds.join(",");
        let threads: &[&str] = if extra_args.contains(&"--threads") { &[] } else { &["--threads", "2"] };
        let proxy = Proxy::start(&[&["--seeds", &seeds], threads, extra_args].concat());
        let mut client = proxy.connect();
        let pairs: String = (0..200).map(|key| format!(" warm:{key} x")).collect();
        wait_until("every shard has a leader", || client.request(&format!("MSET{pairs}")) == "+OK");
        proxy
    }
}
