//! Deterministic mutations of the seeds.

use ringkv_wire::splitmix::SplitMix64;
use std::collections::BTreeSet;

/// The number of attempts per seed after which [`mutations`] ends.
const ATTEMPTS_MAX: usize = 5_000;

/// Returns distinct mutations of the `seeds` in turn, the same on every call. None of them equals a seed.
pub fn mutations(seeds: &[Vec<u8>]) -> impl Iterator<Item = Vec<u8>> {
    let mut rng = SplitMix64(1);
    let mut seen = BTreeSet::from_iter(seeds.iter().cloned());
    let attempts = seeds.iter().cycle().take(ATTEMPTS_MAX * seeds.len());
    attempts.map(move |seed| mutate(&mut rng, seed)).filter(move |input| seen.insert(input.clone()))
}

/// Applies 1 to 3 mutations: a bit flip, 4 bytes of 0xff or 0x00 (extreme counts and lengths), a truncation, a repeated
/// suffix, or digits that overflow a number in a text.
fn mutate(rng: &mut SplitMix64, seed: &[u8]) -> Vec<u8> {
    let mut bytes = seed.to_vec();
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len());
        match rng.below(8) {
            0 => bytes.iter_mut().skip(at).take(4).for_each(|byte| *byte = 0xff),
            1 => bytes.iter_mut().skip(at).take(4).for_each(|byte| *byte = 0),
            2 => bytes.truncate(at),
            3 => bytes.extend_from_within(at..),
            4 => drop(bytes.splice(at..at, [b'9'; 20])),
            _ => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << rng.below(8)),
        }
    }
    bytes
}
