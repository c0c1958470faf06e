//! Key distributions (uniform, Zipfian, latest and hotspot, as in YCSB) and a seeded key chooser.

use std::collections::VecDeque;
use std::fmt;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rand_distr::{Distribution as _, Zipf};
use ringkv_wire::splitmix::mix;

/// The probability distribution of keys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// Every key is equally likely.
    Uniform,
    /// The key of rank r has weight 1 / r^theta (Gray et al. 1994; YCSB uses 0.99). Ranks are hashed to key numbers, so
    /// hot keys fall in different shards.
    Zipfian {
        /// Skew, above 0.
        theta: f64,
    },
    /// Zipfian by recency. Rank 1 is the key inserted last or, before any insert, the key with the highest number.
    Latest {
        /// Skew, above 0.
        theta: f64,
    },
    /// A hot set of keys receives a fixed fraction of the calls. Keys are uniform within the hot and cold sets.
    HotSpot {
        /// Fraction of the keys that are hot, above 0 and below 1. The hot keys are those with the lowest numbers.
        keys: f64,
        /// Fraction of the calls that go to hot keys, above 0 and below 1.
        calls: f64,
    },
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Distribution::Uniform => write!(f, "uniform"),
            Distribution::Zipfian { theta } => write!(f, "zipfian {theta}"),
            Distribution::Latest { theta } => write!(f, "latest {theta}"),
            Distribution::HotSpot { keys, calls } => write!(f, "hotspot {keys} of keys, {calls} of calls"),
        }
    }
}

/// Draws key numbers from a distribution. The same seed gives the same sequence.
pub struct KeyChooser {
    rng: ChaCha8Rng,
    count: u64,
    distribution: Distribution,
    zipf: Option<Zipf<f64>>,
    inserts: InsertTracker,
}

impl KeyChooser {
    /// Creates a chooser over `initial_keys` keys, at least 1. Choosers with different `stream` values are independent.
    /// `stride` keeps the inserts of several choosers disjoint.
    pub fn new(
        distribution: Distribution,
        initial_keys: u64,
        seed: u64,
        stream: u64,
        stride: InsertStride,
    ) -> KeyChooser {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        let zipf = match distribution {
            Distribution::Zipfian { theta } | Distribution::Latest { theta } => {
                Zipf::new(initial_keys as f64, theta).ok()
            }
            Distribution::Uniform | Distribution::HotSpot { .. } => None,
        };
        KeyChooser {
            rng,
            count: initial_keys,
            distribution,
            zipf,
            inserts: InsertTracker { initial_keys, stride, ..InsertTracker::default() },
        }
    }

    /// Returns the number of the next key.
    pub fn choose(&mut self) -> u64 {
        let rank = self.zipf.map_or(0, |zipf| zipf.sample(&mut self.rng) as u64 - 1);
        match self.distribution {
            Distribution::Uniform => self.rng.random_range(0..self.count),
            Distribution::Zipfian { .. } => mix(rank) % self.count,
            Distribution::Latest { .. } => self.inserts.newest(rank),
            Distribution::HotSpot { keys, calls } => {
                let hot = ((self.count as f64 * keys) as u64).clamp(1, self.count);
                if hot == self.count || self.rng.random_bool(calls) {
                    self.rng.random_range(0..hot)
                } else {
                    self.rng.random_range(hot..self.count)
                }
            }
        }
    }

    /// Returns a uniform random number below 100.
    pub fn percent(&mut self) -> u8 {
        self.rng.random_range(0..100u8)
    }

    /// Reserves the number of a new key. Call [`KeyChooser::mark_inserted`] when its write has completed.
    pub fn next_insert(&mut self) -> u64 {
        self.inserts.next_insert()
    }

    /// Marks the write of a key from [`KeyChooser::next_insert`] as complete. The latest distribution can choose the
    /// key once all earlier inserts are also complete.
    pub fn mark_inserted(&mut self, number: u64) {
        self.inserts.mark_inserted(number);
    }
}

/// Interleaves the new keys of several choosers: each inserts every `step`th key number, starting at its `offset`.
#[derive(Debug, Clone, Copy)]
pub struct InsertStride {
    /// Index of this chooser, below `step`.
    pub offset: u64,
    /// Number of choosers, at least 1.
    pub step: u64,
}

