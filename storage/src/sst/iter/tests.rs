use super::*;
use crate::cache::{BlockCache, BlockSlots};
use crate::disk::fault::{Fault, FaultDisk, Injection, block_on};
use crate::key::encode_key;
use crate::sst::TableId;
use crate::sst::block::compression::Compression;
use crate::sst::builder::{Grouping, TableBuilder};
use crate::sst::context::{ObsoleteFiles, TableContext};
use crate::sst::iter::readahead::AsyncReadahead;
use crate::sst::reader::find_in;
use crate::sst::reader::pinned::Pinning;
use crate::sst::verify::verify_table;
use crate::sst::writer::TableWriter;
use crate::throttle::yield_budget::YieldBudget;
use proptest::prelude::*;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::hash::key_hash;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

pub type Key = (KeyspaceId, Vec<u8>);
pub type Entries = BTreeMap<Key, (u64, Option<Vec<u8>>)>;

/// Generates short keys over a small alphabet in 3 keyspaces. Some keys have a long common prefix.
pub fn key() -> impl Strategy<Value = Key> {
    let rest = prop::collection::vec(prop::sample::select(vec![0u8, 1, b'm', 255]), 0..6);
    (0u32..3, any::<bool>(), rest).prop_map(|(keyspace, long, rest)| {
        let prefix: &[u8] = if long { b"m a beginning of twenty" } else { b"" };
        (KeyspaceId(keyspace), [prefix, &rest].concat())
    })
}

/// Generates entries of mixed sizes: some exceed a block, and others share one with many neighbors.
pub fn entries() -> impl Strategy<Value = Entries> {
    let bytes = prop_oneof![8 => 0usize..40, 4 => 100usize..300, 1 => 600usize..3000];
    let value = prop::option::weighted(0.8, (bytes, any::<u8>()).prop_map(|(bytes, fill)| vec![fill; bytes]));
    prop::collection::btree_map(key(), (1u64..1000, value), 1..120)
}

/// Writes `entries` to a table on a new disk and opens the table.
pub fn table(entries: &Entries, compression: Compression) -> Arc<Table<FaultDisk>> {
    table_on(&FaultDisk::new(1), entries, compression)
}

pub fn table_on(disk: &FaultDisk, entries: &Entries, compression: Compression) -> Arc<Table<FaultDisk>> {
    table_from_builder(disk, entries, TableBuilder::new(ID, 512, compression))
}

/// Like [`table_on`], with a grouped index.
pub fn grouped_table_on(disk: &FaultDisk, entries: &Entries) -> Arc<Table<FaultDisk>> {
    table_from_builder(disk, entries, TableBuilder::new(ID, 512, Compression::Lz4).with_grouping(Grouping::Always))
}

pub const ID: TableId = TableId([9; 16]);

/// Writes `entries` with `builder`, which must use [`ID`], and opens the table.
pub fn table_from_builder(disk: &FaultDisk, entries: &Entries, builder: TableBuilder) -> Arc<Table<FaultDisk>> {
    let disk = disk.clone();
    let id = ID;
    let obsolete = ObsoleteFiles::default();
    block_on(async {
        let spare = (obsolete.clone(), YieldBudget::default());
        let mut writer = TableWriter::create(disk.clone(), "t".into(), 1, id, builder, spare).await?;
        for ((keyspace, key), (version, value)) in entries {
            writer.add((*keyspace, key), &crate::key::Record::new(*version, value.as_deref())).await?;
        }
        let (table_ref, temp_file) = writer.finish().await?.wait_synced().await?;
        temp_file.keep();
        Table::open_lenient(disk, "t".into(), table_ref, 1, &TableContext { obsolete, ..TableContext::default() })
            .await?
            .reject_degraded()
    })
    .expect("no disk faults are injected")
}

