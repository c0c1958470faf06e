//! Bulk-load detection, which defers compaction while a load is running.
//!
//! Compaction speeds up reads and reclaims the space of dead data. A bulk load has neither reads nor dead data.
//! Compacting during a load would take CPU from the writer and from flushes, and the next compaction would rewrite the
//! result. The load's sorted runs therefore accumulate, up to a limit, and are compacted once.
//!
//! Without this deferral, 5 million random puts cost about 50% more CPU time, and their rate falls by a third.

use crate::super_version::ReaderTables;
use ringkv_storage::disk::Disk;
use ringkv_storage::internals::ConcurrentMemtable;
use ringkv_storage::tree::{LookupKey, Tree};
use std::time::{Duration, Instant};

/// A load counts as running only if a flush happened within this time and no read did.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of deferred runs. The next read has to search all of them.
const RUNS_MAX: usize = 64;
/// Maximum number of tables. Each costs a file and memory. This limit is separate from the run
/// limit because a flush above compacted tables is split into several tables that form one run.
const TABLES_MAX: usize = 128;
/// Maximum total table size. The eventual compaction needs the same amount of free disk space.
const BYTES_MAX: u64 = 2 << 30;
/// Maximum share of the tables that may be deleted or expired data, in percent.
const DEAD_PERCENT_MAX: u64 = 25;
/// Number of samples per memtable that are checked against the tables' filters, to estimate the share of new bytes.
const SAMPLES: usize = 128;
/// Minimum number of new keys among the samples of a bulk load. A filter has a false-positive rate of 1/256, so 64 runs
/// make about 28 of 128 new keys look present.
const NEW_KEYS_MIN: usize = 80;

/// Tracks recent flushes and reads, and the runs whose compaction was deferred.
#[derive(Default)]
pub(super) struct BulkLoadDetector {
    /// Whether the most recently sampled memtable held mostly new keys.
    is_bulk_load: bool,
    last_read_at: Option<Instant>,
    /// The run count when compaction was last deferred, lowered as compactions reduce the count.
    deferred_runs: usize,
}

impl BulkLoadDetector {
    /// Samples the memtable that is about to be flushed, to decide whether it is part of a bulk load.
    pub fn sample_memtable<D: Disk>(&mut self, tree: &Tree<D>, memtable: &ConcurrentMemtable) {
        let tables = tree.levels().version();
        let samples = memtable.sample_by_bytes(SAMPLES).into_iter().flatten();
        let new = samples.filter(|&(keyspace, key)| !tables.may_contain(LookupKey::new(keyspace, key))).count();
        self.is_bulk_load = memtable.entries() >= SAMPLES && new >= NEW_KEYS_MIN;
    }

    /// Records whether `reader_tables` has been read since the previous call.
    pub fn observe_reads(&mut self, reader_tables: &ReaderTables, now: Instant) {
        if reader_tables.take_was_read() {
            self.last_read_at = Some(now);
        }
    }

    /// Returns whether compaction should be deferred, given that the last flush was at `flushed_at`.
    pub fn should_defer<D: Disk>(&self, tree: &Tree<D>, flushed_at: Instant, now: Instant) -> bool {
        let is_long_ago = |then: Instant| now.saturating_duration_since(then) > LOAD_TIMEOUT;
        if !self.is_bulk_load || is_long_ago(flushed_at) || !self.last_read_at.is_none_or(is_long_ago) {
            return false;
        }
        let bytes = tree.levels().table_bytes();
        tree.levels().dead_bytes() <= bytes / 100 * DEAD_PERCENT_MAX
            && within_defer_limits(tree.levels().run_count(), tree.levels().table_count(), bytes)
    }

    /// Returns how many of `runs` count toward write throttling.
    ///
    /// Deliberately deferred runs do not count. Otherwise writers would stall until all of them were compacted.
    pub fn throttled_runs(&mut self, runs: usize, deferred: bool) -> usize {
        self.deferred_runs = if deferred { runs } else { self.deferred_runs.min(runs) };
        runs - self.deferred_runs
    }
}

