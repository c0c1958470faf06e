//! Judges the links between this store and one peer.
//!
//! An open connection proves little: a path with a wrong MTU works until its first large packet. Each link therefore
//! carries a heartbeat or an empty probe every few ticks. TCP delivers in order, so nothing arrives behind data that is
//! stuck. The *receiver* notices the silence, and reports it in its heartbeats. Any byte counts, so a large transfer on
//! a slow link is no stall.
//!
//! A new connection on such a path would seem to work again. A stall therefore ends only after a padded probe has
//! passed on the append and the bulk link. The control link is never padded: if all paths have that fault, it keeps the
//! leases and the reads alive.

use super::SAMPLE_NS_MAX;
use ringkv_wire::hello::Link;
use ringkv_wire::msg::heartbeat::{StoreHeartbeat, StoreState};

/// A link that delivers nothing for this many ticks has stalled. A paused store counts no ticks, so it blames no peer.
const SILENT_TICKS: u32 = 12;
/// The ticks between two probes of the append and bulk links.
const PROBE_TICKS: u32 = 4;
/// The ticks after which a stalled link is opened anew. TCP does not close a connection that is still acknowledged.
const RECONNECT_TICKS: u32 = 64;
/// The cap on the delays that a peer reports, so that the limits that follow from them cannot overflow.
pub(super) const REPORTED_NS_MAX: u64 = u64::MAX >> 8;

/// What to do with the append and bulk links to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Send an empty probe. It does not arrive if earlier data is stuck.
    Empty,
    /// Send a padded probe, which proves that the link works again.
    Padded,
    /// Open the links anew.
    Reconnect,
}

/// One link from the peer to this store.
#[derive(Debug, Default)]
struct Inbound {
    /// The ticks since the link delivered anything.
    silent_ticks: u32,
    /// Whether the link has yet to deliver a heartbeat or a padded probe after a stall.
    is_unproven: bool,
}

impl Inbound {
    fn is_silent(&self) -> bool {
        self.silent_ticks >= SILENT_TICKS
    }
}

/// What a store knows about one of its peers. All times are boot times.
#[derive(Debug, Default)]
pub(super) struct Peer {
    last: Option<StoreHeartbeat>,
    /// The arrival of the last heartbeat.
    arrived_ns: u64,
    /// The moving average of the round trip on the control link.
    pub round_trip_ns: u64,
    control: Inbound,
    append: Inbound,
    bulk: Inbound,
    /// The ticks for which the peer has reported a stalled link.
    stalled_ticks: u32,
}

impl Peer {
    /// Records a heartbeat. `started_ns` is the start of this store.
    pub fn on_heartbeat(&mut self, now_ns: u64, started_ns: u64, mut heartbeat: StoreHeartbeat) {
        // Clock drift can put an echo a little into the future. Any other one is from before a restart.
        let is_echo_of_this_boot = (started_ns + 1..now_ns + SAMPLE_NS_MAX).contains(&heartbeat.echo_ns);
        if is_echo_of_this_boot {
            let sample_ns = now_ns.saturating_sub(heartbeat.echo_ns).min(SAMPLE_NS_MAX);
            self.round_trip_ns = (3 * self.round_trip_ns + sample_ns) / 4;
        }
        heartbeat.state.sync_ns = heartbeat.state.sync_ns.min(REPORTED_NS_MAX);
        heartbeat.state.delay_ns = heartbeat.state.delay_ns.min(REPORTED_NS_MAX);
        self.last = Some(heartbeat);
        self.arrived_ns = now_ns;
        self.on_link_data(Link::Control, true);
    }

    /// Records that `link` has delivered bytes. `is_proof` tells whether they end its stall.
    pub fn on_link_data(&mut self, link: Link, is_proof: bool) {
        let inbound = match link {
            Link::Append => &mut self.append,
            Link::Bulk => &mut self.bulk,
            _ => &mut self.control,
        };
        inbound.silent_ticks = 0;
        if is_proof {
            inbound.is_unproven = false;
        }
    }

    pub fn tick(&mut self) {
        let mut links = [&mut self.control, &mut self.append, &mut self.bulk];
        for link in &mut links {
            link.silent_ticks = link.silent_ticks.saturating_add(1);
        }
        // The links share a path, so the others may work only because they have carried no large packet yet.
        if links.iter().any(|link| link.is_silent()) {
            for link in links {
                link.is_unproven = true;
            }
        }
        let reports_stall = self.heartbeat().is_some_and(|heartbeat| heartbeat.is_link_stalled);
        self.stalled_ticks = if reports_stall { self.stalled_ticks.saturating_add(1) } else { 0 };
    }

    /// Returns the echo for a heartbeat at this tick, or 0 unless the peer was heard since the previous one.
    pub fn echo_ns(&self, now_ns: u64) -> u64 {
        let is_fresh = self.control.silent_ticks == 1;
        // The wait for this tick is no part of the round trip.
        let held_ns = now_ns.saturating_sub(self.arrived_ns);
        match &self.last {
            Some(last) if is_fresh => last.sent_ns.wrapping_add(held_ns),
            _ => 0,
        }
    }

    /// Returns the probe that is due at the store's tick number `ticks`.
    pub fn probe(&self, ticks: u32) -> Option<Probe> {
        match self.stalled_ticks {
            0 => ticks.is_multiple_of(PROBE_TICKS).then_some(Probe::Empty),
            stalled if stalled.is_multiple_of(RECONNECT_TICKS) => Some(Probe::Reconnect),
            // A padded probe directly follows the first report, and each reconnect.
            stalled => (stalled % PROBE_TICKS == 1).then_some(Probe::Padded),
        }
    }

    /// Returns the last heartbeat, however old it is.
    pub fn last_heartbeat(&self) -> Option<&StoreHeartbeat> {
        self.last.as_ref()
    }

    /// Returns the last heartbeat, if the heartbeats still arrive.
    pub fn heartbeat(&self) -> Option<&StoreHeartbeat> {
        self.last_heartbeat().filter(|_| !self.control.is_silent())
    }

    /// Returns the state of the peer if its heartbeats arrive.
    pub fn state(&self) -> Option<&StoreState> {
        self.heartbeat().map(|heartbeat| &heartbeat.state)
    }

    /// Returns whether the peer's heartbeats arrive, or its bulk link delivers.
    pub fn is_alive(&self) -> bool {
        self.heartbeat().is_some() || !self.bulk.is_silent()
    }

    /// Returns whether a link from the peer to this store has stalled.
    pub fn is_inbound_stalled(&self) -> bool {
        let links = [&self.control, &self.append, &self.bulk];
        debug_assert!(links.iter().all(|link| link.is_unproven || !link.is_silent()), "a silent link needs a proof");
        links.iter().any(|link| link.is_unproven)
    }

    /// Returns whether any link has stalled, in either direction.
    pub fn is_stalled(&self) -> bool {
        self.is_inbound_stalled() || self.stalled_ticks > 0
    }
}
