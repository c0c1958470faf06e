//! Starts, pauses, kills and stops the demo's `kvnode` child processes.

use std::fs;
use std::io;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use super::relay::Relays;
use crate::ClusterArgs;

/// Candidate ports. They are below Linux's default ephemeral range, so outgoing connections do not take them.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of attempts to find a block of free ports.
const PORT_TRIES: usize = 200;
/// Time that the nodes have to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two checks for a node that has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The nodes' configuration file. With 5 times the default gossip rate, a death is known after about 2 s.
const NODE_CONFIG: &str = "[gossip]\ninterval_ms = 100\n";
const NODE_CONFIG_FILE: &str = "node.toml";

/// Settings of the demo cluster.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// Number of nodes at the start.
    pub nodes: u16,
    /// The names of the first nodes. The others are named after their ports.
    pub names: &'static [&'static str],
    /// `auto`, `glommio` or `epoll`.
    pub io_backend: String,
    /// Directory for the data and logs of all nodes.
    pub dir: PathBuf,
    /// Whether the nodes keep running after the demo exits.
    pub keep: bool,
    /// Whether each node has a process group of its own, so that Ctrl-C does not reach it.
    pub ignores_terminal: bool,
}

/// A cluster of `kvnode` processes on loopback.
///
/// The nodes stop when this value is dropped, unless [`Cluster::detach`] was called. Without `keep`, they also stop if
/// the demo is killed, because their standard input closes.
pub struct Cluster {
    config: ClusterConfig,
    kvnode_path: PathBuf,
    nodes: Vec<Node>,
}

/// A node process. Its port identifies it here, because the cluster assigns the node IDs.
pub struct Node {
    pub port: u16,
    pub name: String,
    /// The relay through which the other nodes reach this one, if there is one.
    pub relay: Option<SocketAddr>,
    child: Option<Child>,
}

impl Node {
    fn new(port: u16, name: Option<&str>) -> Node {
        Node { port, name: name.map_or_else(|| format!("node-{port}"), str::to_owned), relay: None, child: None }
    }

    /// Returns the address at which clients reach the node.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    /// Returns the PID, unless the node is stopped.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns whether SIGSTOP has paused the node. The kernel is asked, because anyone may have sent the signal.
    pub fn is_paused(&self) -> bool {
        let stat = self.pid().and_then(|pid| fs::read_to_string(format!("/proc/{pid}/stat")).ok());
        stat.is_some_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('T')))
    }

    /// Sends `signal` to the node, unless it is stopped.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            let _already_exited = kill_process(Pid::from_child(child), signal);
        }
    }
}

impl Cluster {
    /// Starts the nodes, each with one store, on consecutive ports. They wait for the command that founds the cluster.
    /// With `relays`, all traffic between these nodes passes through them.
    pub fn start(config: ClusterConfig, relays: Option<&mut Relays>) -> anyhow::Result<Cluster> {
        let kvnode_path = kvnode_path()?;
        let file = config.dir.join(NODE_CONFIG_FILE);
        let written = super::private_file().open(&file).and_then(|mut file| file.write_all(NODE_CONFIG.as_bytes()));
        written.with_context(|| format!("cannot write {}", file.display()))?;
        let first = free_ports(config.nodes)?;
        let ports = first..first + config.nodes;
        let mut names = config.names.iter().copied();
        let mut nodes: Vec<_> = ports.clone().map(|port| Node::new(port, names.next())).collect();
        if let Some(relays) = relays {
            let addresses: Vec<_> = nodes.iter().map(Node::address).collect();
            let started = relays.add_in_order(&addresses).context("cannot start a relay")?;
            nodes.iter_mut().zip(started).for_each(|(node, relay)| node.relay = Some(relay));
        }
        let mut cluster = Cluster { kvnode_path, nodes, config };
        for port in ports {
            cluster.launch(port)?;
        }
        Ok(cluster)
    }

