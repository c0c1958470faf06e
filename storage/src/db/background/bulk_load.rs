//! When merges wait. They serve who reads, and give back space that nobody needs. During a load there is neither: each merge would take a
//! processor from writer and flushes, and have its result written again by the next one. So what a load leaves piles up, and is merged once.

use crate::db::super_version::ReaderTables;
use crate::disk::Disk;
use crate::memtable::concurrent::ConcurrentMemtable;
use crate::tree::{LookupKey, Tree};
use std::time::{Duration, Instant};

/// No load goes on when nothing was flushed for so long, or when somebody read less than so long ago.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// So many runs at most are left unmerged: who reads next has to look into each.
const RUNS_MAX: usize = 64;
/// And so many tables, since each has two files open, and more while it is merged. A flush above merged tables is cut into several, which are
/// one run.
const TABLES_MAX: usize = 128;
/// And so many bytes: the merge needs as much room again.
const BYTES_MAX: u64 = 2 << 30;
/// Keys of a memtable that are looked for in tables, to know how many it replaces.
const SAMPLES: usize = 128;
/// Of them so many are new in a load, at least. Each table's filter takes one key in 256 for its own, so that 64 find up to 28 in vain.
const NEW_KEYS_MIN: usize = 80;

/// What is known of who writes and reads, and what was piled up.
#[derive(Default)]
pub(super) struct BulkLoadDetector {
    /// What is flushed are new keys.
    is_bulk_load: bool,
    last_read_at: Option<Instant>,
    /// Runs that there were when merges last had to wait, but for those that one has taken since.
    deferred_runs: usize,
}

impl BulkLoadDetector {
    /// Looks at what is flushed next.
    pub fn sample_memtable<D: Disk>(&mut self, tree: &Tree<D>, memtable: &ConcurrentMemtable) {
        let tables = tree.current_version();
        let samples = memtable.unordered_keys().take(SAMPLES).map(|(keyspace, key)| LookupKey::new(keyspace, key));
        let (all, new) = samples.fold((0, 0), |(all, new), key| (all + 1, new + usize::from(!tables.may_contain(key))));
        self.is_bulk_load = all == SAMPLES && new >= NEW_KEYS_MIN;
    }

    /// Looks whether somebody reads these tables.
    pub fn observe_reads(&mut self, reader_tables: &ReaderTables, now: Instant) {
        if reader_tables.take_was_read() {
            self.last_read_at = Some(now);
        }
    }

    /// Whether merges wait, when something was last flushed at `flushed`.
    pub fn should_defer<D: Disk>(&self, tree: &Tree<D>, flushed_at: Instant, now: Instant) -> bool {
        let is_long_ago = |then: Instant| now.saturating_duration_since(then) > LOAD_TIMEOUT;
        if !self.is_bulk_load || is_long_ago(flushed_at) || !self.last_read_at.is_none_or(is_long_ago) {
            return false;
        }
        let tables = tree.current_version();
        let bytes = tables.live_tables().map(|live| live.entry.file.bytes).sum();
        within_defer_limits(tree.run_count(), tables.live_tables().count(), bytes)
    }

    /// Of so many runs those that writers wait for, while merges wait or not. What was piled up with intent is none of them: they would
    /// stand still until all of it is merged.
    pub fn throttled_runs(&mut self, runs: usize, deferred: bool) -> usize {
        self.deferred_runs = if deferred { runs } else { self.deferred_runs.min(runs) };
        runs - self.deferred_runs
    }
}

/// Whether so much can be left unmerged.
fn within_defer_limits(runs: usize, tables: usize, bytes: u64) -> bool {
    runs <= RUNS_MAX && tables <= TABLES_MAX && bytes <= BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::fault::{FaultDisk, block_on};
    use crate::engine::{Engine, EngineOptions};
    use crate::key::NEVER_MS;
    use crate::memtable::concurrent::MemtableMemory;
    use crate::tree::FlushPoint;
    use bytes::Bytes;
    use ringkv_wire::ids::{KeyspaceId, ShardId};
    use std::sync::Arc;

    const KEYSPACE: KeyspaceId = KeyspaceId(1);

    fn memtable(keys: impl Iterator<Item = u32>) -> Arc<ConcurrentMemtable> {
        let (memtable, mut memtable_writer) = ConcurrentMemtable::new(MemtableMemory::new(1 << 20), 7);
        for (version, key) in (1..).zip(keys) {
            let key = key.to_be_bytes();
            memtable_writer.write(version, (KEYSPACE, &key), LookupKey::new(KEYSPACE, &key).hash, Some(b"v"), NEVER_MS);
        }
        memtable
    }

    /// The even keys below 40,000 in many runs, so that filters say yes in vain now and then.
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
        assert_eq!(tree.run_count(), 64);
        let (now, mut detector) = (Instant::now(), BulkLoadDetector::default());
        let mut defers = |keys: Vec<u32>| {
            detector.sample_memtable(&tree, &memtable(keys.into_iter()));
            detector.should_defer(&tree, now, now)
        };
        let odd = || (1..40_000).step_by(2).take(4_000);
        assert!(!defers((0..4_000).step_by(2).collect()), "each of these replaces another");
        assert!(!defers((0..4_000).step_by(2).chain(odd().take(1_000)).collect()), "two of three do");
        assert!(!defers(odd().take(100).collect()), "nobody loads so few");
        assert!(defers(odd().collect()), "none of these is there");
        assert!(!detector.should_defer(&tree, now, now + 2 * LOAD_TIMEOUT), "it has ended");
        let reader_tables = ReaderTables::empty();
        detector.observe_reads(&reader_tables, now);
        assert!(detector.should_defer(&tree, now, now));
        reader_tables.mark_read();
        detector.observe_reads(&reader_tables, now);
        assert!(!detector.should_defer(&tree, now, now), "somebody reads");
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
        let (now, mut detector) = (Instant::now(), BulkLoadDetector::default());
        detector.sample_memtable(&tree, &memtable((1..40_000).step_by(2).take(4_000)));
        assert!(detector.is_bulk_load && !detector.should_defer(&tree, now, now));
    }

    #[test]
    fn deferred_runs_do_not_throttle_writes() {
        let mut detector = BulkLoadDetector::default();
        assert_eq!(detector.throttled_runs(10, false), 10);
        assert_eq!(detector.throttled_runs(60, true), 0);
        assert_eq!(detector.throttled_runs(80, false), 20);
        // A merge has ended.
        assert_eq!(detector.throttled_runs(21, false), 0);
        assert_eq!(detector.throttled_runs(30, false), 9);
    }
}
