//! The node's gossip view, which is the `gossip` field of a store's status reply (PROTOCOL.md §6.3).

use ringkv_core::gossip::{Gossip, NodeStatus, State};
use ringkv_wire::ids::Now;
use serde::Serialize;
use std::collections::BTreeMap;

/// This node's view of the members. The view is empty before the first round.
#[derive(Debug, Default, Serialize)]
pub struct View {
    /// The reason why the node does not gossip. The other fields are then empty.
    stopped: Option<String>,
    /// All members, including this node, in ID order.
    nodes: Vec<NodeView>,
    /// The [`Counters`](ringkv_core::gossip::Counters) by name, and `socket_errors`.
    counters: BTreeMap<&'static str, u64>,
}

/// The JSON form of a [`NodeStatus`].
#[derive(Debug, Serialize)]
struct NodeView {
    node: u32,
    state: &'static str,
    boot: u32,
    address: String,
    failed_stores: Vec<u16>,
    phi: Option<f64>,
}

impl View {
    pub(super) fn of(gossip: &Gossip, now: Now, socket_errors: u64) -> View {
        let node = |status: NodeStatus<'_>| NodeView {
            node: status.node.0,
            state: match status.state {
                State::Unknown => "unknown",
                State::Alive => "alive",
                State::Suspect => "suspect",
                State::Down => "down",
            },
            boot: status.boot,
            address: status.details.address.to_string(),
            failed_stores: status.details.failed_stores.iter().collect(),
            phi: status.phi,
        };
        let counters = gossip.counters().named().into_iter().chain([("socket_errors", socket_errors)]).collect();
        View { stopped: None, nodes: gossip.nodes(now).map(node).collect(), counters }
    }

    pub(super) fn stopped(reason: String) -> View {
        View { stopped: Some(reason), ..View::default() }
    }
}
