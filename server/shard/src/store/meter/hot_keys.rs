//! Finds the most used keys of a store, with Space-Saving (Metwally, Agrawal and El Abbadi, 2005) on a sample.
//!
//! Under a light load, every access is a sample. Under a heavy one, the tracker takes about 2,000 samples per second
//! and weights each with the *stride*, the mean gap between them. The gaps are pseudo-random, because a fixed gap would
//! always hit the same keys of a periodic pattern. They come from a generator of the tracker's own, so the tracker does
//! not change a simulator run. Counts decay exponentially.

use super::keyspace_load::KeyspaceLoads;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::ring::hash::key_hash;
use ringkv_wire::store_status::HotKey;

/// The hash of a key selects one of this number of sets, so that a sample examines few tracked keys.
const SETS: usize = 32;
/// The number of tracked keys per set. A key with more than 1 in 6 of its set's samples is never evicted.
const SET_KEYS: usize = 6;
/// Maximum number of keys in a report.
const REPORTED_MAX: usize = 16;
/// The part of a key that is kept, bytes.
const PREFIX_BYTES: usize = 64;
/// Interval at which the counts decay and the stride is adjusted, ns.
const PERIOD_NS: u64 = 500_000_000;
/// The number of samples in one period for which the stride is chosen.
const PERIOD_SAMPLES: usize = 1024;
/// The time in which a count decays by the factor e, s.
const DECAY_S: f64 = 4.0;
/// A key without a sample in this time is forgotten, ns.
const IDLE_NS: u64 = 10_000_000_000;
/// The samples that a key needs to be reported, unless every access was a sample. Fewer may be chance.
const SAMPLES_MIN: u64 = 3;

/// The direction of an access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

struct Tracked {
    hash: u64,
    keyspace: KeyspaceId,
    shard: ShardId,
    prefix: Vec<u8>,
    key_bytes: usize,
    /// The count of the key that this one has evicted. It only protects the key from eviction, and is not reported.
    inherited: f64,
    /// The decayed weights of the key's own samples, indexed by [`Access`].
    weights: [f64; 2],
    samples: u64,
    /// Whether every access was a sample when the key was added.
    is_exact: bool,
    /// Start of the period of the last sample, boot ns.
    sampled_ns: u64,
}

impl Tracked {
    fn weight(&self) -> f64 {
        self.weights[0] + self.weights[1]
    }

    fn count(&self) -> f64 {
        self.inherited + self.weight()
    }
}

pub(super) struct HotKeys {
    /// The number of accesses to skip before the next sample.
    skip: usize,
    stride: usize,
    random: u64,
    sets: [Vec<Tracked>; SETS],
    period_start_ns: u64,
    /// The samples of this period, and the accesses for which they stand.
    period: (usize, usize),
    /// The time before this period, decayed like the counts, s. A count divided by it is a rate.
    window_s: f64,
    /// The sum of the samples of each keyspace.
    pub(super) keyspaces: KeyspaceLoads,
}

impl HotKeys {
    pub(super) fn new(now_ns: u64) -> HotKeys {
        let (sets, period) = Default::default();
        let keyspaces = KeyspaceLoads::new(now_ns);
        HotKeys { skip: 0, stride: 1, random: 0, sets, period_start_ns: now_ns, period, window_s: 0.0, keyspaces }
    }

    /// Counts one access to each of the `count` `keys`. Unless a sample is due, this is one subtraction.
    #[inline]
    pub(super) fn record<'k>(
        &mut self,
        shard: ShardId,
        access: Access,
        mut count: usize,
        mut keys: impl Iterator<Item = (KeyspaceId, &'k [u8])>,
    ) {
        while self.skip < count {
            count -= self.skip + 1;
            let Some((keyspace, key)) = keys.nth(self.skip) else { return };
            self.sample(shard, access, keyspace, key);
        }
        self.skip -= count;
    }

    #[inline(never)]
    fn sample(&mut self, shard: ShardId, access: Access, keyspace: KeyspaceId, key: &[u8]) {
        self.keyspaces.add(keyspace, access, self.stride);
        let hash = key_hash(keyspace, key);
        let set = &mut self.sets[hash as usize % SETS];
        let at = set.iter().position(|tracked| tracked.hash == hash).unwrap_or_else(|| {
            let (inherited, mut prefix) = HotKeys::make_room(set);
            prefix.clear();
            prefix.extend_from_slice(&key[..key.len().min(PREFIX_BYTES)]);
            set.push(Tracked {
                hash,
                keyspace,
                shard,
                prefix,
                key_bytes: key.len(),
                inherited,
                weights: [0.0; 2],
                samples: 0,
                is_exact: self.stride == 1,
                sampled_ns: 0,
            });
            set.len() - 1
        });
        let tracked = &mut set[at];
        tracked.weights[access as usize] += self.stride as f64;
        tracked.samples += 1;
        tracked.sampled_ns = self.period_start_ns;
        self.period = (self.period.0 + 1, self.period.1 + self.stride);
        // A sudden load must not be sampled in full until the period ends.
        if self.period.0.is_multiple_of(2 * PERIOD_SAMPLES) {
            self.stride *= 8;
        }
        self.draw_skip();
    }

    /// Evicts the key with the lowest count if `set` is full. Returns that count, and a buffer for a prefix.
    fn make_room(set: &mut Vec<Tracked>) -> (f64, Vec<u8>) {
        let counts = set.iter().map(Tracked::count).enumerate();
        match counts.min_by(|a, b| a.1.total_cmp(&b.1)) {
            Some((at, count)) if set.len() == SET_KEYS => (count, set.swap_remove(at).prefix),
            _ => (0.0, Vec::new()),
        }
    }

