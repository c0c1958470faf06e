//! Benchmarks puts and gets on a shard's tree whose data is all in the memtable.

use crate::{KEYSPACE, key, scattered, value};
use criterion::{BatchSize, Criterion, Throughput, criterion_group};
use ringkv_storage::disk::fault::FaultDisk;
use ringkv_storage::disk::fault::testing::block_on;
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::tree::{Lookup, LookupKey, Tree};
use ringkv_wire::ids::ShardId;

/// Number of keys. At 16 + 100 bytes each, the data exceeds a core's caches.
const KEYS: u64 = 200_000;
/// Keys per batched lookup: one shard's part of one or more client calls.
const BATCH: usize = 32;

fn empty() -> Tree<FaultDisk> {
    let engine = block_on(Engine::open(FaultDisk::new(1), "store-0000", EngineOptions::default()));
    engine.expect("failed to open the engine").tree(ShardId(1))
}

fn full() -> Tree<FaultDisk> {
    let tree = empty();
    (0..KEYS).for_each(|n| tree.put(n + 1, KEYSPACE, &key(n), value()));
    tree
}

fn puts(c: &mut Criterion) {
    let mut group = c.benchmark_group("put");
    group.throughput(Throughput::Elements(64));
    let keys: Vec<_> = (0..KEYS).map(key).collect();
    let tree = full();
    let mut index = KEYS;
    let mut numbers = scattered(KEYS);
    group.bench_function("64 overwrites in 200,000", |b| {
        b.iter(|| {
            for number in numbers.by_ref().take(64) {
                index += 1;
                tree.put(index, KEYSPACE, &keys[number as usize], value());
            }
        });
    });
    group.bench_function("64 new keys in order", |b| {
        b.iter_batched_ref(
            empty,
            |tree| keys.iter().zip(1..).take(64).for_each(|(key, index)| tree.put(index, KEYSPACE, key, value())),
            BatchSize::LargeInput,
        );
    });
    group.finish();
}

fn gets(c: &mut Criterion) {
    let mut group = c.benchmark_group("get");
    group.throughput(Throughput::Elements(BATCH as u64));
    let tree = full();
    let (keys, absent): (Vec<_>, Vec<_>) = (0..KEYS).map(|n| (key(n), key(n + KEYS))).unzip();
    let multi_get = |numbers: &mut dyn Iterator<Item = u64>, keys: &[bytes::Bytes]| {
        let lookup_keys = numbers.take(BATCH).map(|number| LookupKey::new(KEYSPACE, &keys[number as usize]));
        let mut found = 0;
        tree.reader()
            .multi_get_cached(lookup_keys, |lookup| found += usize::from(matches!(lookup, Lookup::Found { .. })));
        found
    };
    let mut numbers = scattered(KEYS);
    assert_eq!(multi_get(&mut numbers, &keys), BATCH);
    assert_eq!(multi_get(&mut numbers, &absent), 0);
    group.bench_function("32 of 200,000, batched", |b| b.iter(|| multi_get(&mut numbers, &keys)));
    group.bench_function("32 absent keys, batched", |b| b.iter(|| multi_get(&mut numbers, &absent)));
    group.throughput(Throughput::Elements(1));
    group.bench_function("1 of 200,000, async", |b| {
        b.iter(|| block_on(tree.get(KEYSPACE, &keys[numbers.next().unwrap_or_default() as usize])));
    });
    group.finish();
}

criterion_group!(benches, puts, gets);
