//! Compaction policy for the change logs of watched keyspaces (FORMAT.md §5.1).
//!
//! Change records are appended in key order, are never overwritten, and expire in that order. Merging them gains
//! nothing, so they bypass the levels, as in RocksDB's FIFO compaction. The records of a large log get tables of their
//! own, which move to the last level without a rewrite and stay there until they have expired.
//!
//! The policy needs no mark in any file. A table that overlaps another one is left to the usual policy, whose output
//! separates the records from the other keys.

use super::joins::{join_tables, last_level_tables_max};
use super::ranges::TARGET_TABLE_BYTES_MAX;
use super::{Candidate, Compaction, CompactionOptions, TableMeta, dead_data, overlapping, pick_rewrite, total_bytes};
use crate::key::TreeKey;
use crate::limits::LAST_LEVEL;
use ringkv_wire::ids::KeyspaceId;
use std::collections::BTreeMap;

/// The keys of a log's keyspace from this one on are timers, which are overwritten and deleted like user keys.
const FIRST_TIMER_KEY: &[u8] = &[0xfe];
/// A log is large from this fraction of [`CompactionOptions::table_bytes`].
const LARGE_LOG_DIVISOR: u64 = 32;
/// The fewest tables of a log that are joined. Smaller joins would rewrite a growing log several times.
const JOINED_TABLES_MIN: usize = 8;
/// A log may have one more table for this many bytes, so that the limit is attainable at any size.
const BYTES_PER_EXTRA_TABLE: u64 = TARGET_TABLE_BYTES_MAX / 4;

fn is_record((keyspace, key): TreeKey<'_>) -> bool {
    keyspace >= KeyspaceId::CHANGE_LOGS && key < FIRST_TIMER_KEY
}

/// Returns the keyspace of a log, if all keys from `smallest` to `largest` are records of that log.
pub(crate) fn log_of(smallest: TreeKey<'_>, largest: TreeKey<'_>) -> Option<KeyspaceId> {
    (smallest.0 == largest.0 && is_record(largest)).then_some(largest.0)
}

/// The logs whose records get tables of their own. Smaller logs share tables, because each table costs a file.
///
/// These logs divide the keys into *sections*, and no new table spans two of them. A section with an odd number is the
/// records of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct LargeLogs(Vec<KeyspaceId>);

impl LargeLogs {
    /// Finds the large logs of a tree. `unflushed` has the bytes that a flush is about to add to each keyspace.
    pub(crate) fn find(
        tables: &[TableMeta<'_>],
        unflushed: impl IntoIterator<Item = (KeyspaceId, u64)>,
        options: &CompactionOptions,
    ) -> LargeLogs {
        let flushed = tables.iter().filter_map(|t| Some((log_of(t.smallest, t.largest)?, t.bytes)));
        let unflushed = unflushed.into_iter().filter(|(keyspace, _)| *keyspace >= KeyspaceId::CHANGE_LOGS);
        let mut sizes = BTreeMap::<KeyspaceId, u64>::new();
        flushed.chain(unflushed).for_each(|(log, bytes)| *sizes.entry(log).or_default() += bytes);
        sizes.retain(|_, bytes| *bytes >= options.table_bytes / LARGE_LOG_DIVISOR);
        LargeLogs(sizes.into_keys().collect())
    }

    /// Returns the number of the section that has `key`.
    #[inline]
    pub(crate) fn section(&self, key: TreeKey<'_>) -> usize {
        let before = self.0.partition_point(|log| *log < key.0);
        match self.0.get(before) == Some(&key.0) {
            false => 2 * before,
            true if is_record(key) => 2 * before + 1,
            true => 2 * before + 2,
        }
    }

    /// Whether `key` is a record of a large log.
    pub(crate) fn has_record(&self, key: TreeKey<'_>) -> bool {
        self.section(key) % 2 == 1
    }

    /// Returns the large log whose records are all that `table` has, if there is one.
    pub(super) fn owner(&self, table: &TableMeta<'_>) -> Option<KeyspaceId> {
        log_of(table.smallest, table.largest).filter(|_| self.has_record(table.smallest))
    }
}

/// The tables of a tree, divided by the policy that applies to them. No table of one part overlaps one of the other.
pub(super) struct Partition<'v> {
    pub logs: LargeLogs,
    /// The tables of the usual policy, in their original order.
    pub tiered: Vec<TableMeta<'v>>,
    /// The readable tables of large logs that have no tombstone and overlap no other table.
    records: Vec<TableMeta<'v>>,
}

impl<'v> Partition<'v> {
    pub(super) fn new(tables: &[TableMeta<'v>], options: &CompactionOptions) -> Partition<'v> {
        let logs = LargeLogs::find(tables, [], options);
        let near_logs = tables.iter().filter(|t| t.largest.0 >= KeyspaceId::CHANGE_LOGS);
        let alone = overlapping(near_logs).into_iter().filter(|group| group.len() == 1).map(|group| *group[0]);
        let mut records: Vec<_> =
            alone.filter(|t| logs.owner(t).is_some() && t.readable && t.tombstones == 0).collect();
        records.sort_by_key(|t| t.number);
        let is_tiered = |t: &&TableMeta<'v>| records.binary_search_by_key(&t.number, |it| it.number).is_err();
        let tiered = tables.iter().filter(is_tiered).copied().collect();
        Partition { logs, tiered, records }
    }

    /// Moves all tables of records to the last level, in one manifest edit.
    pub(super) fn pick_move(&self) -> Option<Compaction> {
        let upper: Vec<_> = self.records.iter().filter(|t| t.level < LAST_LEVEL).collect();
        (!upper.is_empty()).then(|| Compaction::shift(&upper, LAST_LEVEL))
    }

    /// Returns the due rewrites of single tables of records.
    ///
    /// The rest of a partly expired table expires next, and then frees the table without a write. Such a table is
    /// therefore rewritten only if its expired records are a large share of the whole log.
    pub(super) fn pick_rewrites(&self, options: &CompactionOptions) -> impl Iterator<Item = Candidate> {
        self.records.iter().filter_map(move |table| {
            let rewrite = pick_rewrite(table, options)?;
            let expired_bytes = table.expired_bytes(options);
            let log_bytes = || self.records.iter().filter(|t| t.largest.0 == table.largest.0).map(|t| t.bytes).sum();
            let is_forced = options.full || table.degraded || expired_bytes == table.bytes;
            (is_forced || dead_data::is_due_for_space(expired_bytes, log_bytes(), options)).then_some(rewrite)
        })
    }
}

/// Joins small adjacent tables of a large log that has too many. `last` is the last level, in key order.
pub(super) fn pick_join(last: &[&TableMeta<'_>], logs: &LargeLogs, options: &CompactionOptions) -> Option<Compaction> {
    let parts = last.chunk_by(|a, b| logs.owner(a) == logs.owner(b));
    parts.filter(|part| logs.owner(part[0]).is_some()).find_map(|log| {
        let tables_max = last_level_tables_max(log, options) + total_bytes(log) / BYTES_PER_EXTRA_TABLE;
        if log.len() as u64 <= tables_max {
            return None;
        }
        join_tables(log, logs, options).filter(|join| join.inputs.len() >= JOINED_TABLES_MIN)
    })
}
