//! The in-memory index of the WAL: each shard's state, and the batch that holds each of its entries.
//!
//! The index is compact. Each shard stores one span of indexes per batch and one run of indexes per term.

mod spans;

pub(crate) use spans::Span;

use super::ShardState;
use super::record::DiskRecord;
use ringkv_wire::ids::ShardId;
use spans::Spans;
use std::collections::{BTreeMap, VecDeque};

/// The location of a batch in the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchPosition {
    /// Sequence number of the segment.
    pub segment: u64,
    /// Byte offset of the batch in the segment.
    pub offset: u64,
    /// The batch number.
    pub number: u64,
}

/// One shard's state and the index of its entries.
#[derive(Clone, Debug)]
pub(crate) struct ShardLog {
    pub(crate) state: ShardState,
    /// Entry locations, ordered by index and without gaps.
    spans: Spans,
    /// `(first index, term)` of each run of entries with the same term.
    terms: VecDeque<(u64, u64)>,
}

impl ShardLog {
    pub(crate) fn new(state: ShardState) -> ShardLog {
        ShardLog { state, spans: Spans::default(), terms: VecDeque::new() }
    }

    /// Returns the index of the last entry, or the compacted index if the log is empty.
    pub(crate) fn last_index(&self) -> u64 {
        self.spans.last().unwrap_or(self.state.compacted_index)
    }

    /// Returns the index of the first entry, or `None` if the log is empty.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.spans.first()
    }

    /// Returns the term at `index`, which may be the compacted index.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.state.compacted_index {
            return Some(self.state.compacted_term);
        }
        let present = self.first_index().is_some_and(|first| first <= index) && index <= self.last_index();
        let run = self.terms.partition_point(|(first, _)| *first <= index).checked_sub(1)?;
        self.terms.get(run).filter(|_| present).map(|(_, term)| *term)
    }

    /// Returns the last index and the term of each run of equal terms among the entries up to `index`.
    pub(crate) fn term_runs_up_to(&self, index: u64) -> Vec<(u64, u64)> {
        let ends = self.terms.iter().skip(1).map(|(first, _)| first.saturating_sub(1)).chain([index]);
        let runs = self.terms.iter().take_while(|(first, _)| *first <= index).zip(ends);
        runs.map(|((_, term), end)| (end.min(index), *term)).filter(|run| run.0 > self.state.compacted_index).collect()
    }

    /// Adds an entry that starts in the batch `at` and ends in `end_batch`, replacing the entries at `index` and above.
    pub(crate) fn append(&mut self, index: u64, term: u64, at: BatchPosition, end_batch: u64) {
        self.truncate_from(index);
        self.spans.push(index, at, end_batch);
        if self.terms.back().is_none_or(|(_, last)| *last != term) {
            self.terms.push_back((index, term));
        }
    }

    /// Removes the entries at `index` and above.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        self.spans.remove_from(index);
        while self.terms.back().is_some_and(|(first, _)| *first >= index) {
            self.terms.pop_back();
        }
    }

    /// Discards the entries up to `index`. Does nothing if the compacted index is already higher.
    pub(crate) fn compact_to(&mut self, index: u64, term: u64) {
        if index < self.state.compacted_index {
            return;
        }
        self.state.compacted_index = index;
        self.state.compacted_term = term;
        self.spans.remove_up_to(index);
        while self.terms.get(1).is_some_and(|(first, _)| *first <= index.saturating_add(1)) {
            self.terms.pop_front();
        }
        if self.first_index().is_none() {
            self.terms.clear();
        }
    }

    /// Replaces the state and discards the entries above `kept_index`. The compacted and flushed indexes never
    /// decrease.
    fn replace_state(&mut self, state: ShardState, kept_index: u64) {
        self.truncate_from(kept_index.saturating_add(1));
        let old = std::mem::replace(&mut self.state, state);
        let index = self.state.compacted_index;
        let term = self.state.compacted_term;
        self.state.compacted_index = old.compacted_index;
        self.state.compacted_term = old.compacted_term;
        self.compact_to(index, term);
        self.state.flushed_index = self.state.flushed_index.max(old.flushed_index);
    }

    /// Returns `(index, term)` of the last entry that starts in a segment below `segment`.
    ///
    /// That entry becomes the compaction point when those segments are retired.
    pub(crate) fn last_entry_below(&self, segment: u64) -> Option<(u64, u64)> {
        let index = self.spans.last_below(segment)?;
        Some((index, self.term_of(index)?))
    }

    /// Returns the index of the last entry that starts in a segment below `segment`, if that entry is unflushed.
    pub(crate) fn unflushed_below(&self, segment: u64) -> Option<u64> {
        let (index, _) = self.last_entry_below(segment)?;
        (index > self.state.flushed_index).then_some(index)
    }

    /// Returns the oldest segment that holds an unflushed entry.
    pub(crate) fn pinned_segment(&self) -> Option<u64> {
        self.first_unflushed().map(|span| span.start.segment)
    }

    /// Returns the oldest span that holds an unflushed entry.
    pub(crate) fn first_unflushed(&self) -> Option<Span> {
        self.spans.iter_from(self.state.flushed_index.checked_add(1)?).next()
    }

    /// Iterates over the spans with entries at `from` and above. Yields nothing if the log does not hold `from`.
    pub(crate) fn spans_from(&self, from: u64) -> impl Iterator<Item = Span> {
        let present = self.first_index().is_some_and(|first| first <= from);
        self.spans.iter_from(from).take_while(move |_| present)
    }
}

