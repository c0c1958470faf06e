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

/// The interfaces of all machines.
#[derive(Default)]
pub struct Interfaces {
    /// The bandwidth of each interface in each direction. `None` means unlimited.
    bytes_per_s: Option<u64>,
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
    /// Returns the maximum size of one transmission.
    pub fn segment_bytes(&self) -> usize {
        if self.bytes_per_s.is_some() { SEGMENT_BYTES } else { usize::MAX }
    }

    /// Queues a segment, and returns the time at which it has passed the interfaces of both machines.
    pub fn pass(&mut self, now_ns: u64, from: Machine, to: Machine, bytes: usize) -> u64 {
        let Some(bytes_per_s) = self.bytes_per_s.filter(|_| from != to) else { return now_ns };
        let duration_ns = bytes as u64 * 1_000_000_000 / bytes_per_s.max(1);
        let sender = self.by_machine.entry(from).or_default();
        sender.sent_bytes += bytes as u64;
        sender.send_free_ns = sender.send_free_ns.max(now_ns) + duration_ns;
        let sent_ns = sender.send_free_ns;
        let receiver = self.by_machine.entry(to).or_default();
        receiver.receive_free_ns = receiver.receive_free_ns.max(now_ns) + duration_ns;
        sent_ns.max(receiver.receive_free_ns)
    }
}

impl Net {
    /// Limits every machine to `bytes_per_s` in each direction. `None` removes the limit.
    pub fn set_bandwidth(&self, bytes_per_s: Option<u64>) {
        self.0.state.borrow_mut().interfaces.bytes_per_s = bytes_per_s;
    }

    /// Returns the bytes that all machines have sent over their connections while the bandwidth was limited.
    pub fn sent_bytes(&self) -> u64 {
        self.0.state.borrow().interfaces.by_machine.values().map(|interface| interface.sent_bytes).sum()
    }
}
