//! The table of link health, which every protocol of a store asks.
//!
//! An open connection is no proof: a path with a wrong MTU works until its first large packet. The table therefore
//! combines four sources:
//!
//! - The state of the connections.
//! - The heartbeats, for the stores that share a shard with this one.
//! - The confirmations of the reports, for the meta leader.
//! - For all other stores, a broken connection. It makes the link suspect until a new one has outlasted a padded probe.

use super::{LINKS, LinkState, PeerLink, PeerLinks};
use ringkv_core::link_health::LinkHealth;
use ringkv_wire::hello::Link;
use ringkv_wire::ids::{Now, StoreId};
use ringkv_wire::msg::heartbeat::PADDED_PROBE_BYTES;
use std::collections::BTreeSet;

/// The time for which a connection must outlast a probe, ns. `TCP_USER_TIMEOUT` closes it after 5 s without an ACK.
const PROBE_NS: u64 = 7_000_000_000;
/// The probe of each link. Reports to the meta leader share the append link, so a padded probe must not block it.
const PROBES: [(Link, &[u8]); 2] = [(Link::Append, &[]), (Link::Bulk, &[0; PADDED_PROBE_BYTES])];

/// The state of a link whose connection has broken.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Suspicion {
    /// The link has carried no probe since.
    Broken,
    /// The suspicion ends if the connection lasts until this boot time.
    Probed { until_ns: u64 },
}

impl PeerLinks {
    /// Returns the state of the links to `peer`.
    pub(crate) fn health(&self, peer: StoreId) -> LinkHealth {
        let links = LINKS.map(|link| self.by_peer.get(&(peer, link)));
        let [control, append, _] = links;
        let is_down = match append {
            Some(append) => append.failures > 0,
            None => self.map.address(peer).is_none() || self.map.is_expelled(peer.node),
        };
        let is_suspect =
            |link: &PeerLink| link.failures > 0 || (link.suspicion.is_some() && !self.peers.contains(&peer));
        if is_down {
            LinkHealth::Down
        } else if self.stalled.contains(&peer) || links.into_iter().flatten().any(is_suspect) {
            LinkHealth::Suspect
        } else if control.or(append).is_some_and(|link| matches!(link.state, LinkState::Up { .. })) {
            LinkHealth::Up
        } else {
            LinkHealth::Untried
        }
    }

    /// Returns whether the state of the links to `peer` is [`LinkHealth::Up`].
    pub(crate) fn is_up(&self, peer: StoreId) -> bool {
        self.health(peer) == LinkHealth::Up
    }

    /// Returns the stores that this one needs, and to which its links do not work.
    pub(crate) fn unlinked(&self) -> Vec<StoreId> {
        let needed = BTreeSet::from_iter(self.by_peer.keys().map(|&(peer, _)| peer).chain(self.peers.iter().copied()));
        let links_to = |peer| LINKS.into_iter().filter_map(move |link| self.by_peer.get(&(peer, link)));
        // One broken connection is no proof of a fault.
        let has_failed = |link: &PeerLink| link.failures > 0 || (link.suspicion.is_some() && link.has_failed_probe);
        let is_unlinked = |peer: &StoreId| match self.health(*peer) {
            LinkHealth::Up => false,
            LinkHealth::Untried => self.peers.contains(peer),
            LinkHealth::Suspect => self.stalled.contains(peer) || links_to(*peer).any(has_failed),
            LinkHealth::Down => true,
        };
        needed.into_iter().filter(is_unlinked).collect()
    }

    /// Takes the `stalled` stores from the heartbeats and the reports, and probes the other links that have broken.
    pub(crate) fn update_health(&mut self, now: Now, stalled: BTreeSet<StoreId>) {
        self.stalled = stalled;
        let mut broken = BTreeSet::new();
        self.suspects.retain(|&(peer, kind)| {
            let Some(link) = self.by_peer.get_mut(&(peer, kind)) else { return false };
            match link.suspicion {
                Some(_) if self.peers.contains(&peer) => link.suspicion = None,
                Some(Suspicion::Probed { until_ns }) if now.boot_ns >= until_ns => link.suspicion = None,
                Some(Suspicion::Broken) => _ = broken.insert(peer),
                Some(Suspicion::Probed { .. }) | None => {}
            }
            link.suspicion.is_some()
        });
        broken.into_iter().for_each(|peer| self.probe(now, peer));
    }

    fn probe(&mut self, now: Now, peer: StoreId) {
        for (link, _) in PROBES {
            // A probe does not count as a use, so a broken link that nothing needs is closed.
            if !self.by_peer.contains_key(&(peer, link))
                && let Some(opened) = self.get_or_open(peer, link)
            {
                opened.is_used = false;
            }
        }
        if !PROBES.iter().all(|&(link, _)| self.is_link_up(peer, link)) {
            return;
        }
        PROBES.into_iter().for_each(|(link, body)| self.send_heartbeat(peer, link, body));
        let probed = Suspicion::Probed { until_ns: now.boot_ns + PROBE_NS };
        for link in LINKS {
            self.by_peer.entry((peer, link)).and_modify(|link| link.suspicion = Some(probed));
            self.suspects.insert((peer, link));
        }
    }

    /// Keeps the links to `peer` open while its sender avoids them. The table forgets a link that is closed as idle.
    pub(crate) fn keep_probing(&mut self, peer: StoreId) {
        if !self.health(peer).is_usable() {
            PROBES.into_iter().for_each(|(link, _)| _ = self.get_or_open(peer, link));
        }
    }
}
