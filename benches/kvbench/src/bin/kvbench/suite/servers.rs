//! Starts one system on loopback, with an empty data folder.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvbench::RedisConnector;
use ringkv_testbed::{Cluster, Port, Process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::experiments::callgrind;
use super::machine::Machine;
use super::plan::{Dataset, System};
use super::process::{STEP_TIMEOUT, run_to_end, wait_for};

/// Servers count as idle when they use less than this share of their CPU during one [`IDLE_WINDOW`].
const IDLE_CPU_SHARE: f64 = 0.2;
const IDLE_WINDOW: Duration = Duration::from_millis(200);

/// The kind of servers to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    /// A system as the standard groups use it.
    Usual(System),
    /// ringkv, from the program of `--baseline-kvnode`.
    Baseline,
    /// One ringkv node, with its data in `--dir` or in `/dev/shm`.
    OneNode { on_tmpfs: bool },
    /// One node, from the program of `--baseline-kvnode`.
    OneBaselineNode,
    /// One Kvrocks server without replicas.
    OneKvrocks,
    /// ringkv with TLS.
    Secured,
    /// This number of ringkv nodes, whose costs are counted.
    Counted { nodes: u16, under_callgrind: bool },
    /// This number of independent Valkey servers that write nothing to the disk.
    VolatileValkey(usize),
}

/// The running servers of one system. Dropping them kills the processes, and then deletes their data.
pub struct Servers {
    pub system: System,
    /// The address at which clients reach each of the initial servers.
    pub addresses: Vec<String>,
    /// The addresses of the replicas of the Valkey or Kvrocks primaries.
    replicas: Vec<String>,
    /// The file with the credential of a secured cluster.
    pub credential_file: Option<PathBuf>,
    /// The processes other than `kvnode`, and their ports.
    others: Vec<Process>,
    ports: Vec<Port>,
    /// The owner of the data folder. It has nodes only if the system is ringkv.
    pub cluster: Cluster,
}

impl Servers {
    /// Starts the servers with the settings of `dataset`, and waits until they listen.
    pub async fn start(machine: &Machine, setup: Setup, dataset: Dataset) -> anyhow::Result<Servers> {
        let system = match setup {
            Setup::Usual(system) => system,
            Setup::VolatileValkey(_) => System::Valkey,
            Setup::OneKvrocks => System::Kvrocks,
            _ => System::Ringkv,
        };
        let baseline =
            machine.baseline_kvnode.clone().filter(|_| matches!(setup, Setup::Baseline | Setup::OneBaselineNode));
        let nodes = match setup {
            Setup::Counted { nodes, .. } => nodes,
            Setup::OneNode { .. } | Setup::OneBaselineNode => 1,
            _ if system == System::Ringkv && machine.external.is_none() => 3,
            _ => 0,
        };
        let program = if nodes > 0 { baseline.unwrap_or(machine.server_program(system)?) } else { PathBuf::new() };
        let parent = match setup {
            Setup::OneNode { on_tmpfs: true } => Path::new("/dev/shm"),
            _ => machine.dir.path(),
        };
        let dir = tempfile::tempdir_in(parent).context("cannot create a data folder")?;
        let mut cluster = Cluster::new(program, dir, nodes)?;
        cluster.options.cpu = Some(machine.server_cpu);
        let addresses = cluster.addresses().iter().map(ToString::to_string).collect();
        let mut servers = Servers {
            system,
            addresses,
            replicas: Vec::new(),
            credential_file: None,
            others: Vec::new(),
            ports: Vec::new(),
            cluster,
        };
        if nodes > 0 {
            servers.found_cluster(machine, setup, dataset).await?;
        } else if system != System::Ringkv {
            let groups = dataset.stores.unwrap_or(3);
            servers.ports = Port::reserve_block(if system == System::ValkeyGroups { 3 * groups } else { 6 })?;
            servers.restart_peers(machine, setup, dataset).await?;
        }
        Ok(servers)
    }

