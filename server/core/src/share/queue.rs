//! A queue that serves its tenants in turn, like deficit round robin (Shreedhar and Varghese, 1995).

use super::{Shares, Tenant};
use std::collections::VecDeque;

/// The items of one tenant, oldest first, each with its cost.
type Lane<T> = VecDeque<(usize, T)>;

/// One FIFO queue for each tenant. A tenant yields once its items have cost `QUANTUM`, by default after one item.
///
/// The queue has no bound of its own. The caller checks [`FairQueue::costs`] before it adds an item.
#[derive(Debug)]
pub struct FairQueue<T, const QUANTUM: usize = 0> {
    /// In round-robin order, each with the spent part of its quantum. None is empty.
    lanes: VecDeque<(Tenant, usize, Lane<T>)>,
    /// An empty lane, kept to reuse its allocation.
    spare: Lane<T>,
    costs: Shares,
}

impl<T, const QUANTUM: usize> Default for FairQueue<T, QUANTUM> {
    fn default() -> Self {
        FairQueue { lanes: VecDeque::new(), spare: Lane::new(), costs: Shares::default() }
    }
}

impl<T, const QUANTUM: usize> FairQueue<T, QUANTUM> {
    /// Returns whether the queue has no item.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Returns the cost of each tenant's items.
    pub fn costs(&self) -> &Shares {
        &self.costs
    }

    fn charge(&mut self, tenant: Tenant, cost: usize) -> &mut Lane<T> {
        self.costs.add(tenant, cost);
        let at = self.lanes.iter().position(|lane| lane.0 == tenant).unwrap_or_else(|| {
            self.lanes.push_back((tenant, 0, std::mem::take(&mut self.spare)));
            self.lanes.len() - 1
        });
        &mut self.lanes[at].2
    }

    /// Adds `item` behind the other items of `tenant`.
    pub fn push(&mut self, tenant: Tenant, cost: usize, item: T) {
        self.charge(tenant, cost).push_back((cost, item));
    }

    /// Adds `item` before the other items of `tenant`.
    pub fn push_front(&mut self, tenant: Tenant, cost: usize, item: T) {
        self.charge(tenant, cost).push_front((cost, item));
    }

    /// Returns the item that [`FairQueue::pop`] would remove.
    pub fn front(&self) -> Option<&T> {
        self.lanes.front()?.2.front().map(|(_, item)| item)
    }

    /// Removes the oldest item of the first tenant in the round-robin order.
    pub fn pop(&mut self) -> Option<T> {
        self.pop_among(|_| true)
    }

    /// Like [`FairQueue::pop`], but passes over the tenants that are not `eligible`. Those keep their places.
    pub fn pop_among(&mut self, eligible: impl Fn(Tenant) -> bool) -> Option<T> {
        let at = self.lanes.iter().position(|lane| eligible(lane.0))?;
        let (tenant, spent, items) = &mut self.lanes[at];
        let (cost, item) = items.pop_front()?;
        self.costs.remove(*tenant, cost);
        *spent += cost;
        if items.is_empty() || *spent >= QUANTUM {
            match self.lanes.remove(at)? {
                (_, _, items) if items.is_empty() => self.spare = items,
                (tenant, _, items) => self.lanes.push_back((tenant, 0, items)),
            }
        }
        Some(item)
    }

    /// Iterates over all items, by tenant.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.lanes.iter_mut().flat_map(|lane| &mut lane.2).map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_get_shares_of_equal_cost_and_each_keeps_its_order() {
        let mut queue = FairQueue::<char, 2>::default();
        "ABCD".chars().for_each(|item| queue.push(Tenant(3), 2, item));
        "abc".chars().for_each(|item| queue.push(Tenant(5), 1, item));
        assert_eq!((queue.costs().of(Tenant(3)), queue.front()), (8, Some(&'A')));
        assert_eq!(String::from_iter(std::iter::from_fn(|| queue.pop())), "AabBcCD");
        assert!(queue.is_empty() && queue.costs().total() == 0);
    }
}
