//! Remembers the attempts whose siblings and elements were removed, so that their retries do not bring them back.
//!
//! These types have no timestamps. A marker for each removal would be exact, but would multiply the size of a busy key.
//! A retry at a replica that has missed or forgotten the removal counts as a concurrent write, and stays.

use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::object::{Item, Object};
use ringkv_wire::eventual::request::Attempt;
use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};

/// The number of attempts that all replicas of a store remember together. They take about 4 MiB.
const STORE_ATTEMPTS_MAX: usize = 1 << 17;

/// The IDs of the most recently removed items of one replica.
#[derive(Debug, Default)]
pub(super) struct Removed {
    ids: BTreeSet<u64>,
    /// The order of their insertion.
    order: VecDeque<u64>,
}

impl Removed {
    /// Records that one of the store's `replicas` replaces `old` by `new`.
    pub fn on_stored(&mut self, old: &Object, new: &Object, replicas: usize) {
        if !matches!(new.resolve, Resolve::Siblings | Resolve::Set) {
            return;
        }
        // A cancelled item makes way for its own client's next update. It was not removed.
        let is_gone = |item: &&Item| {
            new.items.binary_search_by_key(&item.dot, |it| it.dot).is_err() && !new.cancels(item.attempt)
        };
        // An element that was added again is still present.
        let added = LazyCell::new(|| {
            BTreeSet::from_iter(new.items.iter().filter(|it| !old.clock.covers(it.dot)).map(|it| it.value.as_deref()))
        });
        for item in old.items.iter().filter(is_gone).filter(|item| !added.contains(&item.value.as_deref())) {
            if self.ids.insert(item.attempt) {
                self.order.push_back(item.attempt);
            }
        }
        let excess = self.order.len().saturating_sub(STORE_ATTEMPTS_MAX / replicas.max(1));
        for oldest in self.order.drain(..excess) {
            self.ids.remove(&oldest);
        }
    }

    /// Returns whether the item of an earlier attempt of the same update was removed.
    pub fn covers(&self, attempt: &Attempt) -> bool {
        attempt.repeated().iter().any(|id| self.ids.contains(id))
    }
}
