//! Ordered iteration over a concurrent memtable.
//!
//! Sorting is lazy and incremental. Creating an iterator sorts the records written since the previous iterator into a
//! new run. Adjacent runs of similar length are merged, so each record is moved only a logarithmic number of times,
//! however many iterators are created.

use super::{ConcurrentMemtable, StoredRecord};
use crate::key::{CurrentEntry, Direction, KeyRange, TreeKey};
use crate::memtable::sort_prefix::SortPrefixes;
use crate::util::lock;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering as Order3;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Number of records by which prefetching runs ahead of the iterator.
const PREFETCH_DISTANCE: usize = 8;

/// Sorted runs of record offsets, oldest run first. A run has one entry per key: the key's newest record in the part of
/// the arena that the run covers.
#[derive(Default)]
pub(super) struct SortedRuns {
    runs: Vec<Arc<[u32]>>,
    /// Arena words that the runs cover, or 0 before the first sort.
    covered_words: usize,
}

/// Packs a record's keyspace, sort prefix and inverted offset into one integer. Offsets only grow, so the newest record
/// of a key sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey(u128);

impl SortKey {
    fn new(keyspace: KeyspaceId, prefix: u64, offset: u32) -> SortKey {
        SortKey(u128::from(keyspace.0) << 96 | u128::from(prefix) << 32 | u128::from(!offset))
    }

    /// Returns the keyspace and the prefix. If these are equal for two records, their full keys must be compared.
    fn without_offset(self) -> u128 {
        self.0 >> 32
    }

    fn offset(self) -> u32 {
        !(self.0 as u32)
    }
}

impl ConcurrentMemtable {
    /// Returns sorted runs that cover all records written so far, newest run first.
    pub(crate) fn sorted_runs(&self) -> Vec<Arc<[u32]>> {
        let mut order = lock(&self.order);
        let used = self.used.load(Ordering::Acquire);
        let from = order.covered_words.max(1);
        if from < used {
            order.runs.push(self.sort_range(from, used));
            order.covered_words = used;
        }
        while let [.., older, newer] = &order.runs[..] {
            if older.len() > 2 * newer.len() {
                break;
            }
            let merged = self.merge_runs(older, newer);
            let kept = order.runs.len() - 2;
            order.runs.truncate(kept);
            order.runs.push(merged);
        }
        order.runs.iter().rev().cloned().collect()
    }

    /// Sorts the records in the arena words `from..to` by key, and keeps only the newest record of each key.
    fn sort_range(&self, from: usize, to: usize) -> Arc<[u32]> {
        let mut prefixes = SortPrefixes::default();
        let mut sort_keys = Vec::new();
        self.for_each_record(from, to, |_, stored| prefixes.add(stored.key));
        self.for_each_record(from, to, |offset, stored| {
            sort_keys.push(SortKey::new(stored.key.0, prefixes.sort_prefix(stored.key), offset))
        });
        // Sort as integers, which is much faster than comparing keys. Then order ties by full key: that sort is stable,
        // so the newest record of a key stays first.
        sort_keys.sort_unstable();
        for ties in
            sort_keys.chunk_by_mut(|a, b| a.without_offset() == b.without_offset()).filter(|ties| ties.len() > 1)
        {
            ties.sort_by_key(|sort_key| self.at(sort_key.offset()).key);
        }
        sort_keys.dedup_by(|later, kept| {
            later.without_offset() == kept.without_offset() && self.at(later.offset()).key == self.at(kept.offset()).key
        });
        sort_keys.into_iter().map(SortKey::offset).collect()
    }

    fn for_each_record<'m>(&'m self, from: usize, to: usize, mut visit: impl FnMut(u32, StoredRecord<'m>)) {
        let mut at = from;
        while at < to {
            let stored = self.at(at as u32);
            at += stored.words;
            visit((at - stored.words) as u32, stored);
        }
    }

    /// Merges two sorted runs. For a key in both, the record from `newer` wins.
    fn merge_runs(&self, mut older: &[u32], mut newer: &[u32]) -> Arc<[u32]> {
        let mut merged = Vec::with_capacity(older.len() + newer.len());
        while let (Some((old, rest_old)), Some((new, rest_new))) = (older.split_first(), newer.split_first()) {
            let order = self.at(*old).key.cmp(&self.at(*new).key);
            merged.push(if order == Order3::Less { *old } else { *new });
            if order != Order3::Greater {
                older = rest_old;
            }
            if order != Order3::Less {
                newer = rest_new;
            }
        }
        merged.extend_from_slice(older);
        merged.extend_from_slice(newer);
        merged.into()
    }
}

/// Iterates over one sorted run of a memtable, and yields the version of each key that a snapshot sees.
pub(crate) struct ConcurrentMemtableIter {
    memtable: Arc<ConcurrentMemtable>,
    run: Arc<[u32]>,
    direction: Direction,
    /// Position in `run` of the next record.
    next_index: Option<usize>,
    /// Offset of the current record, or `None` before the first step and at the end.
    current_offset: Option<u32>,
    version: u64,
}

impl ConcurrentMemtableIter {
    /// Creates an iterator positioned before the first record of `key_range` in `direction`.
    ///
    /// The iterator sees versions up to `version`. It does not stop at the end of the range: the caller checks that.
    pub fn new(
        memtable: Arc<ConcurrentMemtable>,
        run: Arc<[u32]>,
        key_range: &KeyRange,
        direction: Direction,
        version: u64,
    ) -> ConcurrentMemtableIter {
        let key = |offset: &u32| memtable.at(*offset).key;
        let next_index = match direction {
            Direction::Forward => Some(run.partition_point(|offset| key_range.starts_after(key(offset)))),
            Direction::Reverse => run.partition_point(|offset| key_range.is_below_end(key(offset))).checked_sub(1),
        };
        ConcurrentMemtableIter { memtable, run, direction, next_index, current_offset: None, version }
    }

    /// Advances to the next visible record. Returns false at the end.
    pub fn next(&mut self) -> bool {
        loop {
            let found = self.next_index.and_then(|at| Some((at, *self.run.get(at)?)));
            let Some((at, offset)) = found else {
                self.current_offset = None;
                return false;
            };
            let ahead = match self.direction {
                Direction::Forward => self.run.get(at + PREFETCH_DISTANCE),
                Direction::Reverse => at.checked_sub(PREFETCH_DISTANCE).and_then(|at| self.run.get(at)),
            };
            ahead.iter().for_each(|offset| self.memtable.prefetch_at(**offset));
            self.next_index = match self.direction {
                Direction::Forward => Some(at + 1),
                Direction::Reverse => at.checked_sub(1),
            };
            self.current_offset = self.memtable.visible_record(offset, self.version).map(|(offset, _)| offset);
            if self.current_offset.is_some() {
                return true;
            }
        }
    }

    /// Returns the current key.
    #[inline]
    pub fn key(&self) -> Option<TreeKey<'_>> {
        Some(self.memtable.at(self.current_offset?).key)
    }

    /// Returns the current entry.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        let StoredRecord { key, record, .. } = self.memtable.at(self.current_offset?);
        Some(CurrentEntry { key, record })
    }
}
