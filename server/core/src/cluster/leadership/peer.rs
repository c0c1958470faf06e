//! Judges the links between this store and one peer.
//!
//! An open connection proves little: a path with a wrong MTU works until its first large packet. Each link therefore
//! carries a heartbeat or a probe every few ticks, and some probes of the bulk link fill a packet. TCP delivers in
//! order, so nothing arrives behind data that is stuck. The *receiver* notices the silence, and reports it in its
//! heartbeats. Any byte counts, so a large transfer on a slow link is no stall.
//!
//! A link that loses only some large packets rarely stalls, and the small heartbeats pass it at once. The receiver
//! therefore counts the heartbeats that overtake a probe. That delay is added to the round trip at both ends.
//!
//! With a wrong MTU, a new connection seems to work again. A stall therefore ends only after a fully padded probe has
//! passed. The control and append links are never padded: if all paths have that fault, they keep small calls alive.

use super::{MS, Priority, SAMPLE_NS_MAX};
use ringkv_wire::hello::Link;
use ringkv_wire::msg::heartbeat::{PADDED_PROBE_BYTES, StoreHeartbeat, StoreState};

/// A link that delivers nothing for this many ticks has stalled. A paused store counts no ticks, so it blames no peer.
const SILENT_TICKS: u32 = 12;
/// The ticks between two probes of the append and bulk links.
const PROBE_TICKS: u32 = 4;
/// The most ticks between two echoes on a sound link. The ticks of both stores have jitter.
const ECHO_TICKS: u32 = 3;
/// The average time between two ticks.
const TICK_NS: u64 = 120 * MS;
/// The ticks between two probes that fill an Ethernet packet. A wrong MTU is then found within about 2 s.
const PACKET_PROBE_TICKS: u32 = 2 * PROBE_TICKS;
/// The size of those probes. It keeps the traffic of an idle link near that of its heartbeats.
const PACKET_PROBE_BYTES: usize = 1_500;
/// The ticks between two probes that fill a jumbo frame.
const JUMBO_PROBE_TICKS: u32 = 16 * PROBE_TICKS;
/// The ticks between two pairs of such probes to a demoted store.
const LOAD_PROBE_TICKS: u32 = 8 * PROBE_TICKS;
/// The ticks after which a stalled link is opened anew. After a congestion, TCP may wait minutes to retransmit.
const RECONNECT_TICKS: u32 = 64;
/// The ticks after which a probe that was late no longer counts. Its delay would otherwise hide the next fault.
const LATE_TICKS: u32 = 4 * PROBE_TICKS;
/// The ticks that a store needs to find itself slow, once it has peers to compare with.
const JUDGED_TICKS: u32 = 40;
/// The cap on the delays that a peer reports, so that the limits that follow from them cannot overflow.
pub(super) const REPORTED_NS_MAX: u64 = u64::MAX >> 8;

/// What to do with the links to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Send a probe on the append and bulk links, with this many bytes on the bulk link. It does not arrive if earlier
    /// data is stuck.
    Send(usize),
    /// Open those two links anew.
    Reconnect,
    /// Open the control link anew.
    ReconnectControl,
}

/// What a store knows about one of its peers. All times are boot times.
#[derive(Debug, Default)]
pub(super) struct Peer {
    last: Option<StoreHeartbeat>,
    /// The arrival of the last heartbeat.
    arrived_ns: u64,
    /// The moving average of the round trip on the control link.
    pub round_trip_ns: u64,
    /// The ticks since each link from the peer has delivered anything.
    control_ticks: u32,
    append_ticks: u32,
    bulk_ticks: u32,
    /// The heartbeats since the append and the bulk link have delivered anything, or `None` before their first bytes.
    overtaking_heartbeats: [Option<u32>; 2],
    /// The decaying maximum of the time by which those links were later than the control link.
    late_ns: u64,
    /// The ticks since a probe was last overdue.
    punctual_ticks: u32,
    /// The ticks since the store became a peer.
    known_ticks: u32,
    /// Whether the links have yet to deliver a fully padded probe after a stall.
    is_unproven: bool,
    /// The ticks since the peer has echoed a heartbeat.
    unechoed_ticks: u32,
    /// The ticks for which the peer has reported a stalled link.
    stalled_ticks: u32,
    /// The time since which a link has been stalled in either direction, or the peer has been slow or unable.
    pub faulty_since_ns: Option<u64>,
}

