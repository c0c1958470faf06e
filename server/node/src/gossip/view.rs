//! The node's gossip view, which is the `gossip` field of a store's status reply (PROTOCOL.md §6.3).

use ringkv_core::gossip::{Gossip, NodeStatus, State};
use ringkv_wire::address::Address;
use ringkv_wire::ids::{NodeId, Now};
use ringkv_wire::store_status::{GossipMember, GossipView, named_counters};

/// This node's view of the members. The view is empty before the first round.
#[derive(Debug, Default)]
pub struct View(GossipView);

impl View {
    /// Returns a copy for a status reply.
    pub fn status(&self) -> GossipView {
        self.0.clone()
    }

    /// Returns the address that `node` has announced since this node started.
    ///
    /// The address of a down node is withheld. That node may have moved to where UDP does not reach it, and the cluster
    /// map then has the newer address.
    pub fn announced_address(&self, node: NodeId) -> Option<&Address> {
        self.node(node).filter(|view| view.boot != 0 && view.state != State::Down).map(|view| &view.address)
    }

    /// Returns whether gossip has declared `node` down, or the node has announced that all its `stores` have failed.
    pub fn is_down(&self, node: NodeId, stores: u16) -> bool {
        let all_failed = |view: &GossipMember| stores > 0 && view.failed_stores.len() >= stores.into();
        self.node(node).is_some_and(|view| view.state == State::Down || all_failed(view))
    }

    /// Returns the members in `state`.
    pub fn members_in(&self, state: State) -> impl Iterator<Item = NodeId> {
        self.0.nodes.iter().filter(move |view| view.state == state).map(|view| view.node)
    }

    /// Returns the highest phi of the members that this node monitors, or 0 if there are none.
    pub fn phi_max(&self) -> f64 {
        self.0.nodes.iter().filter_map(|view| view.phi).filter(|phi| phi.is_finite()).fold(0.0, f64::max)
    }

    /// Returns the counter `name`, or 0 if the view has none.
    pub fn counter(&self, name: &str) -> u64 {
        self.0.counters.get(name).map_or(0, |count| *count)
    }

    fn node(&self, node: NodeId) -> Option<&GossipMember> {
        self.0.nodes.binary_search_by_key(&node, |view| view.node).ok().map(|at| &self.0.nodes[at])
    }

    pub(super) fn of(gossip: &Gossip, now: Now, socket_errors: u64) -> View {
        let node = |status: NodeStatus<'_>| GossipMember {
            node: status.node,
            state: status.state,
            boot: status.boot,
            address: status.details.address.clone(),
            failed_stores: status.details.failed_stores.iter().collect(),
            phi: status.phi,
        };
        let counters = named_counters(gossip.counters().named().chain([("socket_errors", socket_errors)]));
        View(GossipView { stopped: None, nodes: gossip.nodes(now).map(node).collect(), counters })
    }

    pub(super) fn stopped(reason: String) -> View {
        View(GossipView { stopped: Some(reason), ..GossipView::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_see_only_announced_addresses_and_count_failed_nodes_as_down() {
        let node = |node, state, boot, failed_stores: &[u16]| {
            let address = "db:1".parse().unwrap();
            let failed_stores = failed_stores.to_vec();
            GossipMember { node: NodeId(node), state, boot, address, failed_stores, phi: None }
        };
        let nodes = vec![
            node(1, State::Unknown, 0, &[]),
            node(2, State::Alive, 1, &[0]),
            node(3, State::Alive, 1, &[0, 1]),
            node(4, State::Down, 1, &[]),
        ];
        let view = View(GossipView { nodes, ..GossipView::default() });
        let ids = [1, 2, 3, 4, 5].map(NodeId);
        assert_eq!(ids.map(|id| view.announced_address(id).is_some()), [false, true, true, false, false]);
        assert_eq!(ids.map(|id| view.is_down(id, 2)), [false, false, true, true, false]);
    }
}
