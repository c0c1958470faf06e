//! Model-based tests: random histories with crashes and disk errors are checked against a `BTreeMap`.

use crate::harness::{Map, Replica, SHARD, crash, log_time_ms, open, options, scan_all, table_files};
use crate::levels::{assert_no_orphans, base, levels};
use crate::snapshot::install;
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use ringkv_storage::disk::fault::{FaultDisk, block_on};
use ringkv_storage::engine::EngineOptions;
use ringkv_storage::tree::{Direction, KeyRange, TableSet, TreeIter, Value};
use ringkv_wire::ids::KeyspaceId;
use std::cell::Cell;
use std::ops::Bound;

#[derive(Clone, Debug)]
enum Step {
    Put(u32, u8, u16),
    /// A put that expires after the given number of further writes.
    PutWithTtl(u32, u8, u64),
    Delete(u32, u8),
    /// Appends a record to the change log of a keyspace. It expires after the given number of further writes.
    Record(u32, u64),
    /// Sets or deletes a timer beside the change log of a keyspace.
    Timer(u32, u8, bool),
    Flush,
    /// Runs the most urgent compaction.
    Compact,
    /// Runs a full compaction.
    CompactFully,
    /// Opens an iterator (keyspace, start, end, reverse) that stays open across later steps.
    OpenIter(u32, Option<u8>, Option<u8>, bool),
    /// Advances all open iterators by the given number of keys.
    AdvanceIters(u8),
    /// Pins the current tables, or transfers the tables that the previous such step pinned.
    TransferSnapshot,
    Restart,
    Kill,
    PowerCut,
    /// Halts the disk after the given number of further changes.
    CrashAfter(u64),
    /// Fails all disk changes after the given number, until a flush or compaction has failed.
    FailAfter(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => (0u32..3, any::<u8>(), 0u16..700).prop_map(|(keyspace, key, bytes)| Step::Put(keyspace, key, bytes)),
        10 => (0u32..3, any::<u8>(), 0u64..40).prop_map(|(keyspace, key, ttl)| Step::PutWithTtl(keyspace, key, ttl)),
        8 => (0u32..3, any::<u8>()).prop_map(|(keyspace, key)| Step::Delete(keyspace, key)),
        10 => (1u32..3, 0u64..150).prop_map(|(keyspace, retention)| Step::Record(keyspace, retention)),
        3 => (1u32..3, 0u8..4, any::<bool>()).prop_map(|(keyspace, key, is_set)| Step::Timer(keyspace, key, is_set)),
        5 => Just(Step::Flush),
        4 => Just(Step::Compact),
        1 => Just(Step::CompactFully),
        3 => (0u32..3, any::<Option<u8>>(), any::<Option<u8>>(), any::<bool>())
            .prop_map(|(keyspace, from, to, reverse)| Step::OpenIter(keyspace, from, to, reverse)),
        3 => (0u8..40).prop_map(Step::AdvanceIters),
        3 => Just(Step::TransferSnapshot),
        1 => Just(Step::Restart),
        1 => Just(Step::Kill),
        1 => Just(Step::PowerCut),
        1 => (0u64..16).prop_map(Step::CrashAfter),
        2 => (0u64..12).prop_map(Step::FailAfter),
    ]
}

/// An open iterator and the entries that it must still return.
struct TrackedIter {
    iter: TreeIter<FaultDisk>,
    remaining: Vec<(KeyspaceId, Bytes, Value)>,
    compactions: u64,
}

impl TrackedIter {
    /// Advances by `keys` entries and checks each. Returns false at the end.
    fn advance(&mut self, keys: usize) -> bool {
        for _ in 0..keys {
            let got = block_on(self.iter.next()).expect("read failed");
            assert_eq!(got, self.remaining.pop(), "the iterator's view changed");
            if got.is_none() {
                return false;
            }
        }
        true
    }
}

/// Counts the interesting situations that all runs of a test reached.
#[derive(Default)]
struct Coverage {
    /// Iterators that finished after a compaction ran during their lifetime.
    iters_across_compaction: Cell<u64>,
    /// Snapshots that were installed after a compaction ran while they were pinned.
    snapshots: Cell<u64>,
    /// Reopens of a tree that has a stack.
    middle_level: Cell<u64>,
    /// Steps after which the budget was too small for all indexes and filters.
    unpinned: Cell<u64>,
}

fn count(counter: &Cell<u64>, is_reached: bool) {
    counter.set(counter.get() + u64::from(is_reached));
}

struct Run<'s> {
    replica: Replica,
    /// Number of distinct keys per keyspace.
    keys: u8,
    iters: Vec<TrackedIter>,
    pinned: Option<(TableSet<FaultDisk>, Map, u64)>,
    coverage: &'s Coverage,
    power: bool,
    failing: bool,
}

