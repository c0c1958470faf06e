//! Runs the [sweeps](ringkv_core::change_log::sweep) of change logs.
//!
//! The leader reads one page at a time, and lists the rows to change in a `Sweep` entry. All replicas thus change the
//! same rows at the same index, and their digests stay equal.

use super::Blocked;
use super::load::{Wanted, sort_and_merge};
use crate::host::StoreDisk;
use crate::store::env::mailbox::TaskResult;
use crate::store::handlers::{ApplyHandler, RaftHandler};
use crate::store::shard_state::{ReplicaKey, ShardState, Slot};
use crate::store::slice;
use bytes::Bytes;
use ringkv_core::change_log::sweep::{Schedule, is_record, record_expiry_ms, records_end, timer_bytes};
use ringkv_core::change_log::{ChangeLog, timers};
use ringkv_storage::error::StorageError;
use ringkv_storage::throttle::yield_budget::YieldBudget;
use ringkv_storage::tree::{PageLimits, Tree};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::{Now, ShardId};
use ringkv_wire::msg::watch::{Sweep, SweptRow, Timer};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::version::{self, index_of};

/// The limits of a page.
const PAGE: PageLimits = PageLimits { bytes: 256 << 10, ..super::expiry::PAGE };

/// A leader's sweeps.
#[derive(Default)]
pub(in crate::store::consensus) struct Sweeps {
    /// The term in which the other fields are valid.
    term: u64,
    pub(super) schedule: Schedule,
    /// The index that must be applied before the next read, or `u64::MAX` during a read.
    awaited_index: u64,
}

/// What a task has found in one page.
pub(crate) struct SweptPage {
    key: ReplicaKey,
    term: u64,
    /// The change log as of `sweep.read_index`, unless the recording was off.
    log: Option<ChangeLog>,
    sweep: Sweep,
    /// The size of the live timers.
    kept_bytes: usize,
}

/// The start of the next page, or `None` at the end of a sweep.
pub(crate) type NextPage = Result<Option<Vec<u8>>, StorageError>;