    /// Starts the node of `port`, which must not be running.
    pub fn launch(&mut self, port: u16) -> anyhow::Result<()> {
        let seeds: Vec<String> =
            self.nodes.iter().map(|node| node.relay.unwrap_or(node.address()).to_string()).collect();
        let log = self.log_path(port);
        let log = super::private_file().open(&log).with_context(|| log.display().to_string())?;
        let mut command = Command::new(&self.kvnode_path);
        command.arg("--config").arg(self.config.dir.join(NODE_CONFIG_FILE)).arg("--data-dir").arg(self.data_dir(port));
        let node = self.node(port)?;
        command.args(["--listen", &node.address().to_string(), "--seeds", &seeds.join(",")]);
        if let Some(relay) = node.relay {
            command.args(["--advertise", &relay.to_string(), "--advertise-client", &node.address().to_string()]);
        }
        command.args(["--name", &node.name, "--stores", "1", "--cores", "1"]);
        command.args(["--pin", "none", "--spin-us", "0", "--io-backend", &self.config.io_backend]);
        command.stdout(log.try_clone()?).stderr(log);
        if self.config.ignores_terminal {
            command.process_group(0);
        }
        if self.config.keep {
            command.stdin(Stdio::null());
        } else {
            command.arg("--exit-on-stdin-close").stdin(Stdio::piped());
            // A paused node must run again to notice that its standard input has closed.
            // SAFETY: The closure makes one system call, which is safe between `fork` and `exec`.
            unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::CONT))?)) };
        }
        let child = command.spawn().with_context(|| format!("cannot start {}", self.kvnode_path.display()))?;
        self.node(port)?.child = Some(child);
        Ok(())
    }

    /// Starts one more node with an empty directory, and returns its address.
    pub fn add(&mut self, name: Option<&str>, relays: Option<&mut Relays>) -> anyhow::Result<SocketAddr> {
        let mut port = free_ports(1)?;
        // The port of a stopped node looks free.
        while self.node(port).is_ok() {
            port = free_ports(1)?;
        }
        let mut node = Node::new(port, name);
        node.relay = relays.map(|relays| relays.add(node.address())).transpose().context("cannot start a relay")?;
        self.nodes.push(node);
        self.launch(port)?;
        Ok(self.node(port)?.address())
    }

    /// Kills a node with SIGKILL unless it is stopped, and deletes its data directory.
    pub fn destroy(&mut self, port: u16) -> anyhow::Result<()> {
        if self.node(port)?.child.is_some() {
            self.kill(port)?;
        }
        self.nodes.retain(|node| node.port != port);
        let dir = self.data_dir(port);
        fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))
    }

    fn node(&mut self, port: u16) -> anyhow::Result<&mut Node> {
        self.nodes.iter_mut().find(|node| node.port == port).with_context(|| format!("no node has port {port}"))
    }

    /// Returns the nodes, oldest first.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the nodes' listen addresses.
    pub fn seeds(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(Node::address).collect()
    }

    /// Returns the arguments with which kvctl's other commands reach this cluster.
    pub fn args(&self) -> ClusterArgs {
        let seeds = self.seeds().iter().map(ToString::to_string).collect();
        // The demo's cluster is unsecured, whatever credential the environment has.
        ClusterArgs { seeds, timeout_ms: None, json: false, credential_file: None, credential: None.into() }
    }

    /// Returns the PIDs of the running nodes.
    pub fn pids(&self) -> Vec<String> {
        self.nodes.iter().filter_map(Node::pid).map(|pid| pid.to_string()).collect()
    }

    /// Returns the data directory of the node of `port`.
    pub fn data_dir(&self, port: u16) -> PathBuf {
        self.config.dir.join(format!("node-{port}"))
    }

    /// Returns the log file of the node of `port`.
    pub fn log_path(&self, port: u16) -> PathBuf {
        self.data_dir(port).with_extension("log")
    }

    /// Returns the directory that holds the data and logs.
    pub fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Kills a node with SIGKILL and reaps it. Returns the time just after the signal was sent.
    pub fn kill(&mut self, port: u16) -> anyhow::Result<Instant> {
        let mut child = self.node(port)?.child.take().with_context(|| format!("node-{port} is not running"))?;
        child.kill().with_context(|| format!("cannot kill node-{port}"))?;
        let killed = Instant::now();
        child.wait()?;
        Ok(killed)
    }

    /// Reaps a node that has exited, although the demo has not stopped it. Returns its port and its exit status.
    pub fn reap(&mut self) -> Option<(u16, ExitStatus)> {
        self.nodes.iter_mut().find_map(|node| {
            let status = node.child.as_mut()?.try_wait().ok()??;
            node.child = None;
            Some((node.port, status))
        })
    }

    /// Returns an error, with the last lines of the node's log, if a node has exited unexpectedly.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        let Some((port, status)) = self.reap() else { return Ok(()) };
        let lines = tail(&self.log_path(port));
        bail!("{} exited unexpectedly ({status}); last log lines:\n{lines}", self.node(port)?.name)
    }

    /// Waits until [`Cluster::check_alive`] fails, and returns its error.
    pub async fn wait_for_exit(&mut self) -> anyhow::Error {
        loop {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            if let Err(error) = self.check_alive() {
                return error;
            }
        }
    }

    /// Returns the last lines of every node's log.
    pub fn log_tails(&self) -> String {
        let lines = |node: &Node| format!("Last log lines of {}:\n{}", node.name, tail(&self.log_path(node.port)));
        self.nodes.iter().map(lines).collect::<Vec<_>>().join("\n")
    }

    /// Returns the I/O backend that the first node selected, parsed from its startup log line.
    pub fn io_backend(&self) -> String {
        let log = self.nodes.first().map(|node| fs::read_to_string(self.log_path(node.port)).unwrap_or_default());
        let log = log.unwrap_or_default();
        let word = log.split("; I/O backend ").nth(1).and_then(|rest| rest.split([' ', '\n', ';']).next());
        word.unwrap_or("unknown").to_owned()
    }

    /// Sends SIGTERM to every node, and kills those that do not exit in time. Returns the ports of the nodes that
    /// did not exit cleanly.
    pub fn stop(&mut self) -> Vec<u16> {
        let mut unclean = Vec::new();
        for node in &self.nodes {
            node.signal(Signal::TERM);
            node.signal(Signal::CONT);
        }
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        for node in &mut self.nodes {
            let Some(mut child) = node.child.take() else { continue };
            if !exits_cleanly(&mut child, deadline) {
                unclean.push(node.port);
            }
        }
        unclean
    }

    /// Releases the nodes without stopping them.
    pub fn detach(mut self) {
        for node in &mut self.nodes {
            node.child = None;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.stop();
    }
}

