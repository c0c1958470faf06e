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

crate::counters! {
    /// Event counts since the node started. No counter ever decreases.
    Counters:

    /// Rounds run.
    rounds,
    /// Times that a round was more than one interval late, because this node was paused or overloaded.
    pauses,
    /// Datagrams sent.
    datagrams_sent,
    /// Payload bytes sent, without UDP and IP headers.
    bytes_sent,
    /// Datagrams received, including those dropped.
    datagrams_received,
    /// Datagrams dropped because they end within the header or a record.
    dropped_truncated,
    /// Datagrams dropped because they exceed 1,200 bytes.
    dropped_oversized,
    /// Datagrams dropped for a wrong magic number, version, CRC or field. A datagram that was cut after its header
    /// fails the CRC check.
    dropped_corrupt,
    /// Datagrams dropped because they belong to another cluster.
    dropped_wrong_cluster,
    /// Datagrams dropped because they are for another node, which had this address before.
    dropped_wrong_node,
    /// Datagrams dropped because the sender is not a member.
    dropped_unknown_sender,
    /// Datagrams dropped as duplicates, as too old, or as sent before the sender's last restart.
    dropped_stale,
    /// Suspicions that this node raised as a monitor.
    suspicions_raised,
    /// Suspicions of this node that it refuted. A steady rise indicates a bad link or an overloaded node.
    suspicions_refuted,
    /// Times that this node declared a member down.
    nodes_declared_down,
    /// Received digests that differed from this node's records.
    digest_mismatches,
}
