//! A cluster of `kvnode` child processes on loopback.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use ringkv_net::Dialer;
use ringkv_net::admin::{self, AdminError};
use ringkv_wire::address::Address;
use ringkv_wire::msg::admin::{self as message, AdminReply, InitOptions};

use crate::process::{ERROR_LINES, read_log, tail};
use crate::{Port, Process, Relays, Signal, SpawnOptions, TIMEOUT, block_on, wait_until};

/// Time that the nodes have to exit in [`Cluster::stop_all`].
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which an admin command tries the next node. A paused node accepts connections, but never answers.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// With 5 times the default gossip rate, a death is known after about 2 s.
const FAST_GOSSIP: &str = "[gossip]\ninterval_ms = 100\n";
/// The flags with which many nodes can share a few cores.
const SMALL_NODE: [(&str, &str); 4] = [("--stores", "1"), ("--cores", "1"), ("--pin", "none"), ("--spin-us", "0")];

/// A node, which may be stopped. A change of a field takes effect at the node's next start.
#[derive(Debug)]
pub struct Node {
    /// The number that identifies the node in its [`Cluster`]. The founding nodes get their numbers as node IDs.
    pub number: u32,
    /// The value of `--name`. The default is `n1`, `n2` and so on.
    pub name: String,
    /// The address at which the node listens, and at which clients reach it.
    pub address: SocketAddr,
    /// The relay through which the other nodes reach this one, if there is one.
    pub relay: Option<SocketAddr>,
    /// The data directory, which may already hold data and certificates. The default is named like the node.
    pub data_dir: PathBuf,
    /// The latest process. It stays after its exit, so that a failed test prints its log.
    process: Option<Process>,
}

impl Node {
    /// Returns the process, unless the node is stopped.
    pub fn process(&self) -> Option<&Process> {
        self.process.as_ref().filter(|process| !process.is_reaped())
    }

    /// Returns the PID, unless the node is stopped.
    pub fn pid(&self) -> Option<u32> {
        self.process().map(Process::pid)
    }

    /// Returns whether SIGSTOP has paused the node.
    pub fn is_paused(&self) -> bool {
        self.process().is_some_and(Process::is_paused)
    }

    /// Sends `signal`, unless the node is stopped. SIGSTOP pauses the node, and SIGCONT resumes it.
    pub fn signal(&self, signal: Signal) {
        self.process.iter().for_each(|process| process.signal(signal));
    }

    /// Returns the path of the log, which is beside the data directory.
    pub fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }
}

/// Nodes that are numbered from 1. Dropping the cluster kills them. The [crate] page has an example.
///
/// A method that takes a node's number panics if the cluster has no such node.
pub struct Cluster {
    /// The options of the processes that start from now on.
    pub options: SpawnOptions,
    /// Arguments of `env` that come before `kvnode`: variables, or programs that execute the next one in place.
    pub wrapper: Vec<String>,
    program: PathBuf,
    flags: BTreeMap<&'static str, OsString>,
    // The processes must end before their ports and their directory are released, so the order of these fields matters.
    nodes: Vec<Node>,
    /// One port for each node that ever existed, because the others may still dial a destroyed node.
    ports: Vec<Port>,
    dir: Box<dyn AsRef<Path> + Send + Sync>,
}

