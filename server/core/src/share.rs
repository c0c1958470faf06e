//! Fair use of bounded resources. `docs/design/load.md` gives the reason for each rule.
//!
//! - [`Shares`] admits a small holder to a resource that a large one has filled.
//! - [`FairQueue`] serves the tenants in turn.
//! - [`Slots`] displaces the largest holder of a resource whose limit cannot be exceeded.
//! - [`WritePriority`] lets a light writer in first when an overload ends.
//!
//! With a single owner, as in an unsecured cluster, each type acts like a plain limit or a FIFO queue.

mod queue;
mod slots;
mod write_priority;

pub use queue::FairQueue;
pub use slots::{Slot, Slots, network_of};
pub use write_priority::WritePriority;

use crate::access::Principal;
use ringkv_wire::access::{Right, TokenInfo};
use smallvec::SmallVec;

/// An owner is small while it holds less than this fraction of a limit.
const SMALL_DIVISOR: usize = 8;

/// The party to which a store charges a request: one token, with all its connections and client IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenant(u64);

impl Tenant {
    /// The nodes, and all clients of an unsecured cluster. It is the default.
    pub const CLUSTER: Tenant = Tenant(0);
    /// All senders without a valid credential.
    pub const UNKNOWN: Tenant = Tenant(1);

    /// Returns the tenant of `token`: 63 bits of its hash, and a bit that is clear for an administrator.
    pub fn of_token(token: &TokenInfo) -> Tenant {
        let [a, b, c, d, e, f, g, h, ..] = token.hash.0;
        Tenant(u64::from_le_bytes([a, b, c, d, e, f, g, h]) << 1 | u64::from(!token.allows(Right::Admin, None)))
    }

    /// Returns the tenant that the low 63 bits of `id` name, for a process that knows no grants. It is no
    /// administrator. The ID 0 gives [`Tenant::UNKNOWN`].
    pub fn from_id(id: u64) -> Tenant {
        Tenant(id << 1 | 1)
    }

    /// Returns the tenant of `sender`.
    pub fn of(sender: &Principal) -> Tenant {
        let without_token = || if sender.has(Right::Admin) { Tenant::CLUSTER } else { Tenant::UNKNOWN };
        sender.token().map_or_else(without_token, Tenant::of_token)
    }

    /// Returns whether the tenant has the grant `admin` on the whole cluster.
    pub fn is_administrator(self) -> bool {
        self.0 & 1 == 0
    }
}

/// The amount of one resource that each owner holds, in the resource's own unit.
///
/// ```
/// use ringkv_core::share::Shares;
///
/// let mut shares = Shares::from_iter([("hog", 800)]);
/// assert!(!shares.admits("hog", 800) && shares.admits("other", 800));
/// shares.add("other", 100);
/// assert!(!shares.admits("other", 800) && shares.admits("third", 800));
/// ```
#[derive(Clone, Debug)]
pub struct Shares<K = Tenant> {
    /// Sorted by owner, and without an owner that holds nothing.
    held: SmallVec<(K, usize), 2>,
    total: usize,
}

impl<K> Default for Shares<K> {
    fn default() -> Shares<K> {
        Shares { held: SmallVec::new(), total: 0 }
    }
}

impl<K: Copy + Ord> Shares<K> {
    #[inline]
    fn find(&self, owner: K) -> Result<usize, usize> {
        self.held.binary_search_by_key(&owner, |(owner, _)| *owner)
    }

    /// Returns the amount that all owners hold.
    #[inline]
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that `owner` holds.
    pub fn of(&self, owner: K) -> usize {
        self.find(owner).map_or(0, |at| self.held[at].1)
    }

    /// Iterates over the owners that hold something, each with its amount.
    pub fn iter(&self) -> impl Iterator<Item = (K, usize)> {
        self.held.iter().copied()
    }

    /// Returns the owner that holds the most, or `None` if nothing is held.
    pub fn largest(&self) -> Option<K> {
        self.iter().max_by_key(|(_, amount)| *amount).map(|(owner, _)| owner)
    }

    /// Charges `amount` to `owner`.
    #[inline]
    pub fn add(&mut self, owner: K, amount: usize) {
        self.total += amount;
        match self.find(owner) {
            Ok(at) => self.held[at].1 += amount,
            Err(at) if amount > 0 => self.held.insert(at, (owner, amount)),
            Err(_) => {}
        }
    }

    /// Releases an `amount` that was charged to `owner`.
    #[inline]
    pub fn remove(&mut self, owner: K, amount: usize) {
        debug_assert!(amount <= self.of(owner), "an owner can release only what it holds");
        let Ok(at) = self.find(owner) else { return };
        let amount = amount.min(self.held[at].1);
        self.total -= amount;
        self.held[at].1 -= amount;
        if self.held[at].1 == 0 {
            self.held.remove(at);
        }
    }
}

impl<K: Copy + Ord + Default> Shares<K> {
    /// Returns whether `owner` may add one more item, of any size.
    ///
    /// Below `limit`, every owner may. From there on, only an owner that holds less than 1/8 of the limit may, until
    /// all owners but the largest hold the limit once more. No single owner can therefore keep out another, however
    /// far it has overshot, and the total stays below twice the limit plus two items.
    #[inline]
    pub fn admits(&self, owner: K, limit: usize) -> bool {
        self.admits_within(self.total, owner, limit)
    }

    /// Like [`Shares::admits`], for a resource of which `total` is in use. The default owner holds the uncharged part.
    #[inline]
    pub fn admits_within(&self, total: usize, owner: K, limit: usize) -> bool {
        total < limit || self.admits_beyond_limit(total, owner, limit)
    }

    #[cold]
    fn admits_beyond_limit(&self, total: usize, owner: K, limit: usize) -> bool {
        let of_default = self.of(K::default()) + total.saturating_sub(self.total);
        let own = if owner == K::default() { of_default } else { self.of(owner) };
        let largest = || self.iter().map(|(_, amount)| amount).fold(of_default, usize::max);
        own < limit.div_ceil(SMALL_DIVISOR) && total.saturating_sub(largest()) < limit
    }
}

impl Shares {
    /// Like [`Shares::admits`], but an administrator has the whole `limit` to itself, whatever the others hold.
    pub fn admits_command(&self, tenant: Tenant, limit: usize) -> bool {
        if tenant.is_administrator() { self.of(tenant) < limit } else { self.admits(tenant, limit) }
    }
}

impl<K: Copy + Ord> FromIterator<(K, usize)> for Shares<K> {
    fn from_iter<I: IntoIterator<Item = (K, usize)>>(charges: I) -> Shares<K> {
        let mut shares = Shares::default();
        charges.into_iter().for_each(|(owner, amount)| shares.add(owner, amount));
        shares
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owner_keeps_out_no_other_and_many_stay_within_twice_the_limit() {
        assert!(Shares::from_iter([(1, usize::MAX / 2)]).admits(2, 800));
        let mut shares = Shares::default();
        for owner in 1..100 {
            while shares.admits(owner, 800) {
                shares.add(owner, 1);
            }
        }
        assert_eq!([1, 2, 9, 10].map(|owner| shares.of(owner)), [800, 100, 100, 0]);
        shares.remove(1, 800);
        assert_eq!((shares.total(), shares.iter().count()), (800, 8));
    }

    #[test]
    fn uncharged_use_counts_as_one_owner() {
        let shares = Shares::default();
        assert!(shares.admits_within(799, 0, 800) && !shares.admits_within(800, 0, 800));
        assert!(shares.admits_within(8000, 1, 800));
    }
}