    /// Draws a gap whose mean is the stride, with the linear congruential generator of Knuth's MMIX.
    fn draw_skip(&mut self) {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.skip = (self.random >> 32) as usize % (2 * self.stride - 1);
    }

    /// Ends the period if that is due: decays the counts, and fits the stride to the period's load.
    pub(super) fn tick(&mut self, now_ns: u64) {
        if now_ns < self.period_start_ns + PERIOD_NS {
            return;
        }
        let window_s = self.window_s(now_ns);
        let factor = ((self.window_s - window_s) / DECAY_S).exp();
        for set in &mut self.sets {
            set.retain_mut(|tracked| {
                tracked.inherited *= factor;
                tracked.weights = tracked.weights.map(|weight| weight * factor);
                now_ns < tracked.sampled_ns + IDLE_NS
            });
        }
        self.stride = (self.period.1 / PERIOD_SAMPLES).max(1);
        self.window_s = window_s * factor;
        self.period_start_ns = now_ns;
        self.period = (0, 0);
        self.draw_skip();
    }

    fn window_s(&self, now_ns: u64) -> f64 {
        self.window_s + now_ns.saturating_sub(self.period_start_ns) as f64 / 1e9
    }

    /// Returns the hottest keys, the hottest first. A key that was evicted for a while gets too low a rate.
    pub(super) fn report(&self, now_ns: u64) -> Vec<HotKey> {
        let is_hot = |key: &&Tracked| (key.is_exact || key.samples >= SAMPLES_MIN) && now_ns < key.sampled_ns + IDLE_NS;
        let mut hot: Vec<&Tracked> = self.sets.iter().flatten().filter(is_hot).collect();
        hot.sort_by(|a, b| b.weight().total_cmp(&a.weight()));
        let window_s = self.window_s(now_ns).max(1.0);
        let rate = |weight: f64| (weight / window_s * 100.0).round() / 100.0;
        let describe = |tracked: &&Tracked| HotKey {
            keyspace: tracked.keyspace,
            shard: tracked.shard,
            key_hex: ringkv_wire::hex::encode(&tracked.prefix),
            key_bytes: tracked.key_bytes,
            reads_per_s: rate(tracked.weights[Access::Read as usize]),
            writes_per_s: rate(tracked.weights[Access::Write as usize]),
        };
        hot.iter().take(REPORTED_MAX).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Reads `per_s` keys in each of `seconds`, in batches of 10. `key` gives the key of each access by its number.
    fn read(hot: &mut HotKeys, seconds: Range<u64>, per_s: u64, key: impl Fn(u64) -> u32) {
        for first in (seconds.start * per_s..seconds.end * per_s).step_by(10) {
            hot.tick(first * SECOND_NS / per_s);
            let keys: [[u8; 4]; 10] = std::array::from_fn(|at| key(first + at as u64).to_be_bytes());
            hot.record(ShardId::new(1, 0), Access::Read, 10, keys.iter().map(|key| (KeyspaceId(1), &key[..])));
        }
    }

    /// Checks that the report at `second` starts with the `expected` keys, and has their rates within 15%.
    #[track_caller]
    fn assert_top(hot: &HotKeys, second: u64, expected: &[(u32, f64)]) {
        let report = hot.report(second * SECOND_NS);
        assert!(
            (expected.len()..=REPORTED_MAX).contains(&report.len()) && hot.sets.iter().all(|set| set.len() <= SET_KEYS)
        );
        for (found, (key, rate)) in report.iter().zip(expected) {
            assert!(
                found.key_hex == format!("{key:08x}") && (found.reads_per_s / rate - 1.0).abs() < 0.15,
                "{report:?}"
            );
        }
    }

    #[test]
    fn light_load_is_ranked_among_many_cold_keys() {
        let mut hot = HotKeys::new(0);
        let key = |n: u64| match n % 100 {
            0..10 => 1,
            10..15 => 2,
            15..17 => 3,
            _ => n as u32 + 100,
        };
        read(&mut hot, 0..20, 100, key);
        assert_top(&hot, 20, &[(1, 10.0), (2, 5.0), (3, 2.0)]);
    }

    #[test]
    fn sample_does_not_alias_with_a_periodic_pattern() {
        // This load gives a stride of 16. A fixed gap would see only one of the keys.
        let mut hot = HotKeys::new(0);
        read(&mut hot, 0..4, 34_000, |n| [1, 2, 1, 3, 1, 2, 1, 4 + n as u32][n as usize % 8]);
        assert_top(&hot, 4, &[(1, 17_000.0), (2, 8_500.0), (3, 4_250.0)]);
        assert!((14..=18).contains(&hot.stride), "{}", hot.stride);
    }

    #[test]
    fn new_hot_key_replaces_the_old_one_and_an_idle_store_reports_none() {
        let mut hot = HotKeys::new(0);
        read(&mut hot, 0..2, 50_000, |_| 1);
        read(&mut hot, 2..20, 100, |_| 2);
        assert_top(&hot, 20, &[(2, 100.0)]);
        assert_eq!([20, 31].map(|second| hot.report(second * SECOND_NS).len()), [1, 0]);
    }

    #[test]
    fn long_keys_are_cut_but_stay_distinct() {
        let mut hot = HotKeys::new(0);
        let keys = [[7; 300], [7; 300]].map(Vec::from);
        let keys = [&keys[0][..], &keys[1][..299]].map(|key| (KeyspaceId(1), key));
        hot.record(ShardId::new(1, 0), Access::Write, 2, keys.into_iter());
        let summarize = |key: &HotKey| (key.key_hex.len(), key.key_bytes, key.writes_per_s);
        assert_eq!(hot.report(0).iter().map(summarize).collect::<Vec<_>>(), [(128, 300, 1.0), (128, 299, 1.0)]);
    }
}
