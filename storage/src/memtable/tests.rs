use super::{Record as RecordRef, *};
use crate::disk::fault::block_on;
use crate::key::{Direction, KeyRange};
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

/// An owned copy of a record.
#[derive(Debug, PartialEq)]
struct Record {
    keyspace: KeyspaceId,
    key: Vec<u8>,
    version: u64,
    value: Option<Vec<u8>>,
    expiry_ms: u64,
}

impl Record {
    fn tree_key(&self) -> TreeKey<'_> {
        (self.keyspace, &self.key)
    }
}

fn scan_range(memtable: &Memtable, key_range: KeyRange, direction: Direction) -> Vec<Record> {
    let mut iter = MemtableIter::new(Rc::new(memtable.clone()), key_range, direction);
    std::iter::from_fn(|| {
        block_on(iter.next()).then(|| {
            let entry = iter.current().expect("the iterator is at a record");
            let keyspace = entry.key.0;
            let key = entry.key.1.to_vec();
            let RecordRef { version, value, expiry_ms } = entry.record;
            Record { keyspace, key, version, value: value.map(<[u8]>::to_vec), expiry_ms }
        })
    })
    .collect()
}

fn scan_all(memtable: &Memtable) -> Vec<Record> {
    scan_range(memtable, KeyRange::all(), Direction::Forward)
}

fn get<'m>(memtable: &'m Memtable, key: TreeKey<'_>) -> Option<RecordRef<'m>> {
    let hash = key_hash(key.0, key.1);
    memtable.prefetch_slot(hash);
    let probe = memtable.probe(hash);
    let probed = memtable.get_probed(key, probe);
    assert_eq!(probed, memtable.get(key, hash), "get_probed and get must agree");
    probed
}

#[test]
fn newest_write_wins_and_bytes_are_counted() {
    let mut memtable = Memtable::default();
    let key = (KeyspaceId(1), b"k".as_slice());
    let grown = memtable.write(5, key, Some(Bytes::from_static(b"12345")));
    assert_eq!(grown as usize, record_bytes(1, 5) + ENTRY_OVERHEAD_BYTES);
    assert_eq!(memtable.write(6, key, None), 0, "a tombstone overwrites the value in place");
    assert_eq!(memtable.write(7, key, Some(Bytes::from_static(b"1234"))), 0, "a value that fits reuses the record");
    assert_eq!(get(&memtable, key), Some(RecordRef::new(7, Some(b"1234"))));
    assert_eq!(memtable.write(8, key, Some(Bytes::from_static(b"123456"))) as usize, record_bytes(1, 6));
    assert_eq!((memtable.entries(), memtable.version_max()), (1, 8));
    assert_eq!(get(&memtable, key), Some(RecordRef::new(8, Some(b"123456"))));
    assert_eq!(get(&memtable, (KeyspaceId(2), b"k")), None);
    assert_eq!(scan_all(&memtable).len(), 1, "iteration skips the superseded record");
}

#[test]
fn iterates_keyspaces_in_order() {
    let mut memtable = Memtable::default();
    for (keyspace, key) in [(2, "a"), (1, "b"), (1, ""), (0, "z"), (1, "bb"), (1, "b\0")] {
        memtable.write(1, (KeyspaceId(keyspace), key.as_bytes()), Some(Bytes::new()));
    }
    let seen: Vec<_> =
        scan_all(&memtable).into_iter().map(|r| (r.keyspace.0, String::from_utf8(r.key.to_vec()).unwrap())).collect();
    let expected = [(0, "z"), (1, ""), (1, "b"), (1, "b\0"), (1, "bb"), (2, "a")];
    assert_eq!(seen, expected.map(|(keyspace, key)| (keyspace, key.to_owned())));
}

