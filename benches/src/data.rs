//! The keys, values and key orders of the engine benchmarks. They are the same in every run.

use kvbench::{Distribution, InsertStride, KEY_BYTES, KeyChooser, KeyFormatter};
pub use kvbench::{Key, Values};
use ringkv_wire::splitmix::mix;

/// Length of every value.
pub const VALUE_BYTES: usize = 100;
/// Logical size of an entry: key plus value, without engine overhead.
pub const USER_BYTES: u64 = (KEY_BYTES + VALUE_BYTES) as u64;
const FORMATTER: KeyFormatter = KeyFormatter::new("key-");

/// Returns the `n`th stored key. Stored keys have even numbers, and sort by `n`.
pub fn present(n: u64) -> Key {
    FORMATTER.key(2 * n)
}

/// Returns the `n`th key that is never stored. It sorts directly after the `n`th stored key, so an engine cannot rule
/// it out by a table's key range.
pub fn absent(n: u64) -> Key {
    FORMATTER.key(2 * n + 1)
}

/// Returns the number of the value that write pass `pass` stores under key `number`.
pub fn value_number(number: u64, pass: u64) -> u64 {
    number ^ pass << 40
}

/// Returns a chooser of uniform numbers below `count`.
pub fn uniform(count: u64, seed: u64) -> KeyChooser {
    KeyChooser::new(Distribution::Uniform, count, seed, 0, InsertStride::default())
}

/// Yields each number below `count` once, in the order that `seed` selects. `count` must be from 1 to 2^40 - 1.
pub fn shuffled(count: u64, seed: u64) -> impl Iterator<Item = u64> {
    let order = Permutation::new(count, seed);
    (0..count).map(move |index| order.at(index))
}

/// A pseudorandom permutation of `0..count` that needs no table, and so does not inflate the measured memory use.
///
/// Invertible steps (add, multiply by an odd number, xor with the upper half) permute the numbers below a power of two.
/// A result that is not below `count` is permuted again until it is (cycle walking).
#[derive(Debug, Clone, Copy)]
struct Permutation {
    count: u64,
    mask: u64,
    shift: u32,
    add: u64,
}

const MULTIPLIERS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

impl Permutation {
    fn new(count: u64, seed: u64) -> Permutation {
        assert!((1..1 << 40).contains(&count), "cannot permute {count} numbers: the count must be in 1..2^40");
        let bits = (count - 1).bit_width().max(1);
        Permutation { count, mask: u64::MAX >> (64 - bits), shift: bits.div_ceil(2), add: mix(seed) }
    }

    /// Returns the element at `index`, which must be less than the count.
    fn at(&self, index: u64) -> u64 {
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
}
