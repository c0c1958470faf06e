//! The periodic round: heartbeats, monitoring, suspicion timeouts, pushes and reconnection.

use super::monitor::Monitor;
use super::{Gossip, Output, State};
use ringkv_wire::address::Address;
use ringkv_wire::gossip::{ANY_NODE, Kind, Record};
use ringkv_wire::ids::{NodeId, Now};
use ringkv_wire::splitmix::SplitMix64;

/// Number of monitors of each node.
const MONITORS: usize = 3;
/// Rounds for which a node waits for a refutation to arrive by gossip, before it pings the suspect itself.
const SUSPICION_ROUNDS: u32 = 6;
/// Number of unanswered pings, one per round, after which a suspect is down.
const SUSPICION_PINGS: u32 = 6;
/// Maximum number of suspects that one round pings. The others wait, so a mass failure takes longer to confirm.
const PINGS_PER_ROUND_MAX: usize = 32;
/// Rounds between attempts to reach a seed and a down node, while a majority is alive.
const RECONNECT_ROUNDS: u32 = 10;

impl Gossip {
    /// Runs a round if one is due, and otherwise does nothing. `random` is 64 fresh random bits.
    ///
    /// A round sends 3 heartbeats and `fanout` pushes. After failures it also sends at most 36 pings and 1 datagram
    /// to a seed.
    pub fn tick(&mut self, now: Now, random: u64, out: &mut Output) {
        if now.boot_ns < self.next_round_ns {
            return;
        }
        self.detect_pause(now);
        self.next_round_ns = now.boot_ns.saturating_add(self.settings.interval_ns());
        self.counters.rounds += 1;
        let mut random = SplitMix64(random);

        let trusted = self.members.order.iter().copied().filter(|&node| self.members.is_trusted(node));
        for node in trusted.take(MONITORS).collect::<Vec<_>>() {
            self.contact(Kind::Heartbeat, node, out);
        }
        self.check_monitored_nodes(now, out);
        self.advance_suspicions(out);
        let targets = self.pick_targets(&mut random);
        if targets.is_empty() || !self.knows_live_majority() || self.rounds_to_reconnect == 0 {
            self.rounds_to_reconnect = RECONNECT_ROUNDS;
            self.reconnect(&mut random, out);
        }
        self.rounds_to_reconnect -= 1;
        for (node, address) in targets {
            self.push(node, address, out);
        }
    }

    /// Monitors the preceding members up to the third trusted one. A node whose monitors are all suspect therefore
    /// gets new ones without waiting for them to be down.
    fn check_monitored_nodes(&mut self, now: Now, out: &mut Output) {
        let mut previous = std::mem::take(&mut self.monitors);
        let mut trusted = Vec::new();
        for &node in self.members.order.iter().rev() {
            let monitor = previous.remove(&node);
            let monitor = monitor.unwrap_or_else(|| Monitor::new(now.boot_ns, self.settings.interval_ns()));
            self.monitors.insert(node, monitor);
            trusted.extend(self.members.is_trusted(node).then_some(node));
            if trusted.len() == MONITORS {
                break;
            }
        }
        for node in trusted {
            let Some(monitor) = self.monitors.get_mut(&node).filter(|m| m.is_late(now.boot_ns)) else { continue };
            if monitor.raise_suspicion(now.boot_ns)
                && let Some(member) = self.members.get(node)
            {
                self.counters.suspicions_raised += 1;
                self.members.merge(&Record { suspect: true, ..member.record.clone() }, out);
                self.members.enqueue(node);
            }
            // The node may have another view of who its monitors are, so the monitor asks for a heartbeat.
            self.contact(Kind::Ping, node, out);
        }
    }

    fn advance_suspicions(&mut self, out: &mut Output) {
        let mut to_ping = Vec::new();
        let mut down = Vec::new();
        for (&node, suspicion) in &mut self.members.suspects {
            suspicion.rounds = suspicion.rounds.saturating_add(1);
            if suspicion.pings == SUSPICION_PINGS {
                down.push(node);
            } else if suspicion.rounds > SUSPICION_ROUNDS && to_ping.len() < PINGS_PER_ROUND_MAX {
                suspicion.pings += 1;
                to_ping.push(node);
            }
        }
        self.counters.nodes_declared_down += down.len() as u64;
        down.into_iter().for_each(|node| self.members.declare_down(node, out));
        to_ping.into_iter().for_each(|node| self.contact(Kind::Ping, node, out));
    }

    /// Picks up to `fanout` distinct live members: each is the first one after a random place in the order.
    fn pick_targets(&self, random: &mut SplitMix64) -> Vec<(NodeId, Address)> {
        let mut targets: Vec<(NodeId, Address)> = Vec::new();
        for _ in 0..self.settings.fanout {
            let (before, after) = self.members.order.split_at(random.below(self.members.order.len()));
            let unused = after.iter().chain(before).filter(|&&node| targets.iter().all(|target| target.0 != node));
            let found = unused.filter_map(|&node| self.members.get(node)).find(|member| member.state == State::Alive);
            let Some(member) = found else { break };
            targets.push((member.record.node, member.record.details.address.clone()));
        }
        targets
    }

    /// Returns whether this node and the live members are a majority. After all addresses have changed, the nodes may
    /// form groups that know nothing of each other, and all but one of those groups are minorities.
    fn knows_live_majority(&self) -> bool {
        let others = self.members.order.iter().filter_map(|&node| self.members.get(node));
        let live = others.filter(|member| member.state == State::Alive).count();
        2 * (live + 1) > self.members.order.len() + 1
    }

    /// Contacts one down node, which ends a partition, and one seed, which helps if the known addresses are outdated.
    fn reconnect(&mut self, random: &mut SplitMix64, out: &mut Output) {
        if let Some(&node) = self.members.down.iter().nth(random.below(self.members.down.len())) {
            self.contact(Kind::Ping, node, out);
        }
        // A random choice could miss the only running seed for many rounds.
        if let Some(seed) = self.seeds.first().cloned() {
            self.seeds.rotate_left(1);
            // Changes are left out: a seed that does not exist would use up their pushes.
            let digest = self.members.next_digest();
            let datagram = self.datagram(Kind::Push(digest), ANY_NODE);
            self.send(seed, &datagram, out);
        }
    }

    fn push(&mut self, node: NodeId, address: Address, out: &mut Output) {
        let digest = self.members.next_digest();
        let mut datagram = self.datagram(Kind::Push(digest), node);
        datagram.records = self.members.take_changes(datagram.free_bytes());
        self.send(address, &datagram, out);
    }
}
