//! Mutation fuzzing of the configuration file and the identity file: parsing must fail or succeed, but never panic.
//!
//! The fuzz targets for binary decoders are in `tools/fuzz`. These two are here because tools may not import `kvnode`.

use kvnode::config::{Config, Flags};
use kvnode::data_dir::{Identity, Membership};
use ringkv_wire::ids::{ClusterId, Incarnation, NodeId};
use std::fs;

/// The number of mutations per file.
const MUTATIONS: u64 = 300;

/// Mutates `text` deterministically for `seed`: truncates it, overwrites, inserts or repeats bytes, or swaps lines.
fn mutation(text: &str, seed: u64) -> Vec<u8> {
    let mut rng = seed;
    let mut draw = |n: usize| {
        rng = rng.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (rng >> 33) as usize % n.max(1)
    };
    let mut bytes = text.as_bytes().to_vec();
    for _ in 0..=draw(3) {
        let at = draw(bytes.len());
        match draw(6) {
            0 => bytes.truncate(at),
            1 => bytes.extend_from_within(at..),
            2 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << (at % 8)),
            3 => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte = b"0-9\"[]={}.\n\xff"[at % 12]),
            4 => drop(bytes.splice(at..at, *b"99999999999999999999")),
            _ => {
                let mut lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
                let (one, two) = (draw(lines.len()), draw(lines.len()));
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
    let (mut accepted, mut rejected) = (0, 0);
    for seed in 0..MUTATIONS {
        fs::write(&path, mutation(include_str!("../example.toml"), seed)).unwrap();
        match Config::load(Flags { config: Some(path.clone()), ..Flags::default() }) {
            Ok(config) => {
                accepted += 1;
                assert!(!config.name.is_empty() && config.listen.port() > 0, "{config:?}");
            }
            Err(error) => {
                rejected += 1;
                assert!(!error.to_string().is_empty());
            }
        }
    }
    assert!(accepted > 20 && rejected > 20, "unbalanced mutations: {accepted} accepted, {rejected} rejected");
}

#[test]
fn mutated_identity_round_trips_or_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let good = Identity {
        membership: Some(Membership { cluster: ClusterId([0x5a; 16]), node: NodeId(3) }),
        stores: 2,
        incarnation: Incarnation(0x1122_3344_5566_7788),
        initialized: true,
        boots: 3,
        seeded: true,
    };
    good.write(dir.path()).unwrap();
    let path = dir.path().join("identity");
    let text = fs::read_to_string(&path).unwrap();
    let (mut read, mut rejected) = (0, 0);
    for seed in 0..MUTATIONS {
        fs::write(&path, mutation(&text, seed)).unwrap();
        match Identity::read(dir.path()) {
            Ok(identity) => {
                read += 1;
                let identity = identity.unwrap();
                let again = tempfile::tempdir().unwrap();
                identity.write(again.path()).unwrap();
                assert_eq!(Identity::read(again.path()).unwrap(), Some(identity));
            }
            Err(error) => {
                rejected += 1;
                assert!(!error.to_string().is_empty());
            }
        }
    }
    assert!(read > 10 && rejected > 20, "unbalanced mutations: {read} accepted, {rejected} rejected");
}
