//! Tests of the basic write, flush and lookup paths without faults.

use crate::harness::{CachedLookup, SHARD, flush_point, get_cached, open_with, versioned};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::key::NEVER_MS;
use ringkv_storage::tree::{Lookup, LookupKey, Tree, Value, Write};
use ringkv_wire::ids::KeyspaceId;

const K: KeyspaceId = KeyspaceId(1);

fn open(disk: &FaultDisk, seed: u64) -> Engine<FaultDisk> {
    open_with(disk, EngineOptions { cache_bytes: 1 << 20, seed, ..EngineOptions::default() }).expect("open failed")
}

fn get(tree: &Tree<FaultDisk>, key: &str) -> Option<(Vec<u8>, u64)> {
    let cached = get_cached(tree, K, key.as_bytes());
    let got = block_on(tree.get(K, key.as_bytes())).expect("read failed");
    match cached {
        CachedLookup::Found(found) => assert_eq!(got.as_ref().map(versioned), Some(found)),
        CachedLookup::Absent => assert_eq!(got, None),
        CachedLookup::NeedsIo => {}
    }
    got.map(|Value { value, version, .. }| (value.to_vec(), version))
}

fn put(tree: &Tree<FaultDisk>, index: u64, key: &str, value: &str) {
    tree.put(index, K, key.as_bytes(), Bytes::copy_from_slice(value.as_bytes()));
}

#[test]
fn data_survives_flush_reopen_and_compaction() {
    let disk = FaultDisk::new(1);
    let engine = open(&disk, 1);
    let tree = engine.tree(SHARD);
    assert_eq!((get(&tree, "a"), tree.levels().flushed(), engine.memtable_bytes()), (None, None, 0));
    put(&tree, 1, "a", "one");
    put(&tree, 2, "b", "two");
    assert_eq!(get(&tree, "a"), Some((b"one".to_vec(), 1)));
    let sealed = vec![(KeyspaceId(0), Bytes::from_static(b"sessions"), Bytes::from_static(b"table"))];
    block_on(tree.flush(flush_point(2), sealed)).unwrap();
    assert_eq!(
        (tree.levels().flushed(), tree.memtables().bytes(), engine.memtable_bytes()),
        (Some(flush_point(2)), 0, 0)
    );
    assert_eq!(get(&tree, "a"), Some((b"one".to_vec(), 1)));
    tree.delete(3, K, b"a");
    put(&tree, 4, "c", "");
    assert_eq!(get(&tree, "a"), None);
    block_on(tree.flush(flush_point(4), vec![])).unwrap();
    drop((tree, engine));

    let engine = open(&disk.crash_power(), 2);
    let tree = engine.tree(SHARD);
    for compacted in [false, true] {
        assert_eq!((get(&tree, "a"), get(&tree, "b")), (None, Some((b"two".to_vec(), 2))));
        assert_eq!(get(&tree, "c"), Some((vec![], 4)));
        let sealed = block_on(tree.get(KeyspaceId(0), b"sessions")).unwrap();
        assert_eq!(sealed, Some(Value { value: Bytes::from_static(b"table"), version: 2, expiry_ms: NEVER_MS }));
        assert_eq!(tree.levels().flushed(), Some(flush_point(4)));
        if !compacted {
            assert_eq!(tree.levels().table_count(), 2);
            block_on(tree.compact_fully()).unwrap();
        }
    }
    assert_eq!(tree.levels().table_count(), 1);
    let files = disk.paths().into_iter().filter(|path| path.ends_with(".sst")).count();
    assert_eq!((files, engine.stats().obsolete_files), (1, 0), "compaction inputs must be deleted");
}

#[test]
fn multi_get_returns_results_in_order_for_any_batch_size() {
    let disk = FaultDisk::new(5);
    let engine = open(&disk, 1);
    let tree = engine.tree(SHARD);
    // A third of the keys are in a memtable being flushed, a third in the active memtable, and a third are absent.
    (0..300).step_by(3).for_each(|n| put(&tree, n + 1, &format!("k{n}"), &format!("v{n}")));
    let flush = tree.flush(flush_point(301), vec![]);
    (1..300).step_by(3).for_each(|n| put(&tree, 400 + n, &format!("k{n}"), &format!("v{n}")));
    let expected = |n: u64| (n % 3 < 2).then(|| format!("v{n}").into_bytes());
    let keys: Vec<Vec<u8>> = (0..300).map(|n| format!("k{n}").into_bytes()).collect();
    for count in [0, 1, 2, 15, 16, 17, 31, 32, 33, 300] {
        let mut results = Vec::new();
        tree.reader().multi_get_cached(keys[..count].iter().map(|key| LookupKey::new(K, key)), |found| {
            results.push(if let Lookup::Found { value, .. } = found { Some(value.to_vec()) } else { None });
        });
        assert_eq!(results, (0..count as u64).map(expected).collect::<Vec<_>>(), "{count} keys");
    }
    block_on(flush).unwrap();
}

