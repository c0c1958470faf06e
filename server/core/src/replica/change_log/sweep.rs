//! The garbage collection of change logs: which rows are obsolete, and when the leader looks for them.
//!
//! A *sweep* reads the rows of one keyspace's change log in pages. It deletes the timers that can report no expiry, and
//! the records of a recording that has ended. It gives the other records the present retention.
//!
//! A new term and a new setting start a sweep of records and timers. A write often finds the timer that it replaces in
//! memory, and the leader deletes those without a search, at the pace of the writes. The other writes start a sweep of
//! the timers once they may have replaced a share of them, so the work per write is constant.

use super::{ChangeLog, timers};
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::msg::watch::{Sweep, SweptRow};
use ringkv_wire::ring::topology::WatchSetting;
use std::collections::{BTreeMap, BTreeSet};

/// Each replaced timer pays for the reading of this many live ones.
const READS_PER_REPLACED: usize = 4;
/// The live timers that a shard may read per tick without any write, in bytes. This spreads the sweep of a new leader.
const TICK_BYTES: usize = 64 << 10;
/// The leader deletes the known obsolete timers at each tick, and as soon as it has this many.
const OBSOLETE_BATCH: usize = 512;
/// Further obsolete timers are left to a sweep.
const OBSOLETE_MAX: usize = 8192;
/// The size of a timer without the user's key.
const TIMER_BYTES: usize = 25;

/// Returns the size of a timer of `key`.
pub fn timer_bytes(key: &[u8]) -> usize {
    TIMER_BYTES + key.len()
}

/// Returns whether a row of a change log is a record or its value, rather than a timer.
pub fn is_record(row_key: &[u8]) -> bool {
    row_key < &[timers::CURRENT][..]
}

/// Returns the key from which on the records need no sweep. `log` is `None` if the recording is off.
pub fn records_end(log: Option<ChangeLog>) -> Vec<u8> {
    let Some(log) = log else { return vec![timers::CURRENT] };
    log.record_key(log.retention_change.map_or(0, |change| change.end)).into()
}

/// Returns the expiry that a record should have, if the entry at `index` has stored it with `expiry_ms`.
pub fn record_expiry_ms(log: Option<ChangeLog>, row_key: &[u8], index: u64, expiry_ms: u64) -> u64 {
    let Some(log) = log.filter(|log| row_key >= &log.record_key(0)[..]) else { return 0 };
    let Some(change) = log.retention_change.filter(|change| index < change.index) else { return expiry_ms };
    let recorded_ms = expiry_ms.saturating_sub(change.earlier_ms).min(change.time_ms);
    recorded_ms.saturating_add(log.setting.retention_ms)
}

