//! The checker's copy of one replica. It keeps every version, because the disk lags behind the log and a crash takes
//! entries back.

use super::Dir;
use super::history::KeyHistory;
use super::write_set::WriteSet;
use ringkv_wire::eventual::log::ReplicaState;
use ringkv_wire::eventual::object::{Object, ObjectKey};
use std::collections::BTreeMap;

/// The index that stands for the end of a log.
pub const LATEST: u64 = u64::MAX;

/// One version of a key in a replica.
#[derive(Clone, Default)]
pub struct Version {
    /// The entry that has logged it.
    pub index: u64,
    pub object: Option<Object>,
    /// The writes that the clocks of this version and of the earlier ones cover.
    pub covered: WriteSet,
    /// The writes whose items the object holds.
    pub held: WriteSet,
}

/// What has become of a replica, or of a store's hints.
#[derive(Clone, Copy, Default)]
pub struct Fate {
    /// Whether a declared fault may have destroyed the writes.
    pub is_damaged: bool,
    /// The event in which the data was deleted, wiped or reset.
    pub ended_at: Option<u64>,
}

/// Everything that a replica has logged.
pub struct ReplicaLog {
    pub dir: Dir,
    /// The state after each entry, by ascending index. The first element is the state at the replica's creation.
    states: Vec<(u64, ReplicaState)>,
    versions: BTreeMap<ObjectKey, Vec<Version>>,
    /// The last index that the disk holds.
    pub durable: u64,
    /// The event in which the replica has last stopped.
    pub stopped_at: Option<u64>,
    pub fate: Fate,
    /// Whether the replica has been deleted without a violation. It then answers for no write.
    pub is_discharged: bool,
    /// Whether the replica has coordinated a write after the newest map had unlisted it.
    pub has_written_unlisted: bool,
    /// Whether a fault had hit the store's WAL or manifest when the replica was last opened.
    pub was_opened_corrupt: bool,
}

impl ReplicaLog {
    pub fn new(dir: Dir, state: ReplicaState, fate: Fate) -> ReplicaLog {
        let states = vec![(0, state)];
        let versions = BTreeMap::new();
        ReplicaLog {
            dir,
            states,
            versions,
            durable: 0,
            stopped_at: None,
            fate,
            is_discharged: false,
            has_written_unlisted: false,
            was_opened_corrupt: false,
        }
    }

    pub fn last_index(&self) -> u64 {
        self.states.last().map_or(0, |(index, _)| *index)
    }

    /// Returns the state after the entry at `index`.
    pub fn state(&self, index: u64) -> &ReplicaState {
        &self.states[self.states.partition_point(|(at, _)| *at <= index) - 1].1
    }

    /// Returns the version of `key` after the entry at `index`.
    pub fn version(&self, key: &ObjectKey, index: u64) -> Option<&Version> {
        self.versions.get(key)?.iter().rfind(|version| version.index <= index)
    }

    /// Returns the newest object of `key`.
    pub fn object(&self, key: &ObjectKey) -> Option<&Object> {
        self.version(key, LATEST)?.object.as_ref()
    }

    /// Returns the newest objects, sorted by key.
    pub fn objects(&self) -> impl Iterator<Item = (&ObjectKey, &Object)> {
        self.versions.iter().filter_map(|(key, versions)| Some((key, versions.last()?.object.as_ref()?)))
    }

    /// Returns the writes of `key` that the replica reflects after the entry at `index`.
    pub fn reflected(&self, key: &ObjectKey, history: &KeyHistory, index: u64) -> WriteSet {
        let mut reflected = history.covered(&self.state(index).seen);
        self.version(key, index).into_iter().for_each(|version| reflected.add(&version.covered));
        reflected
    }

    pub fn durably_reflected(&self, key: &ObjectKey, history: &KeyHistory) -> WriteSet {
        self.reflected(key, history, self.durable)
    }

    pub fn push_state(&mut self, index: u64, state: ReplicaState) {
        self.states.push((index, state));
    }

    pub fn push_version(&mut self, key: ObjectKey, version: Version) {
        self.versions.entry(key).or_default().push(version);
    }

    /// Forgets the states with which the replica was opened at `index`, after it had lost its data. They were in memory
    /// only, so a checkpoint that has become readable again restores the logged state.
    pub fn forget_opened_states(&mut self, index: u64) {
        self.states.dedup_by(|(later, _), (earlier, _)| *later == index && *earlier == index);
    }

    /// Forgets the entries after `index`.
    pub fn truncate_after(&mut self, index: u64) {
        self.states.retain(|(at, _)| *at <= index);
        self.versions.values_mut().for_each(|versions| versions.retain(|version| version.index <= index));
        self.durable = self.durable.min(index);
    }
}
