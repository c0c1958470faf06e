//! What gossip reports: datagrams to send, events, the status of each member, and counters.

pub use ringkv_wire::store_status::GossipState as State;

use ringkv_wire::address::Address;
use ringkv_wire::gossip::Details;
use ringkv_wire::ids::NodeId;

/// The work that a call leaves to the caller. Calls append to it, and the caller drains it.
#[derive(Debug, Default)]
pub struct Output {
    /// UDP payloads and their destinations. The caller may drop any that it cannot resolve or send at once.
    pub datagrams: Vec<(Address, Vec<u8>)>,
    /// Changes of this node's view, in order.
    pub events: Vec<Event>,
}

/// A change of this node's view of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member has a new state.
    StateChanged(NodeId, State),
    /// A member has a new boot count, new addresses or new failed stores. [`Gossip::node`](super::Gossip::node)
    /// returns them.
    DetailsChanged(NodeId),
    /// A cluster map with this epoch exists, and the caller should fetch it. Each epoch is reported at most once.
    NewerEpoch(u64),
}

/// One node's view of a member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeStatus<'a> {
    /// The member.
    pub node: NodeId,
    /// The member's liveness.
    pub state: State,
    /// The member's boot count, or 0 if it is not known.
    pub boot: u32,
    /// What the member last announced. While `boot` is 0, this has only the address from the cluster map.
    pub details: &'a Details,
    /// The suspicion level, from 0 to 100, if this node monitors the member. A live node would be this late with a
    /// probability of 10^-phi. The monitor raises a suspicion at 8.
    pub phi: Option<f64>,
}

/// Event counts since the node started. No counter ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Rounds run.
    pub rounds: u64,
    /// Times that a round was more than one interval late, because this node was paused or overloaded.
    pub pauses: u64,
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Payload bytes sent, without UDP and IP headers.
    pub bytes_sent: u64,
    /// Datagrams received, including those dropped.
    pub datagrams_received: u64,
    /// Datagrams dropped because they end within the header or a record.
    pub dropped_truncated: u64,
    /// Datagrams dropped because they exceed 1,200 bytes.
    pub dropped_oversized: u64,
    /// Datagrams dropped for a wrong magic number, version, CRC or field. A datagram that was cut after its header
    /// fails the CRC check.
    pub dropped_corrupt: u64,
    /// Datagrams dropped because they belong to another cluster.
    pub dropped_wrong_cluster: u64,
    /// Datagrams dropped because they are for another node, which had this address before.
    pub dropped_wrong_node: u64,
    /// Datagrams dropped because the sender is not a member.
    pub dropped_unknown_sender: u64,
    /// Datagrams dropped as duplicates, as too old, or as sent before the sender's last restart.
    pub dropped_stale: u64,
    /// Suspicions that this node raised as a monitor.
    pub suspicions_raised: u64,
    /// Suspicions of this node that it refuted. A steady rise indicates a bad link or an overloaded node.
    pub suspicions_refuted: u64,
    /// Times that this node declared a member down.
    pub nodes_declared_down: u64,
    /// Received digests that differed from this node's records.
    pub digest_mismatches: u64,
}

impl Counters {
    /// Returns every counter as a (field name, value) pair.
    pub fn named(&self) -> [(&'static str, u64); 16] {
        [
            ("rounds", self.rounds),
            ("pauses", self.pauses),
            ("datagrams_sent", self.datagrams_sent),
            ("bytes_sent", self.bytes_sent),
            ("datagrams_received", self.datagrams_received),
            ("dropped_truncated", self.dropped_truncated),
            ("dropped_oversized", self.dropped_oversized),
            ("dropped_corrupt", self.dropped_corrupt),
            ("dropped_wrong_cluster", self.dropped_wrong_cluster),
            ("dropped_wrong_node", self.dropped_wrong_node),
            ("dropped_unknown_sender", self.dropped_unknown_sender),
            ("dropped_stale", self.dropped_stale),
            ("suspicions_raised", self.suspicions_raised),
            ("suspicions_refuted", self.suspicions_refuted),
            ("nodes_declared_down", self.nodes_declared_down),
            ("digest_mismatches", self.digest_mismatches),
        ]
    }
}
