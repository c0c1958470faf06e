//! Reservation of loopback ports across processes.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};
use std::{fs, io};

use anyhow::{Context, ensure};

/// Candidate ports. They are below Linux's default ephemeral range, so outgoing connections do not take them.
const PORTS: Range<u16> = 20_000..32_000;
/// Maximum number of attempts to find a block of free ports.
const TRIES: usize = 200;

/// A port of 127.0.0.1 that was free for TCP and UDP. No other `Port` gets its number until this one is dropped, so a
/// server can stop and start on it again.
#[derive(Debug)]
pub struct Port {
    number: u16,
    /// An abstract Unix socket that is named after the port. Like a port, it belongs to a network namespace and not to
    /// a user, and the kernel releases it when its process dies.
    _lock: UnixDatagram,
}

impl Port {
    /// Reserves one port. Fails if it finds no free one.
    pub fn reserve() -> anyhow::Result<Port> {
        Ok(Port::reserve_block(1)?.remove(0))
    }

    /// Reserves `count` consecutive ports, in ascending order. Fails if it finds no such block.
    pub fn reserve_block(count: u16) -> anyhow::Result<Vec<Port>> {
        let failure =
            || format!("cannot find {count} consecutive free ports between {} and {}", PORTS.start, PORTS.end);
        ensure!(usize::from(count) < PORTS.len(), failure());
        let attempt = || Port::lock_unused(rand::random_range(PORTS.start..PORTS.end - count), count);
        (1..TRIES).fold(attempt(), |block, _| block.or_else(|_| attempt())).with_context(failure)
    }

    /// Reserves `count` ports from `first` on, unless one of them is reserved or has a socket.
    fn lock_unused(first: u16, count: u16) -> io::Result<Vec<Port>> {
        let block = (0..count).map(|offset| Port::lock(first + offset)).collect::<io::Result<Vec<Port>>>()?;
        let used = used_ports()?;
        if block.iter().any(|port| used.contains(&port.number)) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(block)
    }

    fn lock(number: u16) -> io::Result<Port> {
        let name = net::SocketAddr::from_abstract_name(format!("ringkv-port-{number}"))?;
        Ok(Port { number, _lock: UnixDatagram::bind_addr(&name)? })
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns the port's address on 127.0.0.1.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }
}

/// Returns the local ports of all TCP and UDP sockets of this network namespace.
///
/// Binding a port would be a simpler probe. But a program that another thread starts holds a copy of the probe until
/// its `exec`, and the port's real user then cannot bind it.
fn used_ports() -> io::Result<HashSet<u16>> {
    let mut ports = HashSet::new();
    for protocol in ["tcp", "udp", "tcp6", "udp6"] {
        let table = match fs::read_to_string(format!("/proc/net/{protocol}")) {
            // A kernel may have no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            table => table?,
        };
        let addresses = table.lines().filter_map(|line| line.split_whitespace().nth(1)?.split_once(':'));
        ports.extend(addresses.filter_map(|(_, port)| u16::from_str_radix(port, 16).ok()));
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn reserved_and_bound_ports_are_not_given_out() {
        let ports = Port::reserve_block(2).unwrap();
        assert_eq!(ports[0].number() + 1, ports[1].number());
        assert!(Port::lock_unused(ports[0].number(), 1).is_err());

        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(Port::lock_unused(tcp.local_addr().unwrap().port(), 1).is_err());
        assert!(Port::lock_unused(udp.local_addr().unwrap().port(), 1).is_err());
        assert!(Port::reserve_block(u16::MAX).is_err());
    }

    #[test]
    fn reserved_port_can_be_bound_while_another_thread_starts_programs() {
        let programs = std::thread::spawn(|| {
            for _ in 0..300 {
                std::process::Command::new("true").status().unwrap();
            }
        });
        let mut bound = Vec::new();
        while !programs.is_finished() && bound.len() < 250 {
            let port = Port::reserve().unwrap();
            bound.push((TcpListener::bind(port.address()).unwrap(), UdpSocket::bind(port.address()).unwrap(), port));
        }
        programs.join().unwrap();
    }
}
