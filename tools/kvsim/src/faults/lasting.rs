//! Lasting faults: those that no operator repairs, so that the cluster must serve while they go on.

use super::MS;
use crate::world::cluster::Cluster;
use crate::world::net::{LinkQuality, Machine, PacketFilter};
use crate::world::rng::SimRng;
use ringkv_wire::hello::Link;
use std::rc::Rc;

/// The share of the time for which a starved process runs.
const STARVED_PERCENT: u64 = 12;
/// Interval at which another program takes the space that a node has freed.
const REFILL_NS: u64 = 100 * MS;

/// The machines whose links with a node a network fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Only the other nodes.
    Peers,
    /// Also all clients and tools, unless the fault names one peer.
    Everyone,
}

/// The directions of a node's links that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The links from the node.
    Out,
    /// The links to the node.
    In,
    /// Both.
    Both,
    /// Only the link from the node to the node with this index.
    To(usize),
    /// Only the links between the node and the node with this index.
    With(usize),
}

/// A fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastingFault {
    /// The machine has no power.
    Down,
    /// The process does not run.
    Paused,
    /// The process runs for 12% of each period of this many ms.
    StarvedCpu(u64),
    /// Each disk operation takes half of this many ms to all of it.
    SlowDisk(u64),
    /// No disk operation ends.
    HungDisk,
    /// Another program takes all free space.
    FullDisk,
    /// The links drop everything.
    Cut(Direction),
    /// The links drop some data.
    Filter(Direction, PacketFilter),
    /// The links take this many ms in each direction.
    SlowNetwork(u64),
    /// Only the links between the node and the node with this index take this many ms.
    SlowLink(usize, u64),
    /// The links lose this percentage of the packets in each direction.
    PacketLoss(u64),
    /// The same, for only the transmissions that fill a packet.
    LargePacketLoss(u64),
    /// The network interface carries this many kbit/s in each direction, also for the clients.
    NarrowLink(u64),
}

impl LastingFault {
    /// Draws a fault that a cluster must tolerate on a minority of each shard.
    pub fn for_minority(rng: &SimRng) -> LastingFault {
        let direction = *rng.pick(&[Direction::Out, Direction::In, Direction::Both]);
        *rng.pick(&[
            *rng.pick(&[LastingFault::Down, LastingFault::Paused]),
            LastingFault::StarvedCpu(rng.between(70, *rng.pick(&[150, 2_000]))),
            LastingFault::SlowDisk(rng.between(150, *rng.pick(&[500, 3_000]))),
            LastingFault::HungDisk,
            LastingFault::FullDisk,
            LastingFault::Cut(direction),
            LastingFault::Filter(direction, PacketFilter::Above(1_400)),
            LastingFault::Filter(direction, PacketFilter::Of(*rng.pick(&[Link::Control, Link::Append, Link::Bulk]))),
            LastingFault::SlowNetwork(rng.between(100, 1_000)),
            LastingFault::PacketLoss(30),
            LastingFault::NarrowLink(300),
        ])
    }

    /// Draws a fault of the link to the node with the index `peer`.
    pub fn for_link(rng: &SimRng, peer: usize) -> LastingFault {
        let direction = *rng.pick(&[Direction::To(peer), Direction::With(peer)]);
        *rng.pick(&[
            LastingFault::Cut(direction),
            LastingFault::Filter(direction, PacketFilter::Above(1_400)),
            LastingFault::Filter(direction, PacketFilter::Of(*rng.pick(&[Link::Control, Link::Append, Link::Bulk]))),
            LastingFault::SlowLink(peer, rng.between(100, 1_000)),
        ])
    }

    /// Returns the other end of a fault that affects only one link.
    pub fn peer(self) -> Option<usize> {
        match self {
            LastingFault::Cut(direction) | LastingFault::Filter(direction, _) => match direction {
                Direction::To(peer) | Direction::With(peer) => Some(peer),
                Direction::Out | Direction::In | Direction::Both => None,
            },
            LastingFault::SlowLink(peer, _) => Some(peer),
            _ => None,
        }
    }

    /// Draws 1 to 3 faults that only slow a cluster down, even if all nodes have them.
    pub fn for_all(rng: &SimRng) -> Vec<LastingFault> {
        let faults = [
            LastingFault::StarvedCpu(rng.between(20, 200)),
            LastingFault::SlowDisk(rng.between(50, 600)),
            LastingFault::SlowNetwork(rng.between(20, 400)),
        ];
        let first = *rng.pick(&faults);
        faults.into_iter().filter(|&fault| fault == first || rng.ratio(1, 4)).collect()
    }

