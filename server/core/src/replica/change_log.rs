//! The change logs of a shard, from which watches are served (`storage/FORMAT.md` §5.1; `docs/design/requests.md`).
//!
//! Each watched keyspace has one log of *change records*, numbered from 0 without gaps. A record lists writes of one
//! Raft entry. It is stored in the shard's tree, in a keyspace of its own, and expires after the retention. The logs
//! depend only on the applied entries, so they are identical on every replica.
//!
//! [`Recorder`] turns writes into records, and [`Collector`] turns records into the reply to a poll.
//! [`timers`] finds the keys whose expiry a log must report, and [`sweep`] the rows that are no longer needed.

mod collector;
mod recorder;
pub mod sweep;
pub mod timers;

#[cfg(test)]
mod tests;

pub use collector::{Collector, changed_keys};
pub use recorder::{Recorder, StoredRecord};

use bytes::Bytes;
use ringkv_wire::codec::{Put, Reader, WireError};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::watch::{Changes, PollReply, WatchedKeyspaces};
use ringkv_wire::protocol::Feature;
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
    /// The last change of the retention, until a [`sweep`] has applied it to the older records.
    pub retention_change: Option<RetentionChange>,
}

/// A change of a log's retention. A record has only its expiry, so the earlier retention tells its age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionChange {
    /// The index of the entry that has made the change.
    pub index: u64,
    /// The log time of that entry, ms.
    time_ms: u64,
    /// The end of the log at that entry.
    end: u64,
    /// The shortest retention that an older record may have, ms.
    earlier_ms: u64,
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

    fn begin_retention_change(&mut self, index: u64, time_ms: u64) {
        // An unfinished change leaves records of two retentions. By the shorter one, none seems older than it is.
        let unfinished_ms = self.retention_change.map_or(u64::MAX, |change| change.earlier_ms);
        let earlier_ms = self.setting.retention_ms.min(unfinished_ms);
        self.retention_change = Some(RetentionChange { index, time_ms, end: self.end, earlier_ms });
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
    has_sweeps: bool,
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

    /// Returns whether the leader may propose the entries of a [`sweep`].
    pub fn has_sweeps(&self) -> bool {
        self.has_sweeps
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
    /// logs lack timers or sweeps.
    pub fn pending_settings(&self, map: &ClusterMap, pool: u8) -> Option<WatchedKeyspaces> {
        let in_pool = map.keyspaces.iter().filter(|info| info.pool == pool);
        let wanted = in_pool.filter_map(|info| Some((info.id, info.watch?)));
        let differs = map.epoch > self.epoch && !wanted.clone().eq(self.settings());
        let has_sweeps = map.has_feature(Feature::Sweeps);
        let lacks_sweeps = has_sweeps && !self.has_sweeps && self.epoch > 0;
        let is_due = differs || lacks_sweeps || !(self.has_timers || self.is_empty());
        is_due.then(|| WatchedKeyspaces { epoch: map.epoch, keyspaces: wanted.collect(), has_timers: true, has_sweeps })
    }

    /// Applies the entry at `index` and the log time `time_ms`. A leader with an older map changes no setting.
    pub fn apply(&mut self, watched: &WatchedKeyspaces, index: u64, time_ms: u64) {
        self.has_timers |= watched.has_timers;
        if watched.has_sweeps && !self.has_sweeps {
            self.has_sweeps = true;
            // An earlier release may have shortened a retention, and has kept no trace of that.
            self.logs.iter_mut().for_each(|log| log.begin_retention_change(index, time_ms));
        }
        if watched.epoch <= self.epoch {
            return;
        }
        let log = |&(keyspace, setting): &(KeyspaceId, WatchSetting)| {
            let same = self.get(keyspace).filter(|log| log.setting.since_epoch == setting.since_epoch);
            let mut log = same.unwrap_or(ChangeLog { keyspace, setting, end: 0, retention_change: None });
            if self.has_sweeps && log.setting != setting {
                log.begin_retention_change(index, time_ms);
            }
            ChangeLog { setting, ..log }
        };
        self.logs = watched.keyspaces.iter().map(log).collect();
        self.epoch = watched.epoch;
    }

    /// Notes that all records of `keyspace` have the present retention.
    pub fn end_retention_change(&mut self, keyspace: KeyspaceId) {
        if let Some(at) = self.position(keyspace) {
            self.logs[at].retention_change = None;
        }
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
        let ChangeLogs { epoch, has_timers, has_sweeps, .. } = *self;
        WatchedKeyspaces { epoch, keyspaces: self.settings().collect(), has_timers, has_sweeps }.encode(out);
        for log in &self.logs {
            out.put_u64(log.end);
            if let Some(RetentionChange { index, time_ms, end, earlier_ms }) = log.retention_change {
                [index, time_ms, end, earlier_ms].into_iter().for_each(|field| out.put_u64(field));
            } else if has_sweeps {
                out.put_u64(0);
            }
        }
    }

    /// Decodes the logs, which are the last part of the input.
    pub(crate) fn decode(r: &mut Reader) -> Result<ChangeLogs, WireError> {
        if r.remaining() == 0 {
            return Ok(ChangeLogs::default());
        }
        let WatchedKeyspaces { epoch, keyspaces, has_timers, has_sweeps } = WatchedKeyspaces::decode(r)?;
        let mut logs = Vec::new();
        for (keyspace, setting) in keyspaces {
            let end = r.u64()?;
            let index = if has_sweeps { r.u64()? } else { 0 };
            let retention_change = match index {
                0 => None,
                _ => Some(RetentionChange { index, time_ms: r.u64()?, end: r.u64()?, earlier_ms: r.u64()? }),
            };
            logs.push(ChangeLog { keyspace, setting, end, retention_change });
        }
        Ok(ChangeLogs { epoch, logs, has_timers, has_sweeps })
    }
}
