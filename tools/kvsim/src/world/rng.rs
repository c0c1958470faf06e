//! Seeded random number generation.
//!
//! Each component has its own ChaCha8 stream, so an extra draw in one component does not affect the others.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use std::cell::RefCell;

/// The purpose of an RNG stream. The discriminant is the base of the stream number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum Stream {
    /// The order of tasks that are ready at the same time.
    Tasks = 1,
    /// Network delays, stalls and connection failures.
    Net,
    /// The cluster's shape and settings.
    Plan,
    /// Disk latencies and faults, with two streams per node.
    Disk = 1 << 8,
    /// The randomness of a store's host, with one stream per store lifetime.
    Store = 1 << 16,
    /// Client behavior, with separate streams for each client.
    Client = 1 << 24,
    /// The time, kind, target and duration of a fault. Each fault ID has its own stream, so skipping one fault does not
    /// affect the others.
    Fault = 1 << 40,
    /// The address fault that may accompany a fault, with one stream per fault ID.
    AddressFault = 1 << 41,
    /// The membership fault that may accompany a fault, with one stream per fault ID.
    MembershipFault = 1 << 42,
    /// The randomness of a host without a store: gossip, a joining node, the operator or the stale-read probe.
    Tool = 1 << 43,
    /// The incarnations of the data directories.
    Incarnation = 1 << 44,
    /// The slow reads that may accompany a fault, with one stream per fault ID.
    SlowReads = 1 << 45,
    /// The jobs on eventual keyspaces, with one stream per client.
    Eventual = 1 << 46,
    /// The split that may accompany a fault, with one stream per fault ID.
    Split = 1 << 47,
    /// The transactions, with one stream per client.
    Transactions = 1 << 48,
}

/// One deterministic random number stream.
pub struct SimRng(RefCell<ChaCha8Rng>);

impl SimRng {
    /// Creates stream number `stream + n` of `seed`. `n` distinguishes several streams with the same purpose.
    pub fn new(seed: u64, stream: Stream, n: u64) -> SimRng {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream as u64 + n);
        SimRng(RefCell::new(rng))
    }

    /// Creates an independent generator, seeded by one draw from this one.
    pub fn fork(&self) -> SimRng {
        SimRng(RefCell::new(ChaCha8Rng::seed_from_u64(self.next_u64())))
    }

    /// Returns 64 random bits.
    pub fn next_u64(&self) -> u64 {
        self.0.borrow_mut().next_u64()
    }

    /// Returns a random number in `0..n`.
    ///
    /// # Panics
    /// Panics if `n` is 0.
    pub fn below(&self, n: u64) -> u64 {
        assert!(n > 0, "the range must not be empty");
        ((u128::from(self.next_u64()) * u128::from(n)) >> 64) as u64
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with probability `n / denominator`.
    pub fn ratio(&self, n: u64, denominator: u64) -> bool {
        self.below(denominator) < n
    }

    /// Returns a random element of `items`, which must not be empty.
    pub fn pick<'t, T>(&self, items: &'t [T]) -> &'t T {
        &items[self.below(items.len() as u64) as usize]
    }
}
