//! Compaction policy for *dead data*: tombstones, and values that are deleted, overwritten or expired.
//!
//! Dead data costs space and scan time, and each cost has its own trigger:
//!
//! - **Space.** A compaction is due if it frees the share of its input that the tree's load requires. One deleted key
//!   therefore never causes the rewrite of a large table.
//! - **Scan time.** Scans add up the cost of the dead entries that they skip. A flush or compaction is due once that
//!   *skip cost* equals the cost of the job, as in the ski-rental problem and in LevelDB's seek compaction. The jobs
//!   therefore cost no more than the scans have already lost.
//!
//! Costs are in bytes: a cost of 1 is the time that a compaction needs for 1 byte.

use super::{Candidate, Compaction, CompactionOptions, TableMeta, readable_runs, total_bytes};
use crate::limits::LAST_LEVEL;

/// Cost of skipping one entry.
const ENTRY_SKIP_COST: u64 = 16;
/// Reading a value from a table costs this many times less than compacting it.
const READ_COST_DIVISOR: u64 = 16;
/// Fixed cost of a compaction, for its syncs and its manifest edit.
const COMPACTION_COST: u64 = 1 << 20;
/// Fixed cost of a flush. It includes the compactions that the new run causes.
const FLUSH_COST: u64 = 4 << 20;
/// Number of dead entries that a scan skips at no cost for each live one. A tree under writes always has a few.
pub const FREE_SKIPS: u32 = 2;

/// Returns the cost of skipping one entry, for which the scan has read a value of `read_bytes` from a table.
pub fn skip_cost(read_bytes: usize) -> u64 {
    ENTRY_SKIP_COST + read_bytes as u64 / READ_COST_DIVISOR
}

/// Whether a memtable of `memtable_bytes` should be flushed, because its entries have cost scans `skip_cost`.
pub fn is_flush_due_for_scans(skip_cost: u64, memtable_bytes: usize) -> bool {
    skip_cost >= FLUSH_COST + memtable_bytes as u64
}

fn is_due_for_scans(skip_cost: u64, input_bytes: u64) -> bool {
    skip_cost >= COMPACTION_COST + input_bytes
}

pub(super) fn is_due_for_space(dead_bytes: u64, input_bytes: u64, options: &CompactionOptions) -> bool {
    dead_bytes > 0 && dead_bytes.saturating_mul(100) >= input_bytes.saturating_mul(options.load.dead_percent_min())
}

/// Whether `upper` tables hide enough to be merged with `bytes_below` of the last level.
pub(super) fn should_push_down(upper: &[&TableMeta<'_>], bytes_below: u64, options: &CompactionOptions) -> bool {
    let input_bytes = total_bytes(upper) + bytes_below;
    is_due_for_space(upper.iter().map(|t| t.hidden_bytes).sum(), input_bytes, options)
        || is_due_for_scans(upper.iter().map(|t| t.skip_cost + t.inherited_skip_cost).sum(), input_bytes)
}

/// Returns the score of rewriting `table` alone, if that is due. The score grows with the expired share.
///
/// A rewrite removes expired values in any level, and tombstones in the last level.
pub(super) fn rewrite_score(table: &TableMeta<'_>, options: &CompactionOptions) -> Option<u64> {
    let expired_bytes = table.expired_bytes(options);
    let is_last = table.level == LAST_LEVEL;
    let is_due = is_due_for_space(expired_bytes, table.bytes, options)
        || ((is_last || expired_bytes > 0) && is_due_for_scans(table.skip_cost, table.bytes));
    let is_forced = options.full && is_last && (expired_bytes > 0 || table.tombstones > 0);
    match options.full {
        // A full compaction merges the upper levels first, which rewrites most of these tables anyway.
        true => is_forced.then_some(0),
        false => is_due.then(|| 100 + 100 * expired_bytes / table.bytes.max(1)),
    }
}

/// Picks a merge of overlapping `upper` runs that stay above the last level, if scans have paid for it.
///
/// The newer runs often hide only each other's entries. Merging them is cheaper than rewriting the last level. It is
/// also all that a full compaction can do above an unreadable table.
pub(super) fn pick_merge(upper: &[&TableMeta<'_>], options: &CompactionOptions) -> Option<Candidate> {
    let runs = readable_runs(upper);
    let (_, newer) = runs.split_last().filter(|(_, newer)| !newer.is_empty())?;
    let compaction = Compaction::merge(&runs.concat());
    match is_due_for_scans(newer.iter().flatten().map(|t| t.skip_cost).sum(), compaction.input_bytes) {
        true => Some(Candidate::optional(100, compaction)),
        false => options.full.then(|| Candidate::optional(0, compaction)),
    }
}

/// Returns the skip cost that the output of a merge of upper runs takes over from its `inputs`.
///
/// The oldest run hides entries of lower levels, which such a merge does not remove.
pub fn inherited_skip_cost(inputs: &[TableMeta<'_>]) -> u64 {
    let oldest = inputs.iter().map(TableMeta::age).max();
    inputs.iter().map(|t| t.inherited_skip_cost + if Some(t.age()) == oldest { t.skip_cost } else { 0 }).sum()
}

/// Returns the estimated size of the expired and hidden values in `tables`, in bytes.
pub fn dead_bytes(tables: &[TableMeta<'_>], options: &CompactionOptions) -> u64 {
    tables.iter().map(|t| t.expired_bytes(options) + t.hidden_bytes.max(t.reclaimable_bytes)).sum()
}
