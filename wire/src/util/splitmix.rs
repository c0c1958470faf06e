//! SplitMix64 (Steele, Lea and Flood, 2014): an integer hash, and the deterministic generator that is built on it.
//!
//! The outputs must never change, because simulator runs are replayed from their seeds. They are easy to predict, so
//! they must not be used for secrets.

/// The step of the generator's state: 2^64 divided by the golden ratio.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes a word, so that every input bit affects every output bit. This is the first output of `SplitMix64(word)`.
#[inline]
pub fn mix(word: u64) -> u64 {
    let mut z = word.wrapping_add(GAMMA);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A pseudorandom generator. Any value is a valid seed.
///
/// ```
/// let mut rng = ringkv_wire::splitmix::SplitMix64(0);
/// assert_eq!([rng.next_u64(), rng.next_u64()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
/// assert!(rng.below(6) < 6);
/// ```
#[derive(Clone, Debug)]
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    /// Returns the next 64 bits.
    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        let output = mix(self.0);
        self.0 = self.0.wrapping_add(GAMMA);
        output
    }

    /// Returns a number in `0..n`, or 0 if `n` is 0.
    #[inline]
    pub fn below(&mut self, n: usize) -> usize {
        ((u128::from(self.next_u64()) * n as u128) >> 64) as usize
    }

    /// Mixes fresh random bits into the state.
    #[inline]
    pub fn add_entropy(&mut self, random: u64) {
        self.0 ^= random.rotate_left(17);
    }
}
