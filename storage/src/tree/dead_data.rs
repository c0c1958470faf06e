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

use crate::compaction::activity::Load;
use crate::compaction::picker::dead_data::is_flush_due_for_scans;
use crate::disk::Disk;
use crate::key::{KeyFilter, TreeKey};
use crate::manifest::TableEntry;
use crate::sst::reader::TableState;
use crate::tree::Tree;
use crate::tree::run::LiveTable;
use crate::tree::trim::Skipped;
use crate::tree::version::Version;
use ringkv_wire::ring::hash::key_hash;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

/// The inputs of the dead-data policy that belong to the whole tree.
#[derive(Default)]
pub(super) struct DeadDataState {
    pub load: Cell<Load>,
    /// Compaction may drop values that have expired by this time, even if the flush point is older.
    pub expiry_time_ms: Cell<u64>,
    /// Skip cost that only a flush can remove. The tree's iterators add to it.
    pub memtable_skip_cost: Rc<Cell<u64>>,
    /// Estimated size of the dead values in the tables, in bytes.
    pub dead_bytes: Cell<u64>,
    /// The tables that a trim has read and left unchanged, by file number.
    pub untrimmed: RefCell<BTreeMap<u64, Skipped>>,
    /// The size of the largest table that the cut of an oversized table has produced.
    pub indivisible_bytes: Cell<u64>,
}

impl<D: Disk> Tree<D> {
    /// Sets the write load, which decides how much dead data makes a compaction due. The initial load is heavy.
    pub fn set_load(&self, load: Load) {
        if self.state.dead_data.load.replace(load) != load {
            self.state.compaction_due.set(None);
        }
    }

    /// Lets compaction drop the values that have expired by `time_ms`, without a flush at that time.
    ///
    /// Only the embedded database may do this. A replica must be able to replay its log from the flush point with the
    /// same results, so it advances the time with [`Tree::flush`].
    pub fn set_expiry_time(&self, time_ms: u64) {
        self.state.dead_data.expiry_time_ms.set(time_ms);
        if self.state.version().tables().any(|table| table.properties().expiring.is_some()) {
            self.update_compaction_inputs();
        }
    }

    /// Whether noticeably more of the tables has expired at `later_ms` than at the current log time. The owner should
    /// then advance the log time and flush, even if it has nothing to write.
    pub fn has_values_expiring_by(&self, later_ms: u64) -> bool {
        let now_ms = self.state.log_time_ms();
        self.state.version().tables().any(|table| {
            let expiring = table.properties().expiring.as_ref();
            let bytes = table.table_ref().bytes;
            expiring.is_some_and(|all| all.expired_bytes(bytes, later_ms) > all.expired_bytes(bytes, now_ms))
        })
    }

    /// Whether scans have skipped so many dead entries since the last flush that the owner should flush the tree.
    pub fn needs_flush_for_scans(&self) -> bool {
        let skip_cost = self.state.dead_data.memtable_skip_cost.get();
        skip_cost > 0 && is_flush_due_for_scans(skip_cost, self.memtable_bytes())
    }

    /// Returns the estimated size of the deleted, overwritten and expired values in the tables, in bytes.
    pub fn dead_bytes(&self) -> u64 {
        self.state.dead_data.dead_bytes.get()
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
