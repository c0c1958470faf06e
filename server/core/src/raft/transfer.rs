//! Leadership transfer (dissertation §3.10).
//!
//! The leader stops accepting proposals, waits until the target has the whole log, and sends it `TimeoutNow`. The
//! target's election bypasses the voting delay that protects the lease. The leader therefore revokes its lease before
//! sending `TimeoutNow`, and takes no new lease in that term.

use super::leader::LeaderTransfer;
use super::{Raft, Role, quorum};
use crate::effects::Effects;
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

impl Raft {
    pub(super) fn on_transfer(&mut self, to: Option<MemberId>, out: &mut Effects) {
        if self.role != Role::Leader || self.leader_state.transfer.is_some() {
            return;
        }
        let config = &self.active_config().1;
        let best = || {
            let voting = self.leader_state.peers.iter().filter(|(member, _)| quorum::is_voter(config, **member));
            voting.max_by_key(|(_, peer)| (peer.matched, peer.last_contact_ns)).map(|(&member, _)| member)
        };
        let Some(to) = to.or_else(best) else { return };
        if to == self.me || !quorum::is_voter(config, to) {
            return;
        }
        let deadline_ns = self.transfer_deadline_ns();
        self.leader_state.transfer = Some(LeaderTransfer { to, deadline_ns, timeout_now_sent: false });
        self.maybe_send_timeout_now(out);
    }

    /// Returns the deadline of a transfer that starts now.
    fn transfer_deadline_ns(&self) -> u64 {
        self.now.boot_ns.saturating_add(2 * self.timer.base_timeout_ns() + self.timer.disk_wait_ns())
    }

    /// Sends `TimeoutNow` to the transfer target once the target has acknowledged the whole log.
    pub(super) fn maybe_send_timeout_now(&mut self, out: &mut Effects) {
        let last = self.log.last_index();
        let Some(transfer) = self.leader_state.transfer.as_mut().filter(|transfer| !transfer.timeout_now_sent) else {
            return;
        };
        let to = transfer.to;
        if self.leader_state.peers.get(&to).is_none_or(|peer| peer.matched < last) {
            return;
        }
        transfer.timeout_now_sent = true;
        self.leader_state.lease_revoked = true;
        self.leader_state.lease_until_ns = 0;
        self.send(to, PeerBody::TimeoutNow, out);
    }

    /// Repeats `TimeoutNow` with each heartbeat, and aborts the transfer if its deadline has passed.
    pub(super) fn tick_transfer(&mut self, out: &mut Effects) {
        let Some(transfer) = self.leader_state.transfer else { return };
        if self.now.boot_ns < transfer.deadline_ns {
            // The writes must not wait for delays that have passed since the start of the transfer.
            let deadline_ns = transfer.deadline_ns.min(self.transfer_deadline_ns());
            self.leader_state.transfer = Some(LeaderTransfer { deadline_ns, ..transfer });
            // A target that has just started ignores the message, and the writes would wait until the deadline.
            if transfer.timeout_now_sent && self.now.boot_ns >= self.leader_state.heartbeat_due_ns {
                self.send(transfer.to, PeerBody::TimeoutNow, out);
            }
            return;
        }
        self.leader_state.transfer = None;
        if transfer.timeout_now_sent {
            // The lease is revoked for the rest of this term. Start a new term to make lease reads possible again.
            self.step_down(out);
            self.campaign(true, out);
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: MemberId, term: u64, out: &mut Effects) {
        let starting = self.now.boot_ns < self.timer.started_ns.saturating_add(super::election::ELECTION_TIMEOUT_NS);
        let from_leader = term == self.term && self.leader == Some(from) && self.role == Role::Follower;
        if from_leader && !starting && quorum::is_voter(&self.active_config().1, self.me) {
            self.counters.leader_transfers_received += 1;
            self.campaign(true, out);
        }
    }
}
