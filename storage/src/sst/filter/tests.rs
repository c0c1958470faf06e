use super::*;
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;

fn build(hashes: impl Iterator<Item = u64>) -> (Vec<u8>, u32) {
    let mut builder = FilterBuilder::default();
    let mut section = Vec::new();
    hashes.for_each(|hash| builder.add(hash));
    while builder.step() {}
    let partitions = builder.finish(&mut section);
    (section, partitions)
}

fn hash(n: u64) -> u64 {
    key_hash(KeyspaceId(1), &n.to_be_bytes())
}

#[test]
fn no_false_negatives_and_few_false_positives() {
    for keys in [1, 2, 3, 10, 1000, 20_000, 150_000] {
        // 5% of the hashes are duplicates, which must not make construction fail.
        let (section, partitions) = build((0..keys).chain(0..keys / 20).map(hash));
        assert_eq!(u64::from(partitions), (keys + keys / 20).div_ceil(PARTITION_KEYS));
        let filter = Filter::new(&section, partitions).unwrap();
        assert!(filter.verify());
        assert!((0..keys).all(|n| filter.may_contain(hash(n))), "{keys} keys");
        let wrong = (keys..keys + 20_000).filter(|n| filter.may_contain(hash(*n))).count();
        assert!(wrong < 200, "{keys} keys: {wrong} false positives in 20,000 lookups");
        assert!(keys < 100_000 || (section.len() as u64) < keys * 3 / 2, "{} bytes for {keys} keys", section.len());
        assert!(keys < 1000 || section.len() as u64 * 8 < keys * 14, "{} bytes for {keys} keys", section.len());
    }
}

#[test]
fn prefetched_positions_are_those_that_a_lookup_reads() {
    let (mut section, partitions) = build((0..1_000).map(hash));
    let partition = Filter::new(&section, partitions).unwrap().partitions[0];
    for (n, position) in (0..100).flat_map(|n| partition.positions(hash(n)).map(|position| (n, position))) {
        let at = (partition.start.get() + position) as usize;
        section[at] ^= 1;
        assert!(!Filter::new(&section, partitions).unwrap().may_contain(hash(n)));
        section[at] ^= 1;
    }
}

#[test]
fn keys_of_one_shard_spread_over_all_partitions() {
    // A shard is a hash range, so all its hashes have the same top bits.
    let hashes = (0..3 * PARTITION_KEYS).map(|n| (hash(n) >> 12) | 0xabc << 52);
    let (section, partitions) = build(hashes);
    let filter = Filter::new(&section, partitions).unwrap();
    let sizes: Vec<_> = filter.partitions.iter().map(|partition| partition.bytes.get()).collect();
    assert!(sizes.len() == 3 && sizes.iter().all(|bytes| (2_500..3_100).contains(bytes)), "{sizes:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn similar_hashes_cause_no_false_negatives(
        hashes in prop::collection::vec(prop_oneof![any::<u64>(), 0u64..50, (0u64..50).prop_map(|n| n << 32), (0u64..50).prop_map(|n| u64::MAX - n)], 1..400),
    ) {
        let (section, partitions) = build(hashes.iter().copied());
        prop_assert_eq!(partitions, 1, "filter construction failed");
        let filter = Filter::new(&section, partitions).unwrap();
        prop_assert!(filter.verify());
        for hash in hashes {
            prop_assert!(filter.may_contain(hash), "{:#x}", hash);
        }
    }

    #[test]
    fn verified_descriptors_never_index_out_of_bounds(
        partition in (any::<u64>(), 0u32..6, any::<bool>(), 0u32..40, 0u32..80), probes in prop::collection::vec(any::<u64>(), 20),
    ) {
        let (seed, log, mask_right, segments, bytes) = partition;
        let segment = 1u32 << log;
        let partition = Partition {
            seed: U64::new(seed),
            segment_bytes: U32::new(segment),
            segment_mask: U32::new(if mask_right { segment - 1 } else { u32::MAX }),
            segments_bytes: U32::new(segments),
            bytes: U32::new(bytes),
            start: U64::new(32),
        };
        let mut section = partition.as_bytes().to_vec();
        section.resize(32 + bytes as usize, 0xa5);
        let filter = Filter::new(&section, 1).unwrap();
        if filter.verify() {
            probes.iter().for_each(|hash| { filter.may_contain(*hash); });
        }
        let random: Vec<u8> = probes.iter().flat_map(|word| word.to_le_bytes()).collect();
        if let Some(filter) = Filter::new(&random, 2).filter(Filter::verify) {
            probes.iter().for_each(|hash| { filter.may_contain(*hash); });
        }
    }
}
