//! Tests of the concurrent memtable: comparison with a `BTreeMap` model, capacity limits and memory reuse.

use super::*;
use crate::key::{Direction, KeyRange};
use proptest::prelude::*;
use ringkv_wire::ring::hash::key_hash;
use std::collections::BTreeMap;

const KEYSPACE: KeyspaceId = KeyspaceId(7);

fn hash(key: &[u8]) -> u64 {
    key_hash(KEYSPACE, key)
}

fn write(writer: &mut MemtableWriter, version: u64, key: &[u8], value: Option<&[u8]>, expiry_ms: u64) {
    let bytes = record_bytes(key.len(), value.map_or(0, <[u8]>::len), expiry_ms != NEVER_MS);
    assert!(writer.has_capacity(1, bytes));
    writer.write(version, (KEYSPACE, key), hash(key), value, expiry_ms);
}

/// Returns the entries that a snapshot at `version` sees, by iterating over all runs, newest first.
fn scan(
    memtable: &Arc<ConcurrentMemtable>,
    key_range: &KeyRange,
    direction: Direction,
    version: u64,
) -> Vec<(Vec<u8>, Option<Vec<u8>>, u64)> {
    let mut seen = BTreeMap::new();
    for run in memtable.sorted_runs() {
        let mut iter = ConcurrentMemtableIter::new(memtable.clone(), run, key_range, direction, version);
        let mut before: Option<Vec<u8>> = None;
        while iter.next() {
            let entry = iter.current().expect("the iterator is at a record");
            if !key_range.contains(entry.key) {
                break;
            }
            let ordered = before.as_ref().is_none_or(|before| match direction {
                Direction::Forward => before[..] < *entry.key.1,
                Direction::Reverse => before[..] > *entry.key.1,
            });
            assert!(ordered, "out of order: {before:?} before {:?}", entry.key.1);
            before = Some(entry.key.1.to_vec());
            let value = (entry.record.value.map(<[u8]>::to_vec), entry.record.expiry_ms);
            seen.entry(entry.key.1.to_vec()).or_insert(value);
        }
    }
    seen.into_iter().map(|(key, (value, expiry_ms))| (key, value, expiry_ms)).collect()
}

type Write = (Vec<u8>, Option<Vec<u8>>, bool, bool);

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let key = prop_oneof![proptest::collection::vec(0..3u8, 1..4), proptest::collection::vec(any::<u8>(), 1..40)];
    let value = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..60));
    proptest::collection::vec((key, value, any::<bool>(), proptest::bool::weighted(0.1)), 1..200)
}

proptest! {
    #[test]
    fn reads_at_any_version_match_the_model(writes in writes(), from in proptest::collection::vec(0..3u8, 0..3)) {
        let (memtable, mut writer) = ConcurrentMemtable::new(MemtableMemory::new(64 << 10), 5);
        let mut model = BTreeMap::new();
        let mut history = vec![BTreeMap::new()];
        for (n, (key, value, expires, sorts)) in writes.iter().enumerate() {
            let expiry_ms = if *expires && value.is_some() { 1000 + n as u64 } else { NEVER_MS };
            write(&mut writer, n as u64 + 1, key, value.as_deref(), expiry_ms);
            model.insert(key.clone(), (value.clone(), expiry_ms));
            history.push(model.clone());
            if *sorts {
                memtable.sorted_runs();
            }
        }
        prop_assert_eq!(memtable.entries(), model.len());
        let key_range = KeyRange::of(KEYSPACE, std::ops::Bound::Included(&from), std::ops::Bound::Unbounded);
        for version in [0, writes.len() / 3, writes.len() / 2, writes.len()] {
            let then = &history[version];
            for (key, _, _, _) in &writes {
                let found = memtable.get((KEYSPACE, key), hash(key), version as u64);
                let found = found.map(|record| (record.value.map(<[u8]>::to_vec), record.expiry_ms));
                prop_assert_eq!(found.as_ref(), then.get(key), "{:?} at {}", key, version);
            }
            let expected: Vec<_> = then.range(from.clone()..).map(|(key, (value, at))| (key.clone(), value.clone(), *at)).collect();
            prop_assert_eq!(&scan(&memtable, &key_range, Direction::Forward, version as u64), &expected);
            prop_assert_eq!(&scan(&memtable, &key_range, Direction::Reverse, version as u64), &expected);
        }
        prop_assert!(memtable.get((KEYSPACE, b"\xffnot there\xff"), hash(b"\xffnot there\xff"), u64::MAX).is_none());
    }
}

#[test]
fn fills_to_capacity_and_its_memory_is_reusable() {
    let (memtable, mut writer) = ConcurrentMemtable::new(MemtableMemory::new(8 << 10), 1);
    let mut written = 0u64;
    let each = record_bytes(8, 100, false);
    while writer.has_capacity(1, each) {
        written += 1;
        write(&mut writer, written, &written.to_be_bytes(), Some(&[7; 100]), NEVER_MS);
    }
    assert_eq!(memtable.bytes(), written as usize * (each - 8), "a key's first record has no jump pointer");
    assert!((8 << 10) - memtable.bytes() < each);
    drop(writer);
    let memory = Arc::into_inner(memtable).expect("no other reference exists").into_memory();
    assert!(memory.is_sized_for(8 << 10));
    let (memtable, mut writer) = ConcurrentMemtable::new(memory, 2);
    assert_eq!((memtable.entries(), memtable.bytes(), memtable.sorted_runs().len()), (0, 0, 0));
    assert!(memtable.get((KEYSPACE, &1u64.to_be_bytes()), hash(&1u64.to_be_bytes()), u64::MAX).is_none());
    write(&mut writer, 1, b"again", None, NEVER_MS);
    assert_eq!(memtable.newest_version((KEYSPACE, b"again"), hash(b"again")), Some(1));
}

#[test]
fn small_records_fill_the_index_first() {
    let (memtable, mut writer) = ConcurrentMemtable::new(MemtableMemory::new(64 << 10), 1);
    let mut written = 0u64;
    while writer.has_capacity(1, record_bytes(8, 0, false)) {
        written += 1;
        write(&mut writer, written, &written.to_be_bytes(), Some(&[]), NEVER_MS);
    }
    assert_eq!(written as usize, 1024 / 8 * MAX_LOAD_EIGHTHS);
    assert_eq!(memtable.entries(), written as usize);
    assert_eq!(
        MemtableMemory::size_for(2000, 0).div_ceil(BYTES_PER_SLOT).next_power_of_two() / 8 * MAX_LOAD_EIGHTHS / 2000,
        1
    );
}

#[test]
fn old_version_of_an_often_overwritten_key_is_found_in_few_steps() {
    const WRITES: u64 = 400_000;
    let (memtable, mut writer) = ConcurrentMemtable::new(MemtableMemory::new(24 << 20), 5);
    (1..=WRITES).for_each(|version| write(&mut writer, version, b"hot", Some(&version.to_le_bytes()), NEVER_MS));
    let newest = memtable.search((KEYSPACE, b"hot"), memtable.tag(hash(b"hot"))).1.unwrap();
    for version in (0..100).chain((100..=WRITES).rev().step_by(97)) {
        let path = std::iter::successors(Some(newest), |offset| memtable.step_back(*offset, version));
        let steps = path.take_while(|offset| memtable.at(*offset).version > version).count();
        assert!(steps <= 3 * WRITES.ilog2() as usize, "{steps} steps to version {version}");
        let value = memtable.get((KEYSPACE, b"hot"), hash(b"hot"), version).and_then(|record| record.value);
        assert_eq!(value, (version > 0).then_some(&version.to_le_bytes()[..]));
    }
}
