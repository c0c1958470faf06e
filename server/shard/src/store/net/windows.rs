//! Per-tenant windows of requests in progress. See `docs/design/load.md`.
//!
//! The WAL, the links to peers and the Raft logs are FIFO queues that all tenants and the meta group pass. They stay
//! short only if a flood waits in front of them. A store that serves a single tenant has no windows.

use ringkv_core::share::{Shares, Tenant};

/// The cost of one tenant's unanswered requests at which its further input waits.
const WINDOW_BYTES: usize = 512 << 10;
/// The interval at which all charges end, ns. Requests to a shard that is stuck thus do not stop their tenant.
const PERIOD_NS: u64 = 250_000_000;
/// The time for which a store counts as shared after requests of two tenants, ns.
const SHARED_NS: u64 = 10_000_000_000;

/// The unanswered requests of each tenant. All times are boot times.
#[derive(Default)]
pub(super) struct Windows {
    last_sender: Option<Tenant>,
    /// The end of the sharing, or 0 if it has ended.
    shared_until_ns: u64,
    period_start_ns: u64,
    charged: Shares,
}

impl Windows {
    /// Starts an iteration. Its requests count as received at `now_ns`.
    #[inline]
    pub(super) fn tick(&mut self, now_ns: u64) {
        if self.is_shared() && now_ns >= self.period_start_ns + PERIOD_NS {
            self.period_start_ns = now_ns;
            self.charged = Shares::default();
            self.shared_until_ns = if now_ns < self.shared_until_ns { self.shared_until_ns } else { 0 };
        }
    }

    /// Records a request of `tenant`.
    #[inline]
    pub(super) fn observe(&mut self, now_ns: u64, tenant: Tenant) {
        if self.last_sender.replace(tenant).is_some_and(|last| last != tenant) {
            self.shared_until_ns = now_ns + SHARED_NS;
        }
    }

    /// Returns whether several tenants have recently sent requests.
    #[inline]
    pub(super) fn is_shared(&self) -> bool {
        self.shared_until_ns > 0
    }

    /// Counts a request that costs `bytes`. Returns the charge that its reply must release.
    #[inline]
    pub(super) fn charge(&mut self, tenant: Tenant, bytes: usize) -> u32 {
        let charge = if self.is_shared() { bytes.min(WINDOW_BYTES) } else { return 0 };
        self.charged.add(tenant, charge);
        charge as u32
    }

    /// Releases the `charge` of a request from `received_ns`, unless its period has ended.
    #[inline]
    pub(super) fn release(&mut self, received_ns: u64, tenant: Tenant, charge: u32) {
        if charge > 0 && received_ns >= self.period_start_ns {
            self.charged.remove(tenant, self.charged.of(tenant).min(charge as usize));
        }
    }

    pub(super) fn has_room(&self, tenant: Tenant) -> bool {
        self.charged.of(tenant) < WINDOW_BYTES
    }

    /// Returns whether no tenant's window can be full.
    #[inline]
    pub(super) fn all_have_room(&self) -> bool {
        self.charged.total() < WINDOW_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_closes_only_in_a_shared_store_and_until_a_reply_or_the_next_period() {
        let mut windows = Windows::default();
        let hog = Tenant::UNKNOWN;
        let other = Tenant::CLUSTER;
        windows.observe(0, hog);
        assert!(windows.charge(hog, usize::MAX) == 0 && windows.has_room(hog));
        windows.observe(0, other);
        let charge = windows.charge(hog, usize::MAX);
        assert!(!windows.has_room(hog) && windows.has_room(other) && !windows.all_have_room());
        windows.release(0, hog, charge);
        assert!(windows.has_room(hog) && windows.charge(hog, usize::MAX) == charge);

        windows.tick(PERIOD_NS);
        assert!(windows.has_room(hog) && windows.charge(hog, usize::MAX) == charge);
        windows.release(0, hog, charge);
        assert!(!windows.has_room(hog), "a reply to a request of an earlier period must free nothing");
        windows.tick(SHARED_NS);
        assert!(!windows.is_shared() && windows.all_have_room());
    }
}
