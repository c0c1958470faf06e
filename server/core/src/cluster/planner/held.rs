//! The shards of one node in a target, by store.

use std::cmp::Reverse;

/// Sorted lists of shard indexes. The first has the new replicas, whose stores are chosen last and given as `None`.
/// One list for each store follows.
#[derive(Clone, Default)]
pub struct Held(Vec<Vec<usize>>);

fn list_index(store: Option<u16>) -> usize {
    store.map_or(0, |store| usize::from(store) + 1)
}

impl Held {
    pub fn on(&self, store: Option<u16>) -> &[usize] {
        self.0.get(list_index(store)).map_or(&[], Vec::as_slice)
    }

    /// Returns the shards whose data is on the node already.
    pub fn intact(&self) -> impl Iterator<Item = usize> {
        self.0.iter().skip(1).flatten().copied()
    }

    pub fn all(&self) -> impl Iterator<Item = usize> {
        self.0.iter().flatten().copied()
    }

    /// Returns the new replicas, and then the shards of each store, the fullest store first.
    pub fn fullest_first(&self) -> impl Iterator<Item = &[usize]> {
        // Most callers stop at the first store, so selecting is cheaper than sorting.
        let mut previous = None;
        let stores = std::iter::from_fn(move || {
            let keys = (1..self.0.len()).map(|at| (Reverse(self.0[at].len()), at));
            previous = keys.filter(|&key| Some(key) > previous).min();
            previous.map(|(_, at)| self.0[at].as_slice())
        });
        std::iter::once(self.on(None)).chain(stores.take_while(|shards| !shards.is_empty()))
    }

    pub fn insert(&mut self, store: Option<u16>, shard: usize) {
        let at = list_index(store);
        if self.0.len() <= at {
            self.0.resize(at + 1, Vec::new());
        }
        let shards = &mut self.0[at];
        if shards.last().is_none_or(|&last| last < shard) {
            shards.push(shard);
        } else if let Err(position) = shards.binary_search(&shard) {
            shards.insert(position, shard);
        }
    }

    pub fn remove(&mut self, store: Option<u16>, shard: usize) {
        if let Ok(position) = self.on(store).binary_search(&shard) {
            self.0[list_index(store)].remove(position);
        }
    }
}
