//! Starts one system on loopback, with an empty data folder.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::machine::Machine;
use super::plan::{Dataset, System};
use super::process::{PATIENCE, Process, address, free_ports, run_to_end};

/// Servers count as idle when they use less than this share of their CPU during one [`IDLE_WINDOW`].
const IDLE_CPU_SHARE: f64 = 0.2;
const IDLE_WINDOW: Duration = Duration::from_millis(250);

/// The running servers of one system. Dropping them kills the processes, and then deletes their data.
pub struct Servers {
    pub system: System,
    /// The address at which clients reach each process.
    pub addresses: Vec<String>,
    processes: Vec<Process>,
    dir: TempDir,
}

impl Servers {
    /// Starts `system` with the settings of `dataset`, and waits until it listens.
    pub async fn start(machine: &Machine, system: System, dataset: Dataset) -> anyhow::Result<Servers> {
        let dir = tempfile::tempdir_in(&machine.dir).context("cannot create a data folder")?;
        let mut servers = Servers { system, addresses: Vec::new(), processes: Vec::new(), dir };
        let (program, ports) = (machine.server_program(system)?, free_ports::<6>()?);
        let (client_ports, peer_ports) =
            ports.split_at(if matches!(system, System::Ringkv | System::Etcd) { 3 } else { 1 });
        servers.addresses = client_ports.iter().copied().map(address).collect();
        for (number, &port) in client_ports.iter().enumerate() {
            let name = format!("{system}-{number}");
            let data_dir = servers.dir.path().join(&name);
            std::fs::create_dir(&data_dir).context("cannot create a data folder")?;
            let mut command = Command::new(&program);
            match system {
                System::Ringkv => configure_kvnode(&mut command, &data_dir, port, &servers.addresses, dataset),
                System::Valkey => configure_valkey(&mut command, &data_dir, port),
                System::Kvrocks => configure_kvrocks(&mut command, &data_dir, port, dataset),
                System::Etcd => configure_etcd(&mut command, &data_dir, port, number, peer_ports),
            }
            servers.processes.push(Process::spawn(&name, command, machine.server_cpu, servers.dir.path())?);
        }
        servers.wait_until_listening().await?;
        if system == System::Ringkv {
            let shards = dataset.shards.map(|shards| format!(" --shards {shards}")).unwrap_or_default();
            let founded = servers.kvctl(machine, &format!("cluster init --nodes 3{shards}")).await;
            servers.check_running().and(founded)?;
        }
        Ok(servers)
    }

    /// Kills the servers, starts them on the same data, and waits until they listen.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.processes.iter_mut().try_for_each(Process::restart)?;
        self.wait_until_listening().await
    }

    async fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        for (process, address) in self.processes.iter_mut().zip(&self.addresses) {
            process.wait_until_listening(address).await?;
        }
        Ok(())
    }

    /// Runs `kvctl` with the words of `line` on this cluster.
    pub async fn kvctl(&self, machine: &Machine, line: &str) -> anyhow::Result<()> {
        let seeds = self.addresses.join(",");
        let args: Vec<_> = line.split(' ').chain(["--seeds", &seeds, "--timeout-ms", "60000"]).collect();
        run_to_end(&machine.own_program("kvctl")?, &args).await.map(drop)
    }

    /// Starts a kvproxy for this cluster on the servers' CPU. Returns it with its address.
    pub async fn start_proxy(&self, machine: &Machine, threads: u8) -> anyhow::Result<(Process, String)> {
        let [listen] = free_ports()?.map(address);
        let mut command = Command::new(machine.own_program("kvproxy")?);
        command.args(["--seeds", &self.addresses.join(","), "--listen", &listen, "--threads", &threads.to_string()]);
        let mut proxy = Process::spawn("kvproxy", command, machine.server_cpu, self.dir.path())?;
        proxy.wait_until_listening(&listen).await?;
        Ok((proxy, listen))
    }

    /// Fails if a server has exited.
    pub fn check_running(&mut self) -> anyhow::Result<()> {
        self.processes.iter_mut().try_for_each(Process::check_running)
    }

    /// Returns the CPU time of all servers, in seconds.
    pub fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.processes.iter().map(Process::cpu_seconds).sum()
    }

    /// Waits until the servers have finished their background work, or for `limit`.
    pub async fn wait_until_idle(&self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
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
            timeout(PATIENCE, fetch).await?.with_context(|| format!("cannot fetch the metrics of {address}"))?;
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            sum += value.with_context(|| format!("{address} does not report the metric {name}"))?;
        }
        Ok(sum)
    }
}

/// A node that may use one CPU has one store by default.
fn configure_kvnode(command: &mut Command, dir: &Path, port: u16, seeds: &[String], dataset: Dataset) {
    command.arg("--data-dir").arg(dir).args(["--listen", &address(port), "--seeds", &seeds.join(",")]);
    command.args(dataset.memory_mib.map(|mib| format!("--memory={mib}MiB")));
}

/// Valkey syncs before each reply, like ringkv. Snapshots and log rewrites are off, because the CPU time of a running
/// child process is not visible in its parent.
fn configure_valkey(command: &mut Command, dir: &Path, port: u16) {
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(dir);
    command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    command.args(["--auto-aof-rewrite-percentage", "0"]);
}

fn configure_kvrocks(command: &mut Command, dir: &Path, port: u16, dataset: Dataset) {
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--log-dir", "stdout", "--dir"]).arg(dir);
    if let Some(mib) = dataset.memory_mib {
        command.args(["--rocksdb.block_cache_size", &mib.to_string()]);
    }
}

fn configure_etcd(command: &mut Command, dir: &Path, port: u16, number: usize, peer_ports: &[u16]) {
    let url = |port: u16| format!("http://{}", address(port));
    let members: Vec<_> = peer_ports.iter().enumerate().map(|(at, port)| format!("m{at}={}", url(*port))).collect();
    let (client, peer) = (url(port), url(peer_ports[number]));
    command
        .args(["--name", &format!("m{number}"), "--initial-cluster", &members.join(","), "--data-dir"])
        .arg(dir.join("data"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--logger", "zap", "--log-level", "error"]);
}