    async fn found_cluster(&mut self, machine: &Machine, setup: Setup, dataset: Dataset) -> anyhow::Result<()> {
        // A node that may use one CPU has one store by default.
        self.cluster.clear_flags();
        self.cluster.set_flag("--memory", dataset.memory_mib.map(|mib| format!("{mib}MiB")).unwrap_or_default());
        if let Some(stores) = dataset.stores {
            self.cluster.set_flag("--cores", "1");
            self.cluster.set_flag("--stores", stores.to_string());
        }
        if matches!(setup, Setup::Counted { under_callgrind: true, .. }) {
            callgrind::wrap(&mut self.cluster);
        }
        let nodes = self.addresses.len().to_string();
        let shards = dataset.shards.map(|shards| format!("--shards={shards}"));
        let mut init: Vec<_> = ["cluster", "init", "--nodes", &nodes].into_iter().chain(shards.as_deref()).collect();
        let [tls, credential] = ["tls", "admin"].map(|name| self.cluster.dir().join(name).display().to_string());
        if setup == Setup::Secured {
            let generate = ["tls", "generate", &tls, "--credential-out", &credential];
            run_to_end(&machine.own_program("kvctl")?, &generate).await?;
            self.cluster.set_flag("--tls-dir", &tls);
            self.credential_file = Some(PathBuf::from(&credential));
            init.extend(["--tls-dir", &tls, "--credential-out", &credential]);
        }
        self.cluster.start_all()?;
        self.wait_until_listening().await?;
        let founded = self.kvctl_with(machine, &init).await;
        self.check_running().and(founded)
    }

    /// Kills the servers of a system other than ringkv, starts them on the same data, and waits until they listen.
    pub async fn restart_peers(&mut self, machine: &Machine, setup: Setup, dataset: Dataset) -> anyhow::Result<()> {
        self.others.clear();
        let ports: Vec<_> = self.ports.iter().map(Port::number).collect();
        let (client_ports, peer_ports) = ports.split_at(match setup {
            Setup::VolatileValkey(count) => count,
            Setup::OneKvrocks => 1,
            Setup::Usual(System::ValkeyGroups) => ports.len(),
            _ => 3,
        });
        let has_primary = matches!(setup, Setup::Usual(System::Valkey | System::ValkeyGroups | System::Kvrocks));
        // The primaries come first, and each has 2 replicas.
        let primaries = client_ports.len() / 3;
        self.addresses = client_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for (number, &port) in client_ports.iter().enumerate() {
            let dir = self.cluster.dir().join(format!("{}-{number}", self.system).replace(' ', "-"));
            std::fs::create_dir_all(&dir).context("cannot create a data folder")?;
            let mut command = Command::new(machine.server_program(self.system)?);
            match self.system {
                System::Kvrocks => configure_kvrocks(&mut command, &dir, port, dataset),
                System::Etcd => configure_etcd(&mut command, &dir, port, number, peer_ports),
                _ => configure_valkey(&mut command, &dir, port, has_primary),
            }
            if has_primary && number >= primaries {
                command.args(["--slaveof", &format!("127.0.0.1 {}", client_ports[number % primaries])]);
            }
            self.others.push(Process::spawn_with(command, &dir.with_extension("log"), self.cluster.options)?);
            if has_primary {
                // A replica that does not reach its primary pauses before it tries again.
                wait_for_listener(&self.addresses[number].clone(), || self.check_running()).await?;
            }
        }
        self.wait_until_listening().await?;
        if has_primary {
            self.replicas = self.addresses.split_off(primaries);
        }
        wait_for("the replicas follow their primary", STEP_TIMEOUT, async || {
            self.check_running()?;
            Ok(self.check_replicas().await.ok())
        })
        .await
    }

    /// Fails if a replica has lost its primary, because the system then keeps fewer copies than the others.
    pub async fn check_replicas(&self) -> anyhow::Result<()> {
        for address in &self.replicas {
            let replica = RedisConnector::new(&format!("redis://{address}"), STEP_TIMEOUT)?;
            ensure!(replica.is_replicating().await?, "the replica at {address} does not follow its primary");
        }
        Ok(())
    }

