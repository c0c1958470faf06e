//! What the log knows in memory: per shard its state and, per batch, which entries stand where. Small: one span per shard
//! and batch, one run per term.

mod spans;

pub(crate) use spans::Span;

use super::record::DiskRecord;
use super::{HardState, ShardState};
use ringkv_wire::ids::{Incarnation, ShardId, StoreId};
use spans::Spans;
use std::collections::{BTreeMap, VecDeque};

/// Where a batch stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchPosition {
    /// Sequence of its segment.
    pub segment: u64,
    /// Where it begins there.
    pub offset: u64,
    /// Its number.
    pub number: u64,
}

/// One shard's part of the log.
#[derive(Clone, Debug)]
pub(crate) struct ShardLog {
    pub(crate) state: ShardState,
    /// By index, without gaps.
    spans: Spans,
    /// (first index, term) of each run of one term.
    terms: VecDeque<(u64, u64)>,
}

impl ShardLog {
    pub(crate) fn new(state: ShardState) -> ShardLog {
        ShardLog { state, spans: Spans::default(), terms: VecDeque::new() }
    }

    /// Index of the last entry; the floor when there is none.
    pub(crate) fn last_index(&self) -> u64 {
        self.spans.last().unwrap_or(self.state.compacted_index)
    }

    /// Index of the first entry, when there is one.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.spans.first()
    }

    /// The term of an entry, or of the floor.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.state.compacted_index {
            return Some(self.state.compacted_term);
        }
        let present = self.first_index().is_some_and(|first| first <= index) && index <= self.last_index();
        let run = self.terms.partition_point(|(first, _)| *first <= index).checked_sub(1)?;
        self.terms.get(run).filter(|_| present).map(|(_, term)| *term)
    }

    /// Adds an entry that begins at `at` and ends in batch `done`; cuts what stands at its index and above first.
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

    /// The log now begins behind `index`, unless it already begins later.
    pub(crate) fn compact_to(&mut self, index: u64, term: u64) {
        if index < self.state.compacted_index {
            return;
        }
        (self.state.compacted_index, self.state.compacted_term) = (index, term);
        self.spans.remove_up_to(index);
        while self.terms.get(1).is_some_and(|(first, _)| *first <= index.saturating_add(1)) {
            self.terms.pop_front();
        }
        if self.first_index().is_none() {
            self.terms.clear();
        }
    }

    /// Replaces the state; entries above `kept` go. Floor and flushed index never go back.
    fn replace_state(&mut self, state: ShardState, kept_index: u64) {
        self.truncate_from(kept_index.saturating_add(1));
        let old = std::mem::replace(&mut self.state, state);
        let (index, term) = (self.state.compacted_index, self.state.compacted_term);
        (self.state.compacted_index, self.state.compacted_term) = (old.compacted_index, old.compacted_term);
        self.compact_to(index, term);
        self.state.flushed_index = self.state.flushed_index.max(old.flushed_index);
    }

    /// What the floor becomes when every segment below `segment` goes; `None` when none of its entries is there.
    pub(crate) fn last_entry_below(&self, segment: u64) -> Option<(u64, u64)> {
        let index = self.spans.last_below(segment)?;
        Some((index, self.term_of(index)?))
    }

    /// The last of the entries that begin below `segment`, when it is not flushed yet.
    pub(crate) fn unflushed_below(&self, segment: u64) -> Option<u64> {
        let (index, _) = self.last_entry_below(segment)?;
        (index > self.state.flushed_index).then_some(index)
    }

    /// The oldest segment that holds an unflushed entry.
    pub(crate) fn pinned_segment(&self) -> Option<u64> {
        self.first_unflushed().map(|span| span.start.segment)
    }

    /// The oldest span that holds an unflushed entry.
    pub(crate) fn first_unflushed(&self) -> Option<Span> {
        self.spans.iter_from(self.state.flushed_index.checked_add(1)?).next()
    }

    /// Spans with entries at `from` and above, in order, when the log holds `from`.
    pub(crate) fn spans_from(&self, from: u64) -> impl Iterator<Item = Span> {
        let present = self.first_index().is_some_and(|first| first <= from);
        self.spans.iter_from(from).take_while(move |_| present)
    }
}

/// All that a segment's head restates.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogMetadata {
    pub(crate) shards: BTreeMap<ShardId, ShardLog>,
    pub(crate) peers: BTreeMap<StoreId, Incarnation>,
    pub(crate) admitted: bool,
}

impl LogMetadata {
    /// A record other than an entry passes. `false`: it names a shard that is not here.
    pub(crate) fn apply(&mut self, record: &DiskRecord) -> bool {
        match record {
            DiskRecord::HardState { shard, generation, hard } => {
                return self.set_hard_state(*shard, *generation, *hard);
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
            DiskRecord::Peer { store, incarnation } => {
                self.peers.insert(*store, *incarnation);
            }
            DiskRecord::Store { admitted } => self.admitted = *admitted,
            DiskRecord::Compacted { shard, index, term } => match self.shards.get_mut(shard) {
                Some(log) => log.compact_to(*index, *term),
                None => return false,
            },
            DiskRecord::Entry(_)
            | DiskRecord::RecoveryPoint(_)
            | DiskRecord::HeaderEnd { .. }
            | DiskRecord::OldestSegment(_) => {}
        }
        true
    }

    fn set_hard_state(&mut self, shard: ShardId, generation: ringkv_wire::ids::Generation, hard: HardState) -> bool {
        let Some(log) = self.shards.get_mut(&shard) else { return false };
        log.state.hard = hard;
        log.state.generation = generation;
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
        assert_eq!(log.state.compacted_index, 54, "a floor never goes back");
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