impl Default for InsertStride {
    fn default() -> Self {
        InsertStride { offset: 0, step: 1 }
    }
}

/// Tracks the inserts of one chooser, which can complete out of order.
#[derive(Default)]
struct InsertTracker {
    /// Number of keys before any insert.
    initial_keys: u64,
    stride: InsertStride,
    /// Length of the prefix of inserts that have all completed.
    completed: u64,
    /// Completion flags of the inserts after that prefix.
    pending: VecDeque<bool>,
}

impl InsertTracker {
    fn number(&self, ordinal: u64) -> u64 {
        self.initial_keys + ordinal * self.stride.step + self.stride.offset
    }

    fn next_insert(&mut self) -> u64 {
        self.pending.push_back(false);
        self.number(self.completed + self.pending.len() as u64 - 1)
    }

    fn mark_inserted(&mut self, number: u64) {
        let ordinal = number.saturating_sub(self.initial_keys) / self.stride.step;
        let slot = ordinal.checked_sub(self.completed).and_then(|slot| self.pending.get_mut(slot as usize));
        if let Some(done) = slot {
            *done = true;
        }
        while self.pending.front() == Some(&true) {
            self.pending.pop_front();
            self.completed += 1;
        }
    }

    /// Returns the key with 0-based recency `rank`: completed inserts first, then the initial keys in descending order.
    fn newest(&self, rank: u64) -> u64 {
        match self.completed.checked_sub(rank + 1) {
            Some(ordinal) => self.number(ordinal),
            None => self.initial_keys - 1 - (rank - self.completed) % self.initial_keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(distribution: Distribution, count: u64, stream: u64) -> KeyChooser {
        KeyChooser::new(distribution, count, 7, stream, InsertStride::default())
    }

    fn counts(distribution: Distribution) -> Vec<u32> {
        let mut keys = keys(distribution, 1_000, 0);
        let mut counts = vec![0; 1_000];
        for _ in 0..20_000 {
            counts[keys.choose() as usize] += 1;
        }
        counts
    }

    fn hottest_key_share(distribution: Distribution) -> f64 {
        f64::from(*counts(distribution).iter().max().unwrap()) / 20_000.0
    }

    #[test]
    fn zipfian_is_skewed_and_uniform_is_not() {
        let zipfian = hottest_key_share(Distribution::Zipfian { theta: 0.99 });
        assert!((0.09..0.18).contains(&zipfian), "1 / H(1000, 0.99) is about 0.13, got {zipfian}");
        assert!(hottest_key_share(Distribution::Uniform) < 0.004);
    }

    #[test]
    fn hotspot_gets_its_share_of_calls() {
        let counts = counts(Distribution::HotSpot { keys: 0.1, calls: 0.8 });
        let hot = f64::from(counts[..100].iter().sum::<u32>()) / 20_000.0;
        assert!((0.78..0.82).contains(&hot), "{hot}");
        assert!(counts.iter().filter(|count| **count > 0).count() > 900, "cold keys must be chosen too");
    }

    #[test]
    fn latest_distribution_follows_completed_inserts() {
        let latest = Distribution::Latest { theta: 0.99 };
        assert_eq!(counts(latest).iter().enumerate().max_by_key(|(_, count)| **count).unwrap().0, 999);
        let mut keys = KeyChooser::new(latest, 1_000, 7, 0, InsertStride { offset: 1, step: 2 });
        let inserts = [keys.next_insert(), keys.next_insert(), keys.next_insert()];
        assert_eq!(inserts, [1_001, 1_003, 1_005]);
        keys.mark_inserted(1_003);
        assert!((0..1_000).all(|_| keys.choose() < 1_000), "the first insert has not completed yet");
        keys.mark_inserted(1_001);
        let mut counts = std::collections::BTreeMap::new();
        for _ in 0..1_000 {
            *counts.entry(keys.choose()).or_insert(0) += 1;
        }
        assert!(!counts.contains_key(&1_005) && counts[&1_003] > counts[&1_001] && counts[&1_001] > counts[&999]);
    }

    #[test]
    fn same_seed_chooses_the_same_keys() {
        let take = |stream| {
            let mut keys = keys(Distribution::Uniform, 1_000_000, stream);
            (0..8).map(|_| keys.choose()).collect::<Vec<_>>()
        };
        assert_eq!(take(1), take(1));
        assert_ne!(take(1), take(2));
    }
}
