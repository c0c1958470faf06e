//! The memtable's hash index, which finds a key's record in the arena. It uses linear probing and never deletes.
//!
//! A slot is one 64-bit word: the key's *tag*, which is a seeded 32-bit hash, and the record's 32-bit arena offset.
//! Different keys can have the same tag, so the caller compares the keys.
//!
//! The upper bits of the tag select the *home slot*, where probing starts. The entries are therefore roughly sorted by
//! tag at every table size, and doubling the table is one nearly sequential pass over the old and the new slots.
//! The insertions that follow a doubling share that pass, so that no write waits for all of it.

use crate::util::pages::Pages;
use ringkv_wire::prefetch::prefetch;
use ringkv_wire::splitmix::mix;

/// Base-2 logarithm of the initial number of slots.
const INITIAL_BITS: u32 = 5;

/// Base-2 logarithm of the maximum number of slots that `reserve` allocates.
const RESERVE_BITS_MAX: u32 = 24;

/// Number of old slots that each insertion migrates. The migration ends long before the next doubling.
const MIGRATED_SLOTS_PER_INSERT: usize = 1 << INITIAL_BITS;

/// Maps tags to record offsets. The load factor is at most 50%.
#[derive(Clone, Debug)]
pub(super) struct HashIndex {
    /// Secret odd multiplier that turns hashes into tags.
    factor: u64,
    slots: Pages,
    /// Base-2 logarithm of the number of slots, or 0 if none are allocated.
    bits: u32,
    occupied: usize,
    /// The slots from before the last doubling, until all are migrated. They are numbered after `slots`.
    old: Pages,
    /// Number of slots at the end of `old` whose entries are not in `slots` yet.
    unmigrated: usize,
}

fn pack_slot(tag: u32, offset: u32) -> u64 {
    u64::from(tag) << 32 | u64::from(offset)
}

impl Default for HashIndex {
    fn default() -> HashIndex {
        HashIndex::new(0)
    }
}

impl HashIndex {
    /// Creates an empty index.
    ///
    /// The secret `seed` prevents hash flooding. The hash ring's key hash is not keyed, so without the seed an attacker
    /// could choose keys with colliding tags and make every search linear.
    pub fn new(seed: u64) -> HashIndex {
        HashIndex {
            factor: mix(seed) | 1,
            slots: Pages::default(),
            bits: 0,
            occupied: 0,
            old: Pages::default(),
            unmigrated: 0,
        }
    }

    /// Returns the tag for a key hash, by multiply-shift hashing (Dietzfelbinger et al., "A Reliable Randomized
    /// Algorithm for the Closest-Pair Problem", 1997).
    #[inline]
    pub fn tag(&self, hash: u64) -> u32 {
        (hash.wrapping_mul(self.factor) >> 32) as u32
    }

    fn home_slot(&self, tag: u32) -> usize {
        (tag >> (32 - self.bits)) as usize
    }

    /// Prefetches the home slot of `tag`.
    pub fn prefetch(&self, tag: u32) {
        if self.bits > 0 {
            prefetch(self.slots.words().get(self.home_slot(tag)));
        }
    }

    /// Returns the slot number and the offset of the first entry that has `tag` and whose offset satisfies `is_match`.
    #[inline]
    pub fn find(&self, tag: u32, mut is_match: impl FnMut(u32) -> bool) -> Option<(usize, u32)> {
        if self.bits == 0 {
            return None;
        }
        let found = probe(self.slots.words(), self.home_slot(tag), tag, |_, offset| is_match(offset));
        if found.is_some() || self.unmigrated == 0 { found } else { self.find_unmigrated(tag, is_match) }
    }

    #[cold]
    fn find_unmigrated(&self, tag: u32, mut is_match: impl FnMut(u32) -> bool) -> Option<(usize, u32)> {
        let is_current_match = |at, offset| at >= self.migrated() && is_match(offset);
        let (at, offset) = probe(self.old.words(), self.home_slot(tag) / 2, tag, is_current_match)?;
        Some((self.slots.words().len() + at, offset))
    }

    fn migrated(&self) -> usize {
        self.old.words().len() - self.unmigrated
    }

    /// Replaces the offset in slot `at`, which [`HashIndex::find`] returned.
    pub fn replace(&mut self, at: usize, offset: u32) {
        let word = match at.checked_sub(self.slots.words().len()) {
            None => &mut self.slots.words_mut()[at],
            Some(at) => &mut self.old.words_mut()[at],
        };
        *word = pack_slot((*word >> 32) as u32, offset);
    }

    /// Inserts an entry for a new key. Other keys may have the same tag.
    pub fn insert(&mut self, tag: u32, offset: u32) {
        assert_ne!(offset, 0, "offset 0 is reserved");
        if (self.occupied + 1) * 2 > self.slots.words().len() {
            self.grow();
        }
        if self.unmigrated > 0 {
            self.migrate();
        }
        let home = self.home_slot(tag);
        insert_word(self.slots.words_mut(), home, pack_slot(tag, offset));
        self.occupied += 1;
    }

    /// Allocates slots for `keys` entries. The index must be empty.
    pub fn reserve(&mut self, keys: usize) {
        assert_eq!(self.occupied, 0, "reserve requires an empty index");
        self.bits = (2 * keys).next_power_of_two().trailing_zeros().clamp(INITIAL_BITS, RESERVE_BITS_MAX);
        self.slots = Pages::zeroed(1 << self.bits);
    }

