//! Where a shard's entries stand, in 8 bytes a batch.
//!
//! Few writes spread over many shards make a span of nearly each entry, millions of them in a long log. So they are counted from the
//! beginning of a stretch, and no stretch is long: nothing large is ever moved to make room.

use super::Place;
use std::collections::VecDeque;

/// Spans of a stretch.
const MARKS_MAX: usize = 256;

/// Consecutive entries of one shard that begin in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) at: Place,
    /// The batch in which the last of them ends.
    pub(crate) done: u64,
}

/// By how much a span's numbers are above those of its stretch's origin.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    offset: u32,
    batch: u16,
    last: u16,
}

/// Spans of one segment, each of which begins behind the one before. At least one.
#[derive(Clone, Debug)]
struct Stretch {
    /// The entry that it began with; only `first` follows what is removed.
    origin: Span,
    marks: Vec<Mark>,
}

impl Stretch {
    fn index_of(&self, mark: &Mark) -> u64 {
        self.origin.last + u64::from(mark.last)
    }

    fn last(&self) -> u64 {
        self.marks.last().map_or(self.origin.last, |mark| self.index_of(mark))
    }

    /// How many of its spans end below `index`.
    fn count_below(&self, index: u64) -> usize {
        self.marks.partition_point(|mark| self.index_of(mark) < index)
    }

    fn span(&self, nth: usize) -> Span {
        let (Span { first, at, done, .. }, mark) = (self.origin, &self.marks[nth]);
        Span {
            first: self.marks[..nth].last().map_or(first, |before| self.index_of(before) + 1),
            last: self.index_of(mark),
            at: Place { offset: at.offset + u64::from(mark.offset), number: at.number + u64::from(mark.batch), ..at },
            done: done + u64::from(mark.batch),
        }
    }

    /// The mark of an entry, if it is the next and near enough.
    fn mark(&self, index: u64, at: Place, done: u64) -> Option<Mark> {
        let origin = &self.origin;
        let batch = at.number.checked_sub(origin.at.number)?;
        let follows = at.segment == origin.at.segment
            && index.checked_sub(self.last()) == Some(1)
            && done.checked_sub(origin.done) == Some(batch);
        follows.then_some(Mark {
            offset: at.offset.checked_sub(origin.at.offset)?.try_into().ok()?,
            batch: batch.try_into().ok()?,
            last: index.checked_sub(origin.last)?.try_into().ok()?,
        })
    }

    /// Whether it took the entry.
    fn push(&mut self, index: u64, at: Place, done: u64) -> bool {
        let Some(mark) = self.mark(index, at, done) else { return false };
        let is_full = self.marks.len() == MARKS_MAX;
        match self.marks.last_mut() {
            Some(newest) if (newest.offset, newest.batch) == (mark.offset, mark.batch) => *newest = mark,
            _ if is_full => return false,
            _ => self.marks.push(mark),
        }
        true
    }
}

/// A shard's spans by index. Entries of one batch are one span, or two where a stretch could count no further.
#[derive(Clone, Debug, Default)]
pub(super) struct Spans {
    stretches: VecDeque<Stretch>,
}

