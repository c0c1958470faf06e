//! The node's gossip view and its use of memory, which all its stores report alike.

use super::{Counters, nullable};
use crate::address::Address;
use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A node's view of the members, as of its last gossip round. The view is empty before the first round.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GossipView {
    /// The counts of datagrams and errors since the node started.
    pub counters: Counters,
    /// All members, including this node, in ID order.
    pub nodes: Vec<GossipMember>,
    /// The reason why the node does not gossip. The other fields are then empty.
    #[serde(deserialize_with = "nullable")]
    pub stopped: Option<String>,
}

/// One node's view of one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GossipMember {
    /// The member's address.
    pub address: Address,
    /// A number that rises with each start of the member. It is 0 until the member has announced itself.
    pub boot: u32,
    /// The numbers of the member's stores that have failed.
    pub failed_stores: Vec<u16>,
    /// The member.
    pub node: NodeId,
    /// The failure detector's level of suspicion, if this node monitors the member.
    #[serde(deserialize_with = "nullable")]
    pub phi: Option<f64>,
    /// The member's liveness.
    pub state: GossipState,
}

/// The liveness of a member, as one node sees it, from the least to the most evidence of life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GossipState {
    /// This node has heard nothing about the member since it started or since the member was added.
    Unknown,
    /// The member has neither refuted a suspicion nor answered this node's pings.
    Down,
    /// A monitor suspects the member, which still has time to refute the suspicion.
    Suspect,
    /// No monitor suspects the member.
    Alive,
}

impl fmt::Display for GossipState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A node's memory budget and its use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// The size of the block caches of all stores.
    pub block_cache_bytes: u64,
    /// The budget.
    pub budget_bytes: u64,
    /// The largest resident size that the process has had, if that is known.
    #[serde(deserialize_with = "nullable")]
    pub peak_resident_bytes: Option<u64>,
    /// The resident size of the process, or 0 if the node is embedded or `/proc` is not mounted.
    pub resident_bytes: u64,
    /// Whether the node is close to its budget, although it has shrunk its caches.
    pub short: bool,
}