impl<'s> Run<'s> {
    fn new(replica: Replica, keys: u8, coverage: &'s Coverage) -> Run<'s> {
        Run { replica, keys, iters: Vec::new(), pinned: None, coverage, power: false, failing: false }
    }

    fn key_bytes(&self, key: u8) -> [u8; 3] {
        [b'k', key % self.keys, 0]
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Put(keyspace, key, bytes) => {
                let value = vec![self.replica.index() as u8; usize::from(*bytes)];
                self.replica.write(*keyspace, &self.key_bytes(*key), Some(&value));
            }
            Step::PutWithTtl(keyspace, key, writes) => {
                let expiry_ms = log_time_ms(self.replica.index() + writes);
                self.replica.write_with_expiry(*keyspace, &self.key_bytes(*key), Some(b"for a while"), expiry_ms);
            }
            Step::Delete(keyspace, key) => self.replica.write(*keyspace, &self.key_bytes(*key), None),
            Step::Record(keyspace, writes) => {
                let log = KeyspaceId(*keyspace).change_log().0;
                let index = self.replica.index();
                self.replica.write_with_expiry(log, &index.to_be_bytes(), Some(&[7; 150]), log_time_ms(index + writes));
            }
            Step::Timer(keyspace, key, is_set) => {
                let log = KeyspaceId(*keyspace).change_log().0;
                self.replica.write(log, &[0xfe, *key], is_set.then_some(b"timer"));
            }
            Step::Flush if self.replica.index() == 0 => {}
            Step::Flush => {
                let flushed = self.replica.flush();
                self.after_job(flushed.is_ok());
            }
            Step::Compact => {
                let compacted = block_on(self.replica.tree.compact());
                self.after_job(compacted.is_ok());
            }
            Step::CompactFully => {
                let compacted = block_on(self.replica.tree.compact_fully());
                self.after_job(compacted.is_ok());
            }
            Step::OpenIter(..) | Step::AdvanceIters(_) | Step::TransferSnapshot if self.replica.disk.is_down() => {}
            Step::OpenIter(keyspace, from, to, reverse) => self.open_iter(KeyspaceId(*keyspace), *from, *to, *reverse),
            Step::AdvanceIters(keys) => self.advance_iters(usize::from(*keys)),
            Step::TransferSnapshot => self.transfer_snapshot(),
            Step::Restart => self.reopen(self.replica.disk.live_handle()),
            Step::Kill => self.reopen(self.replica.disk.crash_process()),
            Step::PowerCut => self.reopen(self.replica.disk.crash_power()),
            Step::CrashAfter(changes) => self.replica.disk.crash_after_writes(*changes),
            Step::FailAfter(changes) => {
                self.replica.disk.fail_after(*changes);
                self.failing = true;
            }
        }
        self.check_pinned_budget();
    }

    /// Checks that indexes and filters stay within their budget, unless an iterator or snapshot holds older tables.
    fn check_pinned_budget(&self) {
        let bytes = self.replica.engine.stats().mapped_bytes;
        let max = self.replica.pinned_budget_bytes();
        assert!(bytes <= max || !self.iters.is_empty() || self.pinned.is_some(), "{bytes} bytes, budget {max}");
        let has_tables = self.replica.tree.levels().table_count() > 0;
        count(&self.coverage.unpinned, has_tables && max < 4 << 10);
    }

