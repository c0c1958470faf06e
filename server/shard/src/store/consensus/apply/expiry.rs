//! Reports the end of TTLs to the change logs (`docs/design/requests.md`).
//!
//! Every replica keeps the [timers] of its watched keyspaces in its tree. The leader
//! reads those that are due, and lists them in an `Expire` entry. That entry changes no key of a user.

use super::Blocked;
use super::change_logs::write_records;
use super::load::{Wanted, sort_and_merge};
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::{ApplyHandler, RaftHandler};
use crate::store::shard_state::{ReplicaKey, ShardState, Slot};
use bytes::Bytes;
use ringkv_core::change_log::sweep::Schedule;
use ringkv_core::change_log::{ChangeLogs, Recorder, timers};
use ringkv_storage::error::StorageError;
use ringkv_storage::tree::{Lookup, LookupKey, PageLimits, Tree, Write};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{KeyspaceId, Now};
use ringkv_wire::limits::OPERATIONS_MAX;
use ringkv_wire::msg::watch::{DueTimers, Timer};
use ringkv_wire::value::NEVER_MS;
use ringkv_wire::version;
use std::collections::BTreeMap;

/// The limits of the timers of one entry.
pub(super) const PAGE: PageLimits = PageLimits {
    rows: OPERATIONS_MAX,
    bytes: 64 << 10,
    records: 8192,
    keys_only: false,
    oversized_start: true,
    reverse: false,
};

/// A leader's progress through the timers of its shard.
#[derive(Default)]
pub(in crate::store::consensus) struct Expiries {
    /// The term in which the other fields are valid.
    term: u64,
    /// For each keyspace that may have timers, a log time below which all are applied, proposed or being read.
    from_ms: BTreeMap<KeyspaceId, u64>,
    /// For each keyspace, the first timer that has met a transaction's lock since the last tick.
    locked_ms: Vec<(KeyspaceId, u64)>,
    /// The log time of the last tick. Later timers wait for the next one, so that they share an entry.
    until_ms: u64,
    /// The keyspace that was read last. Keyspaces alternate.
    last_keyspace: KeyspaceId,
    /// The index that must be applied before the next read, or `u64::MAX` during a read.
    awaited_index: u64,
}

/// The result of a task that has read timers.
pub(crate) struct TimersRead {
    key: ReplicaKey,
    term: u64,
    from_ms: u64,
    due: DueTimers,
    /// A lower bound of the timers after `due`.
    next_ms: Result<u64, StorageError>,
}

impl Expiries {
    fn add(&mut self, keyspace: KeyspaceId, expiry_ms: u64) {
        if expiry_ms != NEVER_MS {
            self.from_ms.entry(keyspace).and_modify(|ms| *ms = expiry_ms.min(*ms)).or_insert(expiry_ms);
        }
    }

    /// Updates the timers for the `writes` of an entry.
    pub(super) fn set_timers<'w>(
        &mut self,
        tree: &Tree<StoreDisk>,
        logs: &ChangeLogs,
        sweeps: &mut Schedule,
        writes: impl Iterator<Item = Write<'w>>,
    ) {
        for Write { key: LookupKey { keyspace, key, .. }, version, expiry_ms, .. } in writes {
            let Some(log) = logs.get(keyspace).filter(|_| logs.has_timers()) else { continue };
            let rows = keyspace.change_log();
            let current = timers::current_key(key);
            // The filters spare most writes a tombstone. The visible rows do not depend on the cache.
            let mut may_exist = true;
            tree.reader().multi_get_cached([LookupKey::new(rows, &current)], |found| match found {
                Lookup::Found { value, .. } => sweeps.on_timer_replaced(keyspace, key, timers::current_expiry(value)),
                Lookup::NeedsIo => sweeps.on_timer_replaced(keyspace, key, None),
                Lookup::Absent => may_exist = false,
            });
            if expiry_ms != NEVER_MS {
                let timer = timers::timer_key(key, expiry_ms);
                tree.put(version, rows, &timer, Bytes::copy_from_slice(key));
                sweeps.on_timer_set(keyspace, timer);
                tree.put(version, rows, &current, timers::current_value(log, expiry_ms));
                self.add(keyspace, expiry_ms);
            } else if may_exist {
                tree.delete(version, rows, &current);
                sweeps.on_ttl_ended(keyspace, key);
            }
        }
    }
}

