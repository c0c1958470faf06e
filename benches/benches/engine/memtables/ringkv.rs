//! The ringkv memtable as a candidate, accessed through a tree on an in-memory disk.

use super::{Candidate, copy, time_per_op};
use crate::Bench;
use crate::data::Key;
use crate::harness::flush_to_memory;
use crate::report::Target;
use bytes::Bytes;
use ringkv_benches::KEYSPACE;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::tree::{Lookup, LookupKey, Tree};
use ringkv_wire::ids::ShardId;

/// A tree whose data is all in its memtable.
pub struct RingkvMemtable(Tree<FaultDisk>);

impl RingkvMemtable {
    pub fn new() -> RingkvMemtable {
        let options = EngineOptions { seed: 1, ..EngineOptions::default() };
        let engine = block_on(Engine::open(FaultDisk::new(1), "store-0000", options));
        RingkvMemtable(engine.expect("failed to open the engine").tree(ShardId(1)))
    }

    /// Measures a flush of the memtable to an SSTable.
    pub fn flush(self, bench: &mut Bench) {
        let entries = bench.scaled(super::ENTRIES);
        let elapsed = time_per_op(entries, || flush_to_memory(&self.0, entries));
        bench.report.row("ringkv: flush to an in-memory disk, per key", Target::None, elapsed.as_nanos() as f64, "ns");
    }

    fn multi_get(&self, keys: &[Key], out: &mut Vec<u8>) {
        self.0.multi_get_cached(keys.iter().map(|key| LookupKey::new(KEYSPACE, key)), |lookup| match lookup {
            Lookup::Found { value, .. } => copy(&[], value, out),
            _ => panic!("the key must exist"),
        });
    }
}

impl Candidate for RingkvMemtable {
    const SEEKS: usize = 5;

    fn put(&mut self, version: u64, key: &Key, value: Bytes) {
        self.0.put(version, KEYSPACE, key, value);
    }
    fn get(&self, key: &Key, out: &mut Vec<u8>) {
        self.multi_get(std::slice::from_ref(key), out);
    }
    fn get_batch(&self, keys: &[Key], out: &mut Vec<u8>) {
        self.multi_get(keys, out);
    }
    fn scan(&self, out: &mut Vec<u8>) -> usize {
        block_on(async {
            let (mut iter, mut count) = (self.0.iter(), 0);
            while let Some((_, key, value)) = iter.next().await.expect("a memtable scan needs no I/O") {
                copy(&key, &value.value, out);
                count += 1;
            }
            count
        })
    }
    /// Ignores the key and measures the first step of an iterator from the start of the tree.
    fn seek(&self, _: &Key, out: &mut Vec<u8>) {
        let mut iter = self.0.iter();
        let (_, key, value) =
            block_on(iter.next()).expect("a memtable scan needs no I/O").expect("the tree is not empty");
        copy(&key, &value.value, out);
    }
}
