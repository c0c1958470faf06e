//! Network interfaces of limited bandwidth.
//!
//! Each machine has one FIFO queue for sending and one for receiving. A connection has at most one segment in those
//! queues, so connections share the bandwidth evenly, as TCP flows do. A small message waits for one segment of every
//! other active connection, and for all earlier bytes of its own.

use super::Machine;
use super::conn::Net;
use std::collections::BTreeMap;

/// Maximum number of bytes that a connection passes to its interface at once.
const SEGMENT_BYTES: usize = 32 << 10;
/// The segment size on a narrow interface, where a large segment would delay the other connections for a second.
const PACKET_BYTES: usize = 1_400;

/// The interfaces of all machines.
#[derive(Default)]
pub struct Interfaces {
    /// The bandwidth of each interface in each direction. `None` means unlimited.
    bytes_per_s: Option<u64>,
    /// The bandwidths of the interfaces that a fault has made narrow.
    pub narrow: BTreeMap<Machine, u64>,
    by_machine: BTreeMap<Machine, Interface>,
}

#[derive(Default)]
struct Interface {
    /// The virtual times at which the send queue and the receive queue become empty.
    send_free_ns: u64,
    receive_free_ns: u64,
    sent_bytes: u64,
}

impl Interfaces {
    /// Returns the maximum size of one transmission from `from` to `to`.
    pub fn segment_bytes(&self, from: Machine, to: Machine) -> usize {
        if self.narrow.contains_key(&from) || self.narrow.contains_key(&to) {
            PACKET_BYTES
        } else if self.bytes_per_s.is_some() {
            SEGMENT_BYTES
        } else {
            usize::MAX
        }
    }

    /// Queues a segment, and returns the time at which it has passed the interfaces of both machines.
    pub fn pass(&mut self, now_ns: u64, from: Machine, to: Machine, bytes: usize) -> u64 {
        let [sending_ns, receiving_ns] = [from, to].map(|machine| self.duration_ns(machine, bytes));
        if from == to || sending_ns + receiving_ns == 0 {
            return now_ns;
        }
        let sender = self.by_machine.entry(from).or_default();
        sender.sent_bytes += bytes as u64;
        sender.send_free_ns = sender.send_free_ns.max(now_ns) + sending_ns;
        let sent_ns = sender.send_free_ns;
        let receiver = self.by_machine.entry(to).or_default();
        receiver.receive_free_ns = receiver.receive_free_ns.max(now_ns) + receiving_ns;
        sent_ns.max(receiver.receive_free_ns)
    }

    fn duration_ns(&self, machine: Machine, bytes: usize) -> u64 {
        let bytes_per_s = self.narrow.get(&machine).copied().or(self.bytes_per_s);
        bytes_per_s.map_or(0, |bytes_per_s| bytes as u64 * 1_000_000_000 / bytes_per_s.max(1))
    }
}

impl Net {
    /// Limits every machine to `bytes_per_s` in each direction. `None` removes the limit.
    pub fn set_bandwidth(&self, bytes_per_s: Option<u64>) {
        self.0.state.borrow_mut().interfaces.bytes_per_s = bytes_per_s;
    }

    /// Limits one machine to `bytes_per_s` in each direction. `None` restores the bandwidth of the others.
    pub fn set_narrow(&self, machine: Machine, bytes_per_s: Option<u64>) {
        let narrow = &mut self.0.state.borrow_mut().interfaces.narrow;
        match bytes_per_s {
            Some(bytes_per_s) => narrow.insert(machine, bytes_per_s),
            None => narrow.remove(&machine),
        };
    }

    /// Returns the bytes that all machines have sent over their connections while the bandwidth was limited.
    pub fn sent_bytes(&self) -> u64 {
        self.0.state.borrow().interfaces.by_machine.values().map(|interface| interface.sent_bytes).sum()
    }
}
