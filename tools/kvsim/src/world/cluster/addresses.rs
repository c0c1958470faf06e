//! The nodes' IP addresses and name records. The cluster map holds only the names, which never change.

use super::Cluster;
use std::net::SocketAddr;

impl Cluster {
    /// Gives each of `nodes` the IP address of the next one, and the last one that of the first. Their name records are
    /// stale until [`Cluster::update_record`].
    ///
    /// # Panics
    /// Panics if one of the nodes is running.
    pub fn rotate_addresses(&self, nodes: &[usize]) {
        let addresses: Vec<SocketAddr> = nodes.iter().map(|&n| self.nodes[n].listen.get()).collect();
        for (&n, &address) in nodes.iter().zip(addresses.iter().cycle().skip(1)) {
            assert!(!self.nodes[n].is_up(), "a running node cannot change its address");
            self.nodes[n].listen.set(address);
        }
    }

    /// Makes node `n`'s name resolve to its current IP address.
    pub fn update_record(&self, n: usize) {
        self.net.set_record(&self.map.nodes[n].address, self.nodes[n].listen.get());
    }

    /// Makes each lookup of node `n`'s name fail after `after_ns`. `None` ends the failures.
    pub fn set_lookup_failure(&self, n: usize, after_ns: Option<u64>) {
        self.net.set_lookup_failure(&self.map.nodes[n].address, after_ns);
    }
}
