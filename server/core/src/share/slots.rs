//! Max-min fairness for connections. Their limit is the number of file descriptors, which nobody can exceed.

use super::Shares;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// The name of an item in [`Slots`]. It is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slot<K> {
    owner: K,
    number: u64,
}

/// A table of items that knows which one should make room: the oldest item of the owner that has the most.
#[derive(Debug)]
pub struct Slots<K, T> {
    items: BTreeMap<Slot<K>, T>,
    counts: Shares<K>,
    last_number: u64,
}

impl<K, T> Default for Slots<K, T> {
    fn default() -> Self {
        Slots { items: BTreeMap::new(), counts: Shares::default(), last_number: 0 }
    }
}

impl<K: Copy + Ord, T> Slots<K, T> {
    /// Returns the number of items.
    pub fn count(&self) -> usize {
        self.items.len()
    }

    /// Adds the item that `make` returns for its slot.
    pub fn insert(&mut self, owner: K, make: impl FnOnce(Slot<K>) -> T) -> Slot<K> {
        self.last_number += 1;
        let slot = Slot { owner, number: self.last_number };
        self.items.insert(slot, make(slot));
        self.counts.add(owner, 1);
        slot
    }

    /// Removes the item in `slot`, unless that has happened already.
    pub fn remove(&mut self, slot: Slot<K>) -> Option<T> {
        self.items.remove(&slot).inspect(|_| self.counts.remove(slot.owner, 1))
    }

    /// Returns the item that should make room, or `None` if the table is empty.
    pub fn next_to_go(&self) -> Option<(Slot<K>, &T)> {
        let most = self.counts.iter().map(|(_, count)| count).max()?;
        let largest = self.counts.iter().filter(|&(_, count)| count == most);
        let oldest = largest.filter_map(|(owner, _)| self.items.range(Slot { owner, number: 0 }..).next());
        oldest.min_by_key(|(slot, _)| slot.number).map(|(slot, item)| (*slot, item))
    }

    /// Removes [the next item to go](Slots::next_to_go), if its owner then still has as many as `newcomer` will have.
    /// Two owners therefore never displace each other in turn.
    pub fn displace_for(&mut self, newcomer: K) -> Option<T> {
        let (slot, _) = self.next_to_go()?;
        if self.counts.of(slot.owner) > self.counts.of(newcomer) + 1 { self.remove(slot) } else { None }
    }
}

/// Returns the owner of a connection without a credential: its IPv4 address, or the /64 network of its IPv6 address.
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}
