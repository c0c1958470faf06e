//! Real `redis-server` processes on loopback.

use crate::harness::{Client, Proxy};
use ringkv_testbed::{Port, Process, can_run, wait_until};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use tempfile::{NamedTempFile, TempDir};

/// A Redis server.
pub struct Redis {
    pub process: Process,
    pub address: SocketAddr,
    port: Port,
    log: NamedTempFile,
    /// The folder of a persistent server's append-only file.
    dir: Option<TempDir>,
}

impl Redis {
    /// Starts a server. Returns `None`, and says so, if Redis is not installed.
    pub fn start() -> Option<Redis> {
        Redis::start_with(&[])
    }

    pub fn start_with(extra_args: &[&str]) -> Option<Redis> {
        Redis::start_in(None, extra_args)
    }

    /// Starts a server that keeps its data across a kill.
    pub fn start_persistent() -> Option<Redis> {
        Redis::start_in(Some(TempDir::new().unwrap()), &[])
    }

    fn start_in(dir: Option<TempDir>, extra_args: &[&str]) -> Option<Redis> {
        can_run("redis-server", Command::new("redis-server").arg("--version")).then(|| {
            let port = Port::reserve().unwrap();
            let log = NamedTempFile::new().unwrap();
            Redis {
                process: Redis::spawn(&port, &log, dir.as_ref(), extra_args),
                address: port.address(),
                port,
                log,
                dir,
            }
        })
    }

    /// Starts a killed server again, without extra arguments.
    pub fn restart(&mut self) {
        self.process = Redis::spawn(&self.port, &self.log, self.dir.as_ref(), &[]);
    }

    fn spawn(port: &Port, log: &NamedTempFile, dir: Option<&TempDir>, extra_args: &[&str]) -> Process {
        let mut command = Command::new("redis-server");
        command.args(["--port", &port.number().to_string(), "--bind", "127.0.0.1"]);
        command.args(["--save", "", "--appendonly", "no"]).args(extra_args);
        if let Some(dir) = dir {
            command.args(["--appendonly", "yes", "--appendfsync", "no", "--dir"]).arg(dir.path());
        }
        let process = Process::spawn(command, log).unwrap();
        wait_until("redis-server accepts connections", || TcpStream::connect(port.address()).is_ok());
        process
    }

    pub fn request(&self, line: &str) -> String {
        Client::connect(self.address).request(line)
    }

    /// Returns the number of keys stored.
    pub fn key_count(&self) -> usize {
        self.request("DBSIZE")[1..].parse().unwrap()
    }

    /// Returns the number of `GET` and `SET` commands executed.
    pub fn commands_served(&self) -> u64 {
        let text = Client::connect(self.address).request_and_quit("INFO commandstats");
        let calls = |name: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{name}:calls=")));
            found.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
        };
        calls("get") + calls("set")
    }
}

/// Starts 3 servers, and a proxy for them with these further arguments.
pub fn start_ring(extra_args: &[&str]) -> Option<([Redis; 3], Proxy)> {
    let servers = [Redis::start()?, Redis::start()?, Redis::start()?];
    let list = servers.each_ref().map(|server| server.address.to_string()).join(",");
    Some((servers, Proxy::start(&[&["--redis", &list], extra_args].concat())))
}