impl RaftHandler<'_> {
    /// Starts to propose the timers that are due at `now`, if this store leads the shard.
    pub(crate) fn read_due_timers(&mut self, now: Now, slot: Slot) {
        let ShardState { shard, replica, .. } = &mut self.shards[slot];
        if !replica.is_leader() || !replica.change_logs().has_timers() {
            return;
        }
        if replica.expiries.term != replica.term() {
            // A keyspace that is no longer watched may still have timers to delete.
            let in_pool = self.env.map.keyspaces.iter().filter(|info| info.pool == shard.pool()).map(|info| info.id);
            let watched = replica.change_logs().settings().map(|(keyspace, _)| keyspace);
            let from_ms = in_pool.chain(watched).map(|keyspace| (keyspace, 0)).collect();
            replica.expiries = Expiries { term: replica.term(), from_ms, ..Expiries::default() };
        }
        replica.expiries.until_ms = replica.log_time_now(now);
        for (keyspace, expiry_ms) in std::mem::take(&mut replica.expiries.locked_ms) {
            replica.expiries.add(keyspace, expiry_ms);
        }
        self.read_next_timers(slot);
    }

    fn read_next_timers(&mut self, slot: Slot) {
        let key = self.shards[slot].key();
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        let Expiries { term, until_ms, last_keyspace, awaited_index, .. } = replica.expiries;
        let is_full = self.wal.is_low_on_space() || replica.group.view.lacks_space || self.env.is_write_stalled();
        if !replica.maintains_tree_in(term) || is_full || replica.applied < awaited_index {
            return;
        }
        let tree = tree.clone();
        let has_peers = replica.has_peers();
        let expiries = &mut replica.expiries;
        let due = expiries.from_ms.iter().filter(|(_, from_ms)| **from_ms <= until_ms);
        let Some((&keyspace, &from_ms)) = due.min_by_key(|(keyspace, _)| **keyspace <= last_keyspace) else { return };
        expiries.from_ms.remove(&keyspace);
        expiries.last_keyspace = keyspace;
        expiries.awaited_index = u64::MAX;
        self.env.spawn(async move {
            let mut due = DueTimers { keyspace, timers: Vec::new() };
            let next_ms = read_timers(&tree, &mut due, (from_ms, until_ms), has_peers).await;
            TaskResult::TimersRead(Box::new(TimersRead { key, term, from_ms, due, next_ms }))
        });
    }

    pub(super) fn on_unreadable_change_log(&mut self, slot: Slot, error: &StorageError) {
        tracing::warn!(
            "store {} cannot read a change log of shard {}, so it may report no expiry and free no space: {error}; if \
             this lasts, check the disk and `kvctl status`",
            self.env.config.id,
            self.shards[slot].shard
        );
        self.check_corruption(slot);
    }

    /// Proposes the timers that a task has read. If that fails, the next tick reads them again.
    pub(crate) fn on_timers_read(&mut self, now: Now, TimersRead { key, term, from_ms, mut due, next_ms }: TimersRead) {
        let slot = self.shards.slot_of(key).filter(|&slot| self.shards[slot].replica.expiries.term == term);
        let Some(slot) = slot else { return };
        if let Err(error) = &next_ms {
            self.on_unreadable_change_log(slot, error);
        }
        let replica = &mut self.shards[slot].replica;
        let is_locked = |timer: &mut Timer| replica.transactions.blocks_read(due.keyspace, &timer.key);
        let locked_ms = due.timers.extract_if(.., is_locked).map(|timer| timer.expiry_ms).min();
        replica.expiries.locked_ms.extend(locked_ms.map(|expiry_ms| (due.keyspace, expiry_ms)));
        let propose =
            |_: &u64| due.timers.is_empty() || self.propose_internal(now, slot, EntryKind::Expire, due.encode().into());
        let next_ms = next_ms.ok().filter(propose);
        let replica = &mut self.shards[slot].replica;
        replica.expiries.add(due.keyspace, next_ms.unwrap_or(from_ms));
        replica.expiries.awaited_index = if due.timers.is_empty() { 0 } else { replica.raft.last_index() };
        if next_ms.is_some() {
            self.read_next_timers(slot);
        }
    }
}