    /// Returns the slot memory.
    pub fn into_pages(self) -> Pages {
        self.slots
    }

    /// Iterates over the offsets in the first 65,536 slots. Their keys are a random sample, because tags are hashes.
    pub fn sample(&self) -> impl Iterator<Item = u32> {
        // The old slots come first, because the same range of the new ones has only the latest keys.
        let old = self.old.words().iter().take(1 << 15).skip(self.migrated());
        old.chain(self.slots.words().iter().take(1 << 16)).filter(|&&word| word != 0).map(|&word| word as u32)
    }

    fn grow(&mut self) {
        let bits = if self.bits == 0 { INITIAL_BITS } else { self.bits + 1 };
        assert!(bits < 32, "memtable index exceeds 2^31 slots");
        assert_eq!(self.unmigrated, 0, "a migration must end before the next one");
        self.old = std::mem::replace(&mut self.slots, Pages::zeroed(1 << bits));
        self.unmigrated = self.old.words().len();
        self.bits = bits;
    }

    fn migrate(&mut self) {
        let words = &self.old.words()[self.migrated()..][..MIGRATED_SLOTS_PER_INSERT];
        for &word in words.iter().filter(|&&word| word != 0) {
            let home = self.home_slot((word >> 32) as u32);
            insert_word(self.slots.words_mut(), home, word);
        }
        self.unmigrated -= MIGRATED_SLOTS_PER_INSERT;
        if self.unmigrated == 0 {
            self.old = Pages::default();
        }
    }
}

/// Returns the slot number and the offset of the first entry from `home` on that has `tag` and satisfies `is_match`.
#[inline]
fn probe(words: &[u64], home: usize, tag: u32, mut is_match: impl FnMut(usize, u32) -> bool) -> Option<(usize, u32)> {
    let mut at = home;
    loop {
        let word = words[at];
        if word == 0 {
            return None;
        }
        if (word >> 32) as u32 == tag && is_match(at, word as u32) {
            return Some((at, word as u32));
        }
        at = (at + 1) & (words.len() - 1);
    }
}

fn insert_word(words: &mut [u64], home: usize, word: u64) {
    let mut at = home;
    while words[at] != 0 {
        at = (at + 1) & (words.len() - 1);
    }
    words[at] = word;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    /// No seed may yield a small multiplier. The hashes of one shard have equal upper bits, so they would share few
    /// home slots.
    #[test]
    fn keys_of_one_shard_spread_under_any_seed() {
        for seed in [0, 1, u64::MAX, 0x9e37_79b9_7f4a_7c15, 0x9e37_79b9_7f4a_7c16, 0x9e37_79b9_7f4a_7c17] {
            let index = HashIndex::new(seed);
            let mut homes: Vec<u32> = (0..4096).map(|n| index.tag(mix(n) >> 4) >> 20).collect();
            homes.sort_unstable();
            homes.dedup();
            assert!(homes.len() > 2048, "seed {seed:x}: {} distinct home slots of 4,096", homes.len());
        }
    }

    #[test]
    fn entries_are_found_and_replaced_during_a_migration() {
        let mut index = HashIndex::default();
        let tag = |key: u32| mix(u64::from(key)) as u32;
        let mut rounds_in_migration = 0;
        for round in 1..=300 {
            index.insert(tag(round), round);
            rounds_in_migration += usize::from(index.unmigrated > 0);
            for key in 1..=round {
                let (at, offset) = index.find(tag(key), |_| true).unwrap();
                assert_eq!(offset, round);
                index.replace(at, round + 1);
            }
            assert_eq!(index.sample().count(), round as usize);
        }
        assert_eq!(rounds_in_migration, 1 + 3 + 7 + 15);
    }

    #[test]
    fn collisions_depend_on_the_seed() {
        let one = HashIndex::new(1);
        let other = HashIndex::new(0xfeed_5eed_0dd5_eed1);
        let colliding: Vec<u64> =
            (0..1 << 20).map(|n: u64| (n << 32) + 7 * n).filter(|&hash| one.tag(hash) >> 20 == 0).collect();
        assert!(colliding.len() > 100, "only {} keys share a home slot in a table of 4,096", colliding.len());
        let mut homes: Vec<u32> = colliding.iter().map(|&hash| other.tag(hash) >> 20).collect();
        homes.sort_unstable();
        homes.dedup();
        assert!(homes.len() * 4 > colliding.len(), "{} home slots for {} keys", homes.len(), colliding.len());
    }

    #[test]
    fn finds_entries_despite_collisions_and_wraparound() {
        let mut index = HashIndex::default();
        let mut model = BTreeMap::<u32, Vec<u32>>::new();
        for offset in 1..=3000u32 {
            // A third of the entries repeat a few tags near the end of the range. The others are spread evenly.
            let tag = if offset % 3 == 0 { u32::MAX - offset % 7 } else { offset.wrapping_mul(0x9e37_79b9) };
            index.insert(tag, offset);
            model.entry(tag).or_default().push(offset);
        }
        for (&tag, offsets) in &model {
            let mut seen = Vec::new();
            assert_eq!(
                index.find(tag, |offset| {
                    seen.push(offset);
                    false
                }),
                None
            );
            seen.sort_unstable();
            assert_eq!(&seen, offsets, "tag {tag:x}");
        }
        assert_eq!(index.find(12345, |_| true).map(|f| f.1), model.get(&12345).map(|offsets| offsets[0]));
    }
}