impl RaftHandler<'_> {
    /// Starts or resumes the sweeps that are due, if this store leads the shard.
    pub(crate) fn sweep_tick(&mut self, now: Now, slot: Slot) {
        let ShardState { shard, replica, .. } = &mut self.shards[slot];
        if replica.sweeps.term != replica.term() {
            replica.sweeps = Sweeps { term: replica.term(), ..Sweeps::default() };
        }
        let logs = &replica.sessions.change_logs;
        if replica.is_leader() && logs.has_sweeps() {
            let in_pool = self.env.map.keyspaces_in(shard.pool());
            let settings = in_pool.map(|info| (info.id, logs.get(info.id).map(|log| log.setting)));
            replica.sweeps.schedule.tick(settings, replica.applied);
            self.sweep_next_page(now, slot);
        }
    }

    /// Proposes to delete the timers that writes are known to have replaced.
    pub(crate) fn delete_obsolete_timers(&mut self, now: Now, shard: ShardId) {
        let Some(slot) = self.shards.slot(shard) else { return };
        while let Some(sweep) =
            self.shards[slot].replica.sweeps.schedule.next_obsolete(self.shards[slot].replica.applied)
            && self.propose_sweep(now, slot, &sweep)
        {
            self.shards[slot].replica.sweeps.schedule.on_obsolete_proposed(sweep.keyspace);
        }
    }

    fn propose_sweep(&mut self, now: Now, slot: Slot, sweep: &Sweep) -> bool {
        let replica = &self.shards[slot].replica;
        let body = sweep.encode();
        // Deletions go on, because they are the remedy for a disk that a change log has filled.
        let lacks_space = sweep.adds_data() && (self.wal.is_low_on_space() || replica.group.view.lacks_space);
        let has_room = self.wal.has_room(&self.env.config.limits, body.len(), false) && !self.env.is_write_stalled();
        let may_propose = replica.maintains_tree_in(replica.sweeps.term) && has_room && !lacks_space;
        may_propose && self.propose_internal(now, slot, EntryKind::Sweep, body.into())
    }

    fn sweep_next_page(&mut self, now: Now, slot: Slot) {
        let key = self.shards[slot].key();
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        let term = replica.sweeps.term;
        if !replica.maintains_tree_in(term) || replica.applied < replica.sweeps.awaited_index {
            return;
        }
        let Some((keyspace, start)) = replica.sweeps.schedule.next_page() else { return };
        replica.sweeps.awaited_index = u64::MAX;
        let sweep = Sweep { keyspace, read_index: replica.applied, ..Sweep::default() };
        let mut page = SweptPage { key, term, log: replica.change_logs().get(keyspace), sweep, kept_bytes: 0 };
        let now_ms = replica.log_time_now(now);
        let tree = tree.clone();
        let map = self.env.map.clone();
        self.env.spawn(async move {
            tree.reader().order_memtables().await;
            let next = match is_record(&start) {
                true => page.read_records(&tree, &start, now_ms).await,
                false => page.read_timers(&tree, &start, &map).await,
            };
            TaskResult::Swept(Box::new(page), next)
        });
    }

    /// Proposes the changes to a page. If that fails, a later tick reads the page again.
    pub(crate) fn on_page_swept(&mut self, now: Now, page: SweptPage, next: NextPage) {
        let SweptPage { key, term, sweep, kept_bytes, .. } = page;
        let slot = self.shards.slot_of(key).filter(|&slot| self.shards[slot].replica.sweeps.term == term);
        let Some(slot) = slot else { return };
        self.shards[slot].replica.sweeps.awaited_index = 0;
        let next_key = match next {
            Ok(next_key) => next_key,
            Err(error) => return self.on_unreadable_change_log(slot, &error),
        };
        let needs_entry = !sweep.rows.is_empty() || sweep.ends_retention_change;
        if needs_entry && !self.propose_sweep(now, slot, &sweep) {
            return;
        }
        let replica = &mut self.shards[slot].replica;
        replica.sweeps.awaited_index = if needs_entry { replica.raft.last_index() } else { 0 };
        replica.sweeps.schedule.on_page_done(sweep.read_index, kept_bytes, next_key);
        self.sweep_next_page(now, slot);
    }
}

impl SweptPage {
    async fn read_records(&mut self, tree: &Tree<StoreDisk>, start: &[u8], now_ms: u64) -> NextPage {
        let SweptPage { log, sweep, .. } = self;
        let page = tree.reader().page(sweep.keyspace.change_log(), start, Some(&records_end(*log)), PAGE);
        let read = page.read(|key, record| {
            let index = index_of(record.version);
            let expiry_ms = record_expiry_ms(*log, key, index, record.expiry_ms);
            // A later record may belong to a recording that has just begun.
            if index > sweep.read_index || expiry_ms == record.expiry_ms {
                return;
            }
            let mut row = SweptRow::deletion(key);
            if expiry_ms > now_ms {
                row.expiry_ms = expiry_ms;
                row.value_bytes = record.value.unwrap_or_default().len() as u32;
            }
            sweep.rows.push(row);
        });
        let end = read.await?;
        sweep.ends_retention_change = end.is_none() && log.is_some_and(|log| log.retention_change.is_some());
        Ok(Some(end.map_or(timers::timers_from(0), |end| end.next_key)))
    }