/// The schedule of a shard's sweeps during one term of its leader.
#[derive(Debug, Default)]
pub struct Schedule {
    keyspaces: BTreeMap<KeyspaceId, Progress>,
    /// The keyspace that was read last. Keyspaces alternate.
    last_keyspace: KeyspaceId,
    /// The live timers that the sweeps may still read, in bytes.
    credit_bytes: usize,
    /// The keys of timers that are known to be obsolete at the applied index.
    obsolete: BTreeSet<(KeyspaceId, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct Progress {
    setting: Option<WatchSetting>,
    /// The applied index from which on the schedule has known `setting`.
    since_index: u64,
    /// The start of the next page, while a sweep runs.
    next_key: Option<Vec<u8>>,
    /// The timers that the last sweep has kept, less those whose keys no longer have a TTL.
    kept_bytes: usize,
    /// The unknown timers that writes may have replaced since the last sweep began.
    replaced_bytes: usize,
}

impl Schedule {
    /// Starts the sweeps that are due. `settings` lists the shard's keyspaces as of the applied `index`. The caller
    /// must also tick after each entry with new settings.
    pub fn tick(&mut self, settings: impl Iterator<Item = (KeyspaceId, Option<WatchSetting>)>, index: u64) {
        let mut earlier = std::mem::take(&mut self.keyspaces);
        let was_sweeping = earlier.values().any(|progress| progress.next_key.is_some());
        self.credit_bytes = TICK_BYTES.max(if was_sweeping { self.credit_bytes } else { 0 });
        for (keyspace, setting) in settings {
            let new = Progress { setting, since_index: index, next_key: Some(Vec::new()), ..Progress::default() };
            let mut progress = earlier.remove(&keyspace).filter(|known| known.setting == setting).unwrap_or(new);
            if progress.next_key.is_none() && progress.replaced_bytes * READS_PER_REPLACED > progress.kept_bytes {
                self.credit_bytes += progress.kept_bytes;
                progress.next_key = Some(timers::timers_from(0));
                progress.kept_bytes = 0;
                progress.replaced_bytes = 0;
            }
            self.keyspaces.insert(keyspace, progress);
        }
    }

    /// Notes a write to `key`, which may have had a timer. `expiry_ms` is that of the timer, if it is known.
    pub fn on_timer_replaced(&mut self, keyspace: KeyspaceId, key: &[u8], expiry_ms: Option<u64>) {
        let Some(progress) = self.keyspaces.get_mut(&keyspace) else { return };
        if let Some(expiry_ms) = expiry_ms.filter(|_| self.obsolete.len() < OBSOLETE_MAX) {
            self.obsolete.insert((keyspace, timers::timer_key(key, expiry_ms)));
        } else {
            progress.replaced_bytes += timer_bytes(key);
            self.credit_bytes += timer_bytes(key) * READS_PER_REPLACED;
        }
    }

    /// Notes a new timer. It revives an obsolete one of the same key and expiry.
    pub fn on_timer_set(&mut self, keyspace: KeyspaceId, timer_key: Vec<u8>) {
        self.obsolete.remove(&(keyspace, timer_key));
    }

    /// Returns whether the known obsolete timers should not wait for the next tick.
    pub fn has_obsolete_batch(&self) -> bool {
        self.obsolete.len() >= OBSOLETE_BATCH
    }

    /// Returns the entry that deletes the known obsolete timers of one keyspace. `read_index` is the applied index.
    pub fn next_obsolete(&self, read_index: u64) -> Option<Sweep> {
        let &(keyspace, _) = self.obsolete.first()?;
        let timers = self.obsolete.iter().take_while(|(owner, _)| *owner == keyspace);
        let rows = timers.map(|(_, key)| SweptRow::deletion(key)).collect();
        Some(Sweep { keyspace, read_index, ends_retention_change: false, rows })
    }

    /// Notes that the leader has proposed the entry from [`Schedule::next_obsolete`].
    pub fn on_obsolete_proposed(&mut self, keyspace: KeyspaceId) {
        self.obsolete.retain(|(owner, _)| *owner != keyspace);
    }

    /// Notes that `key` no longer has a TTL.
    pub fn on_ttl_ended(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        if let Some(progress) = self.keyspaces.get_mut(&keyspace) {
            progress.kept_bytes = progress.kept_bytes.saturating_sub(timer_bytes(key));
        }
    }

    /// Returns the keyspace and the first key of the page to read now. A page is repeated until it is done.
    pub fn next_page(&mut self) -> Option<(KeyspaceId, Vec<u8>)> {
        let running = self.keyspaces.iter().filter_map(|(&keyspace, it)| Some((keyspace, it.next_key.as_ref()?)));
        let allowed = running.filter(|(_, start)| self.credit_bytes > 0 || is_record(start));
        let (keyspace, start) = allowed.min_by_key(|(keyspace, _)| *keyspace <= self.last_keyspace)?;
        self.last_keyspace = keyspace;
        Some((keyspace, start.clone()))
    }

    /// Ends the last page, which was read at `read_index`, and had `kept_bytes` of live timers.
    pub fn on_page_done(&mut self, read_index: u64, kept_bytes: usize, next_key: Option<Vec<u8>>) {
        self.credit_bytes = self.credit_bytes.saturating_sub(kept_bytes);
        if let Some(progress) = self.keyspaces.get_mut(&self.last_keyspace)
            && progress.since_index <= read_index
        {
            progress.kept_bytes += kept_bytes;
            progress.next_key = next_key;
        }
    }
}
