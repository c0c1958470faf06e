//! Mutation fuzzing of the configuration file: parsing must fail or succeed, but never panic.
//!
//! The fuzz targets for the other decoders are in `tools/fuzz`. This one is here because tools may not import `kvnode`.

use kvnode::config::{Config, Flags};
use ringkv_wire::splitmix::SplitMix64;
use std::fs;

/// The number of mutations.
const MUTATIONS: u64 = 2000;

/// Mutates `text` deterministically for `seed`: truncates it, overwrites, inserts or repeats bytes, or swaps lines.
fn mutation(text: &str, seed: u64) -> Vec<u8> {
    let mut rng = SplitMix64(seed);
    let mut bytes = text.as_bytes().to_vec();
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len());
        match rng.below(6) {
            0 => bytes.truncate(at),
            1 => bytes.extend_from_within(at..),
            2 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (at % 8)),
            3 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte = b"0-9\"[]={}.\n\xff"[at % 12]),
            4 => drop(bytes.splice(at..at, *b"99999999999999999999")),
            _ => {
                let mut lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
                let one = rng.below(lines.len());
                let two = rng.below(lines.len());
                lines.swap(one, two);
                bytes = lines.join(&b'\n');
            }
        }
    }
    bytes
}

#[test]
fn mutated_config_never_panics() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let load = |text: &[u8]| {
        fs::write(&path, text).unwrap();
        Config::load(Flags { config: Some(path.clone()), ..Flags::default() })
    };
    // Most of the example is comments, in which a mutation reaches no setting.
    let lines = include_str!("../../example.toml").lines().filter_map(|line| line.split('#').next()).map(str::trim);
    let text = lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
    let original = format!("{:?}", load(text.as_bytes()).unwrap());
    let mut changed = 0;
    let mut rejected = 0;
    for seed in 0..MUTATIONS {
        match load(&mutation(&text, seed)) {
            Ok(config) => {
                changed += u32::from(format!("{config:?}") != original);
                assert!(!config.name.is_empty() && config.listen.port() > 0, "{config:?}");
            }
            Err(error) => {
                rejected += 1;
                assert!(!error.to_string().is_empty());
            }
        }
    }
    assert!(changed > 20 && rejected > 20, "unbalanced mutations: {changed} changed a setting, {rejected} rejected");
}