#[test]
fn small_values_are_copied_and_large_ones_released_on_overwrite() {
    let mut memtable = Memtable::default();
    let message = Bytes::from(vec![7; 1 << 20]);
    memtable.write(1, (KeyspaceId(1), b"a"), Some(message.slice(..10)));
    assert!(message.is_unique());
    let large = (KeyspaceId(1), b"b".as_slice());
    let grown = memtable.write(1, large, Some(message.slice(..100_000)));
    assert!(!message.is_unique());
    assert_eq!(get(&memtable, large).unwrap().value.unwrap().len(), 100_000);
    assert_eq!(scan_all(&memtable)[1].value.as_ref().unwrap().len(), 100_000);
    assert_eq!(memtable.write(2, large, None), -100_000);
    assert!(message.is_unique(), "the buffer is still referenced; the write added {grown} bytes");
    assert_eq!(get(&memtable, large), Some(RecordRef::new(2, None)));
}

#[test]
fn many_chunks_and_long_records() {
    let mut memtable = Memtable::default();
    let count = if cfg!(miri) { 50 } else { 3000 };
    let key = |i: u32| [b"a shared beginning of keys ".as_slice(), &(i * 7919 % count).to_be_bytes()].concat();
    let value = |i: u32| Bytes::from(vec![i as u8; (i * 37 % 4000) as usize]);
    for i in 0..count {
        memtable.write(u64::from(i), (KeyspaceId(1), &key(i)), Some(value(i)));
    }
    let longest = vec![b'x'; ringkv_wire::limits::KEY_BYTES_MAX];
    memtable.write(9999, (KeyspaceId(1), &longest), Some(Bytes::from(vec![1; LARGE_VALUE_BYTES - 1])));
    for i in 0..count {
        let slot = get(&memtable, (KeyspaceId(1), &key(i))).expect("written");
        assert_eq!((slot.version, slot.value), (u64::from(i), Some(&value(i)[..])));
    }
    let records = scan_all(&memtable);
    assert_eq!(records.len(), count as usize + 1);
    assert!(records.is_sorted_by(|a, b| a.tree_key() < b.tree_key()));
}

/// Generates keys from a small set with shared prefixes, so that overwrites are frequent.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![prop::collection::vec(0u8..3, 0..4), prop::collection::vec(0u8..2, 10..14)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 64 }, ..ProptestConfig::default() })]

    #[test]
    fn behaves_like_an_ordered_map(
        writes in prop::collection::vec((0u32..3, key(), prop::option::of(0usize..200)), 0..300), probe in key(),
    ) {
        let mut memtable = Memtable::new(11);
        let mut model = BTreeMap::new();
        let mut bytes = 0;
        for (version, (keyspace, key, value)) in (1u64..).zip(writes) {
            let value = value.map(|len| Bytes::from(vec![version as u8; len]));
            // Every third value expires.
            let expiry_ms = if value.is_some() && version.is_multiple_of(3) { version * 1000 } else { NEVER_MS };
            bytes += memtable.write_with_expiry(version, (KeyspaceId(keyspace), &key), value.clone(), expiry_ms);
            model.insert((KeyspaceId(keyspace), key), (version, value, expiry_ms));
        }
        prop_assert_eq!((memtable.entries(), memtable.bytes() as isize), (model.len(), bytes));
        for ((keyspace, key), (version, value, expiry_ms)) in &model {
            let slot = get(&memtable, (*keyspace, key)).expect("written");
            prop_assert_eq!(slot, RecordRef { version: *version, value: value.as_deref(), expiry_ms: *expiry_ms });
        }
        let kept = |r: Record| ((r.keyspace, r.key), (r.version, r.value.map(Bytes::from), r.expiry_ms));
        let iter = |key_range, direction| scan_range(&memtable, key_range, direction).into_iter().map(kept).collect::<Vec<_>>();
        prop_assert_eq!(iter(KeyRange::all(), Direction::Forward), model.clone().into_iter().collect::<Vec<_>>());
        prop_assert_eq!(iter(KeyRange::all(), Direction::Reverse), model.clone().into_iter().rev().collect::<Vec<_>>());
        // The iterator uses the range only for its start position. The caller checks the end.
        let from = (KeyspaceId(1), probe);
        let key_range = KeyRange::of(from.0, Bound::Included(&from.1), Bound::Excluded(&from.1));
        prop_assert_eq!(iter(key_range.clone(), Direction::Forward), model.range(from.clone()..).map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>());
        prop_assert_eq!(iter(key_range, Direction::Reverse), model.range(..from).rev().map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>());
    }
}
