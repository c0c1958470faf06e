//! The checkers of the gossip simulation. They compare each node's view with the true state of the cluster.

use super::cluster::{Node, node_id, node_index};
use ringkv_core::gossip::{Event, State};
use ringkv_wire::ids::Now;
use ringkv_wire::limits::DATAGRAM_BYTES_MAX;
use std::collections::BTreeSet;

const VIOLATIONS_MAX: usize = 5;

/// The findings of one scenario.
#[derive(Default)]
pub struct Checker {
    /// Nodes that any node may declare down, because the scenario made them unreachable.
    pub unreachable: BTreeSet<usize>,
    /// The two sides of a partition, which may declare each other down. Empty without a partition.
    pub sides: Vec<bool>,
    pub false_deaths: u64,
    pub violations: Vec<String>,
}

impl Checker {
    pub fn report(&mut self, violation: String) {
        if self.violations.len() < VIOLATIONS_MAX {
            self.violations.push(violation);
        }
    }

    pub fn check_event(&mut self, nodes: &[Node], observer: usize, event: Event) {
        let Event::StateChanged(node, State::Down) = event else { return };
        let index = node_index(node);
        let separated = self.sides.get(index) != self.sides.get(observer);
        if nodes[index].gossip.is_some() && !separated && !self.unreachable.contains(&index) {
            self.false_deaths += 1;
            self.report(format!("false death: {} declared the running {node} down", node_id(observer)));
        }
    }

    pub fn check_datagram(&mut self, sender: usize, bytes: &[u8]) {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            self.report(format!("oversized datagram: {} sent {} bytes", node_id(sender), bytes.len()));
        }
    }
}

/// Describes the first error in the view of `observer`, if it runs and has one.
///
/// A crashed node, or one on the other side of a partition, must be down. Any other node must be known with its current
/// boot count and details, and must not be down. It may be suspect, because loss raises suspicions at any time.
pub fn view_error(nodes: &[Node], observer: usize, now: Now) -> Option<String> {
    let views = nodes[observer].gossip.as_ref()?.nodes(now);
    nodes.iter().zip(views).find_map(|(node, view)| {
        let reachable = node.gossip.is_some() && node.side == nodes[observer].side;
        let error = match view.state {
            State::Down if !reachable => return None,
            _ if !reachable => "undetected death",
            State::Down | State::Unknown => "undetected live node",
            _ if *view.details != node.details => "outdated address",
            _ if view.boot != node.boot => "outdated boot count",
            _ => return None,
        };
        let observer = node_id(observer);
        let address = &view.details.address;
        Some(format!("{error}: {observer} sees {} as {:?}, boot {}, at {address}", view.node, view.state, view.boot))
    })
}
