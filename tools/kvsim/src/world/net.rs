//! The virtual network: machines, the links between them, TCP-like connections and datagrams.
//!
//! Connections model TCP as an application sees it. Bytes arrive in order or the connection closes, so packet loss
//! appears as a stall or a disconnect.
//!
//! - A link can be slow, stall at random, lose packets, corrupt bytes, or be cut in one direction.
//! - A link can drop only the large packets, or only those of one kind of peer connection.
//! - The machines' network interfaces can have a limited bandwidth, which all their connections share.
//! - Bytes sent over a cut link arrive with the first retransmission after it heals. If they stay unacknowledged for 5
//!   s, the connection closes.
//! - When a process dies, its kernel closes its connections. Bytes that were already sent still arrive.
//! - When a machine loses power, its peers are not notified. They find out when they send, or through keepalive.
//! - Every connect looks its name up again. A record can be stale, and a lookup can fail at once or after a delay.

mod conn;
mod connect;
mod datagram;
mod delivery;
mod dns;
mod inject;
mod interface;
mod late;
mod retransmit;

pub use conn::{EventSink, Net};
pub use late::LateDelivery;

/// A transport protocol, for faults that block only one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// Connections.
    Tcp,
    /// Datagrams.
    Udp,
}

/// The data that a link drops, while it carries handshakes and all other data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketFilter {
    /// Transmissions above this number of bytes, as on a path with a wrong MTU.
    Above(usize),
    /// The data of the peer connections of this kind, as on one broken path among several.
    Of(ringkv_wire::hello::Link),
}

/// Identifies a machine on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(pub usize);

impl Machine {
    /// At one end of a faulty link, this stands for all other machines, including those that are added later.
    pub const ANY: Machine = Machine(usize::MAX);
}

/// Returns the keys under which a fault of the link from `from` to `to` can be stored, the most specific first.
fn link_keys(from: Machine, to: Machine) -> impl Iterator<Item = (Machine, Machine)> {
    // The stores of one node reach each other without its network interface.
    let count = if from == to { 1 } else { 3 };
    [(from, to), (from, Machine::ANY), (Machine::ANY, to)].into_iter().take(count)
}

/// The properties of one direction of a link between two machines.
#[derive(Clone, Copy, Debug)]
pub struct LinkQuality {
    /// Minimum and maximum propagation delay, in nanoseconds.
    pub delay_ns: (u64, u64),
    /// Number of sends per 10,000 that stall.
    pub stalls_per_10k: u64,
    /// Minimum and maximum duration of a stall, in nanoseconds.
    pub stall_ns: (u64, u64),
    /// The percentage of the packets that are lost. A connection retransmits them with exponential backoff.
    pub loss_percent: u64,
    /// Smaller transmissions than this are spared that loss.
    pub lost_bytes_min: usize,
    /// Bandwidth in bytes per second.
    pub bytes_per_s: u64,
    /// Number of sends per 10,000 that arrive with one corrupted byte, as if TCP's checksum had missed it.
    pub corruptions_per_10k: u64,
}

impl LinkQuality {
    /// A healthy local network.
    pub const LAN: LinkQuality = LinkQuality {
        delay_ns: (50_000, 300_000),
        stalls_per_10k: 2,
        stall_ns: (5_000_000, 250_000_000),
        loss_percent: 0,
        lost_bytes_min: 0,
        bytes_per_s: 1_000_000_000,
        corruptions_per_10k: 0,
    };
}

#[cfg(test)]
mod tests;
