//! Network faults: partitions, connection resets, delayed messages and degraded links.

use super::{Fault, MS};
use crate::plan::FaultKind;
use crate::world::net::{LateDelivery, LinkQuality, Machine, Net, Transport};

impl Fault {
    pub(super) async fn inject_net_fault(&self) {
        match self.kind {
            FaultKind::Isolate => self.isolate().await,
            FaultKind::PauseMachine => self.pause_machine().await,
            FaultKind::Partition => self.partition().await,
            FaultKind::PartitionPair | FaultKind::PartitionOneWay => {
                self.partition_pair(self.kind == FaultKind::PartitionPair).await
            }
            FaultKind::Flap => self.flap().await,
            FaultKind::PartitionClient => self.partition_client().await,
            FaultKind::Reset => {
                let (a, b) = self.random_pair();
                self.net().reset_one(a, b);
            }
            FaultKind::HalfOpen => {
                let (a, b) = self.random_pair();
                self.net().half_open(a, b, self.rng.between(1, 10_000) * MS);
            }
            FaultKind::OldMessages => self.old_messages().await,
            FaultKind::LateRequests => self.hold_requests(),
            FaultKind::BlockUdp => self.block(Transport::Udp).await,
            FaultKind::BlockTcp => self.block(Transport::Tcp).await,
            _ => self.bad_link().await,
        }
    }

    fn net(&self) -> &Net {
        &self.cluster().net
    }

    fn machines(&self) -> Vec<Machine> {
        self.enabled_nodes().into_iter().map(|n| self.nodes()[n].machine).collect()
    }

    /// Returns two different random machines, at least one of which is a node.
    fn random_pair(&self) -> (Machine, Machine) {
        let a = self.nodes()[self.random_node()].machine;
        let mut all = self.machines();
        all.extend(self.injector.client_machines());
        all.retain(|m| *m != a);
        let b = *self.rng.pick(&all);
        if self.rng.ratio(1, 2) { (a, b) } else { (b, a) }
    }

    /// Cuts or heals every link between the two groups, in both directions.
    pub(super) fn set_partition(&self, one: &[Machine], other: &[Machine], cut: bool) {
        for &a in one {
            for &b in other {
                self.net().set_cut(a, b, cut);
                self.net().set_cut(b, a, cut);
            }
        }
    }

    /// Blocks one transport between a node and all others, possibly for longer than gossip needs to declare it down.
    async fn block(&self, transport: Transport) {
        let n = self.random_node();
        self.cluster().set_blocked(n, transport, true);
        self.sleep_between_ms(500, 15_000).await;
        self.cluster().set_blocked(n, transport, false);
    }

    fn hold_requests(&self) {
        let delay_ns = self.rng.between(1, *self.rng.pick(&[2_000, 15_000, 15_000, 120_000])) * MS;
        let node = self.nodes()[self.random_node()].machine;
        let until_ns = self.cluster().exec.now_ns() + delay_ns;
        for client in self.injector.clients.machines() {
            self.net().deliver_next_late(client, node, Some(LateDelivery { from_bytes: b"", until_ns }));
        }
        self.net().deliver_next_late(
            self.operator().machine,
            node,
            Some(LateDelivery { from_bytes: b"ticket", until_ns }),
        );
    }

    async fn isolate(&self) {
        let isolated = self.nodes()[self.random_node()].machine;
        let mut others = self.machines();
        if self.rng.ratio(1, 2) {
            others.extend(self.injector.client_machines());
        }
        others.retain(|m| *m != isolated);
        self.set_partition(&[isolated], &others, true);
        self.sleep_between_ms(50, 6_000).await;
        self.set_partition(&[isolated], &others, false);
    }

    async fn pause_machine(&self) {
        let n = self.random_node();
        let paused = self.nodes()[n].machine;
        let mut peers = self.machines();
        peers.retain(|machine| *machine != paused);
        self.cluster().pause_machine(n);
        self.set_partition(&[paused], &peers, true);
        self.sleep_between_ms(20, 2_000).await;
        self.cluster().pause(n, false);
        self.set_partition(&[paused], &peers, false);
    }

