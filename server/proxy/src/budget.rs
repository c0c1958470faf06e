//! Memory budget for the request and reply buffers of all clients together.
//!
//! The budget never rejects a charge, because the size of a reply is known only once it has arrived. It reports a
//! [`Pressure`] instead, and each level stops one more source of growth. Each tenant has its own pressure: a level
//! applies once [`Shares::admits`] refuses the tenant at that level's limit.

pub mod permits;
pub mod slices;

use crate::lock;
use ringkv_core::share::{Shares, Tenant};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How much of the budget is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Less than half. Only the limits per client apply.
    Low,
    /// At least half. A client's next commands wait until it has read nearly all of its replies.
    High,
    /// At least three quarters. Clients queue for large values, and stalled clients are disconnected.
    Critical,
    /// All of it. Large replies from Redis servers stay in their sockets.
    Full,
}

/// Counts the bytes buffered for all clients against one limit.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that is replies.
    reply_bytes: AtomicUsize,
    max_bytes: usize,
    /// The part of `used_bytes` that each tenant holds, with every charge rounded down to `share_unit_bytes`.
    shares: Mutex<Shares>,
    /// A power of 2: 16 KiB of a budget of 512 MiB. The rounding keeps small commands from taking the lock.
    share_unit_bytes: usize,
    /// The tenants and IDs of the clients that wait for memory, oldest first. The first one may proceed: all memory may
    /// belong to incomplete commands and replies, and none would be freed if every client waited.
    waiters: Mutex<VecDeque<(Tenant, u64)>>,
}

impl MemoryBudget {
    /// Creates an empty budget with a limit of `max_bytes`.
    pub fn new(max_bytes: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget {
            max_bytes,
            share_unit_bytes: (max_bytes >> 15).next_power_of_two(),
            ..MemoryBudget::default()
        })
    }

    /// Returns the change of a client's charge that is too small to report: 2 KiB of a budget of 512 MiB. An update
    /// for each command would make the threads contend for the counters.
    pub fn tolerance_bytes(&self) -> usize {
        self.max_bytes >> 18
    }

    /// Replaces a charge of `old_bytes` to `tenant` with one of `new_bytes`.
    pub fn update(&self, tenant: Tenant, old_bytes: usize, new_bytes: usize) {
        replace(&self.used_bytes, old_bytes, new_bytes);
        let [old_share, new_share] = [old_bytes, new_bytes].map(|bytes| bytes & !(self.share_unit_bytes - 1));
        if old_share != new_share {
            let mut shares = lock(&self.shares);
            shares.add(tenant, new_share);
            shares.remove(tenant, old_share);
        }
    }

    /// Records that `new_bytes` instead of `old_bytes` of the charges are replies.
    pub fn update_replies(&self, old_bytes: usize, new_bytes: usize) {
        replace(&self.reply_bytes, old_bytes, new_bytes);
    }

    /// Returns whether replies other than `own_bytes` take more than a quarter of the budget.
    pub fn has_many_replies_without(&self, own_bytes: usize) -> bool {
        self.reply_bytes.load(Relaxed) - own_bytes > self.max_bytes / 4
    }

    /// Returns the number of bytes currently charged.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// Returns the current pressure on `tenant`.
    #[inline]
    pub fn pressure(&self, tenant: Tenant) -> Pressure {
        let used_bytes = self.used_bytes();
        if used_bytes < self.max_bytes / 2 { Pressure::Low } else { self.pressure_by_share(tenant, used_bytes) }
    }

    fn pressure_by_share(&self, tenant: Tenant, used_bytes: usize) -> Pressure {
        let shares = lock(&self.shares);
        let admits = |limit| shares.admits_within(used_bytes, tenant, limit);
        match () {
            () if admits(self.max_bytes / 2) => Pressure::Low,
            () if admits(self.max_bytes / 4 * 3) => Pressure::High,
            () if admits(self.max_bytes) => Pressure::Critical,
            () => Pressure::Full,
        }
    }

    /// Returns whether the budget would still be used up if a charge of `bytes` were released.
    pub fn is_full_without(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_sub(bytes) >= self.max_bytes
    }

    /// Adds `client` of `tenant`, which must not be waiting already, to the end of the queue for memory.
    pub fn join_queue(&self, tenant: Tenant, client: u64) {
        lock(&self.waiters).push_back((tenant, client));
    }

    /// Returns whether `client` is the first in the queue for memory. To be the first of its `tenant` is enough, until
    /// the tenants other than the largest use up the budget.
    pub fn may_proceed(&self, tenant: Tenant, client: u64) -> bool {
        let largest_bytes = lock(&self.shares).iter().map(|(_, bytes)| bytes).max().unwrap_or(0);
        let waits_for_all = self.is_full_without(largest_bytes);
        lock(&self.waiters).iter().find(|(other, _)| waits_for_all || *other == tenant) == Some(&(tenant, client))
    }

    /// Removes `client` from the queue for memory.
    pub fn leave_queue(&self, client: u64) {
        lock(&self.waiters).retain(|(_, waiting)| *waiting != client);
    }
}

fn replace(total: &AtomicUsize, old_bytes: usize, new_bytes: usize) {
    if old_bytes != new_bytes {
        total.fetch_add(new_bytes.wrapping_sub(old_bytes), Relaxed);
    }
}

/// Returns the delay before a task that has `waited` for memory checks again: 1 ms at first, and at most 50 ms.
///
/// Tasks poll, because a notification would wake all of them whenever any client writes a reply.
pub fn poll_delay(waited: Duration) -> Duration {
    (waited / 4).clamp(Duration::from_millis(1), Duration::from_millis(50))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_follows_the_charges() {
        let budget = MemoryBudget::new(100);
        for (bytes, pressure) in
            [(49, Pressure::Low), (50, Pressure::High), (75, Pressure::Critical), (200, Pressure::Full)]
        {
            budget.update(Tenant::UNKNOWN, budget.used_bytes(), bytes);
            assert_eq!(budget.pressure(Tenant::UNKNOWN), pressure);
            assert_eq!(budget.pressure(Tenant::from_id(1)), Pressure::Low);
        }
    }

    #[test]
    fn each_tenant_proceeds_until_the_budget_is_used_up_twice() {
        let budget = MemoryBudget::new(100);
        let [hog, other] = [1, 2].map(Tenant::from_id);
        let clients = [(hog, 1), (hog, 2), (other, 3), (other, 4)];
        clients.iter().for_each(|&(tenant, client)| budget.join_queue(tenant, client));
        let proceeding = || clients.map(|(tenant, client)| budget.may_proceed(tenant, client));
        budget.update(hog, 0, 150);
        budget.update(other, 0, 99);
        assert_eq!(proceeding(), [true, false, true, false]);
        budget.update(other, 99, 100);
        assert_eq!(proceeding(), [true, false, false, false]);
    }
}