/// Returns whether a tree of this size may stay uncompacted.
fn within_defer_limits(runs: usize, tables: usize, bytes: u64) -> bool {
    runs <= RUNS_MAX && tables <= TABLES_MAX && bytes <= BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use ringkv_storage::disk::fault::{FaultDisk, block_on};
    use ringkv_storage::engine::{Engine, EngineOptions};
    use ringkv_storage::internals::MemtableMemory;
    use ringkv_storage::key::NEVER_MS;
    use ringkv_storage::sst::block::compression::Compression;
    use ringkv_storage::tree::FlushPoint;
    use ringkv_wire::ids::{KeyspaceId, ShardId};
    use ringkv_wire::splitmix::mix;
    use std::sync::Arc;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);
    /// Milliseconds of a load per flush.
    const ROUND: u64 = 200;

    fn memtable(keys: impl Iterator<Item = u32>) -> Arc<ConcurrentMemtable> {
        let (memtable, mut memtable_writer) = ConcurrentMemtable::new(MemtableMemory::new(1 << 20), 7);
        for (version, key) in (1..).zip(keys) {
            let key = key.to_be_bytes();
            memtable_writer.write(version, (KEYSPACE, &key), LookupKey::new(KEYSPACE, &key).hash, Some(b"v"), NEVER_MS);
        }
        memtable
    }

    /// Builds a tree with the even keys below 40,000 in `runs` runs. Many runs make filter false positives likely.
    fn tree(runs: u32) -> (Engine<FaultDisk>, Tree<FaultDisk>) {
        let engine = block_on(Engine::open(FaultDisk::new(1), "e", EngineOptions::default())).expect("opened");
        let tree = engine.tree(ShardId(1));
        for run in 0..runs {
            let keys = (0..40_000u32).step_by(2).skip(run as usize).step_by(runs as usize);
            keys.for_each(|key| {
                tree.put(u64::from(run) + 1, KEYSPACE, &key.to_be_bytes(), Bytes::from_static(&[7; 100]))
            });
            let at = FlushPoint { index: u64::from(run) + 1, ..FlushPoint::default() };
            block_on(tree.flush(at, Vec::new())).expect("flushed");
        }
        (engine, tree)
    }

    #[test]
    fn compaction_is_deferred_during_a_bulk_load_without_reads() {
        let (_engine, tree) = tree(64);
        assert_eq!(tree.levels().run_count(), 64);
        let now = Instant::now();
        let mut detector = BulkLoadDetector::default();
        let mut defers = |keys: Vec<u32>| {
            detector.sample_memtable(&tree, &memtable(keys.into_iter()));
            detector.should_defer(&tree, now, now)
        };
        let odd = || (1..40_000).step_by(2).take(4_000);
        assert!(!defers((0..4_000).step_by(2).collect()), "all keys are overwrites");
        assert!(!defers((0..4_000).step_by(2).chain(odd().take(1_000)).collect()), "2 of 3 keys are overwrites");
        assert!(!defers(odd().take(100).collect()), "too few keys for a bulk load");
        assert!(defers(odd().collect()), "all keys are new");
        assert!(!detector.should_defer(&tree, now, now + 2 * LOAD_TIMEOUT), "the load has ended");
        let reader_tables = ReaderTables::empty();
        detector.observe_reads(&reader_tables, now);
        assert!(detector.should_defer(&tree, now, now));
        reader_tables.mark_read();
        detector.observe_reads(&reader_tables, now);
        assert!(!detector.should_defer(&tree, now, now), "a read ends the deferral");
    }

    /// Runs a load of 30 flushes without reads, as the scheduler would. `write` returns the writes of one
    /// millisecond: a key, a value size or `None` for a delete, and an expiry.
    ///
    /// Returns the peak table size, and the bytes compacted.
    fn run_load(write: impl Fn(u64) -> Vec<(u64, Option<usize>, u64)>) -> (u64, u64) {
        let compression = Compression::None;
        let bottommost_compression = Compression::None;
        let options = EngineOptions { compression, bottommost_compression, ..EngineOptions::default() };
        let engine = block_on(Engine::open(FaultDisk::new(1), "e", options)).expect("opened");
        let tree = engine.tree(ShardId(1));
        let now = Instant::now();
        let mut detector = BulkLoadDetector::default();
        let mut seq = 0;
        let mut peak_bytes = 0;
        for round in 0..30 {
            let (memtable, mut writer) = ConcurrentMemtable::new(MemtableMemory::new(1 << 20), 7);
            for (number, bytes, expiry_ms) in (round * ROUND..(round + 1) * ROUND).flat_map(&write) {
                let key = mix(number).to_be_bytes();
                let value = bytes.map(|bytes| Bytes::from(vec![7; bytes]));
                seq += 1;
                writer.write(seq, (KEYSPACE, &key), LookupKey::new(KEYSPACE, &key).hash, value.as_deref(), expiry_ms);
                match value {
                    Some(value) => tree.put_with_expiry(seq, KEYSPACE, &key, value, expiry_ms),
                    None => tree.delete(seq, KEYSPACE, &key),
                }
            }
            detector.sample_memtable(&tree, &memtable);
            let at = FlushPoint { index: seq, log_time_ms: (round + 1) * ROUND, ..FlushPoint::default() };
            block_on(tree.flush(at, Vec::new())).expect("flushed");
            peak_bytes = peak_bytes.max(tree.levels().table_bytes());
            loop {
                if tree.compactor().needs_compaction() && !detector.should_defer(&tree, now, now) {
                    block_on(tree.compact()).expect("compacted");
                } else if tree.compactor().needs_measurement() {
                    block_on(tree.compactor().measure_hidden_bytes());
                } else {
                    break;
                }
            }
        }
        (peak_bytes, engine.stats().compacted_bytes)
    }

    #[test]
    fn load_of_short_lived_data_keeps_a_small_multiple_of_the_live_bytes() {
        // Each load keeps the large values of 2 rounds alive, which are about 400 kB. Without compaction it needs 6 MB.
        const LIFE: u64 = 2 * ROUND;
        let small = |n: u64| (0..3).map(move |at| ((n + 1) << 20 | at, Some(0), NEVER_MS));
        let check = |name: &str, (peak_bytes, _)| assert!(peak_bytes < 2_400_000, "{name}: {peak_bytes} bytes");
        check("TTL", run_load(|n| vec![(n, Some(1_000), n + LIFE)]));
        check("mixed TTLs", run_load(|n| vec![(n, Some(1_000), n + if n % 20 == 0 { 1 << 40 } else { LIFE })]));
        let deletes = |n: u64| n.checked_sub(LIFE).map(|old| (old, None, NEVER_MS));
        check("deletes", run_load(|n| small(n).chain([(n, Some(1_000), NEVER_MS)]).chain(deletes(n)).collect()));
        check("overwrites", run_load(|n| small(n).chain([(n % LIFE, Some(1_000), NEVER_MS)]).collect()));
    }

    #[test]
    fn real_bulk_load_is_not_compacted_even_with_a_long_ttl() {
        for expiry_ms in [NEVER_MS, 1 << 40] {
            assert_eq!(run_load(|n| vec![(n, Some(1_000), expiry_ms)]).1, 0);
        }
    }

    #[test]
    fn deferral_is_limited_by_runs_tables_and_bytes() {
        assert!(within_defer_limits(64, 128, 2 << 30));
        assert!(
            !within_defer_limits(65, 65, 1)
                && !within_defer_limits(1, 129, 1)
                && !within_defer_limits(1, 1, (2 << 30) + 1)
        );
    }

    #[test]
    fn deferral_ends_above_the_run_limit() {
        let (_engine, tree) = tree(65);
        let now = Instant::now();
        let mut detector = BulkLoadDetector::default();
        detector.sample_memtable(&tree, &memtable((1..40_000).step_by(2).take(4_000)));
        assert!(detector.is_bulk_load && !detector.should_defer(&tree, now, now));
    }

    #[test]
    fn deferred_runs_do_not_throttle_writes() {
        let mut detector = BulkLoadDetector::default();
        assert_eq!(detector.throttled_runs(10, false), 10);
        assert_eq!(detector.throttled_runs(60, true), 0);
        assert_eq!(detector.throttled_runs(80, false), 20);
        // A compaction has finished.
        assert_eq!(detector.throttled_runs(21, false), 0);
        assert_eq!(detector.throttled_runs(30, false), 9);
    }
}
