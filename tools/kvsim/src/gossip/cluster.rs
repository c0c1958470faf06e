//! The simulated nodes and their datagram network, driven by one event queue.

use super::Options;
use super::checker::Checker;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ringkv_core::gossip::{Gossip, Identity, Output};
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{Datagram, Details};
use ringkv_wire::ids::{ClusterId, NodeId, Now};
use std::collections::{BTreeMap, BTreeSet};

pub const MS: u64 = 1_000_000;
/// Size of the IPv4 and UDP headers, which count as traffic.
const HEADER_BYTES: u64 = 28;
/// Number of datagrams that the socket of a paused node holds.
const SOCKET_DATAGRAMS_MAX: usize = 128;
/// The only seed. This name always resolves to the first node.
const SEED: &str = "seed.ringkv.test:7400";

pub fn node_id(index: usize) -> NodeId {
    NodeId(index as u32 + 1)
}

pub fn node_index(node: NodeId) -> usize {
    node.0 as usize - 1
}

fn host_address(host: usize) -> Address {
    format!("host-{host:04}.ringkv.test:7400").parse().expect("a valid address")
}

pub struct Node {
    /// The running process, if there is one.
    pub gossip: Option<Gossip>,
    pub boot: u32,
    pub details: Details,
    /// Nodes exchange datagrams only if they are on the same side.
    pub side: bool,
    /// The time of the one valid tick in the queue.
    tick_ns: u64,
    /// The socket buffer, while the node is paused.
    paused: Option<Vec<Vec<u8>>>,
}

enum Action {
    Tick,
    Deliver(Vec<u8>),
}

pub struct Cluster {
    pub options: Options,
    pub now_ns: u64,
    pub nodes: Vec<Node>,
    pub checker: Checker,
    pub loss_percent: u32,
    /// The sender and the receiver of each link that drops all datagrams.
    pub cuts: BTreeSet<[usize; 2]>,
    pub bytes_sent: u64,
    /// The members in the cluster map. The map keeps the first addresses, as it does while it cannot be updated.
    map: Vec<(NodeId, Address)>,
    /// The node that each address reaches, or `usize::MAX` if the address is no longer in use.
    hosts: BTreeMap<Address, usize>,
    /// Actions and their nodes, by time and then by order of creation.
    queue: BTreeMap<(u64, u64), (usize, Action)>,
    scheduled: u64,
    rng: ChaCha8Rng,
}

impl Cluster {
    /// Creates a cluster whose nodes are all stopped.
    pub fn new(options: Options) -> Cluster {
        let map: Vec<_> = (0..options.nodes).map(|index| (node_id(index), host_address(index))).collect();
        let node = |(_, address): &(NodeId, Address)| {
            let details = Details::new(address.clone());
            Node { gossip: None, boot: 0, details, side: false, tick_ns: 0, paused: None }
        };
        let mut hosts: BTreeMap<_, _> =
            map.iter().map(|(node, address)| (address.clone(), node_index(*node))).collect();
        hosts.extend(SEED.parse().map(|seed| (seed, 0)));
        Cluster {
            options,
            now_ns: 0,
            nodes: map.iter().map(node).collect(),
            checker: Checker::default(),
            loss_percent: options.loss_percent,
            cuts: BTreeSet::new(),
            bytes_sent: 0,
            map,
            hosts,
            queue: BTreeMap::new(),
            scheduled: 0,
            rng: ChaCha8Rng::seed_from_u64(options.seed),
        }
    }

    pub fn now(&self) -> Now {
        Now { boot_ns: self.now_ns, wall_ms: 0 }
    }

    pub fn random_below(&mut self, n: u64) -> u64 {
        ((u128::from(self.rng.next_u64()) * u128::from(n)) >> 64) as u64
    }

    /// Starts a new process on a node. Its first round runs within one interval.
    pub fn start(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.boot += 1;
        let identity = Identity { cluster: ClusterId([1; 16]), node: node_id(index), boot: node.boot };
        let gossip = Gossip::new(identity, node.details.clone(), self.options.settings);
        let gossip = node.gossip.insert(gossip.expect("the options were validated"));
        gossip.set_members(1, self.map.iter().cloned());
        gossip.set_seeds(SEED.parse().into_iter().collect());
        let delay_ns = self.random_below(self.options.settings.interval_ms * MS);
        self.schedule_tick(index, self.now_ns + delay_ns);
    }

    pub fn crash(&mut self, index: usize) {
        self.nodes[index].gossip = None;
    }