impl Cluster {
    /// Plans `count` nodes on consecutive ports, and starts none. Each has one store and fast gossip, does not spin,
    /// and has all nodes as its seeds. `dir` is an existing directory for the data and logs: a path, or a `TempDir`,
    /// which is then deleted with the cluster.
    ///
    /// # Errors
    /// Fails if no ports are free, or if `dir` cannot be written.
    pub fn new(
        kvnode: impl Into<PathBuf>,
        dir: impl AsRef<Path> + Send + Sync + 'static,
        count: u16,
    ) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster {
            options: SpawnOptions::default(),
            wrapper: Vec::new(),
            program: kvnode.into(),
            flags: SMALL_NODE.map(|(flag, value)| (flag, value.into())).into(),
            nodes: Vec::new(),
            ports: Vec::new(),
            dir: Box::new(dir),
        };
        cluster.set_config(FAST_GOSSIP)?;
        for port in Port::reserve_block(count)? {
            cluster.add_on(port);
        }
        Ok(cluster)
    }

    /// Plans one more node, and returns its number. Fails if no port is free.
    pub fn add(&mut self) -> anyhow::Result<u32> {
        Ok(self.add_on(Port::reserve()?))
    }

    fn add_on(&mut self, port: Port) -> u32 {
        let number = self.ports.len() as u32 + 1;
        let name = format!("n{number}");
        let data_dir = self.dir().join(&name);
        self.nodes.push(Node { number, name, address: port.address(), relay: None, data_dir, process: None });
        self.ports.push(port);
        number
    }

    /// Sets a flag, such as `--seeds`, for the nodes that start from now on. An empty `value` omits the flag.
    pub fn set_flag(&mut self, flag: &'static str, value: impl Into<OsString>) {
        self.flags.insert(flag, value.into());
    }

    /// Removes the flags and the configuration file, so that nodes start with the defaults of `kvnode`.
    pub fn clear_flags(&mut self) {
        self.flags.clear();
    }

    /// Replaces the nodes' configuration file with the TOML `text`. Fails if the file cannot be written.
    pub fn set_config(&mut self, text: &str) -> anyhow::Result<()> {
        let path = self.dir().join("node.toml");
        let file = File::options().create(true).write(true).truncate(true).mode(0o600).open(&path);
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        written.with_context(|| format!("cannot write {}", path.display()))?;
        self.set_flag("--config", path);
        Ok(())
    }

    /// Gives a relay to each node that has none. Call it on a tokio runtime, before those nodes start. Relays cannot
    /// carry TLS. Fails if no port is free.
    pub fn route_through(&mut self, relays: &mut Relays) -> anyhow::Result<()> {
        let nodes: Vec<_> = self.nodes.iter_mut().filter(|node| node.relay.is_none()).collect();
        let addresses: Vec<_> = nodes.iter().map(|node| node.address).collect();
        let started = relays.add_in_order(&addresses).context("cannot start a relay")?;
        nodes.into_iter().zip(started).for_each(|(node, relay)| node.relay = Some(relay));
        Ok(())
    }

    /// Calls [`Cluster::start`] for each stopped node.
    pub fn start_all(&mut self) -> anyhow::Result<()> {
        let stopped: Vec<_> = self.nodes.iter().filter(|node| node.pid().is_none()).map(|node| node.number).collect();
        stopped.into_iter().try_for_each(|number| self.start(number))
    }

    /// Starts a node, and does not wait until it listens. Fails if the node is running or cannot be started.
    pub fn start(&mut self, number: u32) -> anyhow::Result<()> {
        self.start_with(number, &[])
    }

    /// Like [`Cluster::start`], with further arguments for this start. They replace the usual flags of the same name.
    pub fn start_with(&mut self, number: u32, args: &[&str]) -> anyhow::Result<()> {
        let node = self.node(number);
        ensure!(node.pid().is_none(), "{} is already running", node.name);
        let process = Process::spawn_with(self.node_command(node, args), &node.log_path(), self.options)?;
        self.node_mut(number).process = Some(process);
        Ok(())
    }

    fn node_command(&self, node: &Node, args: &[&str]) -> Command {
        let seeds: Vec<_> = self.nodes.iter().map(|seed| seed.relay.unwrap_or(seed.address).to_string()).collect();
        let mut flags: BTreeMap<&str, OsString> = BTreeMap::from([
            ("--name", node.name.clone().into()),
            ("--data-dir", node.data_dir.clone().into()),
            ("--listen", node.address.to_string().into()),
            ("--seeds", seeds.join(",").into()),
        ]);
        if let Some(relay) = node.relay {
            flags.insert("--advertise", relay.to_string().into());
            flags.insert("--advertise-client", node.address.to_string().into());
        }
        flags.extend(self.flags.clone());

        let mut command = Command::new(if self.wrapper.is_empty() { &self.program } else { Path::new("env") });
        if !self.wrapper.is_empty() {
            command.args(&self.wrapper).arg(&self.program);
        }
        for (flag, value) in flags.iter().filter(|(flag, value)| !value.is_empty() && !args.contains(flag)) {
            command.arg(flag).arg(value);
        }
        command.args(args);
        command
    }

    /// Founds an unsecured cluster of the running nodes, which overrides `options.nodes`. See [`admin_call`].
    pub fn found(&self, options: InitOptions) -> Result<AdminReply, AdminError> {
        self.admin(message::Command::Init(InitOptions { nodes: Some(self.running().count() as u32), ..options }))
    }

    /// Sends a command through any running node. See [`admin_call`].
    pub fn admin(&self, command: message::Command) -> Result<AdminReply, AdminError> {
        let seeds: Vec<_> = self.running().map(|node| node.address.into()).collect();
        admin_call(&seeds, rand::random(), command)
    }

    /// Kills a node with SIGKILL unless it is stopped, and reaps it.
    pub fn kill(&mut self, number: u32) {
        self.node_mut(number).process.iter_mut().for_each(Process::kill);
    }

    /// Kills a node, forgets it, and deletes its data directory. Fails if the directory cannot be deleted.
    pub fn destroy(&mut self, number: u32) -> anyhow::Result<()> {
        let dir = self.nodes.remove(self.position(number)).data_dir;
        fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))
    }

    /// Sends SIGTERM to every node, and kills those that do not exit within 5 s. Returns the ports of the nodes that
    /// did not exit cleanly.
    pub fn stop_all(&mut self) -> Vec<u16> {
        for node in &self.nodes {
            node.signal(Signal::TERM);
            node.signal(Signal::CONT);
        }
        let start = Instant::now();
        let mut unclean = Vec::new();
        for node in &mut self.nodes {
            let Some(process) = node.process.as_mut().filter(|process| !process.is_reaped()) else { continue };
            let status = process.exit_status(SHUTDOWN_TIMEOUT.saturating_sub(start.elapsed()));
            if !status.is_some_and(|status| status.success()) {
                process.kill();
                unclean.push(node.address.port());
            }
        }
        unclean
    }

    /// Reaps a node that has exited, although the caller has not stopped it. Returns its number and its exit status.
    pub fn reap(&mut self) -> Option<(u32, ExitStatus)> {
        let mut running = self.nodes.iter_mut().filter(|node| node.pid().is_some());
        running.find_map(|node| Some((node.number, node.process.as_mut()?.exit_status(Duration::ZERO)?)))
    }

    /// Fails with the last lines of the node's log if a node has exited unexpectedly.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        let Some((number, status)) = self.reap() else { return Ok(()) };
        let lines = tail(&self.log(number), ERROR_LINES);
        bail!("{} exited unexpectedly ({status}); last log lines:\n{lines}", self.node(number).name)
    }

    /// Returns the nodes, oldest first.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the nodes that are not stopped, oldest first.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.pid().is_some())
    }

    /// Returns a node.
    pub fn node(&self, number: u32) -> &Node {
        &self.nodes[self.position(number)]
    }

    /// Returns a node, to change its name, its address or its directory.
    pub fn node_mut(&mut self, number: u32) -> &mut Node {
        let position = self.position(number);
        &mut self.nodes[position]
    }

    fn position(&self, number: u32) -> usize {
        self.nodes.iter().position(|node| node.number == number).expect("the cluster has no node with this number")
    }

    /// Returns the addresses at which clients reach the nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    /// Returns the directory that holds the data and logs.
    pub fn dir(&self) -> &Path {
        (*self.dir).as_ref()
    }

    /// Returns the data directory of a node.
    pub fn data_dir(&self, number: u32) -> PathBuf {
        self.node(number).data_dir.clone()
    }

    /// Returns the log of all starts of a node.
    pub fn log(&self, number: u32) -> String {
        read_log(&self.node(number).log_path(), 0)
    }

    /// Returns the last lines of every node's log.
    pub fn log_tails(&self) -> String {
        let lines =
            |node: &Node| format!("Last log lines of {}:\n{}", node.name, tail(&self.log(node.number), ERROR_LINES));
        self.nodes.iter().map(lines).collect::<Vec<_>>().join("\n")
    }
}

