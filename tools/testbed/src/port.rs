//! Reservation of loopback ports across processes.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};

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
        let attempt = || {
            let first = rand::random_range(PORTS.start..PORTS.end - count);
            (first..first + count).map(Port::lock).collect::<io::Result<_>>()
        };
        (1..TRIES).fold(attempt(), |block, _| block.or_else(|_| attempt())).with_context(failure)
    }

    fn lock(number: u16) -> io::Result<Port> {
        // The lock comes first, because the probe would disturb a server that is starting on a reserved port.
        let name = net::SocketAddr::from_abstract_name(format!("ringkv-port-{number}"))?;
        let port = Port { number, _lock: UnixDatagram::bind_addr(&name)? };
        TcpListener::bind(port.address())?;
        UdpSocket::bind(port.address())?;
        Ok(port)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_and_bound_ports_are_not_given_out() {
        let ports = Port::reserve_block(2).unwrap();
        assert_eq!(ports[0].number() + 1, ports[1].number());
        assert!(Port::lock(ports[0].number()).is_err());

        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        assert!(Port::lock(tcp.local_addr().unwrap().port()).is_err());
        assert!(Port::lock(udp.local_addr().unwrap().port()).is_err());
        assert!(Port::reserve_block(u16::MAX).is_err());
    }
}