/// Adds the first page of the timers between two log times to `due`. Returns a lower bound of the later timers.
async fn read_timers(
    tree: &Tree<StoreDisk>,
    due: &mut DueTimers,
    (from_ms, until_ms): (u64, u64),
    has_peers: bool,
) -> Result<u64, StorageError> {
    let rows = due.keyspace.change_log();
    let mut start = timers::timers_from(from_ms);
    let mut next_ms = from_ms;
    while due.timers.is_empty() && next_ms <= until_ms && !start.is_empty() {
        tree.reader().order_memtables().await;
        let mut first_later_ms = None;
        let read = tree.reader().page(rows, &start, None, PAGE).read(|key, record| match timers::expiry_of(key) {
            Some(expiry_ms) if expiry_ms <= until_ms => {
                due.timers.push(Timer { expiry_ms, key: Bytes::copy_from_slice(record.value.unwrap_or_default()) })
            }
            later_ms => first_later_ms = first_later_ms.or(later_ms),
        });
        start = read.await?.map(|end| end.next_key).unwrap_or_default();
        next_ms = first_later_ms.or(timers::expiry_of(&start)).unwrap_or(NEVER_MS);
    }
    // Like the preflight of commands, this keeps a sole replica from committing an entry that it could never apply.
    for timer in due.timers.iter().filter(|_| !has_peers) {
        tree.get(rows, &timers::current_key(&timer.key)).await?;
    }
    Ok(next_ms)
}

/// Lists the rows that a replica reads to apply `due`.
pub(super) fn current_timers(due: &DueTimers) -> Vec<Wanted> {
    let keyspace = due.keyspace.change_log();
    let bytes = timers::CURRENT_BYTES;
    let keys = due.timers.iter().map(|timer| Bytes::copy_from_slice(&timers::current_key(&timer.key)));
    let mut wanted = keys.map(|key| Wanted { keyspace, key, bytes }).collect();
    sort_and_merge(&mut wanted);
    wanted
}

impl ApplyHandler<'_> {
    /// Deletes the timers of an `Expire` entry, and records an expiry for each that is still current.
    pub(super) fn try_apply_timers(&mut self, slot: Slot, entry: &Entry) -> Result<(), Blocked> {
        let due = DueTimers::decode(entry.body.clone()).map_err(Blocked::Undecodable)?;
        let inputs = self.gather_keys(slot, current_timers(&due)).ok_or(Blocked::NeedsIo)?;
        self.advance_applied(slot, entry);
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        let rows = due.keyspace.change_log();
        let log = replica.change_logs().get(due.keyspace);
        let mut recorder = Recorder::new(&mut replica.sessions.change_logs, &entry.body, entry.log_time_ms);
        let mut version = 0;
        for (position, timer) in due.timers.iter().enumerate() {
            version = version::new(entry.index, position);
            // The leader's estimate of log time can fall between the read and the proposal. A transaction that has
            // locked the key may have renewed it in time.
            if timer.expiry_ms > entry.log_time_ms || replica.transactions.blocks_read(due.keyspace, &timer.key) {
                replica.expiries.add(due.keyspace, timer.expiry_ms);
                replica.expiries.until_ms = entry.log_time_ms;
                continue;
            }
            tree.delete(version, rows, &timers::timer_key(&timer.key, timer.expiry_ms));
            let current_key = timers::current_key(&timer.key);
            let current = inputs.get(rows, &current_key).and_then(|stored| stored.value.as_ref());
            let Some(current) = current.filter(|current| timers::is_current(timer, current)) else { continue };
            tree.delete(version, rows, &current_key);
            replica.sweeps.schedule.on_ttl_ended(due.keyspace, &timer.key);
            if timers::is_recorded(log, timer, current) {
                recorder.push_expiry(due.keyspace, &timer.key, version);
                self.counters.expiries_recorded += 1;
            }
        }
        write_records(tree, recorder, version);
        self.raft().read_next_timers(slot);
        Ok(())
    }
}