/// Calls for tests. They panic after [`TIMEOUT`], or if the node was never started.
impl Cluster {
    /// Returns the latest process of a node, which may have exited.
    #[track_caller]
    pub fn process(&mut self, number: u32) -> &mut Process {
        self.node_mut(number).process.as_mut().expect("the node was never started")
    }

    /// Waits until a node has exited. Returns the exit code, or `None` if a signal ended the node.
    #[track_caller]
    pub fn wait_for_exit(&mut self, number: u32) -> Option<i32> {
        self.process(number).wait_for_exit()
    }

    /// Sends SIGTERM, and then calls [`Cluster::wait_for_exit`].
    #[track_caller]
    pub fn stop(&mut self, number: u32) -> Option<i32> {
        self.node(number).signal(Signal::TERM);
        self.wait_for_exit(number)
    }

    /// Waits until any start of a node has logged `text`.
    #[track_caller]
    pub fn wait_for_log(&self, number: u32, text: &str) {
        wait_until(&format!("node {number} logs {text:?}"), || self.log(number).contains(text));
    }
}

/// Sends a command with the request ID `id` to an unsecured cluster, and blocks until it has a definite reply, or for
/// [`TIMEOUT`]. The errors are those of [`admin::call`].
///
/// # Panics
/// Inside a tokio runtime, or if no runtime can be created.
pub fn admin_call(seeds: &[Address], id: u64, command: message::Command) -> Result<AdminReply, AdminError> {
    block_on(admin::call(&Dialer::new(DIAL_TIMEOUT), seeds, id, command, TIMEOUT))
}
