//! Tests what change logs (FORMAT.md §5.1) cost a tree: written bytes, tables and space. Sizes are 1/16 of a store's.

use crate::harness::{SHARD, flush_point, log_time_ms, open_with, session_records};
use bytes::Bytes;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::{Engine, EngineOptions};
use ringkv_storage::tree::Tree;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::splitmix::mix;

const MEMTABLE_BYTES: usize = 512 << 10;
const VALUE_BYTES: usize = 1_000;

/// Uniformly random overwrites of `keys` keys, which are spread over `keyspaces`.
#[derive(Clone, Copy, Debug)]
struct Workload {
    keys: u64,
    keyspaces: u64,
    /// The number of writes for which a change record is kept, or `None` without a watch.
    retention: Option<u64>,
    /// Whether each write also sets a timer, and removes the one from `keys` writes before.
    has_timers: bool,
    /// A flush follows after this many bytes of values and records.
    memtable_bytes: usize,
}

const UNWATCHED: Workload =
    Workload { keys: 12_000, keyspaces: 1, retention: None, has_timers: false, memtable_bytes: MEMTABLE_BYTES };

/// A tree under a workload.
struct Shard {
    workload: Workload,
    engine: Engine<FaultDisk>,
    tree: Tree<FaultDisk>,
    index: u64,
    unflushed_bytes: usize,
    /// Incompressible bytes, of which each value is a slice.
    noise: Bytes,
}

impl Shard {
    fn new(workload: Workload) -> Shard {
        let options = EngineOptions { table_bytes: MEMTABLE_BYTES as u64, cache_bytes: 1 << 20, ..Default::default() };
        let engine = open_with(&FaultDisk::new(1), EngineOptions { caches_blocks: false, ..options });
        let engine = engine.expect("the disk is empty");
        let tree = engine.tree(SHARD);
        let noise = (0..1 << 17).flat_map(|n| mix(n).to_le_bytes()).collect();
        Shard { workload, engine, tree, index: 0, unflushed_bytes: 0, noise }
    }

    fn value(&self, index: u64) -> Bytes {
        let start = mix(index) as usize % (self.noise.len() - VALUE_BYTES);
        self.noise.slice(start..start + VALUE_BYTES)
    }

    fn keyspace(&self, index: u64) -> KeyspaceId {
        KeyspaceId(1 + (index % self.workload.keyspaces) as u32)
    }

    fn write(&mut self, writes: u64) {
        let Workload { keys, keyspaces, retention, has_timers, memtable_bytes } = self.workload;
        for index in self.index + 1..=self.index + writes {
            let keyspace = self.keyspace(index);
            // The first writes load every key.
            let number = (if index <= keys { index / keyspaces } else { mix(!index) }) % (keys / keyspaces);
            let key = mix(number).to_be_bytes();
            self.tree.put(index, keyspace, &key, self.value(index));
            self.unflushed_bytes += VALUE_BYTES;
            if let Some(retention) = retention {
                let log = keyspace.change_log();
                let expiry_ms = log_time_ms(index + retention);
                self.tree.put_with_expiry(index, log, &index.to_be_bytes(), self.value(index), expiry_ms);
                self.unflushed_bytes += VALUE_BYTES;
                if has_timers {
                    let timer = |index: u64| [&[0xff][..], &index.to_be_bytes()].concat();
                    self.tree.put(index, log, &[&[0xfe][..], &key].concat(), Bytes::from_static(&[0; 16]));
                    self.tree.put(index, log, &timer(index + keys), Bytes::copy_from_slice(&key));
                    self.tree.delete(index, log, &timer(index));
                }
            }
            self.index = index;
            if self.unflushed_bytes >= memtable_bytes {
                self.flush_and_compact();
            }
        }
    }

    fn flush_and_compact(&mut self) {
        self.unflushed_bytes = 0;
        block_on(self.tree.flush(flush_point(self.index), session_records(self.index))).expect("flush failed");
        for compactions in 0.. {
            assert!(compactions < 1_000, "the tree never becomes quiet");
            if !self.tree.compactor().needs_compaction() {
                break;
            }
            block_on(self.tree.compact()).expect("compaction failed");
        }
    }

