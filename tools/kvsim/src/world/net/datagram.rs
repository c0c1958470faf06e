//! UDP datagrams. They share the cuts, delays and corruption of a link. Where a connection would stall, a datagram is
//! lost.

use super::conn::Net;
use super::{Machine, Transport};
use crate::world::executor::TaskGroup;
use bytes::Bytes;
use ringkv_wire::address::Address;
use std::net::SocketAddr;
use std::rc::Rc;

/// A bound UDP port.
pub struct Socket {
    pub group: TaskGroup,
    receive: Rc<dyn Fn(Bytes)>,
}

impl Net {
    /// Passes the datagrams for `at` to `receive`, until the process `group` dies.
    pub fn bind(&self, at: SocketAddr, group: TaskGroup, receive: Rc<dyn Fn(Bytes)>) {
        self.0.state.borrow_mut().sockets.insert(at, Socket { group, receive });
    }

    /// Sends a datagram, which may be lost, corrupted or reordered.
    pub fn send_datagram(&self, from: Machine, to: &Address, mut bytes: Bytes) {
        let state = self.0.state.borrow();
        let Ok(at) = state.dns.peek(to) else { return };
        let Some(&to) = state.machine_by_addr.get(&at) else { return };
        let quality = state.quality(from, to);
        let rng = &self.0.rng;
        let lost_per_10k =
            quality.stalls_per_10k + if quality.lost_bytes_min == 0 { 100 * quality.loss_percent } else { 0 };
        if !state.carries(Transport::Udp, from, to) || rng.ratio(lost_per_10k, 10_000) {
            return;
        }
        if rng.ratio(quality.corruptions_per_10k, 10_000) {
            bytes = self.corrupt_one_byte(&bytes);
        }
        self.run_after(rng.between(quality.delay_ns.0, quality.delay_ns.1), move |net| {
            let receive = net.0.state.borrow().sockets.get(&at).map(|socket| socket.receive.clone());
            if let Some(receive) = receive {
                receive(bytes);
            }
        });
    }
}