fn encode(key: &Key) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_key((key.0, &key.1), &mut encoded);
    encoded
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]
    #[test]
    fn iterator_seeks_to_any_key_in_both_directions(
        entries in entries(), bounds in prop::collection::vec((prop::option::weighted(0.9, key()), any::<bool>()), 1..12), codec in 0u8..3,
        pinning in prop::sample::select(vec![Pinning::Nothing, Pinning::Index, Pinning::All]),
    ) {
        let table = block_on(table(&entries, Compression::from_kind(codec).unwrap()).with_pinning(pinning)).unwrap();
        prop_assert!(block_on(verify_table(&table)).is_ok());
        // Also seek to every stored key.
        let stored = entries.keys().cloned().map(Some);
        for (bound, reverse) in bounds.into_iter().chain(stored.zip([true, false].into_iter().cycle())) {
            let (range, direction) = match (&bound, reverse) {
                (Some(bound), false) => (KeyRange { start: encode(bound), end: None }, Direction::Forward),
                (Some(bound), true) => (KeyRange { start: Vec::new(), end: Some(encode(bound)) }, Direction::Reverse),
                (None, reverse) => (KeyRange::all(), if reverse { Direction::Reverse } else { Direction::Forward }),
            };
            let mut iter = block_on(TableIter::<_>::seek_with_cache(table.clone(), &range, direction, None)).unwrap();
            let mut got = Vec::new();
            while let Some(current) = iter.current() {
                prop_assert!(iter.value().as_deref() == current.record.value);
                got.push(((current.key.0, current.key.1.to_vec()), (current.record.version, current.record.value.map(<[u8]>::to_vec))));
                if !block_on(iter.next()).unwrap() {
                    break;
                }
            }
            let all = entries.clone().into_iter();
            let expected: Vec<_> = match (bound, reverse) {
                (Some(bound), false) => all.filter(|(key, _)| *key >= bound).collect(),
                (Some(bound), true) => all.filter(|(key, _)| *key < bound).rev().collect(),
                (None, false) => all.collect(),
                (None, true) => all.rev().collect(),
            };
            prop_assert_eq!(got, expected);
        }
    }

    #[test]
    fn lookup_finds_exactly_the_stored_keys(entries in entries(), probes in prop::collection::vec(key(), 1..60)) {
        let table = table(&entries, Compression::Lz4);
        let cache = BlockCache::new(1 << 20);
        for key in entries.keys().chain(&probes) {
            let tree_key = (key.0, key.1.as_slice());
            let hash = key_hash(key.0, &key.1);
            let block = table.locate(tree_key, hash).map(|number| {
                block_on(table.read_block(table.block_handle(number).unwrap(), &cache)).unwrap()
            });
            let found = block.as_ref().and_then(Block::view).map(|view| find_in(view, tree_key, hash));
            let got = match found {
                Some(crate::sst::reader::GetResult::Value(value)) => Some((value.version, Some(value.value.to_vec()))),
                Some(crate::sst::reader::GetResult::Deleted) => Some((0, None)),
                Some(crate::sst::reader::GetResult::NotFound) | None => None,
            };
            let expected = entries.get(key).cloned().map(|(version, value)| (if value.is_some() { version } else { 0 }, value));
            prop_assert_eq!(got, expected, "{:?}", key);
        }
    }
}

fn count_reads(disk: &FaultDisk) -> Rc<Cell<usize>> {
    let reads = Rc::new(Cell::new(0));
    let counted = reads.clone();
    disk.set_latency_model(Rc::new(move |_| {
        counted.set(counted.get() + 1);
        Box::pin(std::future::ready(()))
    }));
    reads
}

/// A cache that stores nothing.
struct NoCache;

impl IterCache for NoCache {
    fn get_block(&self, _: (u64, &BlockSlots), _: usize) -> Option<Block> {
        None
    }
    fn put_block(&self, _: (u64, &Arc<BlockSlots>), _: usize, _: &Block) {}
}

/// Readahead must not report an unreadable sector early, or at all if the sector is outside the requested range.
#[test]
fn iterator_fails_only_at_the_unreadable_block() {
    check_fails_only_at_unreadable_block::<!>(Arc::new(NoCache));
    check_fails_only_at_unreadable_block::<AsyncReadahead>(Rc::new(NoCache));
}

