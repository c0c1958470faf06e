//! A memtable in the order of its keys. The order is made when somebody walks, in slices, and kept.

use super::Memtable;
use super::arena::RecordKind;
use super::sort_prefix::SortPrefixes;
use crate::key::{CurrentEntry, Direction, KeyRange};
use crate::throttle::yield_budget::YieldBudget;
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::rc::Rc;

/// Records whose memory is asked for before they are walked.
const PREFETCH_DISTANCE: usize = 8;
/// Records sorted at once; the runs are merged after that.
const SORT_RUN_RECORDS: usize = 2048;

/// Walks a memtable that takes no more writes.
pub(crate) struct MemtableIter {
    memtable: Rc<Memtable>,
    key_range: KeyRange,
    direction: Direction,
    /// All places by key, and where among them the walk stands; none before the first step.
    order: Option<(Rc<[u32]>, Option<usize>)>,
}

/// A record's keyspace, what tells its key apart there, and its place.
#[derive(Clone, Copy)]
struct SortKey {
    prefix: u64,
    keyspace: KeyspaceId,
    offset: u32,
}

impl MemtableIter {
    /// Before the first record of a span, seen in this direction; the walk does not end with the span.
    pub fn new(memtable: Rc<Memtable>, key_range: KeyRange, direction: Direction) -> MemtableIter {
        MemtableIter { memtable, key_range, direction, order: None }
    }

    /// Goes one record on; false at the end.
    pub async fn next(&mut self) -> bool {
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
        // The order of keys is not that of memory: what comes soon is asked for now.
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

    /// The record it stands at; none before the first step and at the end.
    #[inline]
    pub fn current(&self) -> Option<CurrentEntry<'_>> {
        let (order, at) = self.order.as_ref()?;
        let offset = order[(*at)?];
        Some(CurrentEntry { key: self.memtable.arena.at(offset).key(), record: self.memtable.record_at(offset) })
    }
}

impl Memtable {
    /// The places of all records, by key. Made once: the memtable takes no more writes.
    async fn sorted_offsets(&self) -> Rc<[u32]> {
        if let Some(order) = self.sorted.get() {
            return order.clone();
        }
        let order: Rc<[u32]> = order(self).await.into();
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

/// Places of all records, by key.
async fn order(memtable: &Memtable) -> Vec<u32> {
    let mut budget = YieldBudget::default();
    let (mut prefixes, mut at) = (SortPrefixes::default(), None);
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
        budget.yield_now().await;
    }
    // Two lists by turns: fresh memory for each pass would cost a page fault for each 256 records.
    let (mut from, mut merged, mut run) = (sort_keys, Vec::new(), SORT_RUN_RECORDS);
    while run < from.len() {
        merge_pairs(memtable, &from, run, &mut merged, &mut budget).await;
        std::mem::swap(&mut from, &mut merged);
        run *= 2;
    }
    from.into_iter().map(|sort_key| sort_key.offset).collect()
}

/// Merges each two neighbouring sorted runs of this length.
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
        merged.extend_from_slice(left);
        merged.extend_from_slice(right);
    }
}