    fn open_iter(&mut self, keyspace: KeyspaceId, from: Option<u8>, to: Option<u8>, reverse: bool) {
        let from = from.map(|key| self.key_bytes(key));
        let to = to.map(|key| self.key_bytes(key));
        let start = from.as_ref().map_or(Bound::Unbounded, |key| Bound::Included(key.as_slice()));
        let end = to.as_ref().map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_slice()));
        let direction = if reverse { Direction::Reverse } else { Direction::Forward };
        let iter = self.replica.tree.reader().range(KeyRange::of(keyspace, start, end), direction);
        let inside = |key: &[u8]| from.is_none_or(|from| *key >= from[..]) && to.is_none_or(|to| *key < to[..]);
        let all = self.replica.expected(self.replica.tree.levels().flushed_index());
        let part = all.into_iter().filter(|((entry_keyspace, key), _)| *entry_keyspace == keyspace && inside(key));
        let mut remaining: Vec<_> = part.map(|((keyspace, key), value)| (keyspace, key, value)).collect();
        // Entries are popped from the back, so the first one must be last.
        if direction == Direction::Forward {
            remaining.reverse();
        }
        self.iters.push(TrackedIter { iter, remaining, compactions: self.replica.engine.stats().compactions });
    }

    fn advance_iters(&mut self, keys: usize) {
        let compactions = self.replica.engine.stats().compactions;
        let coverage = self.coverage;
        self.iters.retain_mut(|tracked| {
            let has_more = tracked.advance(keys);
            count(&coverage.iters_across_compaction, !has_more && tracked.compactions < compactions);
            has_more
        });
    }

    /// Pins the tables. If tables are already pinned, installs them in a new engine and checks the result instead.
    fn transfer_snapshot(&mut self) {
        let compactions = self.replica.engine.stats().compactions;
        let Some((set, expected, compactions_at_pin)) = self.pinned.take() else {
            let set = self.replica.tree.levels().tables();
            let flushed = set.flush_point().index;
            let expected = self.replica.expected_at(flushed);
            self.pinned = Some((set, expected, compactions));
            return;
        };
        let engine = open(&FaultDisk::new(compactions), 1).expect("open failed");
        let tree = engine.tree(SHARD);
        install(&set, &tree).expect("install failed");
        assert_eq!(scan_all(&tree).expect("read failed"), expected, "the pinned tables changed");
        count(&self.coverage.snapshots, compactions_at_pin < compactions);
    }

    /// After a flush or compaction, restarts if the disk has halted, and heals the disk if the job failed.
    fn after_job(&mut self, ok: bool) {
        if self.replica.disk.is_down() {
            self.power = !self.power;
            self.reopen(crash(&self.replica.disk, self.power));
        }
        if !ok && std::mem::take(&mut self.failing) {
            self.replica.disk.heal();
            self.replica.check();
        }
    }

    fn reopen(&mut self, disk: FaultDisk) {
        disk.heal();
        self.failing = false;
        // Iterators and pinned tables do not survive a restart.
        self.iters = Vec::new();
        self.pinned = None;
        self.replica.reopen(disk).expect("crashes and reported errors must not corrupt the store");
        self.replica.check();
        let files = table_files(&self.replica.disk).len();
        let tables = self.replica.tree.levels().table_count();
        assert_eq!(files, tables, "opening must delete orphan tables");
        let has_middle_level = levels(&self.replica.disk).values().any(|level| (1..6).contains(level));
        count(&self.coverage.middle_level, has_middle_level);
    }

    /// Heals the disk, drains the iterators, and checks the contents and that no orphan files remain.
    fn finish(mut self) {
        if self.replica.disk.is_down() {
            let disk = self.replica.disk.crash_power();
            self.reopen(disk);
        }
        self.replica.disk.heal();
        self.replica.check();
        self.advance_iters(usize::MAX);
        self.pinned = None;
        self.replica.write(1, b"the last", Some(b"write"));
        self.replica.flush().expect("flush failed");
        self.replica.check();
        assert_no_orphans(&self.replica.disk);
    }
}

fn run_histories(cases: u32, steps: usize, new_replica: impl Fn(u64) -> Replica, keys: u8) -> Coverage {
    let coverage = Coverage::default();
    let persistence = None;
    let config =
        ProptestConfig { cases, max_shrink_iters: 2000, failure_persistence: persistence, ..ProptestConfig::default() };
    let input = (any::<u64>(), prop::collection::vec(step(), 1..steps));
    let result = TestRunner::new(config).run(&input, |(seed, steps)| {
        let replica = new_replica(seed);
        replica.disk.set_yields((seed % 3) as u32);
        let mut run = Run::new(replica, keys, &coverage);
        steps.iter().for_each(|step| run.step(step));
        run.finish();
        Ok(())
    });
    result.unwrap_or_else(|failure| panic!("{failure}"));
    coverage
}

#[test]
fn tree_matches_the_model() {
    // Vary the cache so that all, a few or none of the indexes and filters fit.
    let new_replica = |seed: u64| {
        let cache_bytes = [64 << 10, 4 << 10, 2 << 10, 0][(seed >> 8) as usize % 4];
        Replica::with_options(FaultDisk::new(seed), EngineOptions { cache_bytes, ..options(0) })
    };
    let coverage = run_histories(96, 150, new_replica, 40);
    let counts = (coverage.iters_across_compaction.get(), coverage.snapshots.get(), coverage.unpinned.get());
    assert!(
        counts.0 > 5 && counts.1 > 2 && counts.2 > 20,
        "low coverage of (iterators across compaction, snapshots, unpinned tables): {counts:?}"
    );
}

/// Starts from a tree of many ranges, which have stacks.
#[test]
#[ignore = "run by .ci/slow"]
fn multi_level_tree_matches_the_model() {
    let mut base = base();
    for first in 0..3 {
        (first..crate::levels::KEYS).step_by(5).for_each(|n| base.write(1, &crate::levels::key(n), Some(&[n; 100])));
        base.flush().expect("flush failed");
        base.compact_while_due();
    }
    let coverage = run_histories(64, 150, |seed| base.fork(seed), crate::levels::KEYS);
    let counts = (coverage.iters_across_compaction.get(), coverage.snapshots.get(), coverage.middle_level.get());
    assert!(
        counts.0 > 5 && counts.1 > 2 && counts.2 > 20,
        "low coverage of (iterators, snapshots, middle level): {counts:?}"
    );
}