fn check_fails_only_at_unreadable_block<A: Readahead>(cache: A::Cache) {
    let keys: Vec<Key> = (0..200u8).map(|n| (KeyspaceId(1), vec![n; 4])).collect();
    let entries: Entries = keys.iter().map(|key| (key.clone(), (1, Some(vec![key.1[0]; 1500])))).collect();
    let disk = FaultDisk::new(1);
    let table = table_on(&disk, &entries, Compression::None);
    let handle = |number: usize| table.index().and_then(|index| index.handle(number)).expect("one block per key");
    assert_eq!(table.index().map(|index| index.blocks()), Some(200));
    let bad = handle(100).offset..handle(100).end();
    assert!(disk.set_bad_range("t", bad.clone()));
    let sector_bytes = disk.sector_bytes() as u64;
    let readable = |number: usize| {
        let from = handle(number).offset / sector_bytes * sector_bytes;
        let to = handle(number).end().next_multiple_of(sector_bytes);
        to <= bad.start || from >= bad.end
    };
    // Returns the number of keys that a scan yields, and whether the scan ends with an error.
    let iterate = |range: KeyRange, direction, cached: bool| {
        let cached = cached.then(|| cache.clone());
        let Ok(mut iter) = block_on(TableIter::<_, A>::seek_with_cache(table.clone(), &range, direction, cached))
        else {
            return (0, true);
        };
        let mut seen = 0;
        while iter.current().is_some_and(|current| range.contains(current.key)) {
            seen += 1;
            if block_on(iter.next()).is_err() {
                return (seen, true);
            }
        }
        (seen, false)
    };
    let between =
        |from: usize, to: Option<usize>| KeyRange { start: encode(&keys[from]), end: to.map(|to| encode(&keys[to])) };
    let last = (0..100).rev().find(|number| readable(*number)).expect("a readable block before");
    let next = (101..200).find(|number| readable(*number)).expect("a readable block after");
    for cached in [true, false] {
        assert_eq!(iterate(between(50, None), Direction::Forward, cached), (last + 1 - 50, true));
        assert_eq!(iterate(between(0, Some(150)), Direction::Reverse, cached), (150 - next, true));
        assert_eq!(iterate(between(next, None), Direction::Forward, cached), (200 - next, false));
        // Each of these scans takes one read, which stops at the end of its range.
        let reads = count_reads(&disk);
        assert_eq!(iterate(between(last - 9, Some(last)), Direction::Forward, cached), (9, false));
        assert_eq!(iterate(between(next, Some(next + 9)), Direction::Reverse, cached), (9, false));
        assert_eq!(reads.get(), 2);
    }
}

/// Asynchronous readahead reads each chunk only once, and a failed read is retried.
#[test]
fn readahead_returns_same_keys_with_same_read_count() {
    let key = |n: u32| (KeyspaceId(1), n.to_be_bytes().to_vec());
    let entries: Entries = (0..1000).map(|n| (key(n), (1, Some(vec![n as u8; 1500])))).collect();
    let disk = FaultDisk::new(1);
    let table = table_on(&disk, &entries, Compression::None);
    // Scans the table. Returns the keys, the number of reads, and the number of steps with a read in flight.
    fn iterate<A: Readahead>(
        table: &Arc<Table<FaultDisk>>,
        disk: &FaultDisk,
        direction: Direction,
    ) -> (Vec<Key>, usize, usize) {
        let reads = count_reads(disk);
        let mut iter =
            block_on(TableIter::<_, A>::seek_with_cache(table.clone(), &KeyRange::all(), direction, None)).unwrap();
        let mut keys = Vec::new();
        let mut pending = 0;
        while let Some(current) = iter.current() {
            keys.push((current.key.0, current.key.1.to_vec()));
            pending += usize::from(iter.readahead.is_some());
            if !block_on(iter.next()).unwrap() {
                break;
            }
        }
        (keys, reads.get(), pending)
    }
    for direction in [Direction::Forward, Direction::Reverse] {
        let (keys, reads, pending) = iterate::<!>(&table, &disk, direction);
        assert_eq!((keys.len(), pending), (1000, 0));
        let (same, async_reads, pending) = iterate::<AsyncReadahead>(&table, &disk, direction);
        assert!(
            same == keys && async_reads == reads && pending > 700,
            "{async_reads} vs. {reads} reads, {pending} ahead"
        );
        for skip in 0..reads as u64 {
            disk.inject(Injection { path: "t".into(), skip, fault: Fault::Eio });
            let (same, more, _) = iterate::<AsyncReadahead>(&table, &disk, direction);
            assert!(same == keys && more > reads, "no recovery after read {skip} failed");
        }
    }
}

#[test]
fn key_buffer_appends_suffix_to_retained_prefix() {
    let mut encoded = KeyBuf::default();
    let bytes = Vec::from_iter(0..=255_u8);
    for kept in [0, 4, 20, 100] {
        for part in [40, 0, 1, 7, 8, 9, 15, 16, 17, 200] {
            encoded.set_suffix(0, &bytes[..kept], None);
            // Vary the contents, so that stale bytes in the buffer cannot pass the test.
            let part = &bytes[part % 51..part % 51 + part];
            encoded.set_suffix(kept, part, None);
            assert_eq!(encoded.bytes(), [&bytes[..kept], part].concat());
            encoded.set_suffix(kept, &part[..part.len() / 2], part.first_chunk());
            assert_eq!(encoded.bytes(), [&bytes[..kept], &part[..part.len() / 2]].concat());
        }
    }
}
