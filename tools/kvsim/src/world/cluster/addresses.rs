//! The nodes' IP addresses and name records. A node has an advertised name, which the cluster map holds, and a seed
//! name, which never changes.

use super::Cluster;
use super::node::{PORT, address};
use crate::world::net::Transport;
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

    /// Gives the stopped node `n` an advertised name and an IP address that were never used. The old ones stop working.
    pub fn change_address(&self, n: usize) {
        let node = &self.nodes[n];
        let number = self.address_changes.get() + 1;
        assert!(!node.is_up(), "a running node cannot change its address");
        self.address_changes.set(number);
        let [high, low] = number.to_be_bytes();
        // No machine has this address, so connections to the old name time out.
        self.net.set_record(&node.profile.borrow().address, SocketAddr::from(([10, 2, 0, 0], PORT)));
        node.profile.borrow_mut().address = address(&format!("node{}-{number}", n + 1));
        node.listen.set(SocketAddr::from(([10, 1, high, low], PORT)));
        self.net.assign(node.listen.get(), node.machine);
        self.update_record(n);
    }

    /// Gives the stopped node `n` a new name and address, so that the cluster does not relate it to its predecessor.
    pub fn rename(&self, n: usize) {
        self.change_address(n);
        self.nodes[n].profile.borrow_mut().name = format!("node{}-{}", n + 1, self.address_changes.get());
    }

    /// Swaps the advertised addresses and the IP addresses of the stopped nodes `a` and `b`.
    pub fn swap_addresses(&self, a: usize, b: usize) {
        self.rotate_addresses(&[a, b]);
        let [first, second] = [a, b].map(|n| &self.nodes[n].profile);
        std::mem::swap(&mut first.borrow_mut().address, &mut second.borrow_mut().address);
        for n in [a, b] {
            self.net.assign(self.nodes[n].listen.get(), self.nodes[n].machine);
            self.update_record(n);
        }
    }

    /// Gives the stopped node `to` the operator's name for node `from`.
    pub fn copy_name(&self, from: usize, to: usize) {
        self.nodes[to].profile.borrow_mut().name = self.nodes[from].profile.borrow().name.clone();
    }

    /// Makes node `n`'s names resolve to its current IP address.
    pub fn update_record(&self, n: usize) {
        let node = &self.nodes[n];
        self.net.set_record(&node.profile.borrow().address, node.listen.get());
        self.net.set_record(&node.seed, node.listen.get());
    }

    /// Blocks or unblocks one transport between node `n` and all other nodes.
    pub fn set_blocked(&self, n: usize, transport: Transport, blocked: bool) {
        let own = self.nodes[n].machine;
        for other in self.nodes.iter().map(|node| node.machine).filter(|other| *other != own) {
            self.net.set_blocked(transport, own, other, blocked);
            self.net.set_blocked(transport, other, own, blocked);
        }
    }

    /// Makes each lookup of node `n`'s names fail after `after_ns`. `None` ends the failures.
    pub fn set_lookup_failure(&self, n: usize, after_ns: Option<u64>) {
        let node = &self.nodes[n];
        self.net.set_lookup_failure(&node.profile.borrow().address, after_ns);
        self.net.set_lookup_failure(&node.seed, after_ns);
    }
}
