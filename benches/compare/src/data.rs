//! Deterministic generators for keys, values and key order.
//!
//! Keys and their order are computed on demand, and values come from a 256 KiB pool, so the data set does not inflate
//! the measured memory use.

/// Length of every key.
pub const KEY_BYTES: usize = 16;
/// Length of every value.
pub const VALUE_BYTES: usize = 100;
/// Logical size of an entry: key plus value, without engine overhead.
pub const USER_BYTES: u64 = (KEY_BYTES + VALUE_BYTES) as u64;
/// Size of the pool that values are sliced from. It exceeds LZ4's 64 KiB window but uses little of the CPU cache.
const POOL_BYTES: usize = 1 << POOL_BITS;
const POOL_BITS: u32 = 18;
const PREFIX: [u8; 8] = *b"compare:";

/// A key: an 8-byte prefix and a big-endian `u64`.
pub type Key = [u8; KEY_BYTES];

/// Returns the `n`th stored key. Stored keys encode even numbers and sort by `n`.
pub fn present_key(n: u64) -> Key {
    encode_key(2 * n)
}

/// Returns the `n`th key that is never stored.
///
/// It sorts directly after the `n`th stored key, so an engine cannot rule it out by a table's key range.
pub fn absent_key(n: u64) -> Key {
    encode_key(2 * n + 1)
}

fn encode_key(number: u64) -> Key {
    let mut key = [0; KEY_BYTES];
    let (prefix, digits) = key.split_at_mut(PREFIX.len());
    prefix.copy_from_slice(&PREFIX);
    digits.copy_from_slice(&number.to_be_bytes());
    key
}

/// Inverts [`present_key`]. Returns `None` for any other key.
pub fn key_number(key: &[u8]) -> Option<u64> {
    let digits = key.strip_prefix(&PREFIX)?.try_into().ok()?;
    let number = u64::from_be_bytes(digits);
    number.is_multiple_of(2).then_some(number / 2)
}

/// Hashes `number` with the SplitMix64 function (Steele et al. 2014).
fn mix64(number: u64) -> u64 {
    let mut x = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// A deterministic pseudorandom number generator.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Equal seeds give equal sequences.
    pub fn new(seed: u64) -> Rng {
        Rng(mix64(seed))
    }

    /// Returns the next 64 random bits.
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix64(self.0)
    }

    /// Returns a uniform number in `0..bound`. The bias is at most 2^-32 for bounds up to 2^32.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}

/// A pseudorandom permutation of `0..count` that needs no table.
///
/// Invertible steps (add, multiply by an odd number, xor with the upper half) permute the numbers below a power of two.
/// A result that is not below `count` is permuted again until it is (cycle walking).
#[derive(Debug, Clone, Copy)]
pub struct Permutation {
    count: u64,
    mask: u64,
    shift: u32,
    add: u64,
}

const MULTIPLIERS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

impl Permutation {
    /// Creates the permutation of `0..count` that `seed` selects.
    ///
    /// # Panics
    /// If `count` is 0, or 2^40 or more.
    pub fn new(count: u64, seed: u64) -> Permutation {
        assert!((1..1 << 40).contains(&count), "cannot permute {count} numbers: the count must be in 1..2^40");
        let bits = (64 - (count - 1).leading_zeros()).max(1);
        Permutation { count, mask: u64::MAX >> (64 - bits), shift: bits.div_ceil(2), add: mix64(seed) }
    }

    /// Returns the element at `index`, which must be less than the count.
    pub fn at(&self, index: u64) -> u64 {
        debug_assert!(index < self.count);
        let mut x = index;
        loop {
            x = x.wrapping_add(self.add) & self.mask;
            for odd in MULTIPLIERS {
                x = (x ^ (x >> self.shift)).wrapping_mul(odd) & self.mask;
            }
            x ^= x >> self.shift;
            if x < self.count {
                return x;
            }
        }
    }
}

/// A generator of values, which are slices of a pool of random bytes.
pub struct Values {
    pool: Vec<u8>,
}

impl Values {
    /// Creates a generator of [`VALUE_BYTES`]-byte values. If `compressible`, half of each value is zeros.
    pub fn new(compressible: bool) -> Values {
        let mut rng = Rng::new(1);
        let byte = |at: usize| {
            let zero = compressible && at % VALUE_BYTES >= VALUE_BYTES / 2;
            if zero { 0 } else { rng.next() as u8 }
        };
        Values { pool: (0..POOL_BYTES + VALUE_BYTES).map(byte).collect() }
    }

    /// Returns the value that write pass `pass` stores under key `number`.
    pub fn get(&self, number: u64, pass: u64) -> &[u8] {
        let at = ((number ^ pass << 40).wrapping_mul(MULTIPLIERS[0]) >> (64 - POOL_BITS)) as usize;
        &self.pool[at..at + VALUE_BYTES]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permutation_yields_each_number_once() {
        for count in [1, 2, 3, 7, 8, 9, 1000, 4096, 100_003] {
            for seed in 0..3 {
                let order = Permutation::new(count, seed);
                let mut seen: Vec<u64> = (0..count).map(|index| order.at(index)).collect();
                seen.sort_unstable();
                assert!(seen.into_iter().eq(0..count), "{count} numbers, seed {seed}");
            }
        }
    }

    #[test]
    fn permutation_looks_random() {
        let count = 100_000;
        let [one, other] = [1, 2].map(|seed| Permutation::new(count, seed));
        let rising = (1..count).filter(|index| one.at(*index) > one.at(index - 1)).count();
        assert!((48_000..52_000).contains(&rising), "{rising} of {count} elements exceed their predecessor");
        let near = (1..count).filter(|index| one.at(*index).abs_diff(one.at(index - 1)) < 100).count();
        assert!(near < 400, "{near} of {count} elements are close to their predecessor");
        assert!((0..count).filter(|index| one.at(*index) == other.at(*index)).count() < 20);
    }

    #[test]
    fn keys_sort_by_number() {
        assert!(
            present_key(0) < absent_key(0) && absent_key(0) < present_key(1) && present_key(255) < present_key(256)
        );
        assert_eq!(key_number(&present_key(77)), Some(77));
        assert_eq!((key_number(&absent_key(77)), key_number(b"other")), (None, None));
    }

    #[test]
    fn values_differ_and_compressible_ones_are_half_zeros() {
        let values = Values::new(false);
        assert_eq!(values.get(5, 0).len(), VALUE_BYTES);
        assert!(values.get(5, 0) != values.get(5, 1) && values.get(5, 0) != values.get(6, 0));
        let half = Values::new(true);
        let zeros = half.get(5, 0).iter().filter(|byte| **byte == 0).count();
        assert!((50..55).contains(&zeros), "{zeros} zeros");
    }

    #[test]
    fn random_numbers_stay_below_their_bound() {
        let mut rng = Rng::new(3);
        let seen: std::collections::BTreeSet<u64> = (0..1000).map(|_| rng.below(10)).collect();
        assert!(seen.into_iter().eq(0..10));
    }
}
