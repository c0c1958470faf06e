//! Tracks when keys may have been removed, so that two reads of an absent key prove that it was absent in between.

use std::collections::BTreeMap;

/// The number of groups into which keys are hashed.
const BUCKETS: usize = 1024;
/// The number of keys that are tracked by themselves. One more returns all of them to their groups.
const TRACKED_MAX: usize = 1024;

/// For each group of keys, an upper bound on the index of the last entry that deleted one of them or set a TTL.
#[derive(Debug)]
pub struct Removals {
    /// The index from which on the replica has seen each entry.
    since_index: u64,
    /// Empty until the first removal.
    by_hash: Vec<u64>,
    /// The same bound for single keys, by their hashes.
    tracked: BTreeMap<u64, u64>,
}

impl Removals {
    /// Starts to track the entries after `index`.
    pub fn after(index: u64) -> Removals {
        Removals { since_index: index, by_hash: Vec::new(), tracked: BTreeMap::new() }
    }

    /// Records that the entry at `index` has deleted the key with `hash`, or has given it a TTL.
    pub fn record(&mut self, hash: u64, index: u64) {
        self.by_hash.resize(BUCKETS, self.since_index);
        self.by_hash[hash as usize % BUCKETS] = index;
        if let Some(last_removal) = self.tracked.get_mut(&hash) {
            *last_removal = index;
        }
    }

    /// Keeps later removals of other keys from counting for the key with `hash`. On a busy shard, each group has a
    /// removal within a short time.
    pub fn track(&mut self, hash: u64) {
        let last_removal = self.last_removal(hash);
        if self.tracked.len() == TRACKED_MAX && !self.tracked.contains_key(&hash) {
            self.tracked.clear();
        }
        self.tracked.insert(hash, last_removal);
    }

    /// Returns whether an entry after `index` may have removed the key with `hash`.
    pub fn may_be_removed_after(&self, hash: u64, index: u64) -> bool {
        self.last_removal(hash) > index
    }

    fn last_removal(&self, hash: u64) -> u64 {
        let of_group = self.by_hash.get(hash as usize % BUCKETS);
        // The replica has not seen the entries up to `since_index`, so each of them may have removed any key.
        *self.tracked.get(&hash).or(of_group).unwrap_or(&self.since_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracked_key_ignores_its_group_and_never_misses_its_own_removal() {
        let mut removals = Removals::after(10);
        let neighbor = 7 + BUCKETS as u64;
        removals.record(7, 11);
        removals.track(7);
        removals.record(neighbor, 12);
        assert!(removals.may_be_removed_after(7, 10) && !removals.may_be_removed_after(7, 11));
        removals.record(7, 13);
        removals.track(7);
        assert!(removals.may_be_removed_after(7, 12));
        (100..5000).for_each(|hash| removals.track(hash));
        assert!(removals.may_be_removed_after(7, 12) && removals.tracked.len() <= TRACKED_MAX);
    }
}