    async fn partition_client(&self) {
        let client = *self.rng.pick(&self.injector.client_machines());
        let machines = self.machines();
        self.set_partition(&[client], &machines, true);
        self.sleep_between_ms(50, 4_000).await;
        self.set_partition(&[client], &machines, false);
    }

    /// Splits the nodes into two groups. Each client joins one group or stays connected to both.
    async fn partition(&self) {
        let mut sides = [Vec::new(), Vec::new()];
        let machines = self.machines();
        let count = machines.len();
        let first = self.rng.below(machines.len() as u64) as usize;
        for (n, machine) in machines.into_iter().enumerate() {
            // Fix one node on each side so that neither group is empty.
            let side = if n == first {
                0
            } else if n == (first + 1) % count {
                1
            } else {
                self.rng.below(2)
            };
            sides[side as usize].push(machine);
        }
        for client in self.injector.client_machines() {
            if let Some(side) = sides.get_mut(self.rng.below(3) as usize) {
                side.push(client);
            }
        }
        self.set_partition(&sides[0], &sides[1], true);
        self.sleep_between_ms(50, 6_000).await;
        self.set_partition(&sides[0], &sides[1], false);
    }

    async fn partition_pair(&self, both: bool) {
        let (a, b) = self.random_pair();
        self.net().set_cut(a, b, true);
        self.net().set_cut(b, a, both);
        self.sleep_between_ms(50, 6_000).await;
        self.net().set_cut(a, b, false);
        self.net().set_cut(b, a, false);
    }

    async fn flap(&self) {
        let (a, b) = self.random_pair();
        let both = self.rng.ratio(1, 2);
        for _ in 0..self.rng.between(2, 12) {
            self.net().set_cut(a, b, true);
            self.net().set_cut(b, a, both);
            self.sleep_between_ms(100, 500).await;
            self.net().set_cut(a, b, false);
            self.net().set_cut(b, a, false);
            self.sleep_between_ms(100, 500).await;
        }
    }

    /// Blocks or delays one of a node's outgoing links, then restarts the node, so that messages from the old process
    /// arrive after the new one has started.
    async fn old_messages(&self) {
        let n = self.random_node();
        let from = self.nodes()[n].machine;
        let to = *self.rng.pick(&self.machines());
        let slow = self.rng.between(2_000, 30_000) * MS;
        let slow = LinkQuality { delay_ns: (slow, slow + 1_000 * MS), ..LinkQuality::LAN };
        let cut = self.rng.ratio(1, 2);
        if cut {
            self.net().set_cut(from, to, true);
        } else {
            self.net().set_quality(from, to, Some(slow));
        }
        self.sleep_between_ms(50, 1_000).await;
        self.cluster().kill(n, false);
        self.sleep_between_ms(20, 500).await;
        self.cluster().start(n);
        if cut {
            // Test both short and long cuts: the sender's kernel drops the connection after 5 s.
            self.sleep_between_ms(100, *self.rng.pick(&[2_000, 60_000])).await;
            self.net().set_cut(from, to, false);
        } else {
            self.net().set_quality(from, to, None);
        }
    }

    async fn bad_link(&self) {
        let (a, b) = self.random_pair();
        let slow = LinkQuality {
            delay_ns: *self.rng.pick(&[(MS, 20 * MS), (20 * MS, 100 * MS), (100 * MS, 500 * MS)]),
            stalls_per_10k: *self.rng.pick(&[100, 1_000, 3_000]),
            stall_ns: (100 * MS, 1_000 * MS),
            bytes_per_s: *self.rng.pick(&[125_000, 12_500_000]),
            ..LinkQuality::LAN
        };
        let corrupting =
            LinkQuality { corruptions_per_10k: *self.rng.pick(&[10, 300, 3_000]), ..self.cluster().plan.lan };
        let bad = if self.kind == FaultKind::CorruptLink { corrupting } else { slow };
        self.net().set_quality(a, b, Some(bad));
        self.net().set_quality(b, a, Some(bad));
        self.sleep_between_ms(200, 6_000).await;
        self.net().set_quality(a, b, None);
        self.net().set_quality(b, a, None);
    }
}
