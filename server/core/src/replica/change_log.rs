//! The change logs of a shard, from which watches are served (`storage/FORMAT.md` §5.1; `docs/design/requests.md`).
//!
//! Each watched keyspace has one log of *change records*, numbered from 0 without gaps. A record lists writes of one
//! Raft entry. It is stored in the shard's tree, in a keyspace of its own, and expires after the retention. The logs
//! depend only on the applied entries, so they are identical on every replica.
//!
//! [`Recorder`] turns writes into records, and [`Collector`] turns records into the reply to a poll.
//! [`timers`] finds the keys whose expiry a log must report.

mod collector;
mod recorder;
pub mod timers;

#[cfg(test)]
mod tests;

pub use collector::{Collector, changed_keys};
pub use recorder::{Recorder, StoredRecord};

use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::watch::{Changes, PollReply, WatchedKeyspaces};
use ringkv_wire::ring::topology::{ClusterMap, WatchSetting};

/// A flag in a record's first byte: the next record has more writes of this record's last command.
const CONTINUES: u8 = 1;
/// A flag in a record's first byte: the value of the last change is stored under a key of its own.
const VALUE_APART: u8 = 2;
/// A flag in a record's first byte: the log time of its entry follows, from which the TTLs count.
const HAS_TIME: u8 = 4;

/// The fewest record numbers that a gap skips. No replica is that far behind.
const GAP_RECORDS: u64 = 1 << 32;

/// The key of a record, or of a value that is stored apart, in [`KeyspaceId::change_log`].
pub type RecordKey = [u8; 17];

/// The change log of one keyspace in one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeLog {
    /// The watched keyspace.
    pub keyspace: KeyspaceId,
    /// The log's identity and retention.
    pub setting: WatchSetting,
    /// The number of the next record.
    pub end: u64,
}

impl ChangeLog {
    /// Returns a reply without changes, which points at the end of the log.
    pub fn reply_at_end(&self) -> PollReply {
        PollReply::Changes(Changes { setting: self.setting, next: self.end, is_partial: false, encoded: Bytes::new() })
    }

    /// Returns the key of the record `number`.
    pub fn record_key(&self, number: u64) -> RecordKey {
        let mut key = [0; 17];
        key[..8].copy_from_slice(&self.setting.since_epoch.to_be_bytes());
        key[8..16].copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Returns the key of the value that the record `number` stores apart.
    fn value_key(&self, number: u64) -> RecordKey {
        let mut key = self.record_key(number);
        key[16] = 1;
        key
    }
}

/// All change logs of one shard, without their records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeLogs {
    /// The epoch of the map whose settings the logs have.
    epoch: u64,
    /// Sorted by keyspace.
    logs: Vec<ChangeLog>,
    has_timers: bool,
}

impl ChangeLogs {
    /// Returns whether no keyspace is watched.
    pub fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    /// Returns the epoch of the map whose settings the logs have.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether the shard keeps [`timers`] for its watched keyspaces.
    pub fn has_timers(&self) -> bool {
        self.has_timers
    }

    /// Returns the log of `keyspace`, if it is watched.
    pub fn get(&self, keyspace: KeyspaceId) -> Option<ChangeLog> {
        self.position(keyspace).map(|at| self.logs[at])
    }

    fn position(&self, keyspace: KeyspaceId) -> Option<usize> {
        self.logs.binary_search_by_key(&keyspace, |log| log.keyspace).ok()
    }

    /// Returns the watched keyspaces with their settings.
    pub fn settings(&self) -> impl Iterator<Item = (KeyspaceId, WatchSetting)> {
        self.logs.iter().map(|log| (log.keyspace, log.setting))
    }

    /// Returns the entry that the leader of a shard of `pool` must propose, if `map` has newer settings or the
    /// logs lack timers.
    pub fn pending_settings(&self, map: &ClusterMap, pool: u8) -> Option<WatchedKeyspaces> {
        let in_pool = map.keyspaces.iter().filter(|info| info.pool == pool);
        let wanted = in_pool.filter_map(|info| Some((info.id, info.watch?)));
        let differs = map.epoch > self.epoch && !wanted.clone().eq(self.settings());
        let is_due = differs || !(self.has_timers || self.is_empty());
        is_due.then(|| WatchedKeyspaces { epoch: map.epoch, keyspaces: wanted.collect(), has_timers: true })
    }

    /// Applies an entry with new settings. An entry of a leader with an older map changes no log.
    pub fn apply(&mut self, watched: &WatchedKeyspaces) {
        self.has_timers |= watched.has_timers;
        if watched.epoch <= self.epoch {
            return;
        }
        let log = |&(keyspace, setting): &(KeyspaceId, WatchSetting)| {
            let same = self.get(keyspace).filter(|log| log.setting.since_epoch == setting.since_epoch);
            ChangeLog { keyspace, setting, end: same.map_or(0, |log| log.end) }
        };
        self.logs = watched.keyspaces.iter().map(log).collect();
        self.epoch = watched.epoch;
    }

    /// Leaves a gap in each log, at least up to the record `end`, because writes were lost without a record.
    ///
    /// Every older cursor then meets a missing record, which ends its watch. Without the gap, new records would reuse
    /// the numbers of lost ones, and a watch that has read those would skip them.
    pub fn skip_to(&mut self, end: u64) {
        self.logs.iter_mut().for_each(|log| log.end = end.max(log.end.saturating_add(GAP_RECORDS)));
    }

    /// Appends the logs to `out`, or nothing if the shard has never had one.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        if self.epoch == 0 {
            return;
        }
        WatchedKeyspaces { epoch: self.epoch, keyspaces: self.settings().collect(), has_timers: self.has_timers }
            .encode(out);
        self.logs.iter().for_each(|log| out.put_u64(log.end));
    }

    /// Decodes the logs, which are the last part of the input.
    pub(crate) fn decode(r: &mut Reader) -> Result<ChangeLogs, WireError> {
        if r.remaining() == 0 {
            return Ok(ChangeLogs::default());
        }
        let WatchedKeyspaces { epoch, keyspaces, has_timers } = WatchedKeyspaces::decode(r)?;
        let logs = keyspaces.into_iter().map(|(keyspace, setting)| Ok(ChangeLog { keyspace, setting, end: r.u64()? }));
        Ok(ChangeLogs { epoch, logs: logs.collect::<Result<_, WireError>>()?, has_timers })
    }
}
