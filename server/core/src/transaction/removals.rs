//! Tracks when keys may have been removed, so that two reads of an absent key prove that it was absent in between.

/// The number of groups into which keys are hashed.
const BUCKETS: usize = 1024;

/// For each group of keys, an upper bound on the index of the last entry that deleted one of them or set a TTL.
#[derive(Debug)]
pub struct Removals {
    /// The index from which on the replica has seen each entry.
    since_index: u64,
    /// Empty until the first removal.
    by_hash: Vec<u64>,
}

impl Removals {
    /// Starts to track the entries after `index`.
    pub fn after(index: u64) -> Removals {
        Removals { since_index: index, by_hash: Vec::new() }
    }

    /// Records that the entry at `index` has deleted the key with `hash`, or has given it a TTL.
    pub fn record(&mut self, hash: u64, index: u64) {
        self.by_hash.resize(BUCKETS, self.since_index);
        self.by_hash[hash as usize % BUCKETS] = index;
    }

    /// Returns whether an entry after `index` may have removed the key with `hash`.
    pub fn may_be_removed_after(&self, hash: u64, index: u64) -> bool {
        // The replica has not seen the entries up to `since_index`, so each of them may have removed any key.
        let last_removal = self.by_hash.get(hash as usize % BUCKETS).unwrap_or(&self.since_index);
        *last_removal > index
    }
}
