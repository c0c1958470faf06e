//! What the log must hold: the outcome of some prefix of all records, at least of the acknowledged ones.

use crate::wal::testing::entry;
use crate::wal::{HardState, Record, Recovered, ShardState};
use ringkv_wire::ids::{Incarnation, ShardId, StoreId};
use std::collections::BTreeMap;

/// One shard after some records.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ShardModel {
    pub(super) hard: HardState,
    /// (term, body bytes) of the entries behind `floor`.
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

/// Everything after some records.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WalModel {
    pub(super) shards: BTreeMap<ShardId, ShardModel>,
    peers: BTreeMap<StoreId, Incarnation>,
    admitted: bool,
}

impl WalModel {
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Entry(e) => {
                let shard = self.shards.get_mut(&e.shard).expect("the driver made it");
                shard.entries.truncate((e.index - shard.compacted.0 - 1) as usize);
                shard.entries.push((e.term, e.body.len()));
            }
            Record::HardState { shard, hard, .. } => {
                self.shards.get_mut(shard).expect("the driver made it").hard = *hard
            }
            Record::ShardState(state) => self.apply_state(state),
            Record::ShardRemoved(shard) => drop(self.shards.remove(shard)),
            Record::Peer { store, incarnation } => {
                self.peers.insert(*store, *incarnation);
            }
            Record::Admitted => self.admitted = true,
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

    /// Why `recovered` is not this world; entries that were flushed may be gone.
    fn mismatch(&self, recovered: &Recovered, flushed: &BTreeMap<ShardId, u64>) -> Option<String> {
        let actual: Vec<ShardId> = recovered.shards.iter().map(|shard| shard.state.shard).collect();
        if !self.shards.keys().eq(actual.iter()) {
            return Some(format!("shards {actual:?}"));
        }
        if !self.peers.iter().map(|(s, i)| (*s, *i)).eq(recovered.peers.iter().copied())
            || self.admitted != recovered.admitted
        {
            return Some("peers".to_owned());
        }
        recovered.shards.iter().find_map(|actual| {
            let (id, expected) = (actual.state.shard, self.shards.get(&actual.state.shard)?);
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
                    "{id}: floor {compacted} term {}, {:?} to {max}",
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

/// All records ever committed that may be in the log, and how many of them must be.
#[derive(Clone, Default)]
pub(super) struct History {
    /// What is surely durable.
    base: WalModel,
    /// Everything committed, acknowledged or not.
    pub(super) latest: WalModel,
    /// From `base` to `now`.
    records: Vec<Record>,
    pub(super) acknowledged: usize,
    /// Entries that went along into later segments, in all lives.
    pub(super) rewritten: u64,
    /// Highest index that was ever flushed, also before a shard went and came back.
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

    /// Finds the prefix that `recovered` is, and goes on from there.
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
            let (have, tail) = (self.acknowledged, &self.records[self.acknowledged..]);
            return Err(format!("no prefix from record {have} on: {mismatches:#?}, committed since: {tail:#?}"));
        }
        // What was found once is durable now: recovery wrote it again.
        (self.latest, self.base, self.acknowledged) = (model.clone(), model, 0);
        self.records.clear();
        Ok(())
    }
}
