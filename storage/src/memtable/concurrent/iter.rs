//! A memtable in the order of its keys. The order is made when somebody walks, of what was written since somebody last did: runs of
//! records, merged when neighbours are alike in length, so that each record is moved a few times however often one walks.

use super::{ConcurrentMemtable, StoredRecord};
use crate::key::{CurrentEntry, Direction, KeyRange, TreeKey};
use crate::memtable::sort_prefix::SortPrefixes;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering as Order3;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

/// Records whose memory is asked for before they are walked.
const PREFETCH_DISTANCE: usize = 8;

/// Sorted runs of records, oldest first, each key once in a run: its newest record of that time.
#[derive(Default)]
pub(super) struct SortedRuns {
    runs: Vec<Arc<[u32]>>,
    /// Words of the arena that the runs cover; 0: none.
    covered_words: usize,
}

/// A record's keyspace, what tells its key apart there, and its place: in the order of the keys, of one key the newest first, for places only grow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey(u128);

impl SortKey {
    fn new(keyspace: KeyspaceId, prefix: u64, offset: u32) -> SortKey {
        SortKey(u128::from(keyspace.0) << 96 | u128::from(prefix) << 32 | u128::from(!offset))
    }

    /// The same for records that only whole keys tell apart.
    fn without_offset(self) -> u128 {
        self.0 >> 32
    }

    fn offset(self) -> u32 {
        !(self.0 as u32)
    }
}

impl ConcurrentMemtable {
    /// Sorted runs of all that is here, newest first.
    pub fn sorted_runs(&self) -> Vec<Arc<[u32]>> {
        let mut order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// The records between two words, by key; of each key the newest.
    fn sort_range(&self, from: usize, to: usize) -> Arc<[u32]> {
        let (mut prefixes, mut sort_keys) = (SortPrefixes::default(), Vec::new());
        self.for_each_record(from, to, |_, stored| prefixes.add(stored.key));
        self.for_each_record(from, to, |offset, stored| {
            sort_keys.push(SortKey::new(stored.key.0, prefixes.sort_prefix(stored.key), offset))
        });
        // As plain numbers, which is three times as fast as with a look at keys; then those that begin alike, by whole keys.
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

/// Walks one run of a memtable: of each key what a snapshot sees of it.
pub(crate) struct ConcurrentMemtableIter {
    memtable: Arc<ConcurrentMemtable>,
    run: Arc<[u32]>,
    direction: Direction,
    /// Where it goes on.
    next_index: Option<usize>,
    /// The record it stands at, as the snapshot sees it; none before the first step and at the end.
    current_offset: Option<u32>,
    version: u64,
}

impl ConcurrentMemtableIter {
    /// Before the first record of a span, seen in this direction, of those with a version up to `version`; the walk does not end
    /// with the span.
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

    /// Goes one record on; false at the end.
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

    /// The key it stands at.
    #[inline]
    pub fn key(&self) -> Option<TreeKey<'_>> {
        Some(self.memtable.at(self.current_offset?).key)
    }

    /// The record it stands at.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        let StoredRecord { key, record, .. } = self.memtable.at(self.current_offset?);
        Some(CurrentEntry { key, record })
    }
}