/// After a batch that hit only the memtable, the next batch takes a fast path up to its first memtable miss.
#[test]
fn multi_get_handles_a_memtable_miss_at_any_position() {
    let disk = FaultDisk::new(7);
    let engine = open(&disk, 7);
    let tree = engine.tree(SHARD);
    let name = |n: usize| format!("{n:03}");
    (0..60).for_each(|n| put(&tree, 1 + n as u64, &name(n), "old"));
    block_on(tree.flush(flush_point(60), vec![])).unwrap();
    assert!((0..60).all(|n| get(&tree, &name(n)).is_some()), "all keys must be found, which caches all blocks");
    (0..59).for_each(|n| put(&tree, 100 + n as u64, &name(n), "new"));
    tree.delete(200, K, name(10).as_bytes());
    tree.put_with_expiry(201, K, name(11).as_bytes(), Bytes::from_static(b"for a time"), 5_000);
    tree.put_with_expiry(202, K, name(12).as_bytes(), Bytes::from_static(b"for longer"), 5_001);
    tree.visibility().set_log_time(5_000);
    let versions = |numbers: &[usize]| {
        let names = numbers.iter().map(|n| name(*n)).collect::<Vec<_>>();
        let mut results = Vec::new();
        tree.reader().multi_get_cached(names.iter().map(|name| LookupKey::new(K, name.as_bytes())), |found| {
            results.push(if let Lookup::Found { version, .. } = found { version } else { 0 });
        });
        results
    };
    let present_keys: Vec<usize> = (0..59).collect();
    let mut newest: Vec<u64> = (100..159).collect();
    newest[10..=12].copy_from_slice(&[0, 0, 202]);
    for position in 0..=59 {
        for (missing, version) in [(59, 60), (999, 0)] {
            assert_eq!((versions(&present_keys), versions(&present_keys)), (newest.clone(), newest.clone()));
            let mut numbers = present_keys.clone();
            let mut expected = newest.clone();
            numbers.insert(position, missing);
            expected.insert(position, version);
            assert_eq!(versions(&numbers), expected, "{missing} at {position}");
        }
    }
    assert_eq!(versions(&present_keys), newest);
    tree.visibility().restrict_keys(|_, key| key < &b"030"[..]);
    assert_eq!(versions(&present_keys).into_iter().filter(|version| *version > 0).count(), 28);
}

/// The last run's filter is checked before its index only while lookups keep missing. The order must not affect
/// results.
#[test]
fn lookup_results_do_not_depend_on_earlier_lookups() {
    let disk = FaultDisk::new(7);
    let engine = open(&disk, 1);
    let tree = engine.tree(SHARD);
    let present_keys = 0..1000_u64;
    present_keys.clone().for_each(|n| put(&tree, n + 1, &format!("{n:04}"), "value"));
    // Keep the flush from caching its blocks.
    engine.limit_block_cache(0);
    block_on(tree.flush(flush_point(1000), vec![])).unwrap();
    engine.limit_block_cache(usize::MAX);
    let absent = || present_keys.clone().map(|n| get_cached(&tree, K, format!("{n:04}x").as_bytes()));
    let present = || present_keys.clone().map(|n| get_cached(&tree, K, format!("{n:04}").as_bytes()));
    for _ in 0..2 {
        // No block is cached yet. The filter's false positive rate is 1/256.
        assert!(present().all(|result| result == CachedLookup::NeedsIo));
        assert!(absent().filter(|result| *result == CachedLookup::NeedsIo).count() < 40, "the filter was not used");
    }
    present_keys.clone().for_each(|n| assert_eq!(get(&tree, &format!("{n:04}")), Some((b"value".to_vec(), n + 1))));
    for _ in 0..2 {
        assert!(present().all(|result| matches!(result, CachedLookup::Found(_))));
        assert!(absent().all(|result| result == CachedLookup::Absent), "cached lookups must not need I/O");
    }
}

#[test]
fn write_batch_keeps_order_and_shares_only_large_values() {
    for count in [0, 1, 31, 32, 33, 64, 100] {
        let engines = [open(&FaultDisk::new(1), 1), open(&FaultDisk::new(1), 1)];
        let [batched, individual] = engines.each_ref().map(|engine| engine.tree(SHARD));
        let buffer = Bytes::from_iter((0..100_000).map(|n| n as u8));
        let keys: Vec<String> = (0..count).map(|n| (n % 23).to_string()).collect();
        let writes = keys
            .iter()
            .enumerate()
            .map(|(n, key)| (LookupKey::new(K, key.as_bytes()), (n % 5 < 4).then(|| &buffer[n..2 * n])));
        batched.write_batch(
            1,
            &buffer,
            writes.clone().map(|(key, value)| Write { key, value, version: 1, expiry_ms: NEVER_MS }),
        );
        writes.for_each(|(key, value)| match value {
            Some(value) => individual.put(1, K, key.key, Bytes::copy_from_slice(value)),
            None => individual.delete(1, K, key.key),
        });
        keys.iter().for_each(|key| assert_eq!(get(&batched, key), get(&individual, key), "{key} of {count}"));
        assert_eq!(engines[0].memtable_bytes(), engines[1].memtable_bytes());
        assert!(buffer.is_unique());
        let large =
            Write { key: LookupKey::new(K, b"large"), value: Some(&buffer[7..]), version: 2, expiry_ms: NEVER_MS };
        batched.write_batch(2, &buffer, [large].into_iter());
        assert_eq!(get(&batched, "large"), Some((buffer[7..].to_vec(), 2)));
        assert!(!buffer.is_unique());
    }
}