    pub fn pause(&mut self, index: usize) {
        self.nodes[index].paused.get_or_insert_default();
    }

    /// Ends a pause. The overdue round runs before the buffered datagrams are read, which is the harder order.
    pub fn resume(&mut self, index: usize) {
        self.schedule_tick(index, self.now_ns);
        for bytes in self.nodes[index].paused.take().unwrap_or_default() {
            self.schedule(self.now_ns, index, Action::Deliver(bytes));
        }
    }

    /// Gives a node an address that was never used. Its old address stops working.
    pub fn move_to_new_host(&mut self, index: usize) {
        self.hosts.insert(self.nodes[index].details.address.clone(), usize::MAX);
        self.set_address(index, host_address(self.hosts.len()));
    }

    /// Gives each node the address of the next one, so every known address reaches the wrong node.
    pub fn rotate_addresses(&mut self) {
        let mut addresses: Vec<_> = self.nodes.iter().map(|node| node.details.address.clone()).collect();
        addresses.rotate_left(1);
        addresses.into_iter().enumerate().for_each(|(index, address)| self.set_address(index, address));
    }

    fn set_address(&mut self, index: usize, address: Address) {
        self.hosts.insert(address.clone(), index);
        let node = &mut self.nodes[index];
        node.details.address = address;
        node.gossip.iter_mut().for_each(|gossip| gossip.set_details(node.details.clone()));
    }

    fn schedule(&mut self, at_ns: u64, index: usize, action: Action) {
        self.scheduled += 1;
        self.queue.insert((at_ns, self.scheduled), (index, action));
    }

    fn schedule_tick(&mut self, index: usize, at_ns: u64) {
        self.nodes[index].tick_ns = at_ns;
        self.schedule(at_ns, index, Action::Tick);
    }

    /// Advances virtual time.
    pub fn advance(&mut self, duration_ns: u64) {
        let end_ns = self.now_ns + duration_ns;
        let mut out = Output::default();
        while let Some(entry) = self.queue.first_entry().filter(|entry| entry.key().0 <= end_ns) {
            self.now_ns = entry.key().0;
            let (index, action) = entry.remove();
            self.perform(index, action, &mut out);
            for event in out.events.drain(..) {
                self.checker.check_event(&self.nodes, index, event);
            }
            for (address, bytes) in out.datagrams.drain(..) {
                self.transmit(index, &address, bytes);
            }
        }
        self.now_ns = end_ns;
    }

    fn perform(&mut self, index: usize, action: Action, out: &mut Output) {
        let now = self.now();
        let Some(Node { gossip: Some(gossip), paused, tick_ns, .. }) = self.nodes.get_mut(index) else { return };
        match (action, paused) {
            (Action::Deliver(bytes), None) => gossip.receive(now, &bytes, out),
            (Action::Deliver(bytes), Some(socket)) if socket.len() < SOCKET_DATAGRAMS_MAX => socket.push(bytes),
            (Action::Tick, None) if *tick_ns == now.boot_ns => {
                gossip.tick(now, self.rng.next_u64(), out);
                // A real timer fires a little late.
                let at_ns = gossip.next_deadline_ns().saturating_add(self.random_below(MS));
                self.schedule_tick(index, at_ns);
            }
            _ => {}
        }
    }

    fn transmit(&mut self, from: usize, address: &Address, mut bytes: Vec<u8>) {
        if let Some(flaw) = self.options.flaw
            && let Ok(mut datagram) = Datagram::decode(&bytes)
        {
            if !flaw(&mut datagram) {
                return;
            }
            bytes = datagram.encode();
        }
        self.checker.check_datagram(from, &bytes);
        self.bytes_sent += bytes.len() as u64 + HEADER_BYTES;
        let Some(&to) = self.hosts.get(address) else { return };
        let connected = self.nodes.get(to).is_some_and(|node| node.side == self.nodes[from].side)
            && !self.cuts.contains(&[from, to]);
        if !connected || self.random_below(100) < u64::from(self.loss_percent) {
            return;
        }
        // Most datagrams take up to 20 ms. One in 100 takes up to 1 s, and one in 100 is duplicated.
        if self.random_below(100) == 0 {
            let at_ns = self.now_ns + self.random_below(1000 * MS);
            self.schedule(at_ns, to, Action::Deliver(bytes.clone()));
        }
        let limit_ms = if self.random_below(100) == 0 { 1000 } else { 20 };
        let at_ns = self.now_ns + self.random_below(limit_ms * MS);
        self.schedule(at_ns, to, Action::Deliver(bytes));
    }
}
