//! Which key comes next.

use std::collections::VecDeque;
use std::fmt;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rand_distr::{Distribution as _, Zipf};

/// How keys are chosen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Distribution {
    /// Each alike.
    Uniform,
    /// Key of rank r with a weight of 1 / r^theta (Gray et al. 1994; YCSB uses 0.99). Ranks are scattered over the keys, so
    /// that hot keys lie in different shards.
    Zipfian {
        /// Skew, above 0.
        theta: f64,
    },
    /// The newest keys most: rank 1 is the key inserted last, and before any insert the one of the highest number.
    Latest {
        /// Skew, above 0.
        theta: f64,
    },
    /// Some keys take a share of the calls that is not theirs; within both parts each alike.
    HotSpot {
        /// Share of the keys that is hot, above 0 and below 1. They are the first ones by number.
        keys: f64,
        /// Share of the calls that go to them, above 0 and below 1.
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

/// Chooses keys; the same seed chooses the same.
pub struct KeyChooser {
    rng: ChaCha8Rng,
    count: u64,
    distribution: Distribution,
    zipf: Option<Zipf<f64>>,
    inserts: InsertTracker,
}

impl KeyChooser {
    /// A chooser among `count` keys, at least 1, which is one of several that take turns at inserting new ones. Choosers of
    /// different `stream` are independent.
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

    /// The next key's number.
    pub fn choose(&mut self) -> u64 {
        let rank = self.zipf.map_or(0, |zipf| zipf.sample(&mut self.rng) as u64 - 1);
        match self.distribution {
            Distribution::Uniform => self.rng.random_range(0..self.count),
            Distribution::Zipfian { .. } => splitmix64(rank) % self.count,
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

    /// A number below 100.
    pub fn percent(&mut self) -> u8 {
        self.rng.random_range(0..100u8)
    }

    /// The number of a key that was never written; say when it is, see [`Keys::inserted`].
    pub fn next_insert(&mut self) -> u64 {
        self.inserts.next_insert()
    }

    /// The write of a key given by [`Keys::insert`] is over: from now on it is among those that are there.
    pub fn mark_inserted(&mut self, number: u64) {
        self.inserts.mark_inserted(number);
    }
}

/// Whose turn it is at inserting: chooser `own` of `all`, counted from 0.
#[derive(Debug, Clone, Copy)]
pub struct InsertStride {
    /// This one.
    pub offset: u64,
    /// How many take turns, at least 1.
    pub step: u64,
}

impl Default for InsertStride {
    fn default() -> Self {
        InsertStride { offset: 0, step: 1 }
    }
}

/// Keys inserted by one chooser.
#[derive(Default)]
struct InsertTracker {
    /// Keys there were before.
    initial_keys: u64,
    stride: InsertStride,
    /// All of its first so many are there.
    completed: u64,
    /// Whether those after them are.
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

    fn newest(&self, rank: u64) -> u64 {
        match self.completed.checked_sub(rank + 1) {
            Some(ordinal) => self.number(ordinal),
            None => self.initial_keys - 1 - (rank - self.completed) % self.initial_keys,
        }
    }
}

/// A fixed scattering of numbers (the finalizer of splitmix64).
pub fn splitmix64(rank: u64) -> u64 {
    let mut x = rank.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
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
        assert!(counts.iter().filter(|count| **count > 0).count() > 900, "the others are chosen too");
    }

    #[test]
    fn latest_distribution_follows_completed_inserts() {
        let latest = Distribution::Latest { theta: 0.99 };
        assert_eq!(counts(latest).iter().enumerate().max_by_key(|(_, count)| **count).unwrap().0, 999);
        let mut keys = KeyChooser::new(latest, 1_000, 7, 0, InsertStride { offset: 1, step: 2 });
        let inserts = [keys.next_insert(), keys.next_insert(), keys.next_insert()];
        assert_eq!(inserts, [1_001, 1_003, 1_005]);
        keys.mark_inserted(1_003);
        assert!((0..1_000).all(|_| keys.choose() < 1_000), "the first is not there yet");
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
