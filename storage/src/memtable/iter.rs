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
use crate::util::pages::Pages;
use std::cmp::Ordering;
use std::rc::Rc;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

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
    order: Option<(Rc<Vec<u32>>, Option<usize>)>,
}

/// A record's keyspace, sort prefix and offset.
#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct SortKey {
    prefix: u64,
    keyspace: u32,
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
    async fn sorted_offsets(&self) -> Rc<Vec<u32>> {
        if let Some(order) = self.sorted.get() {
            return order.clone();
        }
        let job = Activity::Sort.enter();
        // A conversion to a shared slice would copy all offsets without yielding.
        let order = Rc::new(order(self).await);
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
    let count = memtable.entries();
    // The merge passes alternate between two buffers. The page pool serves only sizes that are a power of two.
    let words = (count * size_of::<SortKey>() / size_of::<u64>()).next_power_of_two();
    let mut buffers = [Pages::zeroed(words), Pages::zeroed(words)];
    let [mut from, mut merged] = buffers.each_mut().map(|pages| {
        <[SortKey]>::mut_from_prefix_with_elems(pages.bytes_mut(), count).expect("the buffer fits all keys").0
    });
    fill_sort_keys(memtable, from, &mut budget).await;
    for run in from.chunks_mut(SORT_RUN_RECORDS) {
        run.sort_unstable_by(|a, b| memtable.compare(*a, *b));
        budget.consume_long_step().await;
    }
    let mut run = SORT_RUN_RECORDS;
    while run < count {
        for (pair, to) in from.chunks(2 * run).zip(merged.chunks_mut(2 * run)) {
            let (left, right) = pair.split_at(run.min(pair.len()));
            merge(memtable, left, right, to, &mut budget).await;
        }
        std::mem::swap(&mut from, &mut merged);
        run *= 2;
    }
    let mut offsets = Vec::with_capacity(count);
    for chunk in from.chunks(SORT_RUN_RECORDS) {
        offsets.extend(chunk.iter().map(|sort_key| sort_key.offset));
        budget.consume(chunk.len() * size_of::<u32>()).await;
    }
    offsets
}

/// Writes one sort key for each record that is not superseded.
async fn fill_sort_keys(memtable: &Memtable, sort_keys: &mut [SortKey], budget: &mut YieldBudget) {
    let arena = &memtable.arena;
    let offsets = || std::iter::successors(arena.next_offset(None), |&offset| arena.next_offset(Some(offset)));
    // The first pass finds the common prefix of each keyspace.
    let mut prefixes = SortPrefixes::default();
    for offset in offsets() {
        prefixes.add(arena.at(offset).key());
        budget.consume(0).await;
    }
    let mut count = 0;
    for offset in offsets() {
        let stored = arena.at(offset);
        if stored.header.kind() != RecordKind::Superseded {
            let key = stored.key();
            sort_keys[count] = SortKey { keyspace: key.0.0, prefix: prefixes.sort_prefix(key), offset };
            count += 1;
        }
        budget.consume(0).await;
    }
    assert_eq!(count, sort_keys.len(), "each key must have one current record");
}

/// Merges two sorted runs into `to`.
async fn merge(
    memtable: &Memtable,
    mut left: &[SortKey],
    mut right: &[SortKey],
    to: &mut [SortKey],
    budget: &mut YieldBudget,
) {
    let mut count = 0;
    while let (Some((a, after_a)), Some((b, after_b))) = (left.split_first(), right.split_first()) {
        if memtable.compare(*b, *a) == Ordering::Less {
            to[count] = *b;
            right = after_b;
        } else {
            to[count] = *a;
            left = after_a;
        }
        count += 1;
        budget.consume(0).await;
    }
    // After writes in key order, a whole run is left.
    let rest = if left.is_empty() { right } else { left };
    for (rest, to) in rest.chunks(SORT_RUN_RECORDS).zip(to[count..].chunks_mut(SORT_RUN_RECORDS)) {
        to.copy_from_slice(rest);
        budget.consume(size_of_val(rest) / 4).await;
    }
}
