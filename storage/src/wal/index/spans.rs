//! A delta-encoded map from a shard's log indexes to batches, using about 8 bytes per batch.
//!
//! When few writes are spread over many shards, nearly every entry needs its own span, and a long WAL has millions of
//! spans. Spans are therefore stored in groups, as deltas from the group's base. Groups are small, so growing one never
//! copies a large allocation.

use super::BatchPosition;
use std::collections::VecDeque;

/// Maximum number of spans in a group.
const DELTAS_MAX: usize = 256;

/// Consecutive entries of one shard that start in the same batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) start: BatchPosition,
    /// Number of the batch in which the last entry ends.
    pub(crate) end_batch: u64,
}

/// A span, stored as differences from the base of its group.
#[derive(Clone, Copy, Debug, Default)]
struct SpanDelta {
    offset: u32,
    batch: u16,
    last: u16,
}

/// One or more consecutive spans in the same segment.
#[derive(Clone, Debug)]
struct SpanGroup {
    /// The entry that started the group. Only `first` changes later, when entries are removed from the front.
    base: Span,
    deltas: Vec<SpanDelta>,
}

impl SpanGroup {
    fn index_of(&self, delta: &SpanDelta) -> u64 {
        self.base.last + u64::from(delta.last)
    }

    fn last(&self) -> u64 {
        self.deltas.last().map_or(self.base.last, |delta| self.index_of(delta))
    }

    /// Returns the number of spans that end below `index`.
    fn count_below(&self, index: u64) -> usize {
        self.deltas.partition_point(|delta| self.index_of(delta) < index)
    }

    fn span(&self, nth: usize) -> Span {
        let Span { first, start, end_batch, .. } = self.base;
        let delta = &self.deltas[nth];
        Span {
            first: self.deltas[..nth].last().map_or(first, |before| self.index_of(before) + 1),
            last: self.index_of(delta),
            start: BatchPosition {
                offset: start.offset + u64::from(delta.offset),
                number: start.number + u64::from(delta.batch),
                ..start
            },
            end_batch: end_batch + u64::from(delta.batch),
        }
    }

    /// Encodes an entry as a delta. Returns `None` unless the entry continues this group and the differences fit.
    fn delta_for(&self, index: u64, at: BatchPosition, end_batch: u64) -> Option<SpanDelta> {
        let base = &self.base;
        let batch = at.number.checked_sub(base.start.number)?;
        let follows = at.segment == base.start.segment
            && index.checked_sub(self.last()) == Some(1)
            && end_batch.checked_sub(base.end_batch) == Some(batch);
        follows.then_some(SpanDelta {
            offset: at.offset.checked_sub(base.start.offset)?.try_into().ok()?,
            batch: batch.try_into().ok()?,
            last: index.checked_sub(base.last)?.try_into().ok()?,
        })
    }

    /// Adds an entry, extending the newest span if the batch is the same. Returns `false` if a new group is needed.
    fn push(&mut self, index: u64, at: BatchPosition, end_batch: u64) -> bool {
        let Some(delta) = self.delta_for(index, at, end_batch) else { return false };
        let is_full = self.deltas.len() == DELTAS_MAX;
        match self.deltas.last_mut() {
            Some(newest) if (newest.offset, newest.batch) == (delta.offset, delta.batch) => *newest = delta,
            _ if is_full => return false,
            _ => self.deltas.push(delta),
        }
        true
    }
}

/// A shard's spans, ordered by index. The entries of one batch form one span, unless a delta overflows.
#[derive(Clone, Debug, Default)]
pub(super) struct Spans {
    groups: VecDeque<SpanGroup>,
}