    fn written_bytes(&self) -> u64 {
        let stats = self.engine.stats();
        stats.flushed_bytes + stats.compacted_bytes
    }

    /// Asserts that every change record within the retention can be read.
    fn check_records(&self) {
        let retention = self.workload.retention.unwrap_or(0);
        for index in self.index.saturating_sub(retention) + 1..=self.index {
            let record = block_on(self.tree.get(self.keyspace(index).change_log(), &index.to_be_bytes()));
            assert_eq!(record.expect("read failed").map(|it| it.value), Some(self.value(index)), "record {index}");
        }
    }
}

/// Returns the disk bytes per user byte after a warm-up. That includes 1 for the WAL.
fn write_amplification(workload: Workload) -> f64 {
    let writes = (2 * workload.keys).max(24_000);
    let mut shard = Shard::new(workload);
    shard.write(writes);
    let before = shard.written_bytes();
    shard.write(writes);
    shard.check_records();
    let amplification = 1.0 + (shard.written_bytes() - before) as f64 / (writes * VALUE_BYTES as u64) as f64;
    println!("{workload:?}: {amplification:.2}, {} tables", shard.tree.levels().table_count());
    amplification
}

#[test]
fn watch_adds_few_writes_per_byte() {
    let watched = Workload { retention: Some(16_000), ..UNWATCHED };
    let workloads = [watched, Workload { keyspaces: 3, has_timers: true, ..watched }];
    let unwatched = write_amplification(UNWATCHED);
    assert!(unwatched < 4.5);
    // Each record is written once, and the flushes of the keys have half the size.
    let limit = unwatched + 2.5;
    let amplifications = workloads.map(write_amplification);
    assert!(amplifications.iter().all(|it| *it <= limit), "{amplifications:.2?}, but the limit is {limit:.2}");
}

#[test]
fn records_are_written_once_and_freed_table_by_table() {
    let retention = 8_000;
    let mut shard = Shard::new(Workload { keys: 1, retention: Some(retention), ..UNWATCHED });
    let live_bytes = retention * VALUE_BYTES as u64;
    for _ in 0..30 {
        shard.write(retention / 10);
        assert!(shard.tree.levels().table_bytes() < live_bytes * 9 / 8, "{} bytes", shard.tree.levels().table_bytes());
    }
    assert!(shard.written_bytes() < 3 * live_bytes * 5 / 4, "{} bytes", shard.written_bytes());
    shard.check_records();
    shard.index += retention;
    shard.flush_and_compact();
    assert!(
        shard.tree.levels().table_bytes() < 32 << 10,
        "{} bytes outlast the retention",
        shard.tree.levels().table_bytes()
    );
}

#[test]
fn small_logs_and_small_flushes_leave_few_tables() {
    let watched = Workload { keys: 64, retention: Some(1 << 30), ..UNWATCHED };
    let many_logs = Workload { keyspaces: 64, has_timers: true, ..watched };
    let trickle = Workload { memtable_bytes: 8 * VALUE_BYTES, ..watched };
    for workload in [many_logs, trickle] {
        let mut shard = Shard::new(workload);
        shard.write(2_000);
        shard.check_records();
        assert!(
            shard.tree.levels().table_count() <= 32,
            "{} tables with {workload:?}",
            shard.tree.levels().table_count()
        );
    }
}

#[test]
fn long_log_is_rewritten_about_once() {
    // The retention covers 400 flushes. The log starts small, in tables that it shares with the timers.
    let watched = Workload { keys: 1, retention: Some(9_600), has_timers: true, ..UNWATCHED };
    let mut shard = Shard::new(Workload { memtable_bytes: 8 * VALUE_BYTES, ..watched });
    shard.write(200);
    shard.workload.memtable_bytes = 48 * VALUE_BYTES;
    shard.write(9_600);
    let before = shard.written_bytes();
    shard.write(9_600);
    shard.check_records();
    let times = (shard.written_bytes() - before) as f64 / (9_600 * VALUE_BYTES) as f64;
    // The padding of the small tables of each flush counts too.
    assert!(
        times < 3.0 && shard.tree.levels().table_count() <= 64,
        "{times:.2} times, {} tables",
        shard.tree.levels().table_count()
    );
}
