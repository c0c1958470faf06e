//! Deterministic keys, values and key orders for the engine benchmarks.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

/// Key size.
pub const KEY_BYTES: usize = 16;
/// Default value size.
pub const VALUE_BYTES: usize = 100;
/// Logical size of an entry: key plus value.
pub const USER_BYTES: u64 = (KEY_BYTES + VALUE_BYTES) as u64;
/// Size of the random pool that values are sliced from. It exceeds any compressor's window.
const POOL_BYTES: usize = 16 << 20;

/// A key.
pub type Key = [u8; KEY_BYTES];

/// Returns the `n`th present key: a common prefix followed by an even decimal number.
pub fn present(n: u64) -> Key {
    decimal_key(2 * n)
}

/// Returns the `n`th absent key, which sorts between two present keys.
pub fn absent(n: u64) -> Key {
    decimal_key(2 * n + 1)
}

fn decimal_key(mut number: u64) -> Key {
    let mut key = *b"key-000000000000";
    for digit in key[4..].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    key
}

/// Like [`present`], but the key consists of pseudorandom bytes.
pub fn present_random(n: u64) -> Key {
    random_key(2 * n)
}

/// Like [`absent`], but the key consists of pseudorandom bytes.
pub fn absent_random(n: u64) -> Key {
    random_key(2 * n + 1)
}

fn random_key(number: u64) -> Key {
    let mut key = [0; KEY_BYTES];
    StdRng::seed_from_u64(number).fill_bytes(&mut key);
    key
}

/// Returns a pseudorandom permutation of `0..count`, determined by `seed`.
pub fn shuffled(count: u64, seed: u64) -> Vec<u32> {
    let mut numbers: Vec<u32> = (0..u32::try_from(count).expect("the count must be below 2^32")).collect();
    numbers.shuffle(&mut StdRng::seed_from_u64(seed));
    numbers
}

/// Maps `numbers` to keys with `key_fn`.
pub fn keys(numbers: &[u32], key_fn: fn(u64) -> Key) -> Vec<Key> {
    numbers.iter().map(|number| key_fn(u64::from(*number))).collect()
}

/// A generator of incompressible values.
#[derive(Clone)]
pub struct Values {
    pool: Bytes,
    value_bytes: usize,
}

impl Values {
    /// Creates a generator of [`VALUE_BYTES`]-byte values.
    pub fn new() -> Values {
        Values::with_len(VALUE_BYTES)
    }

    /// Creates a generator of `value_bytes`-byte values.
    pub fn with_len(value_bytes: usize) -> Values {
        let mut pool = vec![0; POOL_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut pool);
        Values { pool: Bytes::from(pool), value_bytes }
    }

    /// Returns the value of key `number` in overwrite pass `pass`.
    pub fn for_key(&self, number: u64, pass: u64) -> Bytes {
        let at = (number ^ pass << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        let at = at as usize % (POOL_BYTES - self.value_bytes);
        self.pool.slice(at..at + self.value_bytes)
    }
}
