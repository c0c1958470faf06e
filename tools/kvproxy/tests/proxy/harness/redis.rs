//! Real `redis-server` processes on loopback.

use crate::harness::{Client, Process, free_ports, wait_until};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

/// A Redis server without persistence.
pub struct Redis {
    pub process: Process,
    pub address: SocketAddr,
}

impl Redis {
    pub fn start() -> Redis {
        Redis::start_on(free_ports(1))
    }

    pub fn start_on(port: u16) -> Redis {
        Redis::start_with(port, &[])
    }

    pub fn start_with(port: u16, extra_args: &[&str]) -> Redis {
        let mut command = Command::new("redis-server");
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        let process = Process::start(command.args(extra_args).stdout(Stdio::null()));
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        wait_until("redis-server accepts connections", || TcpStream::connect(address).is_ok());
        Redis { process, address }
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
        let mut client = Client::connect(self.address);
        client.send(b"INFO commandstats\r\nQUIT\r\n");
        let text = client.read_to_end();
        let calls = |name: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{name}:calls=")));
            found.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
        };
        calls("get") + calls("set")
    }
}

/// Starts 3 servers. Also returns their addresses as a `--redis` argument.
pub fn start_three() -> ([Redis; 3], String) {
    let servers = [(); 3].map(|()| Redis::start());
    let list = servers.each_ref().map(|server| server.address.to_string()).join(",");
    (servers, list)
}
