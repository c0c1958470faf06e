use super::builder::separator;
use super::*;
use crate::disk::fault::block_on;
use IndexLayout::{Flat, Grouped};
use proptest::prelude::*;
use std::collections::BTreeSet;

fn key() -> impl Strategy<Value = (u32, Vec<u8>)> {
    // A small alphabet with zeros, and lengths around 8 bytes, cause prefix ties that whole separators must break.
    (0u32..3, prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 0..12))
}

/// Generates keys that share up to three long parts, as paths do.
fn long_key() -> impl Strategy<Value = (u32, Vec<u8>)> {
    let parts = prop::collection::vec((0u8..3, prop::sample::select(vec![0, 1, 9, 200])), 0..4);
    (key(), parts).prop_map(|((keyspace, end), parts)| {
        let parts = parts.into_iter().flat_map(|(byte, length)| vec![byte; length]);
        (keyspace, parts.chain(end).collect())
    })
}

fn layout() -> impl Strategy<Value = IndexLayout> {
    prop::sample::select(vec![Flat, Grouped])
}

fn tree_key(key: &(u32, Vec<u8>)) -> TreeKey<'_> {
    (KeyspaceId(key.0), &key.1)
}

/// Builds an index with `per_block` keys in each 100-byte block.
///
/// Returns the section, the block count and the length of the shared prefix.
fn section(keys: &[(u32, Vec<u8>)], per_block: usize, layout: IndexLayout) -> (Vec<u8>, usize, u16) {
    let mut builder = IndexBuilder::default();
    let mut before = None;
    for (number, block) in keys.chunks(per_block).enumerate() {
        builder.add(before.map(tree_key), tree_key(&block[0]), number as u64 * 100, 100);
        before = block.last();
    }
    let blocks = builder.blocks();
    let mut section = Vec::new();
    let skip = shared_prefix_len(tree_key(&keys[0]), tree_key(&keys[keys.len() - 1]));
    builder.finish(layout, skip, &mut section);
    (section, blocks, skip)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn find_returns_the_block_that_holds_the_key(keys in prop::collection::btree_set(long_key(), 1..400), per_block in 1usize..4, probe in long_key(), aided in any::<bool>(), layout in layout()) {
        let keys: Vec<_> = keys.into_iter().collect();
        let (section, blocks, skip) = section(&keys, per_block, layout);
        let index = Index::new(&section, layout, blocks, skip).unwrap();
        let aids = block_on(SearchAids::new(&index));
        let index = if aided { index.with_aids(&aids) } else { index };
        prop_assert!(index.verify(blocks as u64 * 100));
        prop_assert!(!index.verify(blocks as u64 * 100 - 1), "the last block ends after the data area");
        for (at, key) in keys.iter().enumerate() {
            prop_assert_eq!(index.find(tree_key(key)), Some(at / per_block));
        }
        // An absent key maps to its predecessor's block or, if it falls between two blocks, possibly to the next one.
        if keys[0] <= probe && probe <= keys[keys.len() - 1] {
            let found = index.find(tree_key(&probe)).expect("a block");
            let last_before = keys.partition_point(|key| *key <= probe) - 1;
            prop_assert!(found == last_before / per_block || (found == last_before / per_block + 1 && found * per_block == last_before + 1), "{found}");
        }
    }

    /// The keys of one keyspace share a prefix that the index omits, and the probes include all separators.
    #[test]
    fn grouped_index_answers_like_a_flat_one(
        keys in prop::collection::btree_set(long_key(), 1..400),
        probes in prop::collection::vec(long_key(), 200),
        is_one_keyspace in any::<bool>(),
    ) {
        let place = |(keyspace, key): (u32, Vec<u8>)| if is_one_keyspace { (1, [b"all/", &key[..]].concat()) } else { (keyspace, key) };
        let keys = Vec::from_iter(keys.into_iter().map(place).collect::<BTreeSet<_>>());
        let sections = [Flat, Grouped].map(|layout| (layout, section(&keys, 2, layout)));
        let [flat, grouped] = sections.each_ref().map(|(layout, (bytes, blocks, skip))| Index::new(bytes, *layout, *blocks, *skip).unwrap());
        let shared = &keys[0].1[..flat.shared_prefix_bytes];
        let separators = (0..flat.blocks()).map(|number| flat.separator(number).unwrap());
        let separators = separators.map(|(keyspace, rest)| (keyspace.0, [shared, &rest].concat()));
        for probe in probes.into_iter().map(place).chain(separators).filter(|it| (&keys[0]..=&keys[keys.len() - 1]).contains(&it)) {
            prop_assert_eq!(grouped.find(tree_key(&probe)), flat.find(tree_key(&probe)));
        }
        for number in 0..=flat.blocks() {
            let facts = |index: Index<'_>| (index.handle(number), index.separator(number), index.first_block_after(number as u64 * 70));
            prop_assert_eq!(facts(grouped), facts(flat));
        }
        prop_assert!((0..4).map(KeyspaceId).all(|keyspace| grouped.blocks_of(keyspace) == flat.blocks_of(keyspace)));
    }

    #[test]
    fn prefix_is_eight_bytes_zero_padded(key in prop::collection::vec(any::<u8>(), 0..20), skip in 0usize..22) {
        let rest = key.get(skip..).unwrap_or_default();
        let mut bytes = [0; 8];
        bytes.iter_mut().zip(rest).for_each(|(byte, there)| *byte = *there);
        prop_assert_eq!(prefix(&key, skip), u64::from_be_bytes(bytes));
    }

    /// As in a cluster's tables, a few keys of other keyspaces surround the main keyspace.
    #[test]
    fn each_keyspace_is_searched_by_its_own_prefixes(
        keys in prop::collection::btree_set(prop::collection::vec(prop::sample::select(vec![b'0', b'9']), 4..12), 300..500),
        others in 0usize..5,
        per_block in 1usize..4,
    ) {
        let shared = b"what-all-share-";
        let own = (0..others).map(|n| (0, vec![n as u8]));
        let last = (0..others).map(|n| (7, vec![n as u8]));
        let keys = keys.into_iter().map(|key| (1, [&shared[..], &key].concat()));
        let keys: Vec<_> = own.chain(keys).chain(last).collect();
        let (section, blocks, skip) = section(&keys, per_block, Flat);
        let unaided = Index::new(&section, Flat, blocks, skip).unwrap();
        let aids = block_on(SearchAids::new(&unaided));
        let bytes = aids.bytes();
        let max_bytes = SearchAids::bytes_max(blocks, others > 0);
        prop_assert!(bytes <= max_bytes && (others == 0 || bytes + 64 >= 8 * blocks), "{bytes} of {max_bytes}");
        let mut decided = 0;
        for (at, key) in keys.iter().enumerate() {
            prop_assert_eq!(unaided.with_aids(&aids).find(tree_key(key)), Some(at / per_block));
            let seek = unaided.with_aids(&aids).seek(tree_key(key));
            let number = seek.and_then(|mut seek| { seek.narrow(); seek.block_number() });
            prop_assert!(number.is_none_or(|number| number == at / per_block));
            decided += usize::from(number.is_some());
        }
        prop_assert!(per_block == 1 || decided > keys.len() / 4, "{decided} of {}", keys.len());
    }

    /// A search finds the same block with or without search aids, and when its stages are interleaved with others.
    #[test]
    fn all_search_methods_find_the_same_block(
        keys in prop::collection::btree_set(prop::collection::vec(prop::sample::select(vec![b'0', b'5', b'9', 255]), 5..12), 500..900),
        probes in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..12), 8),
    ) {
        let keys: Vec<_> = keys.into_iter().map(|key| (1, key)).collect();
        let (section, blocks, skip) = section(&keys, 1, Flat);
        let unaided = Index::new(&section, Flat, blocks, skip).unwrap();
        let aids = block_on(SearchAids::new(&unaided));
        let aided = unaided.with_aids(&aids);
        let probes: Vec<_> = probes.into_iter().map(|probe| (1, probe)).collect();
        for some in keys.chunks(8).chain([&probes[..]]) {
            let mut seeks: Vec<Seek<'_>> = some.iter().map(|key| aided.seek(tree_key(key)).unwrap()).collect();
            seeks.iter_mut().for_each(Seek::narrow);
            for (key, seek) in some.iter().zip(&seeks) {
                let expected = unaided.find(tree_key(key));
                prop_assert_eq!(aided.find(tree_key(key)), expected);
                prop_assert!(seek.block_number().is_none_or(|number| Some(number) == expected));
            }
        }
    }

    #[test]
    fn corrupt_sections_never_panic(mut section in prop::collection::vec(any::<u8>(), 0..200), blocks in 0usize..6, probe in key(), layout in layout()) {
        section.extend_from_slice(&[0; 8]);
        if let Some(index) = Index::new(&section, layout, blocks, blocks as u16) {
            index.verify(1 << 40);
            index.find(tree_key(&probe));
        }
    }
}

