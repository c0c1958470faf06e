//! The virtual name service. A successful lookup takes no time and no random draw.

use super::conn::Net;
use ringkv_wire::address::Address;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// How long the lookup of an unknown name takes to fail.
const UNKNOWN_NAME_NS: u64 = 1_000_000;

/// The name records, and the lookups that currently fail.
#[derive(Default)]
pub struct Dns {
    records: BTreeMap<Address, SocketAddr>,
    /// The names whose lookups fail, each with the time that a failure takes, in nanoseconds.
    failing: BTreeMap<Address, u64>,
    /// The number of failed lookups so far.
    pub failed_lookups: u64,
}

impl Dns {
    /// Returns the socket address, or the time in nanoseconds after which the lookup fails.
    pub fn resolve(&mut self, address: &Address) -> Result<SocketAddr, u64> {
        let result = self.peek(address);
        self.failed_lookups += u64::from(result.is_err());
        result
    }

    /// Like [`Dns::resolve`], but does not count a failure.
    pub fn peek(&self, address: &Address) -> Result<SocketAddr, u64> {
        match self.failing.get(address) {
            Some(&after_ns) => Err(after_ns),
            None => address.socket_addr().or_else(|| self.records.get(address).copied()).ok_or(UNKNOWN_NAME_NS),
        }
    }
}

impl Net {
    /// Makes `name` resolve to `to`.
    pub fn set_record(&self, name: &Address, to: SocketAddr) {
        self.0.state.borrow_mut().dns.records.insert(name.clone(), to);
    }

    /// Makes each new lookup of `name` fail after `after_ns`. `None` ends the failures.
    pub fn set_lookup_failure(&self, name: &Address, after_ns: Option<u64>) {
        let failing = &mut self.0.state.borrow_mut().dns.failing;
        match after_ns {
            Some(after_ns) => failing.insert(name.clone(), after_ns),
            None => failing.remove(name),
        };
    }

    /// Returns the number of failed lookups, and of handshakes that reached another node than the requested one.
    pub fn counters(&self) -> [(&'static str, u64); 2] {
        let state = self.0.state.borrow();
        [("lookups_failed", state.dns.failed_lookups), ("wrong_node_handshakes", state.wrong_node_handshakes)]
    }
}