impl Peer {
    /// Records a heartbeat. `started_ns` is the start of this store.
    pub fn on_heartbeat(&mut self, now_ns: u64, started_ns: u64, mut heartbeat: StoreHeartbeat) {
        // A replaced connection can still deliver old heartbeats. A reboot also lowers the time, but after a gap.
        let is_older = self.last.as_ref().is_some_and(|last| heartbeat.sent_ns < last.sent_ns);
        if is_older && now_ns < self.arrived_ns + u64::from(ECHO_TICKS) * TICK_NS {
            return;
        }
        // Clock drift can put an echo a little into the future. Any other one is from before a restart.
        let is_echo_of_this_boot = (started_ns + 1..now_ns + SAMPLE_NS_MAX).contains(&heartbeat.echo_ns);
        if is_echo_of_this_boot {
            self.unechoed_ticks = 0;
            let sample_ns = (now_ns.saturating_sub(heartbeat.echo_ns) + self.late_ns).min(SAMPLE_NS_MAX);
            // The first sample counts in full (RFC 6298 §2.2), or a store would look fast after each start.
            let smoothed_ns = if self.round_trip_ns == 0 { sample_ns } else { self.round_trip_ns };
            self.round_trip_ns = (3 * smoothed_ns + sample_ns) / 4;
        }
        heartbeat.state.sync_ns = heartbeat.state.sync_ns.min(REPORTED_NS_MAX);
        heartbeat.state.delay_ns = heartbeat.state.delay_ns.min(REPORTED_NS_MAX);
        heartbeat.machine_ns = heartbeat.machine_ns.map(|ns| ns.min(REPORTED_NS_MAX));
        heartbeat.commit_ns = heartbeat.commit_ns.map(|ns| ns.min(REPORTED_NS_MAX));
        self.last = Some(heartbeat);
        self.arrived_ns = now_ns;
        self.overtaking_heartbeats.iter_mut().flatten().for_each(|count| *count = count.saturating_add(1));
        self.on_link_data(Link::Control, false);
    }

    /// Records that `link` has delivered bytes. `is_proof` tells whether they end a stall.
    pub fn on_link_data(&mut self, link: Link, is_proof: bool) {
        match link {
            Link::Append => {
                self.append_ticks = 0;
                self.overtaking_heartbeats[0] = Some(0);
            }
            Link::Bulk => {
                self.bulk_ticks = 0;
                self.overtaking_heartbeats[1] = Some(0);
            }
            _ => self.control_ticks = 0,
        }
        // The links share a path, so a large packet on one of them is a proof for all that deliver.
        if is_proof && !self.has_silent_link() {
            self.is_unproven = false;
        }
    }

    fn has_silent_link(&self) -> bool {
        self.control_ticks.max(self.append_ticks).max(self.bulk_ticks) >= SILENT_TICKS
    }

    pub fn tick(&mut self, now_ns: u64) {
        for ticks in [&mut self.control_ticks, &mut self.append_ticks, &mut self.bulk_ticks, &mut self.unechoed_ticks] {
            *ticks = ticks.saturating_add(1);
        }
        self.known_ticks = self.known_ticks.saturating_add(1);
        self.is_unproven |= self.has_silent_link();
        let reports_stall = self.heartbeat().is_some_and(|heartbeat| heartbeat.is_link_stalled);
        self.stalled_ticks = if reports_stall { self.stalled_ticks.saturating_add(1) } else { 0 };
        // A saturated link or disk stalls only now and then, but a transfer from it may never end.
        let is_slow = self.state().is_some_and(|state| matches!(state.priority, Priority::Slow | Priority::Unable));
        self.faulty_since_ns = (self.is_stalled() || is_slow).then(|| self.faulty_since_ns.unwrap_or(now_ns));
        let late_ns = self.present_late_ns();
        self.punctual_ticks = if late_ns > 0 { 0 } else { self.punctual_ticks.saturating_add(1) };
        self.late_ns = if self.punctual_ticks < LATE_TICKS { late_ns.max(self.late_ns / 16 * 15) } else { 0 };
    }

    /// Returns whether the peer may have a fault that it has not found yet, because it had no peers before.
    pub fn is_new(&self) -> bool {
        self.known_ticks < JUDGED_TICKS
    }

    /// Returns the time for which a probe is overdue. A stalled link has no delay, which would lengthen the timeouts.
    fn present_late_ns(&self) -> u64 {
        let heartbeats = self.overtaking_heartbeats.into_iter().flatten().max().filter(|_| !self.is_unproven);
        // The heartbeat that leaves together with a probe may arrive on either side of it.
        let late_ticks = heartbeats.unwrap_or(0).saturating_sub(PROBE_TICKS + 1);
        u64::from(late_ticks.min(SILENT_TICKS)) * TICK_NS
    }