#[test]
fn separators_are_short() {
    let key = |bytes: &'static [u8]| (KeyspaceId(1), bytes);
    assert_eq!(separator(Some(key(b"aaaa")), key(b"aabbbb")), key(b"aab"));
    assert_eq!(separator(Some(key(b"a")), key(b"ab")), key(b"ab"));
    assert_eq!(separator(Some((KeyspaceId(0), b"z")), key(b"abc")), key(b""));
    assert_eq!(separator(None, key(b"abc")), key(b""));
}

#[test]
fn out_of_order_separators_are_rejected() {
    let mut builder = IndexBuilder::default();
    let mut section = Vec::new();
    builder.add(None, (KeyspaceId(1), b"b"), 0, 10);
    builder.add(Some((KeyspaceId(1), b"c")), (KeyspaceId(1), b"a"), 10, 10);
    builder.finish(Flat, 0, &mut section);
    let keys: BTreeSet<_> = [Vec::new(), b"a".to_vec()].into();
    let index = Index::new(&section, Flat, 2, 0).unwrap();
    assert_eq!((0..2).filter_map(|n| index.separator(n)).map(|(_, key)| key).collect::<BTreeSet<_>>(), keys);
    assert!(index.verify(20));
    section[8] = 0xff;
    assert!(!Index::new(&section, Flat, 2, 0).unwrap().verify(20), "a prefix must match its separator");
}

