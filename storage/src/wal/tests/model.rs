//! Reference model for the crash tests.
//!
//! The recovered state must equal the result of a prefix of the appended records that includes all acknowledged
//! records.

use crate::wal::testing::entry;
use crate::wal::{HardState, Record, Recovered, ShardState};
use ringkv_wire::ids::ShardId;
use std::collections::BTreeMap;

/// The expected state of one shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ShardModel {
    pub(super) hard: HardState,
    /// `(term, body size)` of each entry after `compacted`.
    pub(super) entries: Vec<(u64, usize)>,
    pub(super) compacted: (u64, u64),
}

impl ShardModel {
    pub(super) fn last_index(&self) -> u64 {
        self.compacted.0 + self.entries.len() as u64
    }

    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        let at = index.checked_sub(self.compacted.0 + 1)?;
        self.entries.get(at as usize).map(|(term, _)| *term)
    }
}

/// The expected state of the WAL.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WalModel {
    pub(super) shards: BTreeMap<ShardId, ShardModel>,
}

impl WalModel {
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Entry(e) => {
                let shard = self.shards.get_mut(&e.shard).expect("the workload creates the shard first");
                shard.entries.truncate((e.index - shard.compacted.0 - 1) as usize);
                shard.entries.push((e.term, e.body.len()));
            }
            Record::HardState { shard, hard, .. } => {
                self.shards.get_mut(shard).expect("the workload creates the shard first").hard = *hard
            }
            Record::ShardState(state) => self.apply_state(state),
            Record::ShardRemoved(shard) => drop(self.shards.remove(shard)),
            Record::Committed { .. } => {}
        }
    }

    fn apply_state(&mut self, state: &ShardState) {
        let shard = self.shards.entry(state.shard).or_default();
        shard.hard = state.hard;
        let compacted = (state.compacted_index, state.compacted_term);
        if compacted.0 <= shard.compacted.0 {
            return;
        }
        if shard.term_of(compacted.0) == Some(compacted.1) {
            shard.entries.drain(..(compacted.0 - shard.compacted.0) as usize);
        } else {
            shard.entries.clear();
        }
        shard.compacted = compacted;
    }

    /// Describes how `recovered` differs from this model, if it does. Flushed entries may have been compacted.
    fn mismatch(&self, recovered: &Recovered, flushed: &BTreeMap<ShardId, u64>) -> Option<String> {
        let actual: Vec<ShardId> = recovered.shards.iter().map(|shard| shard.state.shard).collect();
        if !self.shards.keys().eq(actual.iter()) {
            return Some(format!("shards {actual:?}"));
        }
        recovered.shards.iter().find_map(|actual| {
            let id = actual.state.shard;
            let expected = self.shards.get(&actual.state.shard)?;
            let compacted = actual.state.compacted_index;
            if actual.state.hard != expected.hard {
                return Some(format!("{id}: {:?} instead of {:?}", actual.state.hard, expected.hard));
            }
            let max = flushed.get(&id).copied().unwrap_or(0).max(expected.compacted.0);
            if compacted < expected.compacted.0
                || compacted > max
                || Some(actual.state.compacted_term) != expected.term_of(compacted)
            {
                return Some(format!(
                    "{id}: compacted index {compacted} with term {}, expected {:?} to {max}",
                    actual.state.compacted_term, expected.compacted
                ));
            }
            let expected =
                expected.entries.iter().zip(expected.compacted.0 + 1..).filter(|(_, index)| *index > compacted);
            let expected: Vec<_> = expected.map(|((term, bytes), index)| entry(id.0, index, *term, *bytes)).collect();
            (expected != actual.entries).then(|| {
                let short =
                    |all: &[ringkv_wire::entry::Entry]| all.iter().map(|e| (e.index, e.term)).collect::<Vec<_>>();
                format!("{id}: {:?} instead of {:?}", short(&actual.entries), short(&expected))
            })
        })
    }
}

/// The appended records that recovery may find, and the number that it must find.
#[derive(Clone, Default)]
pub(super) struct History {
    /// The state after the last recovery, which is durable.
    base: WalModel,
    /// The state after all appended records, acknowledged or not.
    pub(super) latest: WalModel,
    /// The records that lead from `base` to `latest`.
    records: Vec<Record>,
    pub(super) acknowledged: usize,
    /// Number of entries rewritten, summed over all restarts.
    pub(super) rewritten: u64,
    /// The highest index ever flushed for each shard, including before the shard was removed and added again.
    pub(super) flushed: BTreeMap<ShardId, u64>,
}

impl History {
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn push(&mut self, records: &[Record]) {
        records.iter().for_each(|record| self.latest.apply(record));
        self.records.extend_from_slice(records);
    }

    /// Finds the prefix that matches `recovered` and makes it the new base.
    pub(super) fn check(&mut self, recovered: &Recovered) -> Result<(), String> {
        let mut model = self.base.clone();
        self.records[..self.acknowledged].iter().for_each(|record| model.apply(record));
        let mut mismatches = vec![model.mismatch(recovered, &self.flushed)];
        for record in &self.records[self.acknowledged..] {
            if mismatches.last().is_some_and(Option::is_none) {
                break;
            }
            model.apply(record);
            mismatches.push(model.mismatch(recovered, &self.flushed));
        }
        let mismatches: Option<Vec<String>> = mismatches.into_iter().collect();
        if let Some(mismatches) = mismatches {
            let have = self.acknowledged;
            let tail = &self.records[self.acknowledged..];
            return Err(format!(
                "no prefix of {have} or more records matches: {mismatches:#?}, unacknowledged: {tail:#?}"
            ));
        }
        // Recovery has made the recovered state durable.
        self.latest = model.clone();
        self.base = model;
        self.acknowledged = 0;
        self.records.clear();
        Ok(())
    }
}