    async fn read_timers(&mut self, tree: &Tree<StoreDisk>, start: &[u8], map: &ClusterMap) -> NextPage {
        let keyspace = self.sweep.keyspace;
        let Some(info) = map.keyspace_by_id(keyspace) else { return Ok(None) };
        let mut found = Vec::new();
        let read = tree.reader().page(keyspace.change_log(), start, None, PAGE).read(|row_key, record| {
            let key = Bytes::copy_from_slice(record.value.unwrap_or_default());
            found.extend(timers::expiry_of(row_key).map(|expiry_ms| Timer { expiry_ms, key }));
        });
        let end = read.await?;
        let positions = map.hash_range(self.key.shard);
        let mut budget = YieldBudget::default();
        for timer in found {
            budget.consume(timer_bytes(&timer.key)).await;
            let current_key = timers::current_key(&timer.key);
            let current = tree.get(keyspace.change_log(), &current_key).await?;
            if let Some(current) = current.filter(|current| timers::is_current(&timer, &current.value)) {
                let is_recorded = timers::is_recorded(self.log, &timer, &current.value);
                // The child of a split also inherits the timers of its sibling.
                let is_own = positions.contains(&info.routing.position(keyspace, &timer.key));
                if is_recorded && is_own {
                    self.kept_bytes += timer_bytes(&timer.key);
                    continue;
                }
                self.sweep.rows.push(SweptRow::deletion(&current_key));
            }
            self.sweep.rows.push(SweptRow::deletion(&timers::timer_key(&timer.key, timer.expiry_ms)));
        }
        Ok(end.map(|end| end.next_key))
    }
}

/// Returns whether a replica reads `row` before it changes it. No write revives an obsolete record, unlike a timer.
fn needs_read(row: &SweptRow) -> bool {
    !(row.is_deletion() && is_record(&row.key))
}

/// Lists the rows that a replica reads to apply `sweep`.
pub(super) fn swept_rows(sweep: &Sweep) -> Vec<Wanted> {
    let keyspace = sweep.keyspace.change_log();
    let rows = sweep.rows.iter().filter(|row| needs_read(row));
    let mut wanted =
        rows.map(|row| Wanted { keyspace, key: row.key.clone(), bytes: row.value_bytes as usize }).collect();
    sort_and_merge(&mut wanted);
    wanted
}

impl ApplyHandler<'_> {
    /// Changes the rows of a `Sweep` entry, unless they or the retention have changed since the leader read them.
    pub(super) fn try_apply_sweep(&mut self, slot: Slot, entry: &Entry) -> Result<(), Blocked> {
        let mut sweep = Sweep::decode(entry.body.clone()).map_err(Blocked::Undecodable)?;
        let inputs = self.gather_keys(slot, swept_rows(&sweep)).ok_or(Blocked::NeedsIo)?;
        self.consensus.applying.budget.spend(sweep.rows.len() * slice::OPERATION_COST);
        self.advance_applied(slot, entry);
        let ShardState { tree, replica, .. } = &mut self.shards[slot];
        let logs = &mut replica.sessions.change_logs;
        let change = logs.get(sweep.keyspace).and_then(|log| log.retention_change);
        if change.is_some_and(|change| change.index > sweep.read_index) {
            sweep.rows.clear();
        } else if sweep.ends_retention_change {
            logs.end_retention_change(sweep.keyspace);
        }
        let keyspace = sweep.keyspace.change_log();
        let version = version::new(entry.index, 0);
        for row in &sweep.rows {
            // Only some replicas still find a row that has expired.
            let live = inputs.get(keyspace, &row.key).filter(|stored| stored.expiry_ms > entry.log_time_ms);
            let unchanged = live.filter(|stored| index_of(stored.version) <= sweep.read_index);
            if needs_read(row) && unchanged.is_none() {
                continue;
            }
            self.counters.rows_swept += 1;
            if row.is_deletion() {
                tree.delete(version, keyspace, &row.key);
            } else if let Some(value) = unchanged.and_then(|stored| stored.value.clone()) {
                tree.put_with_expiry(version, keyspace, &row.key, value, row.expiry_ms);
            }
        }
        let now = self.env.timing.iteration_start();
        self.raft().sweep_next_page(now, slot);
        Ok(())
    }
}