impl Spans {
    /// Returns the index of the first entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.groups.front().map(|group| group.base.first)
    }

    /// Returns the index of the last entry.
    pub(super) fn last(&self) -> Option<u64> {
        self.groups.back().map(SpanGroup::last)
    }

    /// Returns the index of the last entry that starts in a segment below `segment`.
    pub(super) fn last_below(&self, segment: u64) -> Option<u64> {
        let below = self.groups.partition_point(|group| group.base.start.segment < segment);
        self.groups.get(below.checked_sub(1)?).map(SpanGroup::last)
    }

    /// Iterates over the spans with entries at `index` and above.
    pub(super) fn iter_from(&self, index: u64) -> impl Iterator<Item = Span> {
        // Search by base only: the deltas of each group are a separate allocation, and reading them would miss the
        // cache.
        let started = self.groups.partition_point(|group| group.base.first <= index);
        let groups = self.groups.range(started.saturating_sub(1)..);
        groups.flat_map(move |group| (group.count_below(index)..group.deltas.len()).map(|nth| group.span(nth)))
    }

    /// Adds an entry that starts in the batch `start` and ends in `end_batch`. `index` must be above all present
    /// indexes.
    pub(super) fn push(&mut self, index: u64, start: BatchPosition, end_batch: u64) {
        if !self.groups.back_mut().is_some_and(|group| group.push(index, start, end_batch)) {
            let base = Span { first: index, last: index, start, end_batch };
            self.groups.push_back(SpanGroup { base, deltas: vec![SpanDelta::default()] });
        }
    }

    /// Removes the entries at `index` and above.
    pub(super) fn remove_from(&mut self, index: u64) {
        while self.groups.back().is_some_and(|group| group.base.first >= index) {
            self.groups.pop_back();
        }
        if let Some(group) = self.groups.back_mut().filter(|group| group.last() >= index) {
            let nth = group.count_below(index - 1);
            group.deltas.truncate(nth + 1);
            // The cast is lossless because the delta does not grow.
            group.deltas[nth].last = (index - 1 - group.base.last) as u16;
        }
    }

    /// Removes the entries at `index` and below.
    pub(super) fn remove_up_to(&mut self, index: u64) {
        while self.groups.front().is_some_and(|group| group.last() <= index) {
            self.groups.pop_front();
        }
        if let Some(group) = self.groups.front_mut().filter(|group| group.base.first <= index) {
            group.deltas.drain(..group.count_below(index + 1));
            group.base.first = index + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// `(index, start position, end batch)` of an entry.
    type Entry = (u64, BatchPosition, u64);

    fn entries(spans: &Spans, from: u64) -> Vec<Entry> {
        let each =
            |span: Span| (span.first.max(from)..=span.last).map(move |index| (index, span.start, span.end_batch));
        spans.iter_from(from).flat_map(each).collect()
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Writes entries: the number of batches, entries per batch, and further batches until each entry ends.
        Write(u64, u64, u64),
        /// Advances the segment, offset, batch number and index by these amounts.
        Skip([u64; 4]),
        RemoveFrom(prop::sample::Index),
        RemoveUpTo(prop::sample::Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        let rarely = |far: u64| prop_oneof![3 => Just(0), 1 => Just(far)];
        prop_oneof![
            4 => (prop_oneof![4 => 1..4_u64, 1 => 250..260_u64], 1..4_u64, rarely(2)).prop_map(|(a, b, c)| Step::Write(a, b, c)),
            2 => [rarely(1), rarely((1 << 32) - 8192), rarely(65_533), rarely(2)].prop_map(Step::Skip),
            1 => any::<prop::sample::Index>().prop_map(Step::RemoveFrom),
            1 => any::<prop::sample::Index>().prop_map(Step::RemoveUpTo),
        ]
    }

    proptest! {
        #[test]
        fn spans_match_a_flat_list_model(steps in prop::collection::vec(step(), 1..24)) {
            let mut spans = Spans::default();
            let mut all = Vec::<Entry>::new();
            let mut next = 0;
            let mut at = BatchPosition { segment: 1, offset: 0, number: 1 };
            for step in steps {
                match step {
                    Step::Write(batches, each, long) => for _ in 0..batches {
                        for index in next..next + each {
                            spans.push(index, at, at.number + long);
                            all.push((index, at, at.number + long));
                        }
                        next += each;
                        at = BatchPosition { offset: at.offset + 4096, number: at.number + 1, ..at };
                    },
                    Step::Skip([segments, bytes, batches, indexes]) => {
                        at = BatchPosition { segment: at.segment + segments, offset: at.offset + bytes, number: at.number + batches };
                        next += indexes;
                    }
                    Step::RemoveFrom(which) => {
                        next = which.index(next as usize + 1) as u64;
                        spans.remove_from(next);
                        all.retain(|entry| entry.0 < next);
                    }
                    Step::RemoveUpTo(which) => {
                        let index = which.index(next as usize + 1) as u64;
                        spans.remove_up_to(index);
                        all.retain(|entry| entry.0 > index);
                    }
                }
                for from in [0, next / 2, next] {
                    prop_assert_eq!(entries(&spans, from), &all[all.partition_point(|entry| entry.0 < from)..]);
                    prop_assert!(spans.iter_from(from).all(|span| span.first.max(from) <= span.last));
                }
                let index = |entry: &Entry| entry.0;
                prop_assert_eq!((spans.first(), spans.last()), (all.first().map(index), all.last().map(index)));
                prop_assert_eq!(spans.last_below(at.segment), all.iter().rfind(|entry| entry.1.segment < at.segment).map(index));
            }
        }
    }

    #[test]
    fn batch_that_overflows_a_delta_becomes_two_spans() {
        let mut spans = Spans::default();
        let at = BatchPosition { segment: 1, offset: 0, number: 1 };
        (1..=70_000).for_each(|index| spans.push(index, at, 1));
        let ends: Vec<_> = spans.iter_from(0).map(|span| (span.first, span.last)).collect();
        assert_eq!(ends, [(1, 65_536), (65_537, 70_000)]);
    }

    #[test]
    fn span_takes_less_than_nine_bytes() {
        let mut spans = Spans::default();
        let count = 100_000;
        for number in 0..count {
            spans.push(number, BatchPosition { segment: number / 5000, offset: number % 5000 * 4096, number }, number);
        }
        let deltas: usize = spans.groups.iter().map(|group| group.deltas.capacity()).sum();
        let bytes = deltas * size_of::<SpanDelta>() + spans.groups.capacity() * size_of::<SpanGroup>();
        assert!((bytes as u64) < 9 * count, "{bytes}");
    }
}