/// The state of all shards. Every segment header repeats this state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogMetadata {
    pub(crate) shards: BTreeMap<ShardId, ShardLog>,
}

impl LogMetadata {
    /// Applies a record other than an entry. Returns `false` if the record updates an unknown shard.
    pub(crate) fn apply(&mut self, record: &DiskRecord) -> bool {
        match record {
            DiskRecord::HardState { shard, generation, hard } => {
                let Some(log) = self.shards.get_mut(shard) else { return false };
                log.state.hard = *hard;
                log.state.generation = *generation;
            }
            DiskRecord::Shard { state, kept_index } => match self.shards.get_mut(&state.shard) {
                Some(log) => log.replace_state(state.clone(), *kept_index),
                None => {
                    self.shards.insert(state.shard, ShardLog::new(state.clone()));
                }
            },
            DiskRecord::ShardRemoved(shard) => {
                self.shards.remove(shard);
            }
            DiskRecord::Compacted { shard, index, term } => match self.shards.get_mut(shard) {
                Some(log) => log.compact_to(*index, *term),
                None => return false,
            },
            DiskRecord::Committed { shard, index } => match self.shards.get_mut(shard) {
                Some(log) => log.state.committed_index = log.state.committed_index.max(*index),
                None => return false,
            },
            DiskRecord::Entry(_)
            | DiskRecord::RecoveryPoint(_)
            | DiskRecord::HeaderEnd { .. }
            | DiskRecord::OldestSegment(_) => {}
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::testing::shard_state;

    fn at(segment: u64, number: u64) -> BatchPosition {
        BatchPosition { segment, offset: 0, number }
    }

    #[test]
    fn shard_log_keeps_one_span_per_batch_and_one_run_per_term() {
        let mut log = ShardLog::new(shard_state(1));
        for index in 1..=100 {
            log.append(index, 1 + index / 60, at(1, 1 + index / 50), 1 + index / 50);
        }
        assert_eq!((log.spans_from(1).count(), log.terms.len()), (3, 2));
        assert_eq!((log.term_of(59), log.term_of(60), log.term_of(101)), (Some(1), Some(2), None));
        log.append(55, 3, at(2, 9), 9);
        assert_eq!((log.last_index(), log.term_of(54), log.term_of(55)), (55, Some(1), Some(3)));
        assert_eq!(log.last_entry_below(2), Some((54, 1)));
        log.state.flushed_index = 54;
        assert_eq!((log.pinned_segment(), log.unflushed_below(2), log.unflushed_below(3)), (Some(2), None, Some(55)));
        log.compact_to(54, 1);
        assert_eq!((log.first_index(), log.term_of(54), log.term_of(55)), (Some(55), Some(1), Some(3)));
        log.compact_to(10, 1);
        assert_eq!(log.state.compacted_index, 54, "the compacted index must not decrease");
    }

    #[test]
    fn mismatching_snapshot_discards_the_log() {
        let mut log = ShardLog::new(shard_state(1));
        (1..=9).for_each(|index| log.append(index, 1, at(1, 1), 1));
        let state = ShardState { compacted_index: 5, compacted_term: 2, ..shard_state(1) };
        log.replace_state(state, 5);
        assert_eq!((log.first_index(), log.last_index(), log.term_of(5)), (None, 5, Some(2)));
    }
}
