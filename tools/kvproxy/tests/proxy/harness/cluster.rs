//! A 3-node ringkv cluster on loopback.

use crate::harness::{Process, Proxy, binary_path, free_ports, wait_until};
use rustix::process::Signal;
use std::process::{Command, Stdio};

/// Three `kvnode` processes and their data directory.
pub struct Cluster {
    nodes: Vec<Process>,
    members: Vec<String>,
    dir: tempfile::TempDir,
    id: String,
}

impl Cluster {
    pub fn start() -> Cluster {
        let port = free_ports(3);
        let members = (0..3).map(|at| format!("{}@127.0.0.1:{}", at + 1, port + at)).collect();
        let id = format!("{:032x}", rand::random_range(1..u128::MAX));
        let mut cluster = Cluster { nodes: Vec::new(), members, dir: tempfile::tempdir().unwrap(), id };
        cluster.nodes = (0..3).map(|at| cluster.launch(at)).collect();
        cluster
    }

    fn launch(&self, at: usize) -> Process {
        let listen = self.members[at].split_once('@').unwrap().1;
        let mut command = Command::new(binary_path("kvnode"));
        command.arg("--data-dir").arg(self.dir.path().join(at.to_string())).args(["--listen", listen]);
        command.args(["--node-id", &(at + 1).to_string(), "--stores", "1", "--cores", "1", "--cluster", &self.id]);
        command.args(["--pin", "none", "--spin-us", "0", "--io-backend", "epoll"]);
        for member in &self.members {
            command.args(["--member", member]);
        }
        Process::start(command.env_remove("RUST_LOG").stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Kills node `at` with SIGKILL.
    pub fn kill(&mut self, at: usize) {
        self.nodes[at].kill();
    }

    /// Sends `signal` to all nodes.
    pub fn signal(&self, signal: Signal) {
        self.nodes.iter().for_each(|node| node.signal(signal));
    }

    /// Restarts node `at`, which must have been killed.
    pub fn restart(&mut self, at: usize) {
        self.nodes[at] = self.launch(at);
    }

    /// Starts a proxy for this cluster, and waits until every shard accepts writes.
    pub fn proxy(&self, extra_args: &[&str]) -> Proxy {
        let seeds: Vec<&str> = self.members.iter().map(|member| member.split_once('@').unwrap().1).collect();
        let seeds = seeds.join(",");
        let proxy = Proxy::start(&[&["--seeds", &seeds], extra_args].concat());
        let mut client = proxy.connect();
        let pairs: String = (0..200).map(|key| format!(" warm:{key} x")).collect();
        wait_until("every shard has a leader", || client.request(&format!("MSET{pairs}")) == "+OK");
        proxy
    }
}