/// Regression test: the last block can hold keys of a keyspace that has no separator.
#[test]
fn block_spanning_two_keyspaces_is_found_for_the_second() {
    let mut builder = IndexBuilder::default();
    let mut section = Vec::new();
    builder.add(None, (KeyspaceId(1), b"b"), 0, 10);
    builder.add(Some((KeyspaceId(1), b"c")), (KeyspaceId(1), b"x"), 10, 10);
    builder.finish(Flat, 0, &mut section);
    let index = Index::new(&section, Flat, 2, 0).unwrap();
    assert_eq!(index.find((KeyspaceId(2), b"a")), Some(1));
}

#[test]
fn index_of_several_pages_is_searchable_and_each_step_checks_its_predecessor() {
    let keys = Vec::from_iter((0..2 * STEP_BLOCKS as u32 + 1).map(u32::to_be_bytes));
    let key = |number: usize| (KeyspaceId(1), &keys[number][..]);
    let mut builder = IndexBuilder::default();
    for number in 0..keys.len() {
        // The last block, which is alone in its page, overlaps the previous one.
        let offset = 10 * number.min(keys.len() - 2) as u64;
        builder.add(number.checked_sub(1).map(key), key(number), offset, 10);
    }
    let parts = Vec::from_iter(builder.into_parts(Flat, 2));
    assert!(parts.iter().all(|part| part.len() <= STEP_BLOCKS * ENTRY_BYTES));
    let section = parts.concat();
    let index = Index::new(&section, Flat, keys.len(), 2).unwrap();
    let aids = block_on(SearchAids::new(&index));
    assert!((0..keys.len()).all(|number| index.with_aids(&aids).find(key(number)) == Some(number)));
    let is_valid = |step: usize| index.verify_blocks(step * STEP_BLOCKS..(step + 1) * STEP_BLOCKS, u64::MAX);
    assert_eq!([0, 1, 2].map(is_valid), [true, true, false]);
}

#[test]
fn grouped_index_takes_under_11_bytes_per_block() {
    let keys = Vec::from_iter((0..100_000).map(|n| (1, format!("user/{:012}", n * 16).into_bytes())));
    let (section, blocks, _) = section(&keys, 32, Grouped);
    assert!(section.len() < 11 * blocks, "{} bytes for {blocks} blocks", section.len());
}