impl Spans {
    /// Index of the first entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.stretches.front().map(|stretch| stretch.origin.first)
    }

    /// Index of the last entry.
    pub(super) fn last(&self) -> Option<u64> {
        self.stretches.back().map(Stretch::last)
    }

    /// Index of the last entry that begins below `segment`.
    pub(super) fn last_below(&self, segment: u64) -> Option<u64> {
        let below = self.stretches.partition_point(|stretch| stretch.origin.at.segment < segment);
        self.stretches.get(below.checked_sub(1)?).map(Stretch::last)
    }

    /// Those with entries at `index` and above, in order.
    pub(super) fn reaching(&self, index: u64) -> impl Iterator<Item = Span> {
        // By their origins: the marks of each lie elsewhere, in no cache.
        let begun = self.stretches.partition_point(|stretch| stretch.origin.first <= index);
        let stretches = self.stretches.range(begun.saturating_sub(1)..);
        stretches
            .flat_map(move |stretch| (stretch.count_below(index)..stretch.marks.len()).map(|nth| stretch.span(nth)))
    }

    /// Adds an entry above all others, which begins at `at` and ends in batch `done`.
    pub(super) fn push(&mut self, index: u64, at: Place, done: u64) {
        if !self.stretches.back_mut().is_some_and(|stretch| stretch.push(index, at, done)) {
            let origin = Span { first: index, last: index, at, done };
            self.stretches.push_back(Stretch { origin, marks: vec![Mark::default()] });
        }
    }

    /// Removes the entries at `index` and above.
    pub(super) fn remove_from(&mut self, index: u64) {
        while self.stretches.back().is_some_and(|stretch| stretch.origin.first >= index) {
            self.stretches.pop_back();
        }
        if let Some(stretch) = self.stretches.back_mut().filter(|stretch| stretch.last() >= index) {
            let nth = stretch.count_below(index - 1);
            stretch.marks.truncate(nth + 1);
            // No more than it was.
            stretch.marks[nth].last = (index - 1 - stretch.origin.last) as u16;
        }
    }

    /// Removes the entries at `index` and below.
    pub(super) fn remove_up_to(&mut self, index: u64) {
        while self.stretches.front().is_some_and(|stretch| stretch.last() <= index) {
            self.stretches.pop_front();
        }
        if let Some(stretch) = self.stretches.front_mut().filter(|stretch| stretch.origin.first <= index) {
            stretch.marks.drain(..stretch.count_below(index + 1));
            stretch.origin.first = index + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Index, where it begins, the batch in which it ends.
    type Entry = (u64, Place, u64);

    fn entries(spans: &Spans, from: u64) -> Vec<Entry> {
        let each = |span: Span| (span.first.max(from)..=span.last).map(move |index| (index, span.at, span.done));
        spans.reaching(from).flat_map(each).collect()
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// So many batches, entries in each, and batches until they end.
        Write(u64, u64, u64),
        /// Segments, bytes, batches and indexes that pass.
        Skip([u64; 4]),
        From(prop::sample::Index),
        UpTo(prop::sample::Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        let rarely = |far: u64| prop_oneof![3 => Just(0), 1 => Just(far)];
        prop_oneof![
            4 => (prop_oneof![4 => 1..4_u64, 1 => 250..260_u64], 1..4_u64, rarely(2)).prop_map(|(a, b, c)| Step::Write(a, b, c)),
            2 => [rarely(1), rarely((1 << 32) - 8192), rarely(65_533), rarely(2)].prop_map(Step::Skip),
            1 => any::<prop::sample::Index>().prop_map(Step::From),
            1 => any::<prop::sample::Index>().prop_map(Step::UpTo),
        ]
    }

    proptest! {
        #[test]
        fn spans_know_what_a_list_of_all_entries_does(steps in prop::collection::vec(step(), 1..24)) {
            let (mut spans, mut all) = (Spans::default(), Vec::<Entry>::new());
            let (mut next, mut at) = (0, Place { segment: 1, offset: 0, number: 1 });
            for step in steps {
                match step {
                    Step::Write(batches, each, long) => for _ in 0..batches {
                        for index in next..next + each {
                            spans.push(index, at, at.number + long);
                            all.push((index, at, at.number + long));
                        }
                        (next, at) = (next + each, Place { offset: at.offset + 4096, number: at.number + 1, ..at });
                    },
                    Step::Skip([segments, bytes, batches, indexes]) => {
                        at = Place { segment: at.segment + segments, offset: at.offset + bytes, number: at.number + batches };
                        next += indexes;
                    }
                    Step::From(which) => {
                        next = which.index(next as usize + 1) as u64;
                        spans.remove_from(next);
                        all.retain(|entry| entry.0 < next);
                    }
                    Step::UpTo(which) => {
                        let index = which.index(next as usize + 1) as u64;
                        spans.remove_up_to(index);
                        all.retain(|entry| entry.0 > index);
                    }
                }
                for from in [0, next / 2, next] {
                    prop_assert_eq!(entries(&spans, from), &all[all.partition_point(|entry| entry.0 < from)..]);
                    prop_assert!(spans.reaching(from).all(|span| span.first.max(from) <= span.last));
                }
                let index = |entry: &Entry| entry.0;
                prop_assert_eq!((spans.first(), spans.last()), (all.first().map(index), all.last().map(index)));
                prop_assert_eq!(spans.last_below(at.segment), all.iter().rfind(|entry| entry.1.segment < at.segment).map(index));
            }
        }
    }

    #[test]
    fn a_batch_of_more_entries_than_a_mark_counts_is_two_spans() {
        let (mut spans, at) = (Spans::default(), Place { segment: 1, offset: 0, number: 1 });
        (1..=70_000).for_each(|index| spans.push(index, at, 1));
        let ends: Vec<_> = spans.reaching(0).map(|span| (span.first, span.last)).collect();
        assert_eq!(ends, [(1, 65_536), (65_537, 70_000)]);
    }

    #[test]
    fn a_span_takes_less_than_nine_bytes() {
        let (mut spans, count) = (Spans::default(), 100_000);
        for number in 0..count {
            spans.push(number, Place { segment: number / 5000, offset: number % 5000 * 4096, number }, number);
        }
        let marks: usize = spans.stretches.iter().map(|stretch| stretch.marks.capacity()).sum();
        let bytes = marks * size_of::<Mark>() + spans.stretches.capacity() * size_of::<Stretch>();
        assert!((bytes as u64) < 9 * count, "{bytes}");
    }
}
