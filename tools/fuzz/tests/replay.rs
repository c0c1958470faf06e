//! Runs every fuzz target on the stable toolchain, with its seeds, mutations of them, inputs generated from its
//! dictionary, and its corpus.

#[path = "replay/allocation.rs"]
mod allocation;

use ringkv_fuzz::corpus::Corpus;
use ringkv_fuzz::{ACCEPTED_MIN, TARGETS, Target};
use ringkv_wire::splitmix::SplitMix64;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

/// Minimum number of mutations per seed.
const MUTATIONS: usize = 60;

/// Number of inputs generated per dictionary, unless `FUZZ_SECONDS` sets a duration instead.
const DICTIONARY_INPUTS: u64 = 20_000;

/// Concatenates random dictionary words, with an occasional random byte or slice of a seed.
fn generate(rng: &mut SplitMix64, words: &[Vec<u8>], seeds: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..=rng.below(12) {
        match rng.below(8) {
            0 => bytes.push(rng.next_u64() as u8),
            1 => {
                let seed = &seeds[rng.below(seeds.len())];
                let from = rng.below(seed.len());
                bytes.extend(seed.iter().skip(from).take(1 + rng.below(40)));
            }
            _ => bytes.extend_from_slice(&words[rng.below(words.len())]),
        }
    }
    bytes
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
#[ignore = "run by .ci/slow"]
fn every_target_accepts_mutated_seeds() {
    for Target { name, run, seeds } in TARGETS {
        let seeds = seeds();
        let mut verdicts = ringkv_fuzz::mutations(&seeds).map(|input| run(&input));
        let first = verdicts.by_ref().take(MUTATIONS * seeds.len()).filter(|accepted| *accepted).count();
        // A strict format, or a target with few seeds, needs more mutations.
        let accepted = first + verdicts.filter(|accepted| *accepted).take(ACCEPTED_MIN.saturating_sub(first)).count();
        assert!(accepted >= ACCEPTED_MIN, "`{name}` accepts {accepted} mutations; update its seeds and its checksums");
    }
}

#[test]
fn no_target_accepts_input_without_a_header() {
    for Target { name, run, .. } in TARGETS {
        assert!(!run(&[]) && !run(&[0xff; 3]), "{name}");
    }
}

#[test]
fn dictionary_inputs_pass() {
    let seconds = env::var("FUZZ_SECONDS").ok().map(|text| text.parse().expect("FUZZ_SECONDS must be a number"));
    let deadline = Instant::now() + Duration::from_secs(seconds.unwrap_or_default());
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut generated = 0;
    let mut accepted = 0;
    for target in TARGETS {
        let Ok(text) = fs::read_to_string(dir.join(target.name).with_extension("dict")) else { continue };
        let words = parse_dictionary(&text);
        let seeds = (target.seeds)();
        let mut rng = SplitMix64(seconds.unwrap_or(1));
        assert!(words.len() > 10, "{} words in the dictionary of {}", words.len(), target.name);
        let should_continue =
            |done: u64| if seconds.is_some() { Instant::now() < deadline } else { done < DICTIONARY_INPUTS };
        for _ in (0..).take_while(|&done| should_continue(done)) {
            accepted += usize::from((target.run)(&generate(&mut rng, &words, &seeds)));
            generated += 1;
        }
    }
    println!("{generated} inputs generated, {accepted} accepted");
    assert!(accepted >= ACCEPTED_MIN, "no dictionary in {} yields accepted inputs", dir.display());
}

#[test]
fn every_corpus_passes_and_is_current() {
    let stale = Vec::from_iter(TARGETS.into_iter().filter_map(|target| Corpus::read(target).unwrap().replay().err()));
    assert!(stale.is_empty(), "{}", stale.join("\n"));
}
