//! Finds the dead data of a tree for the compaction picker: tombstones, and deleted, overwritten and expired values.
//!
//! The policy is in [`crate::compaction::picker::dead_data`]. This module supplies its inputs: the time, the load, the
//! bytes that each table hides (`hidden`), and the cost that scans pay for dead entries (`skips`).
//! `live_size` measures a keyspace without its dead data.

mod hidden;
mod key_count;
mod keyspace_shares;
pub(super) mod live_size;
pub(crate) mod skips;

use crate::disk::Disk;
use crate::key::{KeyFilter, TreeKey};
use crate::manifest::TableEntry;
use crate::sst::reader::TableState;
use crate::tree::Estimator;
use crate::tree::run::LiveTable;
use crate::tree::version::Version;
use ringkv_wire::ring::hash::key_hash;
use std::sync::Arc;

impl<D: Disk> Estimator<'_, D> {
    /// Whether noticeably more of the tables has expired at `later_ms` than at the current log time. The owner should
    /// then advance the log time and flush, even if it has nothing to write.
    pub fn has_values_expiring_by(&self, later_ms: u64) -> bool {
        let now_ms = self.visibility.log_time_ms();
        self.levels.version().tables().any(|table| {
            let expiring = table.properties().expiring.as_ref();
            let bytes = table.table_ref().bytes;
            expiring.is_some_and(|all| all.expired_bytes(bytes, later_ms) > all.expired_bytes(bytes, now_ms))
        })
    }
}

/// A table's bounds, and its filter unless the table could not be opened. It does not keep the file alive.
type TableSummary = (Arc<TableEntry>, Option<Arc<TableState>>);

impl<D: Disk> Version<D> {
    /// Returns a predicate that tells whether any of the `selected` tables may have a record of a key, according to
    /// their bounds and pinned filters. Any thread can call it.
    pub(super) fn key_predicate(&self, selected: impl Fn(&TableEntry) -> bool) -> KeyFilter {
        let summary = |live: &LiveTable<D>| (live.entry.clone(), live.table.as_ref().ok().map(|table| table.state()));
        let runs = self.runs.iter().map(|run| run.live_tables().iter().filter(|live| selected(&live.entry)));
        let runs: Vec<Vec<TableSummary>> = runs.map(|run| run.map(summary).collect()).collect();
        Arc::new(move |key| {
            let hash = key_hash(key.0, key.1);
            runs.iter().any(|run| may_contain(run, key, hash))
        })
    }
}

fn may_contain(run: &[TableSummary], key: TreeKey<'_>, hash: u64) -> bool {
    let end = run.partition_point(|(entry, _)| entry.bounds.smallest() <= key);
    run[..end].last().is_some_and(|(entry, state)| {
        entry.bounds.contains(key) && state.as_ref().is_none_or(|state| state.may_contain(hash))
    })
}
