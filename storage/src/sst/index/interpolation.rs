//! Interpolation table that narrows an index search to a few prefixes.
//!
//! Each leading byte of a prefix is replaced by its rank among the byte values that occur at that position. The ranks
//! are the digits of a mixed-radix number, which is scaled to a bucket. The table stores where each bucket starts in
//! the sorted prefixes.
//!
//! Ranking removes the gaps left by unused byte values. The buckets are therefore balanced for any keys that are spread
//! evenly over their alphabet, such as random bytes, decimal digits or a few letters.
//!
//! Without this table, gets from cached tables cost a node 8 to 20% more CPU time.

use super::STEP_BLOCKS;
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::prefetch::prefetch;
use zerocopy::little_endian::U64;

/// Minimum number of blocks for an interpolation table. A smaller index has a short search over few cache lines.
const BLOCKS_MIN: usize = 256;
/// Target number of blocks per bucket.
const BLOCKS_PER_BUCKET: usize = 2;
/// Maximum number of buckets.
const BUCKETS_MAX: usize = 1 << 16;
/// Byte positions are added until the mixed-radix number has this many values per bucket, or all 8 are in use.
const VALUES_PER_BUCKET: u64 = 64;
/// Flag in a rank: no prefix has this byte value at this position.
const ABSENT: u16 = 1 << 15;

/// Maps a prefix to a short range of index positions. It is built when the index is loaded, and is not stored on disk.
#[derive(Debug, Default)]
pub(crate) struct InterpolationTable {
    /// For each leading byte position and byte value, the number of smaller values that occur at that position.
    ranks: Box<[[u16; 256]]>,
    /// Place value of each position in the mixed-radix number.
    weights: Vec<u64>,
    /// Factor that converts the mixed-radix number to a bucket, in fixed point with 64 fractional bits.
    scale: u64,
    /// For each bucket, the number of prefixes in earlier buckets. A final element holds the total.
    bucket_starts: Box<[u32]>,
}

impl InterpolationTable {
    /// Builds the table for sorted `prefixes`. With fewer than [`BLOCKS_MIN`], the table is empty and narrows nothing.
    pub(crate) async fn new(prefixes: &[U64]) -> InterpolationTable {
        if prefixes.len() < BLOCKS_MIN {
            return InterpolationTable::default();
        }
        let buckets = (prefixes.len() / BLOCKS_PER_BUCKET).min(BUCKETS_MAX);
        let mut yielder = YieldBudget::default();
        let mut interpolation = InterpolationTable::default();
        // Rank as many leading bytes as the buckets need. `all` is the number of values that the ranks can form.
        let mut ranks = Vec::new();
        let mut counts = Vec::new();
        let mut all = 1;
        for position in 0..size_of::<u64>() {
            if all >= buckets as u64 * VALUES_PER_BUCKET {
                break;
            }
            let (table, count) = byte_ranks(prefixes, position);
            ranks.push(table);
            counts.push(count);
            all *= count;
            yielder.consume(prefixes.len()).await;
        }
        interpolation.ranks = ranks.into_boxed_slice();
        // The weight of a position is the product of the alphabet sizes of all later positions.
        interpolation.weights =
            counts.iter().rev().scan(1, |product, count| Some(std::mem::replace(product, *product * count))).collect();
        interpolation.weights.reverse();
        let buckets = buckets.min(all as usize);
        interpolation.scale = u64::MAX / all * buckets as u64;
        // Record where each bucket starts. An empty bucket starts at the same position as the next one.
        let mut starts = Vec::with_capacity(buckets + 1);
        for (step, part) in prefixes.chunks(STEP_BLOCKS).enumerate() {
            for (at, prefix) in (step * STEP_BLOCKS..).zip(part) {
                let bucket = interpolation.bucket(prefix.get()).min(buckets - 1);
                starts.resize(starts.len().max(bucket + 1), at as u32);
            }
            yielder.consume(size_of_val(part)).await;
        }
        starts.resize(buckets + 1, prefixes.len() as u32);
        interpolation.bucket_starts = starts.into_boxed_slice();
        interpolation
    }

    /// Returns the bucket of `prefix`, which need not occur in the index. The result may exceed the last bucket.
    #[inline]
    fn bucket(&self, prefix: u64) -> usize {
        let mut number = 0;
        for ((byte, ranks), weight) in prefix.to_be_bytes().iter().zip(&self.ranks).zip(&self.weights) {
            let rank = ranks[usize::from(*byte)];
            number += u64::from(rank & !ABSENT) * weight;
            if rank & ABSENT != 0 {
                // This byte alone orders the value against all indexed prefixes that match so far.
                break;
            }
        }
        ((u128::from(number) * u128::from(self.scale)) >> u64::BITS) as usize
    }

    /// Returns the bucket of `target`, clamped to the last bucket, and prefetches that bucket's bounds.
    #[inline]
    pub(crate) fn prefetch_bucket(&self, target: u64) -> usize {
        let bucket = self.bucket(target).min(self.bucket_starts.len().saturating_sub(2));
        prefetch(self.bucket_starts.get(bucket));
        bucket
    }

