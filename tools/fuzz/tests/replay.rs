//! Runs every fuzz target on the stable toolchain, with its seeds, mutations of them, inputs generated from its
//! dictionary, and the inputs in `corpus/<target>`.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

/// Number of mutations per seed.
const MUTATIONS: u64 = 60;

/// Number of inputs generated per dictionary, unless `FUZZ_SECONDS` sets a duration instead.
const DICTIONARY_INPUTS: u64 = 20_000;

/// A deterministic random number generator (SplitMix64).
struct TestRng(u64);

impl TestRng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n.max(1) as u64) as usize
    }

    /// Applies 1 to 3 mutations: a bit flip, 4 bytes of 0xff or 0x00 (extreme counts and lengths), a truncation, or a
    /// repeated suffix.
    fn mutate(&mut self, seed: &[u8]) -> Vec<u8> {
        let mut bytes = seed.to_vec();
        for _ in 0..=self.below(3) {
            let at = self.below(bytes.len());
            match self.below(5) {
                0 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (self.0 & 7)),
                1 => bytes.iter_mut().skip(at).take(4).for_each(|byte| *byte = 0xff),
                2 => bytes.iter_mut().skip(at).take(4).for_each(|byte| *byte = 0),
                3 => bytes.truncate(at),
                _ => bytes.extend_from_within(at..),
            }
        }
        bytes
    }

    /// Concatenates random dictionary words, with an occasional random byte or slice of a seed.
    fn generate(&mut self, words: &[Vec<u8>], seeds: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for _ in 0..=self.below(12) {
            match self.below(8) {
                0 => bytes.push(self.next() as u8),
                1 => {
                    let seed = &seeds[self.below(seeds.len())];
                    let from = self.below(seed.len());
                    bytes.extend(seed.iter().skip(from).take(1 + self.below(40)));
                }
                _ => bytes.extend_from_slice(&words[self.below(words.len())]),
            }
        }
        bytes
    }
}

/// Parses a libFuzzer dictionary: one quoted word per line, with `\xNN` escapes.
fn parse_dictionary(text: &str) -> Vec<Vec<u8>> {
    let quoted = text.lines().filter_map(|line| line.trim().strip_prefix('"')?.strip_suffix('"'));
    let word = |quoted: &str| {
        let mut parts = quoted.split("\\x");
        let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
        for part in parts {
            let (byte, rest) = part.split_at(2);
            bytes.push(u8::from_str_radix(byte, 16).expect("two hex digits"));
            bytes.extend_from_slice(rest.as_bytes());
        }
        bytes
    };
    quoted.map(word).collect()
}

#[test]
fn every_target_has_seeds() {
    for target in ringkv_fuzz::TARGETS {
        let seeds = ringkv_fuzz::seeds(target.name);
        assert!(!seeds.is_empty(), "{}", target.name);
        seeds.iter().for_each(|seed| ringkv_fuzz::run(target.name, seed));
    }
}

#[test]
fn mutated_seeds_pass() {
    for target in ringkv_fuzz::TARGETS {
        let mut rng = TestRng(1);
        for seed in ringkv_fuzz::seeds(target.name) {
            for _ in 0..MUTATIONS {
                (target.run)(&rng.mutate(&seed));
            }
        }
    }
}

#[test]
fn dictionary_inputs_pass() {
    let seconds = env::var("FUZZ_SECONDS").ok().map(|text| text.parse().expect("FUZZ_SECONDS must be a number"));
    let deadline = Instant::now() + Duration::from_secs(seconds.unwrap_or_default());
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut generated = 0;
    for target in ringkv_fuzz::TARGETS {
        let Ok(text) = fs::read_to_string(dir.join(target.name).with_extension("dict")) else { continue };
        let (words, seeds, mut rng) =
            (parse_dictionary(&text), ringkv_fuzz::seeds(target.name), TestRng(seconds.unwrap_or(1)));
        assert!(words.len() > 10, "{} words in the dictionary of {}", words.len(), target.name);
        let should_continue =
            |done: u64| if seconds.is_some() { Instant::now() < deadline } else { done < DICTIONARY_INPUTS };
        for done in 0.. {
            if !should_continue(done) {
                break;
            }
            (target.run)(&rng.generate(&words, &seeds));
            generated += 1;
        }
    }
    println!("{generated} inputs generated");
    assert!(generated > 0, "no dictionary in {}", dir.display());
}

#[test]
fn corpus_inputs_pass() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let mut replayed = 0;
    for target in ringkv_fuzz::TARGETS {
        let Ok(inputs) = fs::read_dir(corpus.join(target.name)) else { continue };
        for input in inputs {
            ringkv_fuzz::run(target.name, &fs::read(input.unwrap().path()).unwrap());
            replayed += 1;
        }
    }
    assert!(replayed > 0, "no corpus in {}", corpus.display());
}