    /// Returns the longest commit time if all nodes have this fault: a round trip, a write and a sync.
    pub fn commit_ms(self) -> u64 {
        match self {
            LastingFault::StarvedCpu(ms) | LastingFault::SlowDisk(ms) | LastingFault::SlowNetwork(ms) => 2 * ms,
            _ => unreachable!("{self:?} does not only slow a cluster down"),
        }
    }

    /// Gives node `n` this fault until the virtual time `until_ns`. A fault of its links spares the clients.
    pub async fn inject(self, cluster: Rc<Cluster>, n: usize, until_ns: u64) {
        self.inject_reaching(Reach::Peers, cluster, n, until_ns).await;
    }

    /// Like [`LastingFault::inject`], on the links with the machines in `reach`.
    pub async fn inject_reaching(self, reach: Reach, cluster: Rc<Cluster>, n: usize, until_ns: u64) {
        let exec = &cluster.exec;
        let node = &cluster.nodes[n];
        self.set(reach, &cluster, n, true);
        match self {
            LastingFault::HungDisk => node.latency.hang_until(until_ns),
            LastingFault::StarvedCpu(period_ms) => {
                // The nodes do not run at the same times.
                exec.sleep(n as u64 * period_ms * MS / 3).await;
                while exec.now_ns() + period_ms * MS <= until_ns {
                    for (is_paused, percent) in [(true, 100 - STARVED_PERCENT), (false, STARVED_PERCENT)] {
                        cluster.pause(n, is_paused);
                        exec.sleep(period_ms * MS * percent / 100).await;
                    }
                }
            }
            LastingFault::FullDisk => {
                while exec.now_ns() < until_ns {
                    self.set(reach, &cluster, n, true);
                    exec.sleep(REFILL_NS).await;
                }
            }
            _ => {}
        }
        exec.sleep_until(until_ns).await;
        self.set(reach, &cluster, n, false);
    }

    fn set(self, reach: Reach, cluster: &Cluster, n: usize, is_on: bool) {
        let net = &cluster.net;
        let node = &cluster.nodes[n];
        let others = match (self.peer(), reach) {
            (Some(peer), _) => vec![cluster.nodes[peer].machine],
            (None, Reach::Peers) => {
                cluster.nodes.iter().map(|it| it.machine).filter(|it| *it != node.machine).collect()
            }
            (None, Reach::Everyone) => vec![Machine::ANY],
        };
        let links = |direction| {
            let others = others.iter().copied();
            let has_outbound = direction != Direction::In;
            let has_inbound = !matches!(direction, Direction::Out | Direction::To(_));
            let outbound = others.clone().map(|to| (node.machine, to)).filter(|_| has_outbound);
            let inbound = others.map(|from| (from, node.machine)).filter(|_| has_inbound);
            Vec::from_iter(outbound.chain(inbound)).into_iter()
        };
        match self {
            LastingFault::Down if is_on => cluster.kill(n, true),
            LastingFault::Down => cluster.start(n),
            LastingFault::Paused => cluster.pause(n, is_on),
            LastingFault::SlowDisk(ms) => node.latency.set_slow(if is_on { (ms * MS / 2, ms * MS) } else { (0, 0) }),
            LastingFault::FullDisk => {
                node.is_filled.set(is_on);
                cluster.has_filled_disk.set(true);
                node.disk().set_size(is_on.then(|| node.disk().used()));
            }
            LastingFault::Cut(direction) => links(direction).for_each(|(from, to)| net.set_cut(from, to, is_on)),
            LastingFault::Filter(direction, filter) => {
                links(direction).for_each(|(from, to)| net.set_filter(from, to, is_on.then_some(filter)));
            }
            LastingFault::SlowNetwork(ms) | LastingFault::SlowLink(_, ms) => {
                let slow = LinkQuality { delay_ns: (ms * MS * 9 / 10, ms * MS), stalls_per_10k: 0, ..cluster.plan.lan };
                links(Direction::Both).for_each(|(from, to)| net.set_quality(from, to, is_on.then_some(slow)));
            }
            LastingFault::PacketLoss(loss_percent) | LastingFault::LargePacketLoss(loss_percent) => {
                let lost_bytes_min = if matches!(self, LastingFault::PacketLoss(_)) { 0 } else { 1_400 };
                let lossy = LinkQuality { loss_percent, lost_bytes_min, ..cluster.plan.lan };
                links(Direction::Both).for_each(|(from, to)| net.set_quality(from, to, is_on.then_some(lossy)));
            }
            LastingFault::NarrowLink(kbit_per_s) => net.set_narrow(node.machine, is_on.then_some(125 * kbit_per_s)),
            LastingFault::StarvedCpu(_) | LastingFault::HungDisk => {}
        }
    }
}
