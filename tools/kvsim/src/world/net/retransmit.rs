//! TCP retransmission, user timeout and keepalive.
//!
//! Unacknowledged bytes are retransmitted with exponential backoff until `TCP_USER_TIMEOUT` closes the connection.
//! Stores also use keepalive to detect a dead peer on an idle connection.
//!
//! Bytes are acknowledged on arrival unless the reverse link is slow or cut. If only the acknowledgements are lost, new
//! bytes keep arriving. This is harsher than real TCP, which would retransmit only its oldest segment.

use super::conn::{Conn, Endpoint, Net, State};
use super::{Machine, Transport};
use ringkv_wire::hello::Role;
use std::collections::VecDeque;

/// Time on the sender's clock after which unacknowledged data closes the connection. It matches the `TCP_USER_TIMEOUT`
/// that the production node and client set.
pub const USER_TIMEOUT_NS: u64 = 5_000_000_000;
/// The first retransmission timeout, which doubles with each attempt. This is Linux's minimum, which applies on fast
/// links.
pub(super) const INITIAL_RTO_NS: u64 = 200_000_000;
/// Idle time after which a store's host sends a keepalive probe.
const KEEPALIVE_NS: u64 = 10_000_000_000;
/// An acknowledgement with a shorter delay than this takes effect immediately.
const INSTANT_ACK_NS: u64 = 50_000_000;

/// Tracks the unacknowledged transmissions of one end.
#[derive(Default)]
pub struct Unacked {
    /// The send time of each unacknowledged transmission, oldest first.
    sent_ns: VecDeque<u64>,
    /// The numbers of transmissions that have arrived and that have been acknowledged.
    arrived: u64,
    acked: u64,
    /// If the queued bytes were lost, the time of their first attempt. They wait for the next retransmission.
    lost_ns: Option<u64>,
    /// Whether a user timeout check is scheduled.
    timer_armed: bool,
}

impl Unacked {
    /// Records a transmission. Its send time is never earlier than that of the previous one.
    pub fn on_sent(&mut self, at_ns: u64) {
        self.sent_ns.push_back(self.sent_ns.back().map_or(at_ns, |last| at_ns.max(*last)));
    }

    /// Records the arrival of the next transmission and returns its sequence number, starting at 1.
    pub fn on_arrived(&mut self) -> u64 {
        self.arrived += 1;
        self.arrived
    }

    /// Acknowledges all arrived transmissions up to and including `number`.
    pub fn on_acked(&mut self, number: u64) {
        while self.acked < number.min(self.arrived) {
            self.acked += 1;
            self.sent_ns.pop_front();
        }
    }

    /// Records that the queued bytes, first attempted at `first_ns`, were lost.
    pub fn on_lost(&mut self, first_ns: u64) {
        self.lost_ns = Some(first_ns);
    }

    /// Forgets the lost attempt, because the queue was discarded.
    pub fn clear_lost(&mut self) {
        self.lost_ns = None;
    }

    /// Returns whether the queued bytes are waiting for a retransmission.
    pub fn awaits_retransmit(&self) -> bool {
        self.lost_ns.is_some()
    }

    /// Returns whether any data is unacknowledged.
    pub fn has_unacked(&self) -> bool {
        self.oldest_ns().is_some()
    }

    /// Returns the time at which the oldest unacknowledged data was first sent.
    fn oldest_ns(&self) -> Option<u64> {
        self.sent_ns.front().copied().or(self.lost_ns)
    }
}

/// Returns the first retransmission time after `now_ns` for data first sent at `first_ns`.
fn next_retransmit_ns(first_ns: u64, now_ns: u64) -> u64 {
    let mut at_ns = first_ns + INITIAL_RTO_NS;
    let mut wait_ns = INITIAL_RTO_NS;
    while at_ns <= now_ns {
        wait_ns *= 2;
        at_ns += wait_ns;
    }
    at_ns
}

impl Endpoint {
    fn virtual_duration_ns(&self, ns: u64) -> u64 {
        self.sink.as_ref().map_or(ns, |port| port.virtual_duration_ns(ns))
    }
}

impl State {
    /// Returns whether both machines are up and the link from `from` to `to` is not cut.
    pub fn is_reachable(&self, from: Machine, to: Machine) -> bool {
        self.carries(Transport::Tcp, from, to)
    }
}

impl Conn {
    /// Returns the end on `side` and the opposite end, if both exist.
    fn both_ends(&self, side: usize) -> Option<(&Endpoint, &Endpoint)> {
        Some((self.ends[side].as_ref()?, self.ends[1 - side].as_ref()?))
    }
}