fn exits_cleanly(child: &mut Child, deadline: Instant) -> bool {
    while Instant::now() < deadline {
        match child.try_wait() {
            Ok(Some(status)) => return status.success(),
            Ok(None) => std::thread::sleep(Duration::from_millis(10)),
            Err(_) => break,
        }
    }
    let _already_exited = child.kill();
    let _reaped = child.wait();
    false
}

/// Returns the path of `kvnode`, which must be in the same directory as this executable.
fn kvnode_path() -> anyhow::Result<PathBuf> {
    let exe = std::env::current_exe().context("cannot find the path of the kvctl executable")?;
    let program = exe.with_file_name("kvnode");
    if !program.is_file() {
        bail!("{} not found; build it with `cargo build --release -p kvnode`", program.display());
    }
    Ok(program)
}

/// Returns the first of `count` consecutive ports that are currently free.
fn free_ports(count: u16) -> anyhow::Result<u16> {
    for _ in 0..PORT_TRIES {
        let first = rand::rng().random_range(PORTS.start..PORTS.end - count);
        let bind = |port| TcpListener::bind(("127.0.0.1", port)).and(UdpSocket::bind(("127.0.0.1", port)));
        if (first..first + count).map(bind).collect::<io::Result<Vec<_>>>().is_ok() {
            return Ok(first);
        }
    }
    bail!("cannot find {count} consecutive free ports between {} and {}", PORTS.start, PORTS.end)
}

fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines.get(lines.len().saturating_sub(8)..).unwrap_or_default().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_can_be_bound() {
        let first = free_ports(6).unwrap();
        let taken: Vec<_> = (first..first + 6).map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap()).collect();
        assert_eq!(taken.len(), 6);
        assert!(PORTS.contains(&first));
    }

    #[test]
    fn tail_returns_the_last_8_lines() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        fs::write(&log, (0..100).map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        assert_eq!(tail(&log).lines().count(), 8);
        assert!(tail(&log).ends_with("99"));
        assert_eq!(tail(&dir.path().join("none")), "");
    }
}
