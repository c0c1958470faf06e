//! Ordered iteration over a frozen memtable.
//!
//! The first iterator sorts the records with a merge sort that yields regularly. The result is cached for later
//! iterators.

use super::Memtable;
use super::arena::RecordKind;
use super::sort_prefix::SortPrefixes;
use crate::key::{CurrentEntry, Direction, KeyRange};
use crate::throttle::scheduler::Activity;
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::rc::Rc;

/// Number of records by which prefetching runs ahead of the iterator.
const PREFETCH_DISTANCE: usize = 8;
/// Number of records sorted without yielding. The resulting runs are then merged.
const SORT_RUN_RECORDS: usize = 1024;

/// Iterator over a memtable that accepts no more writes.
pub struct MemtableIter {
    memtable: Rc<Memtable>,
    key_range: KeyRange,
    direction: Direction,
    /// Record offsets in key order, and the current position (`None` at the end). Unset before the first step.
    order: Option<(Rc<[u32]>, Option<usize>)>,
}

/// A record's keyspace, sort prefix and offset.
#[derive(Clone, Copy)]
struct SortKey {
    prefix: u64,
    keyspace: KeyspaceId,
    offset: u32,
}

impl MemtableIter {
    /// Creates an iterator positioned before the first record of `key_range` in `direction`. It does not stop at the
    /// end of the range: the caller checks that.
    pub(crate) fn new(memtable: Rc<Memtable>, key_range: KeyRange, direction: Direction) -> MemtableIter {
        MemtableIter { memtable, key_range, direction, order: None }
    }

    /// Advances to the next record. Returns false at the end.
    pub(crate) async fn next(&mut self) -> bool {
        let (order, at) = match self.order.take() {
            Some((order, at)) => {
                let at = at.and_then(|at| self.step(at, order.len()));
                (order, at)
            }
            None => {
                let order = self.memtable.sorted_offsets().await;
                let at = self.first(&order);
                (order, at)
            }
        };
        // Key order differs from memory order, so prefetch an upcoming record explicitly.
        if let Some(offset) = at.and_then(|at| order.get(self.prefetch_index(at))) {
            self.memtable.arena.prefetch(*offset);
        }
        self.order = Some((order, at));
        at.is_some()
    }

    fn prefetch_index(&self, at: usize) -> usize {
        match self.direction {
            Direction::Forward => at + PREFETCH_DISTANCE,
            Direction::Reverse => at.saturating_sub(PREFETCH_DISTANCE),
        }
    }

    fn step(&self, at: usize, count: usize) -> Option<usize> {
        match self.direction {
            Direction::Forward => (at + 1 < count).then_some(at + 1),
            Direction::Reverse => at.checked_sub(1),
        }
    }

    fn first(&self, order: &[u32]) -> Option<usize> {
        let key = |offset: &u32| self.memtable.arena.at(*offset).key();
        match self.direction {
            Direction::Forward => Some(order.partition_point(|offset| self.key_range.starts_after(key(offset)))),
            Direction::Reverse => {
                order.partition_point(|offset| self.key_range.is_below_end(key(offset))).checked_sub(1)
            }
        }
        .filter(|at| *at < order.len())
    }

    /// Returns the current entry, or `None` before the first step and at the end.
    #[inline]
    pub(crate) fn current(&self) -> Option<CurrentEntry<'_>> {
        let (order, at) = self.order.as_ref()?;
        let offset = order[(*at)?];
        Some(CurrentEntry { key: self.memtable.arena.at(offset).key(), record: self.memtable.record_at(offset) })
    }
}

impl Memtable {
    /// Returns the record offsets in key order. The result is cached, because the memtable no longer changes.
    async fn sorted_offsets(&self) -> Rc<[u32]> {
        if let Some(order) = self.sorted.get() {
            return order.clone();
        }
        let job = Activity::Sort.enter();
        let order: Rc<[u32]> = order(self).await.into();
        job.enter();
        self.sorted.get_or_init(|| order).clone()
    }

    #[inline]
    fn compare(&self, a: SortKey, b: SortKey) -> Ordering {
        let order = (a.keyspace, a.prefix).cmp(&(b.keyspace, b.prefix));
        order.then_with(|| self.compare_keys(a.offset, b.offset))
    }

    #[inline(never)]
    fn compare_keys(&self, a: u32, b: u32) -> Ordering {
        self.arena.at(a).key().cmp(&self.arena.at(b).key())
    }
}

/// Sorts the offsets of all records that are not superseded by key.
async fn order(memtable: &Memtable) -> Vec<u32> {
    let mut budget = YieldBudget::default();
    // The first pass finds the common prefix of each keyspace. The second pass builds the sort keys.
    let mut prefixes = SortPrefixes::default();
    let mut at = None;
    while let Some(offset) = memtable.arena.next_offset(at) {
        prefixes.add(memtable.arena.at(offset).key());
        budget.consume(0).await;
        at = Some(offset);
    }
    let mut sort_keys = Vec::with_capacity(memtable.entries());
    at = None;
    while let Some(offset) = memtable.arena.next_offset(at) {
        let stored = memtable.arena.at(offset);
        if stored.header.kind() != RecordKind::Superseded {
            let key = stored.key();
            sort_keys.push(SortKey { keyspace: key.0, prefix: prefixes.sort_prefix(key), offset });
        }
        budget.consume(0).await;
        at = Some(offset);
    }
    for run in sort_keys.chunks_mut(SORT_RUN_RECORDS) {
        run.sort_unstable_by(|a, b| memtable.compare(*a, *b));
        budget.consume_long_step().await;
    }
    // Alternate between two buffers. A new buffer per pass would cost one page fault per 256 records.
    let mut from = sort_keys;
    let mut merged = Vec::new();
    let mut run = SORT_RUN_RECORDS;
    while run < from.len() {
        merge_pairs(memtable, &from, run, &mut merged, &mut budget).await;
        std::mem::swap(&mut from, &mut merged);
        run *= 2;
    }
    drop(merged);
    let mut offsets = Vec::with_capacity(from.len());
    for chunk in from.chunks(SORT_RUN_RECORDS) {
        offsets.extend(chunk.iter().map(|sort_key| sort_key.offset));
        budget.consume(chunk.len()).await;
    }
    offsets
}

/// Merges each pair of adjacent sorted runs of length `run` into `merged`.
async fn merge_pairs(
    memtable: &Memtable,
    from: &[SortKey],
    run: usize,
    merged: &mut Vec<SortKey>,
    budget: &mut YieldBudget,
) {
    merged.clear();
    merged.reserve(from.len());
    for pair in from.chunks(2 * run) {
        let (mut left, mut right) = pair.split_at(run.min(pair.len()));
        while let (Some((a, after_a)), Some((b, after_b))) = (left.split_first(), right.split_first()) {
            if memtable.compare(*b, *a) == Ordering::Less {
                merged.push(*b);
                right = after_b;
            } else {
                merged.push(*a);
                left = after_a;
            }
            budget.consume(0).await;
        }
        // After writes in key order, a whole run is left.
        for rest in left.chunks(SORT_RUN_RECORDS).chain(right.chunks(SORT_RUN_RECORDS)) {
            merged.extend_from_slice(rest);
            budget.consume(rest.len()).await;
        }
    }
}
