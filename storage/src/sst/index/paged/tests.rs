use super::*;
use crate::cache::BlockCache;
use crate::disk::fault::{FaultDisk, block_on};
use crate::sst::block::compression::Compression;
use crate::sst::iter::tests::{Entries, entries, grouped_table_on, key, table, table_on};
use crate::sst::reader::pinned::Pinning;
use proptest::prelude::*;
use std::sync::Arc;

/// Returns a handle to `table` with neither its index nor its filter pinned.
fn unpinned(table: &Table<FaultDisk>) -> Arc<Table<FaultDisk>> {
    let paged = block_on(table.with_pinning(Pinning::Nothing)).unwrap();
    assert!(paged.index().is_none() && paged.filter().is_none());
    paged
}

/// Returns entries that each fill a block, so that the index has several prefix pages and entry pages.
fn multi_page_entries() -> Entries {
    let key = |n: u32| (KeyspaceId(1), format!("{:06}", n * 10).into_bytes());
    (0..1200).map(|n| (key(n), (1, Some(vec![n as u8; 600])))).collect()
}

/// Returns all stored keys, plus absent keys between the smallest and the largest one.
fn probes(entries: &Entries) -> Vec<(KeyspaceId, Vec<u8>)> {
    let absent = entries.keys().rev().skip(1).map(|(keyspace, key)| (*keyspace, [key.as_slice(), b"5"].concat()));
    entries.keys().cloned().chain(absent).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn paged_lookup_matches_pinned_index(entries in entries(), more in prop::collection::vec(key(), 1..60), kept in any::<bool>(), is_grouped in any::<bool>()) {
        let pinned = if is_grouped { grouped_table_on(&FaultDisk::new(1), &entries) } else { table(&entries, Compression::Lz4) };
        let paged = unpinned(&pinned);
        let cache = BlockCache::new(if kept { 1 << 20 } else { 0 });
        for (keyspace, key) in probes(&entries).iter().chain(&more) {
            let key = (*keyspace, key.as_slice());
            if pinned.properties().covers(key) {
                let expected = pinned.index().and_then(|index| index.find(key)).and_then(|number| pinned.block_handle(number).ok());
                prop_assert_eq!(Some(block_on(paged.find_paged(&cache, key)).unwrap()), expected, "{:?}", key);
                let cached = paged.find_cached(&cache, key);
                prop_assert!(cached == expected || cached.is_none());
            }
        }
    }
}

#[test]
fn multi_page_index_is_read_and_cached_per_page() {
    let entries = multi_page_entries();
    let disk = FaultDisk::new(1);
    let pinned = table_on(&disk, &entries, Compression::Lz4);
    let paged = unpinned(&pinned);
    let cache = BlockCache::new(8 << 20);
    let none = BlockCache::new(0);
    assert!(
        paged
            .page_directory()
            .is_some_and(|directory| directory.first_prefixes.len() == 3 && directory.checksums.len() == 3 + 8)
    );
    for (keyspace, key) in &probes(&entries) {
        let key = (*keyspace, key.as_slice());
        let expected =
            pinned.index().and_then(|index| index.find(key)).map(|number| pinned.block_handle(number).unwrap());
        for cache in [&cache, &none] {
            assert_eq!(Some(block_on(paged.find_paged(cache, key)).unwrap()), expected, "{key:?}");
        }
        assert_eq!(paged.find_cached(&cache, key), expected, "pages must be cached after a read");
        assert_eq!(paged.find_cached(&none, key), None);
    }
}

#[test]
fn index_page_corrupted_after_verification_is_rebuilt() {
    let entries = multi_page_entries();
    let cache = BlockCache::new(0);
    let pinned = table(&entries, Compression::Lz4);
    let first = pinned.footer().index.range.start;
    // Case 1 corrupts a prefix. Case 2 corrupts an entry and also a data block, which prevents a rebuild.
    for (at, block) in [17, 1200 * PREFIX_BYTES as u64 + 24 * 700 + 3].into_iter().zip([None, Some(40_000)]) {
        let disk = FaultDisk::new(1);
        let table = unpinned(&table_on(&disk, &entries, Compression::Lz4));
        let mut detected = 0;
        block.into_iter().chain([first + at]).for_each(|at| assert!(disk.flip_bit("t", at, 3)));
        for (keyspace, key) in entries.keys() {
            let key = (*keyspace, key.as_slice());
            match block_on(table.find_paged(&cache, key)) {
                Ok(handle) => assert_eq!(Some(handle.number), pinned.index().and_then(|index| index.find(key))),
                Err(StorageError::Corruption { .. }) => detected += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!((table.is_corrupt(), table.is_degraded()), (block.is_some(), block.is_none()));
        assert_eq!(detected > 0, block.is_some(), "{detected} lookups reported corruption");
    }
}

#[test]
fn index_corrupted_before_first_read_is_rebuilt() {
    let entries = multi_page_entries();
    let disk = FaultDisk::new(1);
    drop(table_on(&disk, &entries, Compression::Lz4));
    let bytes = disk.peek("t").expect("file exists");
    let footer =
        crate::sst::footer::Footer::decode(&bytes[bytes.len() - 128..], bytes.len() as u64, "t").expect("valid footer");
    assert!(disk.flip_bit("t", footer.index.range.start + 40_000, 0));
    let table_ref = crate::sst::reader::TableRef { id: footer.id, number: 1, bytes: bytes.len() as u64 };
    let context =
        crate::sst::context::TableContext { budget: crate::sst::context::MemoryBudget::new(0), ..Default::default() };
    let table = block_on(Table::open_lenient(disk, "t".into(), table_ref, 1, &context)).expect("open skips the index");
    let got = block_on(table.find_paged(&BlockCache::new(0), (KeyspaceId(1), b"000500")));
    assert_eq!(got.expect("found").number, 50);
    assert!(table.is_degraded() && !table.is_corrupt());
}

#[test]
fn records_of_a_grouped_index_are_read_per_page() {
    let pinned = grouped_table_on(&FaultDisk::new(1), &multi_page_entries());
    let paged = unpinned(&pinned);
    assert_eq!(paged.page_directory().unwrap().checksums.len(), 1 + 1 + 3);
    let cache = BlockCache::new(8 << 20);
    for (keyspace, key) in &probes(&multi_page_entries()) {
        let key = (*keyspace, key.as_slice());
        let expected = pinned.block_handle(pinned.index().unwrap().find(key).unwrap()).ok();
        assert_eq!(
            (block_on(paged.find_paged(&cache, key)).ok(), paged.find_cached(&cache, key)),
            (expected, expected)
        );
    }
}