    /// Returns the time for which an echo is overdue, up to that after which a silent link has stalled.
    pub fn unechoed_ns(&self) -> u64 {
        u64::from(self.unechoed_ticks.min(SILENT_TICKS).saturating_sub(ECHO_TICKS)) * TICK_NS
    }

    /// Returns the echo for a heartbeat at this tick, or 0 unless the peer was heard since the previous one.
    pub fn echo_ns(&self, now_ns: u64) -> u64 {
        let is_fresh = self.control_ticks == 1;
        // The wait for this tick is no part of the round trip.
        let held_ns = now_ns.saturating_sub(self.arrived_ns);
        match &self.last {
            Some(last) if is_fresh => last.sent_ns.wrapping_add(held_ns).saturating_sub(self.late_ns),
            _ => 0,
        }
    }

    /// Returns the probe that is due at the store's tick number `ticks`.
    pub fn probe(&self, ticks: u32) -> Option<Probe> {
        // A narrow link shows only under load, which a demoted store lacks.
        let is_load_due = ticks % LOAD_PROBE_TICKS < 2 && self.state().is_some_and(|state| state.is_demoted);
        // Further attempts are rarer, because a peer that lacks the newest map never echoes.
        let is_control_stuck = self.unechoed_ticks % (2 * RECONNECT_TICKS) == RECONNECT_TICKS;
        match self.stalled_ticks {
            _ if is_control_stuck => Some(Probe::ReconnectControl),
            0 if is_load_due || ticks.is_multiple_of(JUMBO_PROBE_TICKS) => Some(Probe::Send(PADDED_PROBE_BYTES)),
            0 if ticks.is_multiple_of(PACKET_PROBE_TICKS) => Some(Probe::Send(PACKET_PROBE_BYTES)),
            stalled @ 1.. if stalled.is_multiple_of(RECONNECT_TICKS) => Some(Probe::Reconnect),
            // A padded probe directly follows the first report, and each reconnect.
            stalled if stalled % PROBE_TICKS == 1 => Some(Probe::Send(PADDED_PROBE_BYTES)),
            _ => ticks.is_multiple_of(PROBE_TICKS).then_some(Probe::Send(0)),
        }
    }

    /// Returns the last heartbeat, however old it is.
    pub fn last_heartbeat(&self) -> Option<&StoreHeartbeat> {
        self.last.as_ref()
    }

    /// Returns the last heartbeat, if the heartbeats still arrive.
    pub fn heartbeat(&self) -> Option<&StoreHeartbeat> {
        self.last_heartbeat().filter(|_| self.control_ticks < SILENT_TICKS)
    }

    /// Returns the state of the peer if its heartbeats arrive.
    pub fn state(&self) -> Option<&StoreState> {
        self.heartbeat().map(|heartbeat| &heartbeat.state)
    }

    /// Returns whether the peer reports a commit time of at least half of `round_trip_ns`.
    pub fn has_link_as_slow(&self, round_trip_ns: u64) -> bool {
        self.heartbeat().and_then(|heartbeat| heartbeat.commit_ns).is_some_and(|ns| 2 * ns >= round_trip_ns)
    }

    /// Returns whether the peer's heartbeats arrive, or its bulk link delivers.
    pub fn is_alive(&self) -> bool {
        self.heartbeat().is_some() || self.bulk_ticks < SILENT_TICKS
    }

    /// Returns whether a link from the peer to this store has stalled.
    pub fn is_inbound_stalled(&self) -> bool {
        debug_assert!(self.is_unproven || !self.has_silent_link(), "a silent link needs a proof");
        self.is_unproven
    }

    /// Returns whether any link has stalled, in either direction.
    pub fn is_stalled(&self) -> bool {
        self.is_inbound_stalled() || self.stalled_ticks > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_of_a_replaced_connection_is_ignored_but_not_that_of_a_rebooted_peer() {
        let heartbeat =
            |sent_ms, echo_ms| StoreHeartbeat { sent_ns: sent_ms * MS, echo_ns: echo_ms * MS, ..Default::default() };
        let sent_ms = |peer: &Peer| peer.last_heartbeat().map(|last| last.sent_ns / MS);
        let mut peer = Peer::default();
        peer.on_heartbeat(10_000 * MS, 0, heartbeat(50_000, 9_999));
        let round_trip_ns = peer.round_trip_ns;
        peer.on_heartbeat(10_100 * MS, 0, heartbeat(47_000, 7_000));
        assert_eq!((sent_ms(&peer), peer.round_trip_ns), (Some(50_000), round_trip_ns));
        peer.on_heartbeat(11_000 * MS, 0, heartbeat(500, 0));
        assert_eq!(sent_ms(&peer), Some(500));
    }
}