impl Net {
    /// Schedules a user timeout check for this end's oldest unacknowledged data, unless one is already scheduled.
    pub(super) fn arm_user_timeout(&self, id: u64, side: usize) {
        let due_ns = {
            let mut state = self.0.state.borrow_mut();
            let end = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut());
            let Some(end) = end.filter(|end| !end.unacked.timer_armed) else { return };
            let Some(oldest_ns) = end.unacked.oldest_ns() else { return };
            end.unacked.timer_armed = true;
            oldest_ns + end.virtual_duration_ns(USER_TIMEOUT_NS)
        };
        self.run_after(due_ns.saturating_sub(self.0.exec.now_ns()), move |net| net.check_user_timeout(id, side));
    }

    fn check_user_timeout(&self, id: u64, side: usize) {
        let timed_out = {
            let mut state = self.0.state.borrow_mut();
            let Some(end) = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) else { return };
            end.unacked.timer_armed = false;
            let timeout_ns = end.virtual_duration_ns(USER_TIMEOUT_NS);
            end.unacked.oldest_ns().is_some_and(|oldest_ns| oldest_ns + timeout_ns <= self.0.exec.now_ns())
        };
        if timed_out {
            self.abort(id, side);
            self.schedule_keepalive(id, 1 - side);
        } else {
            self.arm_user_timeout(id, side);
        }
    }

    /// Acknowledges a transmission from `side` that has just arrived. The acknowledgement is lost if the reverse link
    /// is cut.
    pub(super) fn acknowledge(&self, id: u64, side: usize) {
        let mut state = self.0.state.borrow_mut();
        let Some((sender, receiver)) = state.conns.get(&id).and_then(|conn| conn.both_ends(side)) else { return };
        let sender = sender.machine;
        let receiver = receiver.machine;
        let reachable = state.is_reachable(receiver, sender);
        let ack_delay_ns = state.quality(receiver, sender).delay_ns.0;
        let Some(end) = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) else { return };
        let number = end.unacked.on_arrived();
        if reachable && ack_delay_ns < INSTANT_ACK_NS {
            end.unacked.on_acked(number);
        } else if reachable {
            drop(state);
            self.run_after(ack_delay_ns, move |net| net.on_ack(id, side, number));
        }
    }

    fn on_ack(&self, id: u64, side: usize, number: u64) {
        let mut state = self.0.state.borrow_mut();
        if let Some(end) = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) {
            end.unacked.on_acked(number);
        }
    }

    /// Schedules the next retransmission on the `affected` connections, after a link has healed or a machine has come
    /// up.
    pub(super) fn schedule_retransmits(&self, affected: impl Fn(u64, &Conn) -> bool) {
        let now_ns = self.0.exec.now_ns();
        let mut retransmits = Vec::new();
        for (&id, conn) in self.0.state.borrow().conns.iter().filter(|(id, conn)| affected(**id, conn)) {
            for (side, end) in conn.ends.iter().enumerate() {
                let oldest_ns = end.as_ref().and_then(|end| end.unacked.oldest_ns());
                retransmits.extend(oldest_ns.map(|first_ns| (id, side, next_retransmit_ns(first_ns, now_ns))));
            }
        }
        for (id, side, at_ns) in retransmits {
            self.run_after(at_ns - now_ns, move |net| net.retransmit(id, side));
        }
    }

    /// Retransmits one end's unacknowledged data.
    fn retransmit(&self, id: u64, side: usize) {
        let mut state = self.0.state.borrow_mut();
        let Some((end, other)) = state.conns.get(&id).and_then(|conn| conn.both_ends(side)) else { return };
        let forward = state.is_reachable(end.machine, other.machine);
        let reverse = state.is_reachable(other.machine, end.machine);
        if !forward || !end.unacked.has_unacked() {
            return;
        }
        if !other.has_kernel_state(self.0.exec.now_ns()) {
            drop(state);
            return self.send_reset(id, side);
        }
        let Some(end) = state.conns.get_mut(&id).and_then(|conn| conn.ends[side].as_mut()) else { return };
        if reverse {
            end.unacked.on_acked(end.unacked.arrived);
        }
        let first_ns = end.unacked.lost_ns.take();
        drop(state);
        if let Some(first_ns) = first_ns {
            self.transmit(id, side, first_ns);
        }
    }

    /// Schedules a keepalive probe after the other end has vanished silently. Only stores send keepalives.
    pub(super) fn schedule_keepalive(&self, id: u64, side: usize) {
        let wait_ns = {
            let state = self.0.state.borrow();
            let Some(conn) = state.conns.get(&id) else { return };
            let end = conn.ends[side].as_ref().filter(|_| side == 1 || conn.hello.role == Role::Store);
            end.filter(|end| end.sink.is_some()).map(|end| end.virtual_duration_ns(KEEPALIVE_NS))
        };
        if let Some(wait_ns) = wait_ns {
            self.run_after(wait_ns, move |net| net.probe_keepalive(id, side));
        }
    }

    /// Closes the connection: immediately if the peer's machine replies with a reset, otherwise after the user timeout.
    fn probe_keepalive(&self, id: u64, side: usize) {
        let wait_ns = {
            let state = self.0.state.borrow();
            let Some((end, other)) = state.conns.get(&id).and_then(|conn| conn.both_ends(side)) else { return };
            let now_ns = self.0.exec.now_ns();
            let a = end.machine;
            let b = other.machine;
            let responds = state.is_reachable(a, b) && state.is_reachable(b, a) && other.silent_until_ns <= now_ns;
            if responds { 0 } else { end.virtual_duration_ns(USER_TIMEOUT_NS) }
        };
        self.run_after(wait_ns, move |net| net.abort(id, side));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retransmits_back_off_exponentially() {
        let second = |now_ms: u64| next_retransmit_ns(1_000, 1_000 + now_ms * 1_000_000) - 1_000;
        let ms: Vec<u64> = [0, 199, 200, 700, 1_400, 3_000].iter().map(|now| second(*now) / 1_000_000).collect();
        assert_eq!(ms, [200, 200, 600, 1_400, 3_000, 6_200]);
    }

    #[test]
    fn oldest_unacked_send_is_tracked() {
        let mut unacked = Unacked::default();
        assert_eq!(unacked.oldest_ns(), None);
        unacked.on_sent(30);
        unacked.on_sent(20);
        unacked.on_lost(50);
        assert_eq!(unacked.oldest_ns(), Some(30));
        unacked.on_acked(2);
        assert_eq!(unacked.oldest_ns(), Some(30), "data must arrive before it is acknowledged");
        assert_eq!((unacked.on_arrived(), unacked.on_arrived()), (1, 2));
        unacked.on_acked(1);
        assert_eq!(unacked.oldest_ns(), Some(30), "send times must not decrease");
        unacked.on_acked(2);
        assert_eq!(unacked.oldest_ns(), Some(50));
    }
}