    /// Returns the half-open range of positions to search for a target in `bucket`. `count` is the number of prefixes.
    ///
    /// The range starts one position before the bucket, because all prefixes in the bucket may be greater than the
    /// target.
    #[inline]
    pub(crate) fn search_range(&self, bucket: usize, count: usize) -> (usize, usize) {
        match self.bucket_starts.get(bucket..bucket + 2) {
            Some([from, to]) => ((*from as usize).saturating_sub(1), *to as usize),
            _ => (0, count),
        }
    }

    /// Returns the table's memory usage in bytes.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.bucket_starts) + size_of_val(&*self.ranks)
    }

    /// Returns an upper bound on the memory usage in bytes of a table for `prefixes` prefixes.
    pub(crate) fn bytes_max(prefixes: usize) -> usize {
        if prefixes < BLOCKS_MIN {
            return 0;
        }
        let buckets = (prefixes / BLOCKS_PER_BUCKET).min(BUCKETS_MAX);
        (buckets + 1) * size_of::<u32>() + size_of::<[[u16; 256]; 8]>()
    }
}

/// Returns each byte value's rank among the values that occur at `position`, and the number of distinct values there.
fn byte_ranks(prefixes: &[U64], position: usize) -> ([u16; 256], u64) {
    let mut present = [false; 256];
    prefixes.iter().for_each(|prefix| present[usize::from(prefix.get().to_be_bytes()[position])] = true);
    let mut ranks = [0; 256];
    let mut count = 0;
    for (rank, present) in ranks.iter_mut().zip(present) {
        *rank = if present { count } else { count | ABSENT };
        count += u16::from(present);
    }
    (ranks, u64::from(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::block_on;
    use proptest::prelude::*;

    /// Random words, half of them mostly from a small alphabet. A strategy for each byte would dominate the run time.
    fn words() -> impl Strategy<Value = u64> {
        const LETTERS: [u8; 5] = [b'0', b'4', b'9', 0, 255];
        any::<(bool, u64, u64)>().prop_map(|(uses_letters, word, choices)| {
            let random = word.to_be_bytes();
            let choices = choices.to_be_bytes();
            let letter =
                |at: usize| *LETTERS.get(usize::from(choices[at]) % (LETTERS.len() + 1)).unwrap_or(&random[at]);
            if uses_letters { u64::from_be_bytes(std::array::from_fn(letter)) } else { word }
        })
    }

    proptest! {
        #[test]
        fn search_range_contains_the_target(
            mut prefixes in prop::collection::vec(words(), BLOCKS_MIN..BLOCKS_MIN + 200),
            few in any::<bool>(),
            probes in prop::collection::vec(words(), 1..50),
        ) {
            if few {
                let rounded = |prefix: &mut u64| *prefix &= 0x0f0f_0000_0000_00ff;
                prefixes.iter_mut().for_each(rounded);
            }
            prefixes.sort_unstable();
            let prefixes: Vec<U64> = prefixes.into_iter().map(U64::new).collect();
            let interpolation = block_on(InterpolationTable::new(&prefixes));
            prop_assert!((1..=InterpolationTable::bytes_max(prefixes.len())).contains(&interpolation.bytes()));
            for target in probes.into_iter().chain(prefixes.iter().map(|prefix| prefix.get())) {
                let (from, to) = interpolation.search_range(interpolation.prefetch_bucket(target), prefixes.len());
                let expected = prefixes.partition_point(|prefix| prefix.get() <= target).saturating_sub(1);
                let inside = to <= prefixes.len() && (from..to.max(1)).contains(&expected);
                prop_assert!(inside, "{target:x}: {expected} not in {from}..{to}");
            }
        }
    }

    /// Returns the length of the longest search range for any of `prefixes`.
    fn longest_search(prefixes: impl Iterator<Item = u64>) -> usize {
        let prefixes: Vec<U64> = prefixes.map(U64::new).collect();
        let interpolation = block_on(InterpolationTable::new(&prefixes));
        assert!(
            interpolation.bytes() <= prefixes.len() * 4,
            "{} bytes for {} prefixes",
            interpolation.bytes(),
            prefixes.len()
        );
        let around =
            |prefix: &U64| interpolation.search_range(interpolation.prefetch_bucket(prefix.get()), prefixes.len());
        prefixes.iter().map(around).map(|(from, to)| to - from).max().unwrap_or(0)
    }

    #[test]
    fn uniform_bytes_and_digits_give_short_search_ranges() {
        assert!(longest_search((0..10_000).map(|n| n * (u64::MAX / 10_000))) <= 4);
        let digits = |n: u64| u64::from_be_bytes(format!("{n:08}").as_bytes().try_into().expect("eight digits"));
        assert!(longest_search((0..10_000).map(|n| digits(n * 37))) <= 6);
        assert_eq!(
            InterpolationTable::default().search_range(InterpolationTable::default().prefetch_bucket(5), 7),
            (0, 7)
        );
    }
}
