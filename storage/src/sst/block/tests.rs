use super::*;
use crate::key::{decode_key, encode_key};
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

type Entries = BTreeMap<(u32, Vec<u8>), (u64, Option<Vec<u8>>)>;

const ID: TableId = TableId([7; 16]);

fn build(entries: &Entries, offset: u64) -> Bytes {
    build_compressed(entries, offset, Compression::None)
}

fn hash(key: TreeKey<'_>) -> u64 {
    ringkv_wire::ring::hash::key_hash(key.0, key.1)
}

/// Builds a record. A value expires if its version is a multiple of 3.
fn record(version: u64, value: &Option<Vec<u8>>) -> Record<'_> {
    let expires = value.is_some() && version.is_multiple_of(3);
    let expiry_ms = if expires { version / 2 } else { NEVER_MS };
    Record { expiry_ms, ..Record::new(version, value.as_deref()) }
}

fn build_compressed(entries: &Entries, offset: u64, compression: Compression) -> Bytes {
    let mut builder = BlockBuilder::default();
    let mut out = Vec::new();
    let mut expected = 0;
    for ((keyspace, key), (version, value)) in entries {
        let key = (KeyspaceId(*keyspace), key.as_slice());
        expected = builder.estimate_with(key, &record(*version, value)).bytes;
        builder.add(key, hash(key), &record(*version, value));
    }
    let bytes = builder.finish(&ID, offset, &mut Compressor::new(compression), &mut out);
    assert_eq!(bytes, out.len());
    assert!(bytes <= expected, "{bytes} bytes exceed the estimate of {expected}");
    assert!(compression != Compression::None || bytes + 5 * entries.len() >= expected, "{bytes} far below {expected}");
    Bytes::from(out)
}

fn entries() -> impl Strategy<Value = Entries> {
    let key = (0u32..3, prop::collection::vec(0u8..4, 0..6));
    let value = (any::<u64>(), prop::option::of(prop::collection::vec(any::<u8>(), 0..40)));
    prop::collection::btree_map(key, value, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn block_finds_exactly_the_added_keys(entries in entries(), probe in (0u32..3, prop::collection::vec(0u8..4, 0..6)), codec in 0u8..3) {
        let codec = Compression::from_kind(codec).unwrap();
        let block = Block::verify(build_compressed(&entries, 8192, codec), &ID, 8192, "t").unwrap();
        let stored = block.clone();
        let block = block.view().unwrap();
        prop_assert_eq!(block.count(), entries.len());
        let mut encoded = Vec::new();
        for (at, ((keyspace, key), (version, value))) in entries.iter().enumerate() {
            let key = (KeyspaceId(*keyspace), key.as_slice());
            let found = block.find(key, hash(key)).expect("added");
            prop_assert_eq!(found.record, record(*version, value));
            prop_assert_eq!(stored.value(&found).map(|v| v.to_vec()), value.clone());
            prop_assert_eq!(block.position(key, hash(key)), Some(at));
            block.encode_key_of(&block.entry(at).unwrap(), &mut encoded);
            prop_assert_eq!(decode_key(&encoded), Some(key));
        }
        prop_assert!(block.entry(entries.len()).is_none());
        let key = (KeyspaceId(probe.0), probe.1.as_slice());
        prop_assert_eq!(block.find(key, hash(key)).is_some(), entries.contains_key(&probe));
        encoded.clear();
        encode_key(key, &mut encoded);
        prop_assert_eq!(block.lower_bound(&encoded), entries.range(..probe).count());
    }

    #[test]
    fn random_block_with_valid_checksum_never_panics(
        mut bytes in prop::collection::vec(any::<u8>(), 20..200), count in 0u16..12, prefix in 0u16..8, codec in 0u8..4, raw in 0u32..400,
    ) {
        let end = bytes.len();
        let raw = if codec == 0 { end as u32 - 20 } else { raw };
        bytes[end - 12..end - 8].copy_from_slice(&raw.to_le_bytes());
        bytes[end - 8..end - 6].copy_from_slice(&count.to_le_bytes());
        bytes[end - 6..end - 4].copy_from_slice(&prefix.to_le_bytes());
        bytes[end - 4..].copy_from_slice(&[codec, 0, 0, 0]);
        let crc = ID.checksum(0, &bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        if let Ok(block) = Block::verify(Bytes::from(bytes), &ID, 0, "t") {
            let mut encoded = Vec::new();
            let block = block.view().expect("verified");
            for at in 0..block.count() {
                let entry = block.entry(at).expect("verified");
                block.encode_key_of(&entry, &mut encoded);
                prop_assert!(decode_key(&encoded).is_some());
                block.find((KeyspaceId(0), b"k"), at as u64);
                block.lower_bound(&encoded);
            }
        }
    }
}

#[test]
fn bit_flip_or_wrong_offset_is_corruption() {
    let entries = (0..5u8).map(|i| ((1, vec![i; 3]), (9, (i != 2).then(|| vec![i; 9])))).collect();
    let bytes = build(&entries, 4096);
    assert!(Block::verify(bytes.clone(), &ID, 4096, "t").is_ok());
    for bit in 0..bytes.len() * 8 {
        let mut corrupt = bytes.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        let got = Block::verify(Bytes::from(corrupt), &ID, 4096, "t");
        assert!(matches!(got, Err(StorageError::Corruption { offset: 4096, .. })), "bit {bit}");
    }
    assert!(Block::verify(bytes.clone(), &ID, 8192, "t").is_err(), "wrong offset was accepted");
    assert!(Block::verify(bytes.clone(), &TableId([8; 16]), 4096, "t").is_err(), "wrong table ID was accepted");
    for length in 0..bytes.len() {
        assert!(Block::verify(bytes.slice(..length), &ID, 4096, "t").is_err(), "truncated to {length} bytes");
    }
}

/// The size estimate must account for the cap: a block omits at most [`PREFIX_BYTES_MAX`] bytes of each key.
#[test]
fn long_shared_prefix_does_not_overflow_block_target() {
    let mut builder = BlockBuilder::default();
    for n in 0..u16::MAX {
        let key = [[7; 2500].as_slice(), &n.to_be_bytes()].concat();
        let key = (KeyspaceId(1), key.as_slice());
        if !builder.is_empty() && builder.estimate_with(key, &Record::new(1, Some(b"v"))).bytes > 4096 {
            break;
        }
        builder.add(key, hash(key), &Record::new(1, Some(b"v")));
    }
    let mut out = Vec::new();
    builder.finish(&ID, 0, &mut Compressor::new(Compression::None), &mut out);
    assert!(out.len() <= 4096, "{} bytes", out.len());
}

#[test]
fn shared_prefix_is_stored_once() {
    let entries: Entries =
        (0..20u8).map(|n| ((1, [b"a long beginning ".as_slice(), &[n]].concat()), (1000, Some(vec![n])))).collect();
    let bytes = build(&entries, 0);
    assert!(bytes.len() < 20 * 9 + TRAILER_BYTES + 25, "{} bytes", bytes.len());
    assert_eq!(Block::verify(bytes, &ID, 0, "t").unwrap().layout().1, 4 + 17);
}
