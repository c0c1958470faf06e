//! Compaction policy for small tables in the last level.
//!
//! Each table costs a file and memory. Sequential writes add one table per flush, and no other compaction would ever
//! touch these tables.

use super::change_logs::{self, LargeLogs};
use super::{Compaction, CompactionOptions, TableMeta, target_table_bytes, total_bytes};
use crate::limits::LAST_LEVEL;
use std::ops::RangeInclusive;

/// Range of the number of last-level tables above which small adjacent tables are joined. Within the range, the limit
/// grows by 2 for each [`CompactionOptions::table_bytes`] of data.
const LAST_LEVEL_TABLES_MAX: RangeInclusive<u64> = 8..=64;

/// Joins small adjacent tables if the last level has too many. Each large log has a limit of its own.
pub(super) fn pick(tables: &[TableMeta<'_>], logs: &LargeLogs, options: &CompactionOptions) -> Option<Compaction> {
    let mut last: Vec<_> = tables.iter().filter(|t| t.level == LAST_LEVEL).collect();
    last.sort_by_key(|t| t.smallest);
    let others: Vec<_> = last.iter().copied().filter(|t| logs.owner(t).is_none()).collect();
    let has_too_many = others.len() as u64 > last_level_tables_max(&others, options);
    let join = if has_too_many { join_tables(&others, logs, options) } else { None };
    join.or_else(|| change_logs::pick_join(&last, logs, options))
}

/// Returns the number of tables that [`LAST_LEVEL_TABLES_MAX`] allows for the data of `last`.
pub(super) fn last_level_tables_max(last: &[&TableMeta<'_>], options: &CompactionOptions) -> u64 {
    let tables_max = LAST_LEVEL_TABLES_MAX.start() + total_bytes(last) / (options.table_bytes / 2).max(1);
    tables_max.min(*LAST_LEVEL_TABLES_MAX.end())
}

/// Joins the longest sequence of the sorted tables `last` that is readable, starts in one section of `logs`, and fits
/// the target table size. No table may make up more than half of the sequence, or the same table would be rewritten for
/// each new neighbor.
pub(super) fn join_tables(
    last: &[&TableMeta<'_>],
    logs: &LargeLogs,
    options: &CompactionOptions,
) -> Option<Compaction> {
    let target = target_table_bytes(total_bytes(last), options).min(options.table_bytes_max);
    // Try every start for each end. A shorter sequence may qualify where a longer one includes a large table.
    let mut best = 0..0;
    for end in 1..=last.len() {
        let section = logs.section(last[end - 1].smallest);
        let mut bytes = 0;
        let mut largest = 0;
        for (start, table) in last[..end].iter().enumerate().rev() {
            bytes += table.bytes;
            largest = largest.max(table.bytes);
            if bytes > target || !table.readable || logs.section(table.smallest) != section {
                break;
            }
            if end - start > best.len() && 2 * largest <= bytes {
                best = start..end;
            }
        }
    }
    let joined = last.get(best).filter(|joined| joined.len() > 1)?;
    Some(Compaction::merge(joined))
}