    async fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        for address in self.addresses.clone() {
            wait_for_listener(&address, || self.check_running()).await?;
        }
        Ok(())
    }

    /// Runs `kvctl` with the words of `line` on this cluster.
    pub async fn kvctl(&self, machine: &Machine, line: &str) -> anyhow::Result<()> {
        self.kvctl_with(machine, &line.split(' ').collect::<Vec<_>>()).await
    }

    async fn kvctl_with(&self, machine: &Machine, args: &[&str]) -> anyhow::Result<()> {
        let seeds = self.addresses.join(",");
        let args = [args, &["--seeds", &seeds, "--timeout-ms", "60000"]].concat();
        run_to_end(&machine.own_program("kvctl")?, &args).await.map(drop)
    }

    /// Starts a kvproxy with `flags` for these servers, on their CPU.
    pub async fn start_proxy(&self, machine: &Machine, flags: &[&str]) -> anyhow::Result<(Process, Port)> {
        let port = Port::reserve()?;
        let mut command = Command::new(machine.own_program("kvproxy")?);
        let listen = port.address().to_string();
        command.args([if self.system == System::Ringkv { "--seeds" } else { "--redis" }, &self.addresses.join(",")]);
        command.args(["--listen", &listen]).args(flags);
        let mut proxy = Process::spawn_with(command, &self.cluster.dir().join("kvproxy.log"), self.cluster.options)?;
        wait_for_listener(&listen, || proxy.check_running()).await?;
        Ok((proxy, port))
    }

    /// Starts a kvproxy that counts as one of the servers, and returns its address.
    pub async fn add_proxy(&mut self, machine: &Machine, flags: &[&str]) -> anyhow::Result<String> {
        let (proxy, port) = self.start_proxy(machine, flags).await?;
        let address = port.address().to_string();
        self.others.push(proxy);
        self.ports.push(port);
        Ok(address)
    }

    /// Fails if a server has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        // Unlike the cluster's own check, that of a process fails again for each later row.
        (1..=self.cluster.nodes().len() as u32).try_for_each(|node| self.cluster.process(node).check_running())?;
        self.others.iter_mut().try_for_each(Process::check_running)
    }

    /// Returns the CPU time of all running servers, in seconds.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.processes().map(Process::cpu_seconds).sum()
    }

    /// Returns the running servers.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.cluster.running().filter_map(|node| node.process()).chain(&self.others)
    }

    /// Waits until the servers have finished their background work, or for `limit`.
    pub async fn wait_until_idle(&self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        // The cluster of `--url` has no local servers.
        while !self.addresses.is_empty() && Instant::now() < deadline {
            let before = self.cpu_seconds()?;
            sleep(IDLE_WINDOW).await;
            if self.cpu_seconds()? - before < IDLE_CPU_SHARE * IDLE_WINDOW.as_secs_f64() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the sum of a metric without labels over all ringkv nodes.
    pub async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let mut sum = 0.0;
        for address in &self.addresses {
            let mut page = String::new();
            let fetch = async {
                let mut stream = TcpStream::connect(address).await?;
                stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
                stream.read_to_string(&mut page).await
            };
            timeout(STEP_TIMEOUT, fetch).await?.with_context(|| format!("cannot fetch the metrics of {address}"))?;
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            sum += value.with_context(|| format!("{address} does not report the metric {name}"))?;
        }
        Ok(sum)
    }
}

/// Waits until a server listens on `address`, or until `check_running` fails.
pub async fn wait_for_listener(
    address: &str,
    mut check_running: impl FnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    wait_for(&format!("a server listens on {address}"), STEP_TIMEOUT, async || {
        check_running()?;
        Ok(TcpStream::connect(address).await.ok().map(drop))
    })
    .await
}

/// A durable Valkey syncs before each reply, like ringkv. Snapshots and log rewrites are off, because the CPU time of a
/// running child process is not visible in its parent.
fn configure_valkey(command: &mut Command, dir: &Path, port: u16, is_durable: bool) {
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(dir);
    command.args(["--appendonly", if is_durable { "yes" } else { "no" }, "--appendfsync", "always", "--save", ""]);
    command.args(["--auto-aof-rewrite-percentage", "0", "--repl-diskless-sync-delay", "0"]);
    // By default, the primary disconnects a replica that lags during a load.
    command.args(["--client-output-buffer-limit", "replica 0 0 0"]);
}

fn configure_kvrocks(command: &mut Command, dir: &Path, port: u16, dataset: Dataset) {
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--log-dir", "stdout", "--dir"]).arg(dir);
    command.args(["--rocksdb.write_options.sync", "yes"]);
    if let Some(mib) = dataset.memory_mib {
        // The defaults exceed the limit. The rest of it is for the memtables that await a flush, and the page cache.
        command.args(["--rocksdb.block_cache_size", &(mib / 4).to_string()]);
        command.args(["--rocksdb.write_buffer_size", &(mib / 16).to_string()]);
    }
}

fn configure_etcd(command: &mut Command, dir: &Path, port: u16, number: usize, peer_ports: &[u16]) {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let members: Vec<_> = peer_ports.iter().enumerate().map(|(at, port)| format!("m{at}={}", url(*port))).collect();
    let client = url(port);
    let peer = url(peer_ports[number]);
    command
        .args(["--name", &format!("m{number}"), "--initial-cluster", &members.join(","), "--data-dir"])
        .arg(dir.join("data"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--logger", "zap", "--log-level", "error"]);
}
